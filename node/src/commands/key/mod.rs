//! `cybermesh key`: creates and changes key files, and registers keys with the chain.

mod reader;
mod registry;

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};
use cybermesh_keys::{KeyRole, KeySet, PublicKeys, Signer as _, key_text, read_public_file};
use cybermesh_proto::keys::Algorithm;
use cybermesh_server::home::{KeyProtection, new_keys, open_keys, write_keys};
use cybermesh_service::process::block_on;
use cybermesh_service::{Failure, files};

use crate::shared::passphrase::PassphraseFile;
use crate::terminal::{Answer, Format};

/// Create, register and revoke the keys of detectors, operators and readers.
#[derive(Args)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Create a private key FILE (encrypted, mode 0600) and a public key FILE.pub.
    Create(New),
    /// Register, replace or amend a detector, operator or reader key.
    ///
    /// To add a detector, run `key create`, register the .pub file and pass the private key file to
    /// `gateway --key`. A detector on another machine also needs a credential;
    /// `auth register --signs` creates both in one step.
    Register(Box<registry::Register>),
    /// List registered keys or a tenant's readers.
    List(registry::List),
    /// Revoke a key immediately, or remove a reader.
    Revoke(Box<registry::Revoke>),
    /// Show the ID and algorithms of a key file or .pub file.
    Show(Show),
    /// Move a key file's Ed25519 key into a PKCS#11 token, keeping its ID.
    Move(Move),
    /// Add periods to a reader's key file and .pub file.
    ///
    /// Register them afterward with `key register --reader`.
    Extend(reader::Extend),
    /// Remove the keys for past periods from a reader's key file.
    ///
    /// Payloads from those periods can then only be decrypted with a backup.
    Destroy(reader::Destroy),
}

#[derive(Args)]
struct New {
    /// Private key file. The public keys are written to FILE.pub.
    file: PathBuf,
    /// Role of the keys. Use producer for a detector.
    #[arg(long, value_enum, default_value_t = RoleArg::Producer)]
    role: RoleArg,
    /// ML-DSA level of a producer's post-quantum key.
    #[arg(long, value_enum, default_value_t = LevelArg::L44, hide_short_help = true)]
    ml_dsa: LevelArg,
    /// Store the keys unencrypted, protected only by file permissions.
    #[arg(long)]
    open_keys: bool,
    /// Store the Ed25519 key in the token at this `pkcs11:` URI.
    ///
    /// The token generates the key if it doesn't exist yet.
    #[arg(long, value_name = "URI", conflicts_with = "open_keys")]
    pkcs11: Option<String>,
    #[command(flatten)]
    schedule: reader::Schedule,
    #[command(flatten)]
    passphrase: PassphraseFile,
}

#[derive(Args)]
struct Move {
    /// The key file, which is rewritten in place.
    ///
    /// An unencrypted file is encrypted with a passphrase.
    file: PathBuf,
    /// The `pkcs11:` URI of the key in the token.
    #[arg(long, value_name = "URI")]
    pkcs11: String,
    #[command(flatten)]
    passphrase: PassphraseFile,
}

