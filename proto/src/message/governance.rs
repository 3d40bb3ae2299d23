//! Decoding and verification of governance transactions, which k of n administrators sign.

use std::collections::BTreeSet;

use prost::Message as _;

use super::TICKET_AGENTS_MAX;
use crate::access::{
    ALL_TENANTS, GRANTS_MAX, Grant, INHERITS_MAX, Permissions, RIGHTS_CHANGES_MAX,
    api_keys_are_valid, is_principal, is_short_name,
};
use crate::domain::Domain;
use crate::event_type::is_type_pattern;
use crate::genesis::STANDING_MAX;
use crate::hash::tagged;
use crate::keys::{Algorithm, KeyList, SignatureCheck, Validator};
use crate::limits::{
    ADMINISTRATORS_MAX, GOVERNANCE_BYTES_MAX, GROUPS_MAX, KEY_TYPES_MAX, PARAMETERS_MAX,
    POLICY_BYTES_MAX, VALUE_BYTES_MAX,
};
use crate::pae::pae;
use crate::protobuf::pb::control::v1 as pb;
use crate::protobuf::pb::control::v1::governance_transaction::Action;
use crate::protobuf::{
    Half, StrictCodes, check_all_keys, decode_strict, name_is_valid, number_is_valid,
    signature_halves, signature_list, text_is_clean,
};
use crate::reader::periods_are_valid;
use crate::refusal::{ensure, ensure_with};
use crate::scope::{is_agent_path, is_scope, is_tenant};
use crate::wire::decode_canonical;
use crate::{ChainId, Code, Digest, ItemId, Kid, Refusal};

const CODES: StrictCodes = StrictCodes {
    name: "a governance transaction",
    too_large: Code::GovernanceTooLarge,
    malformed: Code::GovernanceMalformed,
};

/// The administrators against which a transaction is verified.
#[derive(Clone, Copy, Debug)]
pub struct Administrators<'a> {
    /// The number of administrators that must sign.
    pub threshold: usize,
    /// The administrators' keys.
    pub keys: &'a [KeyList],
}

/// A decoded governance transaction whose signatures are not verified yet.
#[derive(Clone, PartialEq, Debug)]
pub struct SignedGovernance {
    transaction: pb::GovernanceTransaction,
    bytes: Vec<u8>,
    halves: Vec<Half>,
}

impl SignedGovernance {
    /// Decodes a transaction and checks its shape.
    pub fn decode(bytes: &[u8]) -> Result<Self, Refusal> {
        let decoded = Self::decode_proposed(bytes)?;
        ensure(
            !decoded.halves.is_empty(),
            Code::AuthnDenySignatureList,
            "the transaction has no signature",
        )?;
        Ok(decoded)
    }

    /// Decodes a proposed transaction, which may still be unsigned.
    pub fn decode_proposed(bytes: &[u8]) -> Result<Self, Refusal> {
        let signed: pb::SignedGovernance = decode_strict(bytes, GOVERNANCE_BYTES_MAX, &CODES)?;
        let transaction =
            decode_strict(signed.transaction.as_slice(), GOVERNANCE_BYTES_MAX, &CODES)?;
        check_shape(&transaction)?;
        let halves = match signed.signatures {
            none if none.is_empty() => Vec::new(),
            some => signature_halves(some, 2 * ADMINISTRATORS_MAX, Code::AuthnDenySignatureList)?,
        };
        Ok(Self {
            transaction,
            bytes: signed.transaction,
            halves,
        })
    }

    /// Returns the bytes that an administrator signs.
    #[must_use]
    pub fn signing_bytes(&self) -> Vec<u8> {
        pae(Domain::GOVERNANCE, &self.bytes)
    }

