//! A fast, non-cryptographic hash for packets and simulated signatures. A run computes millions of
//! hashes, and no behaviour searches for collisions.

/// Extends the hash `before` with `bytes`.
#[must_use]
pub fn fingerprint(before: u64, bytes: &[u8]) -> u64 {
    let mix = |fingerprint: u64, word: u64| {
        (fingerprint ^ word)
            .wrapping_mul(0x9e37_79b9_7f4a_7c15)
            .rotate_left(29)
    };
    bytes
        .chunks(8)
        .fold(mix(before, bytes.len() as u64), |fingerprint, chunk| {
            let mut word = [0; 8];
            word[..chunk.len()].copy_from_slice(chunk);
            mix(fingerprint, u64::from_le_bytes(word))
        })
}
