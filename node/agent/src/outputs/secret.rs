//! The passwords and keys of the clients of `--listen`.

use std::path::Path;

use cybermesh_proto::Digest;
use cybermesh_proto::hash::sha256;
use cybermesh_service::{Failure, files};
use subtle::ConstantTimeEq as _;

/// A file with secrets has at most 64 KiB.
const FILE_BYTES_MAX: usize = 64 * 1024;

/// The hash of a secret. The time of a comparison reveals neither its content nor its length.
pub(super) struct Secret(Digest);

impl Secret {
    pub fn new(text: &[u8]) -> Self {
        Self(sha256(&[text]))
    }

    pub fn equals(&self, other: &Self) -> bool {
        self.0.as_bytes().ct_eq(other.0.as_bytes()).into()
    }
}

/// Reads a file with secrets.
pub(super) fn read(path: &Path) -> Result<String, Failure> {
    String::from_utf8(files::read(path, FILE_BYTES_MAX)?)
        .map_err(|_| Failure::usage(format!("{} is not text", path.display()), "write the file in UTF-8"))
}
