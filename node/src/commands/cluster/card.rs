//! `cybermesh cluster card|certify|install`: sets up a cluster whose machines each keep their own
//! keys.

use std::path::{Path, PathBuf};

use clap::Args;
use cybermesh_local::client_directory::{endpoint, write_endpoints};
use cybermesh_proto::Digest;
use cybermesh_server::home::{
    AUTHORITY, Authority, CONFIG, Card, CardPlan, InstallPlan, KeyProtection, PUBLIC, certify_card,
    install_chain, make_card, public_genesis,
};
use cybermesh_service::Failure;
use cybermesh_service::time::{now_ms, utc_from_ms};

use crate::shared::node_home::pairs;
use crate::shared::nodes::{parse_genesis, read_endpoints};
use crate::shared::passphrase::PassphraseFile;
use crate::terminal::Answer;

/// The default name of a network.
pub(super) const NETWORK: &str = "cybermesh";

#[derive(Args)]
pub(super) struct Create {
    /// Name of the validator.
    name: String,
    /// Hostname or IP address at which this machine is reachable.
    #[arg(long)]
    host: String,
    /// Alternative hostname or address for clients that can't reach --host.
    ///
    /// Use this for a load balancer in front of a private network, for example. The certificate
    /// covers both hosts, while endpoints.json and tickets use this one.
    #[arg(long, value_name = "HOST")]
    client_host: Option<String>,
    /// Port for peers.
    ///
    /// The next three ports serve gRPC, HTTP and probes.
    #[arg(long, default_value_t = 7400)]
    port: u16,
    /// Name of the chain's network.
    #[arg(long, default_value = NETWORK)]
    network: String,
    /// The node's home directory.
    #[arg(long, env = "CYBERMESH_NODE_HOME")]
    home: PathBuf,
    #[command(flatten)]
    protection: Protection,
}

#[derive(Args)]
pub(super) struct Install {
    /// The `public` directory written by `cluster init`.
    public: PathBuf,
    /// The trusted genesis hash.
    #[arg(long, env = "CYBERMESH_GENESIS")]
    genesis: String,
    /// The node's home directory.
    #[arg(long, env = "CYBERMESH_NODE_HOME")]
    home: PathBuf,
    /// Write a setting to the new config.toml (repeatable).
    ///
    /// For example, `--set storage.max_gib=300`.
    #[arg(long = "set", value_name = "KEY=VALUE")]
    settings: Vec<String>,
    /// Join a running chain using the certified card with this name.
    ///
    /// To make the node a validator, then run `cybermesh gov validators --add
    /// NAME=HOME/keys/validator.key.pub`.
    #[arg(long, value_name = "NAME")]
    join: Option<String>,
    /// Copy validator.key and tls.key from this directory.
    ///
    /// The directory can be a mounted secret. It is ignored if the home already has keys.
    #[arg(long, value_name = "DIRECTORY")]
    keys: Option<PathBuf>,
    /// Confirm that the imported keys have never signed anything.
    ///
    /// Required with --keys on a new chain. Never use it after that.
    #[arg(long)]
    first_start: bool,
    /// SHA-256 hash of ca.crt, if the CA has been replaced.
    ///
    /// Get it from the administrators the same way you got the genesis hash.
    #[arg(long, value_name = "HASH", value_parser = parse_hash)]
    ca_hash: Option<Digest>,
    #[command(flatten)]
    passphrase: PassphraseFile,
}

#[derive(Args)]
pub(super) struct Certify {
    /// Card of a new or existing node, from `cluster card`.
    #[arg(required_unless_present_any = ["name", "new_ca"], requires = "dir", conflicts_with_all = ["name", "host", "ca"])]
    card: Option<PathBuf>,
    /// The `cluster init` directory or, with --name, a directory to create.
    ///
    /// The new directory holds the certificate, its key and the CA certificate. It defaults to
    /// NAME, or NAME-tls for a node.
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Without a card: issue a certificate for this client or node.
    #[arg(long)]
    name: Option<String>,
    /// With --name: the node's hostname or address (repeatable).
    ///
    /// This is where clients reach the node. Omit it for a client certificate.
    #[arg(long)]
    host: Vec<String>,
    /// With --name: the CA key.
    ///
    /// The key is created by `cluster init`. The CA certificate must be in the same directory.
    #[arg(long, value_name = "FILE", default_value = AUTHORITY)]
    ca: PathBuf,
    /// Only create a new CA, writing its key to this file.
    ///
    /// The key is encrypted with the passphrase, and the certificate is written next to it.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["card", "dir", "name", "host", "ca"])]
    new_ca: Option<PathBuf>,
    /// With --new-ca: store the CA key unencrypted.
    #[arg(long, requires = "new_ca", conflicts_with_all = ["card", "name"])]
    open_keys: bool,
    #[command(flatten)]
    passphrase: PassphraseFile,
}

