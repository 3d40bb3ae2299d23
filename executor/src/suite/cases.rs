//! The test cases of the store conformance suite.

use cybermesh_proto::Height;
use cybermesh_proto::state_proof::EMPTY_STATE;

use super::SuiteStore;
use super::harness::{Harness, SuiteError, ensure, expect_error};
use crate::tree::{genesis, next_version, prove, root};

const FIRST: &[(&str, &str)] = &[("a", "1"), ("b", "2"), ("ba", "3"), ("c", "4"), ("d", "")];

/// A store accepts heights only in order, starting at 0.
pub fn heights_are_contiguous<S: SuiteStore>() -> Result<(), SuiteError> {
    let mut harness = Harness::<S>::begin(FIRST)?;
    let (writes, update) = harness.next(&[("a", Some("5"))])?;
    let mut ahead = update.clone();
    ahead.height = Height::new(2);
    expect_error(harness.store.apply(Height::new(2), &writes, &ahead), "height 2 on height 0")?;
    expect_error(harness.store.apply(Height::new(1), &writes, &ahead), "the tree of height 2 as height 1")?;
    let empty = genesis(&Vec::new())?;
    expect_error(harness.store.apply(Height::ZERO, &Vec::new(), &empty), "height 0 twice")?;
    harness.step(&[("a", Some("5"))])?;
    expect_error(harness.store.apply(Height::new(1), &writes, &update), "height 1 twice")?;
    expect_error(S::open()?.apply(Height::new(1), &writes, &update), "height 1 on an empty store")?;
    harness.verify_from(0)
}

/// A new tree version must build on the parent's state root.
pub fn wrong_parent_root_is_refused<S: SuiteStore>() -> Result<(), SuiteError> {
    let mut harness = Harness::<S>::begin(FIRST)?;
    let before = harness.root();
    harness.step(&[("a", Some("5"))])?;
    let writes = vec![(b"b".to_vec(), Some(b"6".to_vec()))];
    let other = expect_error(
        next_version(harness.store.tree(), Height::new(2), &before, &writes),
        "another parent's root",
    )?;
    ensure(other.to_string().contains("has root"), || other.to_string())?;
    let gap = expect_error(
        next_version(harness.store.tree(), Height::new(3), &harness.root(), &writes),
        "a gap of one height",
    )?;
    ensure(gap.to_string().contains("no tree of height 2"), || gap.to_string())?;
    let first = next_version(harness.store.tree(), Height::ZERO, &before, &writes);
    expect_error(first, "height 0 on an existing tree")?;
    harness.verify_from(0)
}

/// An empty block creates a new version with the same root.
pub fn an_empty_block_keeps_the_root<S: SuiteStore>() -> Result<(), SuiteError> {
    let mut harness = Harness::<S>::begin(FIRST)?;
    let before = harness.root();
    for _ in 0..3 {
        harness.step(&[])?;
        ensure(harness.root() == before, || {
            format!("an empty block changed the root from {before} to {}", harness.root())
        })?;
    }
    harness.step(&[("e", Some("5"))])?;
    harness.verify_from(0)?;
    harness.store.prune(Height::new(4))?;
    harness.verify_from(4)
}

/// The state may start empty, become empty and be filled again.
pub fn the_state_may_be_empty<S: SuiteStore>() -> Result<(), SuiteError> {
    let mut harness = Harness::<S>::begin(&[])?;
    ensure(harness.root() == EMPTY_STATE, || format!("the empty state has root {}", harness.root()))?;
    harness.step(&[])?;
    harness.step(&[("a", Some("1"))])?;
    harness.step(&[("a", None)])?;
    ensure(harness.root() == EMPTY_STATE, || {
        format!("the root is {} after the last row was deleted", harness.root())
    })?;
    harness.step(&[("a", Some("2")), ("b", Some("3")), ("c", Some("4"))])?;
    harness.step(&[("a", None), ("b", None), ("c", None)])?;
    harness.step(&[("c", Some("5"))])?;
    harness.verify_from(0)?;
    harness.store.prune(Height::new(6))?;
    ensure(harness.store.node_count()? == 1, || "more than one leaf is left".to_owned())?;
    harness.verify_from(6)
}