    /// Encodes the transaction with this administrator's signatures added. Earlier signatures of
    /// the same administrator are replaced.
    #[must_use]
    pub fn signed_by(&self, kid: Kid, signatures: Vec<(Algorithm, Vec<u8>)>) -> Vec<u8> {
        let others = self.halves.iter().filter(|half| half.kid != kid);
        let mut list: Vec<_> = others
            .flat_map(|half| signature_list(half.kid, vec![(half.algorithm, half.bytes.to_vec())]))
            .chain(signature_list(kid, signatures))
            .collect();
        list.sort_by(|a, b| (&a.kid, a.alg).cmp(&(&b.kid, b.alg)));
        pb::SignedGovernance {
            transaction: self.bytes.clone(),
            signatures: list,
        }
        .encode_to_vec()
    }

    /// Returns the id, a hash that covers the transaction but not the signatures.
    #[must_use]
    pub fn id(&self) -> ItemId {
        ItemId(tagged(Domain::GOVERNANCE_ID, &self.bytes))
    }

    /// Returns the unverified transaction.
    #[must_use]
    pub const fn transaction(&self) -> &pb::GovernanceTransaction {
        &self.transaction
    }

    /// Returns the key ids of the claimed signers.
    #[must_use]
    pub fn signers(&self) -> BTreeSet<Kid> {
        self.halves.iter().map(|half| half.kid).collect()
    }

    /// Returns the number of administrators that must sign this transaction, given the threshold of
    /// their set. One administrator can revoke a principal, a ticket or an agent, because a stolen
    /// credential cannot wait for a quorum.
    #[must_use]
    pub fn threshold(&self, of_administrators: usize) -> usize {
        match self.transaction.action {
            Some(
                Action::RevokePrincipal(_) | Action::WithdrawTicket(_) | Action::RemoveAgent(_),
            ) => of_administrators.min(1),
            _ => of_administrators,
        }
    }

    /// Verifies that enough administrators of this chain signed the transaction, and returns the
    /// transaction.
    pub fn verify(
        &self,
        chain: ChainId,
        administrators: Administrators<'_>,
        signatures: &dyn SignatureCheck,
    ) -> Result<&pb::GovernanceTransaction, Refusal> {
        let same = self.transaction.chain == chain.0.as_bytes();
        ensure(
            same,
            Code::ChainOther,
            "the transaction is for another chain",
        )?;
        let signers = self.signers();
        let threshold = self.threshold(administrators.threshold);
        ensure_with(signers.len() >= threshold, Code::GovernanceQuorum, || {
            format!(
                "{} administrators signed, but {threshold} are required",
                signers.len()
            )
        })?;

        let message = self.signing_bytes();
        for kid in signers {
            let key_list = administrators
                .keys
                .iter()
                .find(|key_list| key_list.kid() == kid);
            let unknown = || {
                Refusal::new(
                    Code::AuthnDenyUnknownKey,
                    format!("{kid} is not an administrator"),
                )
            };
            let halves: Vec<_> = self.halves.iter().filter(|half| half.kid == kid).collect();
            check_all_keys(key_list.ok_or_else(unknown)?, &halves, &message, signatures)?;
        }
        Ok(&self.transaction)
    }
}

/// Refuses the transaction with the name of a field, unless that field is valid.
fn field(valid: bool, name: &'static str) -> Result<(), Refusal> {
    ensure(valid, Code::GovernanceField, name)
}

/// Checks the rules that need no state: the form and the limits of each field.
fn check_shape(transaction: &pb::GovernanceTransaction) -> Result<(), Refusal> {
    field(Digest::from_slice(&transaction.chain).is_some(), "chain")?;
    field(
        number_is_valid(transaction.valid_until_ms),
        "valid_until_ms",
    )?;
    field(transaction.nonce.len() == 16, "nonce")?;
    field(
        text_is_clean(&transaction.reason, 1, VALUE_BYTES_MAX),
        "reason",
    )?;

    let Some(action) = &transaction.action else {
        return field(false, "action");
    };
    match action {
        Action::RegisterKey(key) => check_registration(key),
        Action::RenewKey(key) => check_renewal(key),
        Action::RevokeKey(key) => field(is_kid(&key.kid), "kid"),
        Action::AmendKey(key) => check_amendment(key),
        Action::ChangeValidators(change) => check_validators(change),
        Action::ChangeAdministrators(change) => check_administrators(change),
        Action::ChangeParameters(change) => check_parameters(change),
        Action::SetRights(rights) => check_rights(rights),
        Action::RevokePrincipal(principal) => field(is_principal(&principal.name), "name"),
        Action::IssueTicket(ticket) => check_ticket(ticket),
        Action::WithdrawTicket(ticket) => field(is_kid(&ticket.kid), "kid"),
        Action::RemoveAgent(agent) => {
            field(is_agent_path(&agent.path), "path")?;
            field(is_kid(&agent.kid), "kid")
        }
        Action::SetPolicy(change) => check_policy(change),
        Action::SetReader(reader) => check_reader(reader),
        Action::Upgrade(upgrade) => field(upgrade.version > 0, "version"),
    }
}

