//! The rows for the sources of gateways, and the rule that says whether a source works.

use cybermesh_proto::audit::Reachability;
use cybermesh_proto::message::DETAIL_BYTES_MAX;
use cybermesh_proto::wire::Text;
use cybermesh_proto::{Kid, numbered};
use serde_tuple::{Deserialize_tuple, Serialize_tuple};

use super::{Watch, row};

/// The owner of a key has at most 256 sources, because no quota limits reports.
pub const SOURCES_MAX: usize = 256;

/// A source with wrong timestamps still works for an hour after a timely event, because one host
/// among the many of a topic, or a shipper that delivers its backlog, causes them too.
const CLOCK_GRACE_MS: u64 = 3_600_000;

numbered! {
    /// A reason why a source's records cause no bans. A source reports the first that applies.
    SourceProblem {
        Input = 1 "input",
        NoPolicy = 2 "policy",
        Clock = 3 "clock",
        Format = 4 "format",
        Refusing = 5 "refusals",
        Stalled = 6 "delivery",
    }
}

impl SourceProblem {
    /// Says what is wrong, as the continuation of a source's name.
    #[must_use]
    pub const fn cause(self) -> &'static str {
        match self {
            Self::Input => "can't read its input",
            Self::NoPolicy => "has no policy that acts on its key",
            Self::Clock => "reads timestamps that are out of range",
            Self::Format => "doesn't recognize the format of its records",
            Self::Refusing => "has most of its records refused",
            Self::Stalled => "gets no outcome for its events",
        }
    }

    /// Returns the usual fix.
    #[must_use]
    pub const fn remedy(self) -> &'static str {
        match self {
            Self::Input => "correct the path, the topic or the permissions, or start the broker",
            Self::NoPolicy => {
                "take the step in the gateway's log line gateway_no_policy, or give the source bans = false"
            }
            Self::Clock => "correct the detector's clock, or the gateway's time zone",
            Self::Format => {
                "correct the detector's output, or the source's preset or unwrap setting"
            }
            Self::Refusing => "correct the sender or the source, and retry its dead letters",
            Self::Stalled => "register the missing reader, or raise the key's quota",
        }
    }
}

/// What has become of a source's records since its gateway started. The times are in ms by the
/// gateway's clock, or 0 for never.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize_tuple, Deserialize_tuple)]
pub struct Funnel {
    /// The records.
    pub read: u64,
    /// The records that were no findings.
    pub filtered: u64,
    /// The refused records and events.
    pub refused: u64,
    /// The findings that the source has dropped to catch up.
    pub dropped: u64,
    /// The events.
    pub events: u64,
    /// The time of the last record.
    pub last_read_ms: u64,
    /// The time of the last event that was applied in time. It survives a restart with the same
    /// settings.
    pub last_event_ms: u64,
    /// The time of the last refusal.
    pub last_refused_ms: u64,
}

/// A source of a gateway, with its newest report.
#[derive(Clone, PartialEq, Eq, Debug, Serialize_tuple, Deserialize_tuple)]
pub struct SourceRow {
    /// The source's path and silence.
    pub watch: Watch,
    /// The key that signed the report.
    pub kid: Kid,
    /// The time at which the key signed, in ms.
    pub signed_ms: u64,
    /// The block time, in ms.
    pub at_ms: u64,
    /// The counts, and the time of the last of each.
    pub funnel: Funnel,
    /// The age of the oldest unread record, in ms.
    pub unread_age_ms: u64,
    /// Whether that age exceeded the parameter `max_age_ms`.
    pub is_behind: bool,
    /// The fingerprint of the source's settings.
    pub settings: u64,
    /// The worst problem that the source knows of.
    pub problem: Option<SourceProblem>,
    /// The source's own words about that problem.
    pub detail: Text<DETAIL_BYTES_MAX>,
    /// Whether the source isn't meant to cause bans.
    pub is_passive: bool,
}

impl SourceRow {
    /// Returns `healthy`, `behind`, `degraded`, `failing`, `stale` or `unreachable`, or `None` for
    /// a retired source.
    #[must_use]
    pub fn state(&self) -> Option<&'static str> {
        match self.watch.reachability {
            Reachability::Absent => None,
            Reachability::Healthy if !self.works() => Some("failing"),
            Reachability::Healthy if self.problem.is_some() => Some("degraded"),
            Reachability::Healthy if self.is_behind => Some("behind"),
            reachability => Some(reachability.name()),
        }
    }

    /// Returns whether the next attack that the source reads can cause a ban. Once it has made an
    /// event with its current settings, no refused record changes the answer.
    #[must_use]
    pub fn works(&self) -> bool {
        let last_event_ms = self.funnel.last_event_ms;
        let survives = |problem| match problem {
            SourceProblem::Input | SourceProblem::NoPolicy => false,
            SourceProblem::Clock => self.signed_ms.saturating_sub(last_event_ms) <= CLOCK_GRACE_MS,
            // An outsider can send bad records, or very many.
            SourceProblem::Format | SourceProblem::Refusing | SourceProblem::Stalled => true,
        };
        self.watch.reachability == Reachability::Healthy
            && self
                .problem
                .is_none_or(|problem| last_event_ms > 0 && survives(problem))
    }
}

/// The number of an owner's sources, with which admission refuses a further one in a single read.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize_tuple, Deserialize_tuple)]
pub struct SourceCount {
    /// The number of rows, including those of retired sources.
    pub rows: u16,
}

row!(SourceRow, Sources, "source row");
row!(SourceCount, SourceCounts, "source count row");
