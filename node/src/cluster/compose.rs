//! The commands of `compose.yaml`, whose image has no shell: `init-volumes` creates the cluster, and `hello` describes it.
//!
//! The volumes are mounted in the layout of a cluster's folder, so each file is written straight into the volume of its user:
//!
//! | folder | volume | mounted by |
//! |---|---|---|
//! | `.` | `cli` | the service `cli`: token, certificates, and the keys of administrators and producers |
//! | `node-1` to `node-4` | `node-1` to `node-4` | one node each |
//! | `bridge-1` to `bridge-4`, `gateway`, `forward` | the same | one service each, as the folder of a client |
//! | `host` | `cli` | the same; the user copies it to the host, for a gateway, an agent and queries |
//! | `grafana` | `grafana-password` | Grafana and `cli` |
//!
//! **Crashes.** The file `init-volumes.unfinished` exists while the volumes are filled, and no node starts before it is gone.
//! Files are deleted only if that file exists, or if all nodes have lost their volumes.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::{fs, io};

use clap::Args;
use cybermesh_client::{Endpoints, OwnProducer};
use cybermesh_local::presets::SENSOR_GROUPS;
use cybermesh_local::{DETECTOR, SENSOR, SENSOR_KEY, bridge_clients};
use cybermesh_proto::Digest;
use cybermesh_proto::message::pb::control::v1::governance_transaction::Action;
use cybermesh_server::home::{
    CLIENT_TOKEN, ClientPlan, Cluster, ClusterPlan, FirstClient, KeyProtection, NodePlan, OPERATOR_KEY,
    ProducerPlan, write_cluster,
};
use cybermesh_service::{Failure, files};
use cybermesh_terminal::Answer;

use super::init::{endpoint, write_endpoints};
use crate::agent::first_ticket;
use crate::shared::first_changes;
use crate::shared::first_changes::{ALL_PRESETS, add_policies};
use crate::shared::nodes::{copy_file, read_endpoints, read_token, write_client_folder};

/// The names of the nodes, which are also their host names and their volumes.
const NODES: [&str; 4] = ["node-1", "node-2", "node-3", "node-4"];
const GATEWAY: &str = "gateway";
/// The producer with whose key the service `gateway` signs.
const JSON_GATEWAY: &str = "json-gateway";
const FIRST_PORT: u16 = 7400;
const BROKER: &str = "kafka:19092";
const PUBLISHED_BROKER: &str = "127.0.0.1:9092";
const TENANT: &str = "acme";
const HOST: &str = "host";
const AUTHORITY: &str = "client/ca.crt";
const GRAFANA: &str = "grafana";
const GRAFANA_PASSWORD: &str = "grafana/password";
const UNFINISHED: &str = "init-volumes.unfinished";

const FIRST_COMMANDS: [&str; 5] = [
    "docker compose run --rm cli status",
    "docker compose run --rm cli event sign --help",
    "docker compose cp init:/srv/cluster/host/. cluster && export CYBERMESH_HOME=$PWD/cluster",
    "cybermesh gateway --suricata /var/log/suricata/eve.json --home-network 192.168.0.0/16",
    "sudo cybermesh agent --join cluster/agent.ticket --nftables",
];

#[derive(Args)]
pub(crate) struct Volumes {
    /// The folder on which the volume `cli` is mounted.
    #[arg(default_value = ".")]
    folder: PathBuf,
}

