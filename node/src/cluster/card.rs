//! `cybermesh card`: sets up a cluster whose machines each keep their own keys.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use cybermesh_client::Endpoints;
use cybermesh_keys::{KeyRole, read_public_file};
use cybermesh_local::BRIDGE_ROLE;
use cybermesh_proto::keys::KeyList;
use cybermesh_proto::{Code, Refusal};
use cybermesh_server::home::{
    AUTHORITY, Authority, CLIENT, CONFIG, Card, CardPlan, ClientPlan, ClusterPlan, InstallPlan,
    KeyProtection, PUBLIC, ProducerPlan, certify_card, combine_cards, install_chain, make_card,
    public_genesis,
};
use cybermesh_service::Failure;
use cybermesh_terminal::Answer;

use super::init::{ChainArgs, NETWORK, check_brokers, endpoint, pairs};
use crate::shared::nodes::{parse_genesis, read_endpoints, write_client_folder};
use crate::shared::passphrase::PassphraseFile;

#[derive(Subcommand)]
pub(crate) enum Command {
    /// On a node's machine: create its keys, and write its public card to NAME.card.
    ///
    /// A home that has keys keeps them, and gets a new card, such as for another host.
    Create(Create),
    /// On an administrator's computer: make the genesis, the CA and the certificates from the cards.
    ///
    /// The passphrase encrypts the key of the CA.
    Combine(Combine),
    /// On a node's machine: check the genesis, and complete the home.
    ///
    /// On a complete home, the command repeats the checks and replaces only the certificate.
    Install(Install),
    /// On the computer with the CA: certify the card of a later node, or renew a certificate.
    Certify(Certify),
}

#[derive(Args)]
pub(crate) struct Create {
    /// Name of the validator.
    name: String,
    /// Host name or IP address at which peers and clients reach this machine.
    #[arg(long)]
    host: String,
    /// Port for peers. The next three ports serve gRPC, HTTP and probes.
    #[arg(long, default_value_t = 7400)]
    port: u16,
    /// Name of the network that the card is for.
    #[arg(long, default_value = NETWORK)]
    network: String,
    /// The home of the node.
    #[arg(long, env = "CYBERMESH_NODE_HOME")]
    home: PathBuf,
    #[command(flatten)]
    protection: Protection,
}

#[derive(Args)]
pub(crate) struct Combine {
    /// The card of each validator.
    #[arg(required = true)]
    cards: Vec<PathBuf>,
    /// Output folder, which must be empty or not exist.
    #[arg(long)]
    dir: PathBuf,
    /// Public keys (.pub) of an administrator (repeatable).
    #[arg(long, value_name = "FILE", required = true)]
    administrator: Vec<PathBuf>,
    /// Name and public keys (.pub) of a producer (repeatable). A sensor needs the groups of its presets, as in
    /// sensor:sshd,suricata=sensor.key.pub.
    #[arg(long, value_name = "NAME[:GROUPS]=FILE")]
    producer: Vec<String>,
    /// Public keys (.pub) of a producer that signs rules for any tenant, and verdicts on findings of --tenant.
    #[arg(long, value_name = "FILE")]
    operator: Option<PathBuf>,
    /// Make this subfolder the folder of a client with the role `bridge` (repeatable).
    #[arg(long, value_name = "NAME")]
    bridge: Vec<String>,
    /// Address of a Kafka broker, for endpoints.json (repeatable).
    #[arg(long, value_name = "HOST:PORT")]
    broker: Vec<String>,
    #[command(flatten)]
    chain: ChainArgs,
    #[command(flatten)]
    protection: Protection,
}

