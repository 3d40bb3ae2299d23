//! Generates, bundles and signs the events of a round, before its clock starts.
//!
//! Each event has a time of arrival. A bundle leaves when a producer that saw these arrivals would
//! send it.

use std::time::{Duration, Instant};

use clap::builder::RangedU64ValueParser;
use cybermesh_keys::Signer as _;
use cybermesh_producer::{BundlePosition, BundleSize, Held, Linger, LingerMs, UnsignedEvent};
use cybermesh_proto::limits::BUNDLE_EVENTS_MAX;
use cybermesh_proto::message::pb::event::v1::Event;
use cybermesh_service::Failure;
use cybermesh_service::time::now_ms;

use super::workload::{self, Subjects};
use crate::produce::{BENCH_STREAM, Producer, SignatureMode};

/// Memory limit for the bundles of one round, enough for 60 s at 80,000 events/s.
const BYTES_MAX: u64 = 4 * 1024 * 1024 * 1024;
/// A payload of 63 KiB leaves room for the other fields of an event.
const PAYLOAD_MAX: u64 = 63 * 1024;
/// An event takes about 250 bytes without its payload and its share of the signatures.
const EVENT_BYTES: u64 = 250;

/// The parameters of a round.
#[derive(Clone, Copy, clap::Args)]
pub struct Load {
    /// Events per second.
    ///
    /// With --highest, the search starts at this rate.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u64).range(1..))]
    pub rate: u64,
    /// Duration of a round, in seconds.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..))]
    pub seconds: u64,
    /// Write this many events to Kafka at once and report how fast they are decided.
    ///
    /// This measures how quickly the cluster catches up after an outage. Requires --broker or
    /// --json-topic.
    #[arg(long, value_name = "EVENTS", conflicts_with_all = ["rate", "seconds"], value_parser = clap::value_parser!(u64).range(1..))]
    pub backlog: Option<u64>,
    /// Payload size of each event, in bytes.
    #[arg(long, default_value_t = 512, value_parser = RangedU64ValueParser::<usize>::new().range(..=PAYLOAD_MAX))]
    pub payload: usize,
    /// Subject distribution: `new`, `uniform:N` or `zipf:N`.
    ///
    /// Each event either has a new subject or picks one of the first N.
    #[arg(long, default_value = "new")]
    pub subjects: Subjects,
    /// Events per bundle, up to the 128 KiB size limit.
    ///
    /// By default, producers batch by time (see --linger-ms), like the Python SDK and the gateway.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=256))]
    pub bundle: Option<u64>,
    /// Minimum interval between a producer's bundles, in milliseconds.
    ///
    /// Full bundles are sent immediately, and critical events wait at most 100 ms.
    #[arg(long, value_name = "MS", default_value_t, conflicts_with = "bundle")]
    pub linger_ms: LingerMs,
    /// Signature scheme for the events.
    #[arg(long = "signatures", value_name = "MODE", value_enum, default_value_t = SignatureMode::Hybrid)]
    pub signature_mode: SignatureMode,
}

/// A signed bundle. Its times count from the start of the round.
pub(super) struct ScheduledBundle {
    /// The time to send the bundle.
    pub(super) at: Duration,
    /// The arrival of each event.
    pub(super) events_at: Vec<Duration>,
    pub(super) bytes: Vec<u8>,
}

/// Signs all bundles of a round, on one thread for each producer, and groups them by connection.
pub(super) fn sign(
    connections: usize,
    producers: &mut [Producer],
    load: Load,
) -> Result<Vec<Vec<ScheduledBundle>>, Failure> {
    let producer_count = producers.len();
    let event_count = load.events(producer_count as u64)?;

    // The numbers continue those of earlier rounds and runs, so that a new subject is new to the
    // chain.
    let mut first_number = 0_u64;
    for producer in producers.iter() {
        let signed_so_far = producer.seq.saturating_sub(1);
        first_number = first_number.wrapping_add(signed_so_far);
    }
    let start_ms = now_ms();

    let mut schedules: Vec<Vec<ScheduledBundle>> = (0..connections).map(|_| Vec::new()).collect();
    std::thread::scope(|scope| {
        // The producers take turns: with n producers, each gets every n-th event of the round.
        let mut threads = Vec::new();
        for (producer, index) in producers.iter_mut().zip(0_u64..) {
            let turns = (index..event_count).step_by(producer_count);
            let arrivals = turns.map(move |nth| load.arrival(start_ms, first_number, nth));
            threads
                .push(scope.spawn(move || bundle(producer, arrivals, load.bundle, load.linger_ms)));
        }

        // All bundles of a producer use the same connection, so that they arrive in order.
        for (index, thread) in threads.into_iter().enumerate() {
            let bundles = thread
                .join()
                .unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
            if let Some(schedule) = schedules.get_mut(index % connections.max(1)) {
                schedule.extend(bundles);
            }
        }
        Ok::<(), Failure>(())
    })?;

    for schedule in &mut schedules {
        schedule.sort_by_key(|bundle| bundle.at);
    }
    Ok(schedules)
}

