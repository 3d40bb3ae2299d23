//! The storage keys of tree nodes.
//!
//! A key is `version (8 bytes, big-endian) ‖ nibble count (1 byte) ‖ nibbles`. Nibbles are packed high first
//! and padded with 0. The nodes of one version are adjacent, and the root sorts first.

use cybermesh_proto::{Digest, Height};

/// Encodes the key of the node at a path.
pub(super) fn encode(version: u64, nibbles: impl Iterator<Item = u8>) -> Vec<u8> {
    let mut path = Vec::with_capacity(32);
    let mut count = 0_u8;
    for nibble in nibbles {
        match path.last_mut() {
            Some(last) if count % 2 == 1 => *last |= nibble,
            _ => path.push(nibble << 4),
        }
        // A path has at most the 64 nibbles of a digest.
        count = count.saturating_add(1);
    }
    [version.to_be_bytes().as_slice(), &[count], &path].concat()
}

/// Returns the key of a height's root node.
pub(super) fn root(height: Height) -> Vec<u8> {
    encode(height.get(), std::iter::empty())
}

/// The nibbles of a hashed key, from the root on.
pub(super) fn nibbles(key: &Digest) -> impl Iterator<Item = u8> + '_ {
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
