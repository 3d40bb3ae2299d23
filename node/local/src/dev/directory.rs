//! The directory of `cybermesh dev`: creates a chain in it, or finds the chain of an earlier run.
//!
//! **Guarantees.** One `dev` at a time uses a directory. `dev.json` is written after all keys and
//! first changes, so a directory with that file resumes after any crash. `dev` refuses every other
//! directory that is not empty.

use std::fs::File;
use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum};
use cybermesh_kafka::{EmbeddedBroker, KafkaError};
use cybermesh_keys::KeyRole;
use cybermesh_proto::access::ADMINISTRATOR;
use cybermesh_proto::message::TICKET_AGENTS_MAX;
use cybermesh_proto::message::pb::control::v1::governance_transaction::Action;
use cybermesh_proto::message::pb::control::v1::{ChangeParameters, Parameter};
use cybermesh_proto::{ChainId, Code, Digest};
use cybermesh_server::home::{self, ClusterPlan, GENESIS, ProducerPlan};
use cybermesh_service::{Failure, files};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::cluster::{DETECTOR, GATEWAY_PRODUCER, LocalCluster, TENANT, current_exe, free_ports};
use crate::produce::SignatureMode;
use crate::{bridge_clients, first_changes, presets};

const FILE: &str = "dev.json";
/// The file has about 200 bytes.
const FILE_BYTES_MAX: usize = 4096;
/// The nodes keep only 256 MiB free, because the disk of a laptop is often nearly full.
const RESERVE_MIB: u64 = 256;
/// The periods of acknowledgements, in ms. A stopped agent is thus stale after 10 s.
const PERIODS: [(&str, u64); 2] = [("agent_ack_min_ms", 1000), ("agent_ack_quiet_ms", 5000)];

/// The options that a chain keeps from its first start.
#[derive(Args, Serialize)]
pub struct ChainOptions {
    /// Number of validators. Defaults to 4.
    #[arg(long, value_parser = clap::value_parser!(u16).range(4..=31))]
    nodes: Option<u16>,
    /// Preferred first port. Defaults to 7400.
    ///
    /// If the ports are in use, a new cluster picks higher ones.
    #[arg(long)]
    port: Option<u16>,
    /// Message bus.
    ///
    /// The default, `kafka`, starts an embedded test broker and one bridge per node.
    #[arg(long, value_enum)]
    bus: Option<Bus>,
    /// Signature scheme that producers must use.
    ///
    /// Defaults to `hybrid`.
    #[arg(long, value_enum)]
    signatures: Option<SignatureMode>,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Bus {
    /// No bus; events arrive only through the API.
    None,
    /// Apache Kafka.
    Kafka,
}

/// The content of `dev.json`. The first four fields are the [`ChainOptions`].
#[derive(Serialize, Deserialize)]
struct Stored {
    nodes: u16,
    port: u16,
    bus: Bus,
    signatures: SignatureMode,
    first_port: u16,
    genesis: String,
    /// Whether a run has completed its start. The agent then belongs to the user, who may run or
    /// remove it.
    has_started: bool,
}

/// A directory with a chain, locked until the value is dropped.
pub struct DevDirectory {
    path: PathBuf,
    stored: Stored,
    _lock: File,
}

impl DevDirectory {
    /// Opens the directory, and creates a chain if it is missing or empty.
    pub fn open(path: PathBuf, options: &ChainOptions) -> Result<Self, Failure> {
        home::make_directory(&path)?;
        let lock = File::open(&path).map_err(|error| Failure::file(&path, &error))?;
        let remedy = "stop the `cybermesh dev` that runs there, or choose another --dir";
        lock.try_lock()
            .map_err(|error| Failure::lock(&path, &error, remedy))?;

        let stored = if path.join(FILE).exists() {
            Stored::read(&path, options)?
        } else if path.join(GENESIS).exists() {
            let what = format!(
                "`dev` cannot resume the cluster in {}: it has no {FILE}",
                path.display()
            );
            return Err(Failure::usage(
                what,
                "choose a new --dir, or run its nodes with `cybermesh start`",
            ));
        } else {
            home::in_new_directory(&path, || Stored::create(&path, options))?
        };
        Ok(Self {
            path,
            stored,
            _lock: lock,
        })
    }

    /// Returns the settings for a later node of the cluster in this directory. Only a directory of
    /// `dev` has any.
    #[must_use]
    pub fn node_settings(path: &Path) -> Vec<(String, String)> {
        if !path.join(FILE).exists() {
            return Vec::new();
        }
        vec![
            ("access.local_role".to_owned(), ADMINISTRATOR.to_owned()),
            reserve_setting(),
        ]
    }

    /// Returns the cluster without starting it.
    pub fn cluster(&self, broker: Option<&EmbeddedBroker>) -> Result<LocalCluster, Failure> {
        let damaged = || {
            Failure::usage(
                format!("{FILE} has no valid genesis hash"),
                "choose a new --dir",
            )
        };
        let chain = ChainId(Digest::from_hex(&self.stored.genesis).ok_or_else(damaged)?);
        let genesis = home::public_genesis(&self.path, chain)?;

        let mut cluster =
            LocalCluster::open(&self.path, &current_exe()?, &self.stored.plan(), genesis)?;
        if let Some(broker) = broker {
            cluster.use_broker(broker).map_err(broker_failed)?;
        }
        Ok(cluster)
    }

