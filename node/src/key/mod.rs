//! `cybermesh keys`: creates and shows keys, moves them into tokens, and issues TLS certificates.

pub(crate) mod reader;

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};
use cybermesh_keys::{KeyRole, KeySet, PublicKeys, Signer as _, key_text, read_public_file};
use cybermesh_proto::keys::Algorithm;
use cybermesh_server::home::{Authority, KeyProtection, new_keys, open_keys, write_keys};
use cybermesh_service::{Failure, files};
use cybermesh_terminal::Answer;
use serde_json::Value;

use crate::shared::passphrase::PassphraseFile;

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Create keys: FILE (private, encrypted, mode 0600) and FILE.pub.
    Create(New),
    /// Show the id and the algorithms of a key file or a .pub file.
    Show(Show),
    /// Move the Ed25519 key of a key file into a PKCS#11 token. The id of the keys stays.
    Move(Move),
    /// Issue a TLS certificate for a client or a node.
    Certificate(Certificate),
}

#[derive(Args)]
pub(crate) struct New {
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
    /// Keep the Ed25519 key in the token that this `pkcs11:` URI names. The token generates the key, unless it has it.
    #[arg(long, value_name = "URI", conflicts_with = "open_keys")]
    pkcs11: Option<String>,
    #[command(flatten)]
    schedule: reader::Schedule,
    #[command(flatten)]
    passphrase: PassphraseFile,
}

#[derive(Args)]
pub(crate) struct Move {
    /// The key file, which the command replaces. An unencrypted file gets a passphrase.
    file: PathBuf,
    /// The `pkcs11:` URI of the key in the token.
    #[arg(long, value_name = "URI")]
    pkcs11: String,
    #[command(flatten)]
    passphrase: PassphraseFile,
}

#[derive(Args)]
pub(crate) struct Show {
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
    Reader,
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

pub(crate) fn run(command: Command) -> Result<Answer, Failure> {
    match command {
        Command::Create(new) => make(&new),
        Command::Show(show) => show_keys(&show),
        Command::Move(arguments) => move_to_token(&arguments),
        Command::Certificate(certificate) => certificate.make(),
    }
}

fn make(new: &New) -> Result<Answer, Failure> {
    let protection = if new.open_keys { KeyProtection::Unencrypted } else { new.passphrase.protection()? };
    let role = match new.role.signing_role() {
        Some(role) => role,
        None if new.pkcs11.is_some() => {
            return Err(Failure::usage("a reader has no Ed25519 key", "leave --pkcs11 out"));
        }
        None => return reader::create(&new.file, &new.schedule, &protection),
    };
    let (keys, public_path) = match (&new.pkcs11, &protection) {
        (Some(uri), KeyProtection::Passphrase { text, .. }) => {
            let keys = KeySet::generate_in_token(role, new.ml_dsa.into(), uri, text)?;
            let public_path = write_keys(&new.file, &keys, text)?;
            (keys, public_path)
        }
        _ => new_keys(&new.file, role, new.ml_dsa.into(), &protection)?,
    };
    let answer = Answer::new(format!("created {} keys", keys.role().as_str()));
    let encryption = if new.open_keys { "unencrypted" } else { "encrypted" };
    Ok(describe_private(answer, &keys)?
        .field("private", format!("{} ({encryption}, mode 0600)", new.file.display()))
        .field("public", public_path.display().to_string()))
}

fn move_to_token(Move { file, pkcs11, passphrase }: &Move) -> Result<Answer, Failure> {
    // Replacing a link would leave the key in the file behind it.
    let file = &file.canonicalize().map_err(|error| Failure::file(file, &error))?;
    let mut known = None;
    let keys = open_keys(file, || passphrase.read(file).inspect(|text| known = Some(text.clone())))?;
    let text = match known {
        Some(text) => text,
        None => passphrase.new_text()?,
    };
    let keys = keys.move_to_token(pkcs11, &text)?;
    let replaced = files::replace_with_mode(file, key_text(&keys, &text)?.as_bytes(), files::PRIVATE);
    replaced.map_err(|error| Failure::file(file, &error))?;
    let answer = describe_private(Answer::new("moved the Ed25519 key into the token"), &keys)?;
    Ok(answer.field("next", "destroy all older copies of the file, which still contain the key"))
}

fn show_keys(show: &Show) -> Result<Answer, Failure> {
    if let Some(answer) = reader::show(&show.file, &show.passphrase)? {
        return Ok(answer);
    }
    if show.file.extension().is_none_or(|extension| extension != "pub") {
        let keys = show.passphrase.open(&show.file)?;
        return describe_private(Answer::new(format!("{} keys", keys.role().as_str())), &keys);
    }
    let public = read_public_file(&show.file)?;
    public.key_list()?; // This call fails if the kid does not match the keys.
    Ok(describe(Answer::new(format!("{} keys", public.role.as_str())), &public))
}

fn describe_private(answer: Answer, keys: &KeySet) -> Result<Answer, Failure> {
    Ok(describe(answer, &PublicKeys::of(keys)?)
        .field("ed25519", keys.token_uri().unwrap_or("in the file").to_owned()))
}

fn describe(answer: Answer, public: &PublicKeys) -> Answer {
    let algorithms: Vec<_> = public.keys.iter().map(|key| key.algorithm.clone()).collect();
    let list: Vec<Value> = algorithms.iter().cloned().map(Value::String).collect();
    answer.field("kid", public.kid.clone()).field_as("keys", algorithms.join(", "), list)
}

impl RoleArg {
    /// Returns `None` for a reader, whose keys do not sign.
    const fn signing_role(self) -> Option<KeyRole> {
        Some(match self {
            Self::Producer => KeyRole::Producer,
            Self::Service => KeyRole::Service,
            Self::Forwarder => KeyRole::Forwarder,
            Self::Agent => KeyRole::Agent,
            Self::Administrator => KeyRole::Administrator,
            Self::Validator => KeyRole::Validator,
            Self::Reader => return None,
        })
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
pub(crate) struct Certificate {
    /// Name of the client or node.
    name: String,
    /// Host name or address at which clients reach the node (repeatable). Omit this option for a client
    /// certificate.
    #[arg(long)]
    host: Vec<String>,
    /// CA key that `cybermesh init` or `card combine` created. The CA certificate must be in the same folder.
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
    pub(crate) fn make(&self) -> Result<Answer, Failure> {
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
