//! A model of Kafka: one log for each partition, and a producer that keeps the order only within a partition.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use cybermesh_fixtures::rng::Rng;
use cybermesh_ingest::relay::{Delivery, OutboundRecord};
use cybermesh_verify::Partition;

use super::chain::Chain;

/// The records of a partition that may still arrive after their producer has ended.
const ON_THE_WIRE: usize = 5;

#[derive(Default)]
pub struct Log {
    /// The offsets below this one have expired.
    pub start: u64,
    /// The value at each offset. An empty value is the junk of a flood.
    pub values: Vec<Vec<u8>>,
    /// The numbers of the genuine records that were ever written to this log.
    pub seqs: BTreeSet<u64>,
    /// The number of times that the topic was recreated.
    pub generation: u32,
}

impl Log {
    pub fn end(&self) -> u64 {
        self.values.len() as u64
    }
}

#[derive(Default)]
pub struct ModelBroker {
    pub logs: BTreeMap<Partition, Log>,
    /// The records that honest bridges have written, and the repeats among them.
    pub written: u64,
    pub repeats: u64,
    /// One write in this many fails, loses its offset or is never answered. 0 means none.
    pub loss: u64,
    /// The first record that an honest bridge has written before its predecessor or its proof.
    pub premature: Option<String>,
}

impl ModelBroker {
    pub fn log(&mut self, partition: Partition) -> &mut Log {
        self.logs.get_mut(&partition).unwrap()
    }

    /// Appends a genuine record, and returns whether the log did not have it.
    pub fn write(&mut self, record: &OutboundRecord) -> bool {
        let log = self.log(record.partition);
        log.values.push(record.value.clone());
        log.seqs.insert(record.seq)
    }

    /// Appends the record of an honest bridge, and returns its offset.
    fn accept(&mut self, chain: &Chain, record: &OutboundRecord) -> u64 {
        let OutboundRecord { partition, seq, .. } = *record;
        for (needed, number) in chain.needed_by(partition, seq) {
            if number > 0 && !self.logs[&needed].seqs.contains(&number) {
                self.premature.get_or_insert(format!("{partition:?} {seq} came before {needed:?} {number}"));
            }
        }
        self.written += 1;
        self.repeats += u64::from(!self.write(record));
        self.logs[&partition].end() - 1
    }
}

#[derive(Default)]
pub struct Producer {
    /// The unwritten records, each with the time from which it can arrive.
    queues: BTreeMap<Partition, VecDeque<(u64, OutboundRecord)>>,
    /// The reports, each with the time at which it reaches the bridge.
    reports: VecDeque<(u64, Partition, Delivery)>,
    /// Whether the producer writes and reports nothing any more.
    is_broken: bool,
}

impl Producer {
    pub fn send(&mut self, records: Vec<OutboundRecord>, now_ms: u64, rng: &mut Rng) {
        for record in records {
            self.queues.entry(record.partition).or_default().push_back((now_ms + rng.below(40), record));
        }
    }

    pub fn is_sending(&self, partition: impl Fn(Partition) -> bool) -> bool {
        self.queues.keys().copied().any(partition)
    }

    /// Lets one record arrive, and returns whether one was ready.
    pub fn deliver(&mut self, chain: &Chain, broker: &mut ModelBroker, now_ms: u64, rng: &mut Rng) -> bool {
        let ready = self.queues.iter().filter(|(_, queue)| queue[0].0 <= now_ms);
        let oldest = ready.min_by_key(|(_, queue)| queue[0].0).map(|(partition, _)| *partition);
        let Some(partition) = oldest.filter(|_| !self.is_broken) else { return false };
        let (_, record) = self.queues.get_mut(&partition).unwrap().pop_front().unwrap();
        self.queues.retain(|_, queue| !queue.is_empty());
        let is_lost = broker.loss > 0 && rng.once_in(broker.loss);
        let offset = if is_lost && rng.once_in(2) { None } else { Some(broker.accept(chain, &record)) };
        let delivery = match offset {
            Some(_) if !is_lost => Delivery::Stored(offset),
            Some(_) if rng.once_in(2) => Delivery::Stored(None),
            _ => Delivery::Failed,
        };
        self.is_broken = delivery == Delivery::Failed;
        if !(self.is_broken && rng.once_in(8)) {
            // Now and then the reader is faster than the report.
            let delay_ms = if broker.loss > 0 && rng.once_in(20) { 300 } else { 0 };
            self.reports.push_back((now_ms + delay_ms, partition, delivery));
        }
        true
    }

    pub fn reports(&mut self, now_ms: u64) -> Vec<(Partition, Delivery)> {
        let ready = self.reports.iter().take_while(|(at_ms, ..)| *at_ms <= now_ms).count();
        self.reports.drain(..ready).map(|(_, partition, delivery)| (partition, delivery)).collect()
    }

    /// Ends the producer, and returns the records that are still on their way.
    pub fn abandon(&mut self) -> Self {
        let mut rest = std::mem::take(self);
        rest.queues.values_mut().for_each(|queue| queue.truncate(ON_THE_WIRE));
        rest
    }
}
