//! `cybermesh init`: creates the homes of a new cluster, or the home of a joining node.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum};
use cybermesh_client::{Endpoint, Endpoints};
use cybermesh_local::{bridge_clients, first_producer};
use cybermesh_model::subject::Subject;
use cybermesh_proto::keys::Scheme;
use cybermesh_proto::limits::GENESIS_BYTES_MAX;
use cybermesh_server::config::{Host, Setting as _};
use cybermesh_server::home::{
    Administrators, CLIENT_TOKEN, Cluster, ClusterPlan, FirstClient, JoinPlan, KeyProtection, NodePlan,
    OPERATOR_KEY, ProducerPlan, make_cluster, make_joining,
};
use cybermesh_service::{Failure, files};
use cybermesh_terminal::Answer;

use crate::shared::first_changes;
use crate::shared::first_changes::add_policies;
use crate::shared::nodes::{parse_genesis, read_endpoints, write_client_folder};
use crate::shared::passphrase::{PassphraseFile, new_protection};

/// The default name of a network.
pub(crate) const NETWORK: &str = "cybermesh";

#[derive(Args)]
pub(crate) struct Init {
    /// Output folder, which must be empty or not exist.
    #[arg(long)]
    dir: PathBuf,
    /// Number of validators. Without --host, all validators run on this machine.
    #[arg(long, default_value_t = 4, conflicts_with = "join")]
    nodes: u16,
    /// Host of a validator. Repeat the option once for each validator, in order.
    #[arg(long, value_name = "HOST")]
    host: Vec<String>,
    /// First port. Each further node on the same machine starts 10 ports higher.
    #[arg(long, default_value_t = 7400)]
    port: u16,
    #[command(flatten)]
    chain: ChainArgs,
    /// Number of administrators.
    #[arg(long, default_value_t = 3)]
    administrators: u8,
    /// Create and register keys for a producer with this name (repeatable). A ready policy acts only for the keys in its
    /// group, so name a sensor with its presets, such as sensor:sshd,suricata.
    #[arg(long, value_name = "NAME[:GROUPS]")]
    producer: Vec<String>,
    /// Create and register `operator.key`, which signs rules for any tenant, and verdicts on findings of
    /// --tenant.
    #[arg(long, conflicts_with = "join")]
    operator: bool,
    /// Begin with the policy of this preset, such as suricata, with those of `all` presets, or with a policy file
    /// (repeatable).
    #[arg(long, value_name = "NAME|FILE", conflicts_with = "join")]
    policy: Vec<String>,
    /// Address of a Kafka broker (repeatable). With this option, the command also makes a bridge's folder for each node.
    #[arg(long, value_name = "HOST:PORT", conflicts_with = "join")]
    broker: Vec<String>,
    /// Join the existing chain that has this genesis file.
    #[arg(long, value_name = "GENESIS", requires_all = ["genesis", "peer"])]
    join: Option<PathBuf>,
    /// Genesis hash of the chain to join, from a source you trust.
    #[arg(long, env = "CYBERMESH_GENESIS")]
    genesis: Option<String>,
    /// Name of the joining node.
    #[arg(long, default_value = "node")]
    name: String,
    /// Name and address of an existing node, for --join (repeatable).
    #[arg(long, value_name = "NAME=HOST:PORT")]
    peer: Vec<String>,
    /// Add the joining node to `endpoints.json` in this folder, so that commands find the node.
    #[arg(long, value_name = "FOLDER", requires = "join")]
    add_to: Option<PathBuf>,
    /// Store private keys unencrypted, protected only by file permissions.
    #[arg(long)]
    open_keys: bool,
    #[command(flatten)]
    passphrase: PassphraseFile,
    /// File with a separate passphrase for the keys in administrators/. Without this option, the command
    /// prompts for the passphrase.
    #[arg(long, value_name = "FILE", conflicts_with = "join")]
    admin_passphrase_file: Option<PathBuf>,
}

