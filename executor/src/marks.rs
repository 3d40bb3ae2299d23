//! Marks distinguish a duplicate from a different event with the same sequence number.
//!
//! A mark is the first four bytes of an event id. A stream stores the marks of its newest 65,536 sequence
//! numbers. Any event with an older used number counts as a duplicate, so that rereading a topic from its
//! start does not flood the dead letters. See `docs/reference/effects.md`, section 3.

use cybermesh_model::rows::{GROUPS_KEPT, Marks, ProducerId, Stream, USERS_MAX, keys};
use cybermesh_model::view::ViewError;
use cybermesh_proto::ItemId;
use cybermesh_proto::wire::List;

use crate::context::BlockContext;

/// The maximum number of groups pruned when a new group starts. After a jump, later groups prune the rest.
const PRUNED_MAX: usize = 2;

/// The marks of one stream.
pub(crate) struct StreamMarks<'s> {
    pub(crate) producer: ProducerId<'s>,
    pub(crate) number: u32,
    pub(crate) stream: &'s mut Stream,
}

impl StreamMarks<'_> {
    /// Stores the mark of the event that has just consumed `seq`. `top` is the highest sequence number used
    /// before that event.
    pub(crate) fn record(
        &mut self,
        ctx: &mut BlockContext<'_>,
        top: u64,
        seq: u64,
        event: ItemId,
    ) -> Result<(), ViewError> {
        let (group, offset) = Marks::place(seq);
        let newest = Marks::place(top).0;
        if group > newest {
            let full = std::mem::take(&mut self.stream.newest);
            if full != Marks::default() {
                ctx.state.put(keys::marks(self.producer, self.number, newest), full)?;
            }
            self.prune(ctx, group)?;
        }
        let is_newest = group >= newest;
        let marks =
            if is_newest { Some(std::mem::take(&mut self.stream.newest)) } else { self.read(ctx, group)? };
        let Some(mut marks) = marks else { return Ok(()) };
        let mut users = marks.users.into_vec();
        users.reserve_exact(USERS_MAX.saturating_sub(users.len()));
        if users.len() <= offset {
            users.resize(offset.saturating_add(1), 0);
        }
        if let Some(user) = users.get_mut(offset) {
            *user = Marks::of(event);
        }
        marks.users = List::new(users).ok_or(ViewError::Bound("a group's marks"))?;
        self.write(ctx, group, marks)
    }

    /// Returns `true` if the event differs from all earlier events with this used sequence number. The
    /// event's mark is then stored, so each conflict is reported once.
    pub(crate) fn record_conflict(
        &mut self,
        ctx: &mut BlockContext<'_>,
        seq: u64,
        event: ItemId,
    ) -> Result<bool, ViewError> {
        let (group, offset) = Marks::place(seq);
        let mark = Marks::of(event);
        let Some(mut marks) = self.read(ctx, group)? else { return Ok(false) };
        if marks.users.get(offset) == Some(&mark) || marks.others.contains(&mark) {
            return Ok(false);
        }
        let mut others = marks.others.to_vec();
        others.push(mark);
        // A full list indicates an attack or a broken producer. More dead letters would add no information.
        let Some(others) = List::new(others) else { return Ok(false) };
        marks.others = others;
        self.write(ctx, group, marks)?;
        Ok(true)
    }

    /// Returns the marks of a group, or `None` if the group is too old.
    fn read(&self, ctx: &mut BlockContext<'_>, group: u64) -> Result<Option<Marks>, ViewError> {
        let newest = Marks::place(self.stream.top).0;
        if group >= newest {
            return Ok(Some(self.stream.newest.clone()));
        }
        if newest.saturating_sub(group) >= GROUPS_KEPT {
            return Ok(None);
        }
        ctx.state.get_or_default(&keys::marks(self.producer, self.number, group)).map(Some)
    }

    fn write(&mut self, ctx: &mut BlockContext<'_>, group: u64, marks: Marks) -> Result<(), ViewError> {
        if group >= Marks::place(self.stream.top).0 {
            self.stream.newest = marks;
            return Ok(());
        }
        ctx.state.put(keys::marks(self.producer, self.number, group), marks)
    }

    /// Deletes the oldest groups when `group` starts.
    fn prune(&mut self, ctx: &mut BlockContext<'_>, group: u64) -> Result<(), ViewError> {
        let key = |group| keys::marks(self.producer, self.number, group);
        let end = group.saturating_add(1).saturating_sub(GROUPS_KEPT);
        for _ in 0..PRUNED_MAX {
            if self.stream.marked_from >= end {
                break;
            }
            // A stream without gaps needs no search, which costs the store several times as much as a read.
            let next = key(self.stream.marked_from);
            let oldest = match ctx.state.get::<Marks>(&next)? {
                Some(_) => Some(next),
                None => ctx.state.first::<Marks>((&next, &key(end)))?,
            };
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
