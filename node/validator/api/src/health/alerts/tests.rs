//! Writes the alerts into `rules.yml`, and lets them fire and clear.

use super::condition::{
    AHEAD_DAYS, CAPACITY, DISK_RESERVE, KEEP_EVENTS, MIB, RECORD_SYNC, STORED_MAX,
};
use super::*;
use crate::health::checks::merge;
use crate::health::sample::{
    DAY_MS, DISK_FREE, ENFORCING_AGENTS, EVENTS_KEPT, EXPECTED_SOURCES, HEIGHT, HOUR_MS, MINUTE_MS,
    PEAK_MS, STORED, Sample, TREND_MS, WINDOW_MS, WORKING_SOURCES,
};

/// The generated alerts follow this line, at the end of the file.
const GENERATED: &str = "      # `make bless` writes the rest of this file from node/validator/api/src/health/alerts/mod.rs.\n";

/// Returns a condition in PromQL, and whether each node has a result of its own.
fn expression(condition: Condition) -> (String, bool) {
    let window = format!("[{}m]", WINDOW_MS / MINUTE_MS);
    let for_each_node = match condition {
        Condition::Above(gauge, limit) => format!("{gauge} > {limit}"),
        Condition::AtLeast(gauge, level) => format!("{gauge} >= {level}"),
        Condition::Increase(counter, limit) => format!("increase({counter}{window}) > {limit}"),
        Condition::Stalled => {
            return (
                format!("max({HEIGHT}) - max({HEIGHT} offset 1m) == 0 or absent({HEIGHT})"),
                false,
            );
        }
        Condition::SlowSync(limit) => {
            format!(
                "1000 * histogram_quantile(0.99, rate({RECORD_SYNC}_bucket{window})) > {}",
                limit * 1000.0
            )
        }
        Condition::NoEnforcingAgent => {
            format!("{SILENT_AGENTS} + {FAILING_AGENTS} > 0 and {ENFORCING_AGENTS} == 0")
        }
        Condition::NoWorkingSource => format!("{EXPECTED_SOURCES} > 0 and {WORKING_SOURCES} == 0"),
        Condition::FillsSoon => {
            let trend = |gauge| {
                format!(
                    "predict_linear({gauge}[{}h], {AHEAD_DAYS} * 86400)",
                    TREND_MS / HOUR_MS
                )
            };
            let (free, stored) = (trend(DISK_FREE), trend(STORED));
            format!(
                "({free} + clamp_min({stored} - ({STORED_MAX} > 0), 0) or {free}) < {DISK_RESERVE}"
            )
        }
        Condition::AboveSizeLimit => format!("({STORED} > ({STORED_MAX} > 0)) / {MIB}"),
        Condition::RetentionShort => format!("(({CAPACITY} > 0) < {KEEP_EVENTS}) / 3600"),
        Condition::EventsHalved => {
            let peak = format!("cybermesh:events_kept_seconds:max{}d", PEAK_MS / DAY_MS);
            format!("(max by (node) ({EVENTS_KEPT}) < {peak} / 2) / 3600")
        }
    };
    (for_each_node, true)
}

fn rule(alert: &Alert) -> String {
    let Alert { name, for_s, .. } = alert;
    let (expression, is_for_each_node) = expression(alert.condition);
    let node = if is_for_each_node {
        "{{ $labels.node }}: "
    } else {
        ""
    };
    let seen = alert.seen[1].replace("{}", "{{ $value | printf `%.0f` }}");
    let or_absent = if expression.contains("absent(") {
        ", or no node answers"
    } else {
        ""
    };
    let severity = if alert.severity == Severity::Failed {
        "critical"
    } else {
        "warning"
    };
    let runbook = format!("docs/operating/runbooks.md#{}", name.to_lowercase());
    format!(
        "      - alert: {name}\n        expr: {expression}\n        for: {for_s}s\n        labels: {{severity: {severity}}}\n        \
         annotations: {{summary: \"{node}{seen}{or_absent}\", runbook: {runbook}}}\n"
    )
}

#[test]
fn rules_of_prometheus_are_current() {
    let path = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../../deploy/prometheus/rules.yml"
    );
    let found = std::fs::read_to_string(path).unwrap();
    let (written, _) = found.split_once(GENERATED).unwrap();
    let expected = format!(
        "{written}{GENERATED}{}",
        ALERTS.iter().map(rule).collect::<String>()
    );
    cybermesh_support::assert_generated("deploy/prometheus/rules.yml", expected);
}

