//! Describes a motion for an administrator to review.

use cybermesh_operator::motion::{checked_policy, headline, parameters};
use cybermesh_proto::Refusal;
use cybermesh_proto::access::{Grant, Permission, Permissions};
use cybermesh_proto::consensus::Validator;
use cybermesh_proto::genesis::Reach;
use cybermesh_proto::keys::{Algorithm, KeyList};
use cybermesh_proto::message::SignedGovernance;
use cybermesh_proto::message::pb::control::v1::governance_transaction::Action;
use cybermesh_proto::message::pb::control::v1::{
    AmendKey, ChangeValidators, IssueTicket, RegisterKey, Role, SetPrincipal, SetRights, SetRole,
};
use cybermesh_proto::reader::Period;
use cybermesh_proto::wire::decode_canonical;
use cybermesh_service::time::{format_duration, utc_from_ms};

use crate::shared::grant::describe;
use crate::terminal::Answer;

/// Begins an answer with `status` and the change, and adds everything that the signers approve.
pub(crate) fn review(status: &str, motion: &SignedGovernance) -> Answer {
    let transaction = motion.transaction();
    let answer = Answer::new(format!("{status}: {}", headline(motion)));
    let answer = match &transaction.action {
        Some(Action::RegisterKey(key)) => register(answer, key),
        Some(Action::RenewKey(key)) => {
            let overlap = format_duration(key.overlap_ms);
            answer.field("new key", kid_of(&key.key_list)).field_as(
                "overlap",
                overlap,
                key.overlap_ms,
            )
        }
        Some(Action::AmendKey(key)) => amend(answer, key),
        Some(Action::ChangeValidators(change)) => validators(answer, change),
        Some(Action::ChangeAdministrators(change)) => {
            let kids: Vec<_> = change
                .key_lists
                .iter()
                .map(|key_list| kid_of(key_list))
                .collect();
            with_list(answer, "administrators", &kids)
        }
        Some(Action::ChangeParameters(change)) => {
            with_list(answer, "parameters", &parameters(change))
        }
        Some(Action::SetRights(change)) => rights(answer, change),
        Some(Action::IssueTicket(change)) => ticket(answer, change),
        Some(Action::SetPolicy(change)) => match checked_policy(change) {
            Ok((policy, _)) => answer
                .field("replaces", replaced(change.revision))
                .document("text", cybermesh_policy::print(&policy)),
            Err(_) => answer,
        },
        Some(Action::SetReader(change)) => {
            // A table shortens the hashes, which the signers must be able to compare whole.
            let keys: Vec<_> = change
                .periods
                .iter()
                .map(|period| period.recipient().to_string())
                .collect();
            let answer = with_list(
                answer.field("replaces", replaced(change.revision)),
                "keys",
                &keys,
            );
            with_periods(answer, &change.periods)
        }
        Some(Action::Upgrade(upgrade)) if !upgrade.force => answer.field("needs", "all validators"),
        Some(Action::Upgrade(_)) => {
            answer.field("needs", "only a quorum; other validators stop voting")
        }
        Some(Action::RemoveAgent(agent)) => answer.field("key", hex::encode(&agent.kid)),
        Some(Action::RevokeKey(_) | Action::RevokePrincipal(_) | Action::WithdrawTicket(_))
        | None => answer,
    };

    let signers: Vec<_> = motion.signers().iter().map(ToString::to_string).collect();
    let text = if signers.is_empty() {
        "no administrator yet".to_owned()
    } else {
        signers.join(", ")
    };
    answer
        .field("reason", transaction.reason.clone())
        .field("submit by", utc_from_ms(transaction.valid_until_ms))
        .field("chain", hex::encode(&transaction.chain))
        .field("id", motion.id().to_string())
        .field_as("signed by", text, signers)
}

fn register(answer: Answer, key: &RegisterKey) -> Answer {
    let role = match Role::try_from(key.role) {
        Ok(Role::Producer) => "producer",
        Ok(Role::Service) => "service",
        Ok(Role::Agent) => "agent",
        Ok(Role::Unspecified) | Err(_) => "unknown",
    };
    let answer = answer
        .field("key", kid_of(&key.key_list))
        .field("role", role);
    let answer = terms(
        answer,
        &key.types,
        key.ed25519_only,
        key.standing_bp,
        Reach::of(key.all_tenants),
    );
    with_list(answer, "groups", &key.groups)
}

fn ticket(answer: Answer, ticket: &IssueTicket) -> Answer {
    let peers = if ticket.peers {
        "the agents read each other's records"
    } else {
        "no"
    };
    answer
        .field("ticket id", kid_of(&ticket.key_list))
        .field_as(
            "enrols until",
            utc_from_ms(ticket.expires_at_ms),
            ticket.expires_at_ms,
        )
        .field_as("peers", peers, ticket.peers)
        .optional(
            "host keys in",
            cybermesh_answers::optional(&ticket.groups.join(", ")),
        )
}

