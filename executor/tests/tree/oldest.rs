//! Tests that the tree names the oldest scores of a scope.

use cybermesh_model::rows::{Space, decode, keys};
use cybermesh_model::score::SubjectRow;
use cybermesh_proto::state_proof::key_hash;
use proptest::prelude::*;

use super::history::{History, blocks};

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn scores_come_by_age_and_then_by_hash(blocks in blocks(), first_search in 0_usize..40) {
        let history = History::of(&blocks);
        for (number, state) in history.heights.iter().enumerate() {
            for scope in ["acme", "acme-2", "*"] {
                let subtree = keys::subtree(Space::Subjects, scope);
                let mut expected = Vec::new();
                for (key, value) in state.rows.iter().filter(|(key, _)| key.starts_with(&subtree)) {
                    let score: SubjectRow = decode(key, value).unwrap();
                    expected.push((score.ages_from_ms, key_hash(key)));
                }
                expected.sort();
                let tree = history.tree(number);
                let found: Vec<_> =
                    tree.oldest_scores(scope, first_search).map(|old| (old.ages_from_ms(), key_hash(old.key()))).collect();
                prop_assert_eq!(found, expected);
            }
        }
    }
}
