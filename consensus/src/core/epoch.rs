//! Epoch changes (R10).
//!
//! ```text
//!   the result of block R names new validators or a new version ─▶ later blocks of this epoch are void
//!        ─▶ the old set certifies R's decision ─▶ next epoch: R is the root at view 0, views start at 1
//! ```
//!
//! A node enters the next epoch only after R is applied and its certificate is on disk. One write
//! of the safety record makes the change. After that write, the node signs nothing for the old
//! epoch. A node that does not support the new epoch's version stops there, and a newer binary
//! continues from the same stores.

use std::sync::Arc;

use cybermesh_proto::consensus::{Anchor, Decision, EpochChange, ValidatorSet};
use cybermesh_proto::wire::Fixed;
use cybermesh_proto::{Epoch, Height, ValidatorIndex, View};

use super::attest::Attestations;
use super::certificates::CertifiedDecision;
use super::fetch::Fetch;
use super::propose::Proposing;
use super::{Core, view_of};
use crate::coverage::reached;
use crate::effect::{Effect, Halt};
use crate::input::{Input, Message, Peer, Timer};
use crate::pacemaker::Pacemaker;
use crate::tally::Tally;
use crate::tree::{BlockInfo, Tree};

/// The last height of the epoch and the next validator set, according to the local result.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) struct EpochEnd {
    pub(super) height: Height,
    pub(super) next: ValidatorSet,
}

/// Returns the index of a key in a validator set.
pub(super) fn index_of(set: &ValidatorSet, key: Option<Fixed<32>>) -> Option<ValidatorIndex> {
    let key = key?;
    set.iter()
        .position(|member| member.ed25519 == key)
        .and_then(ValidatorIndex::new)
}

impl Core {
    /// R10: ends the epoch at this decision, and voids the blocks decided after it.
    pub(super) fn end_epoch(&mut self, decision: &Decision, next: ValidatorSet) {
        self.epoch_end = Some(EpochEnd {
            height: decision.height,
            next,
        });

        // R10: decisions can run ahead of execution, so later blocks may be decided already.
        let void: Vec<_> = self
            .decided
            .split_off(&decision.height.next())
            .into_values()
            .collect();
        if !void.is_empty() {
            self.push(Effect::Void(void));
        }
    }

    /// Builds the epoch change if the certificate is for the epoch's last decision.
    pub(super) fn epoch_change_of(&self, certified: &CertifiedDecision) -> Option<EpochChange> {
        let epoch_end = self.epoch_end.as_ref()?;
        if certified.decision.height != epoch_end.height {
            return None;
        }
        let CertifiedDecision {
            decision,
            certificate,
        } = certified.clone();
        Some(EpochChange {
            decision,
            certificate,
            next: epoch_end.next.clone(),
        })
    }

    /// R10: enters the next epoch if the last result and its certificate are on disk.
    pub(super) fn enter_next_epoch(&mut self) {
        let Some(epoch_end) = &self.epoch_end else {
            return;
        };
        let Some(newest) = self.certificates.newest() else {
            return;
        };

        // R10: the node attests nothing for the old epoch afterwards, so a crash must not lose the
        // last result or its certificate. Their height is announced once both are on disk.
        let is_on_disk = self.certificates.announced() >= epoch_end.height;
        if newest.decision.height == epoch_end.height && is_on_disk {
            let last = newest.decision.clone();
            self.enter_after(&last);
        }
    }

    /// Enters the epoch that follows the decision `last`.
    fn enter_after(&mut self, last: &Decision) {
        let Some(epoch_end) = self.epoch_end.take() else {
            return;
        };
        reached(10);
        let committee = Arc::new(self.committee.after(last, epoch_end.next));
        self.me = index_of(&committee.set, self.key);

        // After the state store was lost, the record can be in a later epoch. Such a record stays
        // unchanged.
        if self.safety.record().epoch < committee.epoch {
            let write = self.safety.enter(&committee);
            self.push(write);
        }

        // The undecided blocks of the old epoch are released, so that their items return to the
        // mempool.
        let undecided: Vec<_> = self.tree.ids().collect();
        if !undecided.is_empty() {
            self.push(Effect::Forget(undecided));
        }

        // The last block is the root of the new epoch. It counts as certified in view 0, and is its
        // own anchor.
        let anchor = Anchor {
            height: last.height,
            decision: last.hash(),
        };
        let root = BlockInfo {
            id: last.block,
            height: last.height,
            view: View::ZERO,
            time: last.time_us,
            anchor,
        };
        self.tree = Tree::new(root, last.height, &[]);
        self.links.enter_epoch(&self.committee.set, &committee.set);
        self.committee = committee.clone();
        self.tally = Tally::default();

        // Views and validator indexes change their meaning with the epoch.
        self.attestations = Attestations::default();
        self.evidence.enter_epoch(committee.epoch);
        self.forget_candidates();
        self.proposing = Proposing::default();
        self.catch_up.enter_epoch();
        self.fetch = Fetch::default();
        self.push(Effect::EnteredEpoch(Box::new((*committee).clone())));
        self.announce_unlinked();

        let view = view_of(self.safety.record(), &committee);
        self.pacemaker = Pacemaker::new(committee.epoch, view, View::ZERO);
        if self.needs_upgrade() {
            return self.push(Effect::Halt(Halt::UpgradeNeeded {
                version: committee.protocol,
            }));
        }

        self.arm_view();
        self.begin_recovery_check();
        self.want_missing();
    }

    /// R10: returns whether this binary does not support the protocol version of the epoch.
    pub(super) fn needs_upgrade(&self) -> bool {
        !self.config.supported.contains(self.committee.protocol)
    }

    /// R10: handles an input while the node needs an upgrade. A peer in an older epoch keeps
    /// sending heartbeats or catch-up requests, and may find the epoch change nowhere else.
    pub(super) fn serve_old_epochs(&mut self, input: Input) {
        let (from, epoch) = match input {
            Input::Message {
                from,
                message: Message::Heartbeat(heartbeat),
            } => (from, heartbeat.get().statement.epoch),
            Input::Message {
                from,
                message: Message::CatchUpRequest(position),
            } => (from, position.epoch),
            // The tick resets the rate limit, so that a peer can get the epoch change again.
            Input::Timer(Timer::Retry) => return self.catch_up.end_tick(),
            _ => return,
        };
        if epoch < self.epoch() {
            self.answer_old_epoch(from, epoch);
        }
    }

    /// R16: returns whether `epoch` differs from the current epoch. A sender in an older epoch gets
    /// the epoch change, and a sender in a later epoch gets a catch-up request.
    pub(super) fn handle_other_epoch(&mut self, epoch: Epoch, from: Peer) -> bool {
        if epoch < self.epoch() {
            self.answer_old_epoch(from, epoch);
        } else if epoch > self.epoch() {
            self.request_catch_up(from);
        }
        epoch != self.epoch()
    }
}
