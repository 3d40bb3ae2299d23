//! Formats pending rules, which bind no agent until an operator approves them.

use cybermesh_answers::json::names::ruleaction;
use cybermesh_answers::{ms, pb};
use cybermesh_service::time::format_duration;
use serde_json::{Value, json};

use super::rule_rows::{creator, describe_rule};
use crate::terminal::Answer;
use crate::terminal::answer::shown;
use crate::terminal::table::Table;

/// An approval names 32 hex digits of the id. A proposer finds two rules with the same 16 digits in
/// about 2^32 tries.
pub(crate) const ID_DIGITS: usize = 32;

pub(crate) fn rule(pending: &pb::PendingRule) -> pb::Rule {
    pending.rule.clone().unwrap_or_default()
}

/// Returns the digits of the id that an approval needs.
pub(crate) fn short_id(pending: &pb::PendingRule) -> String {
    format!("{:.ID_DIGITS$}", pending.id)
}

/// Describes the effect of an approval.
pub(crate) fn effect(pending: &pb::PendingRule) -> String {
    let rule = rule(pending);
    if pending.lifts {
        return format!("lift {}", describe_rule(&rule));
    }
    let lifetime = format_duration(ms(rule.expires_at).saturating_sub(ms(rule.made_at)));
    format!("{}, lasting {lifetime}", describe_rule(&rule))
}

/// Returns the word for what an approval does.
pub(crate) fn action(pending: &pb::PendingRule) -> &'static str {
    if pending.lifts {
        "lift"
    } else {
        ruleaction::of(rule(pending).action)
    }
}

/// Returns the command that approves exactly this rule.
pub(crate) fn approve_command(pending: &pb::PendingRule) -> String {
    let pb::Rule {
        kind, value, scope, ..
    } = rule(pending);
    let quoted = |text: &str| format!("'{}'", text.replace('\'', r"'\''"));
    let target = match kind.as_str() {
        "ip" | "cidr" => value,
        _ => format!("--kind {} -- {}", quoted(&kind), quoted(&value)),
    };
    format!(
        "cybermesh rule approve --id {} --scope {} {target}",
        short_id(pending),
        quoted(&scope)
    )
}

/// Adds the table of pending rules. To keep its lines short, the text has the attacks in a second
/// table, and leaves out two columns that `rule approve` shows for one rule.
pub(crate) fn with_table(answer: Answer, all: &[pb::PendingRule]) -> Answer {
    let row = |pending: &pb::PendingRule| {
        let rule = rule(pending);
        let cells = [
            short_id(pending),
            effect(pending),
            pending.held.clone(),
            creator(&rule),
            shown(rule.attack()),
            shown(pending.expires_at),
            rule.reason,
        ];
        cells.map(Value::String).into()
    };
    let columns = ["id", "pending rule", "because", "proposed by"];
    let rows = all.iter().map(row).collect();
    let mut table = Table::new(
        "pending rules",
        &columns,
        &["attack", "open until", "reason"],
        rows,
    );
    table.entries = Some(all.iter().map(|pending| json!(pending)).collect());
    let answer = answer.list(table);

    let mut attacks = Vec::new();
    for rule in all.iter().map(rule) {
        attacks.extend(rule.attack().map(|attack| vec![rule.value, attack]));
    }
    if attacks.is_empty() {
        return answer;
    }
    answer.table("attacks", &["subject", "attack"], attacks)
}