/// A deleted row is gone from its height on, and can be written again.
pub fn deleted_rows_are_gone_and_can_come_back<S: SuiteStore>() -> Result<(), SuiteError> {
    let mut harness = Harness::<S>::begin(FIRST)?;
    harness.step(&[("b", None), ("d", None)])?;
    ensure(harness.store.view()?.get(b"b")?.is_none(), || "a deleted row is still readable".to_owned())?;
    harness.step(&[("b", Some("again"))])?;
    harness.step(&[("b", None), ("a", None)])?;
    harness.step(&[("b", Some("2"))])?;
    harness.verify_from(0)?;
    harness.store.prune(Height::new(2))?;
    harness.verify_from(2)
}

/// Later writes do not change the rows of a stored height.
pub fn old_heights_are_read_as_they_were<S: SuiteStore>() -> Result<(), SuiteError> {
    let mut harness = Harness::<S>::begin(FIRST)?;
    scramble(&mut harness, 24)?;
    harness.verify_from(0)?;
    for lowest in [1, 7, 20] {
        harness.store.prune(Height::new(lowest))?;
        harness.verify_from(lowest)?;
    }
    scramble(&mut harness, 8)?;
    harness.verify_from(20)
}

/// Deleted and unwritten keys have proofs of absence at every height.
pub fn absence_is_proven<S: SuiteStore>() -> Result<(), SuiteError> {
    let mut harness = Harness::<S>::begin(FIRST)?;
    harness.step(&[("c", None)])?;
    harness.step(&[("z", Some("26"))])?;
    for (height, key, there) in
        [(0, "c", true), (1, "c", false), (2, "c", false), (1, "z", false), (2, "z", true)]
    {
        let proof = prove(harness.store.tree(), Height::new(height), key.as_bytes())?;
        ensure(proof.value.is_some() == there, || format!("{key} at {height}: {proof:?}"))?;
    }
    harness.verify_from(0)
}

/// Reading a pruned height returns a descriptive error, never wrong rows.
pub fn reading_a_pruned_height_fails<S: SuiteStore>() -> Result<(), SuiteError> {
    let mut harness = Harness::<S>::begin(FIRST)?;
    scramble(&mut harness, 5)?;
    harness.store.prune(Height::new(3))?;
    for height in [0, 2] {
        let height = Height::new(height);
        let read = expect_error(harness.store.view_at(height).map(|_| ()), "reading a pruned height")?;
        ensure(read.to_string().contains("pruned"), || read.to_string())?;
        expect_error(root(harness.store.tree(), height), "the root of a pruned height")?;
        expect_error(prove(harness.store.tree(), height, b"a"), "a proof of a pruned height")?;
        let value = harness.store.tree().value(b"a", height);
        expect_error(value, "a value of a pruned height")?;
    }
    let ahead = harness.store.view_at(Height::new(6)).map(|_| ());
    expect_error(ahead, "reading a height that is not there yet")?;
    harness.verify_from(3)
}

/// Pruning to the newest height leaves exactly the tree and rows of that height.
pub fn pruning_leaves_exactly_the_newest_tree<S: SuiteStore>() -> Result<(), SuiteError> {
    let mut harness = Harness::<S>::begin(FIRST)?;
    scramble(&mut harness, 20)?;
    harness.step(&[])?;
    let before = harness.store.node_count()?;
    let newest = harness.newest();
    harness.store.prune(newest)?;
    let Some((rows, last)) = harness.heights.last() else { return Ok(()) };
    let alone = genesis(&rows.iter().map(|(key, value)| (key.clone(), Some(value.clone()))).collect())?;
    ensure(alone.root == *last, || {
        format!("the root is {last}, but a new tree of the same rows has root {}", alone.root)
    })?;
    let left = harness.store.node_count()?;
    let needed = alone.nodes.len();
    ensure(left == needed && left < before, || {
        format!("{left} nodes of {before} are left, {needed} needed")
    })?;
    let versions = harness.store.version_count()?;
    ensure(versions == rows.len(), || format!("{versions} versions of {} rows are left", rows.len()))?;
    harness.store.prune(newest)?;
    harness.verify_from(newest.get())?;
    scramble(&mut harness, 3)?;
    harness.verify_from(newest.get())
}

