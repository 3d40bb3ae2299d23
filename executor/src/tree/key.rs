//! The storage keys of tree nodes.
//!
//! A key is `version (8 bytes, big-endian) ‖ nibble count (1 byte) ‖ nibbles`. Nibbles are packed high first
//! and padded with 0. The nodes of one version are adjacent, and the root sorts first.

use cybermesh_proto::{Digest, Height};

/// Encodes the key of the node at a path.
pub(super) fn encode(version: u64, mut nibbles: impl Iterator<Item = u8> + Clone) -> Vec<u8> {
    // The capacity fits a path of 14 nibbles. Longer paths are rare.
    let mut name = Vec::with_capacity(16);
    name.extend_from_slice(&version.to_be_bytes());
    // A path has at most the 64 nibbles of a digest.
    name.push(u8::try_from(nibbles.clone().count()).unwrap_or(u8::MAX));
    while let Some(high) = nibbles.next() {
        name.push((high << 4) | nibbles.next().unwrap_or(0));
    }
    name
}

/// Returns the first 16 bytes of a key as a number, which sorts much faster than the key.
pub(super) fn prefix(name: &[u8]) -> u128 {
    let mut prefix = [0; 16];
    prefix.iter_mut().zip(name).for_each(|(to, from)| *to = *from);
    u128::from_be_bytes(prefix)
}

/// Returns the key of a height's root node.
pub(super) fn root(height: Height) -> Vec<u8> {
    encode(height.get(), std::iter::empty())
}

/// The nibbles of a hashed key, from the root on.
pub(super) fn nibbles(key: &Digest) -> impl Iterator<Item = u8> + Clone + '_ {
    key.as_bytes().iter().flat_map(|byte| [byte >> 4, byte & 0x0f])
}

/// Returns the nibble of a hashed key at `depth`.
pub(super) fn nibble(key: &Digest, depth: usize) -> Option<u8> {
    let byte = key.as_bytes().get(depth / 2)?;
    Some(if depth.is_multiple_of(2) { byte >> 4 } else { byte & 0x0f })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_version_comes_first_then_the_length_then_the_path() {
        assert_eq!(encode(1, std::iter::empty()), [0, 0, 0, 0, 0, 0, 0, 1, 0]);
        assert_eq!(encode(0x0102, [0xa, 0xb, 0xc].into_iter()), [0, 0, 0, 0, 0, 0, 1, 2, 3, 0xab, 0xc0]);
    }

    #[test]
    fn no_two_paths_have_one_name() {
        // Without the length, `a` and `a0` would be the same bytes.
        assert_ne!(encode(1, [0xa].into_iter()), encode(1, [0xa, 0].into_iter()));
    }

    #[test]
    fn later_versions_sort_behind_earlier_ones() {
        assert!(encode(255, [0xf; 64].into_iter()) < encode(256, std::iter::empty()));
    }
}