/// Takes a sample every 10 s, and returns each time in seconds at which the check's state changes.
fn changes(check: &str, until_s: u64, sample_at: impl Fn(u64) -> Sample) -> Vec<(u64, Severity)> {
    let (mut samples, mut alerts) = (Samples::default(), Alerts::default());
    let (mut changes, mut last) = (Vec::new(), Severity::Ok);
    for second in (0..=until_s).step_by(10) {
        samples.push(Sample {
            at_ms: second * 1000,
            ..sample_at(second)
        });
        let found = merge(alerts.step(&samples))
            .into_iter()
            .find(|found| found.name == check);
        let state = found.map_or(Severity::Ok, |found| found.state);
        if state != last {
            changes.push((second, state));
        }
        last = state;
    }
    changes
}

fn values(values: &[(&str, u64)]) -> Sample {
    let values = values
        .iter()
        .map(|(name, value)| ((*name).to_owned(), *value as f64))
        .collect();
    Sample {
        values,
        ..Sample::default()
    }
}

#[test]
fn standing_height_fails_after_90_s_and_passes_with_the_next_block() {
    let height = |second: u64| {
        values(&[(
            HEIGHT,
            if second < 300 {
                second.min(100)
            } else {
                second
            },
        )])
    };
    assert_eq!(
        changes("node", 400, height),
        [(190, Severity::Failed), (300, Severity::Ok)]
    );
}

#[test]
fn alarm_before_the_first_sample_fails_for_five_minutes() {
    let alarms = |_| values(&[("cybermesh_engine_alarms_total", 1)]);
    assert_eq!(
        changes("alarms", 400, alarms),
        [(0, Severity::Failed), (300, Severity::Ok)]
    );
}

#[test]
fn break_in_a_condition_restarts_its_duration() {
    let age = |second| values(&[(OLDEST_WAITING, if second == 50 { 60 } else { 61 })]);
    assert_eq!(
        changes("waiting events", 300, age),
        [(120, Severity::Warning)]
    );
}

#[test]
fn slow_syncs_warn_until_they_leave_the_window() {
    let syncs = |second: u64| {
        let buckets = vec![
            (0.05, second),
            (1.0, second + 100),
            (f64::INFINITY, second + 100),
        ];
        Sample {
            histograms: [(RECORD_SYNC.to_owned(), buckets)].into(),
            ..Sample::default()
        }
    };
    assert_eq!(
        changes("disk speed", 400, syncs),
        [(120, Severity::Warning), (300, Severity::Ok)]
    );
}

#[test]
fn disk_warns_only_if_its_trend_reaches_the_reserve_within_three_days() {
    let lasting = |days: u64| {
        move |second: u64| {
            values(&[
                (DISK_FREE, 500 + days * 86_400 - second),
                (DISK_RESERVE, 500),
            ])
        }
    };
    assert_eq!(
        changes("disk", 4000, lasting(2)),
        [(3660, Severity::Warning)]
    );
    assert!(changes("disk", 4000, lasting(4)).is_empty());
}

#[test]
fn stores_that_will_stop_at_their_limit_raise_no_warning_but_other_files_do() {
    let growing = |by_others: u64| {
        move |second: u64| {
            let free = 20_000 - second * (1 + by_others);
            values(&[
                (DISK_FREE, free),
                (DISK_RESERVE, 500),
                (STORED, second),
                (STORED_MAX, 15_000),
            ])
        }
    };
    assert!(changes("disk", 4000, growing(0)).is_empty());
    assert_eq!(
        changes("disk", 4000, growing(1)),
        [(3660, Severity::Warning)]
    );
}

#[test]
fn chain_fails_while_it_is_more_than_five_minutes_ahead() {
    let ahead = |second: u64| values(&[(CHAIN_AHEAD, 400_u64.saturating_sub(second))]);
    assert_eq!(
        changes("chain time", 500, ahead),
        [(0, Severity::Failed), (100, Severity::Ok)]
    );
}