#[derive(Args)]
pub(crate) struct Install {
    /// The folder `public` that `card combine` wrote.
    public: PathBuf,
    /// The genesis hash, from a source you trust.
    #[arg(long, env = "CYBERMESH_GENESIS")]
    genesis: String,
    /// The home of the node.
    #[arg(long, env = "CYBERMESH_NODE_HOME")]
    home: PathBuf,
    /// Write a setting into the new config.toml, such as `--set storage.max_gib=300` (repeatable).
    #[arg(long = "set", value_name = "KEY=VALUE")]
    settings: Vec<String>,
    /// Join a running chain with the card of this name, which `card certify` has added.
    #[arg(long, value_name = "NAME")]
    join: Option<String>,
    /// Copy validator.key and tls.key from this folder, such as a mounted secret, if the home has no keys.
    #[arg(long, value_name = "FOLDER")]
    keys: Option<PathBuf>,
    /// State that keys from elsewhere have never signed. A new chain needs this option with --keys. Never use it later.
    #[arg(long)]
    first_start: bool,
    #[command(flatten)]
    passphrase: PassphraseFile,
}

#[derive(Args)]
pub(crate) struct Certify {
    /// The card.
    card: PathBuf,
    /// The folder that `card combine` wrote.
    #[arg(long)]
    dir: PathBuf,
    #[command(flatten)]
    passphrase: PassphraseFile,
}

#[derive(Args)]
struct Protection {
    /// Store the new keys unencrypted, protected only by file permissions.
    #[arg(long)]
    open_keys: bool,
    #[command(flatten)]
    passphrase: PassphraseFile,
}

impl Protection {
    fn read(&self) -> Result<KeyProtection, Failure> {
        if self.open_keys { Ok(KeyProtection::Unencrypted) } else { self.passphrase.protection() }
    }
}

pub(crate) fn run(command: &Command) -> Result<Answer, Failure> {
    match command {
        Command::Create(arguments) => create(arguments),
        Command::Combine(arguments) => combine(arguments),
        Command::Install(arguments) => install(arguments),
        Command::Certify(arguments) => certify(arguments),
    }
}

fn create(Create { name, host, port, network, home, protection }: &Create) -> Result<Answer, Failure> {
    let plan = CardPlan { name: name.clone(), network: network.clone(), host: host.clone(), port: *port };
    let file = format!("{name}.card");
    let card = make_card(home, &plan, &protection.read()?, file.as_ref())?;
    let answer = describe(format!("wrote {file}; its private keys are in {}", home.display()), &card);
    Ok(answer
        .field("network", network.clone())
        .field("next", "send the card to the administrator who runs `cybermesh card combine`"))
}

fn combine(arguments: &Combine) -> Result<Answer, Failure> {
    let Combine { dir, chain, .. } = arguments;
    check_brokers(&arguments.broker)?;
    let plan = chain.plan(0)?;
    let cards = arguments.cards.iter().map(|file| Card::read(file, &plan.network));
    let cards = cards.collect::<Result<Vec<_>, _>>()?;
    let mut files = BTreeMap::new();
    let mut administrators = Vec::new();
    for file in &arguments.administrator {
        administrators.push(public_keys(file, KeyRole::Administrator, &mut files)?);
    }
    let mut producers = Vec::new();
    for (name, file) in pairs(&arguments.producer, "--producer", "name=file.pub")? {
        producers.push((public_keys(file.as_ref(), KeyRole::Producer, &mut files)?, chain.producer(&name)));
    }
    if let Some(file) = &arguments.operator {
        producers
            .push((public_keys(file, KeyRole::Producer, &mut files)?, ProducerPlan::operator(&chain.tenant)));
    }
    let administrators_protection = arguments.protection.read()?;
    let clients = arguments.bridge.iter().map(|name| ClientPlan::new(name, BRIDGE_ROLE)).collect();
    let plan = ClusterPlan { administrators_protection, clients, ..plan };
    let trusted = combine_cards(dir, plan, &cards, administrators, producers)?;
    let genesis = trusted.chain();
    let nodes = cards.iter().map(|card| endpoint(&card.node)).collect();
    let endpoints = Endpoints {
        genesis,
        nodes,
        brokers: arguments.broker.clone(),
        tls: Some(CLIENT.into()),
        producer: None,
    };
    endpoints.write(dir).map_err(|error| Failure::file(dir, &error))?;
    for bridge in &arguments.bridge {
        write_client_folder(&dir.join(bridge), &endpoints, &trusted)?;
    }
    let rows = cards.into_iter().map(|card| vec![card.node.name, card.node.address, card.kid]).collect();
    Ok(Answer::new(format!("created a chain of {} validators in {}", endpoints.nodes.len(), dir.display()))
        .field("genesis", genesis.to_string())
        .field(
            "next",
            format!("send {} to each machine, and tell its owner the hash", dir.join(PUBLIC).display()),
        )
        .field(
            "secret",
            "the CA key in administrators/, and the certificate in client/, which has all rights",
        )
        .table("validators", &["name", "address", "kid"], rows))
}

