//! Reads the rows of a range of hashed keys with their proof, at any stored height. A snapshot consists of
//! such ranges.
//!
//! The rows come from scans. A subtree depends only on its leaves, so the proof needs stored nodes only on
//! the paths of the range's two ends. Reading a whole state therefore takes linear time.

use std::cmp::Ordering;

use cybermesh_proto::limits::STATE_RANGE_LEAVES_MAX;
use cybermesh_proto::state_proof::StateLeaf;
use cybermesh_proto::state_range::{Span, StateRange};
use cybermesh_proto::wire::{Blob, List};
use cybermesh_proto::{Digest, Height};

use super::node::{Child, Node, Part, fold, part, read_required};
use super::{TreeStore, at_height, key};
use crate::view::{Row, View, ViewError, scan_all};

/// A request for the first rows with `from <= hash <= to`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RangeQuery {
    /// The height of the state.
    pub height: Height,
    /// The lowest hashed key.
    pub from: Digest,
    /// The highest hashed key.
    pub to: Digest,
    /// The limit on the number of rows, from 1 to [`Self::ROWS_MAX`].
    pub rows_max: usize,
    /// The limit on the bytes of all keys and values. A single row may exceed it.
    pub bytes_max: usize,
}

impl RangeQuery {
    /// A proof has at most 4,096 rows, and one more leaf on each side of the range.
    pub const ROWS_MAX: usize = STATE_RANGE_LEAVES_MAX - 2;
}

/// Returns the rows of a range and their proof. `view` must show the rows of the query's height.
///
/// The proven range ends at the last row if a limit is reached, and otherwise at the query's end. The call
/// fails if the rows differ from the tree, so a damaged store never yields a false proof.
pub fn prove_range(
    store: &dyn TreeStore,
    view: &dyn View,
    query: &RangeQuery,
) -> Result<(StateRange, Vec<Row>), ViewError> {
    let RangeQuery { height, from, rows_max, .. } = *query;
    if !(1..=RangeQuery::ROWS_MAX).contains(&rows_max) || from > query.to {
        return Err(ViewError::Fault(format!("invalid range: {rows_max} rows from {from} to {}", query.to)));
    }
    let root = at_height(store, height)?;
    // With a known end, the scan of a sparse space does not run through its deleted rows for every range.
    let end = nth_leaf(store, &root, &[], &from, &mut (rows_max as u64))?;
    let mut to = end.map_or(query.to, |end| end.min(query.to));
    let mut leaves: Vec<StateLeaf> = Vec::new();
    let mut rows = Vec::new();
    let mut bytes = 0_usize;
    for row in scan_all(view, &from, &to)? {
        let row = row?;
        bytes = bytes.saturating_add(row.key.len()).saturating_add(row.value.len());
        if let Some(last) = leaves.last()
            && bytes > query.bytes_max
        {
            to = last.key;
            break;
        }
        leaves.push(StateLeaf::of(&row.key, &row.value));
        rows.push((row.key, row.value));
    }
    let mut writer = RangeWriter { store, from, to, scanned: &leaves, proof: Proof::default() };
    writer.node(&root, &[], Span::ALL)?;
    let Proof { shape, leaves: proven, outside } = writer.proof;
    let (Some(shape), Some(proven), Some(outside)) =
        (Blob::new(shape), List::new(proven), List::new(outside))
    else {
        // A producer can choose subjects whose hashes share long prefixes. Fewer rows have a smaller shape.
        return prove_range(store, view, &RangeQuery { rows_max: rows_max / 2, ..*query });
    };
    let range = StateRange { version: StateRange::VERSION, height, from, to, shape, leaves: proven, outside };
    if range.root().ok() != Some((root.hash(), leaves)) {
        return Err(ViewError::Fault(format!(
            "the rows from {from} to {to} differ from the tree of height {height}"
        )));
    }
    Ok((range, rows))
}

/// Reads every node that a range overlaps, and compares the node with the hash and count in its parent.
pub fn check_nodes(store: &dyn TreeStore, range: &StateRange) -> Result<(), ViewError> {
    let mut pending = vec![(Vec::new(), at_height(store, range.height)?)];
    while let Some((path, node)) = pending.pop() {
        for (path, child) in children_of(&node, &path) {
            if compare(&path, &range.from).is_lt() || compare(&path, &range.to).is_gt() {
                continue;
            }
            let node = read_child(store, &child, &path)?;
            if node.hash() != child.hash || node.leaves() != child.leaves {
                return Err(ViewError::Fault(format!(
                    "tree node {path:x?} of height {} differs from the entry in its parent",
                    child.version
                )));
            }
            pending.push((path, node));
        }
    }
    Ok(())
}

