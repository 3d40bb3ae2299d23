//! Builds the tree of a whole state in bounded memory, from leaves in ascending order.
//!
//! Each group of leaves is an ordinary update of the same version. Later leaves can change only the nodes on
//! the path of the last leaf, so the builder keeps that path and hands out all other nodes.

use std::collections::BTreeMap;

use cybermesh_proto::state_proof::StateLeaf;
use cybermesh_proto::{Digest, Height};

use super::node::Node;
use super::update::Updater;
use super::{TreeStore, at_height, key};
use crate::view::{Row, ViewError};

/// The builder of a tree whose nodes all have one version.
#[derive(Debug)]
pub struct Builder {
    height: Height,
    last: Option<Digest>,
    spine: Spine,
}

/// The at most 65 nodes on the path of the last leaf.
#[derive(Debug)]
struct Spine(BTreeMap<Vec<u8>, Vec<u8>>);

impl Builder {
    /// Starts an empty tree of `height`.
    #[must_use]
    pub fn new(height: Height) -> Self {
        Self { height, last: None, spine: Spine(BTreeMap::from([(key::root(height), Node::Empty.encode())])) }
    }

    /// Adds leaves above all earlier leaves, and returns the nodes that have become final, sorted by key.
    pub fn extend(&mut self, leaves: &[StateLeaf]) -> Result<Vec<Row>, ViewError> {
        let Some(last) = leaves.last() else { return Ok(Vec::new()) };
        let keys = self.last.into_iter().chain(leaves.iter().map(|leaf| leaf.key));
        if !keys.is_sorted_by(|one, next| one < next) {
            return Err(ViewError::Fault("the leaves of a new tree are not strictly ascending".to_owned()));
        }
        let version = self.height.get();
        let changes: Vec<_> = leaves.iter().map(|leaf| (leaf.key, Some(leaf.value))).collect();
        let mut updater = Updater::new(&self.spine, version);
        updater.update(at_height(&self.spine, self.height)?, &changes)?;
        // An insertion rewrites each node that it supersedes under the same key, so no node is left over.
        let written = updater.nodes;
        let mut nodes: BTreeMap<_, _> = written.into_iter().collect();
        for (name, node) in std::mem::take(&mut self.spine.0) {
            nodes.entry(name).or_insert(node);
        }
        let path = (0..=64).map(|depth| key::encode(version, key::nibbles(&last.key).take(depth)));
        self.spine.0 = path.map_while(|name| nodes.remove_entry(&name)).collect();
        self.last = Some(last.key);
        Ok(nodes.into_iter().collect())
    }

    /// Returns the root and the remaining nodes.
    pub fn finish(self) -> Result<(Digest, Vec<Row>), ViewError> {
        let root = super::root(&self.spine, self.height)?;
        Ok((root, self.spine.0.into_iter().collect()))
    }
}

impl TreeStore for Spine {
    fn node(&self, key: &[u8]) -> Result<Option<Vec<u8>>, ViewError> {
        Ok(self.0.get(key).cloned())
    }

    fn value(&self, _key: &[u8], _at: Height) -> Result<Option<Vec<u8>>, ViewError> {
        Ok(None)
    }
}