/// The options that shape a genesis.
#[derive(Args)]
pub(crate) struct ChainArgs {
    /// Name of the network, which events carry.
    #[arg(long, default_value = NETWORK)]
    network: String,
    /// Signature scheme of the validators.
    #[arg(long, value_enum, default_value_t = SchemeArg::Hybrid)]
    scheme: SchemeArg,
    /// Number of administrators that must sign a proposal.
    #[arg(long, default_value_t = 2)]
    threshold: u8,
    /// Tenant of the first producers.
    #[arg(long, default_value = "default", value_parser = crate::shared::rule_rows::parse_one_tenant)]
    pub(crate) tenant: String,
    /// Subject that no rule may deny, such as ip=192.0.2.1 (repeatable).
    #[arg(long, value_name = "KIND=VALUE")]
    protect: Vec<String>,
    /// Number of partitions of each outbound topic. The number cannot be changed later.
    #[arg(long, default_value_t = 12, value_parser = clap::value_parser!(u32).range(1..=4096))]
    partitions: u32,
}

impl ChainArgs {
    /// Returns a plan without nodes and producers, for `count` new administrators.
    pub(crate) fn plan(&self, count: u8) -> Result<ClusterPlan, Failure> {
        let protected = pairs(&self.protect, "--protect", "kind=value")?;
        for (kind, value) in &protected {
            if !Subject::parse(kind, value).is_some_and(|subject| subject.kind().has_score()) {
                let remedy =
                    "write a subject that a rule could name, such as ip=192.0.2.1 or cidr=192.0.2.0/24";
                return Err(Failure::usage(
                    format!("--protect {kind}={value} would protect nothing"),
                    remedy,
                ));
            }
        }
        Ok(ClusterPlan {
            network: self.network.clone(),
            scheme: match self.scheme {
                SchemeArg::Hybrid => Scheme::Hybrid,
                SchemeArg::Ed25519 => Scheme::Ed25519,
            },
            administrators: Administrators { threshold: self.threshold, count },
            protected,
            partitions: self.partitions,
            first_client: FirstClient::Certificate,
            ..ClusterPlan::local(0, 0)
        })
    }

    /// Reads `NAME` or `NAME:GROUP,GROUP`.
    pub(crate) fn producer(&self, text: &str) -> ProducerPlan {
        let (name, groups) = text.split_once(':').unwrap_or((text, ""));
        ProducerPlan::detector(name, &self.tenant).in_groups(&Vec::from_iter(groups.split_terminator(',')))
    }
}

#[derive(Clone, Copy, ValueEnum)]
enum SchemeArg {
    /// Ed25519 AND ML-DSA-65; up to 31 validators.
    Hybrid,
    /// Ed25519 alone; up to 128 validators.
    Ed25519,
}

pub(crate) fn run(init: &Init) -> Result<Answer, Failure> {
    check_brokers(&init.broker)?;
    let protection =
        if init.open_keys { KeyProtection::Unencrypted } else { init.passphrase.protection()? };
    match &init.join {
        Some(genesis) => join(init, genesis, &protection),
        None => create(init, protection),
    }
}

fn create(init: &Init, protection: KeyProtection) -> Result<Answer, Failure> {
    if !init.host.is_empty() && init.host.len() != usize::from(init.nodes) {
        let what = format!(
            "the number of hosts ({}) differs from the number of nodes ({})",
            init.host.len(),
            init.nodes
        );
        return Err(Failure::usage(what, "give one --host for each node, or none"));
    }
    let node = |index: u16| match init.host.get(usize::from(index)) {
        Some(host) => {
            let before = init.host.iter().take(usize::from(index)).filter(|address| *address == host).count();
            let on_machine = NodePlan::local(u16::try_from(before).unwrap_or(u16::MAX), init.port);
            let name = format!("node-{}", u32::from(index) + 1);
            NodePlan { name, ..on_machine }.at_host(host).with_public_api()
        }
        None => NodePlan::local(index, init.port),
    };
    let plan = ClusterPlan {
        nodes: (0..init.nodes).map(node).collect(),
        producers: init.producer.iter().map(|name| init.chain.producer(name)).collect(),
        operator_tenant: init.operator.then(|| init.chain.tenant.clone()),
        administrators_protection: administrators_protection(init, &protection)?,
        protection,
        first_client: if init.host.is_empty() { FirstClient::Token } else { FirstClient::Certificate },
        clients: if init.broker.is_empty() { Vec::new() } else { bridge_clients(init.nodes.into()) },
        ..init.chain.plan(init.administrators)?
    };
    let has_keys = init.operator || !init.producer.is_empty();
    let policies = add_policies(&init.policy, has_keys.then_some(&init.chain.tenant))?;
    let cluster = make_cluster(&init.dir, &plan)?;
    first_changes::write(&cluster, &plan.administrators_protection, policies)?;
    write_endpoints(&init.dir, &cluster, &init.broker)?;
    let endpoints = Endpoints { producer: None, ..read_endpoints(&init.dir)? };
    for bridge in &plan.clients {
        write_client_folder(&init.dir.join(&bridge.name), &endpoints, &cluster.genesis)?;
    }
    let answer = answer(&init.dir, &cluster, &plan);
    if init.policy.is_empty() {
        return Ok(answer);
    }
    Ok(answer
        .field("policies", format!("{}; node-1 adds them once the cluster runs", init.policy.join(", "))))
}

