//! A model of Kafka's transactions: fencing, aborted records, the last stable offset, and transaction markers
//! that reach the partitions one at a time.

use std::collections::{BTreeMap, VecDeque};

use cybermesh_verify::Partition;

/// A producer with the shared transactional ID, identified by its producer epoch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Producer(u64);

/// A newer producer has taken the transactional ID.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Fenced;

#[derive(Clone)]
struct Entry {
    /// The record's value, or `None` for a transaction marker.
    value: Option<Vec<u8>>,
    transaction: Option<u64>,
}

#[derive(Clone, Default)]
pub struct ModelBroker {
    logs: BTreeMap<Partition, Vec<Entry>>,
    epoch: u64,
    transactions: u64,
    /// The open transaction and the partitions that it has written to.
    open: Option<(u64, Vec<Partition>)>,
    /// Undelivered markers: partition, transaction, and whether the transaction committed.
    markers: VecDeque<(Partition, u64, bool)>,
    ended: BTreeMap<(Partition, u64), bool>,
}

impl ModelBroker {
    /// Models `init_transactions`: aborts the open transaction and delivers all markers before it returns.
    pub fn fence(&mut self) -> Producer {
        self.end(false);
        while self.deliver() {}
        self.epoch += 1;
        Producer(self.epoch)
    }

    /// Aborts the open transaction, as the coordinator does after a timeout.
    pub fn expire(&mut self) {
        if self.open.is_some() {
            self.fence();
        }
    }

    pub fn begin(&mut self, producer: Producer) -> Result<(), Fenced> {
        self.check(producer)?;
        while self.deliver() {}
        self.transactions += 1;
        self.open = Some((self.transactions, Vec::new()));
        Ok(())
    }

    pub fn write(&mut self, producer: Producer, partition: Partition, value: Vec<u8>) -> Result<(), Fenced> {
        self.check(producer)?;
        let (transaction, partitions) = self.open.as_mut().unwrap();
        if !partitions.contains(&partition) {
            partitions.push(partition);
        }
        let entry = Entry { value: Some(value), transaction: Some(*transaction) };
        self.logs.entry(partition).or_default().push(entry);
        Ok(())
    }

    pub fn commit(&mut self, producer: Producer) -> Result<(), Fenced> {
        self.check(producer)?;
        self.end(true);
        Ok(())
    }

    pub fn write_untransacted(&mut self, partition: Partition, value: Vec<u8>) {
        self.logs.entry(partition).or_default().push(Entry { value: Some(value), transaction: None });
    }

    fn check(&self, producer: Producer) -> Result<(), Fenced> {
        if producer.0 == self.epoch { Ok(()) } else { Err(Fenced) }
    }

    fn end(&mut self, commit: bool) {
        if let Some((transaction, partitions)) = self.open.take() {
            self.markers.extend(partitions.into_iter().map(|one| (one, transaction, commit)));
        }
    }

    /// Delivers the next marker. Returns `false` if no marker is pending.
    pub fn deliver(&mut self) -> bool {
        let Some((partition, transaction, commit)) = self.markers.pop_front() else { return false };
        self.ended.insert((partition, transaction), commit);
        let entry = Entry { value: None, transaction: Some(transaction) };
        self.logs.entry(partition).or_default().push(entry);
        true
    }

    /// The high watermark.
    pub fn high(&self, partition: Partition) -> u64 {
        self.logs.get(&partition).map_or(0, Vec::len) as u64
    }

    /// Returns the last stable offset, at which the first open transaction starts.
    pub fn stable(&self, partition: Partition) -> u64 {
        let log = self.logs.get(&partition).map_or(&[][..], Vec::as_slice);
        let open =
            |entry: &Entry| entry.transaction.is_some_and(|one| !self.ended.contains_key(&(partition, one)));
        log.iter().position(open).unwrap_or(log.len()) as u64
    }

    /// Reads with `read_committed`. Returns the records and the next offset.
    pub fn read(&self, partition: Partition, from: u64, most: usize) -> (Vec<(u64, Vec<u8>)>, u64) {
        let to = self.stable(partition).min(from.saturating_add(most as u64)).max(from);
        let mut found = Vec::new();
        for offset in from..to {
            let entry = &self.logs[&partition][usize::try_from(offset).unwrap()];
            let committed = entry.transaction.is_none_or(|one| self.ended[&(partition, one)]);
            found.extend(entry.value.clone().filter(|_| committed).map(|value| (offset, value)));
        }
        (found, to)
    }

    /// Returns the record at `offset`, even if it was aborted. An attacker can replay any such record.
    pub fn read_uncommitted(&self, partition: Partition, offset: u64) -> Option<Vec<u8>> {
        self.logs.get(&partition)?.get(usize::try_from(offset).ok()?)?.value.clone()
    }
}
