//! Builds the proofs of single keys and of subtrees, and the parts of a snapshot.

use cybermesh_model::trie::Value;
use cybermesh_model::view::{RawRow, Result, ViewError};
use cybermesh_proto::scope::tenant_of;
use cybermesh_proto::snapshot::{PART_BYTES, PART_ROWS_MAX, PartRequest, SnapshotPart};
use cybermesh_proto::state_proof::{
    EntryProof, Siblings, StateKey, StateLeaf, StateProof, StateValue, key_hash, scope_of,
    subtree_of,
};
use cybermesh_proto::state_range::StateRange;
use cybermesh_proto::wire::{Blob, List};
use cybermesh_proto::{Digest, Height};

use super::branch::Branch;
use super::{StoredRow, Tree, TreeView};

/// Proves the entry of a subtree, or that the subtree is empty. The result is `None` for an unknown
/// tenant.
#[must_use]
pub fn prove_entry(tree: &Tree, subtree: &[u8]) -> Option<EntryProof> {
    let name = tenant_of(scope_of(subtree)?);
    let (neighbour, siblings) = path(Branch::Trie(&tree.tenant(name)?.subtrees), subtree);
    let (_, tenant_siblings) = path(Branch::Trie(&tree.tenants), name.as_bytes());
    Some(EntryProof {
        entry: tree.entry(subtree),
        neighbour,
        siblings,
        tenant_siblings,
    })
}

/// Proves the value or the absence of a key in the state after `height`. The result is `None` for
/// an invalid key or an unknown tenant.
#[must_use]
pub fn prove(state: &dyn TreeView, height: Height, key: &[u8]) -> Option<StateProof> {
    let tree = state.tree();
    let id = subtree_of(key)?;
    let name = StateKey::new(key.to_vec())?;
    let subtree = prove_entry(tree, id)?;
    let (neighbour, siblings) = match tree.subtree(id) {
        Some(rows) => rows.read(|root| path(root, key)),
        // The entry's proof already shows that the subtree is empty.
        None => (None, Siblings::default()),
    };
    let value = tree
        .row(key)
        .and_then(|row| StateValue::new(row.value().to_vec()));
    Some(StateProof {
        version: StateProof::VERSION,
        height,
        key: name,
        value,
        neighbour,
        siblings,
        subtree,
    })
}

/// Returns the leaf of another key at which a key's path ends, and the siblings of that path.
fn path<V: Value>(root: Branch<'_, V>, key: &[u8]) -> (Option<StateLeaf>, Siblings) {
    let hash = key_hash(key);
    let (leaf, siblings) = root.path(&hash);
    // A path has at most one sibling for each of the 256 bits of a hash.
    (
        leaf.filter(|leaf| leaf.key != hash),
        List::truncated(siblings),
    )
}

/// Returns the first leaves of a range with their proof, or `None` if the state has no such tree.
/// `state` must be the state after the height of the request.
///
/// The proven range ends at the last leaf if a limit is reached, and otherwise at the end of the
/// request.
pub fn part(state: &dyn TreeView, request: &PartRequest) -> Result<Option<SnapshotPart>> {
    let tree = state.tree();
    let name = request.tree.as_slice();

    // The name selects one of three levels: it is empty for the tree of all tenants, and otherwise
    // the id of a subtree or the name of a tenant.
    if name.is_empty() {
        return part_of(Branch::Trie(&tree.tenants), request, |tenant| {
            (
                tenant.name.clone().into_bytes(),
                tenant.subtrees.summary.hash.as_bytes().to_vec(),
            )
        });
    }

    if let Some(subtree) = tree.subtree(name) {
        return subtree.read(|root| part_of(root, request, StoredRow::to_row));
    }

    match str::from_utf8(name).ok().and_then(|name| tree.tenant(name)) {
        Some(tenant) => part_of(Branch::Trie(&tenant.subtrees), request, |subtree| {
            (subtree.id.clone(), subtree.entry().to_bytes())
        }),
        None => Ok(None),
    }
}