impl Load {
    /// Returns the number of events in a round, if they fit into memory.
    pub(super) fn events(self, producers: u64) -> Result<u64, Failure> {
        if self.bytes(producers) > BYTES_MAX {
            let what = "the events of one round would need more than 4 GiB of memory";
            return Err(Failure::usage(what, "lower --seconds, --rate or --backlog"));
        }
        Ok(self.count())
    }

    fn count(self) -> u64 {
        let paced = self.rate.saturating_mul(self.seconds);
        self.backlog.unwrap_or(paced)
    }

    /// Returns the time and the content of event `nth` of a round, whose first event has the number
    /// `first`.
    pub(super) fn arrival(self, start_ms: u64, first: u64, nth: u64) -> (Duration, Event) {
        let at = match self.backlog {
            Some(_) => Duration::ZERO,
            None => Duration::from_nanos(nth.saturating_mul(1_000_000_000) / self.rate.max(1)),
        };
        let at_ms = start_ms.saturating_add(u64::try_from(at.as_millis()).unwrap_or(u64::MAX));
        (
            at,
            workload::finding(self.subjects, first.wrapping_add(nth), at_ms, self.payload),
        )
    }

    /// Estimates the memory for the bundles of a round.
    fn bytes(self, producers: u64) -> u64 {
        let signature_bytes = match self.signature_mode {
            SignatureMode::Ed25519 => 150,
            SignatureMode::Hybrid => 2650,
        };
        // A producer sends a bundle in each period, one for each critical event, which is one in 50,
        // and each full one.
        let period_ms = self.linger_ms.period().as_millis() as u64;
        let count = self.count();
        let periods = self.seconds.saturating_mul(1000).checked_div(period_ms);
        let by_time = periods.unwrap_or(count).saturating_mul(producers);
        let lingered = by_time.saturating_add(count / 25).min(count);
        let bundles = self.bundle.map_or(lingered, |size| count / size);
        count
            .saturating_mul(EVENT_BYTES.saturating_add(self.payload as u64))
            .saturating_add(bundles.saturating_mul(signature_bytes))
    }
}

/// An event with its arrival, and whether it is critical.
type Arrival = (Duration, UnsignedEvent, bool);

/// Bundles the events of one producer. A bundle of a fixed size waits for all its events, also
/// after a critical one.
fn bundle(
    producer: &mut Producer,
    arrivals: impl Iterator<Item = (Duration, Event)>,
    fixed: Option<u64>,
    linger: LingerMs,
) -> Result<Vec<ScheduledBundle>, Failure> {
    let size = BundleSize::MAX.at_most(fixed, None);
    let kid = producer.keys.key_list().kid();
    let mut arrivals = arrivals.fuse();
    let mut pace = Pace::new(linger);
    let mut waiting: Vec<Arrival> = Vec::new();
    let mut bundles = Vec::new();

    loop {
        while waiting.len() < BUNDLE_EVENTS_MAX
            && let Some((at, event)) = arrivals.next()
        {
            let is_critical = BundlePosition::is_critical(event.severity_id);
            let seq = producer.seq;
            let event = UnsignedEvent::new(producer.complete(event), kid, BENCH_STREAM, seq);
            let event = event.map_err(|refusal| {
                Failure::failed_check("--payload gives an invalid event", refusal)
            })?;
            waiting.push((at, event, is_critical));
        }

        let fitting = size.first_bundle(waiting.iter().map(|(_, event, _)| event));
        let (at, count) = match (fixed, waiting.get(..fitting)) {
            (_, None | Some([])) => return Ok(bundles),
            (Some(_), Some([.., (last_at, ..)])) => (*last_at, fitting),
            (None, Some(fitting)) => pace.send(fitting, waiting.get(fitting.len())),
        };
        let (events_at, events): (Vec<_>, Vec<_>) = waiting
            .drain(..count)
            .map(|(at, event, _)| (at, event.bytes))
            .unzip();
        bundles.push(ScheduledBundle {
            at,
            events_at,
            bytes: producer.seal(events)?,
        });
    }
}

