//! The write buffer of a block, layered over the state after the previous block.
//!
//! Each row is read and decoded once, and encoded once at the end of the block. An undo log rolls back the
//! changes of an item that panics.

use std::collections::BTreeMap;

use cybermesh_proto::wire::{Wire, encode_canonical};

use crate::parameters::Parameters;
use crate::rows::{
    Activity, Administrators, AgentClock, AgentDue, AgentRow, Bundle, Chunk, Conduct, Due, EpochRow, Heads,
    Key, KeyPart, KeyRow, Logs, Marks, Offense, Peer, Policies, PrincipalRow, Proposal, RecentRoots,
    Redriven, Reported, Review, Revision, RightsRevision, RoleRow, Row, RuleCounts, RuleRow, ScopeRow,
    SeenTransaction, Stream, Tenant, TicketRow, Usage, ValidatorQuarantine, decode, keys,
};
use crate::score::ScoreRow;
use crate::secret::Secret;
use crate::view::{Replaced, View, ViewError, Writes};

macro_rules! state {
    ($($field:ident: $row:ty,)+) => {
        /// The buffered rows, in one table for each row type.
        pub(crate) struct State<'v> {
            pub(crate) view: &'v dyn View,
            $(pub(crate) $field: Table<$row>,)+
        }

        impl<'v> State<'v> {
            /// Creates an empty buffer over `view`.
            pub(crate) fn new(view: &'v dyn View) -> Self {
                Self { view, $($field: Table::default(),)+ }
            }

            /// Sets the savepoint for [`Self::roll_back`].
            pub(crate) fn begin(&mut self) {
                $(self.$field.begin();)+
            }

            /// Undoes all changes since [`Self::begin`].
            pub(crate) fn roll_back(&mut self) {
                $(self.$field.roll_back();)+
            }

            /// Forgets the absent rows, and counts the others. The view must be empty, or deleted rows would return.
            pub(crate) fn compact(&mut self) -> usize {
                [$(self.$field.compact(),)+].into_iter().sum()
            }

            /// Returns the changed rows, sorted by key, and their values before the block.
            pub(crate) fn writes(self) -> (Writes, Replaced) {
                let mut out = Vec::new();
                $(self.$field.writes(&mut out);)+
                out.sort();
                out.into_iter().map(|(key, value, stored)| ((key, value), stored)).unzip()
            }
        }

        $(impl HasTable<$row> for State<'_> {
            fn table(&mut self) -> (&dyn View, &mut Table<$row>) {
                (self.view, &mut self.$field)
            }
        })+
    };
}

/// Selects the table of a row type.
pub(crate) trait HasTable<R> {
    fn table(&mut self) -> (&dyn View, &mut Table<R>);
}

state! {
    parameters: Parameters,
    epochs: EpochRow,
    administrators: Administrators,
    keys: KeyRow,
    bundles: Bundle,
    key_parts: KeyPart,
    conduct: Conduct,
    streams: Stream,
    chunks: Chunk,
    subjects: ScoreRow,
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
    peers: Peer,
    agent_due: AgentDue,
    agent_clock: AgentClock,
    policies: Policies,
    revisions: Revision,
    activity: Activity,
    usage: Usage,
    proposals: Proposal,
    review: Review,
}

impl State<'_> {
    /// Returns the row under a key.
    pub(crate) fn get<R: Row>(&mut self, key: &[u8]) -> Result<Option<&R>, ViewError>
    where
        Self: HasTable<R>,
    {
        let (view, table) = self.table();
        table.get(view, key)
    }

    /// Returns the row under a key, or the default row.
    pub(crate) fn get_or_default<R: Row + Default>(&mut self, key: &[u8]) -> Result<R, ViewError>
    where
        Self: HasTable<R>,
    {
        Ok(self.get(key)?.cloned().unwrap_or_default())
    }

    /// Returns the row under a key, or an error if the row is missing.
    pub(crate) fn get_required<R: Row>(&mut self, key: &[u8]) -> Result<&R, ViewError>
    where
        Self: HasTable<R>,
    {
        let missing = || ViewError::Fault(format!("the state has no {}", <R as Wire>::NAME));
        self.get(key)?.ok_or_else(missing)
    }

    /// Writes a row.
    pub(crate) fn put<R: Row>(&mut self, key: Key, row: R) -> Result<(), ViewError>
    where
        Self: HasTable<R>,
    {
        let (view, table) = self.table();
        table.put(view, &key, Some(row))
    }

    /// Deletes a row.
    pub(crate) fn delete<R: Row>(&mut self, key: Key) -> Result<(), ViewError>
    where
        Self: HasTable<R>,
    {
        let (view, table) = self.table();
        table.put(view, &key, None)
    }

    /// The key of the first row in a range.
    pub(crate) fn first<R: Row>(&mut self, (from, below): (&[u8], &[u8])) -> Result<Option<Key>, ViewError>
    where
        Self: HasTable<R>,
    {
        let (view, table) = self.table();
        table.first(view, from, below)
    }

    /// Returns the current parameters.
    pub(crate) fn parameters(&mut self) -> Result<Parameters, ViewError> {
        Ok(*self.get_required::<Parameters>(&keys::single(Parameters::SPACE))?)
    }
}

/// The key of a changed row, with its bytes after and before the block.
type Change = (Key, Option<Vec<u8>>, Option<Vec<u8>>);

/// A cached row with its original bytes.
struct Slot<R> {
    now: Option<R>,
    /// The row's bytes before the block, used to omit writes that change nothing.
    stored: Option<Vec<u8>>,
    changed: bool,
}

