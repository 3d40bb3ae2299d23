//! The identity of an agent: its key, its path, the public parts of its ticket, and its signed
//! enrolment.
//!
//! The home never gets the ticket's private key. The home of an enrolled agent keeps its key and
//! path with every further ticket, and takes only the ticket's chain, nodes and CA.

use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use cybermesh_client::{ClientError, Cluster};
use cybermesh_keys::{KeySet, Signer as _};
use cybermesh_producer::host::{HostKey, with_login};
use cybermesh_proto::event_type::AGENT_ENROL;
use cybermesh_proto::message::pb::event::v1 as pb;
use cybermesh_proto::message::{AgentEvent, Enrolment, agent_event, signature_list};
use cybermesh_proto::scope::is_agent_path;
use cybermesh_proto::wire::encode_canonical;
use cybermesh_service::process::host_name;
use cybermesh_service::time::now_ms;
use cybermesh_service::{Failure, files};
use prost::Message as _;
use serde::{Deserialize, Serialize};

use crate::home::{Home, KEY, MEMBERSHIP};
use crate::secret::SecretKey;
use crate::ticket::{Ticket, TicketInfo, TicketNode};

/// The content of `agent.json`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Membership {
    pub(crate) path: String,
    /// Whether a node has confirmed the enrolment. Until then, another ticket or name replaces this
    /// one.
    pub(crate) enrolled: bool,
    pub(crate) attributes: Vec<(String, String)>,
    /// The public parts of the ticket. `detect` is empty unless the agent has a host key.
    pub(crate) ticket: TicketInfo,
    /// The signed `Agent.Enrol.v1` in base64.
    pub(crate) enrolment: String,
}

/// The wish for the last segment of an agent's path.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Name<'a> {
    /// The default is the host's name.
    pub(crate) given: Option<&'a str>,
    /// Whether the name ends with digits of the key id, so that each new key gets a new path.
    pub(crate) is_unique: bool,
}

impl<'a> Name<'a> {
    pub(crate) const fn exactly(name: &'a str) -> Self {
        Self {
            given: Some(name),
            is_unique: false,
        }
    }

    fn path(self, ticket: &TicketInfo, key: &SecretKey) -> Result<String, Failure> {
        let name = match self.given {
            Some(name) => name.to_owned(),
            None => host_name().map_err(|error| Failure::usage(error.to_string(), "set --name"))?,
        };
        let scope = &ticket.scope;
        if !self.is_unique {
            return Ok(format!("{scope}/{name}"));
        }
        // A segment has at most 64 characters. The digits tell agents apart, so a long name is cut.
        let kid = key.kid().to_string();
        Ok(format!("{scope}/{name:.57}-{kid:.6}"))
    }
}

/// An agent with its key.
#[derive(Clone, Debug)]
pub(crate) struct Member {
    pub(crate) membership: Membership,
    pub(crate) key: SecretKey,
}

impl Membership {
    pub(crate) fn read(home: &Home) -> Result<Option<Self>, Failure> {
        let Some(membership) = home.read_json::<Self>(MEMBERSHIP)? else {
            return Ok(None);
        };
        membership
            .ticket
            .check()
            .map_err(|refusal| home.damaged(MEMBERSHIP, &refusal))?;
        Ok(Some(membership))
    }
}

impl Member {
    /// Reads the member of a home that has been given a ticket.
    pub(crate) fn read(home: &Home) -> Result<Self, Failure> {
        let membership = Membership::read(home)?
            .ok_or_else(|| home.damaged(MEMBERSHIP, &"the file is missing"))?;
        let key = read_key(home)?.ok_or_else(|| home.damaged(KEY, &"the file is missing"))?;
        Ok(Self { membership, key })
    }

    /// Prepares a home for the chain of a ticket. A new agent gets a host key if the ticket has
    /// `detect`.
    pub(crate) fn join(
        home: &Home,
        ticket: &Ticket,
        name: Name<'_>,
        attributes: &[(String, String)],
    ) -> Result<Self, Failure> {
        let mut info = ticket.info.clone();
        let (key, path, attributes, enrolled) = if Membership::read(home)?
            .is_some_and(|known| known.enrolled)
        {
            let Self {
                membership: known,
                key,
            } = Self::read(home)?;
            if known.ticket.genesis != info.genesis && known.ticket.peers != info.peers {
                let what =
                    "the ticket of the new chain differs in --peers from the agent's first ticket";
                return Err(Failure::usage(
                    what,
                    "make a ticket that agrees with the first one",
                ));
            }
            if name.given.is_some() && name.path(&info, &key)? != known.path {
                tracing::warn!(event = "agent_keeps_its_path", path = %known.path);
            }
            info.peers = known.ticket.peers;
            info.detect = known.ticket.detect;
            (key, known.path, known.attributes, true)
        } else {
            let key = key_of_new_agent(home)?;
            let path = name.path(&info, &key)?;
            let mut attributes = attributes.to_vec();
            attributes.sort();
            (key, path, attributes, false)
        };

        let host_keys = host_key(&info, &key, &path)
            .map(|host| host.keys())
            .transpose()?;
        let enrolment = sign_enrolment(ticket, &key, host_keys.as_ref(), &path, &attributes)?;
        let enrolment = STANDARD.encode(enrolment);
        let membership = Membership {
            path,
            enrolled,
            attributes,
            ticket: info,
            enrolment,
        };
        home.write_json(MEMBERSHIP, &membership)?;
        Ok(Self { membership, key })
    }

