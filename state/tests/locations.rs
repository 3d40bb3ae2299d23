//! Tests the keys under which the payload store keeps batches.

use cybermesh_proto::{Digest, Height};
use cybermesh_state::expiry::leading_height;
use cybermesh_state::payload::location::BodyLocation;

#[test]
fn keys_of_batches_ascend_whatever_their_heights_and_ids_and_never_expire_early() {
    // The heights go up and down, and the IDs descend.
    let heights = [5, 5, 3, 6, 4];
    let ids = [9, 8, 7, 6, 5];

    let mut location = BodyLocation::default();
    let mut keys = Vec::new();
    for (height, id) in heights.into_iter().zip(ids) {
        location = location.next(Height::new(height));
        assert_eq!(
            BodyLocation::from_bytes(&location.to_bytes()),
            Some(location)
        );
        let key = location.key(&Digest::new([id; 32]));
        assert!(leading_height(&key) >= Some(Height::new(height)));
        keys.push(key);
    }
    assert!(keys.is_sorted());
}
