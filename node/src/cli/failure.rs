//! How a command fails: what happened, to what, why, what to do next.

use cybermesh_ingest::kafka::KafkaError;
use cybermesh_keys::{KeyError, SignError};
use cybermesh_proto::{Code, Refusal};

use crate::client::ClientError;
use crate::setup::SetupError;

/// The exit code after the reader of the output has gone. Shells report the same number for SIGPIPE.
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

/// A command that could not do its work, or whose answer is no.
#[derive(Debug)]
pub(crate) struct Failure {
    pub(super) exit: Exit,
    pub(super) what: String,
    pub(super) because: Option<Refusal>,
    pub(super) remedy: Option<String>,
}

impl Failure {
    /// The user asked for something that makes no sense.
    pub(crate) fn usage(what: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { exit: Exit::Usage, what: what.into(), because: None, remedy: Some(remedy.into()) }
    }

    /// Something was checked and does not hold.
    pub(super) fn refused(what: impl Into<String>, refusal: Refusal) -> Self {
        Self { exit: Exit::VerificationFailed, what: what.into(), because: Some(refusal), remedy: None }
    }

    /// What was asked for is not there.
    pub(super) fn not_found(what: impl Into<String>) -> Self {
        Self { exit: Exit::NotFound, what: what.into(), because: None, remedy: None }
    }

    /// The code of the refusal behind this failure.
    pub(super) fn refusal_code(&self) -> Option<Code> {
        self.because.as_ref().map(|refusal| refusal.code)
    }

    /// The same failure with this advice.
    pub(super) fn with_remedy(self, remedy: impl Into<String>) -> Self {
        Self { remedy: Some(remedy.into()), ..self }
    }

    /// A file could not be read or written.
    pub(super) fn file(path: &std::path::Path, error: &std::io::Error) -> Self {
        let missing = error.kind() == std::io::ErrorKind::NotFound;
        let exists = error.kind() == std::io::ErrorKind::AlreadyExists;
        let remedy = match (missing, exists) {
            (true, _) => "check the path",
            (_, true) => "it is never overwritten; choose another name, or move the old file away",
            _ => "check its permissions and the disk",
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

/// In one line, for a log.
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
        Code::NodeHalted | Code::NodeNotReady | Code::NodeStopping => Exit::Unhealthy,
        // `authn` says who somebody is, `authz` what they may.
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
                remedy: Some("start it, or ask another one; `cybermesh status` shows all".into()),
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
                what: format!("{node} refuses"),
                because: Some(refusal),
                remedy: None,
            },
            ClientError::InvalidReply { node, refusal } => Self {
                exit: Exit::VerificationFailed,
                what: format!("{node} answered what does not hold; nothing of it was used"),
                because: Some(refusal),
                remedy: Some("ask another node, and look into this one and what is between".into()),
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
        let remedy = "check --broker, --kafka-settings and what this principal may do";
        Self { exit: Exit::Unhealthy, what: error.to_string(), because: None, remedy: Some(remedy.into()) }
    }
}

impl From<SetupError> for Failure {
    fn from(error: SetupError) -> Self {
        // A setting is what the user wrote; everything else was found.
        let code = error.refusal.code;
        let exit = if code == Code::ConfigField { Exit::Usage } else { exit_of(code) };
        Self { exit, what: error.what, because: Some(error.refusal), remedy: None }
    }
}
