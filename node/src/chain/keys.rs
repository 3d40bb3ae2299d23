//! Maps subjects and human-readable row names to state keys.
//!
//! A rule matches a subject if it names that subject or an enclosing address prefix. The node uses these key
//! ranges to answer a query, and the client uses them to check the reply.

use std::net::IpAddr;

use cybermesh_executor::rows::{Space, keys};
use cybermesh_executor::subject::{Kind, Subject};
use cybermesh_proto::access::ALL_TENANTS;
use cybermesh_proto::limits::NAME_BYTES_MAX;
use cybermesh_proto::wire::Text;
use cybermesh_proto::{Digest, Epoch, Kid};

/// Returns the key ranges of all rules that match `subject`, most specific subject first.
pub(crate) fn matching_rules(subject: &Subject) -> Vec<(Vec<u8>, Vec<u8>)> {
    covering(subject).iter().map(keys::rules_about).collect()
}

/// Returns the subject, followed by all enclosing prefixes from longest to shortest if it is an address or
/// prefix.
fn covering(subject: &Subject) -> Vec<Subject> {
    let value = subject.value.as_str();
    let (address, length) = match subject.kind() {
        Kind::Ip => (value, None),
        Kind::Cidr => {
            value.split_once('/').map_or((value, None), |(address, length)| (address, length.parse().ok()))
        }
        _ => return vec![subject.clone()],
    };
    let Ok(address) = address.parse::<IpAddr>() else {
        return vec![subject.clone()];
    };
    let most: u8 = if address.is_ipv4() { 32 } else { 128 };
    let wider = (0..length.unwrap_or(most)).rev();
    let wider = wider.filter_map(|length| Subject::parse("cidr", &format!("{address}/{length}")));
    std::iter::once(subject.clone()).chain(wider).collect()
}

/// A state row that users can query by name.
pub(crate) enum RowName {
    /// The score of a subject in a scope, written `ip 10.0.0.5`.
    Subject(String, Subject),
    /// The owner and permissions of a key, written `key KID`.
    Key(Kid),
    /// The conduct score of a key's owner, written `conduct KID`.
    Conduct(Kid),
    /// The sequence numbers used in a producer's stream, written `stream KID/N`.
    Stream(Kid, u32),
    /// The validator set of an epoch, written `epoch N`.
    Epoch(Epoch),
    /// The execution parameters, written `parameters`.
    Parameters,
}

impl RowName {
    /// Parses a row name, or returns `None` if the name is invalid. Only a subject uses `tenant`, and a subject
    /// without a tenant means the joint score.
    pub(crate) fn parse(kind: &str, value: &str, tenant: Option<&str>) -> Option<Self> {
        let kid = || Digest::from_hex(value).map(Kid);
        match kind {
            "key" => kid().map(Self::Key),
            "conduct" => kid().map(Self::Conduct),
            "stream" => {
                let (kid, stream) = value.split_once('/')?;
                Some(Self::Stream(Kid(Digest::from_hex(kid)?), stream.parse().ok()?))
            }
            "epoch" => value.parse().ok().map(|number: u64| Self::Epoch(Epoch::new(number))),
            "parameters" => value.is_empty().then_some(Self::Parameters),
            _ => {
                let scope = tenant.unwrap_or(ALL_TENANTS);
                if scope.is_empty() || Text::<NAME_BYTES_MAX>::new(scope).is_none() {
                    return None;
                }
                Some(Self::Subject(scope.to_owned(), Subject::parse(kind, value)?))
            }
        }
    }

    /// Returns the state key of the row.
    pub(crate) fn key(&self) -> Vec<u8> {
        match self {
            Self::Subject(scope, subject) => keys::score(scope, subject),
            Self::Key(kid) => keys::by_kid(Space::Keys, kid),
            Self::Conduct(kid) => keys::by_kid(Space::Conduct, kid),
            Self::Stream(kid, stream) => keys::stream(kid, *stream),
            Self::Epoch(epoch) => keys::epoch(*epoch),
            Self::Parameters => keys::single(Space::Parameters),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_covered_by_itself_and_all_its_prefixes() {
        let names = |kind, value| {
            let all = covering(&Subject::parse(kind, value).unwrap());
            all.iter().map(|one| format!("{} {}", one.kind.as_str(), one.value.as_str())).collect::<Vec<_>>()
        };
        let address = names("ip", "10.0.0.5");
        assert_eq!(address.len(), 33);
        assert_eq!(address[..3], ["ip 10.0.0.5", "cidr 10.0.0.4/31", "cidr 10.0.0.4/30"]);
        assert_eq!(address.last().unwrap(), "cidr 0.0.0.0/0");
        assert_eq!(names("cidr", "10.0.0.0/31").len(), 32);
        assert_eq!(names("ip", "2001:db8::1").len(), 129);
        assert_eq!(names("host", "a.example"), ["host a.example"]);
    }
}
