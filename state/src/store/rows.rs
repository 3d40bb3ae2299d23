//! Reads of current state rows, historical rows and tree nodes.
//!
//! The value of a row at a past height is the value that the first later block replaced. If no later block
//! changed the row, the current value stands. See [`super::versions`] for the column families.
//!
//! Reads need no lock against commits. A read looks at `rows` before `replaced`, so it finds the replaced
//! value of every change that it has seen. A read checks the floor last, so it notices pruning.

use cybermesh_executor::tree::{self, RangeQuery, TreeStore};
use cybermesh_executor::view::{HashedRow, Row, Scan, View, ViewError, space_of};
use cybermesh_proto::state_proof::{StateProof, key_hash};
use cybermesh_proto::state_range::StateRange;
use cybermesh_proto::{Digest, Height};

use super::versions::Version;
use super::{KEYS, NODES, REPLACED, ROWS, StateReader, StateStore, keys};
use crate::db::{Db, RowCursor};
use crate::error::{StateError, ensure_equal};
use crate::family::Family;

/// A view of the current rows of a database.
pub(super) struct Current<'a>(pub(super) &'a Db);

/// A view of the state after the block at one height.
pub struct AtHeight<'a> {
    reader: &'a StateReader,
    height: Height,
}

impl StateReader {
    /// Returns a view of the state after `height`, which must be retained.
    pub fn at(&self, height: Height) -> Result<AtHeight<'_>, StateError> {
        self.check_retained(height)?;
        Ok(AtHeight { reader: self, height })
    }

    /// Returns a row and its proof at `height`, after checking the proof against the decision's state root.
    pub fn proof(&self, height: Height, key: &[u8]) -> Result<StateProof, StateError> {
        self.check_retained(height)?;
        let proof = tree::prove(self, height, key).map_err(|cause| self.or_pruned(height, cause.into()))?;
        let root = proof.root().map_err(|refusal| StateError::Tree(refusal.to_string()))?;
        let decided = self.state_root(height).map_err(|cause| self.or_pruned(height, cause))?;
        ensure_equal("root of a proof", &decided, &root)?;
        Ok(proof)
    }

    /// Returns the rows of a range with their proof, which leads to the decision's state root.
    pub fn range(&self, query: &RangeQuery) -> Result<(StateRange, Vec<Row>), StateError> {
        let height = query.height;
        let read = || {
            let view = self.at(height)?;
            ensure_equal("root of the tree", &self.state_root(height)?, &tree::root(self, height)?)?;
            Ok(tree::prove_range(self, &view, query)?)
        };
        read().map_err(|cause| self.or_pruned(height, cause))
    }

    /// Replaces `cause` with [`StateError::Pruned`] if `height` was pruned during the read.
    pub(super) fn or_pruned(&self, height: Height, cause: StateError) -> StateError {
        self.check_retained(height).err().unwrap_or(cause)
    }

    /// Compares current rows with the tree of the newest height.
    pub fn verify_rows(&self, wanted: &[&[u8]]) -> Result<(), StateError> {
        let height = self.newest().height;
        for key in wanted {
            let proven = self.proof(height, key)?.value;
            let flat = Current(&self.db).row(key)?.map(|(_, value)| value);
            ensure_equal(
                "a row and its leaf in the tree",
                &proven.as_ref().map(|value| value.as_slice()),
                &flat.as_deref(),
            )?;
        }
        Ok(())
    }

    /// Returns the value of a row after the block at `height`.
    fn row_at(&self, key: &[u8], height: Height) -> Result<Option<Vec<u8>>, StateError> {
        let current = match Current(&self.db).row(key)? {
            Some((since, value)) if since <= height => return Ok(Some(value)),
            other => other,
        };
        let row = keys::row(space_of(key), &key_hash(key));
        let replaced =
            self.db.first(&REPLACED, &keys::replaced(&row, height.next()), &keys::row_end(&row))?;
        self.check_retained(height)?;
        match replaced {
            Some((name, bytes)) => Ok(replaced_row(&name, &bytes)?.map(|row| row.value)),
            None if current.is_none() => Ok(None),
            None => Err(REPLACED.damaged(&row, "missing row")),
        }
    }
}