/// Reads the public keys of one role. `files` has the file of each kid that was read before.
fn public_keys(
    file: &Path,
    role: KeyRole,
    files: &mut BTreeMap<String, PathBuf>,
) -> Result<KeyList, Failure> {
    let unusable = |error| Failure::key_file(file, error);
    let public = read_public_file(file).map_err(unusable)?;
    if public.role != role {
        let what = format!("{} has {} keys", file.display(), public.role.as_str());
        return Err(Failure::usage(
            what,
            format!("pass the .pub file of `keys create --role {}`", role.as_str()),
        ));
    }
    if let Some(earlier) = files.insert(public.kid.clone(), file.to_owned()) {
        let refusal = Refusal::new(Code::KeyDuplicate, format!("{} has the same keys", earlier.display()));
        return Err(unusable(refusal.into()));
    }
    public.key_list().map_err(unusable)
}

fn install(arguments: &Install) -> Result<Answer, Failure> {
    let Install { public, home, .. } = arguments;
    let genesis = public_genesis(public, parse_genesis(&arguments.genesis)?)?;
    let plan = InstallPlan {
        public,
        genesis: &genesis,
        keys: arguments.keys.as_deref(),
        is_first_start: arguments.first_start,
        joins_as: arguments.join.as_deref(),
        settings: &pairs(&arguments.settings, "--set", "section.key=value")?,
    };
    let config = home.join(CONFIG);
    let ignores_settings = config.exists() && !plan.settings.is_empty();
    let card = install_chain(home, &plan, |file| arguments.passphrase.protection_of(file))?;
    let genesis = genesis.genesis();
    let validators: Vec<_> = genesis.validators.iter().map(|validator| validator.name.as_str()).collect();
    let administrators = &genesis.administrators;
    let mut keys: Vec<_> =
        administrators.keys.iter().map(|keys| vec!["administrator".into(), keys.kid().to_string()]).collect();
    keys.extend(
        genesis
            .registry
            .iter()
            .map(|key| vec![format!("producer {}", key.subject), key.key_list.kid().to_string()]),
    );
    let mut answer = describe(
        format!("{} is the home of {} in {}", home.display(), card.node.name, genesis.network),
        &card,
    );
    if ignores_settings {
        answer = answer.field(
            "warning",
            format!("--set changed nothing, because {} exists; edit that file", config.display()),
        );
    }
    Ok(answer
        .field_as("validators", validators.join(", "), validators)
        .field_as("threshold", administrators.threshold.to_string(), administrators.threshold)
        .table("keys", &["owner", "kid"], keys))
}

fn certify(Certify { card, dir, passphrase }: &Certify) -> Result<Answer, Failure> {
    let mut endpoints = read_endpoints(dir)?;
    let public = dir.join(PUBLIC);
    let key_file = dir.join(AUTHORITY);
    let authority = Authority::open(&key_file, || passphrase.read(&key_file))?;
    let card = certify_card(&public, &public_genesis(&public, endpoints.genesis)?, card, &authority)?;
    match endpoints.nodes.iter_mut().find(|node| node.name == card.node.name) {
        Some(listed) => *listed = endpoint(&card.node),
        None => endpoints.nodes.push(endpoint(&card.node)),
    }
    endpoints.write(dir).map_err(|error| Failure::file(dir, &error))?;
    let answer = describe(format!("certified {}, and listed it in endpoints.json", card.node.name), &card);
    Ok(answer
        .field("next", format!("send {} to the machine, for `cybermesh card install`", public.display())))
}

fn describe(headline: String, card: &Card) -> Answer {
    Answer::new(headline).field("address", card.node.address.clone()).field("kid", card.kid.clone())
}
