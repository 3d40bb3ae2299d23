//! A record as it was read, and the mark by which it is known again.

use cybermesh_proto::Digest;
use cybermesh_proto::domain::Domain;
use cybermesh_proto::hash::{sha256, tagged};

/// 960 KiB: with the headers of a letter it stays below the megabyte that brokers take by default.
const UNTRUNCATED_MAX: usize = 960 * 1024;
/// 64 bytes for a header beside its name and value: it takes so much in memory, and less on its way.
const HEADER_OVERHEAD: usize = 64;
/// 4 KiB of what is larger: enough to see what it was.
const PREFIX: usize = 4096;

/// A record of a partition.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Record {
    /// Its offset.
    pub offset: u64,
    /// Its key.
    pub key: Option<Vec<u8>>,
    /// Its value.
    pub value: Option<Vec<u8>>,
    /// Its headers, in order.
    pub headers: Vec<(String, Option<Vec<u8>>)>,
    /// When it was written, by the broker's clock or its writer's; 0 if nobody says. It is no part of the mark.
    pub time_ms: u64,
}

impl Record {
    /// What it takes in memory, about.
    #[must_use]
    pub fn memory_size(&self) -> usize {
        self.bytes().saturating_add(HEADER_OVERHEAD.saturating_mul(self.headers.len()))
    }

    /// The length of its parts.
    fn bytes(&self) -> usize {
        let length = |part: &Option<Vec<u8>>| part.as_ref().map_or(0, Vec::len);
        let headers = self.headers.iter().flat_map(|(name, value)| [name.len(), length(value)]);
        headers.chain([length(&self.key), length(&self.value)]).fold(0, usize::saturating_add)
    }

    /// The record as a letter holds it, and length and hash of the whole if that is not all of it.
    pub(super) fn truncated(&self) -> (Self, Option<(u64, Digest)>) {
        if self.memory_size() <= UNTRUNCATED_MAX {
            return (self.clone(), None);
        }
        let original = (self.bytes() as u64, sha256(&[&self.encode(None)]));
        let cut =
            |part: &Option<Vec<u8>>| part.as_ref().map(|part| part.iter().take(PREFIX).copied().collect());
        let truncated = Self { key: cut(&self.key), value: cut(&self.value), headers: Vec::new(), ..*self };
        (truncated, Some(original))
    }

    /// What tells it from any other record at its offset. A letter of it has the same.
    #[must_use]
    pub fn hash(&self) -> Digest {
        let (truncated, original) = self.truncated();
        truncated.hash_truncated(original)
    }

    pub(super) fn hash_truncated(&self, original: Option<(u64, Digest)>) -> Digest {
        tagged(Domain::SOURCE_RECORD, &self.encode(original))
    }

    /// Every part with its length before it; an absent part is not an empty one.
    fn encode(&self, original: Option<(u64, Digest)>) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(self.bytes().saturating_add(64));
        let mut put = |part: Option<&[u8]>| {
            bytes.extend_from_slice(&part.map_or(u64::MAX, |part| part.len() as u64).to_be_bytes());
            bytes.extend_from_slice(part.unwrap_or_default());
        };
        put(self.key.as_deref());
        put(self.value.as_deref());
        for (name, value) in &self.headers {
            put(Some(name.as_bytes()));
            put(value.as_deref());
        }
        if let Some((length, hash)) = original {
            put(Some(&length.to_be_bytes()));
            put(Some(hash.as_bytes()));
        }
        bytes
    }
}
