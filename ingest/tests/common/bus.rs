//! A model of Kafka: one log for each partition, and a producer that keeps the order only within a partition.

use std::collections::{BTreeMap, VecDeque};

use cybermesh_fixtures::rng::Rng;
use cybermesh_ingest::relay::OutboundRecord;
use cybermesh_verify::Partition;

#[derive(Clone, Default)]
pub struct ModelBroker {
    logs: BTreeMap<Partition, Vec<Vec<u8>>>,
    /// The partition and number of each record that a producer has written, in the order of arrival.
    pub arrivals: Vec<(Partition, u64)>,
}

impl ModelBroker {
    pub fn write(&mut self, partition: Partition, value: Vec<u8>) {
        self.logs.entry(partition).or_default().push(value);
    }

    /// Returns the values of a partition, by offset.
    pub fn log(&self, partition: Partition) -> &[Vec<u8>] {
        self.logs.get(&partition).map_or(&[], Vec::as_slice)
    }
}

#[derive(Default)]
pub struct Producer {
    in_flight: BTreeMap<Partition, VecDeque<OutboundRecord>>,
    /// The acknowledgements that the publisher has not collected.
    pub acknowledged: Vec<Partition>,
}

impl Producer {
    pub fn send(&mut self, records: Vec<OutboundRecord>) {
        records.into_iter().for_each(|one| self.in_flight.entry(one.partition).or_default().push_back(one));
    }

    pub fn is_sending(&self, partition: impl Fn(Partition) -> bool) -> bool {
        self.in_flight.keys().copied().any(partition)
    }

    /// Lets the first records of some partitions arrive.
    pub fn deliver(&mut self, bus: &mut ModelBroker, rng: &mut Rng) {
        for queue in self.in_flight.values_mut() {
            let count = if rng.once_in(2) { queue.len().min(1 + rng.below(20) as usize) } else { 0 };
            for record in queue.drain(..count) {
                self.acknowledged.push(record.partition);
                bus.arrivals.push((record.partition, record.seq));
                bus.write(record.partition, record.value);
            }
        }
        self.in_flight.retain(|_, queue| !queue.is_empty());
    }
}
