//! Tests the extraction of an element from encoded CBOR.

use cybermesh_proto::wire::{Blob, encode_canonical};
use cybermesh_proto::wire::{content, elements, nth, part};
use proptest::prelude::*;

proptest! {
    #[test]
    fn extracted_element_equals_its_encoding(
        lists in prop::collection::vec(prop::collection::vec(any::<i64>(), 0..40), 0..30),
        texts in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..300), 0..30),
    ) {
        let texts: Vec<_> = texts.into_iter().map(|text| Blob::<300>::new(text).unwrap()).collect();
        let message = encode_canonical(&(Option::<u8>::None, &lists, true, &texts));
        prop_assert_eq!(part(&message, &[]), Some(message.as_slice()));
        for (index, list) in lists.iter().enumerate() {
            prop_assert_eq!(part(&message, &[1, index]).map(<[u8]>::to_vec), Some(encode_canonical(list)));
            for (inner, number) in list.iter().enumerate() {
                prop_assert_eq!(part(&message, &[1, index, inner]).map(<[u8]>::to_vec), Some(encode_canonical(number)));
            }
        }
        for (index, text) in texts.iter().enumerate() {
            prop_assert_eq!(part(&message, &[3, index]).map(<[u8]>::to_vec), Some(encode_canonical(text)));
        }
        prop_assert!(part(&message, &[3, texts.len()]).is_none() && part(&message, &[4]).is_none());
        prop_assert!(part(&message, &[2, 0]).is_none());
        let inner = elements(&message, 3).unwrap();
        for (index, text) in texts.iter().enumerate() {
            prop_assert_eq!(nth(inner, index).map(<[u8]>::to_vec), Some(encode_canonical(text)));
            prop_assert_eq!(nth(inner, index).and_then(content), Some(text.as_slice()));
        }
        prop_assert!(nth(inner, texts.len()).is_none());
    }

    #[test]
    fn extraction_terminates_on_arbitrary_bytes(bytes in prop::collection::vec(any::<u8>(), 0..200), path in prop::collection::vec(0_usize..4, 0..4)) {
        if let Some(found) = part(&bytes, &path) {
            prop_assert!(found.len() <= bytes.len());
        }
    }
}
