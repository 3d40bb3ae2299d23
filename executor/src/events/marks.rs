//! Marks distinguish a duplicate from a different event with the same sequence number.
//!
//! A mark is the first four bytes of an event id. A stream stores the marks of its highest 2,048
//! used groups, however far apart. Any event with an older used number counts as a duplicate, so
//! that rereading a topic from its start does not flood the dead letters. See
//! `docs/spec/effects.md`, section 3.

use cybermesh_model::rows::{Key, Marks, ProducerId, Stream, USERS_MAX, keys};
use cybermesh_model::view::{Result, ViewError};
use cybermesh_proto::ItemId;
use cybermesh_proto::wire::List;

use crate::context::BlockContext;

/// The marks of one stream.
pub(crate) struct StreamMarks<'s> {
    pub(crate) producer: ProducerId<'s>,
    pub(crate) stream_number: u32,
    pub(crate) stream: &'s mut Stream,
    pub(crate) groups_max: u64,
}

impl StreamMarks<'_> {
    /// Stores the mark of the event that has just consumed `seq`. `previous_top` is the highest
    /// sequence number used before that event.
    pub(crate) fn record(
        &mut self,
        ctx: &mut BlockContext<'_>,
        previous_top: u64,
        seq: u64,
        event: ItemId,
    ) -> Result<()> {
        let (group, offset) = Marks::place(seq);
        // A group that has been deleted for its age gets no marks again.
        if group < self.stream.marked_from {
            return Ok(());
        }

        // The marks of the highest group lie in the stream's own row, which saves a write for each
        // event. They move to a row of their own when a higher group begins.
        let inline_group = group_of(previous_top);
        if group > inline_group {
            let displaced = std::mem::take(&mut self.stream.newest);
            if displaced != Marks::default() {
                ctx.state.put(self.key(inline_group), displaced)?;
            }
        }
        let mut marks = if group >= inline_group {
            std::mem::take(&mut self.stream.newest)
        } else {
            self.read(ctx, group)?
        };

        // `users` has the mark of the event that used each number of the group, and 0 for a hole.
        let mut users = marks.users.into_vec();
        let is_new_group = users.is_empty();
        users.reserve_exact(USERS_MAX.saturating_sub(users.len()));
        if users.len() <= offset {
            users.resize(offset.saturating_add(1), 0);
        }
        if let Some(user) = users.get_mut(offset) {
            *user = Marks::of(event);
        }
        marks.users = List::new(users).ok_or(ViewError::Bound("a group's marks"))?;
        self.write(ctx, group, marks)?;

        if is_new_group {
            self.count_group(ctx)?;
        }
        Ok(())
    }

    /// Returns `true` if the event differs from all earlier events with this used sequence number.
    /// The event's mark is then stored, so each conflict is reported once.
    pub(crate) fn record_conflict(
        &mut self,
        ctx: &mut BlockContext<'_>,
        seq: u64,
        event: ItemId,
    ) -> Result<bool> {
        let (group, offset) = Marks::place(seq);
        let mark = Marks::of(event);
        let mut marks = self.read(ctx, group)?;

        // An old or closed number has no mark, so the event counts as a duplicate.
        let first_mark = marks.users.get(offset).copied().unwrap_or(0);
        if first_mark == 0 || first_mark == mark || marks.others.contains(&mark) {
            return Ok(false);
        }

        let mut others = marks.others.to_vec();
        others.push(mark);
        // A full list indicates an attack or a broken producer. More dead letters would add no
        // information.
        let Some(others) = List::new(others) else {
            return Ok(false);
        };
        marks.others = others;
        self.write(ctx, group, marks)?;
        Ok(true)
    }

    fn read(&self, ctx: &mut BlockContext<'_>, group: u64) -> Result<Marks> {
        if group >= group_of(self.stream.top) {
            return Ok(self.stream.newest.clone());
        }
        ctx.state.get_or_default(&self.key(group))
    }

    fn write(&mut self, ctx: &mut BlockContext<'_>, group: u64, marks: Marks) -> Result<()> {
        if group >= group_of(self.stream.top) {
            self.stream.newest = marks;
            return Ok(());
        }
        ctx.state.put(self.key(group), marks)
    }

    /// Counts a new group. Beyond the limit, the lowest group is deleted, which may be the new one.
    fn count_group(&mut self, ctx: &mut BlockContext<'_>) -> Result<()> {
        if self.stream.groups < self.groups_max {
            self.stream.groups = self.stream.groups.saturating_add(1);
            return Ok(());
        }

        let (lowest_key, lowest_group) = ctx
            .state
            .first_numbered::<Marks>(self.key(self.stream.marked_from), &self.key(u64::MAX))?;
        self.stream.marked_from = lowest_group.saturating_add(1);
        ctx.state.delete::<Marks>(lowest_key)
    }

    fn key(&self, group: u64) -> Key {
        keys::marks(self.producer, self.stream_number, group)
    }
}

fn group_of(seq: u64) -> u64 {
    let (group, _offset) = Marks::place(seq);
    group
}