/// The cached rows of one type.
pub(crate) struct Table<R> {
    /// The slot index of each key. The undo log stores indices, so a rollback needs no lookup.
    indices: BTreeMap<Key, usize>,
    slots: Vec<Slot<R>>,
    undo: Vec<(usize, Option<R>)>,
}

impl<R> Default for Table<R> {
    fn default() -> Self {
        Self { indices: BTreeMap::new(), slots: Vec::new(), undo: Vec::new() }
    }
}

impl<R: Row> Table<R> {
    /// Returns the current value of a row.
    pub(crate) fn get(&mut self, view: &dyn View, key: &[u8]) -> Result<Option<&R>, ViewError> {
        let index = self.slot_index(view, key)?;
        Ok(self.slots.get(index).and_then(|slot| slot.now.as_ref()))
    }

    /// Writes or deletes a row.
    pub(crate) fn put(&mut self, view: &dyn View, key: &[u8], row: Option<R>) -> Result<(), ViewError> {
        let index = self.slot_index(view, key)?;
        if let Some(slot) = self.slots.get_mut(index) {
            slot.changed = true;
            self.undo.push((index, std::mem::replace(&mut slot.now, row)));
        }
        Ok(())
    }

    /// Returns the first key in a range, taking buffered changes into account.
    pub(crate) fn first(
        &mut self,
        view: &dyn View,
        from: &[u8],
        below: &[u8],
    ) -> Result<Option<Key>, ViewError> {
        // `BTreeMap::range` panics on a reversed range.
        if from >= below {
            return Ok(None);
        }
        let mut from = from.to_vec();
        let is_there = |index: &usize| self.slots.get(*index).is_some_and(|slot| slot.now.is_some());
        // The cache is searched once, outside the loop, so that skipping deleted rows stays linear.
        let mut known = self.indices.range(from.clone()..below.to_vec());
        let added = known.find(|(_, index)| is_there(index)).map(|(key, _)| key.clone());
        loop {
            match view.first(&from, below)? {
                Some((stored, value)) if added.as_ref().is_none_or(|added| stored <= *added) => {
                    if self.load(&stored, value)?.is_some_and(|slot| slot.now.is_some()) {
                        return Ok(Some(stored));
                    }
                    // This block deleted the row, so the scan continues after it.
                    from = keys::successor(&stored);
                }
                _ => return Ok(added),
            }
        }
    }

    /// Sets the savepoint for [`Self::roll_back`].
    pub(crate) fn begin(&mut self) {
        self.undo.clear();
    }

    /// Undoes all changes since [`Self::begin`].
    pub(crate) fn roll_back(&mut self) {
        while let Some((index, before)) = self.undo.pop() {
            if let Some(slot) = self.slots.get_mut(index) {
                slot.now = before;
            }
        }
    }

    fn compact(&mut self) -> usize {
        let mut old = std::mem::take(self);
        for (key, index) in old.indices {
            if let Some(row) = old.slots.get_mut(index).and_then(|slot| slot.now.take()) {
                self.indices.insert(key, self.slots.len());
                self.slots.push(Slot { now: Some(row), stored: None, changed: true });
            }
        }
        self.slots.len()
    }

    /// Appends the rows whose bytes have changed, sorted by key.
    fn writes(mut self, out: &mut Vec<Change>) {
        for (key, index) in self.indices {
            let Some(slot) = self.slots.get_mut(index).filter(|slot| slot.changed) else { continue };
            let bytes = slot.now.as_ref().map(encode_canonical);
            let is_readable = |bytes: &Vec<u8>| decode::<R>(&key, bytes).is_ok();
            debug_assert!(
                bytes.as_ref().is_none_or(is_readable),
                "the written {} cannot be decoded",
                R::NAME
            );
            if bytes != slot.stored {
                out.push((key, bytes, slot.stored.take()));
            }
        }
    }

    /// Returns by how many rows the changes so far have grown a subtree.
    pub(crate) fn growth(&self, subtree: &[u8]) -> i64 {
        let rows = self.indices.range(subtree.to_vec()..).take_while(|(key, _)| key.starts_with(subtree));
        let slots = rows.filter_map(|(_, index)| self.slots.get(*index));
        slots.map(|slot| i64::from(slot.now.is_some()).saturating_sub(slot.stored.is_some().into())).sum()
    }

    /// Takes over a row that the caller has read from the view. Returns whether the block has left the row as it was.
    pub(crate) fn load_unchanged(&mut self, key: &[u8], stored: Vec<u8>) -> Result<bool, ViewError> {
        Ok(self.load(key, stored)?.is_some_and(|slot| slot.now.as_ref().map(encode_canonical) == slot.stored))
    }

    fn load(&mut self, key: &[u8], stored: Vec<u8>) -> Result<Option<&Slot<R>>, ViewError> {
        let index = match self.indices.get(key) {
            Some(index) => *index,
            None => self.insert(key, Some(stored))?,
        };
        Ok(self.slots.get(index))
    }

    /// Returns the slot index of a key, and loads the row on first access.
    fn slot_index(&mut self, view: &dyn View, key: &[u8]) -> Result<usize, ViewError> {
        if let Some(index) = self.indices.get(key) {
            return Ok(*index);
        }
        self.insert(key, view.get(key)?)
    }

    fn insert(&mut self, key: &[u8], stored: Option<Vec<u8>>) -> Result<usize, ViewError> {
        let now = stored.as_deref().map(|bytes| decode(key, bytes)).transpose()?;
        let index = self.slots.len();
        self.slots.push(Slot { now, stored, changed: false });
        self.indices.insert(key.to_vec(), index);
        Ok(index)
    }
}