    /// Returns the file for the gateway, if the agent has a host key.
    pub(crate) fn host_key(&self) -> Option<HostKey> {
        host_key(&self.membership.ticket, &self.key, &self.membership.path)
    }

    /// Notes that a node knows the agent.
    pub(crate) fn confirm(&mut self, home: &Home) -> Result<(), Failure> {
        if std::mem::replace(&mut self.membership.enrolled, true) {
            return Ok(());
        }
        home.write_json(MEMBERSHIP, &self.membership)
    }

    /// Returns a client that signs a new login whenever a call to a node needs one.
    pub(crate) fn cluster(&self) -> Result<Cluster, Failure> {
        Ok(with_login(
            self.cluster_without_login()?,
            self.key.keys(),
            &self.membership.path,
        ))
    }

    /// Returns a client for the enrolment, before which no node accepts a login.
    pub(crate) fn cluster_without_login(&self) -> Result<Cluster, Failure> {
        let ticket = &self.membership.ticket;
        let nodes = ticket.nodes.iter().map(TicketNode::endpoint).collect();
        let first = usize::from(self.key.kid().0.as_bytes()[0]);
        let channels = ticket.channels().map_err(ClientError::unsent)?;
        Ok(Cluster::new(ticket.genesis, nodes, channels).rotated(first))
    }
}

/// The host key derives from the agent's, so a repeated enrolment finds the same one.
fn host_key(ticket: &TicketInfo, key: &SecretKey, path: &str) -> Option<HostKey> {
    (!ticket.detect.is_empty()).then(|| HostKey {
        path: path.into(),
        detect: ticket.detect.clone(),
        genesis: ticket.genesis,
        network: ticket.network.clone(),
        nodes: ticket.nodes.iter().map(TicketNode::endpoint).collect(),
        authority: ticket.authority.clone(),
        secret: key.host_secret(),
    })
}

/// Reads a file with a ticket.
pub(crate) fn read_ticket(path: &Path) -> Result<Ticket, Failure> {
    let bytes = zeroize::Zeroizing::new(files::read(path, Ticket::BYTES_MAX)?);
    String::from_utf8_lossy(&bytes).parse().map_err(|refusal| {
        let what = format!("{} has no valid ticket", path.display());
        let remedy = "copy the whole output of `cybermesh agent ticket`";
        Failure {
            because: Some(refusal),
            ..Failure::usage(what, remedy)
        }
    })
}

fn read_key(home: &Home) -> Result<Option<SecretKey>, Failure> {
    let Some(bytes) = home.read(KEY)?.map(zeroize::Zeroizing::new) else {
        return Ok(None);
    };
    let key = SecretKey::from_hex(String::from_utf8_lossy(&bytes).trim());
    key.map(Some)
        .ok_or_else(|| home.damaged(KEY, &"a key has 64 hex digits"))
}

/// Keeps the key of an earlier attempt, which may have enrolled although its answer was lost.
fn key_of_new_agent(home: &Home) -> Result<SecretKey, Failure> {
    if let Some(key) = read_key(home)? {
        return Ok(key);
    }
    let key = SecretKey::generate()?;
    home.write(KEY, key.to_hex().as_bytes())?;
    Ok(key)
}

