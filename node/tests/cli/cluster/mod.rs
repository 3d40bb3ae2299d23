//! Tests commands against clusters of node processes, most of them started by `cybermesh dev`.

mod access;
mod after_demo;
mod agent_faults;
mod agents;
mod backups;
mod bench;
mod bridges;
mod corrections;
mod dead_letters;
mod encryption;
mod first_node;
mod four_commands;
mod gateway_http;
mod gateway_policies;
mod gateway_secrets;
mod lists;
mod model;
mod monitoring;
mod motions;
mod pending_rules;
mod person_commands;
mod policies;
mod questions;
mod redrives;
mod resume;
mod security_metrics;
mod short_ids;
mod source_states;
mod spellings;
mod tokens;

use cybermesh_harness::Dev;
use cybermesh_proto::message::pb::event::v1::{Event, Trace};
use cybermesh_service::time::{ms_from_rfc3339, now_ms};
use serde_json::Value;

/// What the answers about rules have beyond [`cybermesh_harness::mask`] that differs from run to
/// run.
const VOLATILE: &[(&str, &str)] = &[
    (r"\bnode-\d\b", "[NODE]"),
    (r"\(in \d[^)]*\)", "(in [DURATION])"),
    (r"(\d events) in \d[^,;]*", "$1 in [DURATION]"),
    // A score decays, and an agent acknowledges or falls silent, while the test runs.
    (r"(?m)^(  score  )[\d.]+ %$", "$1[SCORE]"),
    (r"(score of|weighs ) [\d.]+ %", "$1 [SCORE]"),
    (r"\((pending|enforcing|silent)\)", "([STATE])"),
    // The rule of a policy lasts from the time of its event, which lies before or after that of its
    // block.
    (r"(priority 100, lasting) \d+ min", "$1 [DURATION]"),
];

/// Starts a cluster with a broker for redrives. A redrive needs a height above the rejection, which
/// an idle chain makes only after 10 s by default.
fn start_for_redrives() -> Dev {
    Dev::start_with_variables("", &[("CYBERMESH_CORE__IDLE_BLOCK_MS", "1000")])
}

fn finding(subject: &str, ahead_ms: u64) -> Event {
    Event {
        r#type: "Anomaly.Found.v1".into(),
        created_at_ms: now_ms() + ahead_ms,
        entity_kind: "ip".into(),
        entity_value: subject.into(),
        severity_id: 4,
        confidence_bp: 9000,
        ..Event::default()
    }
}

fn of_case(event: Event, correlation_id: &str) -> Event {
    Event {
        trace: Some(Trace {
            correlation_id: correlation_id.into(),
            ..Trace::default()
        }),
        ..event
    }
}

/// Returns one column of a table in a JSON answer.
fn column<'a>(answer: &'a Value, table: &str, name: &str) -> Vec<&'a str> {
    answer[table]
        .as_array()
        .unwrap_or_else(|| panic!("{answer}"))
        .iter()
        .map(|row| row[name].as_str().unwrap())
        .collect()
}

/// Returns the headline of `rule explain`, which says whether a subject is blocked.
#[track_caller]
fn status_of(dev: &Dev, arguments: &str) -> String {
    let output = dev.cli(format!("rule explain {arguments}")).ok();
    output.stdout.lines().next().unwrap().to_owned()
}

/// Returns the whole text of `rule explain`, for a snapshot.
#[track_caller]
fn explanation(dev: &Dev, arguments: &str) -> String {
    dev.cli(format!("rule explain {arguments}"))
        .ok()
        .masked_with(VOLATILE)
}

/// Returns the time from the start of a rule to its end.
fn lifetime_ms(rule: &Value) -> u64 {
    let [made_ms, expires_ms] = ["made_at", "expires_at"]
        .map(|name| ms_from_rfc3339(rule[name].as_str().unwrap()).unwrap());
    expires_ms - made_ms
}

/// Returns the line of a producer in `gateway list`, whose order follows the random ids of the
/// keys.
fn listed_producer(dev: &Dev, name: &str) -> String {
    let rates = [
        (r"( ago  \d+  |none found  0  )[\d.]+", "$1[RATE]"),
        (r"\d+ % of", "[USED] % of"),
    ];
    let list = dev.cli("gateway list").ok().masked_with(&rates);
    let line = list
        .lines()
        .map(str::trim)
        .find(|line| line.starts_with(&format!("{name}  ")));
    line.unwrap_or_else(|| panic!("{name} is not in {list}"))
        .to_owned()
}