/// A store refuses to prune its newest height or a future height.
pub fn pruning_beyond_the_newest_height_is_refused<S: SuiteStore>() -> Result<(), SuiteError> {
    let mut harness = Harness::<S>::begin(FIRST)?;
    harness.step(&[("a", Some("5"))])?;
    expect_error(harness.store.prune(Height::new(2)), "pruning the newest height")?;
    expect_error(S::open()?.prune(Height::ZERO), "pruning an empty store")?;
    harness.store.prune(Height::new(1))?;
    // The pruning horizon never decreases.
    harness.store.prune(Height::ZERO)?;
    expect_error(harness.store.view_at(Height::ZERO).map(|_| ()), "reading below an older horizon")?;
    harness.verify_from(1)
}

/// The key that is found, if any.
type Found = Option<&'static [u8]>;

/// `first` orders keys by their bytes. The lower bound is inclusive and the upper bound is exclusive.
pub fn rows_come_in_order<S: SuiteStore>() -> Result<(), SuiteError> {
    let mut harness = Harness::<S>::begin(FIRST)?;
    harness.step(&[("b", None)])?;
    let view = harness.store.view()?;
    let cases: &[(&[u8], &[u8], Found)] = &[
        (b"", b"zz", Some(b"a")),
        (b"a", b"zz", Some(b"a")),
        (b"a\0", b"zz", Some(b"ba")),
        (b"b", b"ba", None),
        (b"b", b"ba\0", Some(b"ba")),
        (b"bb", b"c", None),
        (b"c", b"c", None),
        (b"d", b"a", None),
        (b"e", b"zz", None),
    ];
    for (from, below, expected) in cases {
        let found = view.first(from, below)?.map(|(key, _)| key);
        ensure(found.as_deref() == *expected, || format!("first of {from:x?}..{below:x?} is {found:x?}"))?;
    }
    let old = harness.store.view_at(Height::ZERO)?.first(b"b", b"ba")?;
    ensure(old == Some((b"b".to_vec(), b"2".to_vec())), || format!("the first row at height 0 is {old:x?}"))
}

/// The rows and the tree of a height must have the same number of changes.
pub fn mismatched_rows_and_tree_are_refused<S: SuiteStore>() -> Result<(), SuiteError> {
    let mut harness = Harness::<S>::begin(FIRST)?;
    let (writes, update) = harness.next(&[("a", Some("5")), ("b", None)])?;
    let height = update.height;
    let mut other = writes.clone();
    other.truncate(1);
    expect_error(harness.store.apply(height, &other, &update), "a tree of more rows")?;
    harness.store.apply(height, &writes, &update).map_err(SuiteError::from)
}

/// A reopened store has the same content and pruning horizon.
pub fn nothing_is_lost_on_reopening<S: SuiteStore>() -> Result<(), SuiteError> {
    let mut harness = Harness::<S>::begin(FIRST)?;
    scramble(&mut harness, 6)?;
    harness.store.prune(Height::new(2))?;
    let nodes = harness.store.node_count()?;
    let Harness { store, heights } = harness;
    let mut harness = Harness { store: store.reopen()?, heights };
    ensure(harness.store.node_count()? == nodes, || "the node count changed on reopening".to_owned())?;
    harness.verify_from(2)?;
    expect_error(
        harness.store.view_at(Height::new(1)).map(|_| ()),
        "reading a pruned height after reopening",
    )?;
    scramble(&mut harness, 3)?;
    let newest = harness.newest();
    harness.store.prune(newest)?;
    ensure(
        harness.store.version_count()? == harness.heights.last().map_or(0, |(rows, _)| rows.len()),
        || "versions that were stale before reopening were not pruned".to_owned(),
    )?;
    harness.verify_from(newest.get())
}

/// Applies a fixed pattern of writes and deletions to forty keys.
fn scramble<S: SuiteStore>(harness: &mut Harness<S>, heights: u64) -> Result<(), SuiteError> {
    let keys: Vec<String> = (0..40).map(|number| format!("k{number}")).collect();
    for _ in 0..heights {
        let round = harness.newest().get().wrapping_mul(7).wrapping_add(3);
        let values: Vec<String> = (0..40_u64).map(|index| format!("{round}/{index}")).collect();
        let mut changes = Vec::new();
        for (index, (key, value)) in (0_u64..).zip(keys.iter().zip(&values)) {
            match index.wrapping_mul(11).wrapping_add(round) % 5 {
                0 => changes.push((key.as_str(), None)),
                1 | 2 => changes.push((key.as_str(), Some(value.as_str()))),
                _ => {}
            }
        }
        harness.step(&changes)?;
    }
    Ok(())
}
