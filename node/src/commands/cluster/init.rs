//! `cybermesh cluster init`: creates a chain from cards or from new keys, or the home of a joining
//! node.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum};
use cybermesh_client::Endpoints;
use cybermesh_keys::{KeyRole, read_public_file};
use cybermesh_local::client_directory::{endpoints, write_client_directory, write_endpoints};
use cybermesh_local::{bridge_clients, compose, first_changes};
use cybermesh_model::subject::Subject;
use cybermesh_proto::access::BRIDGE_ROLE;
use cybermesh_proto::genesis::TrustedGenesis;
use cybermesh_proto::keys::{KeyList, Scheme};
use cybermesh_proto::{Code, Refusal};
use cybermesh_server::config::{Host, Setting as _};
use cybermesh_server::home::{
    Administrators, CLIENT, CLIENT_TOKEN, Card, ClientPlan, ClusterPlan, FirstClient,
    KeyProtection, NodePlan, OPERATOR_KEY, PUBLIC, ProducerPlan, combine_cards, make_cluster,
};
use cybermesh_service::Failure;

use super::card::{NETWORK, Protection, start_command};
use super::join::JoinArgs;
use crate::shared::first_changes::named_policies;
use crate::shared::node_home::pairs;
use crate::shared::passphrase::new_protection;
use crate::terminal::Answer;

#[derive(Args)]
pub(super) struct Init {
    /// Each validator's card, from `cluster card`.
    ///
    /// Without cards, all keys and node homes are created on this machine.
    #[arg(requires = "administrator", conflicts_with_all = ["host", "port", "join", "name", "peer", "add_to"])]
    cards: Vec<PathBuf>,
    /// Output directory, which must be empty or not exist.
    #[arg(long, required_unless_present = "volumes")]
    dir: Option<PathBuf>,
    /// Without cards: host of each validator (repeatable).
    ///
    /// List the hosts in order. By default, all validators run on this machine.
    #[arg(long)]
    host: Vec<String>,
    /// First port. Each additional node on the same machine starts 10 ports higher.
    #[arg(long, default_value_t = 7400, hide_short_help = true)]
    port: u16,
    #[command(flatten)]
    chain: ChainArgs,
    #[command(flatten)]
    joining: JoinArgs,
    #[command(flatten)]
    protection: Protection,
    /// Create the compose.yaml cluster in its volumes, if it doesn't exist yet.
    ///
    /// The `init` service runs this during `docker compose up`. DIRECTORY is where the `cli` volume
    /// is mounted, and defaults to `.`.
    #[arg(long, value_name = "DIRECTORY", num_args = 0..=1, default_missing_value = ".", hide_short_help = true)]
    #[arg(conflicts_with_all = ["cards", "dir", "host", "port", "ChainArgs", "join", "name", "peer", "add_to"])]
    #[arg(conflicts_with = "PassphraseFile")]
    volumes: Option<PathBuf>,
}

/// The options that shape a new chain.
#[derive(Args)]
struct ChainArgs {
    /// Without cards: number of validators.
    #[arg(long, default_value_t = 4, conflicts_with = "cards")]
    nodes: u16,
    /// With cards: an administrator's .pub file (repeatable).
    #[arg(long, value_name = "FILE")]
    administrator: Vec<PathBuf>,
    /// Without cards: number of administrators.
    #[arg(
        long,
        default_value_t = 3,
        conflicts_with = "cards",
        hide_short_help = true
    )]
    administrators: u8,
    /// Without cards: file with a separate passphrase for the keys in administrators/. Prompts if
    /// omitted.
    #[arg(
        long,
        value_name = "FILE",
        conflicts_with = "cards",
        hide_short_help = true
    )]
    admin_passphrase_file: Option<PathBuf>,
    /// Number of administrator signatures a motion requires.
    #[arg(long, default_value_t = 2, hide_short_help = true)]
    threshold: u8,
    /// Network name, included in every event.
    #[arg(long, default_value = NETWORK)]
    network: String,
    /// Tenant of the initial producers.
    #[arg(long, default_value = "default", value_parser = crate::shared::rule_rows::parse_one_tenant)]
    tenant: String,
    /// Register a producer; with cards, add =FILE.pub (repeatable).
    ///
    /// A built-in policy only applies to keys in its group, so list a detector's presets after its
    /// name. For example, sensor:sshd,suricata creates new keys, while
    /// sensor:sshd,suricata=sensor.key.pub registers existing ones when you use cards.
    #[arg(long, value_name = "NAME[:GROUPS]")]
    producer: Vec<String>,
    /// Create operator.key; with cards, pass its .pub file.
    ///
    /// The key can sign rules for any tenant, and verdicts on findings in --tenant.
    #[arg(long, value_name = "FILE", num_args = 0..=1, default_missing_value = "")]
    operator: Option<String>,
    /// Without cards: install this policy (repeatable).
    ///
    /// Accepts a preset such as suricata, `all` for every preset, or a policy file.
    #[arg(long, value_name = "NAME|FILE", conflicts_with = "cards")]
    policy: Vec<String>,
    /// Address of a Kafka broker (repeatable).
    ///
    /// Without cards, this also creates a bridge directory for each node.
    #[arg(long, value_name = "HOST:PORT")]
    broker: Vec<String>,
    /// With cards: set up this subdirectory for a client with the `bridge` role (repeatable).
    #[arg(long, value_name = "NAME", hide_short_help = true)]
    bridge: Vec<String>,
    /// Signature scheme of the validators.
    #[arg(long, value_enum, default_value_t = SchemeArg::Hybrid, hide_short_help = true)]
    scheme: SchemeArg,
    /// Subject that can never be blocked, such as ip=192.0.2.1 (repeatable).
    #[arg(long, value_name = "KIND=VALUE", hide_short_help = true)]
    protect: Vec<String>,
    /// Number of partitions per outbound topic. This can't be changed later.
    #[arg(long, default_value_t = 12, value_parser = clap::value_parser!(u32).range(1..=4096), hide_short_help = true)]
    partitions: u32,
}