/// Reads the administrators' passphrase. Every node stores the node passphrase, so the two passphrases must
/// differ.
fn administrators_protection(init: &Init, of_nodes: &KeyProtection) -> Result<KeyProtection, Failure> {
    let file = init.admin_passphrase_file.as_deref();
    if init.open_keys && file.is_none() {
        return Ok(KeyProtection::Unencrypted);
    }
    let protection =
        new_protection(file, "Separate passphrase for the administrators: ", "--admin-passphrase-file")?;
    match (&protection, of_nodes) {
        (KeyProtection::Passphrase { text, .. }, KeyProtection::Passphrase { text: other, .. })
            if text == other =>
        {
            let remedy =
                "choose a separate passphrase for the administrators: every node stores the node passphrase";
            Err(Failure::usage("nodes and administrators have the same passphrase", remedy))
        }
        _ => Ok(protection),
    }
}

pub(crate) fn endpoint(node: &NodePlan) -> Endpoint {
    // Clients need the node's public host, not its listen address.
    let host = node.address.rsplit_once(':').map_or("127.0.0.1", |(host, _)| host);
    let at = |local: SocketAddr| format!("{host}:{}", local.port());
    Endpoint {
        name: node.name.clone(),
        grpc: at(node.grpc),
        http: Some(at(node.http)),
        admin: Some(at(node.admin)),
        p2p: Some(node.address.clone()),
        pid: None,
    }
}

/// Reads the endpoints of a cluster and adds a joining node, without writing them.
fn endpoints_with(folder: &Path, plan: &JoinPlan) -> Result<Endpoints, Failure> {
    let file = folder.join(Endpoints::FILE);
    let mut endpoints = read_endpoints(folder)?;
    if endpoints.genesis != plan.chain {
        let what = format!("{} belongs to another chain", file.display());
        return Err(Failure::usage(what, "correct --add-to or --genesis"));
    }
    if endpoints.nodes.iter().any(|node| node.name == plan.node.name) {
        let what = format!("{} already names {}", file.display(), plan.node.name);
        return Err(Failure::usage(what, "choose another --name, or leave --add-to out"));
    }
    endpoints.nodes.push(endpoint(&plan.node));
    Ok(endpoints)
}

/// Writes `endpoints.json`, from which commands read the node addresses and the trusted genesis hash.
pub(crate) fn write_endpoints(folder: &Path, cluster: &Cluster, brokers: &[String]) -> Result<(), Failure> {
    let nodes = cluster.nodes.iter().map(|created| endpoint(&created.node)).collect();
    let genesis = cluster.genesis.chain();
    let tls = cluster.client.clone();
    let producer = first_producer(&cluster.genesis, &cluster.producers);
    let endpoints = Endpoints { genesis, nodes, brokers: brokers.to_vec(), tls, producer };
    endpoints.write(folder).map_err(|error| Failure::file(folder, &error))
}

