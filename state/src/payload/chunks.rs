//! Batches in pieces, so that one item can be read without the thousands beside it.
//!
//! A piece begins with an item, and its key ends with the place of that item. The first one has what stands before all items, too. One after
//! the other they are the batch as it travels.

use cybermesh_proto::agree::Item;
use cybermesh_proto::wire::{decode_canonical, ends, nth, part};

use super::BATCHES;
use crate::db::{Batch, Db};
use crate::error::StateError;

/// 16 KiB, and the rest of the last item: as much as RocksDB reads at once anyway.
const CHUNK_BYTES: usize = 16 * 1024;
/// The place of the items in a batch.
const ITEMS_FIELD: usize = 2;

fn key(body: &[u8], first: u32) -> Vec<u8> {
    [body, &first.to_be_bytes()].concat()
}

/// Keeps a batch.
pub(super) fn put(batch: &mut Batch<'_>, body: &[u8], bytes: &[u8]) {
    let mut begin = 0_usize;
    let mut first = 0;
    // The first piece says how long the whole is: so a lost one is missed.
    let length = u32::try_from(bytes.len()).unwrap_or(u32::MAX).to_be_bytes();
    let mut put_chunk = |first: u32, chunk: &[u8]| {
        let before = if first == 0 { length.as_slice() } else { &[] };
        batch.put(&BATCHES, &key(body, first), &[before, chunk].concat());
    };
    // What has no items stays whole; nobody asks for one of them.
    let items = ends(bytes, ITEMS_FIELD).unwrap_or_default();
    for (next, end) in (1..).zip(items) {
        if end.saturating_sub(begin) >= CHUNK_BYTES && end < bytes.len() {
            put_chunk(first, bytes.get(begin..end).unwrap_or_default());
            (begin, first) = (end, next);
        }
    }
    put_chunk(first, bytes.get(begin..).unwrap_or_default());
}

/// Takes a batch away piece by piece: a table full of deleted rows is compacted before its turn.
pub(super) fn remove(batch: &mut Batch<'_>, db: &Db, body: &[u8]) -> Result<(), StateError> {
    for row in db.scan(&BATCHES, body, &[body, &[u8::MAX; 5]].concat())? {
        batch.delete(&BATCHES, &row?.0);
    }
    Ok(())
}

/// The bytes of a batch.
pub(super) fn read(db: &Db, body: &[u8]) -> Result<Vec<u8>, StateError> {
    let (mut bytes, below) = (Vec::new(), [body, &[u8::MAX; 5]].concat());
    for row in db.scan(&BATCHES, body, &below)? {
        bytes.extend_from_slice(&row?.1);
    }
    let complete = bytes
        .split_first_chunk()
        .filter(|(length, rest)| u32::from_be_bytes(**length) as usize == rest.len());
    let damaged = || StateError::damaged(BATCHES.name, body, "a piece of the batch is missing");
    complete.map(|(_, rest)| rest.to_vec()).ok_or_else(damaged)
}

/// One item of a batch; none if it has no such item.
pub(super) fn item(db: &Db, body: &[u8], index: u32) -> Result<Option<Item>, StateError> {
    let found = match db.last(&BATCHES, body, &key(body, index.saturating_add(1)))? {
        Some((found, chunk)) => item_in_chunk(body, &found, &chunk, index).map(<[u8]>::to_vec),
        None => None,
    };
    let encoded = match found {
        Some(encoded) => Some(encoded),
        // Either there is none, or a piece is missing: whoever reads all of it finds out.
        None => part(&read(db, body)?, &[ITEMS_FIELD, index as usize]).map(<[u8]>::to_vec),
    };
    let damaged = |_| StateError::damaged(BATCHES.name, body, "an item is none");
    encoded.map(|encoded| decode_canonical(&encoded)).transpose().map_err(damaged)
}

/// The encoding of an item in the piece where it should be.
fn item_in_chunk<'a>(body: &[u8], found: &[u8], chunk: &'a [u8], index: u32) -> Option<&'a [u8]> {
    let first = u32::from_be_bytes(found.get(body.len()..)?.try_into().ok()?);
    match first {
        0 => part(chunk.get(4..)?, &[ITEMS_FIELD, index as usize]),
        _ => nth(chunk, index.checked_sub(first)? as usize),
    }
}
