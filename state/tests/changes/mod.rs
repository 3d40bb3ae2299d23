//! The proof of a block's writes is accepted if it lists exactly these writes, and refused otherwise.

use std::collections::BTreeMap;

use cybermesh_executor::applied::Writes;
use cybermesh_executor::tree::next_version;
use cybermesh_executor::view::View as _;
use cybermesh_proto::consensus::Decision;
use cybermesh_proto::wire::{Blob, List, decode_canonical, encode_canonical};
use cybermesh_proto::{Code, Height};
use cybermesh_state::fixtures::{self, BlockShape};
use cybermesh_state::{Horizon, StateError, StateStore};
use cybermesh_verify::changes::{ChangeProof, StateWrite, check_changes};
use proptest::collection::{btree_map, vec};
use proptest::prelude::*;

use crate::common::{TestDir, commit_blocks, owner};

fn key(subject: u64) -> Vec<u8> {
    format!("subject/{subject:08}").into_bytes()
}

fn write(subject: u64, value: Option<&[u8]>) -> StateWrite {
    let value = value.map(|value| Blob::new(value.to_vec()).unwrap());
    StateWrite { key: Blob::new(key(subject)).unwrap(), value }
}

/// Commits the writes that change a row, and returns them with the decision.
fn commit(
    store: &mut StateStore,
    wanted: impl IntoIterator<Item = (u64, Option<Vec<u8>>)>,
) -> (Decision, Writes) {
    let reader = store.reader();
    let wanted = wanted.into_iter().map(|(subject, value)| (key(subject), value));
    let writes: Writes = wanted.filter(|(key, value)| reader.get(key).unwrap() != *value).collect();
    let head = reader.newest();
    let tree = next_version(reader, head.height.next(), &head.state_root, &writes).unwrap();
    let shape = BlockShape { items: 2, ..BlockShape::default() };
    let block = fixtures::block_with_state(reader, &owner(), &shape, writes.clone(), tree);
    store.commit(&block.commit()).unwrap();
    (block.applied.decision, writes)
}

fn prove(store: &StateStore, before: u64, last: u64) -> Result<Option<Vec<u8>>, StateError> {
    store.reader().changes(Height::new(before), Height::new(last))
}

fn sorted(writes: &[StateWrite]) -> Writes {
    let value = |write: &StateWrite| write.value.as_ref().map(|value| value.as_slice().to_vec());
    let mut writes: Writes =
        writes.iter().map(|write| (write.key.as_slice().to_vec(), value(write))).collect();
    writes.sort();
    writes
}

/// Returns the proof with other writes.
fn forged(proof: &[u8], blocks: &[Vec<StateWrite>]) -> Vec<u8> {
    let mut proof: ChangeProof = decode_canonical(proof).unwrap();
    proof.counts = List::new(blocks.iter().map(|writes| writes.len() as u32).collect()).unwrap();
    proof.writes = List::new(blocks.concat()).unwrap();
    encode_canonical(&proof)
}

/// Lists false versions of a block's writes.
fn forgeries(writes: &[StateWrite]) -> Vec<Vec<StateWrite>> {
    let mut forgeries = Vec::new();
    for (index, honest) in writes.iter().enumerate() {
        let others = [&writes[..index], &writes[index + 1..]].concat();
        let altered = StateWrite { key: honest.key.clone(), value: Blob::new(b"false".to_vec()) };
        let deleted = StateWrite { key: honest.key.clone(), value: None };
        forgeries.push([others.clone(), vec![altered]].concat());
        forgeries.push([writes.to_vec(), vec![honest.clone()]].concat());
        if deleted != *honest {
            forgeries.push([others.clone(), vec![deleted]].concat());
        }
        forgeries.push(others);
    }
    // Some of the invented writes repeat the row's value, and so leave the root as it is.
    for subject in 0..SUBJECTS {
        for value in [None, Some([0].as_slice())] {
            forgeries.push([writes.to_vec(), vec![write(subject, value)]].concat());
        }
    }
    forgeries
}

/// Few subjects and values make blocks meet the same rows again.
const SUBJECTS: u64 = 16;

