//! Dead letters: records that no block takes, kept as they were, with the reason.
//!
//! Key, value and headers are those of the record; behind its headers stand [`DEAD_LETTER_HEADERS`] more. Where all of it would be too large for
//! the topic, the letter has the beginnings of key and value, and length and hash of the whole. Kafka Connect's names stand beside
//! ours, so that its tools find their way.

use cybermesh_proto::{Digest, Refusal};

use super::Record;

/// How many headers a letter has more than its record.
pub const DEAD_LETTER_HEADERS: usize = 11;

/// Which record a letter is about. Whoever wrote it may lie: the mark is made of what the letter holds.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RecordRef {
    /// The partition it was read from.
    pub partition: u32,
    /// Its offset there.
    pub offset: u64,
    /// The mark of what the letter holds.
    pub hash: Digest,
}

/// The letter about a record of a topic's partition.
#[must_use]
pub fn dead_letter(topic: &str, partition: u32, record: &Record, refusal: &Refusal) -> Record {
    let (mut dead_letter, whole) = record.truncated();
    let (length, hash) =
        whole.map_or((String::new(), String::new()), |(length, hash)| (length.to_string(), hash.to_string()));
    let partition = partition.to_string();
    let offset = record.offset.to_string();
    let code = refusal.code.name();
    let note = refusal.note.as_ref();
    let ours = [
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
    dead_letter.headers.extend(ours.map(|(name, value)| (name.to_owned(), Some(value.as_bytes().to_vec()))));
    dead_letter
}

/// A letter as people read it. Whoever wrote it may lie.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DeadLetter {
    /// The topic of the record.
    pub topic: String,
    /// Its partition.
    pub partition: u32,
    /// The code that it ended with.
    pub code: String,
    /// Why, for people.
    pub note: String,
    /// The length of the whole record, where only its beginning is kept.
    pub original_len: Option<u64>,
    /// The record as it was, or its beginning.
    pub record: Record,
}

/// What a letter is about, if it is one.
#[must_use]
pub fn dead_letter_ref(dead_letter: &Record) -> Option<RecordRef> {
    let (headers, ours) =
        dead_letter.headers.split_at_checked(dead_letter.headers.len().checked_sub(DEAD_LETTER_HEADERS)?)?;
    let whole = match text(ours, "cybermesh.whole.bytes")? {
        "" => None,
        length => Some((length.parse().ok()?, Digest::from_hex(text(ours, "cybermesh.whole.sha256")?)?)),
    };
    let offset = number(ours, "cybermesh.offset")?;
    let headers = headers.to_vec();
    let kept = Record {
        offset,
        key: dead_letter.key.clone(),
        value: dead_letter.value.clone(),
        headers,
        ..Record::default()
    };
    let partition = number(ours, "cybermesh.partition")?.try_into().ok()?;
    Some(RecordRef { partition, offset, hash: kept.hash_truncated(whole) })
}

/// Opens a letter, if it is one.
#[must_use]
pub fn parse_dead_letter(mut dead_letter: Record) -> Option<DeadLetter> {
    let ours = dead_letter.headers.split_off(dead_letter.headers.len().checked_sub(DEAD_LETTER_HEADERS)?);
    let owned = |name| text(&ours, name).map(str::to_owned);
    dead_letter.offset = number(&ours, "cybermesh.offset")?;
    Some(DeadLetter {
        topic: owned("cybermesh.topic")?,
        partition: number(&ours, "cybermesh.partition")?.try_into().ok()?,
        code: owned("cybermesh.code")?,
        note: owned("__connect.errors.exception.message")?,
        original_len: number(&ours, "cybermesh.whole.bytes"),
        record: dead_letter,
    })
}

fn text<'a>(ours: &'a [(String, Option<Vec<u8>>)], name: &str) -> Option<&'a str> {
    let (_, value) = ours.iter().find(|(header, _)| header == name)?;
    std::str::from_utf8(value.as_deref()?).ok()
}

fn number(ours: &[(String, Option<Vec<u8>>)], name: &str) -> Option<u64> {
    text(ours, name)?.parse().ok()
}
