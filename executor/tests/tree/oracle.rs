//! Compares the tree with the `jmt` library, which applies the same blocks key by key.
//!
//! Without deletions both trees have identical nodes. With deletions jmt can move an unchanged leaf up and
//! back down, which rewrites the leaf. Only such leaves may differ.

use std::collections::BTreeMap;

use cybermesh_executor::applied::Writes;
use cybermesh_executor::memory::MemoryStore;
use cybermesh_executor::tree::{TreeStore, TreeUpdate, genesis, next_version, root_key};
use cybermesh_proto::state_proof::key_hash;
use cybermesh_proto::{Digest, Height};
use jmt::storage::{LeafNode, Node, NodeKey, TreeReader};
use jmt::{KeyHash, Sha256Jmt};
use proptest::collection::{btree_map, vec};
use proptest::prelude::*;

use super::history::{Changes, height, key};

type Nodes = BTreeMap<Vec<u8>, Vec<u8>>;

struct Reader<'a>(&'a MemoryStore);

impl TreeReader for Reader<'_> {
    fn get_node_option(&self, key: &NodeKey) -> anyhow::Result<Option<Node>> {
        let found = self.0.node(&name(key))?;
        Ok(found.map(|bytes| borsh::from_slice(&bytes)).transpose()?)
    }

    fn get_value_option(&self, _at: u64, _key: KeyHash) -> anyhow::Result<Option<Vec<u8>>> {
        unreachable!("an update reads no values")
    }

    fn get_rightmost_leaf(&self) -> anyhow::Result<Option<(NodeKey, LeafNode)>> {
        unreachable!("these tests never restore a tree")
    }
}

/// Converts a jmt node key to the executor's encoding.
fn name(key: &NodeKey) -> Vec<u8> {
    let nibbles: Vec<u8> = key.nibble_path().nibbles().map(u8::from).collect();
    let path = nibbles.chunks(2).map(|pair| pair[0] << 4 | pair.get(1).copied().unwrap_or(0));
    key.version().to_be_bytes().into_iter().chain([nibbles.len() as u8]).chain(path).collect()
}

/// Returns the root, new nodes and stale nodes that jmt computes for the writes.
fn by_jmt(store: &MemoryStore, at: Height, writes: &Writes) -> (Digest, Nodes, Vec<Vec<u8>>) {
    let mut changes: Vec<_> =
        writes.iter().map(|(key, value)| (KeyHash(*key_hash(key).as_bytes()), value.clone())).collect();
    changes.sort();
    let (root, batch) = Sha256Jmt::new(&Reader(store)).put_value_set(changes, at.get()).unwrap();
    let nodes = batch.node_batch.nodes().iter();
    let nodes = nodes.map(|(key, node)| (name(key), borsh::to_vec(node).unwrap())).collect();
    let mut stale: Vec<_> = batch.stale_node_index_batch.iter().map(|stale| name(&stale.node_key)).collect();
    // jmt does not mark copied or empty roots as stale.
    stale.extend(at.get().checked_sub(1).map(|below| root_key(Height::new(below))));
    stale.sort();
    stale.dedup();
    (Digest::new(root.0), nodes, stale)
}

/// Applies the blocks, omitting writes that change nothing, and calls `see` before each update is stored.
fn play(blocks: &[Changes], mut see: impl FnMut(&MemoryStore, Height, &Writes, &TreeUpdate)) -> MemoryStore {
    let (mut store, mut root, mut rows) = (MemoryStore::default(), None, BTreeMap::new());
    for (number, changes) in blocks.iter().enumerate() {
        let mut writes = Writes::new();
        for (row, value) in changes {
            let before = match value {
                Some(value) => rows.insert(*row, *value),
                None => rows.remove(row),
            };
            if before != *value {
                writes.push((key(*row), value.map(|value| vec![value])));
            }
        }
        writes.sort();
        let at = height(number);
        let update =
            root.map_or_else(|| genesis(&writes), |root| next_version(&store, at, &root, &writes)).unwrap();
        see(&store, at, &writes, &update);
        store.apply(at, &writes, &update).unwrap();
        root = Some(update.root);
    }
    store
}

/// Returns the slot, hash, leaf count and version of each child. The version of a leaf is reported as 0.
fn children(node: &[u8]) -> Vec<(u8, [u8; 32], usize, u64)> {
    let Node::Internal(inner) = borsh::from_slice(node).unwrap() else { return Vec::new() };
    let listed = inner.children_sorted().map(|(nibble, child)| {
        let version = if child.is_leaf() { 0 } else { child.version };
        (nibble.into(), child.hash, child.leaf_count(), version)
    });
    listed.collect()
}

fn is_leaf(node: &[u8]) -> bool {
    matches!(borsh::from_slice(node).unwrap(), Node::Leaf(_))
}

fn values() -> impl Strategy<Value = Option<u8>> {
    prop_oneof![1 => Just(None), 1 => (0_u8..4).prop_map(Some)]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn without_deletions_every_node_is_that_of_jmt(
        blocks in vec(btree_map(0_u16..400, any::<u8>().prop_map(Some), 0..120), 1..6),
    ) {
        play(&blocks, |store, at, writes, ours| {
            let (root, nodes, stale) = by_jmt(store, at, writes);
            assert_eq!(ours.root, root);
            assert!(ours.nodes.iter().map(|(name, node)| (name, node)).eq(&nodes));
            assert_eq!(ours.stale_nodes, stale);
        });
    }

    #[test]
    fn with_deletions_only_leaves_that_jmt_rewrote_differ(
        blocks in vec(btree_map(0_u16..60, values(), 0..60), 1..12),
    ) {
        play(&blocks, |store, at, writes, ours| {
            let (root, mut theirs, mut stale) = by_jmt(store, at, writes);
            assert_eq!(ours.root, root);
            for (name, node) in &ours.nodes {
                let other = theirs.remove(name).expect("a node that jmt writes");
                assert_eq!(children(node), children(&other));
                assert!(!children(node).is_empty() || *node == other);
            }
            for (written, node) in theirs {
                let unmoved = stale.iter().position(|old| old[8..] == written[8..]).expect("an older node there");
                assert!(is_leaf(&node));
                assert_eq!(store.node(&stale.remove(unmoved)).unwrap(), Some(node));
            }
            assert_eq!(&ours.stale_nodes, &stale);
        });
    }

    #[test]
    fn after_pruning_the_nodes_of_the_newest_tree_are_left_and_no_others(
        blocks in vec(btree_map(0_u16..60, values(), 0..60), 1..12),
    ) {
        let mut store = play(&blocks, |_, _, _, _| {});
        let newest = store.newest().unwrap();
        store.prune(newest).unwrap();
        prop_assert_eq!(store.nodes(), reachable(&store, &root_key(newest)));
    }
}

/// Counts the nodes reachable from a node.
fn reachable(store: &MemoryStore, name: &[u8]) -> usize {
    let node = store.node(name).unwrap().expect("a referenced node exists");
    let Node::Internal(inner) = borsh::from_slice(&node).unwrap() else { return 1 };
    let below = inner.children_sorted().map(|(nibble, child)| {
        let mut below = child.version.to_be_bytes().to_vec();
        below.extend_from_slice(&name[8..]);
        below[8] += 1;
        match below.last_mut() {
            Some(last) if name[8] % 2 == 1 => *last |= u8::from(nibble),
            _ => below.push(u8::from(nibble) << 4),
        }
        reachable(store, &below)
    });
    1 + below.sum::<usize>()
}