#[derive(Clone, Copy, ValueEnum)]
enum SchemeArg {
    /// Ed25519 AND ML-DSA-65; up to 31 validators.
    Hybrid,
    /// Ed25519 alone; up to 128 validators.
    Ed25519,
}

impl ChainArgs {
    /// Checks the options, and returns a plan without nodes and producers.
    fn plan(&self) -> Result<ClusterPlan, Failure> {
        if let Some(wrong) = self
            .broker
            .iter()
            .find(|broker| Host::parse(broker).is_none())
        {
            return Err(Failure::usage(
                format!("invalid --broker {wrong}"),
                "write --broker host:port",
            ));
        }

        let protected = pairs(&self.protect, "--protect", "kind=value")?;
        for (kind, value) in &protected {
            if !Subject::parse(kind, value).is_some_and(|subject| subject.kind().has_score()) {
                let what = format!("--protect {kind}={value} would protect nothing");
                let remedy = "write a subject that a rule could name, such as ip=192.0.2.1 or cidr=192.0.2.0/24";
                return Err(Failure::usage(what, remedy));
            }
        }

        Ok(ClusterPlan {
            network: self.network.clone(),
            scheme: match self.scheme {
                SchemeArg::Hybrid => Scheme::Hybrid,
                SchemeArg::Ed25519 => Scheme::Ed25519,
            },
            administrators: Administrators {
                threshold: self.threshold,
                count: self.administrators,
            },
            protected,
            partitions: self.partitions,
            first_client: FirstClient::Certificate,
            ..ClusterPlan::local(0, 0)
        })
    }

    /// Reads `NAME` or `NAME:GROUP,GROUP`.
    fn producer(&self, text: &str) -> ProducerPlan {
        let (name, groups) = text.split_once(':').unwrap_or((text, ""));
        ProducerPlan::detector(name, &self.tenant)
            .in_groups(&groups.split_terminator(',').collect::<Vec<_>>())
    }
}

pub(super) fn run(init: &Init) -> Result<Answer, Failure> {
    let Some(dir) = &init.dir else {
        return fill_volumes(init.volumes.as_deref().unwrap_or(Path::new(".")));
    };
    if let Some(genesis) = &init.joining.join {
        // The API stays on loopback until the node has a certificate, which only the owner of the
        // CA key can issue.
        let local = NodePlan::local(0, init.port);
        let node = if let Some(host) = init.host.first() {
            local.at_host(host)
        } else {
            local
        };
        return init
            .joining
            .run(dir, genesis, node, &init.protection.read()?);
    }

    let plan = init.chain.plan()?;
    if init.cards.is_empty() {
        with_new_keys(init, dir, plan)
    } else {
        with_cards(init, dir, plan)
    }
}

fn fill_volumes(directory: &Path) -> Result<Answer, Failure> {
    let Some(chain) = compose::init(directory)? else {
        return Ok(Answer::new("kept the existing chain"));
    };
    let answer = Answer::new(format!(
        "created a chain of {} validators",
        compose::published().len()
    ));
    Ok(answer.field("genesis", chain.to_string()))
}

