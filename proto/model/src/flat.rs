//! Encodes a list of small records as one byte string.
//!
//! The row of a busy subject has over a hundred such records, and every block decodes and encodes that row. As CBOR
//! arrays, they would cost more than the subject's findings.

use cybermesh_proto::wire::Blob;
use serde::de::Error as _;
use serde::{Deserialize as _, Deserializer, Serializer};
use smallvec::SmallVec;

/// The size of a list. The 64 contributors of a subject take at most 6,272 bytes.
const LIST_BYTES_MAX: usize = 8 * 1024;
/// Every record contains a hash, so this size bounds the number of records in a list.
const RECORD_BYTES_MIN: usize = 32;

/// A list that usually has one element, and then needs no allocation.
pub type Few<T> = SmallVec<[T; 1]>;

/// The encoding of a list.
pub(crate) type Buffer = SmallVec<[u8; 4096]>;

/// A record of a flat list.
pub(crate) trait Flat: Sized {
    /// Appends the record.
    fn write(&self, out: &mut Buffer);

    /// Takes one record from the front of `rest`.
    fn read(rest: &mut &[u8]) -> Option<Self>;
}

/// Takes `N` bytes from the front of `rest`.
pub(crate) fn take<const N: usize>(rest: &mut &[u8]) -> Option<[u8; N]> {
    let (head, tail) = rest.split_first_chunk()?;
    *rest = tail;
    Some(*head)
}

pub(crate) fn serialize<T: Flat, S: Serializer>(list: &Few<T>, serializer: S) -> Result<S::Ok, S::Error> {
    let mut bytes = Buffer::new();
    for record in list {
        record.write(&mut bytes);
    }
    serializer.serialize_bytes(&bytes)
}

pub(crate) fn deserialize<'de, T: Flat, D: Deserializer<'de>>(deserializer: D) -> Result<Few<T>, D::Error> {
    let bytes = Blob::<LIST_BYTES_MAX>::deserialize(deserializer)?;
    let mut rest = bytes.as_slice();
    let mut list = Few::with_capacity(rest.len() / RECORD_BYTES_MIN);
    while !rest.is_empty() {
        list.push(T::read(&mut rest).ok_or_else(|| D::Error::custom("invalid record in a flat list"))?);
    }
    Ok(list)
}
