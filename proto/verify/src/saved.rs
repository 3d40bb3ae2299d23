//! Parses saved records, in the format that `kcat -f '%t %p %o %S\n%s\n'` writes.
//!
//! ```text
//! control.events.v1 3 17 412 ⏎     topic, partition, offset, length of the value (-1: none)
//! the 412 bytes of the value ⏎
//! ```

use cybermesh_proto::{Code, Refusal};

/// The size limit of a header line. A topic name has at most 249 bytes.
const HEAD_BYTES_MAX: usize = 512;
/// The limit exceeds the largest epoch change and the largest commits record.
const VALUE_BYTES_MAX: usize = 2 * 1024 * 1024;

/// A record as it was saved.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SavedRecord {
    /// The topic's name.
    pub topic: String,
    /// The partition.
    pub partition: u32,
    /// The offset in the partition.
    pub offset: u64,
    /// The value.
    pub value: Vec<u8>,
}

impl SavedRecord {
    /// Encodes the record in the format that [`Self::next`] parses.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        let head = format!("{} {} {} {}\n", self.topic, self.partition, self.offset, self.value.len());
        [head.as_bytes(), &self.value, b"\n"].concat()
    }

    /// Parses one record and advances `bytes`. Returns `None` if the record is incomplete.
    pub fn next(bytes: &mut &[u8]) -> Result<Option<Self>, Refusal> {
        let damaged = |note: &'static str| Refusal::new(Code::WireMalformed, note);
        let begin = bytes.get(..HEAD_BYTES_MAX).unwrap_or(bytes);
        let Some(end) = begin.iter().position(|byte| *byte == b'\n') else {
            let long = begin.len() == HEAD_BYTES_MAX;
            return if long {
                Err(damaged("expected a line `topic partition offset length`"))
            } else {
                Ok(None)
            };
        };
        let head = begin.get(..end).and_then(Self::head);
        let (mut saved, length) =
            head.ok_or_else(|| damaged("expected a line `topic partition offset length`"))?;
        if length > VALUE_BYTES_MAX {
            return Err(Refusal::new(Code::WireTooLarge, format!("a value of {length} bytes is too large")));
        }
        // The value begins after the newline.
        let body = end.saturating_add(1);
        let after = body.saturating_add(length);
        let (Some(value), Some(last)) = (bytes.get(body..after), bytes.get(after)) else { return Ok(None) };
        if *last != b'\n' {
            return Err(damaged("a value does not have its declared length"));
        }
        saved.value = value.to_vec();
        *bytes = bytes.get(after.saturating_add(1)..).unwrap_or_default();
        Ok(Some(saved))
    }

    /// Parses a header line into a record without a value, and the declared length.
    fn head(line: &[u8]) -> Option<(Self, usize)> {
        let mut words = std::str::from_utf8(line).ok()?.split(' ');
        let (topic, partition, offset) = (words.next()?, words.next()?, words.next()?);
        let (length, None) = (words.next()?, words.next()) else { return None };
        let is_number = |word: &&str| word.bytes().all(|byte| byte.is_ascii_digit());
        let are_numbers =
            [partition, offset, length.strip_prefix("-1").unwrap_or(length)].iter().all(is_number);
        if !are_numbers || !topic.bytes().all(|byte| byte.is_ascii_graphic()) {
            return None;
        }
        let length = if length == "-1" { 0 } else { length.parse().ok()? };
        let (partition, offset) = (partition.parse().ok()?, offset.parse().ok()?);
        Some((Self { topic: topic.to_owned(), partition, offset, value: Vec::new() }, length))
    }
}
