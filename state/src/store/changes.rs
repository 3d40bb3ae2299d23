//! Reads the writes of past blocks with their proof, which [`cybermesh_verify::changes`] defines.
//!
//! The stale list of a height names the rows that the block wrote. All blocks of a proof share one witness, so a proof
//! reads only one version of the tree.

use cybermesh_executor::tree::{self, WitnessNode};
use cybermesh_proto::Height;
use cybermesh_proto::consensus::Decision;
use cybermesh_proto::state_proof::{StateKey, StateValue, key_hash};
use cybermesh_proto::wire::{Blob, List, Wire as _, encode_canonical};
use cybermesh_verify::changes::{ChangeProof, HEIGHTS_MAX, StateWrite, WRITES_MAX};

use super::versions::Version;
use super::{REPLACED, ROWS, StateReader, keys};
use crate::error::StateError;
use crate::expiry::Floor;
use crate::family::Family;

/// A proof ends with the block that brings it to 2,048 writes, so that other reads do not wait long.
const WRITES_ENOUGH: usize = 2048;

impl StateReader {
    /// Returns the encoded [`ChangeProof`] of the block after `before`, and of further blocks up to `last`.
    ///
    /// The result is `None` if that block alone exceeds the limits of a proof, or if `before` is height 0, which has no
    /// decision.
    pub fn changes(&self, before: Height, last: Height) -> Result<Option<Vec<u8>>, StateError> {
        let first = before.next();
        self.retained(Floor::State, before, || {
            self.check_retained(last.max(first))?;
            let Some(previous) = self.decision(before)? else { return Ok(None) };
            match self.prove_changes(&previous, last.max(first))? {
                // A later block may be the large one.
                None if last > first => self.prove_changes(&previous, first),
                proof => Ok(proof),
            }
        })
    }

    fn prove_changes(&self, previous: &Decision, last: Height) -> Result<Option<Vec<u8>>, StateError> {
        let mut counts = Vec::new();
        let mut writes = Vec::new();
        let mut bytes = 0;
        for height in (previous.height.next().get()..=last.get()).take(HEIGHTS_MAX).map(Height::new) {
            let rows = self.written_rows(height)?;
            if writes.len() + rows.len() > WRITES_MAX {
                return Ok(None);
            }
            for row in &rows {
                let write = self.write_at(row, height)?;
                bytes += write.value.as_ref().map_or(0, |value| value.as_slice().len());
                if bytes > ChangeProof::BYTES_MAX {
                    return Ok(None);
                }
                writes.push(write);
            }
            counts.push(u32::try_from(rows.len()).unwrap_or(u32::MAX));
            if writes.len() >= WRITES_ENOUGH {
                break;
            }
        }
        let mut hashed: Vec<_> = writes.iter().map(|write| key_hash(write.key.as_slice())).collect();
        hashed.sort_unstable();
        let witness = tree::witness(self, previous.height, &hashed)?;
        Ok(encode(previous, witness, counts, writes))
    }

    /// Returns the write of the block at `height` to a key of `rows`. The reads have the order that [`super::rows`]
    /// explains.
    fn write_at(&self, row: &[u8], height: Height) -> Result<StateWrite, StateError> {
        if let Some(bytes) = self.db.get(&ROWS, row)?
            && Version::decode(&ROWS, row, &bytes)?.height == height
        {
            return decode_write(&ROWS, row, &bytes);
        }
        let later = self.db.first(&REPLACED, &keys::replaced(row, height.next()), &keys::row_end(row))?;
        if let Some((name, bytes)) = later
            && !bytes.is_empty()
        {
            return decode_write(&REPLACED, &name, &bytes);
        }
        // The block deleted the row, so only the replaced version knows the plain key.
        let name = keys::replaced(row, height);
        let old = decode_write(&REPLACED, &name, &self.db.get_required(&REPLACED, &name)?)?;
        Ok(StateWrite { key: old.key, value: None })
    }
}

fn decode_write(family: &Family, name: &[u8], bytes: &[u8]) -> Result<StateWrite, StateError> {
    let Version { key, value, .. } = Version::decode(family, name, bytes)?;
    match (StateKey::new(key.to_vec()), StateValue::new(value.to_vec())) {
        (Some(key), Some(value)) => Ok(StateWrite { key, value: Some(value) }),
        _ => Err(family.damaged(name, "oversized row")),
    }
}

/// Encodes a proof, or returns `None` if the proof exceeds a limit.
fn encode(
    previous: &Decision,
    witness: Vec<WitnessNode>,
    counts: Vec<u32>,
    writes: Vec<StateWrite>,
) -> Option<Vec<u8>> {
    let mut shape = Vec::with_capacity(witness.len());
    let mut hashes = Vec::new();
    for node in witness {
        match node {
            WitnessNode::Empty => shape.push(ChangeProof::EMPTY),
            WitnessNode::Inner => shape.push(ChangeProof::INNER),
            WitnessNode::Leaf(leaf) => {
                shape.push(ChangeProof::LEAF);
                hashes.extend([leaf.key, leaf.value]);
            }
            WitnessNode::Closed(hash) => {
                shape.push(ChangeProof::CLOSED);
                hashes.push(hash);
            }
        }
    }
    let bytes = encode_canonical(&ChangeProof {
        previous: previous.clone(),
        shape: Blob::new(shape)?,
        hashes: List::new(hashes)?,
        counts: List::new(counts)?,
        writes: List::new(writes)?,
    });
    (bytes.len() <= ChangeProof::BYTES_MAX).then_some(bytes)
}
