//! Which rules bear on a subject: those about itself, and for an address or prefix those about everything it is a part of. The
//! node answers by it, and who asks checks by it.

use std::net::IpAddr;

use cybermesh_executor::rows::{Space, keys};
use cybermesh_executor::subject::{Kind, Subject};
use cybermesh_proto::{Digest, Epoch, Kid};

/// The ranges of keys in which these rules stand, those of the narrowest subject first.
pub(crate) fn matching_rules(subject: &Subject) -> Vec<(Vec<u8>, Vec<u8>)> {
    covering(subject).iter().map(rules_of).collect()
}

/// The range of all rules about exactly this subject: the automatic one, then the requested ones.
fn rules_of(subject: &Subject) -> (Vec<u8>, Vec<u8>) {
    let from = keys::rule(subject, None);
    let mut below = from.clone();
    if let Some(last) = below.last_mut() {
        *last = last.saturating_add(2);
    }
    (from, below)
}

/// The subject, and for an address or prefix everything it is a part of, the narrowest first.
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

/// A row that can be asked for by name.
pub(crate) enum RowName {
    /// `ip 10.0.0.5`: the score of a subject.
    Subject(Subject),
    /// `key KID`: who holds a key, and what it may do.
    Key(Kid),
    /// `conduct KID`: how its holder behaves.
    Conduct(Kid),
    /// `stream KID/N`: how far a stream of events has come.
    Stream(Kid, u32),
    /// `epoch N`: its validators.
    Epoch(Epoch),
    /// `parameters`: numbers of the effects.
    Parameters,
}

impl RowName {
    /// The row of a name, if it is one.
    pub(crate) fn parse(kind: &str, value: &str) -> Option<Self> {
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
            _ => Subject::parse(kind, value).map(Self::Subject),
        }
    }

    /// Its key.
    pub(crate) fn key(&self) -> Vec<u8> {
        match self {
            Self::Subject(subject) => keys::subject(subject),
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
