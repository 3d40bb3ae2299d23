//! Decides blocks from their QCs (R7), and tracks their execution results as anchors (R14).
//!
//! ```text
//!   with a QC ─R7─▶ decided, lowest first ─▶ executed in order ─▶ result
//!                        └ after the epoch's last block: void, never executed
//!
//!   heights: certified ≤ applied ≤ decided ≤ ordered, and payload ≤ certified + 2K
//! ```
//!
//! The core keeps decision hashes from the anchor of the newest applied block onwards, because no later block
//! names an older anchor.

use std::collections::BTreeMap;

use cybermesh_proto::consensus::{Anchor, Block, Decision, Header};
use cybermesh_proto::planted::{Fault, planted, reached};
use cybermesh_proto::{BlockId, DecisionHash, Height, TimeUs};

use super::Core;
use crate::effect::{Effect, Halt};
use crate::input::Execution;
use crate::invariants;
use crate::record::RecordState;

/// This node's own decisions.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) struct OwnDecisions {
    decisions: BTreeMap<Height, DecisionHash>,
    applied: Height,
    /// The timestamp of the newest applied block.
    applied_time: TimeUs,
    /// The newest height that a certificate on disk covers.
    certified: Height,
}

/// The result of comparing a proposal's anchor with the local decisions.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum AnchorCheck {
    /// The anchor equals the local certified decision.
    Same,
    /// This node has no certified decision at that height.
    Behind,
    /// The anchor differs from the local decision.
    Foreign,
}

impl OwnDecisions {
    pub(super) fn new(decisions: &[(Height, DecisionHash)], applied: &Header, certified: Height) -> Self {
        let decisions = decisions.iter().copied().collect();
        Self { decisions, applied: applied.height, applied_time: applied.time_us, certified }
    }

    pub(super) fn applied(&self) -> Height {
        self.applied
    }

    pub(super) fn applied_time(&self) -> TimeUs {
        self.applied_time
    }

    pub(super) fn certified(&self) -> Height {
        self.certified
    }

    pub(super) fn decision(&self, height: Height) -> Option<DecisionHash> {
        self.decisions.get(&height).copied()
    }

    /// Records the result of the next height.
    pub(super) fn apply(&mut self, decision: &Decision) {
        self.applied = decision.height;
        self.applied_time = decision.time_us;
        self.decisions.insert(decision.height, decision.hash());
    }

    /// Records that a certificate on disk covers `height`.
    pub(super) fn certify(&mut self, height: Height) {
        self.certified = self.certified.max(height);
    }

    /// Drops the decisions below `oldest`.
    pub(super) fn prune(&mut self, oldest: Height) {
        self.decisions.retain(|height, _| *height >= oldest);
    }

    /// The newest certified decision that was applied.
    pub(super) fn newest(&self) -> Option<Anchor> {
        let newest = self.certified.min(self.applied);
        let (height, decision) = self.decisions.range(..=newest).next_back()?;
        Some(Anchor { height: *height, decision: *decision })
    }

    /// R14: whether an anchor is this node's own certified decision.
    pub(super) fn check(&self, anchor: Anchor) -> AnchorCheck {
        // R14
        if anchor.height > self.certified.min(self.applied) {
            return AnchorCheck::Behind;
        }
        match self.decisions.get(&anchor.height) {
            Some(own) if *own == anchor.decision => AnchorCheck::Same,
            Some(_) => AnchorCheck::Foreign,
            None => AnchorCheck::Behind,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.decisions.len()
    }
}

impl Core {
    /// Marks a block as certified by a QC, and applies the decision rule R7.
    pub(super) fn certify(&mut self, id: BlockId) {
        let Some(node) = self.tree.get_mut(id) else { return };
        if core::mem::replace(&mut node.certified, true) {
            return;
        }
        let header = &node.block.header;
        let parent = header.parent;
        let child = (header.height, header.view);
        if planted(Fault::QcIsDecision) {
            return self.decide(id);
        }
        let Some(parent) = self.tree.info(parent) else { return };
        // The block's own QC certifies its parent.
        self.certify(parent.id);
        // R7
        let decides = invariants::decides((parent.height, parent.view), child);
        if decides {
            reached(7);
        }
        if decides && parent.id != self.tree.root().id {
            self.decide(parent.id);
        }
    }

    /// Decides a block and all its undecided ancestors.
    pub(super) fn decide(&mut self, tip: BlockId) {
        let Some((mut decided, abandoned)) = self.tree.decide(tip, self.committee.set.n()) else { return };
        if planted(Fault::AncestorsOutOfOrder) {
            decided.reverse();
        }
        self.pacemaker.decided(self.tree.root().view);
        if !abandoned.is_empty() {
            self.push(Effect::Forget(abandoned));
        }
        // R10: blocks after the epoch's last block are void.
        if self.epoch_end.is_some() {
            return self.push(Effect::Void(decided));
        }
        // R7: blocks are decided lowest height first.
        for block in decided {
            self.decided.insert(block.header.height, block.clone());
            self.push(Effect::Decide(block));
        }
    }

    /// Decides the block of the newest decision certificate, or requests that block if it is missing.
    pub(super) fn decide_target(&mut self) {
        let Some((block, height)) =
            self.attestations.target().map(|(decision, _)| (decision.block, decision.height))
        else {
            return;
        };
        if self.tree.get(block).is_some() {
            self.decide(block);
        } else if height > self.tree.root().height {
            self.want(block, height, None);
        }
    }

    /// Handles the execution result of the next decided block.
    pub(super) fn on_executed(&mut self, execution: Execution) {
        let Execution { decision, next, quarantines, due } = execution;
        let expected = self.ledger.applied().next();
        let block = match self.decided.remove(&expected) {
            Some(block) if decision.height == expected && is_result(&decision, &block) => block,
            _ => {
                return self
                    .halt(Halt::Invariant { rule: 7, what: "the result is not for the next decided block" });
            }
        };
        // An epoch change is valid only if its decision announces the next epoch. The node could not decode
        // an invalid epoch change after storing it.
        if decision.ends_epoch() != next.is_some() {
            return self.halt(Halt::Invariant {
                rule: 10,
                what: "the decision and the next validator set disagree on whether the epoch ends",
            });
        }
        self.ledger.apply(&decision);
        self.ledger.prune(block.header.anchor_height);
        self.quarantines = quarantines;
        self.due = due;
        self.schedule_due();
        self.end_fence(&block);
        if let Some(next) = next {
            self.end_epoch(&decision, next);
        }
        self.attest_result(decision);
    }

    /// R15: lifts the fence once a block above it is applied. Such a block proves that the epoch did not end
    /// below the fence, so this node cannot have signed in a later epoch before it lost its record.
    fn end_fence(&mut self, block: &Block) {
        // R15
        let record = self.safety.record();
        let above = block.header.view > record.fence || planted(Fault::MarkDroppedEarly);
        if record.state == RecordState::Fenced && block.header.epoch == record.epoch && above {
            let write = self.safety.unfence();
            self.push(write);
        }
    }
}

fn is_result(decision: &Decision, block: &Block) -> bool {
    decision.block == block.header.id() && decision.epoch == block.header.epoch
}
