//! Processor time of processes on this machine, as Linux counts it: of each as a whole, and of its threads by name.

use std::collections::BTreeMap;
use std::fs;
use std::time::{Duration, Instant};

use cybermesh_keys::{Fast, Signer as _};
use cybermesh_proto::event::{Demand, SignedEvent, Signer, verify_batch};

use crate::produce::Producer;

/// 100 ticks a second in /proc, on every Linux.
const TICK_US: u64 = 10_000;
/// What belongs to no thread that is still there.
const ENDED_THREADS: &str = "others";
/// 256 events at once, as the nodes check them.
pub(super) const VERIFY_BATCH: usize = 256;
/// 500 ms: fifty of the steps in which Linux counts.
const MEASURE_FOR: Duration = Duration::from_millis(500);

/// A process on this machine.
#[derive(Clone)]
pub(crate) struct Process {
    pub(crate) name: String,
    pub(crate) pid: u32,
}

/// Processor time that a process used.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct CpuTime {
    pub(crate) us: u64,
    /// Of its threads, by their names.
    pub(crate) threads: BTreeMap<String, u64>,
}

/// Processor time of the nodes and of this program, from one moment on.
pub(crate) struct CpuMeter {
    nodes: Vec<(Process, CpuTime)>,
    own_us: u64,
}

impl CpuMeter {
    /// Begins to count.
    pub(crate) fn start(nodes: &[Process]) -> Self {
        let nodes = nodes.iter().filter_map(|node| Some((node.clone(), used(node.pid)?))).collect();
        Self { nodes, own_us: own_us() }
    }

    /// What each node used since then, and µs of this program. Nodes that ended in between are left out.
    pub(crate) fn read(&self) -> (Vec<(String, CpuTime)>, u64) {
        let since =
            |(node, before): &(Process, CpuTime)| Some((node.name.clone(), used(node.pid)?.since(before)));
        (self.nodes.iter().filter_map(since).collect(), own_us().saturating_sub(self.own_us))
    }
}

impl CpuTime {
    fn since(mut self, before: &Self) -> Self {
        self.us = self.us.saturating_sub(before.us);
        for (name, us) in &mut self.threads {
            *us = us.saturating_sub(before.threads.get(name).copied().unwrap_or_default());
        }
        let known = self.threads.values().sum();
        self.threads.insert(ENDED_THREADS.to_owned(), self.us.saturating_sub(known));
        self
    }
}

/// µs that this program has used; 0 where nobody counts.
fn own_us() -> u64 {
    processor_us("self").unwrap_or_default()
}

/// Processor time that a process has used, in µs: by its number, or `self`.
pub fn processor_us(process: &str) -> Option<u64> {
    time(&format!("/proc/{process}/stat")).map(|(_, us)| us)
}

fn used(pid: u32) -> Option<CpuTime> {
    let (_, us) = time(&format!("/proc/{pid}/stat"))?;
    let mut threads = BTreeMap::new();
    for thread in fs::read_dir(format!("/proc/{pid}/task")).ok()?.flatten() {
        // One that has just ended is no loss.
        if let Some((name, us)) = time(&thread.path().join("stat").to_string_lossy()) {
            *threads.entry(name).or_default() += us;
        }
    }
    Some(CpuTime { us, threads })
}

fn time(file: &str) -> Option<(String, u64)> {
    parse(&fs::read_to_string(file).ok()?)
}

/// The name, which may hold anything, and user and system time: fields 14 and 15.
fn parse(stat: &str) -> Option<(String, u64)> {
    let (head, fields) = stat.rsplit_once(')')?;
    let mut fields = fields.split_whitespace().skip(11);
    let (user, system): (u64, u64) = (fields.next()?.parse().ok()?, fields.next()?.parse().ok()?);
    let name = head.split_once('(')?.1.to_owned();
    Some((name, user.saturating_add(system).saturating_mul(TICK_US)))
}

/// ns of one core for the signatures of an event like these; 0 where that cannot be told.
pub(super) fn signature_ns<'a>(events: impl Iterator<Item = &'a [u8]>, producers: &[Producer]) -> u64 {
    let bundles: BTreeMap<_, _> =
        producers.iter().map(|one| (one.keys.bundle().kid(), one.keys.bundle())).collect();
    let events = events.filter_map(|bytes| SignedEvent::decode(bytes).ok());
    // Every half that is there is checked, whatever is owed.
    let signer = |event: &SignedEvent| {
        Some(Signer { bundle: *bundles.get(&event.producer())?, demand: Demand::Ed25519 })
    };
    let events: Vec<_> =
        events.filter_map(|event| signer(&event).map(|signer| (event, signer))).take(VERIFY_BATCH).collect();
    let begin = Instant::now();
    let before = own_us();
    let mut valid = 0;
    while begin.elapsed() < MEASURE_FOR {
        valid += verify_batch(events.clone(), &Fast).iter().filter(|result| result.is_ok()).count() as u64;
    }
    own_us().saturating_sub(before).saturating_mul(1000).checked_div(valid).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stat_line_with_spaces_and_brackets_in_name_parses() {
        let line = "42 (a) b (c) S 1 2 3 4 5 6 7 8 9 10 25 17 0 0 20 0 1 0 100 200 300";
        assert_eq!(parse(line), Some(("a) b (c".to_owned(), 420_000)));
        assert_eq!(parse("42 (a"), None);
    }

    #[test]
    fn time_of_ended_threads_counts_for_their_process() {
        let used = |us, threads: &[(&str, u64)]| CpuTime {
            us,
            threads: threads.iter().map(|(name, us)| ((*name).to_owned(), *us)).collect(),
        };
        let before = used(100, &[("gate", 60), ("short", 30)]);
        let since = used(500, &[("gate", 360), ("late", 50)]).since(&before);
        assert_eq!(since, used(400, &[("gate", 300), ("late", 50), (ENDED_THREADS, 50)]));
    }
}
