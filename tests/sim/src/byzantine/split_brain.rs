//! Liars who lead one after the other and share a plan without talking. The first shows its block to so few
//! that a QC hangs on the band's votes, and these go to one honest node: it alone knows the QC, and decides
//! by it. When the others have given the view up, the next one proposes below that QC.
//!
//! ```text
//!   two liars     v    block B, QC to one node        v+1  below B: older QC, foreign parent, invented TC
//!   two liars     v    block B, QC to nobody          v+1  nothing at all       v+2  the QC of v is shown
//!   three liars   v    block B, QC to one node        v+1  block C beside B, QC to another node
//!                 v+2  block D on B, QC to a third    v+3  an honest leader goes on from C
//! ```
//!
//! Attacks every condition of R2, R4 and R5 that makes a certified block safe, and R6 (late QCs); with three,
//! R7: B and D are certified, of consecutive heights, and not decided, since C stands in the view between.

use std::rc::Rc;

use cybermesh_proto::agree::{CatchUpResponse, Header, Proposal, Qc, Tc};
use cybermesh_proto::wire::List;
use cybermesh_proto::{TimeUs, View};

use super::observed::{Observed, claim};
use super::swaps::Swaps;
use super::toolkit::{leader, packet_of};
use super::{Behaviour, Context, Incoming, Outgoing};
use crate::net::{Kind, Packet};

/// Its name, by which the band find each other in the plan.
const NAME: &str = "split-brain";

/// The behaviour.
#[derive(Default)]
pub struct SplitBrain {
    observed: Observed,
    swaps: Swaps,
    /// The newest view whose QC the band keeps for later.
    withheld: Option<View>,
}

/// What the band does in a view that one of them leads.
struct Tactic {
    coalition: Vec<u32>,
    shown: Vec<u32>,
    /// The one honest node that gets the band's votes.
    chosen: Option<u32>,
}

fn led_by_coalition(observed: &Observed, context: &Context<'_>, coalition: &[u32], view: View) -> bool {
    let leads =
        leader(context.n(), view, observed.left_out(context, view)).map(|index| context.nodes_of(index));
    leads.is_some_and(|nodes| nodes.iter().any(|node| coalition.contains(node)))
}

/// How many views before this one were led by the band without a break.
fn stage(observed: &Observed, context: &Context<'_>, view: View) -> u64 {
    let coalition = context.coalition(NAME);
    (1..view.get())
        .take_while(|back| led_by_coalition(observed, context, &coalition, View::new(view.get() - back)))
        .count() as u64
}

/// Two liars, now and then: nobody gets the QC of this view until two views later.
fn is_withheld(context: &Context<'_>, coalition: &[u32], view: View) -> bool {
    coalition.len() == 2 && context.shared_rng(view.get() << 8).chance(0.3)
}

fn tactic(observed: &Observed, context: &Context<'_>, view: View) -> Option<Tactic> {
    let coalition = context.coalition(NAME);
    let last = coalition.len() >= 3 && stage(observed, context, view) == 2;
    let hidden = led_by_coalition(observed, context, &coalition, view)
        && (last || led_by_coalition(observed, context, &coalition, view.next()));
    if coalition.len() < 2 || !hidden {
        return None;
    }
    let mut honest: Vec<u32> = context.peers().into_iter().filter(|peer| !coalition.contains(peer)).collect();
    honest.sort_unstable();
    context.shared_rng(view.get()).shuffle(&mut honest);
    let chosen = honest.first().copied().filter(|_| !is_withheld(context, &coalition, view));
    honest.truncate(context.q().saturating_sub(coalition.len()));
    Some(Tactic { coalition, shown: honest, chosen })
}

/// An own turn that nothing hides: what is proposed instead of the honest block.
fn instead(observed: &Observed, context: &mut Context<'_>, honest: &Proposal) -> Option<Proposal> {
    let before = View::new(honest.header.view.get() - 1);
    tactic(observed, context, before)?;
    let certified = context.header(&honest.qc.block)?;
    let older = (certified.view > View::ZERO).then(|| context.qc_in(&honest.qc.block)).flatten()?;
    let (qc, tc) = match context.rng().below(4) {
        // As it has to be: what the chosen one decided is extended.
        0 => return None,
        // An older QC beside a real TC.
        1 => (older.clone(), honest.tc.clone().or_else(|| observed.tc(context, before, &older))?),
        // The newest QC, and the block below it as the parent.
        2 => (honest.qc.clone(), honest.tc.clone()?),
        // A TC of nothing but its own claim.
        _ => {
            let root = (View::ZERO, context.committee().root.block);
            let own = claim(&context.timeout(honest.header.epoch, before, root)?);
            let claims = List::new(vec![own; context.q()])?;
            (older.clone(), Tc { epoch: older.epoch, view: before, claims, high_qc: older.clone() })
        }
    };
    context.inject("below-the-qc");
    on_top(context, honest, &older, qc, tc)
}

