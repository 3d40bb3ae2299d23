//! Creates the cluster of `compose.yaml`, whose image has no shell, for
//! `cybermesh cluster init --volumes`.
//!
//! The volumes are mounted in the layout of a cluster's directory, so each file is written straight
//! into the volume of its user:
//!
//! | directory | volume | mounted by |
//! |---|---|---|
//! | `.` | `cli` | the service `cli`: token, certificates, and the keys of administrators and producers |
//! | `node-1` to `node-4` | `node-1` to `node-4` | one node each |
//! | `bridge-1` to `bridge-4`, `gateway`, `forward`, `console`, `grpcurl` | the same | one service each, as the directory of a client |
//! | `host` | `cli` | the same; the user copies it to the host, for a gateway, an agent and queries |
//! | `agent` | `agent-ticket` | the agent of the demo's web server |
//! | `grafana` | `grafana-password` | Grafana and `cli` |
//!
//! **Crashes.** The file `init-volumes.unfinished` exists while the volumes are filled, and no node
//! starts before it is gone. Files are deleted only if that file exists, or if all nodes have lost
//! their volumes.

use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use cybermesh_client::{Endpoints, OwnProducer};
use cybermesh_proto::message::TICKET_AGENTS_MAX;
use cybermesh_proto::{ChainId, Digest};
use cybermesh_server::home::{
    CLIENT_TOKEN, ClientPlan, Cluster, ClusterPlan, FirstClient, KeyProtection, NodePlan,
    OPERATOR_KEY, ProducerPlan, write_cluster,
};
use cybermesh_service::{Failure, files};

use crate::client_directory::{
    copy_file, endpoint, endpoints, write_client_directory, write_endpoints,
};
use crate::cluster::{AGENT_TICKET, DETECTOR, GATEWAY_KEY, GATEWAY_PRODUCER, TENANT};
use crate::{bridge_clients, first_changes, presets};

/// The names of the nodes, which are also their host names and their volumes.
const NODES: [&str; 4] = ["node-1", "node-2", "node-3", "node-4"];
const GATEWAY: &str = "gateway";
const CONSOLE: &str = "console";
/// The producers with whose keys the service `gateway` signs, each with its types and its group.
/// The first is the default.
const JSON_PRODUCERS: [(&str, &str, &str); 3] = [
    ("json-gateway", "Anomaly.*", "anomalies"),
    ("json-evidence", "Evidence.*", "evidence"),
    ("json-policy", "Policy.Proposed.v1", "anomalies"),
];
const FIRST_PORT: u16 = 7400;
const BROKER: &str = "kafka:19092";
/// The address at which the host reaches Kafka.
pub const PUBLISHED_BROKER: &str = "127.0.0.1:9092";
const HOST: &str = "host";
const AGENT: &str = "agent";
const AUTHORITY: &str = "client/ca.crt";
const GRAFANA: &str = "grafana";
/// The file with the password of Grafana's administrator.
pub const GRAFANA_PASSWORD: &str = "grafana/password";
const UNFINISHED: &str = "init-volumes.unfinished";

/// Creates the cluster in the volumes, and returns its genesis hash. The result is `None` if the
/// cluster exists.
pub fn init(directory: &Path) -> Result<Option<ChainId>, Failure> {
    let failed = |error: io::Error| Failure::file(directory, &error);
    let marker = directory.join(UNFINISHED);
    if !marker.try_exists().map_err(failed)? {
        // A service whose volume is lost fails by itself, and must not keep the others from
        // starting.
        if has_a_home(directory).map_err(failed)? {
            return Ok(None);
        }
        if !contents(directory).map_err(failed)?.is_empty() {
            claim_leftovers(directory)?;
        }
        files::create_private(&marker, b"")?;
    }
    for path in contents(directory).map_err(failed)? {
        let removed = if path.is_dir() {
            fs::remove_dir_all(&path)
        } else {
            fs::remove_file(&path)
        };
        removed.map_err(|error| Failure::file(&path, &error))?;
    }

    let plan = plan();
    let cluster = write_cluster(directory, &plan)?;
    let listed = endpoints(&plan, &cluster.genesis, vec![BROKER.to_owned()]);
    write_endpoints(directory, &listed)?;
    write_services(directory, &cluster, &listed)?;
    write_grafana_password(directory)?;
    write_host(directory, &cluster, listed)?;
    write_first_changes(directory, &cluster, &plan.nodes)?;

    // If a power cut brought the marker back, the next run would delete a running chain.
    fs::remove_file(&marker)
        .and_then(|()| fs::File::open(directory)?.sync_all())
        .map_err(failed)?;
    Ok(Some(cluster.genesis.chain()))
}

