//! `cybermesh keys`: make and look at keys.

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand, ValueEnum};
use cybermesh_keys::{KeyRole, KeySet, PublicKeys, Signer as _, read_public_file};
use cybermesh_proto::keys::Algorithm;
use serde_json::Value;

use super::certificate::Certificate;
use super::failure::Failure;
use super::files;
use super::gov::{self, Proposed};
use super::output::Answer;
use crate::home::{Seal, new_keys, open_keys};

#[derive(Subcommand)]
pub(super) enum Command {
    /// Make new keys: FILE (private, encrypted, mode 0600) and FILE.pub.
    New(New),
    /// Show the public side of a key file or of a .pub file.
    Show(Show),
    /// Make a certificate by which a client is let in, or a node is known to clients.
    Certificate(Certificate),
    /// Propose that a key be registered: a file that administrators sign. A producer needs at least one --type.
    Register(Proposed<gov::RegisterKey>),
    /// Propose that a key be replaced by another, with an overlap.
    Renew(Proposed<gov::RenewKey>),
    /// Propose that a key end at once.
    Revoke(Proposed<gov::RevokeKey>),
}

#[derive(Args)]
pub(super) struct New {
    /// Where the private keys go; the public ones go beside it, with `.pub` added.
    file: PathBuf,
    /// Whose keys they are.
    #[arg(long, value_enum, default_value_t = RoleArg::Producer)]
    role: RoleArg,
    /// Level of a producer's post-quantum key.
    #[arg(long, value_enum, default_value_t = LevelArg::L44)]
    ml_dsa: LevelArg,
    /// Keep them without a passphrase, protected by their file's mode alone.
    #[arg(long)]
    open_keys: bool,
    #[command(flatten)]
    passphrase: PassphraseFile,
}

#[derive(Args)]
pub(super) struct Show {
    /// A key file or a .pub file.
    file: PathBuf,
    #[command(flatten)]
    passphrase: PassphraseFile,
}

/// Where the passphrase of a key file comes from.
#[derive(Args)]
pub(super) struct PassphraseFile {
    /// File whose first line is the passphrase; asked for at the terminal otherwise.
    #[arg(long, env = "CYBERMESH_PASSPHRASE_FILE")]
    passphrase_file: Option<PathBuf>,
}

#[derive(Clone, Copy, ValueEnum)]
enum RoleArg {
    Producer,
    Service,
    Agent,
    Administrator,
    Validator,
}

#[derive(Clone, Copy, ValueEnum)]
enum LevelArg {
    #[value(name = "44")]
    L44,
    #[value(name = "65")]
    L65,
    #[value(name = "87")]
    L87,
}

/// 12 characters: below that, the dearest key derivation does not help.
const PASSPHRASE_MIN: usize = 12;
/// 4 KiB is no passphrase any more.
const PASSPHRASE_BYTES_MAX: usize = 4096;

pub(super) fn run(command: Command) -> Result<Answer, Failure> {
    match command {
        Command::New(new) => make(&new),
        Command::Show(show) => show_keys(&show),
        Command::Certificate(certificate) => certificate.make(),
        Command::Register(proposed) => proposed.write(),
        Command::Renew(proposed) => proposed.write(),
        Command::Revoke(proposed) => proposed.write(),
    }
}

fn make(new: &New) -> Result<Answer, Failure> {
    let seal = if new.open_keys { Seal::Open } else { new.passphrase.seal()? };
    let (keys, public_path) = new_keys(&new.file, new.role.into(), new.ml_dsa.into(), &seal)?;
    let public = PublicKeys::of(&keys)?;
    let answer = Answer::new(format!("new keys of a {}", keys.role().as_str()));
    let sealed = if new.open_keys { "open" } else { "encrypted" };
    Ok(describe(answer, &public)
        .field("private", format!("{} ({sealed}, mode 0600)", new.file.display()))
        .field("public", public_path.display().to_string()))
}

fn show_keys(show: &Show) -> Result<Answer, Failure> {
    let is_public = show.file.extension().is_some_and(|extension| extension == "pub");
    let public = if is_public {
        let public = read_public_file(&show.file)?;
        public.bundle()?; // the kid is that of the keys, or the file is refused
        public
    } else {
        PublicKeys::of(&show.passphrase.open(&show.file)?)?
    };
    Ok(describe(Answer::new(format!("keys of a {}", public.role.as_str())), &public))
}

fn describe(answer: Answer, public: &PublicKeys) -> Answer {
    let algorithms: Vec<_> = public.keys.iter().map(|key| key.algorithm.clone()).collect();
    let list: Vec<Value> = algorithms.iter().cloned().map(Value::String).collect();
    answer.field("kid", public.kid.clone()).field_as("keys", algorithms.join(", "), list)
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

impl From<RoleArg> for KeyRole {
    fn from(word: RoleArg) -> Self {
        match word {
            RoleArg::Producer => Self::Producer,
            RoleArg::Service => Self::Service,
            RoleArg::Agent => Self::Agent,
            RoleArg::Administrator => Self::Administrator,
            RoleArg::Validator => Self::Validator,
        }
    }
}

impl From<LevelArg> for Algorithm {
    fn from(word: LevelArg) -> Self {
        match word {
            LevelArg::L44 => Self::MlDsa44,
            LevelArg::L65 => Self::MlDsa65,
            LevelArg::L87 => Self::MlDsa87,
        }
    }
}
