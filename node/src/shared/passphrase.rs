//! Reads the passphrase of a key file, from `--passphrase-file`, from `--passphrase-command` or
//! from the terminal.

use std::path::{Path, PathBuf};

use clap::Args;
use cybermesh_keys::KeySet;
use cybermesh_server::home::{KeyProtection, open_keys, passphrase_from};
use cybermesh_service::{Failure, files};

use crate::terminal::progress;

/// Minimum passphrase length in characters. No key derivation makes a shorter passphrase safe.
const PASSPHRASE_MIN: usize = 12;

/// Maximum size of a passphrase file. A larger file is probably the wrong file.
const PASSPHRASE_BYTES_MAX: usize = 4096;

/// The options `--passphrase-file` and `--passphrase-command`.
#[derive(Args, Clone)]
pub(crate) struct PassphraseFile {
    /// Read the passphrase from the first line of this file.
    #[arg(long, env = "CYBERMESH_PASSPHRASE_FILE")]
    passphrase_file: Option<PathBuf>,
    /// Shell command that prints the passphrase, such as a KMS client.
    #[arg(
        long,
        env = "CYBERMESH_PASSPHRASE_COMMAND",
        hide_env_values = true,
        conflicts_with = "passphrase_file"
    )]
    passphrase_command: Option<String>,
}

impl PassphraseFile {
    /// Falls back on the file `passphrase` in a cluster's directory, which `make up-local` writes.
    pub(crate) fn or_of_cluster(&self, directory: &Path) -> Self {
        let file = directory.join("passphrase");
        if self.passphrase_file.is_none() && self.passphrase_command.is_none() && file.exists() {
            return Self {
                passphrase_file: Some(file),
                passphrase_command: None,
            };
        }
        self.clone()
    }

    /// Opens a key file. The function reads the passphrase only if the file is encrypted.
    pub(crate) fn open(&self, file: &Path) -> Result<KeySet, Failure> {
        std::fs::metadata(file).map_err(|error| Failure::file(file, &error))?;
        open_keys(file, || self.read(file))
    }

    /// Reads the passphrase of an existing key file.
    pub(crate) fn read(&self, file: &Path) -> Result<String, Failure> {
        match (&self.passphrase_file, &self.passphrase_command) {
            (Some(path), _) => from_file(path),
            (None, Some(command)) => progress::suspend(|| passphrase_from(command)),
            (None, None) => prompt(
                &format!("Passphrase of {}: ", file.display()),
                "--passphrase-file",
            ),
        }
    }

    /// Works like [`Self::read`], and also returns the source of the passphrase.
    pub(crate) fn protection_of(&self, file: &Path) -> Result<KeyProtection, Failure> {
        let text = self.read(file)?;
        Ok(KeyProtection::Passphrase {
            text,
            file: self.passphrase_file.clone(),
            command: self.passphrase_command.clone(),
        })
    }

    /// Works like [`Self::protection`], and returns only the passphrase.
    pub(crate) fn new_text(&self) -> Result<String, Failure> {
        match self.protection()? {
            KeyProtection::Passphrase { text, .. } => Ok(text),
            KeyProtection::Unencrypted => Err(Failure::usage(
                "the file needs a passphrase",
                "pass --passphrase-file",
            )),
        }
    }

    /// Reads the passphrase that will encrypt new keys.
    pub(crate) fn protection(&self) -> Result<KeyProtection, Failure> {
        let Some(command) = &self.passphrase_command else {
            return new_protection(
                self.passphrase_file.as_deref(),
                "New passphrase: ",
                "--passphrase-file",
            );
        };
        let text = long_enough(progress::suspend(|| passphrase_from(command))?)?;
        Ok(KeyProtection::Passphrase {
            text,
            file: None,
            command: Some(command.clone()),
        })
    }
}

/// Reads a new passphrase from a file, or else asks for it at the terminal. `flag` is the option
/// that names the file.
pub(crate) fn new_protection(
    file: Option<&Path>,
    question: &str,
    flag: &str,
) -> Result<KeyProtection, Failure> {
    let text = match file {
        Some(path) => from_file(path)?,
        None => {
            let text = prompt(question, flag)?;
            if prompt("Repeat the passphrase: ", flag)? != text {
                return Err(Failure::usage("the two passphrases differ", "try again"));
            }
            text
        }
    };
    Ok(KeyProtection::Passphrase {
        text: long_enough(text)?,
        file: file.map(Path::to_owned),
        command: None,
    })
}

fn long_enough(text: String) -> Result<String, Failure> {
    if text.chars().count() < PASSPHRASE_MIN {
        let what = format!("the passphrase is shorter than {PASSPHRASE_MIN} characters");
        return Err(Failure::usage(what, "use at least four words"));
    }
    Ok(text)
}

fn from_file(path: &Path) -> Result<String, Failure> {
    let bytes = files::read(path, PASSPHRASE_BYTES_MAX)?;
    let line = str::from_utf8(&bytes)
        .unwrap_or_default()
        .lines()
        .next()
        .unwrap_or_default();
    if line.is_empty() {
        let what = format!("{} contains no passphrase", path.display());
        return Err(Failure::usage(what, "put the passphrase on the first line"));
    }
    Ok(line.to_owned())
}

fn prompt(question: &str, flag: &str) -> Result<String, Failure> {
    let remedy = format!("pass {flag} when no terminal is available");
    progress::suspend(|| rpassword::prompt_password(question)).map_err(|error| {
        Failure::usage(
            format!("cannot ask for the passphrase on a terminal: {error}"),
            remedy,
        )
    })
}
