//! Verifies the parts of a snapshot, from the tree of the tenants down to the rows.
//!
//! Each verified part names the parts that must follow, so a sender can omit nothing. A sender that
//! sends the parts unasked, such as a file, takes the last of the wanted parts first.
//!
//! ```
//! use cybermesh_proto::snapshot::{PartRequest, SnapshotPart};
//! use cybermesh_proto::{Refusal, consensus::Decision};
//! use cybermesh_verify::WantedPart;
//!
//! fn count_rows(decision: &Decision, ask: impl Fn(&PartRequest) -> SnapshotPart) -> Result<usize, Refusal> {
//!     let mut rows = 0;
//!     let mut wanted = vec![WantedPart::first(decision)];
//!     while let Some(next) = wanted.pop() {
//!         let part = next.check(ask(next.request()))?;
//!         rows += part.rows().len();
//!         wanted.extend_from_slice(part.next());
//!     }
//!     Ok(rows)
//! }
//! ```

use cybermesh_proto::consensus::Decision;
use cybermesh_proto::limits::STATE_RANGE_SHAPE_MAX;
use cybermesh_proto::snapshot::{PART_BYTES, PART_ROWS_MAX, PartRequest, SnapshotPart, TreeName};
use cybermesh_proto::state_proof::{Entry, StateLeaf};
use cybermesh_proto::{Digest, Refusal};

use crate::snapshot::false_piece;
use crate::state::check_state_range;

/// A subtree of more than 16,384 rows is fetched as 16 ranges, so that several peers can serve it
/// at once.
const SPLIT_ABOVE: u64 = 16 * 1024;

/// A part that a snapshot still lacks, with the proven root of its tree.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WantedPart {
    request: PartRequest,
    root: Digest,
    rows: u64,
}

impl WantedPart {
    /// Returns the first part of a state. The caller must verify that the decision is certified.
    #[must_use]
    pub fn first(decision: &Decision) -> Self {
        Self {
            request: PartRequest::all(decision.height, TreeName::default()),
            root: decision.state_root,
            rows: 0,
        }
    }

    /// Returns the request for the part.
    #[must_use]
    pub const fn request(&self) -> &PartRequest {
        &self.request
    }

    /// Estimates the rows in the range. The result is 0 for the upper trees, whose sizes are not
    /// known yet.
    #[must_use]
    pub const fn rows(&self) -> u64 {
        self.rows
    }

    /// Verifies the answer to the request.
    pub fn check(&self, part: SnapshotPart) -> Result<VerifiedPart, Refusal> {
        let request = &self.request;
        if part.range.height != request.height
            || part.range.from != request.from
            || part.range.to > request.to
        {
            return Err(false_piece("the part does not cover the requested range"));
        }

        let rest = request.rest_after(&part.range.to);
        let leaves = check_state_range(&part.range, &self.root)?;
        if !pairs(&part)
            .map(|(key, value)| StateLeaf::of(key, value))
            .eq(leaves)
        {
            return Err(false_piece("the rows of a part do not match its proof"));
        }
        // Without this rule, a sender could answer for ever with true parts that contain no
        // row.
        if rest.is_some() && !is_large(&part) {
            return Err(false_piece("the part ends early although it is not full"));
        }

        let rows = self.rows.saturating_sub(part.rows.len() as u64);
        let mut next = Vec::from_iter(rest.map(|request| Self {
            request,
            root: self.root,
            rows,
        }));
        let mut entries = Vec::new();
        if request.is_for_rows() {
            return Ok(VerifiedPart {
                rows: Some(part),
                entries,
                next,
            });
        }

        let invalid = || false_piece("a leaf of an upper tree is invalid");
        for (name, value) in pairs(&part) {
            let below = PartRequest::all(
                request.height,
                TreeName::new(name.to_vec()).ok_or_else(invalid)?,
            );
            if request.tree.as_slice().is_empty() {
                next.push(Self {
                    request: below,
                    root: Digest::from_slice(value).ok_or_else(invalid)?,
                    rows: 0,
                });
            } else {
                let entry = Entry::from_bytes(value).ok_or_else(invalid)?;
                next.extend(ranges(below, &entry));
                entries.push((name.to_vec(), entry));
            }
        }
        Ok(VerifiedPart {
            rows: None,
            entries,
            next,
        })
    }
}

/// Returns the ranges in which a subtree is fetched, highest first.
fn ranges(all: PartRequest, entry: &Entry) -> Vec<WantedPart> {
    if entry.rows <= SPLIT_ABOVE {
        return vec![WantedPart {
            request: all,
            root: entry.root,
            rows: entry.rows,
        }];
    }
    let mut ranges = Vec::new();
    for digit in (0..16_u8).rev() {
        let mut from = [0; 32];
        let mut to = [0xff; 32];
        from[0] = digit << 4;
        to[0] = (digit << 4) | 0x0f;
        let request = PartRequest {
            from: Digest::new(from),
            to: Digest::new(to),
            ..all.clone()
        };
        ranges.push(WantedPart {
            request,
            root: entry.root,
            rows: entry.rows / 16,
        });
    }
    ranges
}

fn pairs(part: &SnapshotPart) -> impl ExactSizeIterator<Item = (&[u8], &[u8])> {
    part.rows
        .iter()
        .map(|(key, value)| (key.as_slice(), value.as_slice()))
}

/// Returns whether a part uses a quarter of one of its limits.
fn is_large(part: &SnapshotPart) -> bool {
    let sizes = pairs(part).flat_map(|(key, value)| [key.len(), value.len()]);
    part.rows.len() >= PART_ROWS_MAX / 4
        || part.range.shape.as_slice().len() >= STATE_RANGE_SHAPE_MAX / 4
        || sizes.sum::<usize>() >= PART_BYTES / 4
}

/// Rows or entries that belong to the certified state.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct VerifiedPart {
    rows: Option<SnapshotPart>,
    entries: Vec<(Vec<u8>, Entry)>,
    next: Vec<WantedPart>,
}

impl VerifiedPart {
    /// Returns the keys and values, ascending by hashed key. A part of an upper tree has none.
    pub fn rows(&self) -> impl ExactSizeIterator<Item = (&[u8], &[u8])> {
        let rows = self.rows.as_ref().map_or([].as_slice(), |part| &part.rows);
        rows.iter()
            .map(|(key, value)| (key.as_slice(), value.as_slice()))
    }

    /// Returns the subtree ids and entries in a part of a tenant's tree.
    #[must_use]
    pub fn entries(&self) -> &[(Vec<u8>, Entry)] {
        &self.entries
    }

    /// Returns the parts that this part makes wanted: the rest of its range, and the trees below
    /// its leaves.
    #[must_use]
    pub fn next(&self) -> &[WantedPart] {
        &self.next
    }
}
