//! Why a node does not start, or a command not run: what was set up wrongly, in one line that a person can act on.
//!
//! **Promise**: neither the line nor its note repeats a value of the configuration: somebody may have put a secret there.

use std::fmt;
use std::path::Path;

use cybermesh_keys::KeyError;
use cybermesh_proto::{Code, Refusal};

/// Something that is set up wrongly.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SetupError {
    /// What is wrong, with the name of the setting or file.
    pub what: String,
    /// Its code, and more about it.
    pub refusal: Refusal,
}

impl SetupError {
    /// Something wrong, and why it is.
    pub fn new(code: Code, what: impl Into<String>, note: impl Into<String>) -> Self {
        Self { what: what.into(), refusal: Refusal::new(code, note.into()) }
    }

    /// A file that cannot be read or written.
    #[must_use]
    pub fn file(path: &Path, error: &std::io::Error) -> Self {
        let what = match error.kind() {
            std::io::ErrorKind::NotFound => format!("{} is missing", path.display()),
            std::io::ErrorKind::AlreadyExists => {
                format!("{} is there already, and is never overwritten", path.display())
            }
            _ => format!("{} cannot be used", path.display()),
        };
        Self::new(Code::ConfigHome, what, error.to_string())
    }

    /// A key file that is not accepted.
    #[must_use]
    pub fn key(path: &Path, error: KeyError) -> Self {
        match error {
            KeyError::Io { path, source } => Self::file(&path, &source),
            KeyError::Refused(refusal) => {
                Self { what: format!("{} is not accepted", path.display()), refusal }
            }
            other => {
                Self::new(Code::ConfigHome, format!("{} cannot be used", path.display()), other.to_string())
            }
        }
    }
}

impl fmt::Display for SetupError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}: {}", self.what, self.refusal.note)
    }
}

impl std::error::Error for SetupError {}
