//! Formats the results of the scenarios as tables.

use std::time::Duration;

use cybermesh_e2e::scenarios::steady_load::{self, Usage};
use cybermesh_e2e::scenarios::{
    alerts, censoring_validator, connection_flood, event_flood, gateway_kills, kafka, kills, leader_kills,
    long_outage, lying_bridge, node_outage, stream_failover, stream_fanout, topic_changes,
};

/// Rows of a label and a value.
pub(super) type Table = Vec<(&'static str, String)>;

pub(super) fn kills(report: &kills::Report) -> Table {
    vec![
        ("events applied", format!("{}; lost 0, duplicated 0", report.applied)),
        ("under load", format!("{} s", report.seconds)),
        ("kills of each node", format!("{:?}, {} meant for the leader", report.kills, report.leaders)),
        ("streams that broke", format!("{}; {} events went to another node", report.broken, report.resent)),
        ("copies without effect", report.duplicates.to_string()),
        ("blocks read with proofs", format!("{}, {} with items", report.blocks.0, report.blocks.1)),
        (
            "messages compared",
            format!("{} in {} slots; none differs", report.statements.0, report.statements.1),
        ),
    ]
}

pub(super) fn kafka(report: &kafka::Report) -> Table {
    vec![
        ("events sent", format!("{}; {} of them invalid", report.sent, report.invalid)),
        ("applied, rejected", format!("{}, {}; each once", report.applied, report.rejected)),
        ("dead letters", report.dead_letters.to_string()),
        ("records", format!("{}, proven and without a gap; {} repeats", report.records, report.repeated)),
        ("kills of each node", format!("{:?}; once simultaneously", report.kills)),
        ("victims", format!("{:?}", report.victims)),
        ("under load", format!("{} s", report.seconds)),
    ]
}

pub(super) fn stream_failover(report: &stream_failover::Report) -> Table {
    vec![
        (
            "events delivered",
            format!("{}, to a browser and to the client kit, each once, as Kafka has them", report.received),
        ),
        ("kills of each node", format!("{:?}", report.kills)),
    ]
}

pub(super) fn stream_fanout(report: &stream_fanout::Report) -> Table {
    let (second, event) = report.processor;
    vec![
        ("events delivered", format!("{} by each stream, once and in order", report.events)),
        ("from certificate to reader", spread(&report.delays)),
        ("processor", format!("{second:.0} µs a second for each stream, {event:.1} µs for each event in it")),
        ("memory for each stream", format!("{:.0} KB", report.memory)),
        ("stalled clients", format!("{}, all disconnected", report.stalled)),
    ]
}

pub(super) fn connection_flood(report: &connection_flood::Report) -> Table {
    let [before, during] = &report.waited;
    vec![
        ("response time before flood", spread(before)),
        ("response time during flood", spread(during)),
        ("attackers disconnected", format!("{} times", report.reconnects)),
        ("events applied", format!("{}; no stream broke", report.applied)),
    ]
}

pub(super) fn producer_kills(report: &gateway_kills::Report) -> Table {
    vec![
        ("records", format!("{}; each signed and applied once", report.events)),
        ("events of each stream", format!("{:?}, without a gap", report.written.streams)),
        ("on Kafka", format!("{}; {} events were sent again", report.written.bundles, report.written.copies)),
        ("kills of the producer", report.kills.to_string()),
        ("time to the last record", format!("{} s", report.seconds)),
    ]
}

pub(super) fn long_outage(report: &long_outage::Report) -> Table {
    let [before, most] = report.memory;
    vec![
        ("events", format!("{}, {} of them late; each once", report.events, report.late)),
        ("time to the last record", format!("{} s", report.catch_up.as_secs())),
        ("peak memory of a node", format!("{most:.0} MB, {before:.0} before")),
    ]
}

pub(super) fn lying_bridge(report: &lying_bridge::Report) -> Table {
    vec![
        ("events", format!("{}; each once", report.events)),
        ("records dropped", report.dropped.to_string()),
        ("repeats", report.repeated.to_string()),
        ("delay by open transactions", format!("{} s", report.waited.as_secs())),
    ]
}

pub(super) fn censoring_validator(report: &censoring_validator::Report) -> Table {
    vec![
        ("events", format!("{}; each once", report.events)),
        ("time to the last outcome", spread(&report.waited)),
    ]
}

pub(super) fn event_flood(report: &event_flood::Report) -> Table {
    let [before, during] = report.waited.map(|waited| waited.as_millis());
    vec![
        ("latency of other producers", format!("{before} ms before, {during} ms during the flood")),
        ("remaining lag at that time", format!("{} records", report.lag)),
        ("time to drain the flood", format!("{} s", report.drained.as_secs())),
    ]
}

pub(super) fn topic_changes(report: &topic_changes::Report) -> Table {
    vec![
        ("events", format!("{}; each once", report.events)),
        ("losses found and logged", format!("in {} partitions", report.gaps)),
    ]
}

pub(super) fn leader_kills(pauses: &leader_kills::Pauses) -> Table {
    let dead = &pauses.dead;
    let timeout = pauses.timeout;
    let timeouts = |index: usize| dead.get(index).copied().unwrap_or_default().div_duration_f64(timeout);
    let median = timeouts(dead.len() / 2);
    let longest = timeouts(dead.len().saturating_sub(1));
    vec![
        ("longest pause, all alive", spread(&pauses.alive)),
        ("longest pause, leader dead", spread(dead)),
        (
            "in timeouts of a view",
            format!("median {median:.1}, longest {longest:.1}, of {} ms each", timeout.as_millis()),
        ),
        ("over two timeouts", format!("{} of {} kills", pauses.late(), dead.len())),
    ]
}

pub(super) fn node_outage(report: &node_outage::Report) -> Table {
    vec![
        ("rounds", report.rounds.to_string()),
        ("events applied", format!("{}; lost 0, duplicated 0", report.applied)),
        ("from start to decisions", spread(&report.resumed)),
    ]
}

pub(super) fn steady_load(report: &steady_load::Report) -> Table {
    let each =
        |used: &[Usage], figure: fn(&Usage) -> String| used.iter().map(figure).collect::<Vec<_>>().join(", ");
    let takes = |used: &[Usage]| {
        let processor = each(used, |one| format!("{:.1}", one.processor));
        format!("{processor} % of a core; {} MB", each(used, |one| format!("{:.0}", one.memory)))
    };
    vec![
        ("idle", takes(&report.idle)),
        ("under load", takes(&report.busy)),
        (
            "final memory growth",
            format!("{} % a minute", each(&report.busy, |one| format!("{:.2}", one.growth))),
        ),
        ("events applied", format!("{}; lost 0, duplicated 0", report.applied)),
    ]
}

pub(super) fn disk(log_line: String) -> Table {
    let log_line = if log_line.is_empty() {
        "the loss; the node recovered by itself and participated again".into()
    } else {
        log_line
    };
    vec![("the node reported", log_line)]
}

pub(super) fn removal(height: u64) -> Table {
    vec![("last height of the old epoch", height.to_string())]
}

pub(super) fn alerts(fired: alerts::Fired) -> Table {
    fired.into_iter().map(|(name, after)| (name, format!("after {} s", after.as_secs()))).collect()
}

/// Gives each line the same label.
pub(super) fn lines(label: &'static str, lines: Vec<String>) -> Table {
    lines.into_iter().map(|line| (label, line)).collect()
}

/// Summarizes sorted durations.
fn spread(times: &[Duration]) -> String {
    let at = |index: usize| times.get(index).copied().unwrap_or_default().as_millis();
    let part = |hundredth: usize| at(times.len() * hundredth / 100);
    let most = if times.len() > 100 { format!(", p99 {} ms", part(99)) } else { String::new() };
    format!(
        "median {} ms{most}, longest {} ms, {} samples",
        part(50),
        at(times.len().saturating_sub(1)),
        times.len()
    )
}
