//! Finds and formats proposals, the rules that bind no agent until an operator approves them.

use cybermesh_client::Client;
use cybermesh_executor::rows::{Held, Proposal};
use cybermesh_executor::subject::Kind;
use cybermesh_service::Failure;
use cybermesh_service::time::{format_duration, utc_from_ms};

use super::output::Answer;
use super::rows::Owners;
use super::rule_rows::{creator, describe_rule, reason};

/// Returns the first 16 hex digits of a proposal's id, too many for a forged proposal to match.
pub(super) fn short_id(proposal: &Proposal) -> String {
    proposal.id().to_string().chars().take(16).collect()
}

/// Describes the effect of an approval.
pub(super) fn effect(Proposal { rule, held, .. }: &Proposal) -> String {
    if *held == Held::Lift {
        return format!("lift {}", describe_rule(rule));
    }
    format!(
        "{}, lasting {}",
        describe_rule(rule),
        format_duration(rule.expires_ms.saturating_sub(rule.made_ms))
    )
}

/// Returns the word for what an approval does.
pub(super) fn action(Proposal { rule, held, .. }: &Proposal) -> &'static str {
    if *held == Held::Lift { "lift" } else { rule.action.name() }
}

/// Returns the command that approves exactly this proposal.
pub(super) fn approve_command(proposal: &Proposal) -> String {
    let subject = &proposal.rule.subject;
    let quoted = |text: &str| format!("'{}'", text.replace('\'', r"'\''"));
    let target = match subject.kind() {
        Kind::Ip | Kind::Cidr => subject.value.to_string(),
        _ => format!("--kind {} -- {}", quoted(subject.kind.as_str()), quoted(subject.value.as_str())),
    };
    let scope = quoted(proposal.rule.scope.as_str());
    format!("cybermesh rule approve --id {} --scope {scope} {target}", short_id(proposal))
}

/// Adds a table of proposals, which names the owner of each proposing key.
pub(super) async fn with_table(
    client: &mut Client,
    answer: Answer,
    proposals: &[Proposal],
) -> Result<Answer, Failure> {
    let owners = Owners::of(client, proposals.iter().map(|proposal| &proposal.rule)).await?;
    let mut lines = Vec::new();
    for proposal in proposals {
        let Proposal { rule, held, expires_ms } = proposal;
        let by = creator(rule, &owners);
        let (id, ends) = (short_id(proposal), utc_from_ms(*expires_ms));
        lines.push(vec![id, effect(proposal), held.name().into(), by, ends, reason(rule)]);
    }
    Ok(answer.table(
        "proposals",
        &["id", "proposal", "because", "proposed by", "open until", "reason"],
        lines,
    ))
}
