//! Decides blocks (R7), and tracks their execution results as anchors (R14).
//!
//! ```text
//!   with a QC ─ q equal attestations, or a QC of the next view's child ─▶ decided, lowest first
//!                                          after the epoch's last block: void, never executed
//!
//!   heights: certified ≤ applied ≤ decided ≤ ordered, and payload ≤ certified + 2K
//! ```
//!
//! The core keeps decision hashes from the anchor of the newest applied block onwards, because no
//! later block names an older anchor.

use std::collections::BTreeMap;

use cybermesh_proto::consensus::{Anchor, Decision, Header};
use cybermesh_proto::{BlockId, DecisionHash, Height, TimeUs};

use super::Core;
use crate::coverage::reached;
use crate::effect::Effect;
use crate::invariants;
use crate::tree::{BlockInfo, Decided};

/// This node's own decisions.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) struct OwnDecisions {
    decisions: BTreeMap<Height, DecisionHash>,
    /// The height of the newest applied block.
    applied: Height,
    /// The timestamp of the newest applied block.
    applied_time: TimeUs,
    /// The newest applied height whose certificate is known.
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
    pub(super) fn new(
        decisions: &[(Height, DecisionHash)],
        applied: &Header,
        certified: Height,
    ) -> Self {
        let decisions = decisions.iter().copied().collect();
        Self {
            decisions,
            applied: applied.height,
            applied_time: applied.time_us,
            certified,
        }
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

    /// Records that the applied `height` has a certificate.
    pub(super) fn certify(&mut self, height: Height) {
        self.certified = self.certified.max(height);
    }

    /// Drops the decisions below `oldest`.
    pub(super) fn prune(&mut self, oldest: Height) {
        self.decisions.retain(|height, _| *height >= oldest);
    }

    /// Returns the decision of a height as an anchor.
    pub(super) fn anchor(&self, height: Height) -> Option<Anchor> {
        Some(Anchor {
            height,
            decision: self.decision(height)?,
        })
    }

    /// R14: whether an anchor is this node's own certified decision.
    pub(super) fn check(&self, anchor: Anchor) -> AnchorCheck {
        // R14: a result is an anchor only once this node knows a certificate that covers it.
        if anchor.height > self.certified {
            return AnchorCheck::Behind;
        }
        match self.decisions.get(&anchor.height) {
            Some(local) if *local == anchor.decision => AnchorCheck::Same,
            Some(_) => AnchorCheck::Foreign,
            // After a start from a snapshot, the node lacks older decisions and cannot judge them.
            None => AnchorCheck::Behind,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.decisions.len()
    }
}

impl Core {
    /// Marks a block as certified by a QC, and decides the ancestors that the QC proves (R7).
    pub(super) fn certify(&mut self, id: BlockId) {
        let Some(node) = self.tree.get_mut(id) else {
            return;
        };
        if node.certified {
            return;
        }
        node.certified = true;

        let parent_id = node.block.header.parent;
        let block = BlockInfo::named(id, &node.block.header);
        let Some(parent) = self.tree.info(parent_id) else {
            return;
        };
        // The block's own QC certifies its parent.
        self.certify(parent.id);

        // R7: two QCs of consecutive views decide the lower block, unless it is decided already.
        if invariants::decides(&parent, &block) {
            reached(7);
            if parent.id != self.tree.root().id {
                self.decide(parent.id);
            }
        }
        self.decide_anchor_of(&block);
    }

    /// Decides the ancestor at the anchor of a certified block, if that ancestor is undecided.
    fn decide_anchor_of(&mut self, block: &BlockInfo) {
        // R7: an honest voter had decided the anchor. All nodes may have lost its certificate in a
        // power cut, and no leader can build on this block before it has applied the anchor.
        let height = block.anchor.height;
        let Some(undecided) = self.tree.branch(block.id) else {
            return;
        };
        if let Some(ancestor) = undecided
            .iter()
            .find(|node| node.block.header.height == height)
        {
            self.decide(ancestor.block.header.id());
        }
    }

    /// Decides a block and all its undecided ancestors.
    pub(super) fn decide(&mut self, tip: BlockId) {
        let Some(Decided { blocks, abandoned }) = self.tree.decide(tip, self.committee.set.n())
        else {
            return;
        };

        self.pacemaker.decided(self.tree.root().view);
        if !abandoned.is_empty() {
            self.push(Effect::Forget(abandoned));
        }

        // R10: blocks after the epoch's last block are void.
        if self.epoch_end.is_some() {
            return self.push(Effect::Void(blocks));
        }

        // R7: blocks are decided lowest height first.
        for block in blocks {
            self.decided.insert(block.header.height, block.clone());
            self.push(Effect::Decide(block));
        }
    }

    /// Decides the block of the newest decision certificate, or requests that block if it is
    /// missing.
    pub(super) fn decide_target(&mut self) {
        let Some(target) = self.certificates.target() else {
            return;
        };
        let Decision { block, height, .. } = target.decision;

        // R7: the certificate consists of q equal attestations, which decide their block.
        if self.tree.get(block).is_some() {
            self.decide(block);
        } else if height > self.tree.root().height {
            self.want(block, height, None);
        }
    }
}
