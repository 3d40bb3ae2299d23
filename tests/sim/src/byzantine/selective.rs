//! What it says goes to one node only, another one each time: its vote, its timeout, its attestation; as a
//! leader it shows its block to so few that the QC hangs on its own vote. Attacks R6 (late certificates), R7,
//! R12 and R16: one node knows a QC that the others gave up.

use std::collections::BTreeMap;
use std::rc::Rc;

use cybermesh_proto::{Epoch, View};

use super::toolkit::leader;
use super::{Behaviour, Context, Outgoing};
use crate::net::{Kind, Packet};

/// Who gets what in a view.
struct Tactic {
    /// Who sees the block.
    shown: Vec<u32>,
    /// Who gets everything that only one gets.
    chosen: u32,
    /// What only one gets: votes, timeouts, both, attestations, proposals.
    mode: u64,
}

/// The behaviour.
#[derive(Default)]
pub struct Selective {
    tactics: BTreeMap<(Epoch, View), Tactic>,
}

impl Selective {
    fn tactic(&mut self, context: &mut Context<'_>, slot: (Epoch, View)) -> &Tactic {
        self.tactics.entry(slot).or_insert_with(|| {
            let left_out = cybermesh_proto::agree::IndexSet::default();
            let next = leader(context.n(), slot.1.next(), left_out).map(|index| context.nodes_of(index));
            let mut others = context.others(&[]);
            // The one who knows should not lead next: it would tell everybody.
            others.sort_by_key(|one| next.as_ref().is_some_and(|next| next.contains(one)));
            let chosen = others[0];
            others.truncate(context.q() - 1);
            let mode = context.rng().below(6);
            Tactic { shown: others, chosen, mode }
        })
    }
}

impl Behaviour for Selective {
    fn outbound(&mut self, context: &mut Context<'_>, to: u32, packet: &Rc<Packet>) -> Outgoing {
        let slot = packet.view.unwrap_or_else(|| context.view());
        let tactic = self.tactic(context, slot);
        let alone = to == tactic.chosen;
        let withheld = match packet.kind {
            Kind::Proposal => !tactic.shown.contains(&to) && tactic.mode < 4,
            Kind::Vote => tactic.mode < 4 && !alone,
            Kind::Timeout => matches!(tactic.mode, 2 | 4) && !alone,
            Kind::Attestation => tactic.mode == 3 && !alone,
            Kind::CatchUpResponse => tactic.mode < 2 && !alone,
            _ => false,
        };
        if withheld {
            context.inject("to-one");
            return Outgoing::Drop;
        }
        Outgoing::Pass
    }
}