#[derive(Args)]
pub(super) struct Protection {
    /// Store the new keys unencrypted.
    ///
    /// They are then protected only by file permissions.
    #[arg(long)]
    open_keys: bool,
    #[command(flatten)]
    passphrase: PassphraseFile,
}

impl Protection {
    pub(super) fn read(&self) -> Result<KeyProtection, Failure> {
        read_protection(self.open_keys, &self.passphrase)
    }
}

fn read_protection(open_keys: bool, passphrase: &PassphraseFile) -> Result<KeyProtection, Failure> {
    if open_keys {
        return Ok(KeyProtection::Unencrypted);
    }
    passphrase.protection().map_err(|failure| {
        let remedy = format!(
            "{}; --open-keys stores the keys unencrypted",
            failure.next_step()
        );
        failure.with_remedy(remedy)
    })
}

pub(super) fn create(arguments: &Create) -> Result<Answer, Failure> {
    let Create {
        name,
        host,
        client_host,
        port,
        network,
        home,
        protection,
    } = arguments;
    let plan = CardPlan {
        name: name.clone(),
        network: network.clone(),
        host: host.clone(),
        client_host: client_host.clone(),
        port: *port,
    };
    let file = format!("{name}.card");
    let card = make_card(home, &plan, &protection.read()?, file.as_ref())?;
    let answer = describe(
        format!("wrote {file}; its private keys are in {}", home.display()),
        &card,
    );
    Ok(answer.field("network", network.clone()).field(
        "next",
        "send the card to the administrator, for `cybermesh cluster init` or `certify`",
    ))
}

pub(super) fn install(arguments: &Install) -> Result<Answer, Failure> {
    let Install { public, home, .. } = arguments;
    let genesis = public_genesis(public, parse_genesis(&arguments.genesis)?)?;
    let plan = InstallPlan {
        public,
        genesis: &genesis,
        keys: arguments.keys.as_deref(),
        is_first_start: arguments.first_start,
        joins_as: arguments.join.as_deref(),
        authority_hash: arguments.ca_hash,
        settings: &pairs(&arguments.settings, "--set", "section.key=value")?,
    };

    let config = home.join(CONFIG);
    let is_installed = config.exists();
    let card = install_chain(home, &plan, |file| arguments.passphrase.protection_of(file))?;

    let genesis = genesis.genesis();
    let validators: Vec<_> = genesis
        .validators
        .iter()
        .map(|validator| validator.name.as_str())
        .collect();
    let administrators = &genesis.administrators;
    let of_administrators = administrators
        .keys
        .iter()
        .map(|keys| vec!["administrator".to_owned(), keys.kid().to_string()]);
    let of_producers = genesis.registry.iter().map(|key| {
        vec![
            format!("producer {}", key.subject),
            key.key_list.kid().to_string(),
        ]
    });

    let headline = format!(
        "{} is the home of {} in {}",
        home.display(),
        card.node.name,
        genesis.network
    );
    let warning = format!(
        "--set changed nothing, because {} exists; edit that file",
        config.display()
    );
    let is_new = !is_installed && !validators.contains(&card.node.name.as_str());
    Ok(describe(headline, &card)
        .optional(
            "warning",
            (is_installed && !plan.settings.is_empty()).then_some(warning),
        )
        .field_as("validators", validators.join(", "), validators)
        .field_as(
            "threshold",
            administrators.threshold.to_string(),
            administrators.threshold,
        )
        .optional(
            "next",
            is_new.then(|| how_to_add(&card.node.name, &home.join("keys/validator.key.pub"))),
        )
        .table(
            "keys",
            &["owner", "kid"],
            of_administrators.chain(of_producers).collect(),
        ))
}