/// Shows the hash of every key, so that the signers can compare it with the reader's own file.
pub(crate) fn with_periods(answer: Answer, periods: &[Period]) -> Answer {
    let line = |period: &Period| {
        vec![
            utc_from_ms(period.from_ms),
            utc_from_ms(period.until_ms),
            period.recipient().to_string(),
        ]
    };
    answer.table(
        "periods",
        &["from", "until", "key"],
        periods.iter().map(line).collect(),
    )
}

fn amend(answer: Answer, key: &AmendKey) -> Answer {
    let answer = terms(
        answer,
        &key.types,
        key.ed25519_only,
        key.standing_bp,
        Reach::of(key.all_tenants),
    );
    with_list(answer, "groups", &key.groups)
}

fn terms(
    answer: Answer,
    types: &[String],
    ed25519_only: bool,
    standing_bp: u32,
    reach: Reach,
) -> Answer {
    let signatures = if ed25519_only {
        "Ed25519 alone is enough"
    } else {
        "all"
    };
    answer
        .field_as("may sign", types.join(", "), types.to_vec())
        .field("signatures", signatures)
        .field_as("standing", format!("{standing_bp} of 10000"), standing_bp)
        .field("requested rules", reach.name())
}

/// Adds a field that is a list in JSON.
pub(crate) fn with_list(answer: Answer, name: &'static str, list: &[String]) -> Answer {
    answer.field_as(
        name,
        if list.is_empty() {
            "none".into()
        } else {
            list.join(", ")
        },
        list,
    )
}

fn validators(answer: Answer, change: &ChangeValidators) -> Answer {
    let joins = |bytes: &Vec<u8>| validator(bytes).unwrap_or_else(|refusal| refusal.to_string());
    let add: Vec<_> = change.add.iter().map(joins).collect();
    let answer = if add.is_empty() {
        answer
    } else {
        with_list(answer, "join", &add)
    };
    if change.remove.is_empty() {
        answer
    } else {
        with_list(answer, "leave", &change.remove)
    }
}

/// Covers all three keys, as the `.pub` file names them. The kid leaves out the key for the
/// network.
fn validator(bytes: &[u8]) -> Result<String, Refusal> {
    let Validator {
        name,
        ed25519,
        ml_dsa_65,
        libp2p,
    } = decode_canonical::<Validator>(bytes)?;
    let keys = vec![
        (Algorithm::Ed25519, ed25519.0.to_vec()),
        (Algorithm::MlDsa65, ml_dsa_65.0.to_vec()),
    ];
    Ok(format!(
        "{name} (kid {}, network key {libp2p})",
        KeyList::new(keys)?.kid()
    ))
}

/// Shows every field of every new row, because the signers approve whole rows.
fn rights(answer: Answer, change: &SetRights) -> Answer {
    let lines = change
        .roles
        .iter()
        .map(role)
        .chain(change.principals.iter().map(principal))
        .collect();
    answer.table("changes", &["name", "replaces", "becomes"], lines)
}

fn role(change: &SetRole) -> Vec<String> {
    let permissions = Permissions::from_number(change.permissions).unwrap_or_default();
    let names: Vec<_> = permissions.iter().map(Permission::name).collect();
    let mut parts = vec![format!(
        "permissions {}",
        if names.is_empty() {
            "none".into()
        } else {
            names.join(", ")
        }
    )];
    parts.extend(
        change
            .inherits
            .iter()
            .map(|parent| format!("inherits {parent}")),
    );
    vec![
        format!("role {}", change.name),
        replaced(change.revision),
        parts.join("; "),
    ]
}

fn principal(change: &SetPrincipal) -> Vec<String> {
    // The row does not tell a revoked API key from a suspended one.
    let refused = if change.api_keys.is_empty() {
        "suspended"
    } else {
        "API keys refused"
    };
    let mut parts = vec![if change.suspended { refused } else { "active" }.to_owned()];
    if change.grants.is_empty() {
        parts.push("no grant".into());
    }
    parts.extend(
        change
            .grants
            .iter()
            .filter_map(Grant::from_message)
            .map(|grant| describe(&grant)),
    );
    parts.extend(
        change
            .api_keys
            .iter()
            .map(|hash| format!("API key hash {}", hex::encode(hash))),
    );
    vec![
        change.name.clone(),
        replaced(change.revision),
        parts.join("; "),
    ]
}

fn replaced(revision: u64) -> String {
    if revision == 0 {
        "nothing".to_owned()
    } else {
        format!("revision {revision}")
    }
}

fn kid_of(key_list: &[u8]) -> String {
    decode_canonical::<KeyList>(key_list).map_or_else(
        |refusal| refusal.to_string(),
        |key_list| key_list.kid().to_string(),
    )
}
