//! From one epoch to the next (R10).
//!
//! ```text
//!   R executed, its result names another set ─▶ later blocks of this epoch are void
//!        ─▶ R's decision certified by q of this set, on disk ─▶ next epoch: root R as view 0, views from 1
//! ```
//!
//! **Promise**: a node enters only with R applied and its certificate on disk, in one write of the safety record, and
//! signs nothing of the older epoch after that.

use std::sync::Arc;

use cybermesh_proto::agree::{Decision, EpochChange, ValidatorSet};
use cybermesh_proto::planted::{Fault, planted, reached};
use cybermesh_proto::wire::Fixed;
use cybermesh_proto::{Epoch, Height, ValidatorIndex, View};

use super::attest::SharedCertificate;
use super::propose::Proposing;
use super::{Core, view_of};
use crate::effect::Effect;
use crate::input::Peer;
use crate::pacemaker::Pacemaker;
use crate::tally::Tally;
use crate::tree::{BlockInfo, Tree};

/// The end of an epoch, as this node's own result has it.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) struct EpochEnd {
    pub(super) height: Height,
    pub(super) next: ValidatorSet,
}

/// The place of a key in a set.
pub(super) fn index_of(set: &ValidatorSet, key: Option<Fixed<32>>) -> Option<ValidatorIndex> {
    let key = key?;
    set.iter().position(|member| member.ed25519 == key).and_then(ValidatorIndex::new)
}

impl Core {
    /// R10: the epoch ends at this block; what was ordered after it is void.
    pub(super) fn end_epoch(&mut self, decision: &Decision, next: ValidatorSet) {
        // R10
        self.epoch_end = Some(EpochEnd { height: decision.height, next });
        let void: Vec<_> = core::mem::take(&mut self.decided).into_values().collect();
        if !void.is_empty() {
            self.push(Effect::Void(void));
        }
        if planted(Fault::SetFromUndecided) {
            self.enter_after(decision);
        }
    }

    /// The epoch change that a certificate makes, if it is of the epoch's last decision.
    pub(super) fn epoch_change_of(&self, certified: &SharedCertificate) -> Option<EpochChange> {
        let epoch_end = self.epoch_end.as_ref().filter(|epoch_end| epoch_end.height == certified.0.height)?;
        let (decision, certificate) = (certified.0.clone(), certified.1.clone());
        Some(EpochChange { decision, certificate, next: epoch_end.next.clone() })
    }

    /// R10: enters the next epoch, if the certificate of this one's last decision is on disk.
    pub(super) fn enter_next_epoch(&mut self) {
        // R10
        let Some(epoch_end) = &self.epoch_end else { return };
        let Some(decision) = self.attestations.newest().map(|(decision, _)| decision.clone()) else { return };
        if decision.height == epoch_end.height && self.ledger.certified() >= epoch_end.height {
            self.enter_after(&decision);
        }
    }

    fn enter_after(&mut self, last: &Decision) {
        let Some(epoch_end) = self.epoch_end.take() else { return };
        reached(10);
        let committee = Arc::new(self.committee.after(last, epoch_end.next));
        self.me = index_of(&committee.set, self.key);
        // A record that is ahead of the state was written before the state was lost: it stays as it is.
        if self.safety.record().epoch < committee.epoch {
            let write = self.safety.enter(&committee);
            self.push(write);
        }
        self.drop_undecided();
        let anchor = cybermesh_proto::agree::Anchor { height: last.height, decision: last.hash() };
        let root =
            BlockInfo { id: last.block, height: last.height, view: View::ZERO, time: last.time_us, anchor };
        self.tree = Tree::new(root, last.height, &[]);
        self.committee = committee.clone();
        if !planted(Fault::EpochlessStatements) {
            self.tally = Tally::default();
        }
        self.attestations.enter_epoch();
        self.evidence.enter_epoch(committee.epoch);
        self.candidates.clear();
        self.proposing = Proposing::default();
        self.catch_up.enter_epoch();
        self.push(Effect::EnteredEpoch(Box::new((*committee).clone())));
        let view = view_of(self.safety.record(), &committee);
        self.pacemaker = Pacemaker::new(committee.epoch, view, View::ZERO);
        self.arm_view();
        self.begin_recovery_check();
        self.want_missing();
    }

    /// Undecided blocks of the old epoch will never be decided: their items return.
    fn drop_undecided(&mut self) {
        let ids: Vec<_> = self.tree.ids().collect();
        if !ids.is_empty() {
            self.push(Effect::Forget(ids));
        }
    }

    /// R16: whether a statement is of an older epoch, or of one that nobody here can judge yet; its sender is helped,
    /// or asked.
    pub(super) fn handle_other_epoch(&mut self, epoch: Epoch, from: Peer) -> bool {
        // R16
        if epoch < self.epoch() {
            self.answer_old_epoch(from, epoch);
        } else if epoch > self.epoch() {
            self.request_catch_up(from);
        }
        epoch != self.epoch()
    }
}
