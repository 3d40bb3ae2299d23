//! Applies heights to a store and compares the store with a model.

use std::collections::BTreeMap;

use cybermesh_proto::state_proof::key_hash;
use cybermesh_proto::{Digest, Height};
use thiserror::Error;

use super::SuiteStore;
use crate::tree::{RangeQuery, TreeUpdate, check_nodes, genesis, next_version, prove, prove_range, root};
use crate::view::{LAST_HASH, Row, View, ViewError, Writes, next_hash, scan_all};

/// A failure of the store under test.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum SuiteError {
    /// The store returned a wrong result.
    #[error("{0}")]
    Wrong(String),
    /// The store returned an unexpected error.
    #[error(transparent)]
    Failed(#[from] ViewError),
}

pub(super) fn ensure(condition: bool, what: impl FnOnce() -> String) -> Result<(), SuiteError> {
    if condition { Ok(()) } else { Err(SuiteError::Wrong(what())) }
}

/// Returns the error in `answer`, or fails if the operation succeeded.
pub(super) fn expect_error<T>(answer: Result<T, ViewError>, what: &str) -> Result<ViewError, SuiteError> {
    match answer {
        Ok(_) => Err(SuiteError::Wrong(format!("the store wrongly accepted {what}"))),
        Err(error) => Ok(error),
    }
}

pub(super) type Rows = BTreeMap<Vec<u8>, Vec<u8>>;

/// A store with its expected content.
pub(super) struct Harness<S> {
    pub store: S,
    /// The expected rows and root of each height.
    pub heights: Vec<(Rows, Digest)>,
}

impl<S: SuiteStore> Harness<S> {
    /// Creates a store with these rows at height 0.
    pub(super) fn begin(rows: &[(&str, &str)]) -> Result<Self, SuiteError> {
        let mut harness = Self { store: S::open()?, heights: Vec::new() };
        let changes: Vec<_> = rows.iter().map(|(key, value)| (*key, Some(*value))).collect();
        harness.step(&changes)?;
        Ok(harness)
    }

    pub(super) fn newest(&self) -> Height {
        Height::new(u64::try_from(self.heights.len()).unwrap_or_default().saturating_sub(1))
    }

    pub(super) fn root(&self) -> Digest {
        self.heights.last().map_or(Digest::ZERO, |(_, root)| *root)
    }

    /// Builds the next height without applying it. Writes that change nothing are omitted.
    pub(super) fn next(&self, changes: &[(&str, Option<&str>)]) -> Result<(Writes, TreeUpdate), SuiteError> {
        let rows = self.heights.last().map(|(rows, _)| rows.clone()).unwrap_or_default();
        let mut wanted = BTreeMap::new();
        for (key, value) in changes {
            wanted.insert(key.as_bytes().to_vec(), value.map(|value| value.as_bytes().to_vec()));
        }
        wanted.retain(|key, value| rows.get(key) != value.as_ref());
        let writes: Writes = wanted.into_iter().collect();
        let update = if self.heights.is_empty() {
            genesis(&writes)?
        } else {
            next_version(self.store.tree(), self.newest().next(), &self.root(), &writes)?
        };
        Ok((writes, update))
    }

    /// Applies the next height.
    pub(super) fn step(&mut self, changes: &[(&str, Option<&str>)]) -> Result<(), SuiteError> {
        let (writes, update) = self.next(changes)?;
        self.store.apply(update.height, &writes, &update)?;
        let mut rows = self.heights.last().map(|(rows, _)| rows.clone()).unwrap_or_default();
        for (key, value) in writes {
            match value {
                Some(value) => rows.insert(key, value),
                None => rows.remove(&key),
            };
        }
        self.heights.push((rows, update.root));
        Ok(())
    }

    /// Verifies the rows, order, root and proofs of every height from `lowest`.
    pub(super) fn verify_from(&self, lowest: u64) -> Result<(), SuiteError> {
        let keys: Vec<_> = self.heights.iter().flat_map(|(rows, _)| rows.keys().cloned()).collect();
        for (height, (rows, expected)) in (0..).zip(&self.heights) {
            if height >= lowest {
                self.verify_height(Height::new(height), rows, expected, &keys)?;
            }
        }
        let Some((rows, _)) = self.heights.last() else { return Ok(()) };
        verify_rows(self.store.view()?.as_ref(), rows, &keys, "the newest view")
    }

    fn verify_height(
        &self,
        height: Height,
        rows: &Rows,
        expected: &Digest,
        keys: &[Vec<u8>],
    ) -> Result<(), SuiteError> {
        let found = root(self.store.tree(), height)?;
        ensure(found == *expected, || format!("root {found} of {height}, not {expected}"))?;
        verify_rows(self.store.view_at(height)?.as_ref(), rows, keys, &format!("the view at {height}"))?;
        for key in keys.iter().map(Vec::as_slice).chain([b"never written".as_slice()]) {
            let proof = prove(self.store.tree(), height, key)?;
            let value = proof.value.as_ref().map(|value| value.as_slice().to_vec());
            ensure(value.as_ref() == rows.get(key), || {
                format!("the proof of {key:x?} at {height} has {value:x?}")
            })?;
            let proven = proof.root().map_err(|refusal| SuiteError::Wrong(refusal.to_string()))?;
            ensure(proven == *expected, || format!("the proof of {key:x?} at {height} ends in {proven}"))?;
        }
        self.verify_ranges(height, rows)
    }

    /// Verifies that consecutive ranges yield each row of a height once.
    fn verify_ranges(&self, height: Height, rows: &Rows) -> Result<(), SuiteError> {
        let view = self.store.view_at(height)?;
        let mut found = Vec::new();
        let mut next = Some(Digest::ZERO);
        while let Some(from) = next {
            let query = RangeQuery { height, from, to: LAST_HASH, rows_max: 15, bytes_max: usize::MAX };
            let (range, part) = prove_range(self.store.tree(), view.as_ref(), &query)?;
            check_nodes(self.store.tree(), &range)?;
            found.extend(part);
            next = next_hash(&range.to);
        }
        ensure(found == in_hash_order(rows), || format!("the ranges of {height} have {found:x?}"))
    }
}

fn in_hash_order(rows: &Rows) -> Vec<Row> {
    let mut rows: Vec<_> = rows.clone().into_iter().collect();
    rows.sort_by_cached_key(|(key, _)| key_hash(key));
    rows
}

/// Verifies the rows by point lookups, in the order of their hashes, and in the order of their keys.
fn verify_rows(view: &dyn View, rows: &Rows, keys: &[Vec<u8>], name: &str) -> Result<(), SuiteError> {
    for key in keys {
        let found = view.get(key)?;
        ensure(found.as_ref() == rows.get(key), || format!("{name}: {key:x?} has {found:x?}"))?;
    }
    let scanned = scan_all(view, &Digest::ZERO, &LAST_HASH)?.map(|row| row.map(|row| (row.key, row.value)));
    let scanned: Vec<_> = scanned.collect::<Result<_, _>>()?;
    ensure(scanned == in_hash_order(rows), || format!("{name}: the scan has {scanned:x?}"))?;
    let mut from = Vec::new();
    for (key, value) in rows {
        let found = view.first(&from, &[0xff; 8])?;
        let is_next = found.as_ref().is_some_and(|(k, v)| k == key && v == value);
        ensure(is_next, || format!("{name}: first from {from:x?} is {found:x?}, not {key:x?}"))?;
        from.clone_from(key);
        from.push(0);
    }
    let rest = view.first(&from, &[0xff; 8])?;
    ensure(rest.is_none(), || format!("{name}: {rest:x?} behind the last row"))
}
