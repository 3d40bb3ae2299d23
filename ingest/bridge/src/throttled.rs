//! The pure bookkeeping of keys that are over their quota (ADR 0090).
//!
//! The records of such a key stay in Kafka. The partition's reader passes over them, so the other
//! keys go on, and *rounds* read them again from the first one that is not done. That offset is
//! stored with the partition's own, so the next owner of the partition continues there.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use cybermesh_kafka::TopicPartition;
use cybermesh_proto::Kid;

use crate::backlog::RecordPosition;

/// The offsets of 100 keys fit into the 4,096 bytes that a broker stores with a partition's offset.
const KEYS_MAX: usize = 100;
/// A round submits at most 4,096 records. For all but the smallest, its limit of bytes comes first.
const ROUND_RECORDS_MAX: usize = 4096;
/// A refused key waits 1 to 10 s. The node's figure has no proof, and the quota may be raised.
const WAIT_MIN: Duration = Duration::from_secs(1);
const WAIT_MAX: Duration = Duration::from_secs(10);

/// The first 8 bytes of a key's id. Two keys with the same tag would merely wait together.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct KeyTag(u64);

impl KeyTag {
    pub(crate) fn of(kid: Kid) -> Self {
        let first = kid.0.as_bytes().first_chunk();
        Self(first.map_or(0, |bytes| u64::from_be_bytes(*bytes)))
    }
}

/// The records that one key has left behind in one partition.
struct Arrears {
    /// The records from `next` on and below `end` may not be done.
    next: u64,
    end: u64,
    /// The lowest offset that was added since the key's last round began.
    added_from: u64,
    /// Whether the partition's reader passes over the key's records.
    is_passed_over: bool,
    due: Instant,
    /// The number of records of the next round.
    records: usize,
}

impl Arrears {
    const fn new(next: u64, end: u64, due: Instant) -> Self {
        Self {
            next,
            end,
            added_from: u64::MAX,
            is_passed_over: true,
            due,
            records: 1,
        }
    }
}

/// The order to read and submit a key's first `records` records in a range of offsets.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Round {
    pub(crate) tp: TopicPartition,
    pub(crate) key: KeyTag,
    pub(crate) from: u64,
    pub(crate) below: u64,
    pub(crate) records: usize,
}

/// How far a round has come.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RoundEnd {
    /// The key's records below this offset are done.
    pub(crate) reached: u64,
    /// The number of those records.
    pub(crate) done: usize,
    /// The wait that the nodes have named, if a record has to be tried again.
    pub(crate) wait: Option<Duration>,
}

/// The throttled keys of the assigned partitions.
#[derive(Default)]
pub(crate) struct Throttled(BTreeMap<TopicPartition, BTreeMap<KeyTag, Arrears>>);

impl Throttled {
    /// Takes over the keys that [`Self::stored`] has listed beside a partition's offset.
    pub(crate) fn restore(&mut self, (tp, offset): RecordPosition, stored: &str, now: Instant) {
        let parse = |entry: &str| {
            let (key, next) = entry.split_once('@')?;
            let key = KeyTag(u64::from_str_radix(key, 16).ok()?);
            // The partition's reader comes to the records from its own offset on anyway.
            let next = next.parse::<u64>().ok()?.min(offset);
            Some((key, Arrears::new(next, offset, now)))
        };
        let keys = stored.split(' ').filter_map(parse).take(KEYS_MAX);
        self.0.insert(tp, keys.collect());
    }

    /// Returns the text to store with a partition's offset.
    pub(crate) fn stored(&self, tp: &TopicPartition) -> String {
        let keys = self.0.get(tp).into_iter().flatten();
        let entries = keys.map(|(KeyTag(key), arrears)| format!("{key:x}@{}", arrears.next));
        entries.collect::<Vec<_>>().join(" ")
    }

    /// Returns the first offset that a key has left behind in a partition.
    pub(crate) fn oldest(&self, tp: &TopicPartition) -> Option<u64> {
        self.0.get(tp)?.values().map(|arrears| arrears.next).min()
    }

    /// Returns whether the partition's reader should pass over the records of a key.
    pub(crate) fn passes_over(&self, tp: &TopicPartition, key: KeyTag) -> bool {
        let arrears = self.0.get(tp).and_then(|keys| keys.get(&key));
        arrears.is_some_and(|arrears| arrears.is_passed_over)
    }

    /// Leaves a record to the rounds. Returns `false` if its partition has too many throttled keys.
    pub(crate) fn add(&mut self, (tp, offset): &RecordPosition, key: KeyTag, now: Instant) -> bool {
        let keys = self.0.entry(tp.clone()).or_default();
        if keys.len() >= KEYS_MAX && !keys.contains_key(&key) {
            return false;
        }

        let due = now.checked_add(WAIT_MIN).unwrap_or(now);
        let arrears = keys.entry(key).or_insert(Arrears::new(*offset, 0, due));
        arrears.next = arrears.next.min(*offset);
        arrears.end = arrears.end.max(offset.saturating_add(1));
        arrears.added_from = arrears.added_from.min(*offset);
        arrears.is_passed_over = true;
        true
    }

    /// Begins the round that is most overdue, in a partition that `may_read`.
    pub(crate) fn begin_round(
        &mut self,
        now: Instant,
        may_read: impl Fn(&TopicPartition) -> bool,
    ) -> Option<Round> {
        let partitions = self.0.iter_mut().filter(|(tp, _)| may_read(tp));
        let (tp, key, arrears) = partitions
            .flat_map(|(tp, keys)| {
                keys.iter_mut()
                    .map(move |(key, arrears)| (tp, key, arrears))
            })
            .filter(|(.., arrears)| arrears.due <= now)
            .min_by_key(|(.., arrears)| arrears.due)?;

        arrears.added_from = u64::MAX;
        Some(Round {
            tp: tp.clone(),
            key: *key,
            from: arrears.next,
            below: arrears.end,
            records: arrears.records,
        })
    }

