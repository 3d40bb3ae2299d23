//! Maps human-readable row names to state keys.

use cybermesh_proto::access::ALL_TENANTS;
use cybermesh_proto::limits::NAME_BYTES_MAX;
use cybermesh_proto::scope::is_short_name;
use cybermesh_proto::wire::Text;
use cybermesh_proto::{Digest, Epoch, Kid};

use crate::chain::Topic;
use crate::rows::{ProducerId, Space, keys};
use crate::subject::Subject;

/// A state row that users can query by name.
pub enum RowName {
    /// The score of a subject in a scope, written `ip 10.0.0.5`.
    Subject(String, Subject),
    /// The owner and permissions of a key, written `key KID`.
    Key(Kid),
    /// The conduct score of a key's owner, written `conduct KID`.
    Conduct(String, Kid),
    /// The sequence numbers used in a producer's stream, written `stream KID/N`.
    Stream(String, Kid, u32),
    /// The public keys of a tenant's reader, written `reader NAME`.
    Reader(String, String),
    /// The validator set of an epoch, written `epoch N`.
    Epoch(Epoch),
    /// The newest sequence numbers of an outbound topic.
    Heads(Topic),
    /// The execution parameters, written `parameters`.
    Parameters,
}

impl RowName {
    /// Parses a row name, or returns `None` if the name is invalid. A subject, a conduct, a stream and a reader need
    /// their tenant.
    pub fn parse(kind: &str, value: &str, tenant: Option<&str>) -> Option<Self> {
        let kid = || Digest::from_hex(value).map(Kid);
        let scope = tenant.unwrap_or(ALL_TENANTS).to_owned();
        if scope.is_empty() || Text::<NAME_BYTES_MAX>::new(&scope).is_none() {
            return None;
        }

        match kind {
            "key" => kid().map(Self::Key),
            "conduct" => Some(Self::Conduct(scope, kid()?)),
            "stream" => {
                let (kid, stream) = value.split_once('/')?;
                Some(Self::Stream(scope, Kid(Digest::from_hex(kid)?), stream.parse().ok()?))
            }
            "reader" => is_short_name(value).then(|| Self::Reader(scope, value.to_owned())),
            "epoch" => value.parse().ok().map(|number: u64| Self::Epoch(Epoch::new(number))),
            "heads" => Topic::named(value).map(Self::Heads),
            "parameters" => value.is_empty().then_some(Self::Parameters),
            _ => Some(Self::Subject(scope, Subject::parse(kind, value)?)),
        }
    }

    /// Returns the state key of the row.
    pub fn key(&self) -> Vec<u8> {
        match self {
            Self::Subject(scope, subject) => keys::score(scope, subject),
            Self::Key(kid) => keys::by_kid(Space::Keys, kid),
            Self::Conduct(tenant, kid) => keys::conduct(ProducerId { tenant, kid: *kid }),
            Self::Stream(tenant, kid, stream) => keys::stream(ProducerId { tenant, kid: *kid }, *stream),
            Self::Reader(tenant, name) => keys::reader(tenant, name),
            Self::Epoch(epoch) => keys::epoch(*epoch),
            Self::Heads(topic) => keys::by_topic(Space::Heads, *topic as u16),
            Self::Parameters => keys::single(Space::Parameters),
        }
    }
}
