//! Counts the retries of a record in one of its headers.

use cybermesh_kafka::source::Record;

/// The Kafka header that counts the retries of a record.
pub(super) const ATTEMPT_HEADER: &str = "cybermesh.attempt";
/// Maximum number of retries of a record, the same limit as for redrives.
pub const ATTEMPTS_MAX: u32 = 5;

/// Counts one more retry in a record's header.
pub(super) fn with_next_attempt(mut record: Record) -> Record {
    let next = attempts_of(&record).saturating_add(1).to_string();
    record.headers.retain(|(name, _)| name != ATTEMPT_HEADER);
    record
        .headers
        .push((ATTEMPT_HEADER.to_owned(), Some(next.into_bytes())));
    record
}

pub(super) fn attempts_of(record: &Record) -> u32 {
    let header = record
        .headers
        .iter()
        .find(|(name, _)| name == ATTEMPT_HEADER);
    let value = header.and_then(|(_, value)| value.as_deref());
    value
        .and_then(|value| std::str::from_utf8(value).ok()?.parse().ok())
        .unwrap_or(0)
}