pub(crate) fn init(Volumes { folder }: &Volumes) -> Result<Answer, Failure> {
    let failed = |error: io::Error| Failure::file(folder, &error);
    let marker = folder.join(UNFINISHED);
    if !marker.try_exists().map_err(failed)? {
        // A service whose volume is lost fails by itself, and must not keep the others from starting.
        if has_a_home(folder).map_err(failed)? {
            return Ok(Answer::new("kept the existing chain"));
        }
        if !contents(folder).map_err(failed)?.is_empty() {
            claim_leftovers(folder)?;
        }
        files::create_private(&marker, b"")?;
    }
    for path in contents(folder).map_err(failed)? {
        let removed = if path.is_dir() { fs::remove_dir_all(&path) } else { fs::remove_file(&path) };
        removed.map_err(|error| Failure::file(&path, &error))?;
    }
    let cluster = write_cluster(folder, &plan())?;
    write_endpoints(folder, &cluster, &[BROKER.to_owned()])?;
    write_services(folder, &cluster)?;
    write_grafana_password(folder)?;
    let mut changes = add_policies(&[ALL_PRESETS.into()], None)?;
    changes.push(write_host(folder, &cluster)?);
    first_changes::write(&cluster, &KeyProtection::Unencrypted, changes)?;
    // If a power cut brought the marker back, the next run would delete a running chain.
    fs::remove_file(&marker).and_then(|()| fs::File::open(folder)?.sync_all()).map_err(failed)?;
    let answer = Answer::new(format!("created a chain of {} validators", NODES.len()));
    Ok(answer.field("genesis", cluster.genesis.chain().to_string()))
}

/// Returns the services that call the nodes. Their names are also those of their volumes and certificates.
fn clients() -> Vec<ClientPlan> {
    let mut clients = bridge_clients(NODES.len());
    clients.extend([ClientPlan::new(GATEWAY, "producer"), ClientPlan::new("forward", "auditor")]);
    clients
}

/// Completes the folders of the services. Only the gateway has a producer's key, which no other volume keeps.
fn write_services(folder: &Path, cluster: &Cluster) -> Result<(), Failure> {
    let key = PathBuf::from(format!("producers/{JSON_GATEWAY}.key"));
    copy_file(&folder.join(&key), &folder.join(GATEWAY).join(&key))?;
    fs::remove_file(folder.join(&key)).map_err(|error| Failure::file(&key, &error))?;
    for ClientPlan { name, .. } in clients() {
        let producer = (name == GATEWAY).then(|| OwnProducer { tenant: TENANT.into(), key: key.clone() });
        write_client_folder(
            &folder.join(name),
            &Endpoints { producer, ..read_endpoints(folder)? },
            &cluster.genesis,
        )?;
    }
    Ok(())
}

/// The host has the ports of a local cluster.
fn published() -> impl Iterator<Item = NodePlan> {
    (0..).take(NODES.len()).map(|index| NodePlan::local(index, FIRST_PORT))
}

/// Writes the cluster's folder for the host, and returns the change that registers its ticket.
fn write_host(folder: &Path, cluster: &Cluster) -> Result<Action, Failure> {
    let host = folder.join(HOST);
    for name in [AUTHORITY, CLIENT_TOKEN, OPERATOR_KEY, SENSOR_KEY, &format!("producers/{DETECTOR}.key")] {
        copy_file(&folder.join(name), &host.join(name))?;
    }
    let nodes: Vec<_> = published().map(|node| endpoint(&node)).collect();
    let issue = first_ticket(&host, &cluster.genesis, &nodes, Some(read_token(&host.join(AUTHORITY))?))?;
    let brokers = vec![PUBLISHED_BROKER.to_owned()];
    write_client_folder(&host, &Endpoints { nodes, brokers, ..read_endpoints(folder)? }, &cluster.genesis)?;
    Ok(issue)
}

/// Lists the entries of all volumes, without the mount points and the marker.
fn contents(folder: &Path) -> io::Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        let name = entry.file_name();
        if name == GRAFANA
            || NODES.iter().any(|node| name == *node)
            || clients().iter().any(|client| name == client.name.as_str())
        {
            for inner in fs::read_dir(entry.path())? {
                paths.push(inner?.path());
            }
        } else if name != UNFINISHED {
            paths.push(entry.path());
        }
    }
    Ok(paths)
}

fn has_a_home(folder: &Path) -> io::Result<bool> {
    let homes = NODES.map(|node| folder.join(node));
    Ok(contents(folder)?.iter().any(|path| homes.iter().any(|home| path.starts_with(home))))
}

