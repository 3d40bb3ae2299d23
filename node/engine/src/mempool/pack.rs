//! Packing: what was admitted here becomes batches under this node's name.

use std::time::Instant;

use cybermesh_executor::rows::keys;
use cybermesh_executor::view::View as _;
use cybermesh_keys::{Fast, sign_statement};
use cybermesh_mempool::{Admission, BatchDraft, CheckedBatch, CheckedItem, Checker, Rechecked, Rules};
use cybermesh_proto::BatchSeq;
use cybermesh_proto::agree::{Evidence, ItemKind};
use cybermesh_proto::network::Destination;
use cybermesh_proto::peer::Kind;
use cybermesh_proto::wire::encode_canonical;

use super::{MempoolTask, TICK};
use crate::admission::refuse;
use crate::clock;
use crate::handle::{Admitted, Answer, Dropped};
use crate::messages::PayloadWrite;
use crate::registry::StateRegistry;

impl MempoolTask {
    pub(super) fn admit(&mut self, items: Vec<(CheckedItem, Answer)>) {
        let now = clock::monotonic();
        for (item, answer) in items {
            let id = item.id();
            let known = match self.pool.admit(now, item) {
                Admission::Accepted => false,
                Admission::Known => true,
                Admission::Refused(refusal) => {
                    refuse(&self.shared, answer, refusal);
                    continue;
                }
            };
            // Whoever asked may have gone: the item is admitted all the same.
            drop(answer.send(Ok(Admitted { id, known })));
        }
    }

    /// Evidence becomes an item of this node's next batch: one against each liar between two ticks, because some lie without end,
    /// and each lie takes the check of two signatures. While a liar is in quarantine, further evidence has no effect and would only
    /// fill blocks.
    pub(super) fn convict(&mut self, evidence: &Evidence) {
        if !self.convicted.insert(evidence.offender()) || self.is_isolated(evidence) {
            return;
        }
        let Some(item) = ItemKind::Evidence.item(encode_canonical(evidence)) else { return };
        let registry = StateRegistry::new(&self.shared);
        let rules = Rules::new(&self.shared.genesis);
        let checker = Checker { rules: &rules, registry: &registry, signatures: &Fast };
        for checked in checker.check_items(vec![item], self.shared.certified_height()) {
            match checked {
                Ok(item) => drop(self.pool.admit(clock::monotonic(), item)),
                Err(error) => tracing::warn!(event = "evidence_unfit", error = ?error),
            }
        }
    }

    fn is_isolated(&self, evidence: &Evidence) -> bool {
        let (index, epoch) = evidence.offender();
        let committee = self.shared.committees.of(epoch);
        let Some(key) = committee.and_then(|one| Some(one.set.get(index).ok()?.ed25519)) else {
            return false;
        };
        let (from, below) = keys::quarantines_after(&key.0, self.applied.next());
        // Where the state cannot be read, its writer ends the engine.
        self.shared.state.first(&from, &below).is_ok_and(|row| row.is_some())
    }

    /// Packs whatever is due.
    pub(super) fn pack(&mut self) {
        if self.rests_until > Instant::now() {
            return;
        }
        while let Some(parcel) = self.pool.pack(clock::monotonic()) {
            let items: Vec<_> = parcel.items.iter().map(CheckedItem::id).collect();
            match self.make(parcel) {
                Some(batch) => self.keep_own(batch),
                None => {
                    self.rests_until = Instant::now() + TICK;
                    return self.pool.requeue(&items);
                }
            }
        }
    }

    /// Writes a new own batch, and then deletes the own ones that no block can order any more. They stay until now, so that a start
    /// finds the highest number that this node has used.
    fn keep_own(&mut self, batch: CheckedBatch) {
        let mut expired = self.own_unordered.over(self.applied);
        // A worker is still reading these after a start. They stay until pruning.
        expired.retain(|id| !self.is_under_way(id));
        self.own_unordered.put(&batch.batch().header);
        self.keep(batch, true);
        if !expired.is_empty() {
            self.shared.payload_writer.send(PayloadWrite::DeleteBatches(expired));
        }
    }

    /// A signed batch of a parcel.
    fn make(&mut self, parcel: BatchDraft) -> Option<CheckedBatch> {
        // The number exceeds all known ones. It also follows the clock, so that a node with a lost store repeats none.
        self.last_seq = BatchSeq::new(clock::monotonic().get().max(self.last_seq.get().saturating_add(1)));
        let registry = StateRegistry::new(&self.shared);
        let rules = Rules::new(&self.shared.genesis);
        let checker = Checker { rules: &rules, registry: &registry, signatures: &Fast };
        let Rechecked { unsigned: draft, refused } = match checker.recheck(&parcel, self.last_seq) {
            Ok(drafted) => drafted,
            Err(error) => {
                tracing::warn!(event = "parcel_unfit", error = ?error);
                return None;
            }
        };
        self.pool.refused(refused);
        let draft = draft?;
        let committee = self.shared.committees.of(draft.header().epoch)?;
        let (author, scheme) = (draft.header().author, committee.scheme);
        let signed = sign_statement(draft.header().clone(), author, scheme, &*self.shared.signer);
        match signed {
            Ok(signed) => draft.signed(signed),
            Err(error) => {
                self.shared.halt(error);
                None
            }
        }
    }

    /// Own batches that are still undecided go out again.
    pub(super) fn offer(&mut self) {
        for id in self.pool.due_resends(clock::monotonic()) {
            if let Some(Some(bytes)) = self.shared.or_halt(self.shared.payload.batch(&id)) {
                self.shared.network.send(Destination::All, Kind::Batch, bytes.into());
            }
        }
    }

    /// What the mempool holds, for metrics and status.
    pub(super) fn measure(&mut self) {
        let load = self.pool.load();
        let pool = &self.shared.metrics.pool;
        let set = |what: &str, number: u64| {
            pool.with_label_values(&[what]).set(i64::try_from(number).unwrap_or(i64::MAX));
        };
        let waiting = load.lanes.values().map(|(items, _)| items).sum();
        self.waiting = waiting > 0;
        set("items", waiting);
        set("bytes", load.lanes.values().map(|(_, bytes)| bytes).sum());
        set("own_batches", load.own_batches as u64);
        set("open_batches", load.open_batches as u64);
        self.shared.status.send_if_modified(|status| {
            status.waiting = waiting;
            false
        });
    }

    /// Items that leave without an outcome: their submitters hear so.
    pub(super) fn tell_left(&mut self) {
        for left in self.pool.take_dropped() {
            tracing::debug!(event = "left", id = %left.id, refusal = %left.reason);
            // Nobody may be listening.
            drop(self.left.send(Dropped { id: left.id, reason: left.reason }));
        }
    }
}
