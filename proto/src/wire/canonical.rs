//! Canonical CBOR: `limit → decode → encode again → compare`.
//!
//! CBOR decoders accept many encodings of one value: overlong integers, indefinite lengths, tags, surplus
//! elements and trailing bytes. Different encodings of one message would have different hashes. The decoder
//! therefore accepts only the bytes that the encoder produces.
//!
//! Input above the message's size limit is refused with `wire.too_large` before parsing. Any non-canonical
//! input is refused with `wire.malformed`.

use std::io;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::{Code, Refusal};

/// The nesting limit. The deepest messages nest less than half as deep.
const DEPTH_MAX: usize = 16;

/// A message with one canonical encoding.
pub trait Wire: Serialize + DeserializeOwned {
    /// The name used in vectors, logs and documents.
    const NAME: &'static str;
    /// The largest encoding that is ever parsed, in bytes.
    const BYTES_MAX: usize;

    /// Checks the rules that need only the message: ordering, ranges and consistency between fields.
    fn check_shape(&self) -> Result<(), Refusal> {
        Ok(())
    }
}

/// Returns the canonical encoding of a message.
///
/// Encoding into memory cannot fail for the types of this crate, because they contain no map, float or
/// foreign type.
#[must_use]
pub fn encode_canonical<T: Serialize + ?Sized>(value: &T) -> Vec<u8> {
    // Most statements fit 256 bytes without a reallocation.
    let mut bytes = Vec::with_capacity(256);
    let written = ciborium::into_writer(value, &mut bytes);
    debug_assert!(written.is_ok(), "a consensus type must always encode");
    bytes
}

/// Decodes a message from exactly its canonical bytes.
pub fn decode_canonical<T: Wire>(bytes: &[u8]) -> Result<T, Refusal> {
    if bytes.len() > T::BYTES_MAX {
        let note = format!(
            "the input has {} bytes, but the limit for `{}` is {}",
            bytes.len(),
            T::NAME,
            T::BYTES_MAX
        );
        return Err(Refusal::new(Code::WireTooLarge, note));
    }
    let value: T = decode_guarded(bytes)?;
    value.check_shape()?;
    Ok(value)
}

#[allow(clippy::disallowed_methods)] // All other code must decode CBOR through this function.
fn decode_guarded<T: Wire>(bytes: &[u8]) -> Result<T, Refusal> {
    let malformed = || {
        Refusal::new(Code::WireMalformed, format!("the input is not the canonical encoding of `{}`", T::NAME))
    };
    let value: T =
        ciborium::de::from_reader_with_recursion_limit(bytes, DEPTH_MAX).map_err(|_| malformed())?;
    let mut expected = Expected(bytes);
    let is_equal = ciborium::into_writer(&value, &mut expected).is_ok() && expected.0.is_empty();
    if is_equal { Ok(value) } else { Err(malformed()) }
}

/// A writer that accepts only these bytes, so that the comparison needs no second copy of the message.
struct Expected<'a>(&'a [u8]);

impl io::Write for Expected<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0 = self.0.strip_prefix(bytes).ok_or(io::ErrorKind::InvalidData)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
