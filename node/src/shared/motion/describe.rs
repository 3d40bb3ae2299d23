//! Describes a proposal for an administrator to review.

use cybermesh_answers::plural;
use cybermesh_model::policy::Policy;
use cybermesh_model::rows::Mode;
use cybermesh_proto::Digest;
use cybermesh_proto::access::{Grant, Permission, Permissions};
use cybermesh_proto::consensus::Validator;
use cybermesh_proto::genesis::Reach;
use cybermesh_proto::keys::KeyList;
use cybermesh_proto::message::SignedGovernance;
use cybermesh_proto::message::pb::control::v1::governance_transaction::Action;
use cybermesh_proto::message::pb::control::v1::{
    AmendKey, ChangeParameters, ChangeValidators, IssueTicket, RegisterKey, Role, SetPolicy, SetPrincipal,
    SetReader, SetRights, SetRole,
};
use cybermesh_proto::reader::Period;
use cybermesh_proto::wire::decode_canonical;
use cybermesh_service::time::utc_from_ms;
use cybermesh_terminal::Answer;

/// Summarizes the change in one line.
pub(crate) fn headline(proposal: &SignedGovernance) -> String {
    match &proposal.transaction().action {
        Some(Action::RegisterKey(key)) => format!("register the key of {} for {}", key.subject, key.tenant),
        Some(Action::RenewKey(key)) => format!("replace the key {}", hex(&key.kid)),
        Some(Action::RevokeKey(key)) if key.stolen => {
            format!("revoke the key {} as stolen, and lift its automatic rules", hex(&key.kid))
        }
        Some(Action::RevokeKey(key)) => format!("revoke the key {}", hex(&key.kid)),
        Some(Action::AmendKey(key)) => format!("change the permissions of the key {}", hex(&key.kid)),
        Some(Action::ChangeValidators(change)) => {
            format!("change the validators: add {}, remove {}", change.add.len(), change.remove.len())
        }
        Some(Action::ChangeAdministrators(change)) => {
            format!(
                "replace the administrators: {} of {} must sign",
                change.threshold,
                change.key_lists.len()
            )
        }
        Some(Action::ChangeParameters(change)) => format!("set {}", parameters(change).join(", ")),
        Some(Action::SetRights(rights)) => match (rights.roles.as_slice(), rights.principals.as_slice()) {
            ([role], []) => format!("set the role {}", role.name),
            ([], [principal]) => format!("set the rights of {}", principal.name),
            (roles, principals) => {
                format!("set {} and {}", plural(roles.len(), "role"), plural(principals.len(), "principal"))
            }
        },
        Some(Action::RevokePrincipal(principal)) => format!("revoke all credentials of {}", principal.name),
        Some(Action::IssueTicket(ticket)) => {
            format!("issue a ticket for {} below {}", plural(ticket.count, "agent"), ticket.scope)
        }
        Some(Action::WithdrawTicket(ticket)) => {
            let agents = if ticket.with_agents { "remove" } else { "keep" };
            format!("withdraw the ticket {}, and {agents} its agents", hex(&ticket.kid))
        }
        Some(Action::RemoveAgent(agent)) => format!("remove the agent {}", agent.path),
        Some(Action::SetPolicy(change)) => match checked_policy(change) {
            Ok((policy, mode)) => format!("set the policy {} to {}", policy.id, mode.name()),
            Err(problem) => format!("set an invalid policy, which the chain refuses: {problem}"),
        },
        Some(Action::SetReader(SetReader { tenant, name, periods, .. })) => match periods.len() {
            0 => format!("remove the reader {name} of {tenant}"),
            count => format!("set {} of the reader {name} of {tenant}", plural(count, "key")),
        },
        Some(Action::Upgrade(upgrade)) => format!("activate protocol version {}", upgrade.version),
        None => "nothing".to_owned(),
    }
}

