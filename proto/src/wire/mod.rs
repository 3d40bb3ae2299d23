//! The canonical CBOR encoding, and the types that track validation.
//!
//! Consensus messages are positional CBOR arrays. [`decode_canonical`] is the only decoder: it
//! limits size and nesting, and requires that re-encoding yields the same bytes. The types
//! [`Received`], [`Decoded`] and [`Verified`] ensure that an unverified message cannot reach a
//! state machine.

mod bytes;
mod canonical;
mod list;
mod number;
mod numbered;
mod part;
mod trust;
mod union;

pub use bytes::{Blob, Fixed, Text};
pub(crate) use canonical::read_format;
pub use canonical::{Wire, check_format, decode_canonical, decode_shared, encode_canonical};
pub use list::List;
pub use number::NumberOutOfRange;
pub use part::{content, elements, nth, part};
pub use prost::bytes::Bytes;
pub use trust::{Decoded, Received, Verified};

pub(crate) use crate::union;
pub(crate) use number::{NUMBER_MAX, number_newtype};