    /// Starts the embedded broker, unless the cluster has no bus.
    pub fn start_broker(&self) -> Result<Option<EmbeddedBroker>, Failure> {
        (self.stored.bus == Bus::Kafka)
            .then(EmbeddedBroker::start)
            .transpose()
            .map_err(broker_failed)
    }

    /// Returns whether an earlier run has completed its start.
    #[must_use]
    pub const fn has_started(&self) -> bool {
        self.stored.has_started
    }

    /// Records that the first start is complete.
    pub fn mark_started(&mut self) -> Result<(), Failure> {
        self.stored.has_started = true;
        self.stored.write(&self.path)
    }
}

impl Stored {
    fn create(directory: &Path, options: &ChainOptions) -> Result<Self, Failure> {
        let nodes = options.nodes.unwrap_or(4);
        let port = options.port.unwrap_or(7400);
        let bus = options.bus.unwrap_or(Bus::Kafka);
        let signatures = options.signatures.unwrap_or(SignatureMode::Hybrid);
        let first_port = free_ports(port, nodes).ok_or_else(|| {
            Failure::usage("no free ports on this machine", "choose another --port")
        })?;
        let mut stored = Self {
            nodes,
            port,
            bus,
            signatures,
            first_port,
            genesis: String::new(),
            has_started: false,
        };

        stored.genesis = create_chain(directory, &stored.plan())?.0.to_string();
        stored.write(directory).map(|()| stored)
    }

    /// Reads the file, and refuses an option that differs from the stored one.
    fn read(directory: &Path, options: &ChainOptions) -> Result<Self, Failure> {
        let file = directory.join(FILE);
        let stored: Self = serde_json::from_slice(&files::read(&file, FILE_BYTES_MAX)?)
            .map_err(|error| Failure::file(&file, &error.into()))?;

        for (name, given) in json!(options).as_object().into_iter().flatten() {
            let kept = json!(stored).get(name).cloned().unwrap_or_default();
            if !given.is_null() && *given != kept {
                let what = format!(
                    "the chain in {} has --{name} {kept}, not {given}",
                    directory.display()
                );
                return Err(Failure::usage(
                    what,
                    format!("omit --{name}, or choose a new --dir"),
                ));
            }
        }
        Ok(stored)
    }

    fn write(&self, directory: &Path) -> Result<(), Failure> {
        files::replace(
            &directory.join(FILE),
            format!("{:#}\n", json!(self)).as_bytes(),
        )
    }

    /// Returns the plan, with an operator, the gateway's producer and four detectors of two
    /// tenants.
    fn plan(&self) -> ClusterPlan {
        let demand = self.signatures.demand();
        let detector = |name, tenant| ProducerPlan {
            demand,
            ..ProducerPlan::detector(name, tenant)
        };

        ClusterPlan {
            producers: vec![
                detector(DETECTOR, TENANT).in_groups(&["anomalies"]),
                detector("edge-1", TENANT).in_groups(&["sshd"]),
                detector("edge-2", TENANT).in_groups(&["zeek"]),
                detector("mail-1", "globex"),
                detector(GATEWAY_PRODUCER, TENANT).in_groups(&presets::GATEWAY_GROUPS),
            ],
            operator_tenant: Some(TENANT.to_owned()),
            clients: if self.bus == Bus::Kafka {
                bridge_clients(self.nodes.into())
            } else {
                Vec::new()
            },
            settings: vec![reserve_setting()],
            ..ClusterPlan::local(self.nodes, self.first_port)
        }
    }
}

/// Writes a cluster that begins with all built-in policies, short periods, a ticket and a service
/// key.
fn create_chain(directory: &Path, plan: &ClusterPlan) -> Result<ChainId, Failure> {
    let cluster = home::write_cluster(directory, plan)?;

    let parameters = PERIODS
        .map(|(name, value)| Parameter {
            name: name.into(),
            value,
        })
        .into();
    let mut actions = first_changes::add_policies(&presets::policies(presets::ALL)?, None)?;
    actions.push(Action::ChangeParameters(ChangeParameters { parameters }));
    actions.push(first_changes::new_ticket(
        directory,
        &cluster.genesis,
        &plan.nodes,
        None,
        TICKET_AGENTS_MAX,
    )?);
    actions.push(Action::RegisterKey(first_changes::new_key(
        directory,
        "service",
        KeyRole::Service,
    )?));

    first_changes::write(
        &cluster,
        &plan.administrators_protection,
        "cybermesh dev",
        actions,
    )?;
    Ok(cluster.genesis.chain())
}

fn reserve_setting() -> (String, String) {
    ("storage.reserve_mib".to_owned(), RESERVE_MIB.to_string())
}

fn broker_failed(error: KafkaError) -> Failure {
    Failure::setup(
        Code::ConfigHome,
        "cannot start the embedded broker",
        error.to_string(),
    )
}
