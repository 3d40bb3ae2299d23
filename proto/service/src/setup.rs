//! The error for a wrong setting, file or home, as one line that an operator can act on.
//!
//! The error never repeats a configured value, because the value may be a secret.

use std::fmt;
use std::path::Path;

use cybermesh_keys::KeyError;
use cybermesh_proto::{Code, Refusal};

/// A configuration error that prevents a node from starting or a command from running.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SetupError {
    /// The summary, which names the setting or file.
    pub what: String,
    /// The stable code and the details.
    pub refusal: Refusal,
}

impl SetupError {
    /// Creates an error from a code, a summary and the details.
    pub fn new(code: Code, what: impl Into<String>, note: impl Into<String>) -> Self {
        Self { what: what.into(), refusal: Refusal::new(code, note.into()) }
    }

    /// Creates the error for a file that cannot be read or written.
    #[must_use]
    pub fn file(path: &Path, error: &std::io::Error) -> Self {
        let what = match error.kind() {
            std::io::ErrorKind::NotFound => format!("{} is missing", path.display()),
            std::io::ErrorKind::AlreadyExists => {
                format!("{} already exists, and is never overwritten", path.display())
            }
            _ => format!("{} cannot be used", path.display()),
        };
        let is_full = error.kind() == std::io::ErrorKind::StorageFull;
        Self::new(if is_full { Code::NodeDiskFull } else { Code::ConfigHome }, what, error.to_string())
    }

    /// Creates the error for an unusable key file.
    #[must_use]
    pub fn key(path: &Path, error: KeyError) -> Self {
        match error {
            KeyError::Io { path, source } => Self::file(&path, &source),
            KeyError::Refused(refusal) if refusal.code == Code::KeyToken => {
                Self { what: format!("the token of {} cannot sign", path.display()), refusal }
            }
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

/// Describes an error in a TOML file by the number of its line. The line itself may contain a password.
#[must_use]
pub fn toml_error(text: &str, error: &toml::de::Error) -> String {
    let start = error.span().map_or(0, |span| span.start);
    let breaks = text.bytes().take(start).filter(|byte| *byte == b'\n').count();
    format!("line {}: {}", breaks.saturating_add(1), error.message().trim_end())
}
