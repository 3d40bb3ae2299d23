//! The key layout of the state store. Every key starts with the layout version. Numbers are
//! big-endian, so byte order equals numeric order.

use cybermesh_proto::{Digest, Height};

/// The layout version, which is the first byte of every key.
pub(crate) const KEY_VERSION: u8 = 1;
/// The exclusive upper bound of all keys.
pub(crate) const END: &[u8] = &[KEY_VERSION + 1];
/// The inclusive lower bound of all keys.
pub(crate) const START: &[u8] = &[KEY_VERSION];

/// The keys of the singleton rows in the `marks` family.
pub(crate) const OWNER: &[u8] = &[KEY_VERSION, 0, b'o'];
pub(crate) const HEAD: &[u8] = &[KEY_VERSION, 0, b'h'];
pub(crate) const SYNCED_GENERATION: &[u8] = &[KEY_VERSION, 0, b'm'];
pub(crate) const CONSENSUS_CONTEXT: &[u8] = &[KEY_VERSION, 0, b'a'];
pub(crate) const INDEX_RUNS: &[u8] = &[KEY_VERSION, 0, b'r'];
pub(crate) const SNAPSHOT_HEIGHT: &[u8] = &[KEY_VERSION, 0, b's'];
pub(crate) const FLOOR_BLOCKS: &[u8] = &[KEY_VERSION, 0, b'b'];
pub(crate) const FLOOR_UNDO: &[u8] = &[KEY_VERSION, 0, b'u'];
pub(crate) const FLOOR_UNINDEXED: &[u8] = &[KEY_VERSION, 0, b'i'];
pub(crate) const FLOOR_JOURNAL: &[u8] = &[KEY_VERSION, 0, b'j'];
pub(crate) const FLOOR_DECISIONS: &[u8] = &[KEY_VERSION, 0, b'd'];

/// Concatenates the layout version and `parts`.
pub(crate) fn key(parts: &[&[u8]]) -> Vec<u8> {
    let mut key = Vec::with_capacity(1 + parts.iter().map(|part| part.len()).sum::<usize>());
    key.push(KEY_VERSION);
    for part in parts {
        key.extend_from_slice(part);
    }
    key
}

/// Returns the key for a height.
pub(crate) fn at(height: Height) -> Vec<u8> {
    number(height.get())
}

/// Returns the key for a numeric index.
pub(crate) fn number(number: u64) -> Vec<u8> {
    key(&[&number.to_be_bytes()])
}

/// Returns the key in `rows` of the state key with this subtree and hash.
pub(crate) fn row(subtree: &[u8], hash: &Digest) -> Vec<u8> {
    let mut name = Vec::with_capacity(1 + subtree.len() + hash.as_bytes().len());
    write_row(&mut name, subtree, hash);
    name
}

/// Works like [`row`], but reuses a buffer.
pub(crate) fn write_row(name: &mut Vec<u8>, subtree: &[u8], hash: &Digest) {
    name.clear();
    name.push(KEY_VERSION);
    name.extend_from_slice(subtree);
    name.extend_from_slice(hash.as_bytes());
}

/// Returns the key of the tile row that starts at hash index `first`.
pub(crate) fn tile(log: u8, level: u8, first: u64) -> Vec<u8> {
    key(&[&[log, level], &first.to_be_bytes()])
}

/// Decodes `first` from a key that [`tile`] has built.
pub(crate) fn first_in_tile(key: &[u8]) -> Option<u64> {
    let [_version, _log, _level, first @ ..] = key else {
        return None;
    };
    Some(u64::from_be_bytes(first.try_into().ok()?))
}

/// Returns the key prefix of an outbound partition.
pub(crate) fn partition(topic: u16, partition: u32) -> Vec<u8> {
    key(&[&topic.to_be_bytes(), &partition.to_be_bytes()])
}

/// Returns the smallest key above all keys that have the prefix `start`.
#[must_use]
pub fn prefix_end(start: &[u8]) -> Vec<u8> {
    let mut end = start.to_vec();
    // A byte of 0xff cannot be raised, so it is dropped, and the byte before it is raised.
    while let Some(last) = end.pop() {
        if last < 0xff {
            end.push(last + 1);
            break;
        }
    }
    end
}
