//! Creates a local cluster on free ports, and starts and kills its nodes and bridges.

use std::fs::{File, OpenOptions, Permissions};
use std::io;
use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};

use cybermesh_api::pb;
use cybermesh_bridge::{inbound_topics, outbound_topics};
use cybermesh_client::{Channels, Client, Endpoint, Endpoints};
use cybermesh_kafka::{EmbeddedBroker, KafkaError};
use cybermesh_proto::genesis::TrustedGenesis;
use cybermesh_proto::{ChainId, Code};
use cybermesh_server::home::{ClusterPlan, NodePlan, make_cluster};
use cybermesh_service::tls::TlsSettings;
use cybermesh_service::{Failure, files};

use crate::bridge::LocalBridge;
use crate::client_directory::endpoints;

/// The tenant of `dev` and of compose.
pub(crate) const TENANT: &str = "acme";
/// The enrolled agent's home in the directory of `cybermesh dev`.
pub const AGENT_HOME: &str = "agent";
/// The ticket's file in the directory of `cybermesh dev`.
pub const AGENT_TICKET: &str = "agent.ticket";
/// The first producer of `dev` and of compose, whose critical anomalies the built-in policy blocks.
pub(crate) const DETECTOR: &str = "detector";
/// The producer with whose key the gateway signs by default.
pub const GATEWAY_PRODUCER: &str = "sensor";
/// That producer's key file in a cluster's directory.
pub const GATEWAY_KEY: &str = "producers/sensor.key";
/// The key file in a cluster's directory that signs redrives by default.
pub const SERVICE_KEY: &str = "service.key";
/// The file in a node's home that receives the node's output.
const LOG_FILE: &str = "node.log";
/// Each node reserves 10 ports.
const PORTS_PER_NODE: u16 = 10;
/// A node uses four of its ports, and its bridge the fifth.
const PORTS_USED: u16 = 5;
/// Distance between candidate port ranges, so that clusters do not overlap.
const PORT_STEP: u16 = 400;

/// A node of a local cluster.
pub struct LocalNode {
    /// The node's name and addresses.
    pub plan: NodePlan,
    /// The node's home directory.
    pub home: PathBuf,
    /// The number of times the node was started.
    pub starts: u32,
    child: Option<Child>,
}

/// A local cluster. Dropping the cluster kills its processes.
pub struct LocalCluster {
    /// The directory with the homes, the keys and `endpoints.json`.
    pub directory: PathBuf,
    /// The genesis.
    pub genesis: TrustedGenesis,
    /// The genesis hash.
    pub chain: ChainId,
    /// The nodes, in the order of the genesis.
    pub nodes: Vec<LocalNode>,
    /// The bridge beside each node. A bridge starts and ends independently of its node.
    pub bridges: Vec<LocalBridge>,
    /// Key files of the administrators.
    pub administrators: Vec<PathBuf>,
    /// Key files of the producers.
    pub producers: Vec<PathBuf>,
    /// The settings for connections to the nodes, with the client certificate if the nodes use TLS.
    pub channels: Channels,
    /// The endpoints of the plan, with the embedded broker if the cluster uses it.
    planned: Endpoints,
    binary: PathBuf,
}

impl LocalCluster {
    /// Creates the homes of a cluster without starting the nodes. `binary` is the path of the
    /// `cybermesh` binary.
    pub fn make(directory: &Path, binary: &Path, plan: &ClusterPlan) -> Result<Self, Failure> {
        Self::open(
            directory,
            binary,
            plan,
            make_cluster(directory, plan)?.genesis,
        )
    }

    /// Opens the cluster that was made from `plan`.
    pub(crate) fn open(
        directory: &Path,
        binary: &Path,
        plan: &ClusterPlan,
        genesis: TrustedGenesis,
    ) -> Result<Self, Failure> {
        let planned = endpoints(plan, &genesis, Vec::new());
        let certificate = planned
            .tls
            .as_ref()
            .map(|client| TlsSettings::in_directory(&directory.join(client)));
        let channels = Channels::new(certificate.as_ref())
            .map_err(|refusal| Failure::caused("the client certificate cannot be used", refusal))?;

        let mut cluster = Self {
            directory: directory.to_owned(),
            chain: genesis.chain(),
            genesis,
            nodes: Vec::new(),
            bridges: Vec::new(),
            administrators: plan.administrator_files(directory),
            producers: plan
                .producers
                .iter()
                .map(|producer| directory.join(producer.file()))
                .collect(),
            channels,
            planned,
            binary: binary.to_owned(),
        };
        for node in &plan.nodes {
            cluster.join(node.clone(), directory.join(&node.name));
        }
        Ok(cluster)
    }

