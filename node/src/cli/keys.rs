//! `cybermesh keys`: creates and shows keys, and issues TLS certificates.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};
use cybermesh_keys::{KeyRole, PublicKeys, read_public_file};
use cybermesh_proto::keys::Algorithm;
use cybermesh_server::home::{Authority, KeyProtection, new_keys};
use cybermesh_service::Failure;
use serde_json::Value;

use super::output::Answer;
use super::passphrase::PassphraseFile;

#[derive(Subcommand)]
pub(super) enum Command {
    /// Create keys: FILE (private, encrypted, mode 0600) and FILE.pub.
    Create(New),
    /// Show the id and the algorithms of a key file or a .pub file.
    Show(Show),
    /// Issue a TLS certificate for a client or a node.
    Certificate(Certificate),
}

#[derive(Args)]
pub(super) struct New {
    /// Output file for the private keys. The public keys go to the same path with `.pub` added.
    file: PathBuf,
    /// Role of the keys.
    #[arg(long, value_enum, default_value_t = RoleArg::Producer)]
    role: RoleArg,
    /// Level of a producer's post-quantum key.
    #[arg(long, value_enum, default_value_t = LevelArg::L44)]
    ml_dsa: LevelArg,
    /// Store the keys unencrypted, protected only by file permissions.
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

#[derive(Clone, Copy, ValueEnum)]
enum RoleArg {
    Producer,
    Service,
    Forwarder,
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

pub(super) fn run(command: Command) -> Result<Answer, Failure> {
    match command {
        Command::Create(new) => make(&new),
        Command::Show(show) => show_keys(&show),
        Command::Certificate(certificate) => certificate.make(),
    }
}

fn make(new: &New) -> Result<Answer, Failure> {
    let protection = if new.open_keys { KeyProtection::Unencrypted } else { new.passphrase.protection()? };
    let (keys, public_path) = new_keys(&new.file, new.role.into(), new.ml_dsa.into(), &protection)?;
    let public = PublicKeys::of(&keys)?;
    let answer = Answer::new(format!("created {} keys", keys.role().as_str()));
    let encryption = if new.open_keys { "unencrypted" } else { "encrypted" };
    Ok(describe(answer, &public)
        .field("private", format!("{} ({encryption}, mode 0600)", new.file.display()))
        .field("public", public_path.display().to_string()))
}

fn show_keys(show: &Show) -> Result<Answer, Failure> {
    let is_public = show.file.extension().is_some_and(|extension| extension == "pub");
    let public = if is_public {
        let public = read_public_file(&show.file)?;
        public.key_list()?; // This call fails if the kid does not match the keys.
        public
    } else {
        PublicKeys::of(&show.passphrase.open(&show.file)?)?
    };
    Ok(describe(Answer::new(format!("{} keys", public.role.as_str())), &public))
}

fn describe(answer: Answer, public: &PublicKeys) -> Answer {
    let algorithms: Vec<_> = public.keys.iter().map(|key| key.algorithm.clone()).collect();
    let list: Vec<Value> = algorithms.iter().cloned().map(Value::String).collect();
    answer.field("kid", public.kid.clone()).field_as("keys", algorithms.join(", "), list)
}

impl From<RoleArg> for KeyRole {
    fn from(word: RoleArg) -> Self {
        match word {
            RoleArg::Producer => Self::Producer,
            RoleArg::Service => Self::Service,
            RoleArg::Forwarder => Self::Forwarder,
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

#[derive(Args)]
pub(super) struct Certificate {
    /// Name of the client or node.
    name: String,
    /// Host name or address at which clients reach the node (repeatable). Omit this option for a client
    /// certificate.
    #[arg(long)]
    host: Vec<String>,
    /// CA key that `cybermesh init` created. The CA certificate must be in the same folder.
    #[arg(long, value_name = "FILE", default_value = "administrators/ca.key")]
    ca: PathBuf,
    /// Empty or new folder for the certificate, its key and the CA certificate. The default is NAME, or
    /// NAME-tls for a node.
    #[arg(long)]
    dir: Option<PathBuf>,
    #[command(flatten)]
    passphrase: PassphraseFile,
}

impl Certificate {
    pub(super) fn make(&self) -> Result<Answer, Failure> {
        // A folder with the name of a node is usually its home.
        let suffix = if self.host.is_empty() { "" } else { "-tls" };
        let folder = self.dir.clone().unwrap_or_else(|| format!("{}{suffix}", self.name).into());
        let authority = Authority::open(&self.ca, || self.passphrase.read(&self.ca))?;
        authority.issue(&folder, &self.name, &self.host)?;
        let answer = Answer::new(format!("issued a certificate for {} in {}", self.name, folder.display()));
        Ok(if self.host.is_empty() {
            answer
                .field("rights", format!("only those that `cybermesh authz grant cert:{}` gives", self.name))
                .field(
                    "next",
                    "copy the folder to the client, and set `tls` in its endpoints.json to that folder",
                )
        } else {
            answer.field("next", "replace tls/ in the node's home with this folder, and restart the node")
        })
    }
}
