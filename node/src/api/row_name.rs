//! Rows of the state by the names that people give them.

use cybermesh_executor::rows::{Space, keys};
use cybermesh_executor::subject::Subject;
use cybermesh_proto::{Digest, Epoch, Kid};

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
