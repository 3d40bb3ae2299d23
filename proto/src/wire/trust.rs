//! Types that track the validation of a message: `Received → Decoded → Verified`.
//!
//! External bytes are [`Received`]. Decoding checks size, encoding and shape, and yields [`Decoded`], which
//! keeps the original bytes. Verification checks every signature and yields [`Verified`], the only type that
//! the state machines accept. Other crates cannot construct these types in any other way.

use core::marker::PhantomData;

use super::{Bytes, Wire, decode_canonical, encode_canonical};
use crate::Refusal;
use crate::consensus::Committee;
use crate::keys::SignatureCheck;

/// Bytes that claim to be a `T`.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Received<T> {
    bytes: Vec<u8>,
    kind: PhantomData<T>,
}

/// A canonically encoded `T` of valid shape, whose signatures are not verified yet.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Decoded<T> {
    value: T,
    bytes: Bytes,
}

/// A `T` whose signatures are all valid under the keys of its epoch.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Verified<T> {
    value: T,
    /// Clones share the bytes, because a batch can have several megabytes.
    bytes: Bytes,
}

/// A message that can be verified with the keys of its epoch.
pub trait Checked: Wire {
    /// Runs the cheap checks on all nested certificates: the signers, their number and the signature lengths.
    fn check_form(&self, _committee: &Committee) -> Result<(), Refusal> {
        Ok(())
    }

    /// Checks every signature.
    fn check(&self, committee: &Committee, signatures: &dyn SignatureCheck) -> Result<(), Refusal>;
}

impl<T: Wire> Received<T> {
    /// Wraps external bytes.
    #[must_use]
    pub fn new(bytes: Vec<u8>) -> Self {
        Self { bytes, kind: PhantomData }
    }

    /// Checks size, encoding and shape.
    pub fn decode(self) -> Result<Decoded<T>, Refusal> {
        Ok(Decoded { value: decode_canonical(&self.bytes)?, bytes: self.bytes.into() })
    }
}

impl<T: Wire> Decoded<T> {
    /// Passes a locally created message through the same checks as a received message.
    pub fn from_local(value: &T) -> Result<Self, Refusal> {
        Received::new(encode_canonical(value)).decode()
    }

    /// Returns the unverified message.
    #[must_use]
    pub fn untrusted(&self) -> &T {
        &self.value
    }

    /// The bytes as received.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }
}

impl<T: Checked> Decoded<T> {
    /// Checks all counts and lengths, and then verifies every signature.
    pub fn verify(
        self,
        committee: &Committee,
        signatures: &dyn SignatureCheck,
    ) -> Result<Verified<T>, Refusal> {
        self.value.check_form(committee)?;
        self.value.check(committee, signatures)?;
        Ok(Verified { value: self.value, bytes: self.bytes })
    }
}

impl<T> Verified<T> {
    /// The message.
    #[must_use]
    pub fn get(&self) -> &T {
        &self.value
    }

    /// The bytes as received.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns the bytes as received, without a copy.
    #[must_use]
    pub fn share(&self) -> Bytes {
        self.bytes.clone()
    }

    /// Unwraps the message.
    #[must_use]
    pub fn into_inner(self) -> T {
        self.value
    }

    /// Wraps a value that this crate has verified without [`Checked`], such as an event.
    pub(crate) fn new_unchecked(value: T, bytes: Bytes) -> Self {
        Self { value, bytes }
    }
}