/// Returns the step that makes a later node a validator.
pub(super) fn how_to_add(name: &str, public: &Path) -> String {
    let command = format!("cybermesh gov validators --add {name}={}", public.display());
    format!("the administrators add the validator: {command} [--remove OLD] --key …")
}

/// Returns the command that starts a new home. A node never prompts for its passphrase.
pub(super) fn start_command(home: &Path, protection: &KeyProtection) -> String {
    let is_typed = matches!(
        protection,
        KeyProtection::Passphrase {
            file: None,
            command: None,
            ..
        }
    );
    let option = if is_typed {
        " --set keys.passphrase_file=FILE"
    } else {
        ""
    };
    format!("cybermesh start --home {}{option}", home.display())
}

pub(super) fn certify(arguments: &Certify) -> Result<Answer, Failure> {
    if let Some(key_file) = &arguments.new_ca {
        return new_authority(
            key_file,
            &read_protection(arguments.open_keys, &arguments.passphrase)?,
        );
    }
    let Certify {
        card: Some(card),
        dir: Some(dir),
        passphrase,
        ..
    } = arguments
    else {
        return issue(arguments);
    };
    let mut endpoints = read_endpoints(dir)?;
    let public = dir.join(PUBLIC);
    let key_file = dir.join(AUTHORITY);
    let authority = Authority::open(&key_file, || passphrase.read(&key_file))?;
    let card = certify_card(
        &public,
        &public_genesis(&public, endpoints.genesis)?,
        card,
        &authority,
    )?;
    match endpoints
        .nodes
        .iter_mut()
        .find(|node| node.name == card.node.name)
    {
        Some(listed) => *listed = endpoint(&card.node),
        None => endpoints.nodes.push(endpoint(&card.node)),
    }
    write_endpoints(dir, &endpoints)?;
    let answer = describe(
        format!(
            "certified {}, and listed it in endpoints.json",
            card.node.name
        ),
        &card,
    );
    Ok(answer.field(
        "next",
        format!(
            "send {} to the machine, for `cybermesh cluster install`",
            public.display()
        ),
    ))
}

fn new_authority(key_file: &Path, protection: &KeyProtection) -> Result<Answer, Failure> {
    // The date tells the two CAs apart while both are trusted.
    let name = format!("cybermesh {:.10}", utc_from_ms(now_ms()));
    Authority::make(key_file, &name, protection)?;
    let headline = format!(
        "wrote {} and {}",
        key_file.display(),
        key_file.with_extension("crt").display()
    );
    Ok(Answer::new(headline).field("next", "follow docs/operating/keys.md#replace-the-ca"))
}

fn parse_hash(text: &str) -> Result<Digest, &'static str> {
    Digest::from_hex(text).ok_or("write the 64 hexadecimal digits that `sha256sum ca.crt` prints")
}

/// Issues a certificate with a new key, for `--name`.
fn issue(
    Certify {
        name,
        host,
        ca,
        dir,
        passphrase,
        ..
    }: &Certify,
) -> Result<Answer, Failure> {
    let name = name.as_deref().unwrap_or_default();
    // A directory with the name of a node is usually its home.
    let suffix = if host.is_empty() { "" } else { "-tls" };
    let directory = dir
        .clone()
        .unwrap_or_else(|| format!("{name}{suffix}").into());
    Authority::open(ca, || passphrase.read(ca))?.issue(&directory, name, host)?;

    let answer = Answer::new(format!(
        "issued a certificate for {name} in {}",
        directory.display()
    ));
    Ok(if host.is_empty() {
        let rights = format!(
            "those of cert:{name}; a new name gets them from `cybermesh authz grant cert:{name}`"
        );
        let next =
            "copy the files into the directory that `tls` names in the client's endpoints.json";
        answer.field("rights", rights).field("next", next)
    } else {
        answer.field(
            "next",
            "replace tls/ in the node's home with this directory, and restart the node",
        )
    })
}

fn describe(headline: String, card: &Card) -> Answer {
    Answer::new(headline)
        .field("address", card.node.address.clone())
        .optional("clients", card.node.client_host.as_ref())
        .field("kid", card.kid.clone())
}
