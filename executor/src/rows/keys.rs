//! Builds the keys of state rows.

use cybermesh_proto::consensus::Validator;
use cybermesh_proto::hash::sha256;
use cybermesh_proto::keys::Algorithm;
use cybermesh_proto::{Epoch, Height, ItemId, Kid};

use super::Space;
use crate::subject::Subject;

/// The key of a row.
pub type Key = Vec<u8>;

/// The schema version of all key spaces.
const VERSION: u8 = 1;

/// A key range with an inclusive start and an exclusive end.
pub type Bounds = (Key, Key);

/// Concatenates the prefix of a space and `parts`.
#[must_use]
pub fn key_of(space: Space, parts: &[&[u8]]) -> Key {
    let mut key = Vec::with_capacity(80);
    key.extend([space as u8, VERSION]);
    parts.iter().for_each(|part| key.extend_from_slice(part));
    key
}

/// Returns the range of keys whose leading number is below `end`, or the whole space for `None`.
#[must_use]
pub fn below(space: Space, end: Option<u64>) -> Bounds {
    let from = key_of(space, &[]);
    let until = match end {
        Some(end) => key_of(space, &[&end.to_be_bytes()]),
        None => vec![space as u8, VERSION.saturating_add(1)],
    };
    (from, until)
}

/// Returns the smallest key above `key`. A scan resumes there, because restarting would revisit every row
/// that the scan has deleted.
#[must_use]
pub fn successor(key: &[u8]) -> Key {
    [key, &[0]].concat()
}

/// Returns the key of a space that has only one row.
#[must_use]
pub fn single(space: Space) -> Key {
    key_of(space, &[])
}

/// Returns the key of an epoch's validator set.
#[must_use]
pub fn epoch(epoch: Epoch) -> Key {
    key_of(Space::Epochs, &[&epoch.get().to_be_bytes()])
}

/// Returns the key of the administrator set that starts at a height.
#[must_use]
pub fn administrators(from: Height) -> Key {
    key_of(Space::Administrators, &[&from.get().to_be_bytes()])
}

/// Returns the key of a row that is indexed by key id.
#[must_use]
pub fn by_kid(space: Space, kid: &Kid) -> Key {
    key_of(space, &[kid.0.as_bytes()])
}

/// Returns the key of the row that reserves a public key.
#[must_use]
pub fn key_part(algorithm: Algorithm, key: &[u8]) -> Key {
    let name = sha256(&[&[u8::from(algorithm)], key]);
    key_of(Space::KeyParts, &[name.as_bytes()])
}

/// Returns the key of a stream's window.
#[must_use]
pub fn stream(kid: &Kid, stream: u32) -> Key {
    key_of(Space::Streams, &[kid.0.as_bytes(), &stream.to_be_bytes()])
}

/// Returns the key of a chunk's bitmap.
#[must_use]
pub fn chunk(kid: &Kid, stream: u32, chunk: u64) -> Key {
    key_of(Space::Chunks, &[kid.0.as_bytes(), &stream.to_be_bytes(), &chunk.to_be_bytes()])
}

/// Returns the key of a group's marks.
#[must_use]
pub fn marks(kid: &Kid, stream: u32, group: u64) -> Key {
    key_of(Space::Marks, &[kid.0.as_bytes(), &stream.to_be_bytes(), &group.to_be_bytes()])
}

/// Returns the key of a subject's score.
#[must_use]
pub fn subject(subject: &Subject) -> Key {
    subject_key(Space::Subjects, subject, &[])
}

/// Returns the key of a subject's automatic rule, or of its requested rule with the given scope and action.
#[must_use]
pub fn rule(subject: &Subject, requested: Option<(&str, u8)>) -> Key {
    match requested {
        None => subject_key(Space::Rules, subject, &[0, 1]),
        Some((scope, action)) => {
            subject_key(Space::Rules, subject, &[&[0, 2, action], scope.as_bytes()].concat())
        }
    }
}

/// Returns the range of all rules about the subject whose score has the key `subject`.
pub(crate) fn rules_about(subject: &[u8]) -> Bounds {
    let name = subject.get(2..).unwrap_or_default();
    (key_of(Space::Rules, &[name, &[0]]), key_of(Space::Rules, &[name, &[1]]))
}

/// Returns the key of an expiry. Expiries sort by time, then by the hash of the expiring row's key.
#[must_use]
pub fn due(at_ms: u64, about: &[u8]) -> Key {
    key_of(Space::Due, &[&at_ms.to_be_bytes(), sha256(&[about]).as_bytes()])
}

/// Returns the lower bound of all expiries at or after `at_ms`.
#[must_use]
pub fn due_from(at_ms: u64) -> Key {
    key_of(Space::Due, &[&at_ms.to_be_bytes()])
}

/// Returns the key of a validator's row. The row key uses the Ed25519 key, because indices change between
/// epochs.
#[must_use]
pub fn by_validator(space: Space, validator: &Validator) -> Key {
    key_of(space, &[&validator.ed25519.0])
}

/// Returns the key of a quarantine. The key includes the end, because earlier quarantines stay while they
/// affect leader selection.
#[must_use]
pub fn quarantine(ed25519: &[u8; 32], end: Height) -> Key {
    key_of(Space::Quarantines, &[ed25519, &end.get().to_be_bytes()])
}

/// Returns the range of a validator's quarantines that end after `height`.
#[must_use]
pub fn quarantines_after(ed25519: &[u8; 32], height: Height) -> Bounds {
    let below = key_of(Space::Quarantines, &[ed25519, &u64::MAX.to_be_bytes()]);
    (quarantine(ed25519, height.next()), below)
}

/// Returns the key of the positions that a validator reported for a topic.
#[must_use]
pub fn runs(validator: &Validator, topic: u16) -> Key {
    key_of(Space::Runs, &[&validator.ed25519.0, &topic.to_be_bytes()])
}

/// Returns the key of a row that is indexed by topic.
#[must_use]
pub fn by_topic(space: Space, topic: u16) -> Key {
    key_of(space, &[&topic.to_be_bytes()])
}

/// Returns the key of an offense. Offenses sort by epoch, so old epochs can be pruned as a range.
#[must_use]
pub fn offense(epoch: Epoch, id: &ItemId) -> Key {
    key_of(Space::Offenses, &[&epoch.get().to_be_bytes(), id.0.as_bytes()])
}

/// Returns the key of a governance transaction's replay marker.
#[must_use]
pub fn seen(valid_until: u64, id: &ItemId) -> Key {
    key_of(Space::Seen, &[&valid_until.to_be_bytes(), id.0.as_bytes()])
}

/// Returns the key of the redrive state of a sequence number.
#[must_use]
pub fn redriven(kid: &Kid, stream: u32, seq: u64) -> Key {
    key_of(Space::Redriven, &[kid.0.as_bytes(), &stream.to_be_bytes(), &seq.to_be_bytes()])
}

/// Returns the key of a height's roots. The rows form a ring buffer, so new heights overwrite old heights.
#[must_use]
pub fn recent(height: Height) -> Key {
    let slot = height.get().checked_rem(super::RecentRoots::KEPT).unwrap_or_default();
    key_of(Space::Recent, &[&slot.to_be_bytes()])
}

/// Joins kind and value with a zero byte, which cannot occur in either text.
fn subject_key(space: Space, subject: &Subject, suffix: &[u8]) -> Key {
    key_of(space, &[subject.kind.as_str().as_bytes(), &[0], subject.value.as_str().as_bytes(), suffix])
}
