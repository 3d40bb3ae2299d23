//! The format of dead letters, which preserve refused records together with the reason.
//!
//! A dead letter has the key, value and headers of its record, followed by [`DEAD_LETTER_HEADERS`] extra
//! headers. An oversized record is truncated, and the headers then give its original length and hash. The
//! extra headers also use Kafka Connect's names, so that its tools can read them.

use cybermesh_proto::{Digest, Refusal};

use super::Record;

/// The number of headers that a dead letter adds to its record.
pub const DEAD_LETTER_HEADERS: usize = 11;

/// The source record to which a dead letter refers. The writer is untrusted, so the hash is computed from the
/// dead letter's content.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RecordRef {
    /// The source partition.
    pub partition: u32,
    /// The source offset.
    pub offset: u64,
    /// The [`Record::hash`] of the contained record.
    pub hash: Digest,
}

/// Builds the dead letter for a refused record.
#[must_use]
pub fn dead_letter(topic: &str, partition: u32, record: &Record, refusal: &Refusal) -> Record {
    let (mut dead_letter, original) = record.truncated();
    let (length, hash) = original
        .map_or((String::new(), String::new()), |(length, hash)| (length.to_string(), hash.to_string()));
    let partition = partition.to_string();
    let offset = record.offset.to_string();
    let code = refusal.code.name();
    let note = refusal.note.as_ref();
    let extra = [
        ("cybermesh.topic", topic),
        ("cybermesh.partition", &partition),
        ("cybermesh.offset", &offset),
        ("cybermesh.code", code),
        ("cybermesh.whole.bytes", &length),
        ("cybermesh.whole.sha256", &hash),
        ("__connect.errors.topic", topic),
        ("__connect.errors.partition", &partition),
        ("__connect.errors.offset", &offset),
        ("__connect.errors.exception.class.name", code),
        ("__connect.errors.exception.message", note),
    ];
    dead_letter.headers.extend(extra.map(|(name, value)| (name.to_owned(), Some(value.as_bytes().to_vec()))));
    dead_letter
}

/// A parsed dead letter. All fields are unverified claims of its writer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DeadLetter {
    /// The source topic.
    pub topic: String,
    /// The source partition.
    pub partition: u32,
    /// The name of the refusal code.
    pub code: String,
    /// The human-readable reason.
    pub note: String,
    /// The record's original length in bytes, if the record was truncated.
    pub original_len: Option<u64>,
    /// The source record, possibly truncated.
    pub record: Record,
}

/// Identifies the source record of a dead letter. Returns `None` if the headers are missing or malformed.
#[must_use]
pub fn dead_letter_ref(dead_letter: &Record) -> Option<RecordRef> {
    let (headers, extra) =
        dead_letter.headers.split_at_checked(dead_letter.headers.len().checked_sub(DEAD_LETTER_HEADERS)?)?;
    let original = match text(extra, "cybermesh.whole.bytes")? {
        "" => None,
        length => Some((length.parse().ok()?, Digest::from_hex(text(extra, "cybermesh.whole.sha256")?)?)),
    };
    let offset = number(extra, "cybermesh.offset")?;
    let headers = headers.to_vec();
    let contained = Record {
        offset,
        key: dead_letter.key.clone(),
        value: dead_letter.value.clone(),
        headers,
        ..Record::default()
    };
    let partition = number(extra, "cybermesh.partition")?.try_into().ok()?;
    Some(RecordRef { partition, offset, hash: contained.hash_truncated(original) })
}

/// Parses a dead letter. Returns `None` if the headers are missing or malformed.
#[must_use]
pub fn parse_dead_letter(mut dead_letter: Record) -> Option<DeadLetter> {
    let extra = dead_letter.headers.split_off(dead_letter.headers.len().checked_sub(DEAD_LETTER_HEADERS)?);
    let owned = |name| text(&extra, name).map(str::to_owned);
    dead_letter.offset = number(&extra, "cybermesh.offset")?;
    Some(DeadLetter {
        topic: owned("cybermesh.topic")?,
        partition: number(&extra, "cybermesh.partition")?.try_into().ok()?,
        code: owned("cybermesh.code")?,
        note: owned("__connect.errors.exception.message")?,
        original_len: number(&extra, "cybermesh.whole.bytes"),
        record: dead_letter,
    })
}

fn text<'a>(extra: &'a [(String, Option<Vec<u8>>)], name: &str) -> Option<&'a str> {
    let (_, value) = extra.iter().find(|(header, _)| header == name)?;
    std::str::from_utf8(value.as_deref()?).ok()
}

fn number(extra: &[(String, Option<Vec<u8>>)], name: &str) -> Option<u64> {
    text(extra, name)?.parse().ok()
}