fn check_registration(key: &pb::RegisterKey) -> Result<(), Refusal> {
    field(
        pb::Role::try_from(key.role).is_ok_and(|role| role != pb::Role::Unspecified),
        "role",
    )?;
    field(is_key_list(&key.key_list), "key_list")?;
    field(is_tenant(&key.tenant), "tenant")?;
    field(name_is_valid(&key.subject), "subject")?;

    // A producer must be allowed at least one event type.
    if key.role == i32::from(pb::Role::Producer) {
        field(!key.types.is_empty(), "types")?;
    }
    field(types_are_valid(&key.types), "types")?;
    field(groups_are_valid(&key.groups), "groups")?;
    field(standing_is_valid(key.standing_bp), "standing_bp")
}

fn check_renewal(key: &pb::RenewKey) -> Result<(), Refusal> {
    field(is_kid(&key.kid), "kid")?;
    field(number_is_valid(key.overlap_ms), "overlap_ms")?;
    field(is_key_list(&key.key_list), "key_list")
}

fn check_amendment(key: &pb::AmendKey) -> Result<(), Refusal> {
    field(is_kid(&key.kid), "kid")?;
    field(types_are_valid(&key.types), "types")?;
    field(groups_are_valid(&key.groups), "groups")?;
    field(standing_is_valid(key.standing_bp), "standing_bp")
}

fn check_validators(change: &pb::ChangeValidators) -> Result<(), Refusal> {
    let changes_something = !change.add.is_empty() || !change.remove.is_empty();
    let is_within_limits = change.add.len() <= 16 && change.remove.len() <= 128;
    field(changes_something && is_within_limits, "add and remove")?;
    field(
        change.remove.iter().all(|name| name_is_valid(name)),
        "remove",
    )?;
    field(
        change
            .add
            .iter()
            .all(|bytes| decode_canonical::<Validator>(bytes).is_ok()),
        "add",
    )
}

fn check_administrators(change: &pb::ChangeAdministrators) -> Result<(), Refusal> {
    let mut kids = Vec::new();
    for bytes in &change.key_lists {
        let Ok(key_list) = decode_canonical::<KeyList>(bytes) else {
            return field(false, "key_lists");
        };
        kids.push(key_list.kid());
    }
    field((1..=ADMINISTRATORS_MAX).contains(&kids.len()), "key_lists")?;
    // The order is strict, so no administrator can be listed twice.
    field(ascends(&kids), "key_lists")?;

    let count = u32::try_from(kids.len()).unwrap_or(0);
    field((1..=count).contains(&change.threshold), "threshold")
}

fn check_parameters(change: &pb::ChangeParameters) -> Result<(), Refusal> {
    let names: Vec<_> = change
        .parameters
        .iter()
        .map(|parameter| parameter.name.as_str())
        .collect();
    field(
        (1..=PARAMETERS_MAX).contains(&names.len()) && ascends(&names),
        "parameters",
    )?;
    field(names.iter().all(|name| name_is_valid(name)), "name")?;
    field(
        change
            .parameters
            .iter()
            .all(|parameter| number_is_valid(parameter.value)),
        "value",
    )
}

