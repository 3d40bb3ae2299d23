//! The error type of all commands: a message, its cause, a remedy and an exit code.

use cybermesh_ingest::kafka::KafkaError;
use cybermesh_keys::{KeyError, SignError};
use cybermesh_proto::{Code, Refusal};

use crate::client::ClientError;
use crate::setup::SetupError;

/// The exit code after the reader has closed the output pipe. Shells report the same number for SIGPIPE.
pub(crate) const EXIT_CLOSED_PIPE: u8 = 141;

/// The exit codes of every command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub(super) enum Exit {
    Error = 1,
    Usage = 2,
    Unhealthy = 3,
    Access = 4,
    NotFound = 5,
    VerificationFailed = 6,
    ClosedPipe = EXIT_CLOSED_PIPE,
}

/// The error of a failed command.
#[derive(Debug)]
pub(crate) struct Failure {
    pub(super) exit: Exit,
    pub(super) what: String,
    pub(super) because: Option<Refusal>,
    pub(super) remedy: Option<String>,
}

impl Failure {
    /// Creates an error for invalid arguments.
    pub(crate) fn usage(what: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { exit: Exit::Usage, what: what.into(), because: None, remedy: Some(remedy.into()) }
    }

    /// Creates an error for a failed verification.
    pub(super) fn refused(what: impl Into<String>, refusal: Refusal) -> Self {
        Self { exit: Exit::VerificationFailed, what: what.into(), because: Some(refusal), remedy: None }
    }

    /// Creates an error for a missing object.
    pub(super) fn not_found(what: impl Into<String>) -> Self {
        Self { exit: Exit::NotFound, what: what.into(), because: None, remedy: None }
    }

    /// The code of the refusal behind this failure.
    pub(super) fn refusal_code(&self) -> Option<Code> {
        self.because.as_ref().map(|refusal| refusal.code)
    }

    /// Sets the remedy.
    pub(super) fn with_remedy(self, remedy: impl Into<String>) -> Self {
        Self { remedy: Some(remedy.into()), ..self }
    }

    /// Creates an error for a file or folder that cannot be locked. `remedy` applies if another process has the lock.
    pub(super) fn lock(path: &std::path::Path, error: &std::fs::TryLockError, remedy: &str) -> Self {
        match error {
            std::fs::TryLockError::Error(error) => Self::file(path, error),
            std::fs::TryLockError::WouldBlock => {
                let what = format!("another process has locked {}", path.display());
                Self { exit: Exit::Error, what, because: None, remedy: Some(remedy.into()) }
            }
        }
    }

    /// Creates an error for a file that cannot be read or written.
    pub(super) fn file(path: &std::path::Path, error: &std::io::Error) -> Self {
        let missing = error.kind() == std::io::ErrorKind::NotFound;
        let exists = error.kind() == std::io::ErrorKind::AlreadyExists;
        let remedy = match (missing, exists) {
            (true, _) => "check the path",
            (_, true) => {
                "the command never overwrites a file; choose another name, or move the existing file"
            }
            _ => "check the permissions and the disk",
        };
        let exit = match error.kind() {
            std::io::ErrorKind::NotFound => Exit::NotFound,
            std::io::ErrorKind::BrokenPipe => Exit::ClosedPipe,
            _ => Exit::Error,
        };
        Self {
            exit,
            what: format!("{}: {error}", path.display()),
            because: None,
            remedy: Some(remedy.into()),
        }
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

/// The exit code of a refusal.
fn exit_of(code: Code) -> Exit {
    match code {
        Code::ApiNotFound | Code::ApiPruned => Exit::NotFound,
        Code::NodeHalted | Code::NodeNotReady | Code::NodeStopping | Code::NodeDiskFull => Exit::Unhealthy,
        Code::NodeAuditLog | Code::NodeIssuerKeys => Exit::Unhealthy,
        Code::SnapshotDamaged | Code::SnapshotFormat | Code::SnapshotOtherChain => Exit::VerificationFailed,
        // The prefix covers authentication (`authn`) and authorization (`authz`).
        _ if code.name().starts_with("auth") => Exit::Access,
        _ => Exit::Error,
    }
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Self {
        match error {
            ClientError::Unreachable { .. } => Self {
                exit: Exit::Unhealthy,
                what: error.to_string(),
                because: None,
                remedy: Some(
                    "start the node, or choose another with --node; `cybermesh status` lists all nodes"
                        .into(),
                ),
            },
            ClientError::Undecided { .. } => Self {
                exit: Exit::Unhealthy,
                what: error.to_string(),
                because: None,
                remedy: Some(
                    "see `cybermesh status`; ask for the outcome later with `cybermesh event why ID`".into(),
                ),
            },
            ClientError::Refused { node, refusal } => Self {
                exit: exit_of(refusal.code),
                what: format!("{node} refused the request"),
                because: Some(refusal),
                remedy: None,
            },
            ClientError::InvalidReply { node, refusal } => Self {
                exit: Exit::VerificationFailed,
                what: format!("the reply of {node} failed verification and was discarded"),
                because: Some(refusal),
                remedy: Some(
                    "query another node, and investigate this node and the network path to it".into(),
                ),
            },
        }
    }
}

impl From<KeyError> for Failure {
    fn from(error: KeyError) -> Self {
        match error {
            KeyError::Refused(refusal) => Self {
                exit: Exit::Error,
                what: "the key file was not accepted".into(),
                because: Some(refusal),
                remedy: None,
            },
            KeyError::Io { path, source } => Self::file(&path, &source),
            other => Self { exit: Exit::Error, what: other.to_string(), because: None, remedy: None },
        }
    }
}

impl From<SignError> for Failure {
    fn from(error: SignError) -> Self {
        match error {
            SignError::Key(error) => error.into(),
            missing @ SignError::Missing(_) => {
                Self { exit: Exit::Error, what: missing.to_string(), because: None, remedy: None }
            }
        }
    }
}

impl From<KafkaError> for Failure {
    fn from(error: KafkaError) -> Self {
        let remedy = "check --broker, --kafka-settings and the ACLs of the Kafka principal";
        Self { exit: Exit::Unhealthy, what: error.to_string(), because: None, remedy: Some(remedy.into()) }
    }
}

impl From<SetupError> for Failure {
    fn from(error: SetupError) -> Self {
        // Only an invalid setting counts as a usage error.
        let code = error.refusal.code;
        let exit = if code == Code::ConfigField { Exit::Usage } else { exit_of(code) };
        Self { exit, what: error.what, because: Some(error.refusal), remedy: None }
    }
}
