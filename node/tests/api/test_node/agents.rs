//! Issues tickets and enrols agents on the test node.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use cybermesh_fixtures::agents::{
    acknowledgement, enforcement, enrolment, host_enrolment, issue_ticket, with_groups,
};
use cybermesh_fixtures::events::signed;
use cybermesh_fixtures::keys::NamedSigner;
use cybermesh_keys::Signer as _;
use cybermesh_node_api::access::NodeName;
use cybermesh_proto::consensus::{Item, ItemKind};
use cybermesh_proto::keys::Algorithm;
use cybermesh_proto::message::pb::event::v1::AgentLogin;
use cybermesh_proto::message::{login_signing_bytes, signature_list};
use cybermesh_proto::{ChainId, Code, Kid};
use cybermesh_service::time::now_ms;
use prost::Message as _;

use super::Node;

/// The name under which the test node serves.
pub fn node_name() -> NodeName {
    NodeName {
        name: "node-1".into(),
        key: Vec::new(),
    }
}

/// Returns the hybrid key of a ticket or an agent.
pub fn key(name: &str) -> NamedSigner {
    NamedSigner::new(name, &[Algorithm::Ed25519, Algorithm::MlDsa44])
}

/// A path with a key, enrolled or not.
pub struct Agent {
    pub path: String,
    pub key: NamedSigner,
    chain: ChainId,
}

impl Agent {
    pub fn kid(&self) -> Kid {
        self.key.key_list().kid()
    }

    pub fn token(&self) -> String {
        self.token_for(&self.path, "node-1", now_ms())
    }

    pub fn token_for(&self, path: &str, node: &str, at_ms: u64) -> String {
        let mut login = AgentLogin {
            path: path.into(),
            node: node.into(),
            at_ms,
            signatures: Vec::new(),
        };
        let halves = self
            .key
            .sign(&login_signing_bytes(self.chain, &login))
            .unwrap();
        login.signatures = signature_list(self.kid(), halves);
        format!("cma_{}", URL_SAFE_NO_PAD.encode(login.encode_to_vec()))
    }
}

impl Node {
    /// Issues a ticket for 1,000 agents that outlasts the test, and returns its key.
    pub fn issue_ticket(&mut self, scope: &str, peers: bool) -> NamedSigner {
        let ticket = key(&format!("ticket of {scope}"));
        self.govern(vec![issue_ticket(
            ticket.key_list(),
            scope,
            1000,
            now_ms() + 86_400_000,
            peers,
        )]);
        ticket
    }

    pub fn agent(&self, path: &str) -> Agent {
        Agent {
            path: path.into(),
            key: key(path),
            chain: self.chain_id(),
        }
    }

    pub fn enrolment(&self, ticket: &NamedSigner, agent: &Agent) -> Item {
        let attributes = [("mesh_ip", "10.42.0.7")];
        let event = enrolment(
            &self.genesis,
            ticket.key_list().kid(),
            &agent.key,
            &agent.path,
            &attributes,
            1,
        );
        ItemKind::Event.item(signed(&event, ticket)).unwrap()
    }

    /// Enrols agents in one block.
    pub fn enrol<const N: usize>(
        &mut self,
        ticket: &NamedSigner,
        paths: [impl AsRef<str>; N],
    ) -> [Agent; N] {
        let agents = paths.map(|path| self.agent(path.as_ref()));
        let height = self
            .decide(
                agents
                    .iter()
                    .map(|agent| self.enrolment(ticket, agent))
                    .collect(),
            )
            .height;
        for item in self.engine.state.items(height).unwrap() {
            assert_eq!(Code::from_number(item.outcome), Some(Code::AgentApplied));
        }
        agents
    }

    /// Enrols agents with host keys and returns these keys.
    pub fn enrol_hosts(&mut self, paths: &[impl AsRef<str>]) -> Vec<Agent> {
        let ticket = key("ticket of hosts");
        let action = issue_ticket(
            ticket.key_list(),
            "acme",
            4096,
            now_ms() + 86_400_000,
            false,
        );
        self.govern(vec![with_groups(action, &["sshd"])]);

        let paths = paths.iter().map(AsRef::as_ref);
        let hosts: Vec<_> = paths
            .map(|path| Agent {
                path: path.into(),
                key: key(&format!("host {path}")),
                chain: self.chain_id(),
            })
            .collect();
        for block in hosts.chunks(128) {
            let enrolment = |Agent {
                                 path, key: host, ..
                             }: &Agent| {
                let event = host_enrolment(
                    &self.genesis,
                    ticket.key_list().kid(),
                    (&key(path), Some(host)),
                    path,
                    &[],
                    1,
                );
                ItemKind::Event.item(signed(&event, &ticket)).unwrap()
            };
            self.decide(block.iter().map(enrolment).collect());
        }
        hosts
    }

    /// Returns an acknowledgement of the certified height, dated like its block.
    pub fn acknowledgement(&self, agent: &Agent) -> Item {
        let (statement, at_ms) = (enforcement(self.anchor.height), self.anchor.time_us.ms());
        let event = acknowledgement(&self.genesis, agent.kid(), &agent.path, &statement, at_ms);
        ItemKind::Event.item(signed(&event, &agent.key)).unwrap()
    }
}
