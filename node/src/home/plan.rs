//! What a cluster is to be: members, people, limits. A plan is data; [`super::make_cluster`] judges it.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use cybermesh_proto::event::Demand;
use cybermesh_proto::genesis::{Limits, Reach, STANDING_MAX, TrustedGenesis};
use cybermesh_proto::keys::Scheme;

/// 10 ports for each node on one machine.
const PORTS: u16 = 10;

/// A cluster to be made.
#[derive(Clone)]
pub struct ClusterPlan {
    /// The network's name, which events carry.
    pub network: String,
    /// How validators sign.
    pub scheme: Scheme,
    /// The validators.
    pub nodes: Vec<NodePlan>,
    /// The administrators.
    pub administrators: Administrators,
    /// The first producers.
    pub producers: Vec<ProducerPlan>,
    /// The tenant of an operator key, if the cluster is to have one.
    pub operator_tenant: Option<String>,
    /// Kind and value of subjects that no rule may deny.
    pub protected: Vec<(String, String)>,
    /// Partitions of each outbound topic of Apache Kafka; `None` for a chain without a bus.
    pub partitions: Option<u32>,
    /// Limits of the chain; `None` for the usual ones.
    pub limits: Option<Limits>,
    /// How the private keys of nodes and producers rest.
    pub protection: KeyProtection,
    /// How the private keys in `administrators/` rest.
    pub administrators_protection: KeyProtection,
    /// Further settings of every `config.toml`.
    pub settings: Vec<(String, String)>,
}

/// One node: its name and its addresses.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NodePlan {
    /// Its name among the validators.
    pub name: String,
    /// Where the others reach it: host and port.
    pub address: String,
    /// Where it listens for them.
    pub p2p: SocketAddr,
    /// Where its API listens.
    pub grpc: SocketAddr,
    /// Where it answers over HTTP.
    pub http: SocketAddr,
    /// Where metrics and health are.
    pub admin: SocketAddr,
}

/// The administrators: how many there are, and how many must agree.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Administrators {
    /// How many must agree.
    pub threshold: u8,
    /// How many there are.
    pub count: u8,
}

/// A producer of the first registry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ProducerPlan {
    /// Its name, which is also that of its key file.
    pub name: String,
    /// The tenant it speaks for.
    pub tenant: String,
    /// The event types it may sign.
    pub types: Vec<String>,
    /// Which halves its events owe.
    pub demand: Demand,
    /// How much its findings weigh, in basis points.
    pub standing_bp: u16,
    /// How far its word goes.
    pub reach: Reach,
}

/// A cluster that was made.
pub struct Cluster {
    /// Its genesis.
    pub genesis: TrustedGenesis,
    /// Its nodes.
    pub nodes: Vec<CreatedNode>,
    /// The key files of its administrators.
    pub administrators: Vec<PathBuf>,
    /// The key files of its producers.
    pub producers: Vec<PathBuf>,
    /// The folder, from the cluster's, of the certificate that clients show; none where each node serves its own machine alone.
    pub client: Option<PathBuf>,
}

/// A node's home that was made.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CreatedNode {
    /// Where it is.
    pub home: PathBuf,
    /// Name and addresses.
    pub node: NodePlan,
}

impl NodePlan {
    /// Number `index` of the nodes of one machine, on loopback.
    #[must_use]
    pub fn local(index: u16, first_port: u16) -> Self {
        let first = first_port.saturating_add(index.saturating_mul(PORTS));
        let at = |offset: u16| SocketAddr::from((Ipv4Addr::LOCALHOST, first.saturating_add(offset)));
        Self {
            name: format!("node-{}", u32::from(index) + 1),
            address: at(0).to_string(),
            p2p: at(0),
            grpc: at(1),
            http: at(2),
            admin: at(3),
        }
    }

    /// Whether its API is for other machines than its own, which takes certificates.
    #[must_use]
    pub const fn serves_others(&self) -> bool {
        !(self.grpc.ip().is_loopback() && self.http.ip().is_loopback())
    }

    /// By which names clients reach it: its address, and those of its own machine.
    pub(super) fn hosts(&self) -> Vec<String> {
        let host = self.address.rsplit_once(':').map_or(self.address.as_str(), |(host, _)| host);
        let host = host.trim_matches(['[', ']']);
        let own = ["localhost", "127.0.0.1", "::1"].into_iter().filter(|own| *own != host);
        std::iter::once(host).chain(own).map(str::to_owned).collect()
    }
}

impl Default for Administrators {
    fn default() -> Self {
        Self { threshold: 2, count: 3 }
    }
}

impl ProducerPlan {
    /// An operator: makes rules for any tenant, judges the findings of its own, and reports none.
    pub(super) fn operator(tenant: &str) -> Self {
        Self {
            types: vec!["Rule.*".to_owned(), "Verdict.*".to_owned()],
            ..Self::detector("operator", tenant)
        }
    }

    /// A detector that may say anything but what binds others, and whose word counts in full.
    #[must_use]
    pub fn detector(name: &str, tenant: &str) -> Self {
        Self {
            name: name.to_owned(),
            tenant: tenant.to_owned(),
            types: vec!["*".to_owned()],
            demand: Demand::WholeBundle,
            standing_bp: STANDING_MAX,
            reach: Reach::Alone,
        }
    }
}

impl ClusterPlan {
    /// So many nodes on this machine, on loopback; keys without passphrases, no producers.
    #[must_use]
    pub fn local(nodes: u16, first_port: u16) -> Self {
        Self {
            network: "cybermesh".to_owned(),
            scheme: Scheme::Hybrid,
            nodes: (0..nodes).map(|index| NodePlan::local(index, first_port)).collect(),
            administrators: Administrators::default(),
            producers: Vec::new(),
            operator_tenant: None,
            protected: Vec::new(),
            partitions: None,
            limits: None,
            protection: KeyProtection::Unencrypted,
            administrators_protection: KeyProtection::Unencrypted,
            settings: Vec::new(),
        }
    }
}

/// How new private keys rest.
#[derive(Clone, PartialEq, Eq)]
pub enum KeyProtection {
    /// As a file that its owner alone may read.
    Unencrypted,
    /// Sealed by a passphrase.
    Passphrase {
        /// The passphrase.
        text: String,
        /// The file in which a starting node finds it.
        file: Option<PathBuf>,
    },
}