/// Checks that the files without a home belong to a removed cluster. `docker compose down -v` leaves the volumes of
/// `cli` if a `run` without `--rm` has left a container.
///
/// The removal of the password is the test. No other folder has that file, and the service `cli`, which sees no home
/// either, cannot remove it.
fn claim_leftovers(folder: &Path) -> Result<(), Failure> {
    fs::remove_file(folder.join(GRAFANA_PASSWORD)).map_err(|error| {
        let what =
            format!("{} is not empty, and {GRAFANA_PASSWORD} cannot be removed: {error}", folder.display());
        Failure::usage(
            what,
            "run `docker compose down -v --remove-orphans`, and then `docker compose up --wait`",
        )
    })
}

/// The keys are not encrypted, because their passphrase would have to lie in the same volume.
fn plan() -> ClusterPlan {
    let at = |offset: u16| SocketAddr::from((Ipv4Addr::UNSPECIFIED, FIRST_PORT + offset));
    let node = |name: &str| NodePlan {
        name: name.to_owned(),
        address: format!("{name}:{FIRST_PORT}"),
        p2p: at(0),
        grpc: at(1),
        http: at(2),
        admin: at(3),
    };
    let producer = |name| {
        ProducerPlan::detector(name, TENANT).in_groups(if name == SENSOR {
            &SENSOR_GROUPS
        } else {
            &["anomalies"]
        })
    };
    let settings = [
        ("access.token_replaces_certificate", "true"),
        // Only the services of the private network reach the admin port, and Docker chooses their addresses.
        ("admin.allowed_ips", "0.0.0.0/0,::/0"),
    ];
    ClusterPlan {
        nodes: NODES.map(node).into(),
        producers: [DETECTOR, SENSOR, JSON_GATEWAY].map(producer).into(),
        operator_tenant: Some(TENANT.to_owned()),
        partitions: 4,
        clients: clients(),
        first_client: FirstClient::Token,
        settings: settings.map(|(name, value)| (name.to_owned(), value.to_owned())).into(),
        ..ClusterPlan::local(0, FIRST_PORT)
    }
}

/// Grafana runs as another user, so all users may read the file. The volume keeps it from other containers.
fn write_grafana_password(folder: &Path) -> Result<(), Failure> {
    let file = folder.join(GRAFANA_PASSWORD);
    let mut random = [0; 32];
    getrandom::fill(&mut random).map_err(|error| Failure::file(&file, &error.into()))?;
    fs::create_dir_all(folder.join(GRAFANA)).map_err(|error| Failure::file(&file, &error))?;
    files::replace(&file, Digest::new(random).to_string().as_bytes())
}

pub(crate) fn introduce(Volumes { folder }: &Volumes) -> Result<Answer, Failure> {
    let remedy = "run `docker compose up --wait`, and then `docker compose run --rm cli hello`";
    let password =
        read_token(&folder.join(GRAFANA_PASSWORD)).map_err(|failure| failure.with_remedy(remedy))?;
    let token = read_token(&folder.join(CLIENT_TOKEN))?;
    let genesis = read_endpoints(folder)?.genesis;
    let grpc: Vec<_> = published().map(|node| node.grpc.to_string()).collect();
    let http: Vec<_> = published().map(|node| format!("https://{}", node.http)).collect();
    let commands = FIRST_COMMANDS.map(|command| vec![command.to_owned()]);
    Ok(Answer::new(
        "four validators, their services, Apache Kafka, Prometheus and Grafana, on this machine's loopback",
    )
    .field("genesis", genesis.to_string())
    .field("token", token)
    .field_as("gRPC", grpc.join("  "), grpc)
    .field_as("HTTP", http.join("  "), http)
    .field("console", format!("https://127.0.0.1:7402/#genesis={genesis}"))
    .field(
        "note",
        "the browser warns, because it does not know the cluster's CA; the console asks for the token",
    )
    .field("Kafka", PUBLISHED_BROKER)
    .field("Prometheus", "http://127.0.0.1:9090")
    .field("Grafana", "http://127.0.0.1:3000")
    .field("Grafana user", "admin")
    .field("Grafana password", password)
    .table("commands", &["first commands"], commands.into()))
}
