//! What the stories tell, as lines for people.

use std::time::Duration;

use cybermesh_e2e::steady::{self, Usage};
use cybermesh_e2e::{
    asleep, away, bus, cheat, flood, kills, late, leader, liar, listeners, outage, plain, siege, speed,
    streams, topics,
};

/// What, and how much.
pub(super) type Table = Vec<(&'static str, String)>;

pub(super) fn tally(tally: &kills::Tally) -> Table {
    vec![
        ("events applied", format!("{}; lost 0, twice 0, by list", tally.applied)),
        ("under load", format!("{} s", tally.seconds)),
        ("kills of each node", format!("{:?}, {} meant for the leader", tally.kills, tally.leaders)),
        ("streams that broke", format!("{}; {} events went to another node", tally.broken, tally.resent)),
        ("copies without effect", tally.duplicates.to_string()),
        ("blocks read with proofs", format!("{}, {} with items", tally.blocks.0, tally.blocks.1)),
        (
            "messages compared",
            format!("{} in {} slots; none differs", tally.statements.0, tally.statements.1),
        ),
    ]
}

pub(super) fn records(tally: &bus::Tally) -> Table {
    vec![
        ("events sent", format!("{}; {} of them unfit for a block", tally.sent, tally.invalid)),
        ("applied, rejected", format!("{}, {}; each once, by list", tally.applied, tally.rejected)),
        ("dead letters", tally.letters.to_string()),
        ("records", format!("{}, proven and without a gap", tally.records)),
        ("checked offline", format!("{}, in Rust and Python; each of 4 forgeries named", tally.saved)),
        ("kills of each node", format!("{:?}; once all at one moment", tally.kills)),
        ("kills of the publisher", format!("{:?}", tally.publishers)),
        ("under load", format!("{} s", tally.seconds)),
    ]
}

pub(super) fn sleepers(tally: &asleep::Tally) -> Table {
    vec![
        ("events", format!("{}; each once, by list", tally.events)),
        ("records", format!("{}, proven and without a gap", tally.records)),
        ("until what waited was out", spread(&tally.waited)),
    ]
}

pub(super) fn streams(tally: &streams::Tally) -> Table {
    vec![
        (
            "events told",
            format!("{}, to a browser and to the client kit, each once, as Kafka has them", tally.received),
        ),
        ("kills of each node", format!("{:?}", tally.kills)),
    ]
}

pub(super) fn listeners(tally: &listeners::Tally) -> Table {
    let (second, event) = tally.processor;
    vec![
        ("events told", format!("{} by each stream, once and in order", tally.events)),
        ("from certificate to reader", spread(&tally.delays)),
        ("processor", format!("{second:.0} µs a second for each stream, {event:.1} µs for each event in it")),
        ("memory for each stream", format!("{:.0} KB", tally.memory)),
        ("who never read", format!("{}, all let go", tally.stalled)),
    ]
}

pub(super) fn siege(tally: &siege::Tally) -> Table {
    let [before, beside] = &tally.waited;
    vec![
        ("others had their answers", spread(before)),
        ("beside the strangers", spread(beside)),
        ("strangers were let go", format!("{} times", tally.reconnects)),
        ("events applied", format!("{}; no stream of them broke", tally.applied)),
    ]
}

pub(super) fn plain(tally: &plain::Tally) -> Table {
    vec![
        ("records", format!("{}; each signed and applied once, by list", tally.events)),
        ("events of each stream", format!("{:?}, without a hole", tally.streams)),
        ("kills of the gateway", tally.kills.to_string()),
        ("until all had their record", format!("{} s", tally.seconds)),
    ]
}

pub(super) fn lates(tally: &late::Tally) -> Table {
    let [before, most] = tally.memory;
    vec![
        ("events", format!("{}, {} of them late; each once, by list", tally.events, tally.late)),
        ("until all had their record", format!("{} s", tally.catch_up.as_secs())),
        ("most memory of a node", format!("{most:.0} MB, {before:.0} before")),
    ]
}

pub(super) fn lies(tally: &liar::Tally) -> Table {
    vec![
        ("events", format!("{}; each once, by list", tally.events)),
        ("records dropped", tally.dropped.to_string()),
        ("named by each node", format!("{:?}", tally.logged)),
        ("behind open transactions", format!("{} s", tally.waited.as_secs())),
    ]
}

pub(super) fn cheats(tally: &cheat::Tally) -> Table {
    vec![
        ("events", format!("{}; each once, by list", tally.events)),
        ("records called unfit", tally.false_dead_letters.to_string()),
        ("until all were decided", spread(&tally.waited)),
    ]
}

pub(super) fn floods(tally: &flood::Tally) -> Table {
    let [before, beside] = tally.waited.map(|waited| waited.as_millis());
    vec![
        ("what others waited", format!("{before} ms before, {beside} ms beside it")),
        ("what it still lagged by then", format!("{} records", tally.lag)),
        ("until nobody lagged", format!("{} s", tally.drained.as_secs())),
    ]
}

pub(super) fn changes(tally: &topics::Tally) -> Table {
    vec![
        ("events", format!("{}; each once, by list", tally.events)),
        ("losses found and proven", format!("in {} partitions", tally.gaps)),
    ]
}

pub(super) fn speeds(tally: &speed::Tally) -> Table {
    let each = tally.cpu_times.iter().map(|(name, us)| format!("{name} {us}"));
    vec![
        ("plain records", spread(&tally.plain)),
        ("events to their blocks", spread(&tally.blocks)),
        ("and to proven records", spread(&tally.events)),
        ("all had theirs after", format!("{} ms", tally.drain.as_millis())),
        ("µs of processor an event", each.collect::<Vec<_>>().join(", ")),
    ]
}

pub(super) fn away(tally: &away::Tally) -> Table {
    vec![
        ("events applied", format!("{}; lost 0, twice 0, by list", tally.applied)),
        (
            "while it was away",
            format!("{}; then {} records waited, and no more", tally.decided_in_outage, tally.waiting),
        ),
        ("from its return to events", format!("{} ms", tally.resumed.as_millis())),
        ("lines in each log", format!("{:?}", tally.lines)),
    ]
}

pub(super) fn leaders(pauses: &leader::Pauses) -> Table {
    let (dead, timeout) = (&pauses.dead, pauses.timeout);
    let timeouts = |place: usize| dead.get(place).copied().unwrap_or_default().div_duration_f64(timeout);
    let (median, longest) = (timeouts(dead.len() / 2), timeouts(dead.len().saturating_sub(1)));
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

pub(super) fn outage(tally: &outage::Tally) -> Table {
    vec![
        ("rounds", tally.rounds.to_string()),
        ("events applied", format!("{}; lost 0, twice 0, by list", tally.applied)),
        ("from start to decisions", spread(&tally.resumed)),
    ]
}

pub(super) fn steady(tally: &steady::Tally) -> Table {
    let each =
        |used: &[Usage], figure: fn(&Usage) -> String| used.iter().map(figure).collect::<Vec<_>>().join(", ");
    let takes = |used: &[Usage]| {
        let processor = each(used, |one| format!("{:.1}", one.processor));
        format!("{processor} % of a core; {} MB", each(used, |one| format!("{:.0}", one.memory)))
    };
    vec![
        ("idle", takes(&tally.idle)),
        ("under load", takes(&tally.busy)),
        (
            "memory grows in the end by",
            format!("{} % a minute", each(&tally.busy, |one| format!("{:.2}", one.growth))),
        ),
        ("events applied", format!("{}; lost 0, twice 0, by list", tally.applied)),
    ]
}

pub(super) fn disk(said: String) -> Table {
    let said =
        if said.is_empty() { "that it forgot; fenced, caught up, and took part again".into() } else { said };
    vec![("the node said", said)]
}

/// Of sorted times.
fn spread(times: &[Duration]) -> String {
    let at = |place: usize| times.get(place).copied().unwrap_or_default().as_millis();
    let part = |hundredth: usize| at(times.len() * hundredth / 100);
    let most = if times.len() > 100 { format!(", 99 of 100 {} ms", part(99)) } else { String::new() };
    format!(
        "median {} ms{most}, longest {} ms, {} times",
        part(50),
        at(times.len().saturating_sub(1)),
        times.len()
    )
}
