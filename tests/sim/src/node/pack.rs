//! Packing: what was admitted here becomes batches under this node's name.

use std::rc::Rc;

use cybermesh_mempool::{Admission, BatchDraft, CheckError, CheckedBatch, CheckedItem, Rechecked};
use cybermesh_proto::BatchSeq;
use cybermesh_proto::agree::{Evidence, Item, ItemKind};
use cybermesh_proto::wire::encode_canonical;

use super::desk::now;
use super::{Node, Work};
use crate::world::Env;

impl Node {
    /// Somebody hands in an item; its check takes a moment.
    pub fn submit(&mut self, env: &mut Env, item: Item) {
        let us = env.rng.range(env.plan.executor.check_us);
        self.later(env, us, Work::Submitted(Box::new(item)));
    }

    /// Checks an item by the newest certified registry, and admits it.
    pub(crate) fn admit(&mut self, env: &mut Env, item: Item) {
        let reg = self.process.certified;
        let checked = self.checked(env, |checker| checker.check_items(vec![item], reg)).pop();
        let now = now(env);
        let admission = match checked {
            Some(Ok(item)) => {
                let id = item.id();
                let admission = self.desk().pool.admit(now, item);
                if !matches!(admission, Admission::Refused(_)) {
                    self.desk().answers_for.insert(id);
                }
                admission
            }
            Some(Err(CheckError::Refused(refusal))) => Admission::Refused(refusal),
            Some(Err(error)) => {
                return env.checker.violation(self.number, "submissions-can-be-checked", &error.to_string());
            }
            None => return,
        };
        if let Admission::Refused(refusal) = admission {
            env.checker.turned_away(self.number, &refusal);
        }
        self.turn_soon(env);
    }

    /// Evidence becomes an item of this node's next batch.
    pub(crate) fn found(&mut self, env: &mut Env, evidence: &Evidence) {
        let committee = self.process.committees.get(evidence.offender().1).cloned();
        env.checker.evidence(self.number, evidence, committee.as_deref());
        if let Some(item) = ItemKind::Evidence.item(encode_canonical(evidence)) {
            self.admit(env, item);
        }
    }

    /// Packs whatever is due.
    pub(crate) fn pack(&mut self, env: &mut Env) {
        while let Some(parcel) = self.desk().pool.pack(now(env)) {
            let items: Vec<_> = parcel.items.iter().map(CheckedItem::id).collect();
            match self.make(env, &parcel) {
                Some(batch) => {
                    env.checker.packed(self.number, self.incarnation, &batch);
                    self.keep(env, Rc::new(batch), true);
                }
                None => return self.desk().pool.requeue(&items),
            }
        }
    }

    /// A signed batch of a parcel.
    fn make(&mut self, env: &mut Env, parcel: &BatchDraft) -> Option<CheckedBatch> {
        let clock = self.clock(env.now).get();
        let desk = self.desk();
        desk.last_seq = BatchSeq::new(clock.max(desk.last_seq.get() + 1));
        let number = desk.last_seq;
        let Rechecked { unsigned: draft, refused } =
            match self.checked(env, |checker| checker.recheck(parcel, number)) {
                Ok(drafted) => drafted,
                Err(error) => {
                    env.checker.violation(self.number, "parcels-can-be-packed", &error.to_string());
                    return None;
                }
            };
        self.desk().pool.refused(refused);
        let draft = draft?;
        let signed = self.signed(draft.header().clone())?;
        draft.signed(signed)
    }

    /// Own batches that are still undecided go out again.
    pub(crate) fn offer(&mut self, env: &mut Env) {
        for id in self.desk().pool.due_resends(now(env)) {
            if let Some(packet) = self.disks.payload.batch(&id).cloned() {
                self.broadcast(env, &packet);
            }
        }
    }

    /// Items that leave without an outcome: their submitters hear so.
    pub(crate) fn tell_left(&mut self, env: &mut Env) {
        for left in self.desk().pool.take_dropped() {
            self.desk().answers_for.remove(&left.id);
            self.promised.remove(&left.id);
            env.checker.left(self.number, self.incarnation, &left);
        }
    }
}
