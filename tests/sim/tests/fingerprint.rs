//! Tests the hash of a trace.

use cybermesh_sim::fingerprint::fingerprint;

#[test]
fn every_bit_and_every_border_counts() {
    let bytes: Vec<u8> = (0..100).collect();
    let plain = fingerprint(0, &bytes);
    for position in 0..8 * bytes.len() {
        let mut other = bytes.clone();
        other[position / 8] ^= 1 << (position % 8);
        assert_ne!(fingerprint(0, &other), plain, "bit {position}");
    }
    assert_ne!(
        fingerprint(fingerprint(0, &bytes[..8]), &bytes[8..]),
        fingerprint(fingerprint(0, &bytes[..16]), &bytes[16..])
    );
    assert_ne!(fingerprint(0, &[0; 7]), fingerprint(0, &[0; 8]));
}