fn check_ticket(ticket: &pb::IssueTicket) -> Result<(), Refusal> {
    field(is_key_list(&ticket.key_list), "key_list")?;
    field(
        is_scope(&ticket.scope) && ticket.scope != ALL_TENANTS,
        "scope",
    )?;
    field((1..=TICKET_AGENTS_MAX).contains(&ticket.count), "count")?;
    field(groups_are_valid(&ticket.groups), "groups")?;
    field(number_is_valid(ticket.expires_at_ms), "expires_at_ms")
}

/// Checks only the size of the policy itself. The executor decodes and checks its content.
fn check_policy(change: &pb::SetPolicy) -> Result<(), Refusal> {
    field(
        (1..=POLICY_BYTES_MAX).contains(&change.policy.len()),
        "policy",
    )?;
    field(number_is_valid(change.revision), "revision")?;
    let mode = pb::PolicyMode::try_from(change.mode);
    field(
        mode.is_ok_and(|mode| mode != pb::PolicyMode::Unspecified),
        "mode",
    )
}

fn check_reader(reader: &pb::SetReader) -> Result<(), Refusal> {
    field(is_tenant(&reader.tenant), "tenant")?;
    field(is_short_name(&reader.name), "name")?;
    field(number_is_valid(reader.revision), "revision")?;
    field(periods_are_valid(&reader.periods), "periods")
}

fn check_rights(rights: &pb::SetRights) -> Result<(), Refusal> {
    let pb::SetRights { roles, principals } = rights;
    let changes = roles.len().saturating_add(principals.len());
    field(
        (1..=RIGHTS_CHANGES_MAX).contains(&changes),
        "roles and principals",
    )?;
    field(roles.is_sorted_by(|a, b| a.name < b.name), "roles")?;
    field(
        principals.is_sorted_by(|a, b| a.name < b.name),
        "principals",
    )?;
    for role in roles {
        check_role(role)?;
    }
    for principal in principals {
        check_principal(principal)?;
    }
    Ok(())
}

fn check_role(role: &pb::SetRole) -> Result<(), Refusal> {
    field(is_short_name(&role.name), "name")?;
    field(number_is_valid(role.revision), "revision")?;
    field(
        Permissions::from_number(role.permissions).is_some(),
        "permissions",
    )?;
    field(
        role.inherits.len() <= INHERITS_MAX && ascends(&role.inherits),
        "inherits",
    )?;
    field(
        role.inherits.iter().all(|name| is_short_name(name)),
        "inherits",
    )
}

fn check_principal(principal: &pb::SetPrincipal) -> Result<(), Refusal> {
    field(is_principal(&principal.name), "name")?;
    field(number_is_valid(principal.revision), "revision")?;
    field(principal.grants.len() <= GRANTS_MAX, "grants")?;
    field(
        principal
            .grants
            .iter()
            .all(|grant| Grant::from_message(grant).is_some()),
        "grants",
    )?;
    let hashes: Option<Vec<_>> = principal
        .api_keys
        .iter()
        .map(|hash| Digest::from_slice(hash))
        .collect();
    field(
        hashes.is_some_and(|hashes| api_keys_are_valid(&principal.name, &hashes)),
        "api_keys",
    )
}

fn is_kid(bytes: &[u8]) -> bool {
    Digest::from_slice(bytes).is_some()
}

fn is_key_list(bytes: &[u8]) -> bool {
    decode_canonical::<KeyList>(bytes).is_ok()
}

fn types_are_valid(types: &[String]) -> bool {
    types.len() <= KEY_TYPES_MAX
        && ascends(types)
        && types.iter().all(|pattern| is_type_pattern(pattern))
}

fn groups_are_valid(groups: &[String]) -> bool {
    groups.len() <= GROUPS_MAX && ascends(groups) && groups.iter().all(|name| is_short_name(name))
}

fn standing_is_valid(standing: u32) -> bool {
    standing <= u32::from(STANDING_MAX)
}

fn ascends<T: PartialOrd>(list: &[T]) -> bool {
    list.is_sorted_by(|a, b| a < b)
}
