//! Fills a new store with the state of one height: first the rows, in any order, and then their tree.
//!
//! The tree is built from the rows as they stand on disk, so its root also proves that they are complete.

use cybermesh_executor::tree::Builder;
use cybermesh_executor::view::{LAST_HASH, scan_all, space_of};
use cybermesh_proto::state_proof::{StateLeaf, key_hash, value_hash};
use cybermesh_proto::{Digest, Height};

use super::rows::Current;
use super::versions::{Version, put_nodes};
use super::{KEYS, ROWS, keys};
use crate::db::{Batch, Db};
use crate::error::StateError;

/// One write has the nodes of 16,384 leaves, about 3 MB.
const STEP_LEAVES: usize = 16 * 1024;

/// Writes rows that stand since `height`. Writing a row twice does no harm.
pub(super) fn put_rows<'a>(
    batch: &mut Batch<'_>,
    height: Height,
    rows: impl IntoIterator<Item = (&'a [u8], &'a [u8])>,
) {
    let mut names = Vec::new();
    for (key, value) in rows {
        batch.put(&ROWS, &keys::row(space_of(key), &key_hash(key)), &Version { height, key, value }.encode());
        names.push(key);
    }
    // The memtable inserts sorted keys faster.
    names.sort_unstable();
    for name in names {
        batch.put(&KEYS, &keys::live(name), &[]);
    }
}

/// Writes the tree of all rows as the version `height`, and returns its root. `progress` receives the number
/// of rows done, and its error ends the build.
pub(super) fn build_tree(
    db: &Db,
    height: Height,
    mut progress: impl FnMut(u64) -> Result<(), StateError>,
) -> Result<Digest, StateError> {
    let write = |nodes: Vec<_>| {
        let mut batch = db.batch();
        put_nodes(&mut batch, &nodes);
        db.write(batch)
    };
    let rows = Current(db);
    let mut leaves = scan_all(&rows, &Digest::ZERO, &LAST_HASH)?
        .map(|row| row.map(|row| StateLeaf { key: row.hash, value: value_hash(&row.value) }));
    let mut builder = Builder::new(height);
    let mut done = 0;
    loop {
        let step: Vec<_> = leaves.by_ref().take(STEP_LEAVES).collect::<Result<_, _>>()?;
        if step.is_empty() {
            let (root, nodes) = builder.finish()?;
            write(nodes)?;
            return Ok(root);
        }
        write(builder.extend(&step)?)?;
        done += step.len() as u64;
        progress(done)?;
    }
}