/// Tells the clients of a new chain where its nodes are, and begins the answer.
fn finish(
    init: &Init,
    dir: &Path,
    plan: &ClusterPlan,
    genesis: &TrustedGenesis,
) -> Result<Answer, Failure> {
    let listed = endpoints(plan, genesis, init.chain.broker.clone());
    write_endpoints(dir, &listed)?;
    for ClientPlan { name, .. } in &plan.clients {
        write_client_directory(
            &dir.join(name),
            &Endpoints {
                producer: None,
                ..listed.clone()
            },
            genesis,
        )?;
    }

    let answer = Answer::new(format!(
        "created a chain of {} validators in {}",
        plan.nodes.len(),
        dir.display()
    ));
    Ok(answer.field("genesis", genesis.chain().to_string()))
}

/// Makes a chain from public keys alone: those in the validators' cards, and those in .pub files.
fn with_cards(init: &Init, dir: &Path, mut plan: ClusterPlan) -> Result<Answer, Failure> {
    let chain = &init.chain;
    // A bare --operator gives the empty text. It asks for a new key, which is not made here.
    if chain.operator.as_deref() == Some("") {
        return Err(Failure::usage(
            "with cards, --operator needs a file",
            "name the operator's .pub file",
        ));
    }

    let mut cards = Vec::new();
    for file in &init.cards {
        cards.push(Card::read(file, &chain.network)?);
    }

    // All roles share one map, so that no key can be registered twice, even in different roles.
    let mut files_by_kid = BTreeMap::new();
    let mut administrators = Vec::new();
    for file in &chain.administrator {
        administrators.push(public_keys(
            file,
            KeyRole::Administrator,
            &mut files_by_kid,
        )?);
    }

    let mut producers = Vec::new();
    for (name, file) in pairs(&chain.producer, "--producer", "name=file.pub")? {
        let keys = public_keys(file.as_ref(), KeyRole::Producer, &mut files_by_kid)?;
        producers.push((keys, chain.producer(&name)));
    }
    if let Some(file) = &chain.operator {
        let keys = public_keys(file.as_ref(), KeyRole::Producer, &mut files_by_kid)?;
        producers.push((keys, ProducerPlan::operator(&chain.tenant)));
    }

    plan.nodes = cards.iter().map(|card| card.node.clone()).collect();
    plan.clients = chain
        .bridge
        .iter()
        .map(|name| ClientPlan::new(name, BRIDGE_ROLE))
        .collect();
    plan.administrators_protection = init.protection.read()?;
    let genesis = combine_cards(dir, &plan, &cards, administrators, producers)?;

    let next = format!(
        "send {} to each machine, and tell its owner the hash",
        dir.join(PUBLIC).display()
    );
    let secret =
        "the CA key in administrators/, and the certificate in client/, which has all rights";
    let mut answer = finish(init, dir, &plan, &genesis)?
        .field("next", next)
        .field("secret", secret);
    if chain.operator.is_some() {
        let key_file = dir.join(OPERATOR_KEY);
        let note = format!(
            "the rule commands look for the private key in {}",
            key_file.display()
        );
        answer = answer.field("operator", note);
    }

    let rows = cards
        .into_iter()
        .map(|card| {
            let clients = card.node.host_for_clients().to_owned();
            vec![card.node.name, card.node.address, clients, card.kid]
        })
        .collect();
    Ok(answer.table("validators", &["name", "address", "clients", "kid"], rows))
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
        let remedy = format!(
            "pass the .pub file of `key create --role {}`",
            role.as_str()
        );
        return Err(Failure::usage(what, remedy));
    }
    if let Some(earlier) = files.insert(public.kid.clone(), file.to_owned()) {
        let refusal = Refusal::new(
            Code::KeyDuplicate,
            format!("{} has the same keys", earlier.display()),
        );
        return Err(unusable(refusal.into()));
    }
    public.key_list().map_err(unusable)
}

