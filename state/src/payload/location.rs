//! The keys of bodies.
//!
//! The keys of batches ascend in the order of their writes. Table files then never overlap, so
//! RocksDB moves them between its levels instead of decompressing and compressing them again. After
//! a start, one file may overlap.

use cybermesh_proto::{Digest, Height};

use super::KEY_VERSION;
use crate::bytes::ByteReader;

/// The location of a body in its family.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct BodyLocation {
    /// The height of a block, or the registry height of a batch. The body is dropped when the floor
    /// passes it.
    pub height: Height,
    /// The height with which the key begins. It is never below `height`, so no file expires before
    /// its bodies.
    key_height: Height,
    /// Counts the batches that this process has written, so their keys ascend within one height.
    serial: u64,
}

impl BodyLocation {
    pub const fn of_block(height: Height) -> Self {
        Self {
            height,
            key_height: height,
            serial: 0,
        }
    }

    /// Returns the location of the batch that is written after this one.
    pub fn next(self, height: Height) -> Self {
        Self {
            height,
            key_height: self.key_height.max(height),
            serial: self.serial + 1,
        }
    }

    /// Builds the 49-byte key `version ‖ key height ‖ serial ‖ id`.
    pub fn key(self, id: &Digest) -> Vec<u8> {
        let height = self.key_height.get().to_be_bytes();
        let serial = self.serial.to_be_bytes();
        [[KEY_VERSION].as_slice(), &height, &serial, id.as_bytes()].concat()
    }

    pub fn to_bytes(self) -> Vec<u8> {
        [self.height.get(), self.key_height.get(), self.serial]
            .map(u64::to_be_bytes)
            .concat()
    }

    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let mut reader = ByteReader::new(bytes);
        let height = Height::new(u64::from_be_bytes(reader.array()?));
        let key_height = Height::new(u64::from_be_bytes(reader.array()?));
        let serial = u64::from_be_bytes(reader.array()?);
        Some(Self {
            height,
            key_height,
            serial,
        })
    }
}