/// Returns the services that call the nodes. Their names are also those of their volumes and
/// certificates.
fn clients() -> Vec<ClientPlan> {
    let mut clients = bridge_clients(NODES.len());
    clients.extend([
        ClientPlan::new(GATEWAY, "producer"),
        ClientPlan::new("forward", "auditor"),
        ClientPlan::new(CONSOLE, "operator"),
        ClientPlan::new("grpcurl", "viewer"),
    ]);
    clients
}

/// Completes the directories of the services. The console gets the operator's key, and the gateway
/// the keys that no other volume keeps.
fn write_services(directory: &Path, cluster: &Cluster, listed: &Endpoints) -> Result<(), Failure> {
    let keys = JSON_PRODUCERS.map(|(name, ..)| PathBuf::from(format!("producers/{name}.key")));
    for key in &keys {
        copy_file(&directory.join(key), &directory.join(GATEWAY).join(key))?;
        fs::remove_file(directory.join(key)).map_err(|error| Failure::file(key, &error))?;
    }
    let [key, ..] = keys;
    copy_file(
        &directory.join(OPERATOR_KEY),
        &directory.join(CONSOLE).join(OPERATOR_KEY),
    )?;

    for ClientPlan { name, .. } in clients() {
        let producer = (name == GATEWAY).then(|| OwnProducer {
            tenant: TENANT.into(),
            key: key.clone(),
        });
        write_client_directory(
            &directory.join(name),
            &Endpoints {
                producer,
                ..listed.clone()
            },
            &cluster.genesis,
        )?;
    }
    Ok(())
}

/// Returns the nodes as the host sees them, with the ports of a local cluster.
pub fn published() -> Vec<NodePlan> {
    (0..)
        .take(NODES.len())
        .map(|index| NodePlan::local(index, FIRST_PORT))
        .collect()
}

/// Writes the cluster's directory for the host.
fn write_host(directory: &Path, cluster: &Cluster, listed: Endpoints) -> Result<(), Failure> {
    let host = directory.join(HOST);
    for name in [
        AUTHORITY,
        CLIENT_TOKEN,
        OPERATOR_KEY,
        GATEWAY_KEY,
        &format!("producers/{DETECTOR}.key"),
    ] {
        copy_file(&directory.join(name), &host.join(name))?;
    }
    let nodes = published().iter().map(endpoint).collect();
    let brokers = vec![PUBLISHED_BROKER.to_owned()];
    write_client_directory(
        &host,
        &Endpoints {
            nodes,
            brokers,
            ..listed
        },
        &cluster.genesis,
    )
}

/// Writes the first changes: all built-in policies, a ticket for the host, and one for the demo's
/// agent.
fn write_first_changes(
    directory: &Path,
    cluster: &Cluster,
    nodes: &[NodePlan],
) -> Result<(), Failure> {
    let authority = fs::read_to_string(directory.join(AUTHORITY))
        .map_err(|error| Failure::file(directory, &error))?;
    let new_ticket = |holder: &str, nodes: &[NodePlan], count| {
        let holder = directory.join(holder);
        fs::create_dir_all(&holder).map_err(|error| Failure::file(&holder, &error))?;
        let authority = Some(authority.trim().to_owned());
        first_changes::new_ticket(&holder, &cluster.genesis, nodes, authority, count)
    };

    let mut changes = first_changes::add_policies(&presets::policies(presets::ALL)?, None)?;
    changes.push(new_ticket(HOST, &published(), TICKET_AGENTS_MAX)?);
    changes.push(new_ticket(AGENT, nodes, 1)?);

    // The agent runs as another user. No other service mounts the volume, and the ticket works
    // only once.
    let ticket = directory.join(AGENT).join(AGENT_TICKET);
    fs::set_permissions(&ticket, fs::Permissions::from_mode(0o644))
        .map_err(|error| Failure::file(&ticket, &error))?;

    first_changes::write(
        cluster,
        &KeyProtection::Unencrypted,
        "cybermesh cluster init",
        changes,
    )
}

