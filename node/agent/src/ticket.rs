//! The ticket: one string with which a host finds the cluster, verifies it, and enrols.
//!
//! The string is `cmt_` and, in unpadded base64url, the JSON of [`TicketInfo`] with the private
//! key.
//!
//! ```
//! use cybermesh_agent::{SecretKey, Ticket, TicketInfo, TicketNode};
//! # let genesis = cybermesh_proto::ChainId(cybermesh_proto::Digest::ZERO);
//!
//! let node = TicketNode { name: "node-1".into(), grpc: "127.0.0.1:7401".into(), http: "127.0.0.1:7402".into() };
//! let info = TicketInfo {
//!     scope: "acme/edge".into(),
//!     peers: false,
//!     detect: vec!["sshd".into()],
//!     genesis,
//!     network: "dev".into(),
//!     // An administrator takes the ends from `client.light_client().memory()`.
//!     epoch_ends: Vec::new(),
//!     nodes: vec![node],
//!     authority: None,
//! };
//! // The chain must register `ticket.key.key_list()`.
//! let ticket = Ticket::new(info, SecretKey::generate()?)?;
//! assert_eq!(ticket.to_string().parse::<Ticket>()?.info, ticket.info);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

use std::collections::BTreeSet;
use std::fmt;
use std::path::Path;
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use cybermesh_client::{Channels, Endpoint, is_loopback};
use cybermesh_proto::access::ALL_TENANTS;
use cybermesh_proto::message::pb::control::v1::IssueTicket;
use cybermesh_proto::message::pb::control::v1::governance_transaction::Action;
use cybermesh_proto::scope::is_scope;
use cybermesh_proto::wire::{List, Text, encode_canonical};
use cybermesh_proto::{ChainId, Code, Refusal};
use cybermesh_service::time::now_ms;
use cybermesh_service::{Failure, files};
use cybermesh_verify::{EpochEnd, EpochMemory};
use serde::{Deserialize, Serialize};

use crate::secret::SecretKey;

use crate::outputs::NodeAddresses;

const PREFIX: &str = "cmt_";
/// A ticket names at most 128 nodes, which is more than a chain has validators.
const NODES_MAX: usize = 128;

/// A ticket. Its text is a secret.
#[derive(Clone, Debug)]
pub struct Ticket {
    /// The public parts.
    pub info: TicketInfo,
    /// The key that signs enrolments.
    pub key: SecretKey,
}

/// The public parts of a ticket, which an agent keeps.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TicketInfo {
    /// The scope below which agents enrol.
    pub scope: String,
    /// Whether the ticket's agents read each other's records.
    pub peers: bool,
    /// The groups of the agents' host keys, ascending. Without groups, they get none.
    #[serde(default)]
    pub detect: Vec<String>,
    /// The genesis hash.
    #[serde(with = "cybermesh_client::genesis_as_hex")]
    pub genesis: ChainId,
    /// The name of the network in the genesis.
    pub network: String,
    /// The ends of the epochs before the ticket's epoch, so that retired keys cannot deceive a new
    /// agent.
    #[serde(with = "ends_as_hex")]
    pub epoch_ends: Vec<EpochEnd>,
    /// The nodes.
    pub nodes: Vec<TicketNode>,
    /// The nodes' CA certificates in PEM. Without them, all nodes must be on loopback.
    pub authority: Option<String>,
}

/// A node of a ticket.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TicketNode {
    /// The name that the node expects in a login.
    pub name: String,
    /// Host and port of the gRPC API.
    pub grpc: String,
    /// Host and port of the HTTP API.
    pub http: String,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Encoded {
    ticket: TicketInfo,
    key: String,
}

impl Ticket {
    /// The text has at most 256 KiB, which fit the ends of 1,024 epochs, the nodes and several CAs.
    pub const BYTES_MAX: usize = 256 * 1024;

    /// Creates a ticket, and refuses one that no agent could use.
    pub fn new(info: TicketInfo, key: SecretKey) -> Result<Self, Refusal> {
        info.check()?;
        Ok(Self { info, key })
    }

    /// Writes the ticket to a new file that only its owner can read.
    pub fn save(&self, file: &Path) -> Result<(), Failure> {
        files::create_private(file, format!("{self}\n").as_bytes())
    }

