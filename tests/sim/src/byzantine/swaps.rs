//! A leader that shows others a block than the one its honest half made: the block is exchanged on the way
//! out, and so is the vote for it.

use std::collections::BTreeMap;
use std::rc::Rc;

use cybermesh_proto::agree::{Proposal, Vote};
use cybermesh_proto::{BlockId, Epoch, View};

use super::toolkit::{proposal_packet, vote_packet};
use super::{Context, Outgoing};
use crate::net::{Kind, Packet};

/// Proposals that were exchanged, by the view of the honest one.
#[derive(Default)]
pub struct Swaps {
    forged: BTreeMap<(Epoch, View), Option<Swap>>,
    /// Blocks that nobody honest may vote for, and the property that a vote breaks.
    forbidden: BTreeMap<BlockId, &'static str>,
}

struct Swap {
    honest: BlockId,
    shown: BlockId,
    proposal: Rc<Packet>,
    vote: Option<Rc<Packet>>,
}

impl Swaps {
    /// What leaves instead of an own proposal: made once for each view; `None` keeps the honest one.
    pub fn proposal(
        &mut self,
        context: &mut Context<'_>,
        packet: &Rc<Packet>,
        make: impl FnOnce(&mut Context<'_>, &Proposal) -> Option<Proposal>,
    ) -> Outgoing {
        let Some(honest) = packet.decode::<Proposal>() else { return Outgoing::Pass };
        let slot = (honest.header.epoch, honest.header.view);
        let swap = self.forged.entry(slot).or_insert_with(|| {
            let forged = make(context, &honest)?;
            Some(Swap {
                honest: honest.header.id(),
                shown: forged.header.id(),
                proposal: proposal_packet(&forged),
                vote: context.vote(&forged.header).map(|vote| vote_packet(&vote)),
            })
        });
        match swap {
            Some(swap) => Outgoing::Replace(Rc::clone(&swap.proposal)),
            None => Outgoing::Pass,
        }
    }

    /// Nobody honest may vote for the block of this view.
    pub fn forbid(&mut self, block: BlockId, property: &'static str) {
        self.forbidden.insert(block, property);
    }

    /// The block that others are shown instead of the one in this packet.
    #[must_use]
    pub fn shown(&self, packet: &Packet) -> Option<BlockId> {
        self.forged.get(&packet.view?)?.as_ref().map(|swap| swap.shown)
    }

    /// Looks at a vote that comes in.
    pub fn check_vote(&self, context: &mut Context<'_>, from: u32, packet: &Rc<Packet>) {
        if packet.kind != Kind::Vote || self.forbidden.is_empty() {
            return;
        }
        let Some(vote) = packet.decode::<Vote>() else { return };
        if let Some(property) = self.forbidden.get(&vote.statement.block) {
            context.accuse(from, property, &format!("voted in view {}", vote.statement.view));
        }
    }

    /// What leaves instead of an own vote.
    #[must_use]
    pub fn vote(&self, packet: &Rc<Packet>) -> Outgoing {
        let Some(vote) = packet.decode::<Vote>() else { return Outgoing::Pass };
        let swap = self.forged.get(&(vote.statement.epoch, vote.statement.view)).and_then(Option::as_ref);
        let swap = swap.filter(|swap| swap.honest == vote.statement.block);
        match swap.map(|swap| swap.vote.clone()) {
            Some(Some(vote)) => Outgoing::Replace(vote),
            _ => Outgoing::Pass,
        }
    }
}
