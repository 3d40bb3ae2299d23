//! Tests range proofs, individually and as a cover of the whole state.

use std::cell::Cell;

use cybermesh_executor::memory::MemoryStore;
use cybermesh_executor::tree::{self, Builder, RangeQuery, TreeStore};
use cybermesh_executor::view::{LAST_HASH, ViewError, next_hash};
use cybermesh_proto::state_proof::{StateLeaf, key_hash};
use cybermesh_proto::state_range::StateRange;
use cybermesh_proto::wire::{decode_canonical, encode_canonical};
use cybermesh_proto::{Code, Digest, Height};
use cybermesh_verify::check_state_range;

use super::history::{Changes, History, height};
use super::reference::Rows;

fn leaves(rows: &Rows) -> Vec<StateLeaf> {
    let mut leaves: Vec<_> = rows.iter().map(|(key, value)| StateLeaf::of(key, value)).collect();
    leaves.sort();
    leaves
}

fn within(rows: &Rows, range: &StateRange) -> Vec<StateLeaf> {
    leaves(rows).into_iter().filter(|leaf| leaf.key >= range.from && leaf.key <= range.to).collect()
}

fn query(height: Height, from: &Digest, rows_max: usize) -> RangeQuery {
    RangeQuery { height, from: *from, to: LAST_HASH, rows_max, bytes_max: usize::MAX }
}

fn prove_range(store: &MemoryStore, at: Height, from: &Digest, most: usize) -> Result<StateRange, ViewError> {
    Ok(tree::prove_range(store, &store.at(at)?, &query(at, from, most))?.0)
}

fn histories() -> [History; 4] {
    let some: Changes = (0..40).map(|number| (number, Some(number as u8))).collect();
    let fewer: Changes = (0..40).step_by(3).map(|number| (number, None)).collect();
    let none: Changes = (0..40).map(|number| (number, None)).collect();
    let one = Changes::from([(1, Some(1))]);
    [
        History::of(&[some.clone(), fewer]),
        History::of(&[(0..300).map(|number| (number, Some(7))).collect()]),
        History::of(&[some, none]),
        History::of(&[one]),
    ]
}

#[test]
fn consecutive_ranges_cover_the_state() {
    for history in histories() {
        for (number, (rows, root)) in history.heights.iter().enumerate() {
            for most in [1, 2, 7, 1000] {
                let (mut from, mut all) = (Some(Digest::ZERO), Vec::new());
                while let Some(begin) = from {
                    let range = prove_range(&history.store, height(number), &begin, most).unwrap();
                    let found = check_state_range(&range, root).unwrap();
                    assert_eq!(found, within(rows, &range));
                    assert!(
                        range.leaves.len() <= found.len() + 2,
                        "the proof has too many leaves outside the range"
                    );
                    assert!(found.len() == most || range.to == Digest::new([0xff; 32]));
                    all.extend(found);
                    from = next_hash(&range.to);
                }
                assert_eq!(all, leaves(rows));
            }
        }
    }
}

#[test]
fn a_range_with_one_change_is_refused_or_true() {
    let [history, ..] = histories();
    let (rows, root) = &history.heights[1];
    let all = leaves(rows);
    let mut accepted = 0;
    for (begin, most) in
        [(Digest::ZERO, 5), (all[8].key, 1), (next_hash(&all[8].key).unwrap(), 4), (all[20].key, 1000)]
    {
        let honest = prove_range(&history.store, height(1), &begin, most).unwrap();
        let bytes = encode_canonical(&honest);
        for bit in 0..bytes.len() * 8 {
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            let Ok(range) = decode_canonical::<StateRange>(&flipped) else { continue };
            if let Ok(found) = check_state_range(&range, root) {
                assert_eq!(found, within(rows, &range), "bit {bit}");
                // Only the bounds and the height may change. The caller checks the height against the
                // decision.
                let ends = StateRange { from: honest.from, to: honest.to, height: honest.height, ..range };
                assert_eq!(ends, honest);
                accepted += 1;
            }
        }
    }
    assert!(accepted > 0, "no flip moved a bound, so the exception is untested");
}

