//! Compares the alerts with `rules.yml`, and lets them fire and clear.

use super::*;
use crate::health::checks::{CERTIFICATE_HELP, FILE_LIMIT, PEERS, merge};
use crate::health::sample::{DISK_FREE, HOUR_MS, PEAK_MS, Sample, TREND_MS};

/// The alerts that a node does not evaluate, each with the reason.
const ONLY_IN_PROMETHEUS: [(&str, &str); 7] = [
    ("NodeDown", "a stopped node cannot report; the checks `peer NAME` of the other nodes show it"),
    ("NodeBehind", "the checks do not read the peers' heartbeats; `node` fails while the node catches up"),
    ("EventHistoryAtRisk", "the node does not know which events the other nodes keep"),
    ("ForwardDown", "the forwarder is another process"),
    ("ForwardDelayed", "the forwarder is another process"),
    ("ForwardStopped", "the forwarder is another process"),
    ("ForwardDeadLetters", "the forwarder is another process"),
];

/// Returns the parts that the expression in `rules.yml` must contain.
fn fragments(condition: Condition) -> Vec<String> {
    let window = format!("[{}m]", WINDOW_MS / MINUTE_MS);
    match condition {
        Condition::Above(gauge, limit) => vec![format!("expr: {gauge} > {limit}\n")],
        Condition::AtLeast(gauge, level) => vec![format!("expr: {gauge} "), format!("= {level}\n")],
        Condition::Increase(counter, limit) => {
            vec![format!("increase({counter}{window})"), format!(") > {limit}\n")]
        }
        Condition::Stalled => vec![format!("max({HEIGHT} offset 1m) == 0")],
        Condition::SlowSync(limit) => vec![format!("(0.99, rate({RECORD_SYNC}_bucket{window})) > {limit}\n")],
        Condition::FillsSoon => {
            vec![format!("({DISK_FREE}[{}h], {AHEAD_DAYS} * 86400) < {DISK_RESERVE}\n", TREND_MS / HOUR_MS)]
        }
        Condition::AboveSizeLimit => vec![format!("{STORED} > ({STORED_MAX} > 0)\n")],
        Condition::Backlog(limit) => vec![format!("cybermesh_bus_unpublished_records) > {limit}\n")],
        Condition::EventsHalved => {
            vec![format!("({EVENTS_KEPT}) <"), format!("max{}d / 2\n", PEAK_MS / DAY_MS)]
        }
    }
}

#[test]
fn every_alert_of_prometheus_has_an_equal_counterpart_or_a_reason() {
    let rules: Vec<_> =
        include_str!("../../../../../deploy/prometheus/rules.yml").split("- alert: ").skip(1).collect();
    assert_eq!(rules.len(), ALERTS.len() + ONLY_IN_PROMETHEUS.len());
    for rule in rules {
        let name = rule.lines().next().unwrap();
        let Some(alert) = ALERTS.iter().find(|alert| alert.name == name) else {
            assert!(ONLY_IN_PROMETHEUS.iter().any(|(known, _)| *known == name), "{name} has no counterpart");
            continue;
        };
        for fragment in fragments(alert.condition) {
            assert!(rule.contains(&fragment), "{name} lacks {fragment:?}");
        }
        let duration = rule.lines().find_map(|line| line.trim().strip_prefix("for: ")).unwrap_or("0s");
        let (count, unit) = duration.split_at(duration.len() - 1);
        let (_, seconds) = [("s", 1), ("m", 60), ("h", 3600)].into_iter().find(|one| one.0 == unit).unwrap();
        assert_eq!(alert.for_s, count.parse::<u64>().unwrap() * seconds, "{name}");
        let severity = if rule.contains("severity: critical") { Severity::Failed } else { Severity::Warning };
        assert_eq!(alert.severity, severity, "{name}");
    }
}

