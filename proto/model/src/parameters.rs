//! The execution parameters that administrators can change, with their defaults and bounds. See
//! `docs/spec/effects.md`, section 9.

use cybermesh_proto::genesis::Role;
use serde_tuple::{Deserialize_tuple, Serialize_tuple};

use crate::condition::Condition;
use crate::policy::{Per, Quota, Rate};
use crate::rows::{GROUPS_KEPT, STREAMS_MAX, Stream, StreamLimits, Usage, row};

const HOUR_MS: u64 = 3_600_000;
/// A host key may send 1 MiB a minute, which is some 2,000 findings.
pub const HOST_RATE: Rate = Rate {
    amount: 1 << 20,
    period_ms: 60_000,
};

macro_rules! parameters {
    ($($(#[$doc:meta])+ $name:ident: $default:literal in $min:literal..=$max:literal,)+) => {
        /// The current values of the parameters.
        #[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize_tuple, Deserialize_tuple)]
        pub struct Parameters { $($(#[$doc])+ pub $name: u64,)+ }

        impl Default for Parameters {
            fn default() -> Self {
                Self { $($name: $default,)+ }
            }
        }

        impl Parameters {
            /// The name, default, minimum and maximum of each parameter.
            pub const TABLE: &'static [(&'static str, u64, u64, u64)] =
                &[$((stringify!($name), $default, $min, $max),)+];

            /// Sets a parameter. Returns `false` if the name is unknown or the value is out of
            /// bounds.
            #[must_use]
            pub fn set(&mut self, name: &str, value: u64) -> bool {
                match name {
                    $(stringify!($name) if ($min..=$max).contains(&value) => { self.$name = value; true })+
                    _ => false,
                }
            }

            /// Names and values, in the order of the table.
            #[must_use]
            pub fn list(&self) -> Vec<(&'static str, u64)> {
                vec![$((stringify!($name), self.$name),)+]
            }
        }
    };
}

parameters! {
    /// Weight of severity 0, unknown.
    severity_0: 500 in 0..=10_000,
    /// Weight of severity 1, informational.
    severity_1: 100 in 0..=10_000,
    /// Weight of severity 2, low.
    severity_2: 500 in 0..=10_000,
    /// Weight of severity 3, medium.
    severity_3: 2_000 in 0..=10_000,
    /// Weight of severity 4, high.
    severity_4: 5_000 in 0..=10_000,
    /// Weight of severity 5, critical.
    severity_5: 9_000 in 0..=10_000,
    /// Weight of severity 6, fatal.
    severity_6: 10_000 in 0..=10_000,
    /// Weight of severity 99, other.
    severity_99: 500 in 0..=10_000,
    /// The half-life of a finding's weight.
    half_life_ms: 86_400_000 in 60_000..=31_536_000_000,
    /// The minimum weight at which a producer counts in `subject.producers`.
    weight_floor: 500 in 1..=10_000,
    /// The maximum lifetime of a requested rule.
    requested_ttl_max_ms: 2_592_000_000 in 60_000..=31_536_000_000,
    /// Priority of automatic rules.
    automatic_priority: 100 in 0..=1_000,
    /// The age after which an event is late and a hole in a stream is reported.
    max_age_ms: 300_000 in 1_000..=31_536_000_000,
    /// The maximum time by which an event may be dated ahead of its block.
    ahead_ms: 300_000 in 60_000..=3_600_000,
    /// The time for which a skipped sequence number stays open at least.
    gap_ms: 600_000 in 60_000..=3_600_000,
    /// The number of bitmaps above a stream's lowest one from which a new bitmap closes the oldest
    /// holes.
    chunks_max: 4_096 in 1..=65_536,
    /// The number of heights for which a validator does not lead after an offense.
    quarantine_heights: 10_000 in 100..=10_000_000,
    /// The number of subjects of one tenant above which its oldest rows are deleted.
    scores_max: 1_000_000 in 1..=100_000_000,
    /// The bytes of one tenant's subjects, as keys and encoded rows, above which its oldest rows
    /// are deleted.
    score_bytes_max: 300_000_000 in 100..=1_000_000_000_000,
    /// The maximum number of automatic rules of one tenant, and apart from them of its requested
    /// rules.
    rules_max: 100_000 in 1..=100_000,
    /// The number of a tenant's redriven sequence numbers from which the tenant can redrive no
    /// further ones.
    redrives_max: 100_000 in 1..=100_000_000,
    /// The shortest time between two acknowledgements of one agent.
    agent_ack_min_ms: 60_000 in 100..=3_600_000,
    /// The time after which an agent acknowledges although nothing has changed.
    agent_ack_quiet_ms: 600_000 in 1_000..=86_400_000,
    /// The number of operators that a rule for `*`, or for a prefix shorter than /16 (IPv6: /48),
    /// needs.
    approvals: 1 in 1..=2,
    /// The default quota of each key, in bytes an hour. A policy's `bytes` limit for producers
    /// replaces it.
    key_bytes_per_hour: 4_294_967_296 in 65_536..=1_125_899_906_842_624,
}

impl Parameters {
    /// Returns the quota of a key whose bytes no policy limits. A host key has no other.
    #[must_use]
    pub fn default_quota(&self, role: Role) -> Quota {
        let of_producer = Rate {
            amount: self.key_bytes_per_hour,
            period_ms: HOUR_MS,
        };
        Quota {
            condition: Condition::default(),
            per: Per::Producer,
            events: None,
            bytes: Some(if role == Role::Host {
                HOST_RATE
            } else {
                of_producer
            }),
            priority: None,
        }
    }

    /// Returns the default quota that a row of usage counts. The meter's rate tells the key's role.
    #[must_use]
    pub fn default_quota_of(&self, usage: &Usage) -> Quota {
        let is_host = usage.bytes.is_some_and(|meter| meter.rate == HOST_RATE);
        self.default_quota(if is_host { Role::Host } else { Role::Producer })
    }

    /// Returns the limits of the streams of a key with this role.
    #[must_use]
    pub fn stream_limits(&self, role: Role) -> StreamLimits {
        match role {
            Role::Host => StreamLimits {
                chunks: StreamLimits::HOST.chunks.min(self.chunks_max),
                ..StreamLimits::HOST
            },
            _ => StreamLimits {
                streams: STREAMS_MAX,
                groups: GROUPS_KEPT,
                chunks: self.chunks_max,
            },
        }
    }

    /// Returns the quiet period of agents, which is never shorter than the time between two
    /// acknowledgements.
    #[must_use]
    pub fn quiet_ms(&self) -> u64 {
        self.agent_ack_quiet_ms.max(self.agent_ack_min_ms)
    }

    /// Returns the time from which the oldest holes of a stream with several bitmaps may be closed.
    #[must_use]
    pub const fn closable_ms(&self, stream: &Stream) -> u64 {
        stream.passed_ms.saturating_add(self.gap_ms)
    }

    /// Returns the time for which a full window refuses the numbers of chunks without a bitmap.
    ///
    /// Full bitmaps do not count, because decided events have paid for them.
    #[must_use]
    pub fn window_wait_ms(
        &self,
        stream: &Stream,
        limits: StreamLimits,
        now_ms: u64,
    ) -> Option<u64> {
        let wait_ms = self.closable_ms(stream).saturating_sub(now_ms);
        (stream.chunks.saturating_sub(stream.full) > limits.chunks && wait_ms > 0)
            .then_some(wait_ms)
    }

    /// The weight of an event's severity.
    #[must_use]
    pub const fn severity(&self, severity_id: u32) -> u64 {
        match severity_id {
            0 => self.severity_0,
            1 => self.severity_1,
            2 => self.severity_2,
            3 => self.severity_3,
            4 => self.severity_4,
            5 => self.severity_5,
            6 => self.severity_6,
            _ => self.severity_99,
        }
    }
}

row!(Parameters, Parameters, "parameters row");
