//! The write buffer of a block, layered over the state after the previous block.
//!
//! Each row is read and decoded once, and encoded once at the end of the block. After a savepoint,
//! an undo log can roll back the changes of an item that panics. Without one, a row changes in
//! place and is never copied.

mod table;

use std::collections::BTreeMap;

use cybermesh_model::parameters::Parameters;
use cybermesh_model::rows::{
    Activity, Administrators, AgentClock, AgentDue, AgentRow, BlockingHosts, Budget, Chunk,
    Conduct, Due, EpochRow, Heads, HostRow, HostRules, Key, KeyListRow, KeyPart, KeyRow, Logs,
    Marker, Marks, Offense, Offer, PeerRow, PendingRule, Policies, PrincipalRow, RecentRoots,
    Redriven, Reported, Review, Revision, RightsRevision, RoleRow, Row, RuleCounts, RuleRow,
    ScopeRow, SeenTransaction, SourceCount, SourceRow, Stream, Tenant, TicketRow, Usage,
    ValidatorQuarantine, keys,
};
use cybermesh_model::score::SubjectRow;
use cybermesh_model::view::{Replaced, Result, View, ViewError, Writes};
use cybermesh_proto::Kid;
use cybermesh_proto::reader::Reader;

use super::secret::Secret;
use table::{ChangedRow, RowCache};
pub(crate) use table::{SizeChange, SlotIndex};

/// Declares [`State`] with one table for each row type, and the methods that visit all tables.
macro_rules! state {
    ($($field:ident: $row:ty,)+) => {
        /// The buffered rows, in one table for each row type.
        pub(crate) struct State<'v> {
            pub(crate) view: &'v dyn View,
            /// The slot of each key's row in the registry. Each event looks up the keys of its
            /// subject's entries.
            key_slots: BTreeMap<Kid, SlotIndex>,
            $(pub(crate) $field: RowCache<$row>,)+
        }

        impl<'v> State<'v> {
            /// Creates an empty buffer over `view`.
            pub(crate) fn new(view: &'v dyn View) -> Self {
                Self { view, key_slots: BTreeMap::new(), $($field: RowCache::default(),)+ }
            }

            /// Sets the savepoint for [`Self::roll_back`].
            pub(crate) fn begin(&mut self) {
                $(self.$field.begin();)+
            }

            /// Undoes all changes since [`Self::begin`].
            pub(crate) fn roll_back(&mut self) {
                $(self.$field.roll_back();)+
            }

            /// Forgets the absent rows, and counts the others. The view must be empty, or deleted
            /// rows would return.
            pub(crate) fn compact(&mut self) -> usize {
                self.key_slots.clear();
                [$(self.$field.compact(),)+].into_iter().sum()
            }

            /// Returns the changed rows, sorted by key, and their values before the block.
            pub(crate) fn writes(self, threads: usize) -> (Writes, Replaced) {
                let mut changed = Vec::new();
                $(self.$field.writes(threads, &mut changed);)+
                changed.sort();
                changed.into_iter().map(|ChangedRow { key, after, before }| ((key, after), before)).unzip()
            }
        }

        $(impl Buffered for $row {
            fn table<'s>(state: &'s mut State<'_>) -> &'s mut RowCache<Self> {
                &mut state.$field
            }
        })+
    };
}

/// A row type that has a table in the buffer.
pub(crate) trait Buffered: Row {
    fn table<'s>(state: &'s mut State<'_>) -> &'s mut RowCache<Self>;
}

state! {
    parameters: Parameters,
    epochs: EpochRow,
    administrators: Administrators,
    keys: KeyRow,
    key_lists: KeyListRow,
    key_parts: KeyPart,
    conduct: Conduct,
    streams: Stream,
    chunks: Chunk,
    subjects: SubjectRow,
    rules: RuleRow,
    due: Due,
    quarantines: ValidatorQuarantine,
    offenses: Offense,
    seen: SeenTransaction,
    redriven: Redriven,
    heads: Heads,
    logs: Logs,
    recent: RecentRoots,
    reported: Reported,
    marks: Marks,
    roles: RoleRow,
    principals: PrincipalRow,
    rights_revision: RightsRevision,
    tenants: Tenant,
    rule_counts: RuleCounts,
    secret: Secret,
    scopes: ScopeRow,
    tickets: TicketRow,
    agents: AgentRow,
    peers: PeerRow,
    sources: SourceRow,
    source_counts: SourceCount,
    agent_due: AgentDue,
    agent_clock: AgentClock,
    policies: Policies,
    revisions: Revision,
    activity: Activity,
    usage: Usage,
    pending: PendingRule,
    markers: Marker,
    budgets: Budget,
    offers: Offer,
    review: Review,
    readers: Reader,
    hosts: HostRow,
    host_rules: HostRules,
    blocking_hosts: BlockingHosts,
}