fn sign_enrolment(
    ticket: &Ticket,
    key: &SecretKey,
    host_keys: Option<&KeySet>,
    path: &str,
    attributes: &[(String, String)],
) -> Result<Vec<u8>, Failure> {
    if !is_agent_path(path) {
        let remedy = "choose a --name of at most 64 letters, digits, `.`, `_` and `-`";
        return Err(Failure::usage(
            format!("{path:?} cannot be the path of an agent"),
            remedy,
        ));
    }

    let attribute = |(name, value): &(String, String)| pb::Attribute {
        name: name.clone(),
        value: value.clone(),
    };
    let info = &ticket.info;
    let signer = ticket.key.kid();
    let message = Enrolment::signing_bytes(info.genesis, signer, path);
    let mut enrolment = pb::Enrolment {
        key_list: encode_canonical(key.key_list()),
        attributes: attributes.iter().map(attribute).collect(),
        signatures: key.sign(&message)?,
        ..pb::Enrolment::default()
    };
    if let Some(keys) = host_keys {
        enrolment.host_key_list = encode_canonical(keys.key_list());
        enrolment.host_signatures = signature_list(keys.key_list().kid(), keys.sign(&message)?);
    }

    let event = agent_event(
        AGENT_ENROL,
        &info.network,
        signer,
        path,
        now_ms(),
        enrolment.encode_to_vec(),
    );
    if AgentEvent::read(&event).is_err() {
        let remedy = "give at most 16 attributes with different names of 1 to 32 letters, digits, `.`, `_` and `-`, \
                      and values of 1 to 256 bytes of printable ASCII";
        return Err(Failure::usage("an --attribute is invalid", remedy));
    }
    Ok(ticket.key.sign_event(&event)?.bytes().to_vec())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use base64::engine::general_purpose::URL_SAFE_NO_PAD;
    use cybermesh_producer::host::login_token;
    use cybermesh_proto::message::agent_login;

    use super::*;
    use crate::ticket::tests::ticket;

    fn home() -> (tempfile::TempDir, Home) {
        let directory = tempfile::tempdir().unwrap();
        let home = Home::create(&directory.path().join("agent")).unwrap();
        (directory, home)
    }

    #[test]
    fn home_is_private_and_never_gets_the_key_of_the_ticket() {
        let ((_directory, home), ticket) = (home(), ticket(1));
        let member = Member::join(&home, &ticket, Name::exactly("fra-7"), &[]).unwrap();
        assert_eq!(member.membership.path, "acme/edge/fra-7");
        let mode = |path: &Path| std::fs::metadata(path).unwrap().permissions().mode() & 0o777;
        assert_eq!(
            (mode(home.path()), mode(&home.path().join(KEY))),
            (0o700, 0o600)
        );
        for file in std::fs::read_dir(home.path()).unwrap() {
            let text = std::fs::read_to_string(file.unwrap().path()).unwrap();
            assert!(!text.contains(ticket.key.to_hex().as_str()) && !text.contains("cmt_"));
        }
        let read = Member::read(&home).unwrap();
        assert_eq!(
            (read.membership, read.key.kid()),
            (member.membership, member.key.kid())
        );
    }

    #[test]
    fn refused_host_joins_again_under_another_name() {
        let (_directory, home) = home();
        let first = Member::join(&home, &ticket(1), Name::exactly("taken"), &[]).unwrap();
        let second = Member::join(&home, &ticket(1), Name::exactly("free"), &[]).unwrap();
        assert_eq!(
            (second.membership.path.as_str(), second.key.kid()),
            ("acme/edge/free", first.key.kid())
        );
    }

    fn unique_path(home: &Home, name: &str) -> String {
        let name = Name {
            given: Some(name),
            is_unique: true,
        };
        let member = Member::join(home, &ticket(1), name, &[]).unwrap();
        member.membership.path
    }

    #[test]
    fn unique_name_lasts_as_long_as_the_home() {
        let ((_first, before), (_second, reinstalled)) = (home(), home());

        let path = unique_path(&before, "fra-7");

        assert_eq!(path.strip_prefix("acme/edge/fra-7-").unwrap().len(), 6);
        assert_eq!(unique_path(&before, "fra-7"), path);
        assert_ne!(unique_path(&reinstalled, "fra-7"), path);
    }

    #[test]
    fn unique_name_of_a_long_host_name_still_fits() {
        let (_directory, home) = home();

        let path = unique_path(&home, &"h".repeat(253));

        assert_eq!(path.strip_prefix("acme/edge/").unwrap().len(), 64);
    }

    #[test]
    fn enrolled_home_keeps_key_and_path_with_a_ticket_of_any_chain() {
        let (_directory, home) = home();
        let mut first = Member::join(&home, &ticket(1), Name::exactly("fra-7"), &[]).unwrap();
        first.confirm(&home).unwrap();
        for genesis in [1, 2] {
            let mut ticket = ticket(genesis);
            ticket.info.nodes.pop();
            let Member { membership, key } =
                Member::join(&home, &ticket, Name::exactly("other"), &[]).unwrap();
            assert_eq!(
                (membership.path.as_str(), key.kid()),
                ("acme/edge/fra-7", first.key.kid())
            );
            assert_eq!(
                (membership.enrolled, membership.ticket),
                (true, ticket.info)
            );
        }
    }

    #[test]
    fn invalid_name_or_attribute_is_refused_before_a_node_is_asked() {
        let (_directory, home) = home();
        assert!(
            Member::join(&home, &ticket(1), Name::exactly("a b"), &[])
                .unwrap_err()
                .what
                .contains("path")
        );
        let twice = [
            ("k".to_owned(), "1".to_owned()),
            ("k".to_owned(), "2".to_owned()),
        ];
        assert!(
            Member::join(&home, &ticket(1), Name::exactly("a"), &twice)
                .unwrap_err()
                .what
                .contains("--attribute")
        );
    }

    #[test]
    fn login_names_its_node() {
        let ticket = ticket(1);
        let token = login_token(
            ticket.key.keys(),
            ticket.info.genesis,
            "acme/a",
            "node-2",
            7,
        )
        .unwrap();
        let login = agent_login(&URL_SAFE_NO_PAD.decode(&token["cma_".len()..]).unwrap()).unwrap();
        assert_eq!(
            (login.path.as_str(), login.node.as_str(), login.at_ms),
            ("acme/a", "node-2", 7)
        );
    }
}
