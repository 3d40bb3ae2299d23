//! A node that decides everything at once, but what it is told to refuse.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use cybermesh_ingest::kafka::{InboundConsumer, Notification, SourceHandler, TopicPartition};
use cybermesh_ingest::relay::StoreReadError;
use cybermesh_ingest::source::{EventMeta, Input, LogAnomaly, Position};
use cybermesh_proto::{Code, ItemId, Refusal};

/// Two minutes for anything: a loaded machine is no failure, a standstill is.
pub const PATIENCE: Duration = Duration::from_secs(120);

#[derive(Default)]
pub struct InstantNode {
    pub submitted: Vec<ItemId>,
    notifications: Vec<Notification>,
    pub positions: BTreeMap<TopicPartition, Position>,
    pub strange: BTreeSet<String>,
}

impl SourceHandler for InstantNode {
    fn submit(&mut self, place: &TopicPartition, offset: u64, id: ItemId, event: Vec<u8>) {
        self.submitted.push(id);
        let forged = event.windows(6).any(|some| some == b"forged");
        let refusal = Refusal::new(Code::AuthnDenySignature, "forged");
        self.notifications.push(Notification::Answered(place.clone()));
        self.notifications.push(if forged {
            Notification::Refused(place.clone(), offset, id, refusal)
        } else {
            Notification::Broadcast(Input::Decided(id))
        });
    }

    fn is_decided(&mut self, _claim: &EventMeta) -> Result<bool, StoreReadError> {
        Ok(false)
    }

    fn rank(&self, _partition: u32) -> usize {
        0
    }

    fn on_position(&mut self, place: &TopicPartition, position: Position) {
        self.positions.insert(place.clone(), position);
    }

    fn on_anomaly(&mut self, _place: &TopicPartition, strange: LogAnomaly) {
        self.strange.insert(format!("{strange:?}"));
    }
}

impl InstantNode {
    /// Reads until the positions stand at the last records; partitions are begun where these positions say.
    pub fn read_until(
        &mut self,
        sources: &mut InboundConsumer,
        begin: &BTreeMap<TopicPartition, Position>,
        ends: &BTreeMap<TopicPartition, u64>,
    ) {
        let begun = Instant::now();
        let reached = |node: &Self, place, end: u64| {
            node.positions.get(place).is_some_and(|one: &Position| one.offset.get() + 1 == end)
        };
        while !ends.iter().all(|(place, end)| reached(self, place, *end)) {
            let notifications = std::mem::take(&mut self.notifications);
            sources.poll(&notifications, &|place| Ok(begin.get(place).copied()), self).unwrap();
            assert!(begun.elapsed() < PATIENCE, "{:?} of {ends:?}", self.positions);
        }
    }
}