    /// Returns the change that registers a ticket.
    pub fn action(&self, count: u32, ttl_ms: u64) -> Action {
        Action::IssueTicket(IssueTicket {
            key_list: encode_canonical(self.key.key_list()),
            scope: self.info.scope.clone(),
            count,
            expires_at_ms: now_ms().saturating_add(ttl_ms),
            peers: self.info.peers,
            groups: self.info.detect.clone(),
        })
    }
}

impl TicketInfo {
    pub(crate) fn check(&self) -> Result<(), Refusal> {
        if !is_scope(&self.scope) || self.scope == ALL_TENANTS {
            return Err(invalid(
                "the scope is not a tenant, or a path below a tenant",
            ));
        }
        if !(1..=NODES_MAX).contains(&self.nodes.len()) {
            return Err(invalid(format!("a ticket names 1 to {NODES_MAX} nodes")));
        }

        let mut names = BTreeSet::new();
        for TicketNode { name, grpc, http } in &self.nodes {
            // A node could use the agent's login at another node of the same name.
            if name.is_empty() || Text::<64>::new(name).is_none() || !names.insert(name) {
                return Err(invalid(format!(
                    "the node name {name:?} is invalid or occurs twice"
                )));
            }
            if self.authority.is_none() && !(is_loopback(grpc) && is_loopback(http)) {
                let note = format!("{name} is not on loopback, so the ticket needs the nodes' CA");
                return Err(Refusal::new(Code::ConfigUnsafe, note));
            }
        }
        self.channels().map(drop)
    }

    /// Returns the transport to the nodes, without a login.
    pub(crate) fn channels(&self) -> Result<Channels, Refusal> {
        cybermesh_producer::host::channels(self.authority.as_deref())
    }

    /// Returns what the ticket knows about past epochs.
    pub(crate) fn epochs(&self) -> EpochMemory {
        let ends = List::truncated(self.epoch_ends.iter().copied());
        EpochMemory {
            ends,
            ..EpochMemory::new(self.genesis)
        }
    }

    /// Returns the gRPC and HTTP addresses of all nodes, which the outputs never block.
    pub(crate) fn addresses(&self) -> NodeAddresses {
        let addresses = self
            .nodes
            .iter()
            .flat_map(|node| [node.grpc.clone(), node.http.clone()])
            .collect();
        // A ticket with an invalid CA is refused when it is read.
        NodeAddresses {
            addresses,
            channels: self.channels().unwrap_or_default(),
        }
    }
}

impl TicketNode {
    pub(crate) fn endpoint(&self) -> Endpoint {
        let Self { name, grpc, http } = self.clone();
        Endpoint {
            name,
            grpc,
            http: Some(http),
            ..Endpoint::default()
        }
    }
}

impl fmt::Display for Ticket {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let encoded = Encoded {
            ticket: self.info.clone(),
            key: self.key.to_hex().to_string(),
        };
        let json = serde_json::to_vec(&encoded).map_err(|_| fmt::Error)?;
        write!(formatter, "{PREFIX}{}", URL_SAFE_NO_PAD.encode(json))
    }
}

impl FromStr for Ticket {
    type Err = Refusal;

    /// Parses a ticket, with any white space around it. No refusal quotes the key.
    fn from_str(text: &str) -> Result<Self, Refusal> {
        let Some(text) = text.trim().strip_prefix(PREFIX) else {
            return Err(invalid(format!("a ticket begins with {PREFIX}")));
        };
        let damaged = || invalid("the ticket is incomplete or damaged");
        let json = URL_SAFE_NO_PAD.decode(text).map_err(|_| damaged())?;
        let Encoded { ticket, key } = serde_json::from_slice(&json).map_err(|_| damaged())?;
        Self::new(ticket, SecretKey::from_hex(&key).ok_or_else(damaged)?)
    }
}

fn invalid(note: impl Into<String>) -> Refusal {
    Refusal::new(Code::ConfigField, note.into())
}

