//! Says in one line what a motion changes, for reviews, lists and errors.

use cybermesh_answers::plural;
use cybermesh_model::policy::{Invalid, Policy};
use cybermesh_model::rows::Mode;
use cybermesh_proto::Refusal;
use cybermesh_proto::message::SignedGovernance;
use cybermesh_proto::message::pb::control::v1::governance_transaction::Action;
use cybermesh_proto::message::pb::control::v1::{ChangeParameters, SetPolicy, SetReader};
use cybermesh_proto::wire::decode_canonical;
use thiserror::Error;

/// The reason why the chain would refuse the policy in a motion.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum PolicyChangeError {
    /// The bytes are not an encoded policy.
    #[error("{0}")]
    Malformed(Refusal),
    /// The policy breaks a rule.
    #[error("{0}")]
    Invalid(Invalid),
    /// No mode has the number that the change names.
    #[error("unknown mode")]
    UnknownMode,
}

/// Summarizes the change in one line.
pub fn headline(motion: &SignedGovernance) -> String {
    let Some(action) = &motion.transaction().action else {
        return "nothing".to_owned();
    };

    match action {
        Action::RegisterKey(key) => {
            format!("register the key of {} for {}", key.subject, key.tenant)
        }
        Action::RenewKey(key) => format!("replace the key {}", hex::encode(&key.kid)),
        Action::RevokeKey(key) if key.stolen => {
            format!(
                "revoke the key {} as stolen, and lift its automatic rules",
                hex::encode(&key.kid)
            )
        }
        Action::RevokeKey(key) => format!("revoke the key {}", hex::encode(&key.kid)),
        Action::AmendKey(key) => format!(
            "change the permissions of the key {}",
            hex::encode(&key.kid)
        ),
        Action::ChangeValidators(change) => {
            format!(
                "change the validators: add {}, remove {}",
                change.add.len(),
                change.remove.len()
            )
        }
        Action::ChangeAdministrators(change) => {
            let count = change.key_lists.len();
            format!(
                "replace the administrators: {} of {count} must sign",
                change.threshold
            )
        }
        Action::ChangeParameters(change) => format!("set {}", parameters(change).join(", ")),
        Action::SetRights(rights) => {
            match (rights.roles.as_slice(), rights.principals.as_slice()) {
                ([role], []) => format!("set the role {}", role.name),
                ([], [principal]) => format!("set the rights of {}", principal.name),
                (roles, principals) => {
                    format!(
                        "set {} and {}",
                        plural(roles.len(), "role"),
                        plural(principals.len(), "principal")
                    )
                }
            }
        }
        Action::RevokePrincipal(principal) => {
            format!("revoke all credentials of {}", principal.name)
        }
        Action::IssueTicket(ticket) => {
            format!(
                "issue a ticket for {} below {}",
                plural(
                    ticket.count,
                    if ticket.groups.is_empty() {
                        "agent"
                    } else {
                        "detecting host"
                    }
                ),
                ticket.scope
            )
        }
        Action::WithdrawTicket(ticket) => {
            let agents = if ticket.with_agents { "remove" } else { "keep" };
            format!(
                "withdraw the ticket {}, and {agents} its agents",
                hex::encode(&ticket.kid)
            )
        }
        Action::RemoveAgent(agent) => format!("remove the agent {}", agent.path),
        Action::SetPolicy(change) => match checked_policy(change) {
            Ok((policy, mode)) => format!("set the policy {} to {}", policy.id, mode.name()),
            Err(problem) => format!("set an invalid policy, which the chain refuses: {problem}"),
        },
        Action::SetReader(SetReader {
            tenant,
            name,
            periods,
            ..
        }) => match periods.len() {
            0 => format!("remove the reader {name} of {tenant}"),
            count => format!(
                "set {} of the reader {name} of {tenant}",
                plural(count, "key")
            ),
        },
        Action::Upgrade(upgrade) => format!("activate protocol version {}", upgrade.version),
    }
}

/// Decodes and checks the policy of a change. Only the text of a checked policy shows reliably what
/// the chain would run.
pub fn checked_policy(change: &SetPolicy) -> Result<(Policy, Mode), PolicyChangeError> {
    let policy: Policy = decode_canonical(&change.policy).map_err(PolicyChangeError::Malformed)?;
    policy.check().map_err(PolicyChangeError::Invalid)?;
    let mode = Mode::ALL
        .iter()
        .find(|mode| i32::from(u8::from(**mode)) == change.mode);
    Ok((policy, *mode.ok_or(PolicyChangeError::UnknownMode)?))
}

/// Formats each new value as `name = value`.
pub fn parameters(change: &ChangeParameters) -> Vec<String> {
    change
        .parameters
        .iter()
        .map(|parameter| format!("{} = {}", parameter.name, parameter.value))
        .collect()
}
