//! Reads the node's records through its gRPC service.
//!
//! The verifier asks for the decision of each commits record, and for that of a waiting record at every tick. Decisions
//! therefore come in pages, and stay in a cache.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use cybermesh_api::{pb, status};
use cybermesh_proto::consensus::{Decision, EpochChange, OutboxHeads};
use cybermesh_proto::wire::{Wire, decode_canonical};
use cybermesh_proto::{Code, Epoch, Height};
use cybermesh_verify::Partition;
use tonic::{Response, Status};

use super::link::Link;
use crate::relay::{HeightRecords, OutboundRecord, OutboxReader, StoreReadError};

/// The cache is cleared when it has 1,024 decisions of about 1 KiB, as many heights as a leader writes ahead.
const DECISIONS_MAX: usize = 1024;

/// The decision of a height with the number of its commits record, or `None` if the node lacks it.
type Stored = Option<(u64, Decision)>;

/// The outbox of the bridge's node. Each method blocks until the node answers.
pub(super) struct RemoteOutbox<'a> {
    link: &'a Link,
    decisions: RefCell<BTreeMap<Height, Stored>>,
    /// The greatest height in any answer, which can be ahead of the node's last standing.
    answered: Cell<u64>,
}

impl<'a> RemoteOutbox<'a> {
    pub(super) fn new(link: &'a Link) -> Self {
        Self { link, decisions: RefCell::default(), answered: Cell::new(0) }
    }

    fn call<T>(&self, call: impl Future<Output = Result<Response<T>, Status>>) -> Result<T, StoreReadError> {
        self.link.call(call).map_err(|failed| match status::to_refusal(&failed) {
            Some(refusal) if refusal.code == Code::ApiPruned => StoreReadError::Pruned,
            _ => StoreReadError::Fault(failed.message().to_owned()),
        })
    }

    /// Notes a height of an answer as certified.
    fn certified(&self, height: u64) -> Height {
        self.answered.set(height.max(self.answered.get()));
        Height::new(height)
    }

    fn page(&self, from_height: u64, skip: usize) -> Result<pb::OutboxRecordsReply, StoreReadError> {
        self.call(self.link.client().records(pb::OutboxRecordsRequest { from_height, skip: skip as u64 }))
    }
}

impl OutboxReader for RemoteOutbox<'_> {
    fn records(&self, from: Height) -> Result<Vec<HeightRecords>, StoreReadError> {
        let pb::OutboxRecordsReply { mut heights, mut continues } = self.page(from.get(), 0)?;
        while continues && let Some(begun) = heights.last_mut() {
            let page = self.page(begun.height, begun.records.len())?;
            let rest = page.heights.into_iter().next().filter(|rest| rest.height == begun.height);
            begun.records.extend(rest.ok_or(StoreReadError::Pruned)?.records);
            continues = page.continues;
        }
        let convert = |part: pb::OutboxHeight| {
            let records = part.records.into_iter().map(outbound_record).collect::<Result<_, _>>()?;
            Ok(HeightRecords { height: self.certified(part.height), epoch: Epoch::new(part.epoch), records })
        };
        heights.into_iter().map(convert).collect()
    }

    fn epoch_change(&self, epoch: Epoch) -> Result<Option<EpochChange>, StoreReadError> {
        let request = pb::OutboxEpochChangeRequest { epoch: epoch.get() };
        let reply = self.call(self.link.client().epoch_change(request))?;
        reply.epoch_change.as_deref().map(decode).transpose()
    }

    fn height_of(&self, partition: Partition, seq: u64) -> Result<Option<Height>, StoreReadError> {
        let request =
            pb::OutboxHeightRequest { topic: partition.topic.into(), partition: partition.number, seq };
        let reply = self.call(self.link.client().record_height(request))?;
        Ok(reply.height.map(|height| self.certified(height)))
    }

    fn decision(&self, height: Height) -> Result<Stored, StoreReadError> {
        if height.get() > self.answered.get().max(self.link.standing.borrow().certified) {
            return Ok(None);
        }
        let mut decisions = self.decisions.borrow_mut();
        if !decisions.contains_key(&height) {
            let request = pb::OutboxDecisionsRequest { from_height: height.get() };
            let reply = self.call(self.link.client().record_decisions(request))?;
            if decisions.len() >= DECISIONS_MAX {
                decisions.clear();
            }
            for (at, pb::OutboxDecision { decision, commits }) in
                (height.get()..=u64::MAX).zip(reply.decisions)
            {
                let stored = if decision.is_empty() { None } else { Some((commits, decode(&decision)?)) };
                decisions.insert(Height::new(at), stored);
            }
        }
        Ok(decisions.get(&height).cloned().flatten())
    }

    fn heads_at(&self, time_ms: u64) -> Result<(Height, OutboxHeads), StoreReadError> {
        let reply =
            self.call(self.link.client().record_heads(pb::OutboxHeadsRequest { before_ms: time_ms }))?;
        Ok((self.certified(reply.height), decode(&reply.heads)?))
    }
}

fn decode<T: Wire>(bytes: &[u8]) -> Result<T, StoreReadError> {
    decode_canonical(bytes).map_err(|refusal| match refusal.code {
        Code::ProtocolTooNew => StoreReadError::TooNew(refusal),
        _ => StoreReadError::Fault(refusal.to_string()),
    })
}

fn outbound_record(record: pb::OutboxRecord) -> Result<OutboundRecord, StoreReadError> {
    let pb::OutboxRecord { topic, partition: number, seq, key, value, traceparent } = record;
    let unknown = |_| StoreReadError::Fault(format!("the genesis has no topic {topic}"));
    let partition = Partition { topic: topic.try_into().map_err(unknown)?, number };
    Ok(OutboundRecord { partition, seq, key, value, traceparent })
}
