//! As a leader proposes just before the others give its view up, as a voter votes just before. Attacks R12
//! and R13: views get as long as they can be, and some nodes give up what others vote for.

use std::collections::BTreeMap;
use std::rc::Rc;

use cybermesh_proto::{Epoch, View};

use super::{Behaviour, Context, Incoming, Outgoing};
use crate::net::{Kind, Packet};
use crate::world::micros;

/// The behaviour.
#[derive(Default)]
pub struct LastMoment {
    /// The newest view, and when this node saw it first.
    entered: (Epoch, View, u64),
    /// What waits: for the proposal's moment and the vote's.
    deferred: BTreeMap<u64, Vec<(u32, Rc<Packet>)>>,
    tokens: u64,
    /// Packets with the token that they wait for.
    known: Vec<(Rc<Packet>, u64)>,
}

impl LastMoment {
    fn note(&mut self, context: &Context<'_>) {
        let (epoch, view) = context.view();
        if (epoch, view) > (self.entered.0, self.entered.1) {
            self.entered = (epoch, view, context.now());
            self.known.clear();
        }
    }

    /// When the others are about to give up, in µs from now.
    fn moment(&self, context: &mut Context<'_>) -> u64 {
        let decided = context.record().map_or(0, |record| record.high_qc.view.get().saturating_sub(1));
        let since = self.entered.1.get().saturating_sub(decided).saturating_sub(2);
        let mut length = micros(context.config().base);
        for _ in 0..since.min(10) {
            length = length * 3 / 2;
        }
        // Short of it by a latency or two; sometimes too late.
        let end = length.saturating_sub(context.rng().between(0, 30_000));
        (self.entered.2 + end).saturating_sub(context.now()).max(1)
    }
}

impl Behaviour for LastMoment {
    fn inbound(&mut self, context: &mut Context<'_>, _from: u32, _packet: &Rc<Packet>) -> Incoming {
        self.note(context);
        Incoming::Pass
    }

    fn outbound(&mut self, context: &mut Context<'_>, to: u32, packet: &Rc<Packet>) -> Outgoing {
        self.note(context);
        if !matches!(packet.kind, Kind::Proposal | Kind::Vote) {
            return Outgoing::Pass;
        }
        let waits = self.known.iter().find(|(known, _)| Rc::ptr_eq(known, packet)).map(|(_, token)| *token);
        let token = waits.unwrap_or_else(|| {
            self.tokens += 1;
            self.known.push((Rc::clone(packet), self.tokens));
            let us = self.moment(context);
            context.after(us, self.tokens);
            self.tokens
        });
        self.deferred.entry(token).or_default().push((to, Rc::clone(packet)));
        Outgoing::Drop
    }

    fn timer(&mut self, context: &mut Context<'_>, token: u64) {
        for (to, packet) in self.deferred.remove(&token).unwrap_or_default() {
            context.inject("last-moment");
            context.send(to, &packet);
        }
    }
}