fn with_new_keys(init: &Init, dir: &Path, mut plan: ClusterPlan) -> Result<Answer, Failure> {
    let chain = &init.chain;
    let names_operator = chain.operator.as_ref().is_some_and(|file| !file.is_empty());
    if names_operator || !chain.administrator.is_empty() || !chain.bridge.is_empty() {
        let what = "--administrator, --bridge and the file of --operator need cards";
        return Err(Failure::usage(
            what,
            "name the card of each validator, or leave these out",
        ));
    }

    plan.nodes = nodes(chain.nodes, &init.host, init.port)?;
    plan.producers = chain
        .producer
        .iter()
        .map(|name| chain.producer(name))
        .collect();
    plan.operator_tenant = chain.operator.as_ref().map(|_| chain.tenant.clone());
    plan.protection = init.protection.read()?;
    plan.administrators_protection = administrators_protection(chain, &plan.protection)?;
    plan.first_client = if init.host.is_empty() {
        FirstClient::Token
    } else {
        FirstClient::Certificate
    };
    plan.clients = if chain.broker.is_empty() {
        Vec::new()
    } else {
        bridge_clients(plan.nodes.len())
    };

    let tenant =
        (chain.operator.is_some() || !chain.producer.is_empty()).then_some(chain.tenant.as_str());
    let changes = first_changes::add_policies(&named_policies(&chain.policy)?, tenant)?;
    let cluster = make_cluster(dir, &plan)?;
    first_changes::write(
        &cluster,
        &plan.administrators_protection,
        "cybermesh cluster init",
        changes,
    )?;

    let answer = describe_files(finish(init, dir, &plan, &cluster.genesis)?, dir, &plan);
    let policies = format!(
        "{}; node-1 adds them once the cluster runs",
        chain.policy.join(", ")
    );
    Ok(if chain.policy.is_empty() {
        answer
    } else {
        answer.field("policies", policies)
    })
}

/// Places the nodes on their hosts, or else on loopback.
fn nodes(count: u16, hosts: &[String], port: u16) -> Result<Vec<NodePlan>, Failure> {
    if !hosts.is_empty() && hosts.len() != usize::from(count) {
        let what = format!(
            "the number of hosts ({}) differs from the number of nodes ({count})",
            hosts.len()
        );
        return Err(Failure::usage(
            what,
            "give one --host for each node, or none",
        ));
    }

    let mut nodes = ClusterPlan::local(count, port).nodes;
    for (index, (node, host)) in nodes.iter_mut().zip(hosts).enumerate() {
        let before = hosts
            .iter()
            .take(index)
            .filter(|earlier| *earlier == host)
            .count();
        let on_machine = NodePlan::local(u16::try_from(before).unwrap_or(u16::MAX), port);
        *node = NodePlan {
            name: node.name.clone(),
            ..on_machine
        }
        .at_host(host)
        .with_public_api();
    }
    Ok(nodes)
}

/// Reads the administrators' passphrase. Every node stores the node passphrase, so the two must
/// differ.
fn administrators_protection(
    chain: &ChainArgs,
    of_nodes: &KeyProtection,
) -> Result<KeyProtection, Failure> {
    let file = chain.admin_passphrase_file.as_deref();
    if *of_nodes == KeyProtection::Unencrypted && file.is_none() {
        return Ok(KeyProtection::Unencrypted);
    }

    let protection = new_protection(
        file,
        "Separate passphrase for the administrators: ",
        "--admin-passphrase-file",
    )?;
    if protection.passphrase() == of_nodes.passphrase() {
        let remedy = "choose a separate passphrase for the administrators: every node stores the node passphrase";
        return Err(Failure::usage(
            "nodes and administrators have the same passphrase",
            remedy,
        ));
    }
    Ok(protection)
}

/// Adds the homes, keys and credentials of a cluster that was made on this machine.
fn describe_files(answer: Answer, dir: &Path, plan: &ClusterPlan) -> Answer {
    let path = |name: &str| dir.join(name).display().to_string();
    let homes: Vec<_> = plan.nodes.iter().map(|node| path(&node.name)).collect();
    let Administrators { threshold, count } = plan.administrators;
    let advice = "move administrators/ to the administrators' own machines";
    let mut answer = answer
        .field("note", "keep this hash: every proof is verified against it")
        .field_as("homes", homes.join(", "), homes)
        .field(
            "administrators",
            format!("{threshold} of {count} must sign; {advice}"),
        );

    let producers: Vec<_> = plan
        .producers
        .iter()
        .map(|key| path(&key.file().to_string_lossy()))
        .collect();
    if !producers.is_empty() {
        answer = answer.field_as("producers", producers.join(", "), producers);
    }

    let clients = if plan.has_certificates() {
        format!(
            "the certificate in {} has all rights; `cybermesh auth register --ca` issues others",
            path(CLIENT)
        )
    } else {
        format!(
            "the API key in {} has all rights; `cybermesh auth register` makes others",
            path(CLIENT_TOKEN)
        )
    };
    let bridge = plan.clients.first().map(|bridge| path(&bridge.name));
    let start = start_command(&dir.join("node-1"), &plan.protection);

    answer
        .optional(
            "operator",
            plan.operator_tenant.as_ref().map(|_| path(OPERATOR_KEY)),
        )
        .field("clients", clients)
        .optional(
            "bridges",
            bridge.map(|home| format!("CYBERMESH_HOME={home} cybermesh bridge, and so on")),
        )
        .field("next", format!("{start}, and likewise for the other nodes"))
}