    /// Creates the chain's topics on an embedded broker, and makes the bridges use that broker.
    pub(crate) fn use_broker(&mut self, broker: &EmbeddedBroker) -> Result<(), KafkaError> {
        self.planned.brokers = vec![broker.address()];
        for bridge in &mut self.bridges {
            bridge.arguments.push("--embedded".to_owned());
        }
        broker.create(
            &[
                inbound_topics(&self.genesis),
                outbound_topics(&self.genesis),
            ]
            .concat(),
        )
    }

    /// Returns the address of the embedded broker.
    #[must_use]
    pub fn broker(&self) -> Option<&str> {
        self.planned.brokers.first().map(String::as_str)
    }

    /// Describes the first node that is not ready or has no certified block, for a sentence with
    /// "waiting for".
    pub async fn unready(&self) -> Option<String> {
        for (index, node) in self.nodes.iter().enumerate() {
            let silent = format!(
                "{} to answer; see {}",
                node.plan.name,
                node.log_file().display()
            );
            let Some(mut client) = self.client(index).await else {
                return Some(silent);
            };
            let Ok((status, _)) = client.status().await else {
                return Some(silent);
            };
            if status.state() != pb::NodeState::Ready || status.certified == 0 {
                let reason = if status.reason.is_empty() {
                    "no block is certified"
                } else {
                    &status.reason
                };
                return Some(format!("{}: {reason}", node.plan.name));
            }
        }
        None
    }

    /// Describes a process that would make the start fail. The nodes of a killed parent need a
    /// moment to exit.
    pub(crate) fn obstacle(&self) -> Option<String> {
        for node in &self.nodes {
            if File::open(node.log_file()).is_ok_and(|log_file| log_file.try_lock().is_err()) {
                return Some(format!("{} of the last run to exit", node.plan.name));
            }
        }
        let mut ports = self
            .nodes
            .iter()
            .flat_map(|node| (node.plan.p2p.port()..).take(PORTS_USED.into()));
        let used = ports.find(|port| !is_free(*port))?;
        Some(format!("port {used}; stop the process that uses it"))
    }

    /// Starts a node unless it is running, and rewrites `endpoints.json`.
    pub fn start(&mut self, index: usize) -> Result<(), Failure> {
        let Some(node) = self.nodes.get_mut(index) else {
            return Ok(());
        };
        if node.child.is_none() {
            let started = node
                .spawn(&self.binary)
                .map_err(|error| Failure::home_file(&node.home, &error))?;
            node.child = Some(started);
            node.starts += 1;
        }

        let mut endpoints = self.endpoints();
        endpoints.nodes.extend(self.added_nodes());
        endpoints
            .write(&self.directory)
            .map_err(|error| Failure::home_file(&self.directory, &error))
    }

    /// Returns the nodes that the user has added to `endpoints.json`, and runs by hand.
    pub(crate) fn added_nodes(&self) -> Vec<Endpoint> {
        let bytes = files::read(&self.directory.join(Endpoints::FILE), Endpoints::BYTES_MAX)
            .unwrap_or_default();
        let listed = Endpoints::from_json(&bytes)
            .map(|listed| listed.nodes)
            .unwrap_or_default();
        let own = [self.planned.nodes.clone(), self.endpoints().nodes].concat();
        listed
            .into_iter()
            .filter(|node| own.iter().all(|known| known.name != node.name))
            .collect()
    }

    /// Starts every node that is not running.
    pub fn start_all(&mut self) -> Result<(), Failure> {
        for index in 0..self.nodes.len() {
            self.start(index)?;
        }
        Ok(())
    }

    /// Starts a bridge unless it is running. The bridge knows all nodes that the cluster has at
    /// this moment.
    pub fn start_bridge(&mut self, index: usize) -> Result<(), Failure> {
        let endpoints = Endpoints {
            producer: None,
            ..self.endpoints()
        };
        let Some(bridge) = self.bridges.get_mut(index) else {
            return Ok(());
        };
        bridge
            .start(&self.binary, &endpoints)
            .map_err(|error| Failure::home_file(&bridge.home, &error))
    }

    /// Starts every bridge that is not running. Bridges that start together need only one
    /// rebalance.
    pub fn start_bridges(&mut self) -> Result<(), Failure> {
        for index in 0..self.bridges.len() {
            self.start_bridge(index)?;
        }
        Ok(())
    }

    /// Kills a node with SIGKILL and waits for the process to exit.
    pub fn kill(&mut self, index: usize) -> io::Result<()> {
        let Some(mut child) = self.nodes.get_mut(index).and_then(|node| node.child.take()) else {
            return Ok(());
        };
        child.kill()?;
        child.wait().map(drop)
    }