#[test]
fn console_knows_every_command_of_a_check() {
    let known = include_str!("../../../../console/commands.js");
    let others = [CERTIFICATE_HELP, DEBUG_BUNDLE, DOCTOR, FILE_LIMIT, FREE_SPACE, PEERS, SETTINGS, STATUS];
    for command in ALERTS.iter().map(|alert| alert.command).chain(others) {
        assert!(known.contains(&format!("  '{command}',\n")), "commands.js lacks {command}");
    }
}

/// Takes a sample every 10 s, and returns each time in seconds at which the check's state changes.
fn changes(check: &str, until_s: u64, sample_at: impl Fn(u64) -> Sample) -> Vec<(u64, Severity)> {
    let (mut samples, mut alerts) = (Samples::default(), Alerts::default());
    let (mut changes, mut last) = (Vec::new(), Severity::Ok);
    for second in (0..=until_s).step_by(10) {
        samples.push(Sample { at_ms: second * 1000, ..sample_at(second) });
        let found = merge(alerts.step(&samples)).into_iter().find(|found| found.name == check);
        let state = found.map_or(Severity::Ok, |found| found.state);
        if state != last {
            changes.push((second, state));
        }
        last = state;
    }
    changes
}

fn values(values: &[(&str, u64)]) -> Sample {
    let values = values.iter().map(|(name, value)| ((*name).to_owned(), *value as f64)).collect();
    Sample { values, ..Sample::default() }
}

#[test]
fn standing_height_fails_after_90_s_and_passes_with_the_next_block() {
    let height = |second: u64| values(&[(HEIGHT, if second < 300 { second.min(100) } else { second })]);
    assert_eq!(changes("node", 400, height), [(190, Severity::Failed), (300, Severity::Ok)]);
}

#[test]
fn alarm_before_the_first_sample_fails_for_five_minutes() {
    let alarms = |_| values(&[("cybermesh_engine_alarms_total", 1)]);
    assert_eq!(changes("alarms", 400, alarms), [(0, Severity::Failed), (300, Severity::Ok)]);
}

#[test]
fn break_in_a_backlog_restarts_its_duration() {
    let lag =
        |second| Sample { kafka_lag: Some(if second == 100 { 1000 } else { 1001 }), ..Sample::default() };
    assert_eq!(changes("publishing", 300, lag), [(230, Severity::Warning)]);
}

#[test]
fn missing_records_warn_at_once_and_fail_after_five_minutes() {
    let missing = |second: u64| values(&[(MISSING_RECORDS, u64::from(second < 400))]);
    let expected = [(0, Severity::Warning), (300, Severity::Failed), (400, Severity::Ok)];
    assert_eq!(changes("records", 500, missing), expected);
}

#[test]
fn slow_syncs_warn_until_they_leave_the_window() {
    let syncs = |second: u64| {
        let buckets = vec![(0.05, second), (1.0, second + 100), (f64::INFINITY, second + 100)];
        Sample { histograms: [(RECORD_SYNC.to_owned(), buckets)].into(), ..Sample::default() }
    };
    assert_eq!(changes("disk speed", 400, syncs), [(120, Severity::Warning), (300, Severity::Ok)]);
}

#[test]
fn disk_warns_only_if_its_trend_reaches_the_reserve_within_three_days() {
    let lasting = |days: u64| {
        move |second: u64| values(&[(DISK_FREE, 500 + days * 86_400 - second), (DISK_RESERVE, 500)])
    };
    assert_eq!(changes("disk", 4000, lasting(2)), [(3660, Severity::Warning)]);
    assert!(changes("disk", 4000, lasting(4)).is_empty());
}

#[test]
fn stores_without_a_limit_are_never_too_large() {
    let stores = |limit: u64| move |_: u64| values(&[(STORED, 9), (STORED_MAX, limit)]);
    assert_eq!(changes("store size", 1000, stores(8)), [(900, Severity::Warning)]);
    assert!(changes("store size", 1000, stores(0)).is_empty());
}

#[test]
fn loss_of_more_than_half_of_the_events_warns() {
    let kept = |second: u64| values(&[(EVENTS_KEPT, 1000 - second)]);
    assert_eq!(changes("event history", 600, kept), [(510, Severity::Warning)]);
}
