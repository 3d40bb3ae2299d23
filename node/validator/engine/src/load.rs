//! Measures the load that sets the pace of blocks.
//!
//! The cores count as busy by the larger of two shares. The machine's share includes other processes. The share of
//! this process matters if a control group or an affinity mask gives it only a part of the machine. A share that
//! `/proc` does not show counts as zero.

use std::fs::read_to_string;
use std::thread::available_parallelism;
use std::time::Instant;

use cybermesh_consensus::Load;

/// Linux reports CPU time in ticks of 10 ms.
const TICK_MS: u64 = 10;

/// The counters at one moment.
#[derive(Clone, Copy, Default)]
struct Counters {
    /// The ticks of all cores of the machine.
    all: u64,
    /// The ticks in which a core ran a process, or its hypervisor ran another machine.
    busy: u64,
    /// The ticks of this process.
    own: u64,
    events: u64,
}

impl Counters {
    fn read(events: u64) -> Self {
        Self::parse(&read("/proc/stat"), &read("/proc/self/stat"), events)
    }

    fn parse(machine: &str, process: &str, events: u64) -> Self {
        // The fields of the machine are user, nice, system, idle, iowait, irq, softirq and steal.
        let all = sum(machine, 1, 8);
        let idle = sum(machine, 4, 2);
        // The user and system time follow the name of the process, which may contain any character.
        let own = sum(process.rsplit(')').next().unwrap_or_default(), 11, 2);
        Self { all, busy: all.saturating_sub(idle), own, events }
    }

    /// Returns the load of the `ms` since `before`, for a process that may use `millicores`.
    fn since(self, before: Self, ms: u64, millicores: u64) -> Load {
        let machine = ratio(self.busy.saturating_sub(before.busy) * 100, self.all.saturating_sub(before.all));
        let own = ratio(self.own.saturating_sub(before.own) * TICK_MS * 100, ms * millicores / 1000);
        let events_per_s = ratio(self.events.saturating_sub(before.events) * 1000, ms);
        Load { busy_percent: machine.max(own), events_per_s }
    }
}

/// The previous measurement.
pub(crate) struct LoadMeter {
    at: Instant,
    counters: Counters,
    millicores: u64,
}

impl LoadMeter {
    /// `events` is the number of events that this process has decided so far.
    pub(crate) fn new(events: u64) -> Self {
        let groups = read("/proc/self/cgroup");
        let group = groups.lines().find_map(|line| line.strip_prefix("0::")).unwrap_or_default();
        let cores = available_parallelism().map_or(1, |cores| cores.get() as u64);
        let millicores = millicores(cores, &read(&format!("/sys/fs/cgroup{group}/cpu.max")));
        Self { at: Instant::now(), counters: Counters::read(events), millicores }
    }

    /// Returns the load since the previous measurement, at most once per [`Load::INTERVAL`].
    pub(crate) fn measure(&mut self, events: u64) -> Option<Load> {
        let elapsed = self.at.elapsed();
        if elapsed < Load::INTERVAL {
            return None;
        }
        self.at = Instant::now();
        let before = std::mem::replace(&mut self.counters, Counters::read(events));
        Some(self.counters.since(before, u64::try_from(elapsed.as_millis()).ok()?, self.millicores))
    }
}

/// Returns the thousandths of a core that this process may use. The standard library rounds a quota to whole `cores`,
/// and `cpu_max` has the exact quota and its period.
fn millicores(cores: u64, cpu_max: &str) -> u64 {
    let quota = u64::from(ratio(sum(cpu_max, 0, 1).saturating_mul(1000), sum(cpu_max, 1, 1)));
    if quota > 0 && quota / 1000 <= cores { quota } else { cores * 1000 }
}

fn read(path: &str) -> String {
    read_to_string(path).unwrap_or_default()
}

/// Adds the numbers among `count` words, beginning with word `first`.
fn sum(text: &str, first: usize, count: usize) -> u64 {
    text.split_whitespace().skip(first).take(count).filter_map(|word| word.parse::<u64>().ok()).sum()
}

fn ratio(amount: u64, whole: u64) -> u32 {
    amount.checked_div(whole).map_or(0, |ratio| u32::try_from(ratio).unwrap_or(u32::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the load of one second in which the process took 40 ticks and decided 700 events.
    fn load(machine: &str, millicores: u64) -> Load {
        let process = "17 (a) b 1) S 1 17 17 0 -1 4194560 900 0 3 0 30 10 7 7 20 0 24";
        Counters::parse(machine, process, 700).since(Counters::default(), 1000, millicores)
    }

    #[test]
    fn other_processes_and_stolen_time_fill_the_cores_but_waiting_for_the_disk_does_not() {
        let machine = "cpu  100 10 30 20 20 2 8 10 50 0\ncpu0 1 1 1 1 1 1 1 1 1 1\n";
        assert_eq!(load(machine, 2000), Load { busy_percent: 80, events_per_s: 700 });
    }

    #[test]
    fn process_near_its_quota_is_busy_on_an_idle_machine() {
        assert_eq!(load("cpu  30 0 10 6360 0 0 0 0 0 0", 500).busy_percent, 80);
        assert_eq!(load("", 2000).busy_percent, 20);
    }

    #[test]
    fn quota_counts_exactly_unless_the_process_has_fewer_cores() {
        let limits =
            [(1, "50000 100000\n"), (1, "150000 100000\n"), (2, "800000 100000\n"), (4, "max 100000\n")];
        assert_eq!(limits.map(|(cores, cpu_max)| millicores(cores, cpu_max)), [500, 1500, 2000, 4000]);
        assert_eq!(millicores(3, ""), 3000);
    }

    #[test]
    fn counters_of_this_machine_advance_while_the_process_works() {
        let mut counters = std::iter::repeat_with(|| Counters::read(0)).take(1_000_000);
        let first = counters.next().unwrap();
        assert!(counters.any(|now| now.own > first.own && now.busy > first.busy && now.all > first.all));
    }
}
