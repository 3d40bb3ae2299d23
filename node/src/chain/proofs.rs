//! Why an answer is to be believed: the decision of its height, and the certificate that it rests on.
//!
//! A decision rests on its own certificate as long as its epoch lasts. After that, and where it has none, it rests on the
//! newest certified one, through the history: a client then needs no trust in keys that were retired.

use cybermesh_proto::agree::{Decision, DecisionCertificate, EpochChange};
use cybermesh_proto::limits::EPOCH_CHANGES_MAX;
use cybermesh_proto::receipt::{DecisionProof, HistoryProof, Receipt, TxLeaf};
use cybermesh_proto::wire::{Blob, List, encode_canonical};
use cybermesh_proto::{Epoch, Height, ItemId};
use cybermesh_state::{ItemPosition, StateError};

use super::{CertifiedView, ReadError, decode_stored};

impl CertifiedView {
    /// The decision of a certified height, and why it is to be believed.
    pub(crate) fn decision_with_proof(&self, height: Height) -> Result<(Decision, DecisionProof), ReadError> {
        let decision = self.decision(height)?;
        let keys_retired = if height == self.certified.height {
            false
        } else {
            // A client that has seen the last decision of an epoch already treats that epoch's keys as retired.
            let newest = self.decision(self.certified.height)?;
            newest.epoch != decision.epoch || newest.ends_epoch()
        };
        if !keys_retired && let Some(certificate) = self.certificate(height)? {
            return Ok((decision, DecisionProof::Certificate(certificate)));
        }
        self.decision_proven_by_newest(height)
    }

    /// The same, resting on the newest certified decision, which is another one.
    fn decision_proven_by_newest(&self, height: Height) -> Result<(Decision, DecisionProof), ReadError> {
        let decision = self.decision(height)?;
        let above = self.certified.height;
        let newer = self.decision(above)?;
        let missing = |what: &str| missing_data(format!("{what} of height {above}"));
        let certificate = self.certificate(above)?.ok_or_else(|| missing("the certificate"))?;
        let path = self.engine.state.history_path(height, above)?.and_then(List::new);
        let path = path.ok_or_else(|| missing("the history"))?;
        let proof = HistoryProof { decision: newer, certificate, path };
        Ok((decision, DecisionProof::History(Box::new(proof))))
    }

    /// The same for whoever follows the chain from epoch to epoch, and does not know the next validators yet: an epoch that is over
    /// rests on its own last decision.
    pub(crate) fn decision_proven_within_epoch(
        &self,
        height: Height,
    ) -> Result<(Decision, DecisionProof), ReadError> {
        let decision = self.decision(height)?;
        let Some(epoch_change) = self.epoch_change(decision.epoch)? else {
            return self.decision_with_proof(height);
        };
        if let Some(certificate) = self.certificate(height)? {
            return Ok((decision, DecisionProof::Certificate(certificate)));
        }
        let EpochChange { decision: last, certificate, .. } = decode_stored(&epoch_change)?;
        if height == last.height {
            return Ok((decision, DecisionProof::Certificate(certificate)));
        }
        let path = self.engine.state.history_path(height, last.height)?.and_then(List::new);
        let path = path.ok_or_else(|| missing_data(format!("the history of height {height}")))?;
        let proof = HistoryProof { decision: last, certificate, path };
        Ok((decision, DecisionProof::History(Box::new(proof))))
    }

    fn decision(&self, height: Height) -> Result<Decision, ReadError> {
        self.engine
            .state
            .decision(height)?
            .ok_or_else(|| missing_data(format!("the decision of height {height}")))
    }

    /// The certificate of exactly this height.
    fn certificate(&self, height: Height) -> Result<Option<DecisionCertificate>, ReadError> {
        let found = self.engine.payload.certificate_from(height)?.filter(|(at, _)| *at == height);
        found.map(|(_, bytes)| decode_stored(&bytes)).transpose()
    }

    /// The epoch change out of an epoch, as it is kept.
    pub(crate) fn epoch_change(&self, epoch: Epoch) -> Result<Option<Vec<u8>>, ReadError> {
        Ok(self.engine.payload.epoch_change(epoch)?)
    }

    /// Where an item ended, and with which code: its first final outcome, or the newest one that is its author's.
    pub(crate) fn certified_outcome(&self, id: &ItemId) -> Result<Option<(ItemPosition, u16)>, ReadError> {
        let positions = self.engine.state.positions_of(id)?;
        let Some(position) = positions.into_iter().find(|position| position.height <= self.certified.height)
        else {
            return Ok(None);
        };
        let item = self.engine.state.item(position.height, position.index)?;
        let item = item.ok_or_else(|| missing_data(format!("item {id}")))?;
        Ok(Some((position, item.outcome)))
    }

    /// The receipt of the item at a place; `by_newest`: resting on a newer decision, if there is one.
    pub(crate) fn receipt(&self, position: ItemPosition, by_newest: bool) -> Result<Vec<u8>, ReadError> {
        let proof =
            self.engine.state.tx_proof(position.height, position.index, |batch| self.load(&batch.id))?;
        let proof = proof
            .ok_or_else(|| missing_data(format!("item {} of height {}", position.index, position.height)))?;
        let (decision, grounds) = if by_newest && position.height < self.certified.height {
            self.decision_proven_by_newest(position.height)?
        } else {
            self.decision_with_proof(position.height)?
        };
        let top = match &grounds {
            DecisionProof::Certificate(_) => decision.epoch,
            DecisionProof::History(proof) => proof.decision.epoch,
        };
        let receipt = Receipt {
            version: Receipt::VERSION,
            genesis: Blob::new(self.genesis.to_vec()).unwrap_or_default(),
            epoch_changes: self.epoch_changes_below(top)?,
            leaf: proof.leaf,
            path: proof.path,
            decision,
            decision_proof: grounds,
        };
        Ok(encode_canonical(&receipt))
    }

    fn epoch_changes_below(&self, epoch: Epoch) -> Result<List<EpochChange, EPOCH_CHANGES_MAX>, ReadError> {
        let missing = |epoch| missing_data(format!("the epoch change out of epoch {epoch}"));
        let one = |number| {
            let epoch = Epoch::new(number);
            decode_stored(&self.epoch_change(epoch)?.ok_or_else(|| missing(epoch))?)
        };
        let all = (0..epoch.get()).map(one).collect::<Result<Vec<_>, ReadError>>()?;
        List::new(all).ok_or_else(|| missing_data("a receipt over so many epochs"))
    }

    /// The items of a block with their outcomes.
    pub(crate) fn leaves(&self, height: Height) -> Result<Vec<TxLeaf>, ReadError> {
        Ok(self.engine.state.tx_leaves(height, |batch| self.load(&batch.id))?)
    }

    /// The bytes of a batch; payload may be dropped before the journal that names it.
    fn load(&self, id: &cybermesh_proto::BatchId) -> Result<Option<Vec<u8>>, StateError> {
        let found = self.engine.payload.batch(id)?;
        found
            .map(Some)
            .ok_or_else(|| StateError::Missing { store: "payload store", location: format!("batch {id}") })
    }
}