#[test]
fn parts_left_out_or_added_are_refused() {
    let [history, ..] = histories();
    let root = &history.heights[1].1;
    let honest = prove_range(&history.store, height(1), &leaves(&history.heights[1].0)[5].key, 6).unwrap();
    type Change<'a> = &'a dyn Fn(&mut Vec<u8>, &mut Vec<StateLeaf>, &mut Vec<Digest>);
    let refused = |change: Change<'_>| {
        let (mut shape, mut leaves) = (honest.shape.as_slice().to_vec(), honest.leaves.to_vec());
        let mut outside = honest.outside.to_vec();
        change(&mut shape, &mut leaves, &mut outside);
        let range = StateRange {
            shape: cybermesh_proto::wire::Blob::new(shape).unwrap(),
            leaves: cybermesh_proto::wire::List::new(leaves).unwrap(),
            outside: cybermesh_proto::wire::List::new(outside).unwrap(),
            ..honest.clone()
        };
        check_state_range(&range, root).unwrap_err().code
    };
    assert_eq!(refused(&|shape, _, _| shape.push(0)), Code::StateProofForm);
    assert_eq!(refused(&|_, leaves, _| leaves.push(leaves[0])), Code::StateProofForm);
    assert_eq!(refused(&|_, _, outside| outside.push(Digest::ZERO)), Code::StateProofForm);
    assert_eq!(refused(&|shape, _, _| shape.truncate(1)), Code::StateProofForm);
    assert_eq!(refused(&|_, _, outside| outside.swap(0, 1)), Code::StateProofRoot);
    assert_eq!(refused(&|_, leaves, _| leaves.swap(0, 1)), Code::StateProofForm);
    assert_eq!(
        refused(&|shape, leaves, outside| {
            // The forged proof claims that the state has one leaf.
            *shape = vec![StateRange::LEAF];
            leaves.truncate(1);
            outside.clear();
        }),
        Code::StateProofRoot
    );
    assert_eq!(
        refused(&|shape, leaves, outside| {
            // The forged proof nests deeper than any key.
            *shape = vec![StateRange::INNER; 1000];
            leaves.clear();
            outside.resize(512, Digest::ZERO);
        }),
        Code::StateProofForm
    );
    let backwards = StateRange { from: honest.to, to: honest.from, ..honest.clone() };
    assert_eq!(check_state_range(&backwards, root).unwrap_err().code, Code::StateProofForm);
    let [.., one] = histories();
    let whole = prove_range(&one.store, height(0), &Digest::ZERO, 9).unwrap();
    let nothing = StateRange { from: whole.to, to: whole.from, ..whole };
    assert_eq!(check_state_range(&nothing, &one.heights[0].1).unwrap_err().code, Code::StateProofForm);
    assert!(prove_range(&history.store, height(1), &Digest::ZERO, 0).is_err());
    assert!(prove_range(&history.store, height(1), &Digest::ZERO, 4097).is_err());
    assert!(prove_range(&history.store, height(9), &Digest::ZERO, 1).is_err());
}

#[test]
fn range_ends_at_its_byte_limit_or_at_the_requested_hash() {
    let store = MemoryStore::from_rows(height(7), (0..50).map(|key| (vec![key], vec![0; 9]))).unwrap();
    let all = query(height(7), &Digest::ZERO, 1000);
    for (bytes_max, expected) in [(0, 1), (29, 2), (30, 3)] {
        let (range, rows) = tree::prove_range(&store, &store, &RangeQuery { bytes_max, ..all }).unwrap();
        assert_eq!((rows.len(), range.to), (expected, key_hash(&rows[expected - 1].0)));
        let to = next_hash(&range.to).unwrap();
        let (bounded, same) = tree::prove_range(&store, &store, &RangeQuery { to, ..all }).unwrap();
        assert_eq!((bounded.to, same), (to, rows));
    }
}

