//! Makes the credential of a principal: an API key, or a client certificate.

use std::path::{Path, PathBuf};

use clap::Args;
use cybermesh_proto::Digest;
use cybermesh_proto::access::is_short_name;
use cybermesh_server::access::api_key;
use cybermesh_server::home::Authority;
use cybermesh_service::tls::TlsSettings;
use cybermesh_service::{Failure, files};

use crate::cli::output::Answer;
use crate::cli::passphrase::PassphraseFile;

#[derive(Args)]
pub(super) struct CredentialArgs {
    /// Name of the client. The principal is key:NAME, or cert:NAME with --ca.
    name: String,
    /// Issue a client certificate with this CA key, instead of an API key. The CA certificate must be in the same
    /// folder.
    #[arg(long, value_name = "FILE")]
    pub(super) ca: Option<PathBuf>,
    /// New file for the API key (mode 0600), or empty or new folder for the certificate. By default, the command
    /// shows the key once, or uses the folder NAME.
    #[arg(long, value_name = "PATH")]
    out: Option<PathBuf>,
}

/// A credential that the command has just made. Its files exist before the change is submitted, so that an
/// interrupted command loses no key that the chain accepts.
pub(super) enum NewCredential {
    /// An API key that only the answer shows.
    ShownKey { key: String, hash: Digest },
    /// An API key in a file.
    SavedKey { file: PathBuf, hash: Digest },
    /// The folder of a certificate.
    Certificate(PathBuf),
}

impl CredentialArgs {
    const fn prefix(&self) -> &'static str {
        if self.ca.is_some() { "cert:" } else { "key:" }
    }

    fn short_name(&self) -> &str {
        self.name.strip_prefix(self.prefix()).unwrap_or(&self.name)
    }

    /// Returns the principal of the credential.
    pub(super) fn principal(&self) -> Result<String, Failure> {
        if is_short_name(self.short_name()) {
            return Ok(format!("{}{}", self.prefix(), self.short_name()));
        }
        let remedy = "write 1 to 64 letters, digits, `.`, `_` and `-`; a certificate needs --ca";
        Err(Failure::usage(format!("invalid name {}", self.name), remedy))
    }

    /// Makes the credential. A certificate begins after `revoked_ms`, the time of the principal's revocation.
    pub(super) fn make(
        &self,
        revoked_ms: u64,
        passphrase: &PassphraseFile,
    ) -> Result<NewCredential, Failure> {
        let name = self.short_name();
        if let Some(ca) = &self.ca {
            let remedy =
                "check the path; `cybermesh init --host` creates the CA, and a `dev` cluster has none";
            std::fs::metadata(ca).map_err(|error| Failure::file(ca, &error).with_remedy(remedy))?;
            let folder = self.out.clone().unwrap_or_else(|| name.into());
            Authority::open(ca, || passphrase.read(ca))?.issue_after(revoked_ms, &folder, name)?;
            return Ok(NewCredential::Certificate(folder));
        }
        let mut random = [0; 32];
        getrandom::fill(&mut random)
            .map_err(|error| Failure::file(Path::new("random numbers"), &error.into()))?;
        let (key, hash) = api_key(name, random);
        let Some(file) = &self.out else { return Ok(NewCredential::ShownKey { key, hash }) };
        files::create_private(file, format!("{key}\n").as_bytes())?;
        Ok(NewCredential::SavedKey { file: file.clone(), hash })
    }
}

impl NewCredential {
    /// Returns the hash of an API key.
    pub(super) const fn hash(&self) -> Option<Digest> {
        match self {
            Self::ShownKey { hash, .. } | Self::SavedKey { hash, .. } => Some(*hash),
            Self::Certificate(_) => None,
        }
    }

    /// Adds the credential to the answer, or removes its files if the change has failed.
    pub(super) fn finish(self, change: Result<Answer, Failure>) -> Result<Answer, Failure> {
        if change.is_err() {
            self.remove_files();
        }
        let answer = change?;
        Ok(match self {
            Self::ShownKey { key, .. } => answer
                .field("API key", key)
                .field("note", "store the key now, because the chain has only its hash"),
            Self::SavedKey { file, .. } => answer
                .field("API key file", file.display().to_string())
                .field("note", "the client passes this file as --token-file"),
            Self::Certificate(folder) => answer.field("certificate", folder.display().to_string()).field(
                "note",
                "copy the folder to the client, and set `tls` in its endpoints.json to that folder",
            ),
        })
    }

    fn remove_files(&self) {
        let files = match self {
            Self::ShownKey { .. } => Vec::new(),
            Self::SavedKey { file, .. } => vec![file.clone()],
            Self::Certificate(folder) => {
                let TlsSettings { certificate, key, authority } = TlsSettings::in_directory(folder);
                vec![key, certificate, authority]
            }
        };
        for file in files {
            if let Err(error) = std::fs::remove_file(&file) {
                eprintln!("warning: cannot remove {}: {error}", file.display());
            }
        }
    }
}
