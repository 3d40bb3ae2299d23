//! Tests the replacement of the hash function.

use cybermesh_proto::hash::{install_hasher, sha256};

#[test]
fn wrong_hasher_is_not_installed() {
    assert!(!install_hasher(|_| [0; 32]));
    assert!(!install_hasher(|parts| *sha256(&parts[..1]).as_bytes()));
    assert_eq!(
        sha256(&[b"a", b"bc"]).to_string(),
        "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad"
    );
}