fn blocks() -> impl Strategy<Value = Vec<BTreeMap<u64, Option<Vec<u8>>>>> {
    let value = proptest::option::of(vec(0_u8..2, 0..2));
    vec(btree_map(0..SUBJECTS, value, 0..10), 1..6)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn only_the_true_writes_are_accepted(rows in prop_oneof![1_u64..4, 4_u64..600], blocks in blocks()) {
        let dir = TestDir::new(rows);
        let mut store = dir.open();
        commit(&mut store, []);
        let (decisions, expected): (Vec<_>, Vec<_>) = blocks.into_iter().map(|block| commit(&mut store, block)).unzip();
        for skipped in 0..decisions.len() {
            let proof = prove(&store, 1 + skipped as u64, 1 + decisions.len() as u64).unwrap().unwrap();
            let found = check_changes(&proof, &decisions[skipped..]).unwrap();
            let found: Vec<_> = found.iter().map(|writes| sorted(writes)).collect();
            prop_assert_eq!(found.as_slice(), &expected[skipped..]);
        }
        let proof = prove(&store, 1, 1 + decisions.len() as u64).unwrap().unwrap();
        let honest = check_changes(&proof, &decisions).unwrap();
        prop_assert_eq!(&forged(&proof, &honest), &proof);
        for (index, writes) in honest.iter().enumerate() {
            for forgery in forgeries(writes) {
                let mut blocks = honest.clone();
                blocks[index] = forgery;
                prop_assert!(check_changes(&forged(&proof, &blocks), &decisions).is_err());
            }
        }
    }
}

#[test]
fn deletion_cannot_hide_behind_the_witness_of_the_new_state() {
    let dir = TestDir::new(100);
    let mut store = dir.open();
    let (first, _) = commit(&mut store, []);
    let (deleting, _) = commit(&mut store, [(7, None)]);
    let (idle, _) = commit(&mut store, []);
    let proof = prove(&store, 2, 3).unwrap().unwrap();
    assert_eq!(check_changes(&proof, &[idle]).unwrap(), [Vec::<StateWrite>::new()]);

    // The witness has the root after the deletion, so only the checks of the previous decision refuse it.
    let decisions = [deleting];
    assert_eq!(check_changes(&proof, &decisions).unwrap_err().code, Code::StateProofHeight);
    let proof = ChangeProof { previous: first, ..decode_canonical(&proof).unwrap() };
    assert_eq!(check_changes(&encode_canonical(&proof), &decisions).unwrap_err().code, Code::StateProofRoot);
}

#[test]
fn proof_of_no_block_or_with_an_endless_path_is_refused() {
    let dir = TestDir::new(10);
    let mut store = dir.open();
    commit(&mut store, []);
    let decisions = [commit(&mut store, []).0];
    let proof = prove(&store, 1, 2).unwrap().unwrap();
    assert_eq!(check_changes(&forged(&proof, &[]), &decisions).unwrap_err().code, Code::StateProofForm);
    let shape = Blob::new(std::iter::repeat_n(ChangeProof::INNER, 1 << 20).collect()).unwrap();
    let endless = encode_canonical(&ChangeProof { shape, ..decode_canonical(&proof).unwrap() });
    assert_eq!(check_changes(&endless, &decisions).unwrap_err().code, Code::StateProofForm);
}

#[test]
fn proof_ends_early_after_a_block_with_several_stale_lists() {
    let dir = TestDir::new(1000);
    let mut store = dir.open();
    let blocks =
        commit_blocks(&mut store, &BlockShape { rows: 2100, subjects: 3000, ..BlockShape::default() }, 3);
    let decisions: Vec<_> = blocks[1..].iter().map(|block| block.applied.decision.clone()).collect();
    let found = check_changes(&prove(&store, 1, 3).unwrap().unwrap(), &decisions).unwrap();
    assert_eq!(found.len(), 1);
    assert_eq!(sorted(&found[0]), blocks[1].applied.writes);
}

#[test]
fn first_oversized_pruned_and_future_blocks_have_no_proof() {
    let dir = TestDir::new(10);
    let mut store = dir.open();
    commit(&mut store, []);
    let small = [commit(&mut store, [(1, None)]).0];
    commit(&mut store, (0..17).map(|subject| (subject, Some(vec![7; 1 << 20]))));
    assert_eq!(prove(&store, 0, 3), Ok(None));
    assert_eq!(check_changes(&prove(&store, 1, 3).unwrap().unwrap(), &small).unwrap(), [[write(1, None)]]);
    assert_eq!(prove(&store, 2, 3), Ok(None));
    assert!(matches!(prove(&store, 3, 4), Err(StateError::Ahead { .. })));
    store.prune(&Horizon { state: Height::new(2), journal: Height::ZERO }).unwrap();
    assert_eq!(
        prove(&store, 1, 2),
        Err(StateError::Pruned { height: Height::new(1), oldest: Height::new(2) })
    );
}