impl<'a> Current<'a> {
    /// Returns the height since which a row stands, and its value.
    fn row(&self, key: &[u8]) -> Result<Option<(Height, Vec<u8>)>, StateError> {
        self.row_named(&keys::row(space_of(key), &key_hash(key)))
    }

    fn row_named(&self, name: &[u8]) -> Result<Option<(Height, Vec<u8>)>, StateError> {
        self.0.get_with(&ROWS, name, |bytes| {
            let Version { height, value, .. } = Version::decode(&ROWS, name, bytes)?;
            Ok((height, value.to_vec()))
        })
    }

    fn rows(&self, space: u8, from: &Digest, to: &Digest) -> Result<Scan<'a>, ViewError> {
        let mut rows = cursor(self.0, &ROWS, space, from, to)?;
        Ok(scan_of(move || take_row(&mut rows)))
    }
}

/// Opens a cursor over the entries of one space with `from <= hash <= to`.
fn cursor<'a>(
    db: &'a Db,
    family: &Family,
    space: u8,
    from: &Digest,
    to: &Digest,
) -> Result<RowCursor<'a>, StateError> {
    db.cursor(family, &keys::row(space, from), &keys::row_end(&keys::row(space, to)), true)
}

fn scan_of<'a>(mut next: impl FnMut() -> Result<Option<HashedRow>, StateError> + 'a) -> Scan<'a> {
    Box::new(std::iter::from_fn(move || next().map_err(ViewError::from).transpose()))
}

fn hashed_row(family: &Family, name: &[u8], bytes: &[u8]) -> Result<HashedRow, StateError> {
    let hash = name.get(2..keys::ROW_BYTES).and_then(Digest::from_slice);
    let hash = hash.ok_or_else(|| family.damaged(name, "invalid key"))?;
    let Version { key, value, .. } = Version::decode(family, name, bytes)?;
    Ok(HashedRow { hash, key: key.to_vec(), value: value.to_vec() })
}

/// Decodes an entry of `replaced`. An empty entry says that the row did not exist.
fn replaced_row(name: &[u8], bytes: &[u8]) -> Result<Option<HashedRow>, StateError> {
    if bytes.is_empty() { Ok(None) } else { hashed_row(&REPLACED, name, bytes).map(Some) }
}

/// Returns the row under a cursor of `rows`, and advances the cursor.
fn take_row(rows: &mut RowCursor<'_>) -> Result<Option<HashedRow>, StateError> {
    let Some((name, bytes)) = rows.row()? else { return Ok(None) };
    let row = hashed_row(&ROWS, name, bytes)?;
    rows.advance();
    Ok(Some(row))
}

/// Merges cursors of `rows` and `replaced`, and returns the next row that existed at `height`.
fn take_row_at(
    rows: &mut RowCursor<'_>,
    replaced: &mut RowCursor<'_>,
    height: Height,
) -> Result<Option<HashedRow>, StateError> {
    while let Some((name, bytes)) = replaced.row()? {
        let changed = name.get(..keys::ROW_BYTES).unwrap_or(name);
        if rows.row()?.is_some_and(|(current, _)| current < changed) {
            break;
        }
        let first_later = keys::replaced(changed, height.next());
        if name < first_later.as_slice() {
            replaced.advance_to(&first_later);
            continue;
        }
        let row = replaced_row(name, bytes)?;
        let end = keys::row_end(changed);
        rows.advance_to(&end);
        replaced.advance_to(&end);
        if row.is_some() {
            return Ok(row);
        }
    }
    take_row(rows)
}

/// Returns the first row of `view` among the keys with `from <= key < below` in one section of `keys`.
fn first_in(
    db: &Db,
    view: &dyn View,
    section: fn(&[u8]) -> Vec<u8>,
    from: &[u8],
    below: &[u8],
) -> Result<Option<Row>, ViewError> {
    let mut entries = db.cursor(&KEYS, &section(from), &section(below), true)?;
    while let Some((entry, _)) = entries.row()? {
        let key = entry.get(2..).unwrap_or_default();
        if let Some(value) = view.get(key)? {
            return Ok(Some((key.to_vec(), value)));
        }
        entries.advance();
    }
    Ok(None)
}

