//! SHA-256 with domain separation.

use core::fmt;
use std::sync::OnceLock;

use serde::Serialize;
use sha2::{Digest as _, Sha256};

use crate::domain::Domain;
use crate::wire::Fixed;

/// A SHA-256 value.
#[derive(Clone, Copy, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
#[serde(transparent)]
pub struct Digest(Fixed<32>);

impl Ord for Digest {
    /// Orders by the bytes. The first 8 almost always decide, and need no call of `memcmp`.
    #[inline]
    fn cmp(&self, other: &Self) -> core::cmp::Ordering {
        let first = |digest: &Self| {
            digest
                .as_bytes()
                .first_chunk()
                .map(|first| u64::from_be_bytes(*first))
        };
        first(self)
            .cmp(&first(other))
            .then_with(|| self.as_bytes().cmp(other.as_bytes()))
    }
}

impl PartialOrd for Digest {
    #[inline]
    fn partial_cmp(&self, other: &Self) -> Option<core::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Digest {
    /// The all-zero digest, which marks a missing predecessor.
    pub const ZERO: Self = Self::new([0; 32]);

    /// Wraps a value that was hashed elsewhere.
    #[must_use]
    pub const fn new(bytes: [u8; 32]) -> Self {
        Self(Fixed(bytes))
    }

    /// Takes exactly 32 bytes.
    #[must_use]
    pub fn from_slice(bytes: &[u8]) -> Option<Self> {
        bytes.try_into().ok().map(Self::new)
    }

    /// Reads 64 lower- or upper-case hex digits.
    #[must_use]
    pub fn from_hex(text: &str) -> Option<Self> {
        hex::FromHex::from_hex(text).ok().map(Self::new)
    }

    /// The value.
    #[must_use]
    pub const fn as_bytes(&self) -> &[u8; 32] {
        &self.0.0
    }
}

/// A function that returns the SHA-256 of the concatenated parts.
pub type Hasher = fn(&[&[u8]]) -> [u8; 32];

/// The installed replacement for the portable implementation.
static FASTER: OnceLock<Hasher> = OnceLock::new();

/// Installs a faster SHA-256 implementation for the whole process. Returns false if the
/// implementation disagrees with the portable one on sample inputs, or if a replacement is already
/// installed.
pub fn install_hasher(faster: Hasher) -> bool {
    let long = [0xa5; 300];
    let agrees = [0, 1, 55, 56, 64, 119, 300].iter().all(|len| {
        let parts: [&[u8]; 2] = [b"parts", long.get(..*len).unwrap_or_default()];
        faster(&parts) == portable(&parts)
    });
    agrees && FASTER.set(faster).is_ok()
}

fn portable(parts: &[&[u8]]) -> [u8; 32] {
    let mut hasher = Sha256::new();
    for part in parts {
        hasher.update(part);
    }
    hasher.finalize().into()
}

/// Computes SHA-256 without a domain. Use this function only where another standard requires it
/// (content hashes, RFC 6962).
#[must_use]
pub fn sha256(parts: &[&[u8]]) -> Digest {
    Digest::new(
        FASTER
            .get()
            .map_or_else(|| portable(parts), |faster| faster(parts)),
    )
}

/// Hashes a prefix followed by the canonical encoding of a value.
pub(crate) fn sha256_canonical<T: Serialize + ?Sized>(before: &[u8], value: &T) -> Digest {
    let mut bytes = Vec::with_capacity(1024);
    let written = ciborium::into_writer(value, &mut bytes);
    debug_assert!(written.is_ok(), "a consensus type must always encode");
    sha256(&[before, &bytes])
}

/// Computes `SHA-256(domain ‖ 0x00 ‖ bytes)`. No domain contains a zero byte, so the input is
/// unambiguous.
#[must_use]
pub fn tagged(domain: Domain, bytes: &[u8]) -> Digest {
    sha256(&[domain.as_str().as_bytes(), &[0], bytes])
}

/// Computes [`tagged`] over two concatenated parts.
pub(crate) fn tagged_parts(domain: Domain, first: &[u8], second: &[u8]) -> Digest {
    sha256(&[domain.as_str().as_bytes(), &[0], first, second])
}

impl fmt::Debug for Digest {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.0, formatter)
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, formatter)
    }
}
