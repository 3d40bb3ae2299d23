//! A leader that dates its blocks as early as it may, one µs after the parent, so that time stands still, or
//! as late as it may, two seconds ahead, so that it runs; and beyond both bounds. Attacks R9.
//!
//! Which of the two it does is drawn once for each run and node; a parent that is long past tempts it always.

use std::rc::Rc;

use cybermesh_proto::TimeUs;
use cybermesh_proto::agree::{Header, Proposal};

use super::swaps::Swaps;
use super::{Behaviour, Context, Incoming, Outgoing};
use crate::net::{Kind, Packet};
use crate::world::micros;

/// The behaviour.
#[derive(Default)]
pub struct ClockCheat {
    swaps: Swaps,
}

/// Longer ago than any view lasts, and a second for clocks that differ: nobody may vote for such a block.
fn is_long_ago(context: &Context<'_>, time: TimeUs) -> bool {
    let config = context.config();
    let tolerance = micros(config.drift.max(config.timeout_max)) + 1_000_000;
    time.get() + tolerance < context.clock().get()
}

fn dated(context: &mut Context<'_>, honest: &Proposal) -> Option<Proposal> {
    let parent = context.header(&honest.header.parent)?;
    let early =
        context.shared_rng(u64::from(context.number())).chance(0.5) || is_long_ago(context, parent.time_us);
    let drift = micros(context.config().drift);
    let time_us = if early {
        context.inject("frozen-time");
        parent.time_us.next()
    } else {
        let more = if context.rng().chance(0.2) { context.rng().below(drift) } else { 0 };
        context.inject("pushed-time");
        TimeUs::new((context.clock().get() + drift + more).max(parent.time_us.get() + 1))
    };
    let header = Header { time_us, ..honest.header.clone() };
    context.proposal(header, honest.qc.clone(), honest.tc.clone(), honest.batches.to_vec())
}

impl Behaviour for ClockCheat {
    fn inbound(&mut self, context: &mut Context<'_>, from: u32, packet: &Rc<Packet>) -> Incoming {
        self.swaps.check_vote(context, from, packet);
        Incoming::Pass
    }

    fn outbound(&mut self, context: &mut Context<'_>, _to: u32, packet: &Rc<Packet>) -> Outgoing {
        match packet.kind {
            Kind::Proposal => {
                let outgoing = self.swaps.proposal(context, packet, dated);
                if let Outgoing::Replace(packet) = &outgoing
                    && let Some(forged) = packet.decode::<Proposal>()
                    && is_long_ago(context, forged.header.time_us)
                {
                    self.swaps.forbid(forged.header.id(), "blocks-are-recent");
                    context.inject("dated-long-ago");
                }
                outgoing
            }
            Kind::Vote => self.swaps.vote(packet),
            _ => Outgoing::Pass,
        }
    }
}
