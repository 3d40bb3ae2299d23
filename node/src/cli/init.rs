//! `cybermesh init`: the homes of a new cluster, or the home of a node that joins one.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum};
use cybermesh_proto::genesis::Reach;
use cybermesh_proto::keys::Scheme;
use cybermesh_proto::limits::GENESIS_BYTES_MAX;

use super::failure::Failure;
use super::files;
use super::nodes::parse_genesis;
use super::output::Answer;
use super::passphrase::{PassphraseFile, new_seal};
use crate::client::{Endpoint, Endpoints};
use crate::config::{Host, Setting as _};
use crate::home::{
    Administrators, Cluster, ClusterPlan, JoinPlan, NodePlan, OPERATOR_KEY, ProducerPlan, Seal, make_cluster,
    make_joining,
};

#[derive(Args)]
pub(super) struct Init {
    /// Where everything goes: a folder that is missing or empty.
    #[arg(long, alias = "out")]
    dir: PathBuf,
    /// How many validators, all on this machine unless --address says otherwise.
    #[arg(long, default_value_t = 4, conflicts_with = "join")]
    nodes: u16,
    /// Host of a validator on a machine of its own, in order; once for each.
    #[arg(long, value_name = "HOST")]
    address: Vec<String>,
    /// First port; each further node of one machine takes the next ten.
    #[arg(long, default_value_t = 7400)]
    port: u16,
    /// Name of the network, which events carry.
    #[arg(long, default_value = "cybermesh")]
    network: String,
    /// How validators sign.
    #[arg(long, value_enum, default_value_t = SchemeArg::Hybrid)]
    scheme: SchemeArg,
    /// How many administrators there are.
    #[arg(long, default_value_t = 3)]
    administrators: u8,
    /// How many of them must agree.
    #[arg(long, default_value_t = 2)]
    threshold: u8,
    /// Make keys of this producer and register them; may be given again.
    #[arg(long, value_name = "NAME")]
    producer: Vec<String>,
    /// Tenant that these producers speak for.
    #[arg(long, default_value = "default")]
    tenant: String,
    /// Make and register `operator.key`: it signs rules for any tenant, and verdicts on findings of --tenant.
    #[arg(long, conflicts_with = "join")]
    operator: bool,
    /// A subject that no rule may ever deny, such as ip=192.0.2.1; may be given again.
    #[arg(long, value_name = "KIND=VALUE")]
    protect: Vec<String>,
    /// What events come in by and records go out by, besides the API; for the life of the chain.
    #[arg(long, value_enum, default_value_t = BusArg::None)]
    bus: BusArg,
    /// Partitions of each outbound topic, for the life of the chain.
    #[arg(long, default_value_t = 12, value_parser = clap::value_parser!(u32).range(1..=4096))]
    partitions: u32,
    /// Where the brokers of Apache Kafka are; may be given again. A chain with a bus needs it, also with --join.
    #[arg(long, value_name = "HOST:PORT")]
    broker: Vec<String>,
    /// Join a chain that is there: its genesis file.
    #[arg(long, value_name = "GENESIS", requires_all = ["genesis", "peer"])]
    join: Option<PathBuf>,
    /// The hash of that genesis, from a source you trust.
    #[arg(long, env = "CYBERMESH_GENESIS")]
    genesis: Option<String>,
    /// Name of the joining node.
    #[arg(long, default_value = "node")]
    name: String,
    /// Where the others are, for a joining node; may be given again.
    #[arg(long, value_name = "NAME=HOST:PORT")]
    peer: Vec<String>,
    /// Add the joining node to `endpoints.json` in this folder, so that commands ask it, too.
    #[arg(long, value_name = "FOLDER", requires = "join")]
    add_to: Option<PathBuf>,
    /// Keep private keys without a passphrase, protected by their file's mode alone.
    #[arg(long)]
    open_keys: bool,
    #[command(flatten)]
    passphrase: PassphraseFile,
    /// File whose first line is another passphrase, for the keys in administrators/; asked for at the terminal otherwise.
    #[arg(long, value_name = "FILE", conflicts_with = "join")]
    admin_passphrase_file: Option<PathBuf>,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum BusArg {
    /// The API alone.
    None,
    /// Apache Kafka.
    Kafka,
}

#[derive(Clone, Copy, ValueEnum)]
enum SchemeArg {
    /// Ed25519 AND ML-DSA-65; up to 31 validators.
    Hybrid,
    /// Ed25519 alone; up to 128 validators.
    Ed25519,
}

pub(super) fn run(init: &Init) -> Result<Answer, Failure> {
    let seal = if init.open_keys { Seal::Open } else { init.passphrase.seal()? };
    match &init.join {
        Some(genesis) => join(init, genesis, &seal),
        None => create(init, seal),
    }
}

fn create(init: &Init, seal: Seal) -> Result<Answer, Failure> {
    if !init.address.is_empty() && init.address.len() != usize::from(init.nodes) {
        let what = format!("{} addresses for {} nodes", init.address.len(), init.nodes);
        return Err(Failure::usage(what, "give one --address for each node, or none"));
    }
    if (init.bus == BusArg::Kafka) == init.broker.is_empty() {
        let remedy =
            "give both for a chain with a bus, or neither: the choice holds for the life of the chain";
        return Err(Failure::usage("--bus kafka and --broker need each other", remedy));
    }
    let node = |index: u16| match init.address.get(usize::from(index)) {
        Some(host) => {
            let before = init.address.iter().take(usize::from(index)).filter(|one| *one == host).count();
            let on_machine = NodePlan::local(u16::try_from(before).unwrap_or(u16::MAX), init.port);
            with_public_api(NodePlan {
                name: format!("node-{}", u32::from(index) + 1),
                ..at_host(host, on_machine)
            })
        }
        None => NodePlan::local(index, init.port),
    };
    // Nobody's word alone binds others until administrators say so.
    let producer =
        |name: &String| ProducerPlan { reach: Reach::Together, ..ProducerPlan::detector(name, &init.tenant) };
    let plan = ClusterPlan {
        network: init.network.clone(),
        scheme: match init.scheme {
            SchemeArg::Hybrid => Scheme::Hybrid,
            SchemeArg::Ed25519 => Scheme::Ed25519,
        },
        nodes: (0..init.nodes).map(node).collect(),
        administrators: Administrators { threshold: init.threshold, count: init.administrators },
        producers: init.producer.iter().map(producer).collect(),
        operator_tenant: init.operator.then(|| init.tenant.clone()),
        protected: pairs(&init.protect, "--protect", "kind=value")?,
        partitions: (init.bus == BusArg::Kafka).then_some(init.partitions),
        administrators_seal: administrators_seal(init, &seal)?,
        seal,
        settings: brokers(&init.broker)?,
        ..ClusterPlan::local(0, init.port)
    };
    let cluster = make_cluster(&init.dir, &plan)?;
    write_endpoints(&init.dir, &cluster, &init.broker)?;
    Ok(answer(&init.dir, &cluster, &plan))
}

/// The passphrase of the nodes lies on every node, so it must not open the keys of the administrators.
fn administrators_seal(init: &Init, of_nodes: &Seal) -> Result<Seal, Failure> {
    let file = init.admin_passphrase_file.as_deref();
    if init.open_keys && file.is_none() {
        return Ok(Seal::Open);
    }
    let seal = new_seal(file, "Another passphrase, for the administrators: ", "--admin-passphrase-file")?;
    match (&seal, of_nodes) {
        (Seal::Passphrase { text, .. }, Seal::Passphrase { text: other, .. }) if text == other => {
            let remedy = "choose another one for the administrators: every node stores that of the nodes";
            Err(Failure::usage("nodes and administrators have the same passphrase", remedy))
        }
        _ => Ok(seal),
    }
}

fn endpoint(node: &NodePlan) -> Endpoint {
    // The API of a node on another machine is there, not here.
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
    let refused = |refusal| Failure::refused(format!("{} is not understood", file.display()), refusal);
    let mut endpoints = Endpoints::from_json(&files::read(&file, Endpoints::BYTES_MAX)?).map_err(refused)?;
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

/// What client commands need to find the nodes, and what to trust.
fn write_endpoints(folder: &Path, cluster: &Cluster, brokers: &[String]) -> Result<(), Failure> {
    let nodes = cluster.nodes.iter().map(|made| endpoint(&made.node)).collect();
    let genesis = cluster.genesis.chain();
    let tls = cluster.client.clone();
    let endpoints = Endpoints { genesis, nodes, brokers: brokers.to_vec(), tls };
    endpoints.write(folder).map_err(|error| Failure::file(folder, &error))
}

fn answer(folder: &Path, cluster: &Cluster, plan: &ClusterPlan) -> Answer {
    let homes: Vec<_> = cluster.nodes.iter().map(|made| made.home.display().to_string()).collect();
    let administrators = plan.administrators;
    let n = cluster.nodes.len();
    let answer = Answer::new(format!("a new chain of {n} validators in {}", folder.display()))
        .field("genesis", cluster.genesis.chain().to_string())
        .field("keep it", "this hash is all that anybody needs to trust; everything is checked back to it")
        .field_as("homes", homes.join(", "), homes.clone())
        .field(
            "administrators",
            format!(
                "{} of {} agree; take administrators/ away to where they are",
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
                "show the certificate in {}; `cybermesh keys certificate` makes more",
                folder.join(client).display()
            ),
        ),
        None => answer,
    };
    let first = homes.first().cloned().unwrap_or_default();
    let typed = matches!(plan.seal, Seal::Passphrase { file: None, .. });
    let passphrase = if typed { " --set keys.passphrase_file=FILE" } else { "" };
    answer.field("next", format!("cybermesh start --home {first}{passphrase}, and so on for each"))
}

fn join(init: &Init, genesis: &Path, seal: &Seal) -> Result<Answer, Failure> {
    let chain = parse_genesis(init.genesis.as_deref().unwrap_or_default())?;
    let local = NodePlan { name: init.name.clone(), ..NodePlan::local(0, init.port) };
    let plan = JoinPlan {
        genesis: files::read(genesis, GENESIS_BYTES_MAX)?,
        chain,
        // Its API is for others once it has a certificate, which is made where the authority's key is.
        node: match init.address.first() {
            Some(host) => at_host(host, local),
            None => local,
        },
        peers: pairs(&init.peer, "--peer", "name=host:port")?,
        settings: brokers(&init.broker)?,
    };
    let endpoints = init.add_to.as_deref().map(|folder| endpoints_with(folder, &plan)).transpose()?;
    let (validator, public) = make_joining(&init.dir, &plan, seal)?;
    let clients = if let (Some(folder), Some(endpoints)) = (&init.add_to, endpoints) {
        endpoints.write(folder).map_err(|error| Failure::file(folder, &error))?;
        format!("find it in {}", folder.join(Endpoints::FILE).display())
    } else {
        let entry = serde_json::json!({ "name": init.name, "grpc": endpoint(&plan.node).grpc });
        format!("add {entry} to `nodes` in their endpoints.json")
    };
    let propose = format!("cybermesh gov propose change-validators --add {}={}", init.name, public.display());
    Ok(Answer::new(format!("a home for {} in {}", init.name, init.dir.display()))
        .field("genesis", chain.to_string())
        .field("public keys", public.display().to_string())
        .field("network key", validator.libp2p.to_string())
        .field("clients", clients)
        .field("next", format!("administrators let it in: {propose} …")))
}

/// A node that the others reach at this host.
fn at_host(host: &str, local: NodePlan) -> NodePlan {
    let address = format!("{host}:{}", local.p2p.port());
    NodePlan { address, p2p: on_all_interfaces(local.p2p), ..local }
}

/// Clients come from outside, too, with certificates. Scrapers do not: metrics have no access control.
fn with_public_api(node: NodePlan) -> NodePlan {
    NodePlan { grpc: on_all_interfaces(node.grpc), http: on_all_interfaces(node.http), ..node }
}

fn on_all_interfaces(local: SocketAddr) -> SocketAddr {
    SocketAddr::from(([0, 0, 0, 0], local.port()))
}

fn brokers(brokers: &[String]) -> Result<Vec<(String, String)>, Failure> {
    if let Some(wrong) = brokers.iter().find(|one| Host::parse(one).is_none()) {
        return Err(Failure::usage(format!("--broker {wrong}"), "write --broker host:port"));
    }
    if brokers.is_empty() {
        return Ok(Vec::new());
    }
    Ok(vec![("kafka.brokers".to_owned(), brokers.join(","))])
}

fn pairs(texts: &[String], flag: &str, form: &str) -> Result<Vec<(String, String)>, Failure> {
    let pair = |text: &String| {
        let pair = text.split_once('=').map(|(name, value)| (name.to_owned(), value.to_owned()));
        pair.ok_or_else(|| Failure::usage(format!("{flag} {text}"), format!("write {flag} {form}")))
    };
    texts.iter().map(pair).collect()
}