/// Adds the details of the proposal to `answer`.
pub(crate) fn details(answer: Answer, proposal: &SignedGovernance) -> Answer {
    let transaction = proposal.transaction();
    let answer = match &transaction.action {
        Some(Action::RegisterKey(key)) => register(answer, key),
        Some(Action::RenewKey(key)) => answer.field("new key", kid_of(&key.key_list)).field_as(
            "overlap",
            format!("{} heights", key.overlap_heights),
            key.overlap_heights,
        ),
        Some(Action::AmendKey(key)) => amend(answer, key),
        Some(Action::ChangeValidators(change)) => validators(answer, change),
        Some(Action::ChangeAdministrators(change)) => {
            let kids: Vec<_> = change.key_lists.iter().map(|key_list| kid_of(key_list)).collect();
            answer.field_as("administrators", kids.join(", "), kids)
        }
        Some(Action::ChangeParameters(change)) => {
            let parameters = parameters(change);
            answer.field_as("parameters", parameters.join(", "), parameters)
        }
        Some(Action::SetRights(change)) => rights(answer, change),
        Some(Action::IssueTicket(change)) => ticket(answer, change),
        Some(Action::SetPolicy(change)) => match checked_policy(change) {
            Ok((policy, _)) => answer
                .field("replaces", replaced(change.revision))
                .document("text", cybermesh_policy::print(&policy)),
            Err(_) => answer,
        },
        Some(Action::SetReader(change)) => reader(answer, change),
        Some(Action::Upgrade(upgrade)) => {
            let needs =
                if upgrade.force { "only a quorum; other validators stop voting" } else { "all validators" };
            answer.field("needs", needs)
        }
        Some(Action::RemoveAgent(agent)) => answer.field("key", hex(&agent.kid)),
        Some(Action::RevokeKey(_) | Action::RevokePrincipal(_) | Action::WithdrawTicket(_)) | None => answer,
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

/// Decodes the policy of a change. Only a checked tree has a text that says what runs.
fn checked_policy(change: &SetPolicy) -> Result<(Policy, Mode), String> {
    let policy: Policy = decode_canonical(&change.policy).map_err(|refusal| refusal.to_string())?;
    policy.check().map_err(|invalid| invalid.to_string())?;
    let mode = Mode::ALL.iter().find(|mode| i32::from(u8::from(**mode)) == change.mode);
    Ok((policy, *mode.ok_or("unknown mode")?))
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
    let answer = answer.field("key", kid_of(&key.key_list)).field("role", role);
    let reach = Reach::of(key.all_tenants);
    groups(terms(answer, &key.types, key.ed25519_only, key.standing_bp, reach), &key.groups)
}

fn ticket(answer: Answer, ticket: &IssueTicket) -> Answer {
    let peers = if ticket.peers { "the agents read each other's records" } else { "no" };
    answer
        .field("ticket id", kid_of(&ticket.key_list))
        .field_as("enrols until", utc_from_ms(ticket.expires_at_ms), ticket.expires_at_ms)
        .field_as("peers", peers, ticket.peers)
}

/// Shows the hash of every key, so that the signers can compare it with the reader's own file.
fn reader(answer: Answer, change: &SetReader) -> Answer {
    let line = |period: &Period| {
        vec![utc_from_ms(period.from_ms), utc_from_ms(period.until_ms), period.recipient().to_string()]
    };
    let lines = change.periods.iter().map(line).collect();
    answer.field("replaces", replaced(change.revision)).table("periods", &["from", "until", "key"], lines)
}

fn amend(answer: Answer, key: &AmendKey) -> Answer {
    let reach = Reach::of(key.all_tenants);
    groups(terms(answer, &key.types, key.ed25519_only, key.standing_bp, reach), &key.groups)
}

fn terms(answer: Answer, types: &[String], ed25519_only: bool, standing_bp: u32, reach: Reach) -> Answer {
    let signatures = if ed25519_only { "Ed25519 alone is enough" } else { "all" };
    answer
        .field_as("may sign", types.join(", "), types.to_vec())
        .field("signatures", signatures)
        .field_as("standing", format!("{standing_bp} of 10000"), standing_bp)
        .field("requested rules", reach.name())
}

fn groups(answer: Answer, groups: &[String]) -> Answer {
    answer.field_as("groups", if groups.is_empty() { "none".into() } else { groups.join(", ") }, groups)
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

/// Shows every field of every new row, because the signers approve whole rows.
fn rights(answer: Answer, change: &SetRights) -> Answer {
    let lines = change.roles.iter().map(role).chain(change.principals.iter().map(principal)).collect();
    answer.table("changes", &["name", "replaces", "becomes"], lines)
}

fn role(change: &SetRole) -> Vec<String> {
    let permissions = Permissions::from_number(change.permissions).unwrap_or_default();
    let names: Vec<_> = permissions.iter().map(Permission::name).collect();
    let mut parts =
        vec![format!("permissions {}", if names.is_empty() { "none".into() } else { names.join(", ") })];
    parts.extend(change.inherits.iter().map(|parent| format!("inherits {parent}")));
    vec![format!("role {}", change.name), replaced(change.revision), parts.join("; ")]
}

fn principal(change: &SetPrincipal) -> Vec<String> {
    let describe = |grant: Grant| match grant.expires_ms {
        Some(end) => format!("{grant}, until {}", utc_from_ms(end)),
        None => grant.to_string(),
    };
    let mut parts = vec![if change.suspended { "suspended" } else { "active" }.to_owned()];
    if change.grants.is_empty() {
        parts.push("no grant".into());
    }
    parts.extend(change.grants.iter().filter_map(Grant::from_message).map(describe));
    parts.extend(change.api_keys.iter().map(|hash| format!("API key hash {}", hex(hash))));
    vec![change.name.clone(), replaced(change.revision), parts.join("; ")]
}

fn replaced(revision: u64) -> String {
    if revision == 0 { "nothing".to_owned() } else { format!("revision {revision}") }
}

fn kid_of(key_list: &[u8]) -> String {
    decode_canonical::<KeyList>(key_list)
        .map_or_else(|refusal| refusal.to_string(), |key_list| key_list.kid().to_string())
}

fn hex(bytes: &[u8]) -> String {
    Digest::from_slice(bytes).map_or_else(|| "malformed".to_owned(), |digest| digest.to_string())
}