/// The third of three: a block on the one that the first hid.
fn over(observed: &Observed, context: &mut Context<'_>, honest: &Proposal) -> Option<Proposal> {
    let (epoch, view) = (honest.header.epoch, honest.header.view.get());
    if stage(observed, context, honest.header.view) != 2 {
        return None;
    }
    let qc = observed.qc(context, epoch, View::new(view - 2))?;
    let tc = observed.tc(context, View::new(view - 1), &qc)?;
    let forged = on_top(context, honest, &qc.clone(), qc, tc)?;
    context.inject("over-a-gap");
    Some(forged)
}

fn on_top(context: &Context<'_>, honest: &Proposal, parent: &Qc, qc: Qc, tc: Tc) -> Option<Proposal> {
    let below = context.header(&parent.block)?;
    let time_us = TimeUs::new(honest.header.time_us.get().max(below.time_us.get() + 1));
    let header =
        Header { parent: parent.block, height: parent.height.next(), time_us, ..honest.header.clone() };
    context.proposal(header, qc, Some(tc), Vec::new())
}

impl SplitBrain {
    /// Shows the QC that was kept, when everybody has left the view after it.
    fn show_late(&mut self, context: &mut Context<'_>, seen: View) {
        let Some(view) = self.withheld.filter(|view| seen >= view.next().next()) else { return };
        self.withheld = None;
        let epoch = context.committee().epoch;
        if let Some(qc) = self.observed.qc(context, epoch, view) {
            context.send_all(&packet_of(
                Kind::CatchUpResponse,
                &CatchUpResponse { qc: Some(qc), ..CatchUpResponse::default() },
            ));
            context.inject("late-qc");
        }
    }

    fn propose(&mut self, context: &mut Context<'_>, packet: &Rc<Packet>, view: View) -> Outgoing {
        let coalition = context.coalition(NAME);
        let before = View::new(view.get().saturating_sub(1));
        let follows = tactic(&self.observed, context, before).is_some();
        if follows && is_withheld(context, &coalition, before) {
            return Outgoing::Drop;
        }
        let (observed, three) = (&self.observed, coalition.len() >= 3);
        self.swaps.proposal(context, packet, |context, honest| {
            if three { over(observed, context, honest) } else { instead(observed, context, honest) }
        })
    }
}

impl Behaviour for SplitBrain {
    fn inbound(&mut self, context: &mut Context<'_>, from: u32, packet: &Rc<Packet>) -> Incoming {
        self.observed.observe(context, packet);
        if let Some((_, view)) = packet.view {
            self.show_late(context, view);
        }
        // What the band's votes certify, its honest halves must not know: they would tell.
        let view = packet.view.filter(|_| packet.kind == Kind::Vote).map(|slot| slot.1);
        let hidden = view.and_then(|view| tactic(&self.observed, context, view));
        if hidden.is_some_and(|tactic| tactic.coalition.contains(&from)) {
            Incoming::Drop
        } else {
            Incoming::Pass
        }
    }

    fn outbound(&mut self, context: &mut Context<'_>, to: u32, packet: &Rc<Packet>) -> Outgoing {
        self.observed.observe(context, packet);
        let Some((_, view)) = packet.view else { return Outgoing::Pass };
        let tactic = tactic(&self.observed, context, view);
        let keeps = |tactic: &Tactic| Some(to) != tactic.chosen && !tactic.coalition.contains(&to);
        match packet.kind {
            Kind::Proposal => {
                if tactic.is_some_and(|tactic| !tactic.shown.contains(&to) && !tactic.coalition.contains(&to))
                {
                    context.inject("shown-to-few");
                    return Outgoing::Drop;
                }
                self.propose(context, packet, view)
            }
            Kind::Vote => {
                if tactic.as_ref().is_some_and(|tactic| tactic.chosen.is_none()) {
                    self.withheld = Some(view);
                }
                if tactic.as_ref().is_some_and(keeps) { Outgoing::Drop } else { self.swaps.vote(packet) }
            }
            _ => Outgoing::Pass,
        }
    }
}
