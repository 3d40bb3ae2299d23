//! The error with which a command or a daemon ends: a message, its cause, a remedy and an exit
//! code.

use std::fs::TryLockError;
use std::io::{self, ErrorKind};
use std::path::Path;

use cybermesh_keys::{KeyError, SignError};
use cybermesh_proto::{Code, Refusal};

/// The exit code after the reader has closed the output pipe. Shells report the same number for
/// SIGPIPE.
pub const EXIT_CLOSED_PIPE: u8 = 141;

/// The exit codes of every command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum Exit {
    /// Any other error.
    Error = 1,
    /// An argument or a setting is invalid.
    Usage = 2,
    /// A node or another system is unreachable or not ready.
    Unhealthy = 3,
    /// A credential or a right is missing.
    Access = 4,
    /// The object does not exist, or was pruned.
    NotFound = 5,
    /// A proof, a signature or a format is invalid.
    VerificationFailed = 6,
    /// A chain or a store needs a newer binary to run it.
    TooNew = 7,
    /// A change is not active, because more administrators must sign its motion.
    NeedsSignatures = 8,
    /// A command was sent and has no outcome yet, so it may still take effect.
    OutcomeUnknown = 9,
    /// The reader has closed the output pipe.
    ClosedPipe = EXIT_CLOSED_PIPE,
}

impl Exit {
    /// Returns the exit code of a refusal.
    pub fn of(code: Code) -> Self {
        match code {
            Code::ApiNotFound | Code::ApiPruned | Code::ReaderNoKey | Code::PayloadErased => {
                Self::NotFound
            }
            Code::NodeHalted | Code::NodeNotReady | Code::NodeStopping | Code::NodeDiskFull => {
                Self::Unhealthy
            }
            Code::NodeAuditLog | Code::NodeIssuerKeys | Code::PersonStore | Code::KeyToken => {
                Self::Unhealthy
            }
            Code::ProtocolTooNew | Code::StoreTooNew => Self::TooNew,
            Code::PayloadUnreadable | Code::BuildDiffers | Code::BuildRollbackNeeded => {
                Self::VerificationFailed
            }
            Code::SnapshotDamaged | Code::SnapshotFormat | Code::SnapshotOtherChain => {
                Self::VerificationFailed
            }
            // The prefix covers authentication (`authn`) and authorization (`authz`).
            _ if code.name().starts_with("auth") => Self::Access,
            _ => Self::Error,
        }
    }
}

/// The error of a failed command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Failure {
    /// The kind of the error.
    pub exit: Exit,
    /// The summary, which names the object.
    pub what: String,
    /// The refusal behind the error, with its stable code.
    pub because: Option<Refusal>,
    /// The next step. Without it, the remedy of the code applies.
    pub remedy: Option<String>,
}

impl Failure {
    /// Creates an error without a cause and a remedy.
    pub fn new(exit: Exit, what: impl Into<String>) -> Self {
        Self {
            exit,
            what: what.into(),
            because: None,
            remedy: None,
        }
    }

    /// Creates an error for invalid arguments.
    pub fn usage(what: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self::new(Exit::Usage, what).with_remedy(remedy)
    }

    /// Returns the next step: the failure's own, or else that of its code, or else no text.
    pub fn next_step(&self) -> &str {
        self.remedy
            .as_deref()
            .or(self.refusal_code().map(Code::remedy))
            .unwrap_or_default()
    }

    /// Returns the lines with which a command explains this failure to a person.
    pub fn explanation(&self) -> String {
        let mut lines = vec![format!("error: {}", self.what)];
        if let Some(Refusal { code, note, .. }) = &self.because {
            lines.push(format!("  code     {code} ({})", code.number()));
            lines.push(format!("  meaning  {}", code.meaning()));
            lines.push(format!("  because  {note}"));
        }
        if !self.next_step().is_empty() {
            lines.push(format!("  do       {}", self.next_step()));
        }
        lines.join("\n")
    }

    /// Creates an error for data that fails a check. The exit code is `VerificationFailed`, or
    /// `TooNew` for a newer protocol.
    pub fn failed_check(what: impl Into<String>, refusal: Refusal) -> Self {
        let mut what = what.into();
        if refusal.code == Code::WireVersion {
            what = format!("unproven: {}", what.trim_start_matches("refused: "));
        }
        let exit = if refusal.code == Code::ProtocolTooNew {
            Exit::TooNew
        } else {
            Exit::VerificationFailed
        };
        Self {
            exit,
            what,
            because: Some(refusal),
            remedy: None,
        }
    }

    /// Creates an error for a missing object.
    pub fn not_found(what: impl Into<String>) -> Self {
        Self::new(Exit::NotFound, what)
    }

    /// Creates an error for a node or another system that does not serve.
    pub fn unhealthy(what: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self::new(Exit::Unhealthy, what).with_remedy(remedy)
    }

    /// The code of the refusal behind this failure.
    pub fn refusal_code(&self) -> Option<Code> {
        self.because.as_ref().map(|refusal| refusal.code)
    }

    /// Sets the remedy.
    pub fn with_remedy(self, remedy: impl Into<String>) -> Self {
        Self {
            remedy: Some(remedy.into()),
            ..self
        }
    }

    /// Creates an error for a file or directory that cannot be locked. `remedy` applies if another
    /// process has the lock.
    pub fn lock(path: &Path, error: &TryLockError, remedy: &str) -> Self {
        match error {
            TryLockError::Error(error) => Self::file(path, error),
            TryLockError::WouldBlock => {
                let what = format!("another process has locked {}", path.display());
                Self::new(Exit::Error, what).with_remedy(remedy)
            }
        }
    }

    /// Creates an error for a file that cannot be read or written.
    pub fn file(path: &Path, error: &io::Error) -> Self {
        let remedy = match error.kind() {
            ErrorKind::NotFound => "check the path",
            ErrorKind::AlreadyExists => {
                "the command never overwrites a file; choose another name, or move the existing file"
            }
            _ => "check the permissions and the disk",
        };
        let exit = match error.kind() {
            ErrorKind::NotFound => Exit::NotFound,
            ErrorKind::BrokenPipe => Exit::ClosedPipe,
            _ => Exit::Error,
        };

        Self::new(exit, format!("{}: {error}", path.display())).with_remedy(remedy)
    }
}

/// Formats the failure as one line for a log.
impl std::fmt::Display for Failure {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.because {
            Some(refusal) => write!(formatter, "{}: {refusal}", self.what),
            None => formatter.write_str(&self.what),
        }
    }
}

impl From<KeyError> for Failure {
    fn from(error: KeyError) -> Self {
        match error {
            KeyError::Refused(refusal) if refusal.code == Code::KeyToken => Self {
                exit: Exit::Unhealthy,
                ..Self::failed_check("the key's token cannot sign", refusal)
            },
            KeyError::Refused(refusal) => Self {
                because: Some(refusal),
                ..Self::new(Exit::Error, "the key file was not accepted")
            },
            KeyError::Io { path, source } => Self::file(&path, &source),
            other => Self::new(Exit::Error, other.to_string()),
        }
    }
}

impl From<SignError> for Failure {
    fn from(error: SignError) -> Self {
        match error {
            SignError::Key(error) => error.into(),
            missing @ SignError::Missing(_) => Self::new(Exit::Error, missing.to_string()),
        }
    }
}

impl std::error::Error for Failure {}
