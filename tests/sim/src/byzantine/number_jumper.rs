//! Gives one number to two batches, with a flood of batches of huge numbers between them, so that whoever remembers the newest
//! numbers only has forgotten the first when the second comes. Attacks R11.

use std::rc::Rc;

use cybermesh_proto::BatchSeq;
use cybermesh_proto::agree::{Batch, Item, ItemKind};

use super::stuffer::full_batch;
use super::toolkit::packed;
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
    fn jump(&self, site: &mut Context<'_>) -> Option<()> {
        let [first, second] = self.events.get(..2)?.first_chunk()?;
        let now = site.clock().get();
        let batch =
            |site: &Context<'_>, number: u64, item: &Item| full_batch(site, BatchSeq::new(number), item, 0);
        site.send_all(&packed(Kind::Batch, &batch(site, now, first)?));
        for number in 1..=BETWEEN {
            site.send_all(&packed(Kind::Batch, &batch(site, (1 << 60) + now + number, second)?));
        }
        site.send_all(&packed(Kind::Batch, &batch(site, now, second)?));
        site.inject("number-jump");
        Some(())
    }
}

impl Behaviour for NumberJumper {
    fn start(&mut self, site: &mut Context<'_>) {
        site.after(PAUSE_US, 0);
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

    fn timer(&mut self, site: &mut Context<'_>, _token: u64) {
        // Two events must have been seen first.
        let _jumped = self.jump(site);
        site.after(PAUSE_US, 0);
    }
}
