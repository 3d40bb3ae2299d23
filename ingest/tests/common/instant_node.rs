//! A fake node that decides every event immediately, and refuses bundles that contain the word "forged".

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use cybermesh_api::pb::Finality;
use cybermesh_ingest::kafka::{InboundConsumer, Notification, SourceHandler, TopicPartition};
use cybermesh_ingest::source::{BundleMeta, EventMeta, Input, LogAnomaly, Position};
use cybermesh_proto::{Code, ItemId, Refusal};
use tonic::Status;

/// The timeout for every wait, long enough for a heavily loaded machine.
pub const TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Default)]
pub struct InstantNode {
    pub submitted: Vec<ItemId>,
    /// The events that were decided before the consumer reads them.
    pub decided: BTreeSet<ItemId>,
    pub looked_up: usize,
    notifications: Vec<Notification>,
    pub positions: BTreeMap<TopicPartition, Position>,
    pub oldest: BTreeMap<TopicPartition, u64>,
    pub anomalies: BTreeSet<String>,
}

impl SourceHandler for InstantNode {
    fn submit(
        &mut self,
        tp: &TopicPartition,
        offset: u64,
        BundleMeta { id, events }: BundleMeta,
        bundle: Vec<u8>,
    ) {
        self.submitted.push(id);
        let forged = bundle.windows(6).any(|some| some == b"forged");
        let refusal = Refusal::new(Code::AuthnDenySignature, "forged");
        self.notifications.push(Notification::Answered(tp.clone()));
        self.notifications.push(if forged {
            Notification::Refused(tp.clone(), offset, id, refusal)
        } else {
            Notification::Broadcast(Input::Decided(events.iter().map(|event| event.id).collect()))
        });
    }

    fn look_up(&mut self, events: &[&EventMeta]) -> Result<Vec<Finality>, Status> {
        self.looked_up += events.len();
        let finality = |event: &&EventMeta| {
            if self.decided.contains(&event.id) { Finality::Decided } else { Finality::Open }
        };
        Ok(events.iter().map(finality).collect())
    }

    fn position(&self, tp: &TopicPartition) -> Option<Position> {
        self.positions.get(tp).copied()
    }

    fn rank(&self, _partition: u32) -> usize {
        0
    }

    fn on_position(&mut self, tp: &TopicPartition, position: Position) {
        self.positions.insert(tp.clone(), position);
    }

    fn on_oldest(&mut self, tp: &TopicPartition, offset: u64) {
        self.oldest.insert(tp.clone(), offset);
    }

    fn on_anomaly(&mut self, _partition: &TopicPartition, anomaly: LogAnomaly) {
        self.anomalies.insert(format!("{anomaly:?}"));
    }
}

impl InstantNode {
    /// Polls until the positions reach `ends`.
    pub fn read_until(&mut self, sources: &mut InboundConsumer, ends: &BTreeMap<TopicPartition, u64>) {
        let started = Instant::now();
        let reached = |node: &Self, tp, end: u64| {
            node.positions.get(tp).is_some_and(|one: &Position| one.offset.get() + 1 == end)
        };
        while !ends.iter().all(|(tp, end)| reached(self, tp, *end)) {
            let notifications = std::mem::take(&mut self.notifications);
            sources.notify(&notifications, self);
            sources.poll(self).unwrap();
            assert!(started.elapsed() < TIMEOUT, "{:?} of {ends:?}", self.positions);
        }
    }
}