#[test]
fn rows_that_differ_from_the_tree_yield_no_range() {
    let [history, ..] = histories();
    let rows = &history.heights[0].0;
    for key in rows.keys() {
        let [mut missing, mut changed, mut added] = [(); 3].map(|()| rows.clone());
        missing.remove(key);
        changed.insert(key.clone(), b"another".to_vec());
        added.insert([key.as_slice(), b"!"].concat(), Vec::new());
        for rows in [missing, changed, added] {
            let view = MemoryStore::from_rows(height(0), rows).unwrap();
            let refused = tree::prove_range(&history.store, &view, &query(height(0), &Digest::ZERO, 1000));
            assert!(refused.unwrap_err().to_string().contains("differ from the tree"));
        }
    }
}

/// A store that counts its reads.
struct Counted<'a>(&'a MemoryStore, Cell<usize>);

impl TreeStore for Counted<'_> {
    fn node(&self, key: &[u8]) -> Result<Option<Vec<u8>>, ViewError> {
        self.1.set(self.1.get() + 1);
        self.0.node(key)
    }

    fn value(&self, _key: &[u8], _at: Height) -> Result<Option<Vec<u8>>, ViewError> {
        unreachable!("a range reads no single rows")
    }
}

#[test]
fn range_reads_only_the_nodes_at_its_ends() {
    let history = History::of(&[(0..5000).map(|number| (number, Some(1))).collect()]);
    let counted = Counted(&history.store, Cell::new(0));
    let query = query(height(0), &Digest::new([0x21; 32]), 4000);
    assert_eq!(tree::prove_range(&counted, &history.store, &query).unwrap().1.len(), 4000);
    assert!(counted.1.get() < 25, "{} reads", counted.1.get());
}

#[test]
fn keys_with_colliding_prefixes_yield_a_shorter_range() {
    let mut keys: Vec<_> = (0..800_000_u32).map(u32::to_be_bytes).map(|key| (key_hash(&key), key)).collect();
    keys.sort_unstable();
    let prefix = |hash: &Digest| u32::from_be_bytes(*hash.as_bytes().first_chunk().unwrap()) >> 5;
    let close = keys.windows(2).filter(|pair| prefix(&pair[0].0) == prefix(&pair[1].0)).flatten();
    let store = MemoryStore::from_rows(height(0), close.map(|(_, key)| (key.to_vec(), Vec::new()))).unwrap();
    assert!(tree::row_count(&store, height(0)).unwrap() > 4096);
    let range = prove_range(&store, height(0), &Digest::ZERO, 4096).unwrap();
    assert_eq!(check_state_range(&range, &tree::root(&store, height(0)).unwrap()).unwrap().len(), 2048);
}

#[test]
fn builder_yields_the_nodes_of_one_update_for_any_group_size() {
    for (rows, _) in histories().iter().flat_map(|history| &history.heights) {
        let writes = rows.iter().map(|(key, value)| (key.clone(), Some(value.clone()))).collect();
        let expected = tree::genesis(&writes).unwrap();
        let leaves = leaves(rows);
        for size in [1, 2, 17, 1000] {
            let mut builder = Builder::new(height(0));
            let mut nodes: Vec<_> =
                leaves.chunks(size).flat_map(|group| builder.extend(group).unwrap()).collect();
            assert!(leaves.is_empty() || builder.extend(&leaves[..1]).is_err());
            let (root, spine) = builder.finish().unwrap();
            assert!(spine.len() < 8, "the builder kept {} nodes", spine.len());
            nodes.extend(spine);
            nodes.sort();
            assert_eq!((root, &nodes), (expected.root, &expected.nodes));
        }
    }
}
