//! Writes a block's changes to the state, and deletes the versions that the block made stale.
//!
//! - `rows` contains the current values, each with the height since which it stands.
//! - `replaced` contains the value that each retained block replaced, or a mark that the row did not exist.
//! - `keys` orders the plain keys. A block writes to it only when it creates or deletes a row.
//! - `stale` lists for each block the entries that only lower heights need.
//!
//! `rows` and `replaced` are keyed by space and hashed key, so scans find rows in the order of the tree. The
//! executor hands over hashes and replaced values, so a commit neither hashes nor reads a row.

use cybermesh_executor::applied::Applied;
use cybermesh_executor::view::{Row, space_of};
use cybermesh_proto::Height;

use super::{KEYS, NODES, REPLACED, ROWS, STALE, StateReader, keys};
use crate::bytes::{Reader, put_bytes, put_varint};
use crate::db::Batch;
use crate::error::StateError;
use crate::family::Family;

/// One row of the stale list has at most 1,024 entries, which bounds a single read during pruning.
const STALE_PART: usize = 1024;

/// The kinds of entries in a stale list: a tree node, a key of `rows`, and the plain key of a deleted row.
const STALE_NODE: u64 = 0;
const STALE_VALUE: u64 = 1;
const STALE_KEY: u64 = 2;

/// A value of `rows` or `replaced`.
pub(crate) struct Version<'a> {
    /// The height that wrote the value (`rows`) or replaced it (`replaced`).
    pub(crate) height: Height,
    pub(crate) key: &'a [u8],
    pub(crate) value: &'a [u8],
}

impl<'a> Version<'a> {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(12 + self.key.len() + self.value.len());
        put_varint(&mut bytes, self.height.get());
        put_bytes(&mut bytes, self.key);
        bytes.extend_from_slice(self.value);
        bytes
    }

    /// Decodes the value that `family` stores under `name`.
    pub(super) fn decode(family: &Family, name: &[u8], bytes: &'a [u8]) -> Result<Self, StateError> {
        let mut reader = Reader::new(bytes);
        match (reader.varint(), reader.bytes()) {
            (Some(height), Some(key)) => Ok(Self { height: Height::new(height), key, value: reader.rest() }),
            _ => Err(family.damaged(name, "invalid version of a row")),
        }
    }
}

/// Writes the changed rows, the values that they replace, the new tree nodes and the stale list.
pub(super) fn put(batch: &mut Batch<'_>, applied: &Applied) {
    let Applied { writes, replaced, tree, .. } = applied;
    let height = tree.height;
    let mut stale: Vec<_> = tree.stale_nodes.iter().map(|node| (STALE_NODE, node.as_slice())).collect();
    let mut changes = Vec::with_capacity(writes.len());
    for (((key, new), old), hash) in writes.iter().zip(replaced).zip(&tree.key_hashes) {
        if new.is_none() {
            batch.delete(&KEYS, &keys::live(key));
            batch.put(&KEYS, &keys::deleted(key), &height.get().to_be_bytes());
            stale.push((STALE_KEY, key));
        } else if old.is_none() {
            batch.put(&KEYS, &keys::live(key), &[]);
        }
        changes.push((keys::row(space_of(key), hash), key, new, old));
    }
    // The memtable inserts sorted keys faster.
    changes.sort_unstable();
    for (row, key, new, _) in &changes {
        match new {
            Some(value) => batch.put(&ROWS, row, &Version { height, key, value }.encode()),
            None => batch.delete(&ROWS, row),
        }
    }
    for (row, key, _, old) in &changes {
        let version = old.as_ref().map(|value| Version { height, key, value }.encode());
        batch.put(&REPLACED, &keys::replaced(row, height), &version.unwrap_or_default());
        stale.push((STALE_VALUE, row));
    }
    put_nodes(batch, &tree.nodes);
    for (part, entries) in (0..).zip(stale.chunks(STALE_PART)) {
        let mut list = Vec::new();
        for (kind, bytes) in entries {
            put_varint(&mut list, *kind);
            put_bytes(&mut list, bytes);
        }
        batch.put(&STALE, &keys::stale(height, part), &list);
    }
}

pub(super) fn put_nodes(batch: &mut Batch<'_>, nodes: &[Row]) {
    for (name, node) in nodes {
        batch.put(&NODES, &keys::key(&[name]), node);
    }
}

impl StateReader {
    /// Returns the keys in `rows` that the block at `height` wrote. The state before the block must be retained.
    pub(super) fn written_rows(&self, height: Height) -> Result<Vec<Vec<u8>>, StateError> {
        let mut rows = Vec::new();
        for part in 0..u32::MAX {
            let name = keys::stale(height, part);
            let Some(list) = self.db.get(&STALE, &name)? else { break };
            let mut reader = Reader::new(&list);
            while !reader.is_empty() {
                match reader.varint().zip(reader.bytes()) {
                    Some((STALE_VALUE, row)) => rows.push(row.to_vec()),
                    Some((STALE_NODE | STALE_KEY, _)) => {}
                    _ => return Err(STALE.damaged(&name, "invalid stale list")),
                }
            }
        }
        Ok(rows)
    }

    /// Deletes the entries that one row of `stale` lists. The row's height must be at most the floor, and no
    /// commit may come between this call and the write of the batch. Returns the keys of the tree nodes, which
    /// the cache must drop after the write.
    pub(super) fn delete_stale(
        &self,
        batch: &mut Batch<'_>,
        name: &[u8],
        list: &[u8],
    ) -> Result<Vec<Vec<u8>>, StateError> {
        let damaged = || STALE.damaged(name, "invalid stale list");
        let height = name.get(1..9).ok_or_else(damaged)?;
        let mut nodes = Vec::new();
        let mut reader = Reader::new(list);
        while !reader.is_empty() {
            match reader.varint().zip(reader.bytes()) {
                Some((STALE_NODE, node)) => {
                    batch.delete(&NODES, &keys::key(&[node]));
                    nodes.push(node.to_vec());
                }
                Some((STALE_VALUE, row)) => {
                    batch.delete(&REPLACED, &[row, height].concat());
                }
                Some((STALE_KEY, key)) => {
                    // The entry stays if a later block deleted the row again.
                    let entry = keys::deleted(key);
                    if self.db.get(&KEYS, &entry)?.as_deref() == Some(height) {
                        batch.delete(&KEYS, &entry);
                    }
                }
                _ => return Err(damaged()),
            }
        }
        Ok(nodes)
    }
}
