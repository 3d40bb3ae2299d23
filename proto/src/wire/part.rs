//! Extracts single elements from an already validated encoding, without decoding the rest.

/// Returns the encoding of the element at a path of array indexes, or `None` if the element does
/// not exist.
///
/// The input must be canonical. Other input yields `None` or arbitrary bytes, which still have to
/// pass canonical decoding.
#[must_use]
pub fn part<'a>(mut bytes: &'a [u8], path: &[usize]) -> Option<&'a [u8]> {
    for index in path {
        let (elements, rest) = array(bytes)?;
        if *index as u64 >= elements {
            return None;
        }
        bytes = (0..*index).try_fold(rest, |rest, _| skip_element(rest))?;
    }
    nth(bytes, 0)
}

/// Returns the encoding at `index` in a concatenation of encodings.
#[must_use]
pub fn nth(bytes: &[u8], index: usize) -> Option<&[u8]> {
    let bytes = (0..index).try_fold(bytes, |rest, _| skip_element(rest))?;
    let rest = skip_element(bytes)?;
    bytes.get(..bytes.len().checked_sub(rest.len())?)
}

/// Returns the bytes from the first element of the inner array at `index`. The input may end before
/// that array does.
#[must_use]
pub fn elements(bytes: &[u8], index: usize) -> Option<&[u8]> {
    let (_, rest) = array(bytes)?;
    Some(array((0..index).try_fold(rest, |rest, _| skip_element(rest))?)?.1)
}

/// Returns the content of an encoded byte string.
pub fn content(bytes: &[u8]) -> Option<&[u8]> {
    Some(head(bytes)?.2)
}

/// Returns the length of an array, and the bytes after its head.
fn array(bytes: &[u8]) -> Option<(u64, &[u8])> {
    let (kind, elements, rest) = head(bytes)?;
    (kind == Kind::Array).then_some((elements, rest))
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Number,
    /// Bytes or text.
    Text,
    Array,
}

/// Returns the first element's kind, its value or length, and the bytes after its head.
fn head(bytes: &[u8]) -> Option<(Kind, u64, &[u8])> {
    let (first, rest) = bytes.split_first()?;
    let kind = match first >> 5 {
        0 | 1 => Kind::Number,
        2 | 3 => Kind::Text,
        4 => Kind::Array,
        // These values are `false`, `true` and `null`.
        7 if (20..=22).contains(&(first & 31)) => return Some((Kind::Number, 0, rest)),
        _ => return None,
    };

    let width = match first & 31 {
        short @ ..=23 => return Some((kind, short.into(), rest)),
        24 => 1,
        25 => 2,
        26 => 4,
        27 => 8,
        _ => return None,
    };
    let (number, rest) = rest.split_at_checked(width)?;
    Some((
        kind,
        number
            .iter()
            .fold(0, |number, byte| (number << 8) | u64::from(*byte)),
        rest,
    ))
}

/// Returns the bytes after the first element.
fn skip_element(mut bytes: &[u8]) -> Option<&[u8]> {
    // `open` counts the remaining elements at all depths, so deep nesting needs no recursion.
    let mut open = 1_u64;
    while open > 0 {
        let (kind, number, rest) = head(bytes)?;
        open = open.saturating_sub(1);
        bytes = rest;
        match kind {
            Kind::Number => {}
            Kind::Text => bytes = rest.get(usize::try_from(number).ok()?..)?,
            Kind::Array => open = open.checked_add(number)?,
        }
    }
    Some(bytes)
}