impl State<'_> {
    /// Returns the row under a key.
    pub(crate) fn get<R: Buffered>(&mut self, key: &[u8]) -> Result<Option<&R>> {
        let slot = self.locate::<R>(key)?;
        Ok(R::table(self).at(slot))
    }

    /// Loads the row under a key, and returns its slot in the row's table.
    pub(crate) fn locate<R: Buffered>(&mut self, key: &[u8]) -> Result<SlotIndex> {
        let view = self.view;
        R::table(self).locate(view, key)
    }

    /// Returns whether a key has a row, without decoding it.
    pub(crate) fn has<R: Buffered>(&mut self, key: &[u8]) -> Result<bool> {
        let view = self.view;
        R::table(self).has(view, key)
    }

    /// Returns the row under a key, or the default row.
    pub(crate) fn get_or_default<R: Buffered + Default>(&mut self, key: &[u8]) -> Result<R> {
        Ok(self.get::<R>(key)?.cloned().unwrap_or_default())
    }

    /// Returns the row under a key, or an error if the row is missing.
    pub(crate) fn get_required<R: Buffered>(&mut self, key: &[u8]) -> Result<&R> {
        self.get::<R>(key)?
            .ok_or_else(|| ViewError::Fault(format!("the state has no {}", R::NAME)))
    }

    /// Writes a row.
    pub(crate) fn put<R: Buffered>(&mut self, key: Key, row: R) -> Result<()> {
        let slot = self.locate::<R>(&key)?;
        R::table(self).set(slot, Some(row));
        Ok(())
    }

    /// Changes a row, or the default row.
    pub(crate) fn update<R: Buffered + Default>(
        &mut self,
        key: &[u8],
        change: impl FnOnce(&mut R),
    ) -> Result<()> {
        let slot = self.locate::<R>(key)?;
        R::table(self).update(slot, change);
        Ok(())
    }

    /// Deletes a row.
    pub(crate) fn delete<R: Buffered>(&mut self, key: Key) -> Result<()> {
        let slot = self.locate::<R>(&key)?;
        R::table(self).set(slot, None);
        Ok(())
    }

    /// The key of the first row in a range.
    pub(crate) fn first<R: Buffered>(&mut self, from: &[u8], below: &[u8]) -> Result<Option<Key>> {
        let view = self.view;
        R::table(self).first(view, from, below)
    }

    /// Returns the first key in a range that must have one, and the number with which that key
    /// ends.
    pub(crate) fn first_numbered<R: Buffered>(
        &mut self,
        from: Key,
        below: &[u8],
    ) -> Result<(Key, u64)> {
        // Consecutive numbers need no search, which costs the store several times as much as a
        // read.
        let key = if self.has::<R>(&from)? {
            Some(from)
        } else {
            self.first::<R>(&from, below)?
        };
        if let Some(key) = key
            && let Some(&last_bytes) = key.last_chunk()
        {
            return Ok((key, u64::from_be_bytes(last_bytes)));
        }
        Err(ViewError::Fault(format!("the state lacks a {}", R::NAME)))
    }

    /// Returns the keys of the first `limit` rows of a range.
    pub(crate) fn keys_in<R: Buffered>(
        &mut self,
        range: keys::Bounds,
        limit: usize,
    ) -> Result<Vec<Key>> {
        let (mut from, below) = range;
        let mut found = Vec::new();
        while found.len() < limit
            && let Some(key) = self.first::<R>(&from, &below)?
        {
            from = keys::successor(&key);
            found.push(key);
        }
        Ok(found)
    }

    /// Returns the rows of a range that the caller knows to be short.
    pub(crate) fn all<R: Buffered>(&mut self, range: keys::Bounds) -> Result<Vec<R>> {
        let keys = self.keys_in::<R>(range, usize::MAX)?;
        keys.iter()
            .map(|key| self.get_required::<R>(key).cloned())
            .collect()
    }

    /// Deletes the first `limit` rows of a range.
    pub(crate) fn prune<R: Buffered>(&mut self, range: keys::Bounds, limit: usize) -> Result<()> {
        for key in self.keys_in::<R>(range, limit)? {
            self.delete::<R>(key)?;
        }
        Ok(())
    }

    /// Returns the row of a registered key.
    pub(crate) fn registered(&mut self, kid: &Kid) -> Result<Option<&KeyRow>> {
        let slot = match self.key_slots.get(kid) {
            Some(slot) => *slot,
            None => {
                let slot = self.locate::<KeyRow>(&keys::inline_by_kid(KeyRow::SPACE, kid))?;
                self.key_slots.insert(*kid, slot);
                slot
            }
        };
        Ok(self.keys.at(slot))
    }

    /// Returns the current parameters.
    pub(crate) fn parameters(&mut self) -> Result<Parameters> {
        Ok(*self.get_required::<Parameters>(&keys::single(Parameters::SPACE))?)
    }
}