/// Builds a part of one tree. `read` returns the key and the value of a leaf.
fn part_of<V: Value>(
    root: Branch<'_, V>,
    request: &PartRequest,
    read: impl Fn(&V) -> RawRow,
) -> Result<Option<SnapshotPart>> {
    let PartRequest {
        height,
        from,
        mut to,
        ..
    } = *request;
    let mut hashes = Vec::new();
    let mut rows = Vec::new();
    let mut bytes = 0_usize;
    for (hash, leaf) in root
        .leaves_from(from)
        .take_while(|(hash, _)| *hash <= request.to)
    {
        let (key, value) = read(leaf);
        bytes = bytes.saturating_add(key.len()).saturating_add(value.len());
        // A part always takes its first row, whatever its size.
        if let Some(last) = hashes.last()
            && (rows.len() >= PART_ROWS_MAX || bytes > PART_BYTES)
        {
            to = *last;
            break;
        }
        hashes.push(*hash);
        rows.push((key, value));
    }

    let mut range = prove_range(root, height, from, to);
    if range.is_none() {
        // A producer can choose subjects whose hashes share long prefixes, which need a large
        // shape. The part keeps as many rows as fit, because a verifier refuses a small part that
        // ends early.
        let fitting =
            hashes.partition_point(|last| prove_range(root, height, from, *last).is_some());
        hashes.truncate(fitting);
        rows.truncate(fitting);
        range = hashes
            .last()
            .and_then(|last| prove_range(root, height, from, *last));
    }
    Ok(SnapshotPart::new(
        range.ok_or(ViewError::Bound("a range proof"))?,
        rows,
    ))
}

/// Proves the leaves with `from <= key <= to`. Returns `None` if the proof exceeds one of its
/// limits.
fn prove_range<V: Value>(
    root: Branch<'_, V>,
    height: Height,
    from: Digest,
    to: Digest,
) -> Option<StateRange> {
    let proof = root.prove_range(&from, &to);
    let shape = Blob::new(proof.shape)?;
    let leaves = List::new(proof.leaves)?;
    let outside = List::new(proof.outside)?;
    Some(StateRange {
        version: StateRange::VERSION,
        height,
        from,
        to,
        shape,
        leaves,
        outside,
    })
}

#[cfg(test)]
mod tests {
    use cybermesh_proto::Digest;
    use cybermesh_proto::limits::STATE_RANGE_SHAPE_MAX;
    use cybermesh_proto::snapshot::TreeName;

    use super::*;
    use cybermesh_model::trie::{Leaf, Trie};

    /// Returns two leaves whose keys begin with `prefix`, and differ only in the last bit of one
    /// byte.
    fn twins(prefix: u16, differing_byte: usize) -> [Leaf<Digest>; 2] {
        [0, 1].map(|last_bit| {
            let mut key = [0; 32];
            key[..2].copy_from_slice(&prefix.to_be_bytes());
            key[differing_byte] = last_bit;
            (Digest::new(key), Digest::ZERO)
        })
    }

    #[test]
    fn part_with_too_large_a_shape_keeps_all_rows_that_fit() {
        // The twins of the lower half share 23 bits, and those of the upper half 87.
        let mut leaves = Vec::new();
        for pair in 0..500 {
            leaves.extend(twins(pair * 64, 2));
        }
        for pair in 500..1000 {
            leaves.extend(twins(pair * 64, 10));
        }
        let trie = Trie::build(0, &leaves);
        let request = PartRequest::all(Height::ZERO, TreeName::default());
        let whole_shape = Branch::Trie(&trie)
            .prove_range(&request.from, &request.to)
            .shape;
        assert!(
            whole_shape.len() > STATE_RANGE_SHAPE_MAX,
            "the whole tree must not fit into one part"
        );

        let part = part_of(Branch::Trie(&trie), &request, |_| (vec![1], vec![1]))
            .unwrap()
            .unwrap();

        assert!(part.rows.len() < 2000);
        assert!(part.range.shape.as_slice().len() > STATE_RANGE_SHAPE_MAX / 2);
    }
}