    pub(crate) fn end_round(&mut self, round: &Round, end: RoundEnd, now: Instant) {
        let Some(keys) = self.0.get_mut(&round.tp) else {
            return;
        };
        let Some(arrears) = keys.get_mut(&round.key) else {
            return;
        };

        // Answers come in any order, so an earlier record may have been refused meanwhile.
        arrears.next = end.reached.min(arrears.added_from);
        // Each refused record costs the nodes a check of its signatures, so a round tries only a
        // little more than the last one got through.
        let growth = if end.wait.is_some() {
            1
        } else {
            arrears.records
        };
        arrears.records = end.done.saturating_add(growth).min(ROUND_RECORDS_MAX);
        let wait = end.wait.map(|wait| wait.clamp(WAIT_MIN, WAIT_MAX));
        arrears.due = now.checked_add(wait.unwrap_or_default()).unwrap_or(now);

        // A busy key would always have new records for another round, so the partition's reader
        // takes over as soon as one round has caught up.
        arrears.is_passed_over =
            end.wait.is_some() || (arrears.is_passed_over && arrears.next < round.below);
        if arrears.next >= arrears.end {
            keys.remove(&round.key);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use rand_chacha::ChaCha8Rng;
    use rand_core::{Rng as _, SeedableRng as _};

    use super::*;

    const KEY: KeyTag = KeyTag(0xabc);

    fn at(offset: u64) -> RecordPosition {
        let topic = "ai.anomalies.v1".into();
        (
            TopicPartition {
                topic,
                partition: 0,
            },
            offset,
        )
    }

    fn done_below(reached: u64) -> RoundEnd {
        RoundEnd {
            reached,
            done: 1,
            wait: None,
        }
    }

    #[test]
    fn reader_takes_a_busy_key_back_once_a_round_has_caught_up() {
        let (mut throttled, tp) = (Throttled::default(), at(0).0);
        let began = Instant::now();
        throttled.add(&at(5), KEY, began);
        assert_eq!(throttled.begin_round(began, |_| true), None);

        let now = began + WAIT_MIN;
        let round = throttled.begin_round(now, |_| true).unwrap();
        throttled.add(&at(9), KEY, now);
        throttled.end_round(&round, done_below(6), now);
        assert!(!throttled.passes_over(&tp, KEY));
        assert_eq!(throttled.stored(&tp), "abc@6");

        let rest = throttled.begin_round(now, |_| true).unwrap();
        assert_eq!((rest.from, rest.below, rest.records), (6, 10, 2));
        throttled.end_round(&rest, done_below(10), now);
        assert_eq!(throttled.stored(&tp), "");
    }

    #[test]
    fn full_list_fits_the_metadata_of_an_offset_and_takes_no_further_key() {
        let mut throttled = Throttled::default();
        let added = (0..200)
            .filter(|nth| throttled.add(&at(u64::MAX - 1), KeyTag(u64::MAX - nth), Instant::now()));
        assert_eq!(added.count(), 100);
        assert!(throttled.stored(&at(0).0).len() <= 4096);
    }

    /// One key fills a partition. Answers, rounds and restarts come in any order.
    #[test]
    fn no_record_is_lost_between_the_reader_the_rounds_and_restarts() {
        const RECORDS: u64 = 3000;
        let mut random = ChaCha8Rng::seed_from_u64(cybermesh_support::seed());
        let mut below = |limit: u64| random.next_u64() % limit;
        let (tp, mut now) = (at(0).0, Instant::now());
        let mut throttled = Throttled::default();
        let (mut read, mut round, mut restarts) = (0, None::<Round>, 0);
        let (mut in_flight, mut applied) = (Vec::<u64>::new(), BTreeSet::new());

        while read < RECORDS || !in_flight.is_empty() || throttled.oldest(&tp).is_some() {
            now += Duration::from_millis(300);
            match below(100) {
                0..40 if read < RECORDS => {
                    if throttled.passes_over(&tp, KEY) {
                        throttled.add(&at(read), KEY, now);
                    } else {
                        in_flight.push(read);
                    }
                    read += 1;
                }
                40..55 if !in_flight.is_empty() => {
                    let offset = in_flight.swap_remove(below(in_flight.len() as u64) as usize);
                    if below(3) == 0 {
                        throttled.add(&at(offset), KEY, now);
                    } else {
                        applied.insert(offset);
                    }
                }
                55..99 => match round.take() {
                    None => round = throttled.begin_round(now, |_| true),
                    Some(round) => {
                        let end = round.below.min(round.from + round.records as u64);
                        let reached = if below(8) == 0 { round.from } else { end };
                        applied.extend(round.from..reached);
                        let end = RoundEnd {
                            reached,
                            done: (reached - round.from) as usize,
                            wait: (reached < end).then_some(WAIT_MIN),
                        };
                        throttled.end_round(&round, end, now);
                    }
                },
                99 => {
                    read = in_flight.drain(..).min().unwrap_or(read);
                    let stored = std::mem::take(&mut throttled).stored(&tp);
                    throttled.restore(at(read), &stored, now);
                    (round, restarts) = (None, restarts + 1);
                }
                _ => {}
            }
        }
        assert!(restarts > 10);
        assert_eq!(applied.len() as u64, RECORDS);
    }
}