/// Finds the key of the leaf at which `left` leaves from `from` on have been counted. The leaf counts in the
/// inner nodes let the search skip whole subtrees.
fn nth_leaf(
    store: &dyn TreeStore,
    node: &Node,
    path: &[u8],
    from: &Digest,
    left: &mut u64,
) -> Result<Option<Digest>, ViewError> {
    if let Node::Leaf(leaf) = node
        && leaf.key >= *from
    {
        *left = left.saturating_sub(1);
        return Ok((*left == 0).then_some(leaf.key));
    }
    for (path, child) in children_of(node, path) {
        match compare(&path, from) {
            Ordering::Less => {}
            Ordering::Greater if child.leaves < *left => *left = left.saturating_sub(child.leaves),
            _ => {
                let found = nth_leaf(store, &read_child(store, &child, &path)?, &path, from, left)?;
                if found.is_some() {
                    return Ok(found);
                }
            }
        }
    }
    Ok(None)
}

/// Lists the children of the node at `path`, each with its own path.
fn children_of(node: &Node, path: &[u8]) -> Vec<(Vec<u8>, Child)> {
    let Node::Inner(children) = node else { return Vec::new() };
    let slots = (0_u8..).zip(children.iter());
    slots.filter_map(|(slot, child)| child.map(|child| ([path, &[slot]].concat(), child))).collect()
}

fn read_child(store: &dyn TreeStore, child: &Child, path: &[u8]) -> Result<Node, ViewError> {
    read_required(store, &key::encode(child.version, path.iter().copied()))
}

/// Tells whether the subtree at `path` lies below a hashed key, contains the key, or lies above it.
fn compare(path: &[u8], hash: &Digest) -> Ordering {
    path.iter().copied().cmp(key::nibbles(hash).take(path.len()))
}

pub(super) fn halves(span: Span) -> Result<(Span, Span), ViewError> {
    span.halves().ok_or_else(|| ViewError::Fault("a tree path exceeds 64 nibbles".to_owned()))
}

/// Walks the paths of both ends of a range.
struct RangeWriter<'a> {
    store: &'a dyn TreeStore,
    from: Digest,
    to: Digest,
    /// The leaves of the scanned rows.
    scanned: &'a [StateLeaf],
    proof: Proof,
}

/// The lists of a [`StateRange`], before their sizes are checked.
#[derive(Default)]
struct Proof {
    shape: Vec<u8>,
    leaves: Vec<StateLeaf>,
    outside: Vec<Digest>,
}

impl RangeWriter<'_> {
    fn node(&mut self, node: &Node, path: &[u8], span: Span) -> Result<(), ViewError> {
        match node {
            Node::Empty => self.proof.subtree(&[], span),
            Node::Leaf(leaf) => self.proof.subtree(&[*leaf], span),
            Node::Inner(children) => self.children(children.as_slice(), path, 0, span),
        }
    }

    /// Writes the children of the node at `path` that begin at the slot `first`.
    fn children(
        &mut self,
        children: &[Option<Child>],
        path: &[u8],
        first: u8,
        span: Span,
    ) -> Result<(), ViewError> {
        if !span.overlaps(&self.from, &self.to) {
            self.proof.outside.push(fold(children));
            return Ok(());
        }
        if !span.contains(&self.from) && !span.contains(&self.to) {
            let below = self.scanned.partition_point(|leaf| !span.overlaps(&Digest::ZERO, &leaf.key));
            let (_, rest) = self.scanned.split_at(below);
            let (inside, _) = rest.split_at(rest.partition_point(|leaf| span.contains(&leaf.key)));
            return self.proof.subtree(inside, span);
        }
        match part(children) {
            Part::Empty => self.proof.subtree(&[], span),
            Part::One(slot, child) => {
                let path = [path, &[first | slot]].concat();
                self.node(&read_child(self.store, &child, &path)?, &path, span)
            }
            Part::Several => {
                self.proof.shape.push(StateRange::INNER);
                let (left, right) = children.split_at(children.len() / 2);
                let (low, high) = halves(span)?;
                self.children(left, path, first, low)?;
                self.children(right, path, first | u8::try_from(left.len()).unwrap_or_default(), high)
            }
        }
    }
}

impl Proof {
    /// Writes the subtree that consists of exactly these sorted leaves.
    fn subtree(&mut self, leaves: &[StateLeaf], span: Span) -> Result<(), ViewError> {
        match leaves {
            [] => self.shape.push(StateRange::EMPTY),
            [leaf] => {
                self.shape.push(StateRange::LEAF);
                self.leaves.push(*leaf);
            }
            _ => {
                self.shape.push(StateRange::INNER);
                let (low, high) = halves(span)?;
                let (left, right) = leaves.split_at(leaves.partition_point(|leaf| low.contains(&leaf.key)));
                self.subtree(left, low)?;
                self.subtree(right, high)?;
            }
        }
        Ok(())
    }
}