#[derive(Args)]
struct Show {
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

pub(crate) fn run(arguments: Arguments, _format: Format) -> Result<Answer, Failure> {
    match arguments.command {
        Command::Create(new) => make(&new),
        Command::Register(register) => block_on(register.run()),
        Command::List(list) => block_on(list.run()),
        Command::Revoke(revoke) => block_on(revoke.run()),
        Command::Show(show) => show_keys(&show),
        Command::Move(arguments) => move_to_token(&arguments),
        Command::Extend(extend) => reader::extend(&extend),
        Command::Destroy(destroy) => reader::destroy(&destroy),
    }
}

fn make(new: &New) -> Result<Answer, Failure> {
    let protection = if new.open_keys {
        KeyProtection::Unencrypted
    } else {
        new.passphrase.protection()?
    };
    let role = match new.role {
        RoleArg::Producer => KeyRole::Producer,
        RoleArg::Service => KeyRole::Service,
        RoleArg::Forwarder => KeyRole::Forwarder,
        RoleArg::Agent => KeyRole::Agent,
        RoleArg::Administrator => KeyRole::Administrator,
        RoleArg::Validator => KeyRole::Validator,
        RoleArg::Reader if new.pkcs11.is_some() => {
            return Err(Failure::usage(
                "a reader has no Ed25519 key",
                "leave --pkcs11 out",
            ));
        }
        RoleArg::Reader => return reader::create(&new.file, &new.schedule, &protection),
    };
    let algorithm = match new.ml_dsa {
        LevelArg::L44 => Algorithm::MlDsa44,
        LevelArg::L65 => Algorithm::MlDsa65,
        LevelArg::L87 => Algorithm::MlDsa87,
    };

    let (keys, public_path) = match (&new.pkcs11, &protection) {
        (Some(uri), KeyProtection::Passphrase { text, .. }) => {
            let keys = KeySet::generate_in_token(role, algorithm, uri, text)?;
            let public_path = write_keys(&new.file, &keys, text)?;
            (keys, public_path)
        }
        _ => new_keys(&new.file, role, algorithm, &protection)?,
    };

    let answer = Answer::new(format!("created {} keys", keys.role().as_str()));
    let encryption = if new.open_keys {
        "unencrypted"
    } else {
        "encrypted"
    };
    Ok(describe_private(answer, &keys)?
        .field(
            "private",
            format!("{} ({encryption}, mode 0600)", new.file.display()),
        )
        .field("public", public_path.display().to_string()))
}

fn move_to_token(
    Move {
        file,
        pkcs11,
        passphrase,
    }: &Move,
) -> Result<Answer, Failure> {
    // Replacing a link would leave the key in the file behind it.
    let file = &file
        .canonicalize()
        .map_err(|error| Failure::file(file, &error))?;
    let mut known = None;
    let keys = open_keys(file, || {
        passphrase
            .read(file)
            .inspect(|text| known = Some(text.clone()))
    })?;
    let text = match known {
        Some(text) => text,
        None => passphrase.new_text()?,
    };

    let keys = keys.move_to_token(pkcs11, &text)?;
    let replaced =
        files::replace_with_mode(file, key_text(&keys, &text)?.as_bytes(), files::PRIVATE);
    replaced.map_err(|error| Failure::file(file, &error))?;

    let answer = describe_private(Answer::new("moved the Ed25519 key into the token"), &keys)?;
    Ok(answer.field(
        "next",
        "destroy all older copies of the file, which still contain the key",
    ))
}

fn show_keys(show: &Show) -> Result<Answer, Failure> {
    if let Some(answer) = reader::show(&show.file, &show.passphrase)? {
        return Ok(answer);
    }
    if show
        .file
        .extension()
        .is_none_or(|extension| extension != "pub")
    {
        let keys = show.passphrase.open(&show.file)?;
        return describe_private(Answer::new(format!("{} keys", keys.role().as_str())), &keys);
    }

    let public = read_public_file(&show.file)?;
    public.key_list()?; // This call fails if the kid does not match the keys.
    Ok(describe(
        Answer::new(format!("{} keys", public.role.as_str())),
        &public,
    ))
}

fn describe_private(answer: Answer, keys: &KeySet) -> Result<Answer, Failure> {
    Ok(describe(answer, &PublicKeys::of(keys)?).field(
        "ed25519",
        keys.token_uri().unwrap_or("in the file").to_owned(),
    ))
}

fn describe(answer: Answer, public: &PublicKeys) -> Answer {
    let algorithms: Vec<_> = public
        .keys
        .iter()
        .map(|key| key.algorithm.clone())
        .collect();
    answer
        .field("kid", public.kid.clone())
        .field_as("keys", algorithms.join(", "), algorithms)
}
