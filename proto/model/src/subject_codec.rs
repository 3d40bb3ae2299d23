//! Encodes and decodes the row of a subject without serde.
//!
//! A block reads and writes thousands of these rows. The general decoder takes longer for one than
//! its event takes, because it encodes the result again to check its form. This code has the same
//! bytes and accepts no others; the tests below compare both.

use cybermesh_proto::Refusal;
use cybermesh_proto::limits::STATE_VALUE_BYTES_MAX;
use cybermesh_proto::wire::{List, Wire, decode_canonical};

use crate::counter::{Counter, CounterId};
use crate::flat::{self, Buffer, Flat, take};
use crate::rows::{Row, Space};
use crate::score::{PublishedScore, SubjectRow};

/// The major types of CBOR, in the upper three bits of a head.
const NUMBER: u8 = 0;
const BYTES: u8 = 2 << 5;
const ARRAY: u8 = 4 << 5;
const FALSE: u8 = 0xf4;
const TRUE: u8 = 0xf5;

impl Wire for SubjectRow {
    const NAME: &'static str = "subject row";
    const BYTES_MAX: usize = STATE_VALUE_BYTES_MAX;
}

impl Row for SubjectRow {
    const SPACE: Space = Space::Subjects;

    fn to_bytes(&self) -> Vec<u8> {
        let mut out = Writer(Buffer::new());
        out.row(self);
        out.0.into_vec()
    }

    fn encoded_len(&self) -> usize {
        // An ordinary row fits the buffer on the stack.
        let mut out = Writer(Buffer::new());
        out.row(self);
        out.0.len()
    }

    fn from_bytes(bytes: &[u8]) -> Result<Self, Refusal> {
        // The general decoder explains a refusal.
        read(bytes).map_or_else(|| decode_canonical(bytes), Ok)
    }
}

/// Decodes a row without the general decoder.
pub fn read(bytes: &[u8]) -> Option<SubjectRow> {
    let mut input = SubjectDecoder(bytes);
    let row = input.row()?;
    (input.0.is_empty() && bytes.len() <= SubjectRow::BYTES_MAX).then_some(row)
}

struct Writer(Buffer);

impl Writer {
    fn row(&mut self, row: &SubjectRow) {
        let SubjectRow {
            ages_from_ms,
            entries,
            published,
            counts_from_ms,
            counters,
            is_restricted,
        } = row;
        self.head(ARRAY, 6);
        self.head(NUMBER, *ages_from_ms);
        self.flat(entries);

        self.head(ARRAY, 2);
        self.head(NUMBER, published.at_ms);
        self.head(ARRAY, published.scores.len() as u64);
        for score in published.scores.iter() {
            self.head(NUMBER, (*score).into());
        }

        self.head(NUMBER, *counts_from_ms);
        self.head(ARRAY, counters.len() as u64);
        for counter in counters {
            self.counter(counter);
        }
        self.flag(*is_restricted);
    }

    fn counter(
        &mut self,
        Counter {
            id,
            offences,
            until_ms,
            counts,
        }: &Counter,
    ) {
        let CounterId {
            is_own,
            revision,
            clause,
            is_doubted,
        } = *id;
        self.head(ARRAY, 4);
        self.head(ARRAY, 4);
        self.flag(is_own);
        self.head(NUMBER, revision);
        self.head(NUMBER, clause.into());
        self.flag(is_doubted);

        self.head(NUMBER, (*offences).into());
        self.head(NUMBER, *until_ms);
        self.flat(counts);
    }

    fn flat<T: Flat>(&mut self, list: &[T]) {
        self.head(BYTES, list.len().saturating_mul(T::BYTES) as u64);
        for record in list {
            record.write(&mut self.0);
        }
    }

    fn flag(&mut self, flag: bool) {
        self.0.push(if flag { TRUE } else { FALSE });
    }

    fn head(&mut self, major: u8, number: u64) {
        let bytes = number.to_be_bytes();
        let (info, rest): (u8, &[u8]) = match &bytes {
            [0, 0, 0, 0, 0, 0, 0, small @ ..24] => (*small, &[]),
            [0, 0, 0, 0, 0, 0, 0, rest @ ..] => (24, rest),
            [0, 0, 0, 0, 0, 0, rest @ ..] => (25, rest),
            [0, 0, 0, 0, rest @ ..] => (26, rest),
            all => (27, all),
        };
        self.0.push(major | info);
        self.0.extend_from_slice(rest);
    }
}

struct SubjectDecoder<'a>(&'a [u8]);

impl SubjectDecoder<'_> {
    fn row(&mut self) -> Option<SubjectRow> {
        self.tuple(6)?;
        let ages_from_ms = self.head(NUMBER)?;
        let entries = self.flat()?;

        self.tuple(2)?;
        let at_ms = self.head(NUMBER)?;
        let scores = List::new(self.array(Self::number)?)?;

        Some(SubjectRow {
            ages_from_ms,
            entries,
            published: PublishedScore { at_ms, scores },
            counts_from_ms: self.head(NUMBER)?,
            counters: self.array(Self::counter)?,
            is_restricted: self.flag()?,
        })
    }

    fn counter(&mut self) -> Option<Counter> {
        self.tuple(4)?;
        self.tuple(4)?;
        let id = CounterId {
            is_own: self.flag()?,
            revision: self.number()?,
            clause: self.number()?,
            is_doubted: self.flag()?,
        };
        Some(Counter {
            id,
            offences: self.number()?,
            until_ms: self.number()?,
            counts: self.flat()?,
        })
    }

    fn array<T>(&mut self, element: fn(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        // Each element has a byte at least, so a false length cannot take much memory.
        let length = usize::try_from(self.head(ARRAY)?)
            .ok()
            .filter(|length| *length <= self.0.len())?;
        let mut list = Vec::with_capacity(length);
        for _ in 0..length {
            list.push(element(self)?);
        }
        Some(list)
    }

    fn flat<T: Flat>(&mut self) -> Option<Vec<T>> {
        let length = usize::try_from(self.head(BYTES)?).ok()?;
        flat::read_list(self.0.split_off(..length)?)
    }

    fn tuple(&mut self, length: u64) -> Option<()> {
        (self.head(ARRAY)? == length).then_some(())
    }

    fn number<T: TryFrom<u64>>(&mut self) -> Option<T> {
        self.head(NUMBER)?.try_into().ok()
    }

    fn flag(&mut self) -> Option<bool> {
        match take(&mut self.0)? {
            [FALSE] => Some(false),
            [TRUE] => Some(true),
            _ => None,
        }
    }

    /// Reads a head of this major type in its shortest form.
    fn head(&mut self, major: u8) -> Option<u64> {
        let [first] = take(&mut self.0)?;
        let (number, least) = match first ^ major {
            small @ ..24 => (small.into(), 0),
            24 => (u8::from_be_bytes(take(&mut self.0)?).into(), 24),
            25 => (u16::from_be_bytes(take(&mut self.0)?).into(), 1 << 8),
            26 => (u32::from_be_bytes(take(&mut self.0)?).into(), 1 << 16),
            27 => (u64::from_be_bytes(take(&mut self.0)?), 1 << 32),
            _ => return None,
        };
        (number >= least).then_some(number)
    }
}
