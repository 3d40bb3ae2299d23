//! Reads the passphrase of a key file, from `--passphrase-file` or from the terminal.

use std::path::{Path, PathBuf};

use clap::Args;
use cybermesh_keys::{KeySet, Signer as _};

use super::failure::Failure;
use super::files;
use crate::home::{Seal, open_keys};

/// 12 characters: below that, the dearest key derivation does not help.
const PASSPHRASE_MIN: usize = 12;

/// 4 KiB is no passphrase any more.
const PASSPHRASE_BYTES_MAX: usize = 4096;

/// Where the passphrase of a key file comes from.
#[derive(Args)]
pub(super) struct PassphraseFile {
    /// File whose first line is the passphrase; asked for at the terminal otherwise.
    #[arg(long, env = "CYBERMESH_PASSPHRASE_FILE")]
    passphrase_file: Option<PathBuf>,
}

impl PassphraseFile {
    /// Falls back on the file `passphrase` in a cluster's folder, which `make up` writes.
    pub(super) fn or_of_cluster(&self, folder: &Path) -> Self {
        let file = folder.join("passphrase");
        if self.passphrase_file.is_none() && file.exists() {
            return Self { passphrase_file: Some(file) };
        }
        Self { passphrase_file: self.passphrase_file.clone() }
    }

    /// Opens a key file, with the passphrase if it is sealed.
    pub(super) fn open(&self, file: &Path) -> Result<KeySet, Failure> {
        std::fs::metadata(file).map_err(|error| Failure::file(file, &error))?;
        let keys = open_keys(file, || self.read(file))?;
        debug_assert!(!keys.bundle().keys().is_empty());
        Ok(keys)
    }

    /// The passphrase of a file that is there.
    pub(super) fn read(&self, file: &Path) -> Result<String, Failure> {
        match &self.passphrase_file {
            Some(path) => from_file(path),
            None => prompt(&format!("Passphrase of {}: ", file.display()), "--passphrase-file"),
        }
    }

    /// How new keys are to rest.
    pub(super) fn seal(&self) -> Result<Seal, Failure> {
        new_seal(self.passphrase_file.as_deref(), "New passphrase: ", "--passphrase-file")
    }
}

/// Reads a new passphrase from a file, or else asks for it at the terminal. `flag` is the option that names the file.
pub(super) fn new_seal(file: Option<&Path>, question: &str, flag: &str) -> Result<Seal, Failure> {
    let text = match file {
        Some(path) => from_file(path)?,
        None => {
            let text = prompt(question, flag)?;
            if prompt("Once more: ", flag)? != text {
                return Err(Failure::usage("the two passphrases differ", "try again"));
            }
            text
        }
    };
    if text.chars().count() < PASSPHRASE_MIN {
        let what = format!("a passphrase of fewer than {PASSPHRASE_MIN} characters");
        return Err(Failure::usage(what, "take four words at least"));
    }
    Ok(Seal::Passphrase { text, file: file.map(Path::to_owned) })
}

fn from_file(path: &Path) -> Result<String, Failure> {
    let bytes = files::read(path, PASSPHRASE_BYTES_MAX)?;
    let text = String::from_utf8(bytes).ok();
    let line = text.as_deref().and_then(|text| text.lines().next()).filter(|line| !line.is_empty());
    let nothing = || Failure::usage(format!("{}: no passphrase", path.display()), "put it on the first line");
    line.map(str::to_owned).ok_or_else(nothing)
}

fn prompt(question: &str, flag: &str) -> Result<String, Failure> {
    let remedy = format!("give {flag} where there is no terminal");
    rpassword::prompt_password(question)
        .map_err(|error| Failure::usage(format!("no passphrase: {error}"), remedy))
}
