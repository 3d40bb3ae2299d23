//! Describes a proposal for an administrator to review.

use cybermesh_proto::Digest;
use cybermesh_proto::access::{Grant, Permission, Permissions};
use cybermesh_proto::consensus::Validator;
use cybermesh_proto::keys::KeyBundle;
use cybermesh_proto::message::SignedGovernance;
use cybermesh_proto::message::pb::control::v1::governance_transaction::Action;
use cybermesh_proto::message::pb::control::v1::{
    AmendKey, ChangeParameters, ChangeValidators, RegisterKey, Role, SetPrincipal, SetRole,
};
use cybermesh_proto::wire::decode_canonical;

use crate::cli::output::Answer;
use crate::time::utc_from_ms;

/// Summarizes the change in one line.
pub(super) fn headline(proposal: &SignedGovernance) -> String {
    match &proposal.transaction().action {
        Some(Action::RegisterKey(key)) => format!("register the key of {} for {}", key.subject, key.tenant),
        Some(Action::RenewKey(key)) => format!("replace the key {}", hex(&key.kid)),
        Some(Action::RevokeKey(key)) => format!("revoke the key {}", hex(&key.kid)),
        Some(Action::AmendKey(key)) => format!("change the permissions of the key {}", hex(&key.kid)),
        Some(Action::ChangeValidators(change)) => {
            format!("change the validators: add {}, remove {}", change.add.len(), change.remove.len())
        }
        Some(Action::ChangeAdministrators(change)) => {
            format!("replace the administrators: {} of {} must sign", change.threshold, change.bundles.len())
        }
        Some(Action::ChangeParameters(change)) => format!("set {}", parameters(change).join(", ")),
        Some(Action::SetRole(role)) => format!("set the permissions of the role {}", role.name),
        Some(Action::SetPrincipal(principal)) => format!("set the grants and API keys of {}", principal.name),
        Some(Action::RevokePrincipal(principal)) => format!("revoke all credentials of {}", principal.name),
        None => "nothing".to_owned(),
    }
}

/// Adds the details of the proposal to `answer`.
pub(super) fn details(answer: Answer, proposal: &SignedGovernance) -> Answer {
    let transaction = proposal.transaction();
    let answer = match &transaction.action {
        Some(Action::RegisterKey(key)) => register(answer, key),
        Some(Action::RenewKey(key)) => answer.field("new key", kid_of(&key.bundle)).field_as(
            "overlap",
            format!("{} heights", key.overlap_heights),
            key.overlap_heights,
        ),
        Some(Action::AmendKey(key)) => amend(answer, key),
        Some(Action::ChangeValidators(change)) => validators(answer, change),
        Some(Action::ChangeAdministrators(change)) => {
            let kids: Vec<_> = change.bundles.iter().map(|bundle| kid_of(bundle)).collect();
            answer.field_as("administrators", kids.join(", "), kids)
        }
        Some(Action::ChangeParameters(change)) => {
            let parameters = parameters(change);
            answer.field_as("parameters", parameters.join(", "), parameters)
        }
        Some(Action::SetRole(change)) => role(answer, change),
        Some(Action::SetPrincipal(change)) => principal(answer, change),
        Some(Action::RevokeKey(_) | Action::RevokePrincipal(_)) | None => answer,
    };
    answer
        .field("reason", transaction.reason.clone())
        .field_as(
            "submit by",
            format!("height {}", transaction.valid_until_height),
            transaction.valid_until_height,
        )
        .field("chain", hex(&transaction.chain))
        .field("id", proposal.id().to_string())
}

fn parameters(change: &ChangeParameters) -> Vec<String> {
    change.parameters.iter().map(|parameter| format!("{} = {}", parameter.name, parameter.value)).collect()
}

fn register(answer: Answer, key: &RegisterKey) -> Answer {
    let role = match Role::try_from(key.role) {
        Ok(Role::Producer) => "producer",
        Ok(Role::Service) => "service",
        Ok(Role::Agent) => "agent",
        Ok(Role::Unspecified) | Err(_) => "unknown",
    };
    let answer = answer.field("key", kid_of(&key.bundle)).field("role", role);
    terms(answer, &key.types, key.ed25519_only, key.standing_bp, key.denies_alone)
}

fn amend(answer: Answer, key: &AmendKey) -> Answer {
    terms(answer, &key.types, key.ed25519_only, key.standing_bp, key.denies_alone)
}

fn terms(answer: Answer, types: &[String], ed25519_only: bool, standing_bp: u32, alone: bool) -> Answer {
    let signatures = if ed25519_only { "Ed25519 alone is enough" } else { "all" };
    let reach = if alone {
        "alone: this key can create a rule for all tenants"
    } else {
        "findings need corroboration"
    };
    answer
        .field_as("may sign", types.join(", "), types.to_vec())
        .field("signatures", signatures)
        .field_as("standing", format!("{standing_bp} of 10000"), standing_bp)
        .field("reach", reach)
}

fn validators(answer: Answer, change: &ChangeValidators) -> Answer {
    let joins = |bytes: &Vec<u8>| match decode_canonical::<Validator>(bytes) {
        Ok(validator) => format!("{} (Ed25519 {})", validator.name, validator.ed25519),
        Err(refusal) => refusal.to_string(),
    };
    let add: Vec<_> = change.add.iter().map(joins).collect();
    let answer = if add.is_empty() { answer } else { answer.field_as("join", add.join(", "), add) };
    let leave = &change.remove;
    if leave.is_empty() { answer } else { answer.field_as("leave", leave.join(", "), leave.clone()) }
}

fn role(answer: Answer, change: &SetRole) -> Answer {
    let permissions = Permissions::from_number(change.permissions).unwrap_or_default();
    let names = permissions.iter().map(Permission::name).map(str::to_owned).collect();
    list(replaced(answer, change.revision), "permissions", names)
}

fn principal(answer: Answer, change: &SetPrincipal) -> Answer {
    let describe = |grant: Grant| match grant.expires_ms {
        Some(end) => format!("{grant}, until {}", utc_from_ms(end)),
        None => grant.to_string(),
    };
    let grants = change.grants.iter().filter_map(Grant::from_message).map(describe).collect();
    let answer = list(replaced(answer, change.revision), "grants", grants);
    list(answer, "API key hashes", change.api_keys.iter().map(|hash| hex(hash)).collect())
}

fn replaced(answer: Answer, revision: u64) -> Answer {
    let text = if revision == 0 { "nothing".to_owned() } else { format!("revision {revision}") };
    answer.field_as("replaces", text, revision)
}

fn list(answer: Answer, name: &'static str, entries: Vec<String>) -> Answer {
    let text = if entries.is_empty() { "none".to_owned() } else { entries.join("; ") };
    answer.field_as(name, text, entries)
}

fn kid_of(bundle: &[u8]) -> String {
    decode_canonical::<KeyBundle>(bundle)
        .map_or_else(|refusal| refusal.to_string(), |bundle| bundle.kid().to_string())
}

fn hex(bytes: &[u8]) -> String {
    Digest::from_slice(bytes).map_or_else(|| "malformed".to_owned(), |digest| digest.to_string())
}
