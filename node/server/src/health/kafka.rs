//! The node's view of Kafka. The reports of its bridge fill it, and `/v1/kafka` shows it.

use std::collections::BTreeMap;

use cybermesh_proto::Code;
use serde::Serialize;
use utoipa::ToSchema;

use super::checks::{self, Check, DOCTOR};

/// The progress in one partition.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, ToSchema)]
pub(crate) struct PartitionLag {
    pub(crate) topic: String,
    pub(crate) partition: u32,
    pub(crate) offset: u64,
    pub(crate) lag: Option<u64>,
}

/// The node's view of Kafka.
#[derive(Serialize, ToSchema)]
pub(crate) struct Kafka {
    /// Whether the node has a bridge.
    enabled: bool,
    /// Whether the bridge reports, or null without a bridge.
    bridge: Option<Liveness>,
    /// Whether the bridge reports that the brokers answer.
    reachable: bool,
    /// Whether this node's bridge writes the records.
    leads: bool,
    inbound: Vec<PartitionLag>,
    outbound: Vec<PartitionLag>,
    dead_letters: Vec<DeadLetters>,
    /// Whether the node has read the dead-letter topics to their ends.
    dead_letters_complete: bool,
}

/// The state of a bridge.
#[derive(Serialize, ToSchema)]
#[serde(rename_all = "lowercase")]
enum Liveness {
    Up,
    Down,
}

/// The dead letters with one code, and the command that retries them.
#[derive(Serialize, ToSchema)]
struct DeadLetters {
    code: &'static str,
    meaning: &'static str,
    count: u64,
    command: Option<String>,
}

/// The dead letters with one code.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct DeadLetterCount {
    pub(crate) count: u64,
    /// Whether `dlq retry --all` can retry any of them.
    pub(crate) can_retry: bool,
    /// Whether any of these retries is a redrive, which needs a key.
    pub(crate) needs_key: bool,
}

impl DeadLetterCount {
    fn command(self, code: Code) -> Option<String> {
        let key = if self.needs_key { " --key SERVICE_KEY_FILE" } else { "" };
        self.can_retry.then(|| format!("cybermesh dlq retry --all --code {}{key}", code.name()))
    }
}

/// The state of the bus.
#[derive(Clone, Debug, Default)]
pub(crate) struct KafkaStatus {
    pub(crate) enabled: bool,
    pub(crate) is_embedded: bool,
    /// Whether the bridge reports.
    pub(crate) is_up: bool,
    /// Whether the bridge reports that the brokers answer.
    pub(crate) is_reachable: bool,
    pub(crate) leads: bool,
    pub(crate) inbound: Vec<PartitionLag>,
    pub(crate) outbound: Vec<PartitionLag>,
    /// A code is a key only if this program knows it, so the writer of a dead letter cannot choose a command.
    pub(crate) dead_letters: BTreeMap<Code, DeadLetterCount>,
    /// Whether the node has read the dead-letter topics to their ends.
    pub(crate) dead_letters_complete: bool,
}

impl KafkaStatus {
    /// Returns the number of decided records that the bridge has not seen on Kafka.
    pub(super) fn lag(&self) -> Option<u64> {
        self.outbound.iter().filter_map(|partition| partition.lag).reduce(u64::saturating_add)
    }

    pub(super) fn check(&self) -> Option<Check> {
        if !self.enabled {
            return None;
        }
        if !self.is_up {
            let remedy = "read the log lines of the bridge; see docs/operating/runbooks.md#bridgedown";
            return Some(Check::warning("bus", "the bridge is down", remedy, DOCTOR));
        }
        if self.is_reachable {
            return Some(checks::broker(self.is_embedded));
        }
        let (seen, remedy) =
            ("Kafka does not answer, or refuses the node", "check kafka.brokers and the credentials");
        Some(Check::warning("bus", seen, remedy, DOCTOR))
    }

    pub(super) fn view(&self) -> Kafka {
        let mut inbound = self.inbound.clone();
        if !self.is_reachable {
            // The lag depends on the end of the log, which only a broker knows.
            inbound.iter_mut().for_each(|partition| partition.lag = None);
        }
        let dead_letters = self.dead_letters.iter().map(|(code, found)| DeadLetters {
            code: code.name(),
            meaning: code.meaning(),
            count: found.count,
            command: found.command(*code),
        });
        Kafka {
            enabled: self.enabled,
            bridge: self.enabled.then_some(if self.is_up { Liveness::Up } else { Liveness::Down }),
            reachable: self.is_up && self.is_reachable,
            leads: self.leads,
            inbound,
            outbound: self.outbound.clone(),
            dead_letters: dead_letters.collect(),
            dead_letters_complete: self.dead_letters_complete,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn console_knows_both_commands_that_retry() {
        let known = include_str!("../../../console/commands.js");
        for needs_key in [false, true] {
            let command = DeadLetterCount { count: 1, can_retry: true, needs_key }.command(Code::MempoolFull);
            let template = command.unwrap().replace(Code::MempoolFull.name(), "{code}");
            assert!(known.contains(&format!("  '{template}',\n")), "commands.js lacks {template}");
        }
    }

    #[test]
    fn inbound_lag_is_unknown_while_no_broker_answers() {
        let lag = |is_reachable| {
            let inbound =
                vec![PartitionLag { topic: "ai.policy.v1".into(), partition: 0, offset: 7, lag: Some(0) }];
            KafkaStatus { is_reachable, inbound, ..KafkaStatus::default() }.view().inbound[0].lag
        };
        assert_eq!((lag(true), lag(false)), (Some(0), None));
    }
}