    /// Adds an existing home of this chain to the cluster, and returns the node's index.
    pub fn join(&mut self, plan: NodePlan, home: PathBuf) -> usize {
        self.bridges
            .push(LocalBridge::new(&self.directory, self.nodes.len(), &plan));
        self.nodes.push(LocalNode {
            plan,
            home,
            starts: 0,
            child: None,
        });
        self.nodes.len() - 1
    }

    /// Reaps one node that has exited by itself, and returns its index and exit status.
    pub fn take_exited(&mut self) -> Option<(usize, ExitStatus)> {
        for (index, node) in self.nodes.iter_mut().enumerate() {
            let status = node
                .child
                .as_mut()
                .and_then(|child| child.try_wait().ok().flatten());
            if let Some(status) = status {
                node.child = None;
                return Some((index, status));
            }
        }
        None
    }

    /// Returns the addresses of the nodes and the broker.
    #[must_use]
    pub fn endpoints(&self) -> Endpoints {
        let nodes = self.nodes.iter().map(LocalNode::endpoint).collect();
        Endpoints {
            genesis: self.chain,
            nodes,
            ..self.planned.clone()
        }
    }

    /// Returns the settings with which a command reaches the nodes.
    #[must_use]
    pub fn to_cluster(&self) -> cybermesh_client::Cluster {
        let Endpoints { nodes, brokers, .. } = self.endpoints();
        let mut cluster = cybermesh_client::Cluster::new(self.chain, nodes, self.channels.clone());
        cluster.directory.clone_from(&self.directory);
        cluster.brokers = brokers;
        cluster
    }

    /// Connects to a node. The function returns `None` if the connection fails.
    pub async fn client(&self, index: usize) -> Option<Client> {
        let endpoint = self.nodes.get(index)?.endpoint();
        Client::connect(&self.channels, &endpoint, self.chain)
            .await
            .ok()
    }
}

impl LocalNode {
    /// Returns the process id of a running node.
    #[must_use]
    pub fn pid(&self) -> Option<u32> {
        self.child.as_ref().map(Child::id)
    }

    /// Returns the path of the log file, which covers all starts of the node.
    #[must_use]
    pub fn log_file(&self) -> PathBuf {
        self.home.join(LOG_FILE)
    }

    /// Returns the log, or an empty text if the file cannot be read.
    pub(crate) fn log(&self) -> String {
        std::fs::read_to_string(self.log_file()).unwrap_or_default()
    }

    fn endpoint(&self) -> Endpoint {
        Endpoint {
            name: self.plan.name.clone(),
            grpc: self.plan.grpc.to_string(),
            http: Some(self.plan.http.to_string()),
            admin: Some(self.plan.admin.to_string()),
            p2p: Some(self.plan.p2p.to_string()),
            pid: self.pid(),
        }
    }

    fn spawn(&self, binary: &Path) -> io::Result<Child> {
        let log_file: File = OpenOptions::new()
            .create(true)
            .append(true)
            .open(self.log_file())?;
        // The node inherits this lock, which therefore shows a later parent that the node still
        // runs.
        log_file.lock_shared()?;
        // The pipe on standard input closes when this process exits for any reason, and the node
        // then exits too.
        Command::new(binary)
            .args(["start", "--with-parent", "--home"])
            .arg(&self.home)
            .stdin(Stdio::piped())
            .stdout(log_file.try_clone()?)
            .stderr(log_file)
            .spawn()
    }
}

impl Drop for LocalCluster {
    fn drop(&mut self) {
        for index in 0..self.nodes.len() {
            // An error means that the process has already exited.
            drop(self.kill(index));
        }
    }
}

/// Creates a temporary directory that other users cannot enter, whatever the umask is.
pub(crate) fn private_tempdir() -> io::Result<tempfile::TempDir> {
    tempfile::Builder::new()
        .permissions(Permissions::from_mode(0o700))
        .tempdir()
}

/// Returns the path of the running binary.
pub(crate) fn current_exe() -> Result<PathBuf, Failure> {
    std::env::current_exe().map_err(|error| {
        Failure::setup(
            Code::ConfigHome,
            "cannot find the path of the running binary",
            error.to_string(),
        )
    })
}

/// Returns the first port of a free loopback range for `nodes` nodes, at or above `preferred`.
/// Another process may bind a port first; the node then fails to start and names the port.
pub fn free_ports(preferred: u16, nodes: u16) -> Option<u16> {
    let count = nodes.checked_mul(PORTS_PER_NODE)?;
    let tries =
        (0..20_u16).filter_map(|number| preferred.checked_add(number.checked_mul(PORT_STEP)?));
    tries
        .filter(|first| first.checked_add(count).is_some())
        .find(|first| {
            (0..count)
                .filter(|offset| offset % PORTS_PER_NODE < PORTS_USED)
                .all(|offset| is_free(first + offset))
        })
}

fn is_free(port: u16) -> bool {
    TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok()
}
