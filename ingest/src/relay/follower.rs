//! Verifies `control.*` like any consumer, but with the knowledge of the bridge's node.
//!
//! The node supplies the roots that a restarted bridge has lost, and the ends of the epochs. Retired keys can therefore
//! prove nothing that contradicts the node, even if Kafka gets their epoch change much later.

use std::collections::BTreeMap;

use cybermesh_proto::genesis::TrustedGenesis;
use cybermesh_proto::keys::SignatureCheck;
use cybermesh_proto::message::record_from_bytes;
use cybermesh_proto::{Code, Epoch};
use cybermesh_verify::{CheckedRecord, LightClient, Partition, RecordStatus, RecordVerifier, Topics};

use super::messages::Position;
use super::outbox::{OutboxReader, StoreReadError, if_kept};

/// The verifier keeps the roots of 10,000 heights, so that it can read ahead of its node. The node has the older roots.
const ROOTS_MAX: usize = 10_000;

/// A bridge's verifier.
pub(super) struct Follower {
    pub(super) records: RecordVerifier,
    /// The verifier knows the ends of the epochs below this one.
    trusted_epoch: u64,
}

impl Follower {
    /// Creates a follower that has accepted the records up to `positions`.
    pub(super) fn new(
        genesis: TrustedGenesis,
        topics: &Topics,
        positions: &BTreeMap<Partition, Position>,
        outbox: &dyn OutboxReader,
        signatures: &dyn SignatureCheck,
    ) -> Result<Self, StoreReadError> {
        let last = |partition| positions.get(&partition).map_or(0, |position| position.seq);
        let mut client = LightClient::new(genesis);
        for epoch in 0..last(topics.epochs()) {
            let invalid =
                || StoreReadError::Fault(format!("the node has no valid change out of epoch {epoch}"));
            let change = outbox.epoch_change(Epoch::new(epoch))?.ok_or_else(invalid)?;
            client.enter(&change, signatures).map_err(|refusal| match refusal.code {
                Code::ProtocolTooNew => StoreReadError::TooNew(refusal),
                _ => invalid(),
            })?;
        }
        let from = topics.partitions().map(|partition| (partition, Some(last(partition))));
        let mut records = RecordVerifier::new(topics.clone(), client, from, ROOTS_MAX);
        let read = last(topics.commits());
        if read > 0
            && let Some(height) = if_kept(outbox.height_of(topics.commits(), read))?
        {
            records.resume_after(height);
        }
        Ok(Self { records, trusted_epoch: last(topics.epochs()) })
    }

    /// Tells the verifier where the epochs below `epoch` have ended.
    pub(super) fn trust_ends(&mut self, epoch: u64, outbox: &dyn OutboxReader) -> Result<(), StoreReadError> {
        while self.trusted_epoch < epoch
            && let Some(change) = outbox.epoch_change(Epoch::new(self.trusted_epoch))?
        {
            self.records.trust_end(&change.decision);
            self.trusted_epoch = self.trusted_epoch.saturating_add(1);
        }
        Ok(())
    }

    /// Verifies the buffered records, and returns those whose status is now known.
    pub(super) fn verify(
        &mut self,
        outbox: &dyn OutboxReader,
        signatures: &dyn SignatureCheck,
    ) -> Result<Vec<CheckedRecord>, StoreReadError> {
        let mut failure = None;
        let checked = self.records.poll_with_store(signatures, &mut |height| {
            if_kept(outbox.decision(height)).unwrap_or_else(|error| {
                failure = Some(error);
                None
            })
        });
        // A bridge that cannot verify the records would take them for missing, and write them again for ever.
        if checked.iter().any(|record| matches!(record.status, RecordStatus::Refused(_))) {
            self.records.check_not_too_new().map_err(StoreReadError::TooNew)?;
        }
        failure.map_or(Ok(checked), Err)
    }
}

/// Returns whether an honest bridge would not have written a record. `present` is the last accepted number.
pub(super) fn is_suspicious(record: &CheckedRecord, present: u64) -> bool {
    match &record.status {
        RecordStatus::Next | RecordStatus::Repeated => false,
        // An old record can outlive its commits record.
        RecordStatus::Refused(refusal) if refusal.code == Code::RecordUnproven => {
            let leaf = record_from_bytes(&record.value).ok().and_then(|record| record.leaf);
            leaf.is_none_or(|leaf| leaf.seq > present)
        }
        RecordStatus::Refused(_) | RecordStatus::Gap { .. } => true,
    }
}