#[test]
fn silent_agents_fail_only_when_no_agent_is_left() {
    let fleet = |second: u64| {
        values(&[
            (SILENT_AGENTS, second / 10),
            (FAILING_AGENTS, 0),
            (ENFORCING_AGENTS, 10 - second / 10),
        ])
    };
    assert_eq!(
        changes("agents", 100, fleet),
        [(10, Severity::Warning), (100, Severity::Failed)]
    );

    let broken = |second: u64| {
        values(&[
            (SILENT_AGENTS, 0),
            (FAILING_AGENTS, second / 10),
            (ENFORCING_AGENTS, 10 - second / 10),
        ])
    };
    assert_eq!(
        changes("enforcement", 100, broken),
        [(10, Severity::Warning)]
    );
    assert_eq!(changes("agents", 100, broken), [(100, Severity::Failed)]);
}

#[test]
fn rules_that_are_held_back_warn_for_as_long_as_they_wait() {
    let waiting = |second: u64| values(&[(HELD_BACK, u64::from((100..1000).contains(&second)))]);
    assert_eq!(
        changes("rules", 1200, waiting),
        [(100, Severity::Warning), (1000, Severity::Ok)]
    );
}

#[test]
fn sources_fail_while_some_are_expected_and_none_works() {
    let site = |second: u64| {
        values(&[
            (EXPECTED_SOURCES, second / 100),
            (WORKING_SOURCES, second / 200),
        ])
    };
    assert_eq!(
        changes("sources", 300, site),
        [(100, Severity::Failed), (200, Severity::Ok)]
    );
}

#[test]
fn stores_without_a_limit_are_never_too_large() {
    let stores = |limit: u64| move |_: u64| values(&[(STORED, 9), (STORED_MAX, limit)]);
    assert_eq!(
        changes("store size", 1000, stores(8)),
        [(900, Severity::Warning)]
    );
    assert!(changes("store size", 1000, stores(0)).is_empty());
}

#[test]
fn loss_of_more_than_half_of_the_events_warns() {
    let kept = |second: u64| values(&[(EVENTS_KEPT, 1000 - second)]);
    assert_eq!(
        changes("event history", 600, kept),
        [(510, Severity::Warning)]
    );
}

#[test]
fn silent_agent_warns_until_it_acknowledges() {
    let silent = |second: u64| values(&[(SILENT_AGENTS, u64::from((100..200).contains(&second)))]);
    assert_eq!(
        changes("agents", 300, silent),
        [(100, Severity::Warning), (200, Severity::Ok)]
    );
}

#[test]
fn source_warns_while_it_is_silent_or_behind() {
    for (check, metric) in [("sources", SILENT_SOURCES), ("source lag", SOURCES_BEHIND)] {
        let count = |second: u64| values(&[(metric, u64::from((100..200).contains(&second)))]);
        assert_eq!(
            changes(check, 300, count),
            [(100, Severity::Warning), (200, Severity::Ok)]
        );
    }
}

#[test]
fn reader_in_its_last_period_warns_until_it_has_more() {
    let ending = |second: u64| values(&[(ENDING_READERS, u64::from((100..200).contains(&second)))]);
    assert_eq!(
        changes("readers", 300, ending),
        [(100, Severity::Warning), (200, Severity::Ok)]
    );
}

#[test]
fn quota_warns_after_a_minute_at_80_percent() {
    let used = |second: u64| {
        values(&[(
            QUOTA_USED,
            if (100..200).contains(&second) { 80 } else { 79 },
        )])
    };
    assert_eq!(
        changes("quotas", 300, used),
        [(160, Severity::Warning), (200, Severity::Ok)]
    );
}

#[test]
fn disk_that_holds_less_than_keep_events_warns_after_a_quarter_of_an_hour() {
    let states = |keep_events_s| {
        changes("retention", 4000, |second| {
            let capacity_s = match second {
                // Nothing is measured yet, and then a burst comes.
                0..1000 => 0,
                1200..1800 | 2000..3500 => 3600,
                _ => 40 * 86_400,
            };
            values(&[(CAPACITY, capacity_s), (KEEP_EVENTS, keep_events_s)])
        })
    };
    assert_eq!(
        states(30 * 86_400),
        [(2900, Severity::Warning), (3500, Severity::Ok)]
    );
    assert_eq!(states(0), [], "a full-history node has no window");
}
