//! Marks record which event used a place. They tell a repetition from another event with the same number. `docs/effects.md`, section 3.
//!
//! Each event leaves a mark beside its place, for the newest 65,536 places of a stream. Beyond them a used number counts as a
//! repetition: a topic that is read again from its beginning must not fill the dead letters.

use cybermesh_proto::wire::List;
use cybermesh_proto::{ItemId, Kid};

use crate::context::BlockContext;
use crate::rows::{GROUP_SEQS, Marks, Stream, keys};
use crate::view::ViewError;

/// 2,048 groups: 65,536 places.
const GROUPS_KEPT: u64 = 2048;
/// 2 groups are dropped when one begins: where a stream has leapt, the rest follows with the next ones.
const PRUNED_MAX: usize = 2;

/// A stream, for its marks.
pub(crate) struct StreamMarks<'s> {
    pub(crate) kid: Kid,
    pub(crate) number: u32,
    pub(crate) stream: &'s mut Stream,
}

/// The group of a place, and its place there.
fn split(seq: u64) -> (u64, usize) {
    let offset = seq.saturating_sub(1);
    (offset / GROUP_SEQS, usize::try_from(offset % GROUP_SEQS).unwrap_or_default())
}

/// The first four bytes of an identity.
fn mark(event: ItemId) -> u32 {
    event.0.as_bytes().first_chunk().map_or(0, |bytes| u32::from_be_bytes(*bytes))
}

impl StreamMarks<'_> {
    /// Leaves the mark of an event that has just used its place; `top` is the highest place used before.
    pub(crate) fn record(
        &mut self,
        ctx: &mut BlockContext<'_>,
        top: u64,
        seq: u64,
        event: ItemId,
    ) -> Result<(), ViewError> {
        let (group, offset) = split(seq);
        let newest = split(top).0;
        if group > newest {
            let full = std::mem::take(&mut self.stream.newest);
            if full != Marks::default() {
                ctx.state.put(keys::marks(&self.kid, self.number, newest), full)?;
            }
            self.prune(ctx, group)?;
        }
        let Some(mut marks) = self.read(ctx, group)? else { return Ok(()) };
        let mut users = marks.users.into_vec();
        if users.len() <= offset {
            users.resize(offset.saturating_add(1), 0);
        }
        if let Some(user) = users.get_mut(offset) {
            *user = mark(event);
        }
        marks.users = List::new(users).unwrap_or_default();
        self.write(ctx, group, marks)
    }

    /// Whether an event that came with a used number is another one than those that came with it before: so it is once.
    pub(crate) fn record_conflict(
        &mut self,
        ctx: &mut BlockContext<'_>,
        seq: u64,
        event: ItemId,
    ) -> Result<bool, ViewError> {
        let (group, offset) = split(seq);
        let mark = mark(event);
        let Some(mut marks) = self.read(ctx, group)? else { return Ok(false) };
        if marks.users.get(offset) == Some(&mark) || marks.others.contains(&mark) {
            return Ok(false);
        }
        let mut others = marks.others.to_vec();
        others.push(mark);
        // So many events with one number are an attack or a broken producer: further dead letters would add nothing.
        let Some(others) = List::new(others) else { return Ok(false) };
        marks.others = others;
        self.write(ctx, group, marks)?;
        Ok(true)
    }

    /// The marks of a group; nothing if it is too old to have any.
    fn read(&self, ctx: &mut BlockContext<'_>, group: u64) -> Result<Option<Marks>, ViewError> {
        let newest = split(self.stream.top).0;
        if group >= newest {
            return Ok(Some(self.stream.newest.clone()));
        }
        if newest.saturating_sub(group) >= GROUPS_KEPT {
            return Ok(None);
        }
        ctx.state.get_or_default(&keys::marks(&self.kid, self.number, group)).map(Some)
    }

    fn write(&mut self, ctx: &mut BlockContext<'_>, group: u64, marks: Marks) -> Result<(), ViewError> {
        if group >= split(self.stream.top).0 {
            self.stream.newest = marks;
            return Ok(());
        }
        ctx.state.put(keys::marks(&self.kid, self.number, group), marks)
    }

    /// Drops the oldest groups when this one begins.
    fn prune(&mut self, ctx: &mut BlockContext<'_>, group: u64) -> Result<(), ViewError> {
        let key = |group| keys::marks(&self.kid, self.number, group);
        let end = group.saturating_add(1).saturating_sub(GROUPS_KEPT);
        for _ in 0..PRUNED_MAX {
            if self.stream.marked_from >= end {
                break;
            }
            let oldest = ctx.state.first::<Marks>((&key(self.stream.marked_from), &key(end)))?;
            let number =
                oldest.as_ref().and_then(|key| key.last_chunk()).map(|last| u64::from_be_bytes(*last));
            self.stream.marked_from = number.map_or(end, |number| number.saturating_add(1));
            if let Some(oldest) = oldest {
                ctx.state.delete::<Marks>(oldest)?;
            }
        }
        Ok(())
    }
}
