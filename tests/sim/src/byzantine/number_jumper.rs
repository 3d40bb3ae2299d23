//! Gives one number to two batches, with a flood of batches of huge numbers between them, so that whoever remembers the newest
//! numbers only has forgotten the first when the second comes. Attacks R11.

use std::rc::Rc;

use cybermesh_proto::BatchSeq;
use cybermesh_proto::agree::{Batch, Item, ItemKind};

use super::stuffer::full_batch;
use super::toolkit::packet_of;
use super::{Behaviour, Context, Incoming};
use crate::net::{Kind, Packet};

/// 1.5 s between two tries.
const PAUSE_US: u64 = 1_500_000;
/// 200 batches between the two: more than anybody keeps of one author.
const BETWEEN: u64 = 200;

/// The behaviour.
#[derive(Default)]
pub struct NumberJumper {
    events: Vec<Item>,
}

impl NumberJumper {
    fn jump(&self, context: &mut Context<'_>) -> Option<()> {
        let [first, second] = self.events.get(..2)?.first_chunk()?;
        let now = context.clock().get();
        let batch = |context: &Context<'_>, number: u64, item: &Item| {
            full_batch(context, BatchSeq::new(number), item, 0)
        };
        context.send_all(&packet_of(Kind::Batch, &batch(context, now, first)?));
        for number in 1..=BETWEEN {
            context.send_all(&packet_of(Kind::Batch, &batch(context, (1 << 60) + now + number, second)?));
        }
        context.send_all(&packet_of(Kind::Batch, &batch(context, now, second)?));
        context.inject("number-jump");
        Some(())
    }
}

impl Behaviour for NumberJumper {
    fn start(&mut self, context: &mut Context<'_>) {
        context.after(PAUSE_US, 0);
    }

    fn inbound(&mut self, _site: &mut Context<'_>, _from: u32, packet: &Rc<Packet>) -> Incoming {
        if packet.kind == Kind::Batch && self.events.len() < 2 {
            let items = packet.decode::<Batch>().map(|batch| batch.items.into_vec()).unwrap_or_default();
            let events = items.into_iter().filter(|item| item.kind() == ItemKind::Event);
            self.events.extend(events);
            self.events.dedup();
        }
        Incoming::Pass
    }

    fn timer(&mut self, context: &mut Context<'_>, _token: u64) {
        // Two events must have been seen first.
        let _jumped = self.jump(context);
        context.after(PAUSE_US, 0);
    }
}