/// The rule by which real producers linger, on the clock of a schedule.
struct Pace {
    linger: Linger,
    start: Instant,
}

impl Pace {
    fn new(setting: LingerMs) -> Self {
        Self {
            linger: Linger::new(setting),
            start: Instant::now(),
        }
    }

    /// Returns when the next bundle leaves, and how many of the `fitting` events it has. The arrival
    /// of the event that follows them would close the bundle.
    fn send(&mut self, fitting: &[Arrival], following: Option<&Arrival>) -> (Duration, usize) {
        let mut held = Held::default();
        let mut count = 0;
        let mut due = Duration::MAX;
        for (at, event, is_critical) in fitting {
            if *at > due {
                break;
            }
            held.add(event.bytes.len(), *is_critical);
            count += 1;
            let until = self.linger.until(self.start + *at, held);
            due = until.map_or(*at, |until| until - self.start);
        }

        let at = following.map_or(due, |(at, ..)| due.min(*at));
        self.linger.on_sent(self.start + at, count);
        (at, count)
    }
}

#[cfg(test)]
mod tests {
    use cybermesh_keys::{KeyRole, KeySet};
    use cybermesh_proto::event::Bundle;
    use cybermesh_proto::keys::Algorithm;

    use super::*;

    /// Bundles events with these arrivals in ms and severities. Returns the time and the size of
    /// each bundle.
    fn bundles(arrivals: &[(u64, u32)], fixed: Option<u64>) -> Vec<(u128, usize)> {
        let keys = KeySet::from_seeds(KeyRole::Producer, Algorithm::MlDsa44, |_| [1; 32]).unwrap();
        let arrivals = arrivals.iter().map(|&(ms, severity_id)| {
            (
                Duration::from_millis(ms),
                Event {
                    severity_id,
                    ..workload::finding(Subjects::New, ms, 1, 8)
                },
            )
        });
        let bundles = bundle(
            &mut Producer::new(keys, "n", "acme"),
            arrivals,
            fixed,
            LingerMs::default(),
        )
        .unwrap();
        let size = |bytes| Bundle::decode(bytes).unwrap().events().len();
        bundles
            .into_iter()
            .map(|bundle| (bundle.at.as_millis(), size(bundle.bytes)))
            .collect()
    }

    const ARRIVALS: [(u64, u32); 7] = [(0, 1), (1, 1), (4, 1), (6, 1), (7, 5), (8, 1), (50, 1)];

    #[test]
    fn quiet_producer_sends_its_first_event_at_once_and_lingers_until_a_critical_one() {
        assert_eq!(bundles(&ARRIVALS, None), [(0, 1), (7, 4), (257, 2)]);
    }

    #[test]
    fn critical_events_leave_a_busy_producer_every_100_ms_among_the_others() {
        let attack: Vec<_> = (0..500)
            .map(|ms| (ms, if ms > 250 && ms % 10 == 5 { 5 } else { 1 }))
            .collect();
        assert_eq!(
            bundles(&attack, None),
            [(0, 1), (250, 250), (350, 100), (450, 100), (550, 49)]
        );
    }

    #[test]
    fn backlog_leaves_in_full_bundles() {
        assert_eq!(
            bundles(&[(0, 5); 600], None),
            [(0, 256), (0, 256), (100, 88)]
        );
    }

    #[test]
    fn fixed_size_holds_for_all_bundles_but_the_last() {
        assert_eq!(bundles(&ARRIVALS, Some(3)), [(4, 3), (8, 3), (50, 1)]);
        assert_eq!(
            bundles(&[(0, 1); 600], Some(256)),
            [(0, 256), (0, 256), (0, 88)]
        );
    }
}
