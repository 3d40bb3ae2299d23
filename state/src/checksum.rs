//! The checksum that every row carries, so that a value changed outside this code is found when it is read.
//!
//! ```text
//!   value ‖ XXH3 of the value, seeded with that of the key, seeded with that of the family: 8 bytes, big endian
//! ```
//!
//! RocksDB checks its blocks; this checks rows: a row moved to another key or family, or written by a stray tool,
//! has sound blocks and another checksum. It is no protection against somebody who computes it anew; roots are.

use twox_hash::XxHash3_64;

/// 8 bytes: a chance of one in 2^64 that a changed row passes.
pub(crate) const CHECKSUM_BYTES: usize = 8;

fn compute(family: &'static str, key: &[u8], value: &[u8]) -> [u8; CHECKSUM_BYTES] {
    let parts = [family.as_bytes(), key, value];
    parts.iter().fold(0, |seed, part| XxHash3_64::oneshot_with_seed(seed, part)).to_be_bytes()
}

/// The value as it is stored, in place of what `sealed` held.
pub(crate) fn append_into(stored: &mut Vec<u8>, family: &'static str, key: &[u8], value: &[u8]) {
    stored.clear();
    stored.extend_from_slice(value);
    stored.extend_from_slice(&compute(family, key, value));
}

/// The value as it is stored.
pub(crate) fn append(family: &'static str, key: &[u8], value: &[u8]) -> Vec<u8> {
    let mut stored = Vec::new();
    append_into(&mut stored, family, key, value);
    stored
}

/// The value as it was written, or `None` if it is another one.
pub(crate) fn verify<'a>(family: &'static str, key: &[u8], stored: &'a [u8]) -> Option<&'a [u8]> {
    let (value, found) = stored.split_at_checked(stored.len().checked_sub(CHECKSUM_BYTES)?)?;
    (compute(family, key, value) == found).then_some(value)
}

#[cfg(test)]
mod tests {
    use super::{append, verify};

    #[test]
    fn changed_key_family_or_value_fails_verification() {
        let stored = append("rows", b"key", b"value");
        assert_eq!(verify("rows", b"key", &stored), Some(b"value".as_slice()));
        assert_eq!(verify("row", b"skey", &stored), None);
        assert_eq!(verify("rows", b"kez", &stored), None);
        assert_eq!(verify("cases", b"key", &stored), None);
        // The border between key and value, moved by one byte.
        let moved = [b"y".as_slice(), &stored].concat();
        assert_eq!(verify("rows", b"ke", &moved), None);
        for at in 0..stored.len() {
            for bit in 0..8 {
                let mut changed = stored.clone();
                changed[at] ^= 1 << bit;
                assert_eq!(verify("rows", b"key", &changed), None, "byte {at}, bit {bit}");
            }
        }
    }
}
