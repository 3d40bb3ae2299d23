//! The ranges of hashed keys that a chosen snapshot still lacks. All times are in ticks.

use cybermesh_proto::snapshot::{PartRequest, SnapshotPart};
use cybermesh_proto::{Digest, Refusal};
use cybermesh_verify::{VerifiedHead, VerifiedPart};

/// The keys are divided into 16 ranges by their first hex digit, so up to 16 peers serve different rows.
const RANGES: u8 = 16;
/// An idle peer takes over a range that another peer has not delivered within half a second.
const TAKE_OVER: u64 = 2;

/// One attempt to fetch the rows of one height.
#[derive(Clone, Debug)]
pub(crate) struct Download {
    pub(crate) head: VerifiedHead,
    /// Each missing range, with the time from which a peer may be asked for it.
    missing: Vec<(PartRequest, u64)>,
    /// The time of the first refusal after the last part.
    pub(crate) refused_since: Option<u64>,
}

impl Download {
    pub(crate) fn new(head: VerifiedHead) -> Self {
        let range = |digit: u8| {
            let mut from = [0; 32];
            let mut to = [0xff; 32];
            from[0] = digit << 4;
            to[0] = digit << 4 | 0x0f;
            (PartRequest { height: head.decision().height, from: Digest::new(from), to: Digest::new(to) }, 0)
        };
        Self { missing: (0..RANGES).map(range).collect(), head, refused_since: None }
    }

    /// Chooses a range for an idle peer. Ranges that no peer works on come first, in turn.
    pub(crate) fn assign(&mut self, now: u64) -> Option<PartRequest> {
        let (request, free_at) = self.missing.iter_mut().min_by_key(|(_, free_at)| *free_at)?;
        if now < *free_at {
            return None;
        }
        *free_at = now + TAKE_OVER;
        Some(*request)
    }

    /// Verifies a part. The result is `None` if another peer was faster.
    pub(crate) fn accept(
        &mut self,
        request: &PartRequest,
        part: SnapshotPart,
    ) -> Result<Option<VerifiedPart>, Refusal> {
        let Some(index) = self.missing.iter().position(|(missing, _)| missing == request) else {
            return Ok(None);
        };
        let part = self.head.check_part(request, part)?;
        self.missing.remove(index);
        self.missing.extend(part.rest().map(|rest| (rest, 0)));
        self.refused_since = None;
        Ok(Some(part))
    }

    pub(crate) const fn is_complete(&self) -> bool {
        self.missing.is_empty()
    }

    /// Returns the fetched share of the hashed keys, which is close to the share of the rows.
    pub(crate) fn percent(&self) -> u32 {
        let prefix = |key: &Digest| u32::from(u16::from_be_bytes([key.as_bytes()[0], key.as_bytes()[1]]));
        let widths = self.missing.iter().map(|(range, _)| prefix(&range.to) - prefix(&range.from) + 1);
        100 - (100 * widths.sum::<u32>()).div_ceil(1 << 16)
    }
}