fn answer(folder: &Path, cluster: &Cluster, plan: &ClusterPlan) -> Answer {
    let homes: Vec<_> = cluster.nodes.iter().map(|created| created.home.display().to_string()).collect();
    let administrators = plan.administrators;
    let n = cluster.nodes.len();
    let answer = Answer::new(format!("created a chain of {n} validators in {}", folder.display()))
        .field("genesis", cluster.genesis.chain().to_string())
        .field("note", "keep this hash: every proof is verified against it")
        .field_as("homes", homes.join(", "), homes.clone())
        .field(
            "administrators",
            format!(
                "{} of {} must sign; move administrators/ to the administrators' own machines",
                administrators.threshold, administrators.count
            ),
        );
    let producers: Vec<_> = cluster.producers.iter().map(|file| file.display().to_string()).collect();
    let answer = if producers.is_empty() {
        answer
    } else {
        answer.field_as("producers", producers.join(", "), producers)
    };
    let answer = match plan.operator_tenant {
        Some(_) => answer.field("operator", folder.join(OPERATOR_KEY).display().to_string()),
        None => answer,
    };
    let answer = match &cluster.client {
        Some(client) => answer.field(
            "clients",
            format!(
                "the certificate in {} has all rights; `cybermesh auth register --ca` issues others",
                folder.join(client).display()
            ),
        ),
        None => answer.field(
            "clients",
            format!(
                "the API key in {} has all rights; `cybermesh auth register` makes others",
                folder.join(CLIENT_TOKEN).display()
            ),
        ),
    };
    let answer = match plan.clients.first() {
        Some(bridge) => {
            let home = folder.join(&bridge.name);
            answer.field("bridges", format!("CYBERMESH_HOME={} cybermesh bridge, and so on", home.display()))
        }
        None => answer,
    };
    let first = homes.first().cloned().unwrap_or_default();
    let typed = matches!(plan.protection, KeyProtection::Passphrase { file: None, command: None, .. });
    let passphrase = if typed { " --set keys.passphrase_file=FILE" } else { "" };
    answer.field(
        "next",
        format!("cybermesh start --home {first}{passphrase}, and likewise for the other nodes"),
    )
}

fn join(init: &Init, genesis: &Path, protection: &KeyProtection) -> Result<Answer, Failure> {
    let chain = parse_genesis(init.genesis.as_deref().unwrap_or_default())?;
    let local = NodePlan { name: init.name.clone(), ..NodePlan::local(0, init.port) };
    let plan = JoinPlan {
        genesis: files::read(genesis, GENESIS_BYTES_MAX)?,
        chain,
        // The API stays on loopback until the node has a certificate, which only the owner of the CA key can
        // issue.
        node: match init.host.first() {
            Some(host) => local.at_host(host),
            None => local,
        },
        peers: pairs(&init.peer, "--peer", "name=host:port")?,
        settings: Vec::new(),
    };
    let endpoints = init.add_to.as_deref().map(|folder| endpoints_with(folder, &plan)).transpose()?;
    let (validator, public) = make_joining(&init.dir, &plan, protection)?;
    let clients = if let (Some(folder), Some(endpoints)) = (&init.add_to, endpoints) {
        endpoints.write(folder).map_err(|error| Failure::file(folder, &error))?;
        format!("the node is listed in {}", folder.join(Endpoints::FILE).display())
    } else {
        let entry = serde_json::json!({ "name": init.name, "grpc": endpoint(&plan.node).grpc });
        format!("add {entry} to `nodes` in their endpoints.json")
    };
    let propose = format!("cybermesh gov propose change-validators --add {}={}", init.name, public.display());
    Ok(Answer::new(format!("created a home for {} in {}", init.name, init.dir.display()))
        .field("genesis", chain.to_string())
        .field("public keys", public.display().to_string())
        .field("network key", validator.libp2p.to_string())
        .field("clients", clients)
        .field("next", format!("the administrators add the validator: {propose} …")))
}

pub(crate) fn check_brokers(brokers: &[String]) -> Result<(), Failure> {
    if let Some(wrong) = brokers.iter().find(|broker| Host::parse(broker).is_none()) {
        return Err(Failure::usage(format!("invalid --broker {wrong}"), "write --broker host:port"));
    }
    Ok(())
}

pub(crate) fn pairs(texts: &[String], flag: &str, form: &str) -> Result<Vec<(String, String)>, Failure> {
    let pair = |text: &String| {
        let pair = text.split_once('=').map(|(name, value)| (name.to_owned(), value.to_owned()));
        pair.ok_or_else(|| Failure::usage(format!("invalid {flag} {text}"), format!("write {flag} {form}")))
    };
    texts.iter().map(pair).collect()
}