/// Lists the entries of all volumes, without the mount points and the marker.
fn contents(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let name = entry.file_name();
        if name == GRAFANA
            || name == AGENT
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

fn has_a_home(directory: &Path) -> io::Result<bool> {
    let homes = NODES.map(|node| directory.join(node));
    Ok(contents(directory)?
        .iter()
        .any(|path| homes.iter().any(|home| path.starts_with(home))))
}

/// Checks that the files without a home belong to a removed cluster. `docker compose down -v`
/// leaves the volumes of `cli` if a `run` without `--rm` has left a container.
///
/// The removal of the password is the test. No other directory has that file, and the service
/// `cli`, which sees no home either, cannot remove it.
fn claim_leftovers(directory: &Path) -> Result<(), Failure> {
    fs::remove_file(directory.join(GRAFANA_PASSWORD)).map_err(|error| {
        let what = format!(
            "{} is not empty, and {GRAFANA_PASSWORD} cannot be removed: {error}",
            directory.display()
        );
        let remedy =
            "run `docker compose --profile monitoring down -v --remove-orphans`, and then `docker compose up --wait`";
        Failure::usage(what, remedy)
    })
}

/// The keys are not encrypted, because their passphrase would have to lie in the same volume.
fn plan() -> ClusterPlan {
    let settings = vec![
        (
            "access.token_replaces_certificate".to_owned(),
            "true".to_owned(),
        ),
        // Only the services of the private network reach the admin port, and Docker chooses their
        // addresses.
        ("admin.allowed_ips".to_owned(), "0.0.0.0/0,::/0".to_owned()),
    ];

    ClusterPlan {
        nodes: NODES.map(node_plan).into(),
        producers: producer_plans(),
        operator_tenant: Some(TENANT.to_owned()),
        partitions: 4,
        clients: clients(),
        first_client: FirstClient::Token,
        settings,
        ..ClusterPlan::local(0, FIRST_PORT)
    }
}

/// Each node has a container of its own, so all nodes use the same ports.
fn node_plan(name: &str) -> NodePlan {
    NodePlan {
        name: name.to_owned(),
        address: format!("{name}:{FIRST_PORT}"),
        client_host: None,
        p2p: on_all_interfaces(FIRST_PORT),
        grpc: on_all_interfaces(FIRST_PORT + 1),
        http: on_all_interfaces(FIRST_PORT + 2),
        admin: on_all_interfaces(FIRST_PORT + 3),
    }
}

fn on_all_interfaces(port: u16) -> SocketAddr {
    SocketAddr::from((Ipv4Addr::UNSPECIFIED, port))
}

fn producer_plans() -> Vec<ProducerPlan> {
    let mut plans = vec![
        ProducerPlan::detector(DETECTOR, TENANT).in_groups(&["anomalies"]),
        ProducerPlan::detector(GATEWAY_PRODUCER, TENANT).in_groups(&presets::GATEWAY_GROUPS),
    ];
    for (name, types, group) in JSON_PRODUCERS {
        let detector = ProducerPlan::detector(name, TENANT).in_groups(&[group]);
        plans.push(ProducerPlan {
            types: vec![types.to_owned()],
            ..detector
        });
    }
    plans
}

/// Grafana runs as another user, so all users may read the file. The volume keeps it from other
/// containers.
fn write_grafana_password(directory: &Path) -> Result<(), Failure> {
    let file = directory.join(GRAFANA_PASSWORD);
    let mut random = [0; 32];
    getrandom::fill(&mut random).map_err(|error| Failure::file(&file, &error.into()))?;
    fs::create_dir_all(directory.join(GRAFANA)).map_err(|error| Failure::file(&file, &error))?;
    files::replace(&file, Digest::new(random).to_string().as_bytes())
}