impl View for Current<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, ViewError> {
        Ok(self.row(key)?.map(|(_, value)| value))
    }

    fn first(&self, from: &[u8], below: &[u8]) -> Result<Option<Row>, ViewError> {
        first_in(self.0, self, keys::live, from, below)
    }

    fn scan(&self, space: u8, from: &Digest, to: &Digest) -> Result<Scan<'_>, ViewError> {
        self.rows(space, from, to)
    }
}

/// Reads the state after the newest block.
impl View for StateReader {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, ViewError> {
        Current(&self.db).get(key)
    }

    fn first(&self, from: &[u8], below: &[u8]) -> Result<Option<Row>, ViewError> {
        Current(&self.db).first(from, below)
    }

    fn scan(&self, space: u8, from: &Digest, to: &Digest) -> Result<Scan<'_>, ViewError> {
        Current(&self.db).rows(space, from, to)
    }
}

/// Reads the state after the newest block, through the cache of rows.
impl View for StateStore {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, ViewError> {
        let StateReader { db, rows, .. } = &self.reader;
        db.check_not_poisoned()?;
        let hash = key_hash(key);
        let read = || Ok(Current(db).row_named(&keys::row(space_of(key), &hash))?.map(|(_, value)| value));
        Ok(rows.get_or_read(hash, read)?)
    }

    fn first(&self, from: &[u8], below: &[u8]) -> Result<Option<Row>, ViewError> {
        first_in(&self.reader.db, self, keys::live, from, below)
    }

    fn scan(&self, space: u8, from: &Digest, to: &Digest) -> Result<Scan<'_>, ViewError> {
        self.reader.scan(space, from, to)
    }
}

impl TreeStore for StateStore {
    fn node(&self, key: &[u8]) -> Result<Option<Vec<u8>>, ViewError> {
        self.reader.node(key)
    }

    fn value(&self, key: &[u8], at: Height) -> Result<Option<Vec<u8>>, ViewError> {
        self.reader.value(key, at)
    }
}

impl View for AtHeight<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, ViewError> {
        self.reader.value(key, self.height)
    }

    fn first(&self, from: &[u8], below: &[u8]) -> Result<Option<Row>, ViewError> {
        // A commit moves keys only from the live section to the deleted one, so this order misses none.
        let live = first_in(&self.reader.db, self, keys::live, from, below)?;
        let below = live.as_ref().map_or(below, |(key, _)| key);
        let deleted = first_in(&self.reader.db, self, keys::deleted, from, below)?;
        self.reader.check_retained(self.height)?;
        Ok(deleted.or(live))
    }

    fn scan(&self, space: u8, from: &Digest, to: &Digest) -> Result<Scan<'_>, ViewError> {
        let mut rows = cursor(&self.reader.db, &ROWS, space, from, to)?;
        let mut replaced = cursor(&self.reader.db, &REPLACED, space, from, to)?;
        // An open cursor does not see later deletions.
        self.reader.check_retained(self.height)?;
        Ok(scan_of(move || take_row_at(&mut rows, &mut replaced, self.height)))
    }
}

impl TreeStore for StateReader {
    fn node(&self, key: &[u8]) -> Result<Option<Vec<u8>>, ViewError> {
        self.db.check_not_poisoned()?;
        if let Some(node) = self.nodes.get(key) {
            return Ok(Some(node));
        }
        let found = self.db.get(&NODES, &keys::key(&[key]))?;
        self.nodes.insert(found.iter().map(|node| (key, node.as_slice())));
        Ok(found)
    }

    fn value(&self, key: &[u8], at: Height) -> Result<Option<Vec<u8>>, ViewError> {
        self.check_retained(at)?;
        Ok(self.row_at(key, at)?)
    }
}
