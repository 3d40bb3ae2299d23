//! From certified blocks to decided ones (R7), and from decided ones to results.
//!
//! ```text
//!   certified ─R7─▶ decided, lowest first ─▶ executed, one after the other ─▶ result
//!                        └ after the epoch's last block: void, never executed
//! ```

use std::collections::BTreeMap;

use cybermesh_proto::agree::{Anchor, Block, Decision};
use cybermesh_proto::planted::{Fault, planted, reached};
use cybermesh_proto::{BlockId, DecisionHash, Height};

use super::Core;
use crate::effect::{Effect, Halt};
use crate::input::Execution;
use crate::invariants;
use crate::record::RecordState;

/// This node's own decisions.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) struct Ledger {
    decisions: BTreeMap<Height, DecisionHash>,
    applied: Height,
    /// The newest height that a certificate on disk covers.
    certified: Height,
}

/// What a voter finds about another's anchor.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum AnchorCheck {
    /// It is this node's own certified decision.
    Same,
    /// This node has not come so far.
    Behind,
    /// It is no decision of this chain.
    Foreign,
}

impl Ledger {
    pub(super) fn new(decisions: &[(Height, DecisionHash)], applied: Height, certified: Height) -> Self {
        Self { decisions: decisions.iter().copied().collect(), applied, certified }
    }

    pub(super) fn applied(&self) -> Height {
        self.applied
    }

    pub(super) fn certified(&self) -> Height {
        self.certified
    }

    pub(super) fn decision(&self, height: Height) -> Option<DecisionHash> {
        self.decisions.get(&height).copied()
    }

    /// A result; the one at the next height.
    pub(super) fn apply(&mut self, height: Height, decision: DecisionHash) {
        self.applied = height;
        self.decisions.insert(height, decision);
    }

    /// A certificate on disk covers this height.
    pub(super) fn certify(&mut self, height: Height) {
        self.certified = self.certified.max(height);
    }

    /// No later block names a decision below this one.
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
    /// There is a QC of a block of the tree: whatever R7 makes of it is decided.
    pub(super) fn certify(&mut self, id: BlockId) {
        let Some(node) = self.tree.get_mut(id) else { return };
        if core::mem::replace(&mut node.certified, true) {
            return;
        }
        let header = &node.block.header;
        let (parent, child) = (header.parent, (header.height, header.view));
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

    /// A decided block, with every undecided ancestor.
    pub(super) fn decide(&mut self, tip: BlockId) {
        let Some((mut decided, abandoned)) = self.tree.decide(tip, self.committee.set.n()) else { return };
        if planted(Fault::AncestorsOutOfOrder) {
            decided.reverse();
        }
        self.pacemaker.decided(self.tree.root().view);
        if !abandoned.is_empty() {
            self.push(Effect::Forget(abandoned));
        }
        // R10: what was ordered after the epoch's last block is void.
        if self.epoch_end.is_some() {
            return self.push(Effect::Void(decided));
        }
        // R7: lowest height first.
        for block in decided {
            self.decided.insert(block.header.height, block.clone());
            self.push(Effect::Decide(block));
        }
    }

    /// The newest decision that others have certified: its block is decided, however it got here.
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

    /// The result of the next decided block.
    pub(super) fn on_executed(&mut self, execution: Execution) {
        let Execution { decision, next, quarantines, due } = execution;
        let expected = self.ledger.applied().next();
        let block = self.decided.remove(&expected);
        let fits =
            decision.height == expected && block.as_ref().is_some_and(|block| is_result(&decision, block));
        let Some(block) = block.filter(|_| fits) else {
            return self.halt(Halt::Invariant { rule: 7, what: "a result of another block than the next" });
        };
        // An epoch change is valid only if its decision announces the next epoch. The node could not decode any other one again.
        if decision.ends_epoch() != next.is_some() {
            return self.halt(Halt::Invariant { rule: 10, what: "a result that ends its epoch only half" });
        }
        self.ledger.apply(decision.height, decision.hash());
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

    /// R15: whoever signed again in a later epoch would have had to see this one end below its fence.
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
