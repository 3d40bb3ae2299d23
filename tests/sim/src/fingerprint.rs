//! A number that follows from all of some bytes. Cheap, since a run asks for millions of them; nobody in a run computes bytes that
//! come to the same one, so it tells packets apart and makes signatures.

/// The number of these bytes after what came before them.
#[must_use]
pub fn fingerprint(before: u64, bytes: &[u8]) -> u64 {
    let mix = |fingerprint: u64, word: u64| {
        (fingerprint ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29)
    };
    bytes.chunks(8).fold(mix(before, bytes.len() as u64), |fingerprint, chunk| {
        let mut word = [0; 8];
        word[..chunk.len()].copy_from_slice(chunk);
        mix(fingerprint, u64::from_le_bytes(word))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_bit_and_every_border_counts() {
        let bytes: Vec<u8> = (0..100).collect();
        let plain = fingerprint(0, &bytes);
        for place in 0..8 * bytes.len() {
            let mut other = bytes.clone();
            other[place / 8] ^= 1 << (place % 8);
            assert_ne!(fingerprint(0, &other), plain, "bit {place}");
        }
        assert_ne!(
            fingerprint(fingerprint(0, &bytes[..8]), &bytes[8..]),
            fingerprint(fingerprint(0, &bytes[..16]), &bytes[16..])
        );
        assert_ne!(fingerprint(0, &[0; 7]), fingerprint(0, &[0; 8]));
    }
}