/// Writes each end as `[height, "hash of the decision", "hash of the next validators"]`.
mod ends_as_hex {
    use cybermesh_proto::{DecisionHash, Digest, Height};
    use cybermesh_verify::EpochEnd;
    use serde::de::Error as _;
    use serde::{Deserialize as _, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(
        ends: &[EpochEnd],
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        let texts = ends.iter().map(|end| {
            (
                end.height,
                end.decision.0.to_string(),
                end.next_validators.to_string(),
            )
        });
        serializer.collect_seq(texts)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Vec<EpochEnd>, D::Error> {
        let hash = |text: &str| {
            Digest::from_hex(text).ok_or_else(|| D::Error::custom("a hash has 64 hex digits"))
        };
        let mut ends = Vec::new();
        for (height, last, next) in Vec::<(Height, String, String)>::deserialize(deserializer)? {
            let decision = DecisionHash(hash(&last)?);
            ends.push(EpochEnd {
                height,
                decision,
                next_validators: hash(&next)?,
            });
        }
        Ok(ends)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use cybermesh_proto::{DecisionHash, Digest, Height};
    use tokio::io::AsyncReadExt as _;
    use tokio::net::TcpListener;

    use super::*;

    /// Returns a new ticket for `acme/edge`, with two nodes on loopback.
    pub(crate) fn ticket(genesis: u8) -> Ticket {
        let node = |n| TicketNode {
            name: format!("node-{n}"),
            grpc: format!("127.0.0.{n}:1"),
            http: format!("127.0.0.{n}:2"),
        };
        let decision = DecisionHash(Digest::new([9; 32]));
        let info = TicketInfo {
            detect: Vec::new(),
            scope: "acme/edge".into(),
            peers: true,
            genesis: ChainId(Digest::new([genesis; 32])),
            network: "dev".into(),
            epoch_ends: vec![EpochEnd {
                height: Height::new(5),
                decision,
                next_validators: Digest::new([3; 32]),
            }],
            nodes: vec![node(1), node(2)],
            authority: None,
        };
        Ticket::new(info, SecretKey::generate().unwrap()).unwrap()
    }

    fn refusal_after(change: impl Fn(&mut TicketInfo)) -> Code {
        let mut ticket = ticket(1);
        change(&mut ticket.info);
        ticket.to_string().parse::<Ticket>().unwrap_err().code
    }

    #[tokio::test]
    async fn agent_lets_a_node_send_only_256_kib_ahead() {
        let node = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = node.local_addr().unwrap().to_string();
        let channels = ticket(1).info.channels().unwrap();
        let _channel = cybermesh_client::connect(&channels, "node-1", &address)
            .await
            .unwrap();

        // HTTP/2 begins with 24 fixed bytes, and the head of a frame with settings of 6 bytes each.
        let (mut socket, _) = node.accept().await.unwrap();
        let mut head = [0; 24 + 9];
        socket.read_exact(&mut head).await.unwrap();
        let mut settings = vec![0; head[26].into()];
        socket.read_exact(&mut settings).await.unwrap();
        let window = settings.chunks(6).find(|setting| setting[..2] == [0, 4]);
        assert_eq!(window.unwrap()[2..], (256_u32 * 1024).to_be_bytes());
    }

    #[test]
    fn ticket_is_one_word_that_keeps_its_fields_and_its_key() {
        let ticket = ticket(1);
        let text = ticket.to_string();
        assert!(text.starts_with("cmt_") && text.bytes().all(|byte| byte.is_ascii_graphic()));
        let parsed: Ticket = format!("{text}\n").parse().unwrap();
        assert_eq!(
            (&parsed.info, parsed.key.kid()),
            (&ticket.info, ticket.key.kid())
        );
        assert!(!format!("{ticket:?}").contains(ticket.key.to_hex().as_str()));
        assert_eq!(
            text[..text.len() - 8].parse::<Ticket>().unwrap_err().code,
            Code::ConfigField
        );
    }

    #[test]
    fn ticket_with_two_nodes_of_one_name_is_refused() {
        assert_eq!(
            refusal_after(|info| info.nodes[1].name = "node-1".into()),
            Code::ConfigField
        );
    }

    #[test]
    fn ticket_without_a_ca_reaches_only_loopback() {
        assert_eq!(
            refusal_after(|info| info.nodes[1].grpc = "192.0.2.1:1".into()),
            Code::ConfigUnsafe
        );
        assert_eq!(
            refusal_after(|info| info.nodes[1].http = "192.0.2.1:2".into()),
            Code::ConfigUnsafe
        );
        assert_eq!(
            refusal_after(|info| info.authority = Some("no PEM".into())),
            Code::ConfigField
        );
    }

    #[test]
    fn ticket_needs_a_tenant_and_a_node() {
        assert_eq!(
            refusal_after(|info| info.scope = "*".into()),
            Code::ConfigField
        );
        assert_eq!(refusal_after(|info| info.nodes.clear()), Code::ConfigField);
    }
}
