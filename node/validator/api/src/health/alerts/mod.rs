//! Defines the alerts, and evaluates them on the node's own metrics.
//!
//! `make bless` writes the same alerts into `deploy/prometheus/rules.yml`, and a test keeps that
//! file current. Related alerts share the name of a check, so the answer shows only the worst of
//! them.

mod condition;

use std::collections::BTreeMap;

use self::condition::Condition;
use super::checks::{Check, Concern, DEBUG_REPORT, FREE_SPACE, SETTINGS, STATUS, Severity};
use super::sample::{
    CHAIN_AHEAD, DOUBTED_KEYS, ENDING_READERS, FAILING_AGENTS, GLOBAL_KILL_SWITCHES, HELD_BACK,
    KILL_SWITCHES, OLDEST_WAITING, QUOTA_USED, QUOTA_WARNING_PERCENT, SILENT_AGENTS,
    SILENT_SOURCES, SOURCES_BEHIND, Samples,
};

struct Alert {
    /// The name in `rules.yml`, which is also the heading of the runbook.
    name: &'static str,
    check: &'static str,
    condition: Condition,
    /// The alert fires once the condition has been met for this time.
    for_s: u64,
    severity: Severity,
    /// The texts without and with the condition, in which `{}` stands for the condition's number.
    seen: [&'static str; 2],
    remedy: &'static str,
    command: &'static str,
}

/// The checks whose warnings name a key or a source. No metric does, so the monitor adds the name.
pub(crate) const RETENTION_CHECK: &str = "retention";
pub(crate) const QUOTA_CHECK: &str = "quotas";
pub(crate) const SOURCES_CHECK: &str = "sources";

/// The cluster cannot block while one of these alerts fires on more than f nodes.
const STOP_BLOCKING: [&str; 8] = [
    "NothingDecided",
    "ChainAhead",
    "DiskFull",
    "DiskLow",
    "AuditLogFailing",
    "NoSourceWorks",
    "NoAgentEnforces",
    "AllBlocksSuspended",
];

const ALERTS: &[Alert] = &[
    Alert {
        name: "NothingDecided",
        check: "node",
        // An idle cluster decides a block every 10 s, or a little later if a leader is down.
        condition: Condition::Stalled,
        for_s: 30,
        severity: Severity::Failed,
        seen: [
            "height {} is certified",
            "no block was decided for more than a minute",
        ],
        remedy: "check the other nodes",
        command: STATUS,
    },
    Alert {
        name: "ChainAhead",
        check: "chain time",
        // By default, an event counts as late after 5 minutes.
        condition: Condition::Above(CHAIN_AHEAD, 300.0),
        for_s: 0,
        severity: Severity::Failed,
        seen: [
            "the chain's time is not ahead of this clock",
            "the chain's time is {} s ahead of this clock, so new attacks count as old and are not blocked",
        ],
        remedy: "correct the clocks, and then wait that long or recover the chain",
        command: STATUS,
    },
    Alert {
        name: "NodeAlarm",
        check: "alarms",
        condition: Condition::Increase("cybermesh_engine_alarms_total", 0.0),
        for_s: 0,
        severity: Severity::Failed,
        seen: [
            "no alarm in five minutes",
            "the node raised an alarm; count in five minutes: {}",
        ],
        remedy: "read the log line with event=alarm",
        command: DEBUG_REPORT,
    },
    Alert {
        name: "ResultContradicted",
        check: "results",
        condition: Condition::Above("cybermesh_engine_contradicted_height", 0.0),
        for_s: 0,
        severity: Severity::Failed,
        seen: [
            "no result is contradicted",
            "other validators contradict the node's result at height {}",
        ],
        remedy: "compare the builds; a node with a wrong build needs the right one and `cybermesh node rollback`",
        command: STATUS,
    },
    Alert {
        name: "ValidatorAbstains",
        check: "results",
        condition: Condition::Above("cybermesh_engine_abstaining_height", 0.0),
        for_s: 0,
        severity: Severity::Failed,
        seen: [
            "the node attests its results",
            "the node has attested another result, and abstains from height {} on",
        ],
        remedy: "if no certificate follows, stop the node, check its build, and run `cybermesh node rollback`",
        command: STATUS,
    },
    Alert {
        name: "UpgradeNeeded",
        check: "version",
        condition: Condition::AtLeast("cybermesh_engine_upgrade_needed", 1.0),
        for_s: 0,
        severity: Severity::Failed,
        seen: [
            "the binary supports the active protocol version",
            "upgrade needed: the chain is too new for the binary",
        ],
        remedy: "install a newer release, and restart the node",
        command: STATUS,
    },
    Alert {
        name: "ValidatorMisbehaves",
        check: "validators",
        condition: Condition::Increase("cybermesh_engine_misbehaved_total", 0.0),
        for_s: 0,
        severity: Severity::Failed,
        seen: [
            "no protocol violation in five minutes",
            "a validator violated the protocol; count in five minutes: {}",
        ],
        remedy: "stop the validator that the log line with event=misbehaved names",
        command: "cybermesh status --validators",
    },
    Alert {
        name: "SlowDisk",
        check: "disk speed",
        condition: Condition::SlowSync(0.1),
        for_s: 120,
        severity: Severity::Warning,
        seen: [
            "a sync takes {} ms (p99)",
            "the node waits {} ms (p99) for its disk before it may vote",
        ],
        remedy: "move data/ to a dedicated or faster disk",
        command: DEBUG_REPORT,
    },
    Alert {
        name: "DiskFillsSoon",
        check: "disk",
        condition: Condition::FillsSoon,
        for_s: 3600,
        severity: Severity::Warning,
        seen: [
            "the trend leaves {} MiB free in three days",
            "the node will use up its disk within three days",
        ],
        remedy: "delete other files, enlarge the disk, or lower storage.max_gib",
        command: FREE_SPACE,
    },
    Alert {
        name: "DiskFull",
        check: "disk",
        condition: Condition::AtLeast("cybermesh_disk_state", 2.0),
        for_s: 0,
        severity: Severity::Failed,
        seen: [
            "the disk is not full",
            "the node neither votes nor writes, because its disk is full",
        ],
        remedy: "delete other files, or enlarge the disk",
        command: FREE_SPACE,
    },
    Alert {
        name: "DiskLow",
        check: "disk",
        condition: Condition::AtLeast("cybermesh_disk_state", 1.0),
        for_s: 0,
        severity: Severity::Failed,
        seen: [
            "the free space exceeds the reserve",
            "the node refuses events, because its disk is nearly full",
        ],
        remedy: "delete other files, or enlarge the disk",
        command: FREE_SPACE,
    },
    Alert {
        name: "StoresAboveLimit",
        check: "store size",
        condition: Condition::AboveSizeLimit,
        for_s: 900,
        severity: Severity::Warning,
        seen: [
            "the stores have {} MiB",
            "the stores have {} MiB, which exceeds storage.max_gib",
        ],
        remedy: "resolve RecordsUnwritten, or raise storage.max_gib",
        command: SETTINGS,
    },
    Alert {
        name: "RetentionShort",
        check: RETENTION_CHECK,
        // The rate is that of 10 minutes, so a short burst ends before the alert fires.
        condition: Condition::RetentionShort,
        for_s: 900,
        severity: Severity::Warning,
        seen: [
            "the disk holds {} h of events",
            "at the present rate the disk holds {} h of events, less than storage.keep_events",
        ],
        remedy: "lower the busiest key's quota, enlarge the disk, or lower storage.keep_events",
        command: "cybermesh gateway list --quotas",
    },
    Alert {
        name: "AuditLogFailing",
        check: "audit log",
        condition: Condition::AtLeast("cybermesh_audit_log_failing", 1.0),
        for_s: 0,
        severity: Severity::Failed,
        seen: [
            "the audit log is written",
            "the node answers no request, because it cannot write its audit log",
        ],
        remedy: "free or repair the disk before a restart",
        command: "ls -ld {home}/data/audit",
    },
    Alert {
        name: "StoreDamaged",
        check: "stores",
        condition: Condition::AtLeast("cybermesh_store_damaged", 1.0),
        for_s: 0,
        severity: Severity::Failed,
        seen: ["no damage was found", "the node found damage in a store"],
        remedy: "check the disk, and stop no other node",
        command: DEBUG_REPORT,
    },
    Alert {
        name: "JoinStuck",
        check: "join",
        condition: Condition::AtLeast("cybermesh_join_active", 1.0),
        for_s: 600,
        severity: Severity::Failed,
        seen: [
            "the node needs no snapshot",
            "the node is fetching a snapshot",
        ],
        remedy: "read the field `join` of /readyz, and check the peers",
        command: DEBUG_REPORT,
    },
    Alert {
        name: "EventsWaiting",
        check: "waiting events",
        condition: Condition::Above(OLDEST_WAITING, 60.0),
        for_s: 60,
        severity: Severity::Warning,
        seen: [
            "the oldest event has waited {} s",
            "an admitted event has waited {} s for its outcome",
        ],
        remedy: "check the load and the other nodes",
        command: STATUS,
    },
    Alert {
        name: "RulesLeftOut",
        check: "rules",
        condition: Condition::Increase("cybermesh_engine_rules_left_out_total", 0.0),
        for_s: 0,
        severity: Severity::Warning,
        seen: [
            "every automatic rule had room",
            "a scope has reached rules_max, so new attackers are not blocked; rules left out in five minutes: {}",
        ],
        remedy: "find the scope in the entry rules_left_out, and the producer that fills it",
        command: "cybermesh audit list",
    },
    Alert {
        name: "SubjectsForgotten",
        check: "subjects",
        condition: Condition::Increase("cybermesh_engine_scores_evicted_early_total", 0.0),
        for_s: 0,
        severity: Severity::Warning,
        seen: [
            "every tenant has room for the subjects of the last hour",
            "a tenant has reached scores_max or score_bytes_max, so it forgets attackers within an hour; subjects lost in five minutes: {}",
        ],
        remedy: "find the producer that floods the tenant, and give it a quota, or raise these limits",
        command: "cybermesh event top producers --since 1h",
    },
    Alert {
        name: "RulesHeldBack",
        check: "rules",
        condition: Condition::Above(HELD_BACK, 0.0),
        for_s: 0,
        severity: Severity::Warning,
        seen: [
            "no limit holds an automatic rule back",
            "automatic rules were too wide or beyond max_blocks, and block nothing until they are approved; rules: {}",
        ],
        remedy: "approve or reject the pending rules, and check the producer behind them",
        command: "cybermesh rule list --pending",
    },
    Alert {
        name: "EventsMissing",
        check: "streams",
        condition: Condition::Increase("cybermesh_engine_stream_gaps_total", 0.0),
        for_s: 0,
        severity: Severity::Warning,
        seen: [
            "no new gap in a producer's numbers",
            "signed events have not arrived, although later ones have; gaps in five minutes: {}",
        ],
        remedy: "find the key and the stream in the entry gap, and list the holes with `cybermesh proof show stream`",
        command: "cybermesh audit list",
    },
    Alert {
        name: "DetectorDoubted",
        check: "rules",
        condition: Condition::Above(DOUBTED_KEYS, 0.0),
        for_s: 0,
        severity: Severity::Warning,
        seen: [
            "no detector is in doubt",
            "over a third of a key's rules were refuted, so the built-in policies only propose for it; keys: {}",
        ],
        remedy: "repair the detector, and approve its true pending rules meanwhile",
        command: "cybermesh gateway list",
    },
    Alert {
        name: "QuotaNearlyUsed",
        check: QUOTA_CHECK,
        condition: Condition::AtLeast(QUOTA_USED, QUOTA_WARNING_PERCENT as f64),
        for_s: 60,
        severity: Severity::Warning,
        seen: [
            "the highest usage of a quota is {} %",
            "a producer or tenant uses {} % of its quota",
        ],
        remedy: "slow the producer down, or raise its quota",
        command: "cybermesh gateway list --quotas",
    },
    Alert {
        name: "NoAgentEnforces",
        check: "agents",
        condition: Condition::NoEnforcingAgent,
        for_s: 0,
        severity: Severity::Failed,
        seen: [
            "no agent is silent",
            "every agent is silent, paused or failing, so no host is known to enforce new rules; agents: {}",
        ],
        remedy: "check the agents' way to the nodes and the certificates; after a recovery, give them new tickets",
        command: "cybermesh agent list",
    },
    Alert {
        name: "AgentsSilent",
        check: "agents",
        condition: Condition::Above(SILENT_AGENTS, 0.0),
        for_s: 0,
        severity: Severity::Warning,
        seen: [
            "no agent is silent",
            "agents are stale or unreachable, and may lack new rules; agents: {}",
        ],
        remedy: "start the agent on each silent host, or remove it",
        command: "cybermesh agent list",
    },
    Alert {
        name: "AgentsFailing",
        check: "enforcement",
        condition: Condition::Above(FAILING_AGENTS, 0.0),
        for_s: 0,
        severity: Severity::Warning,
        seen: [
            "no agent reports a failure",
            "agents are paused, or cannot enforce some rules; agents: {}",
        ],
        remedy: "repair the output that each agent names, or end its pause",
        command: "cybermesh agent list",
    },
    Alert {
        name: "AllBlocksSuspended",
        check: "kill switch",
        condition: Condition::Above(GLOBAL_KILL_SWITCHES, 0.0),
        for_s: 0,
        severity: Severity::Failed,
        seen: [
            "no kill switch is on",
            "the kill switch is on for all tenants, so no automatic rule is enforced",
        ],
        remedy: "when its cause is fixed, end it with `cybermesh rule resume --scope SCOPE`",
        command: "cybermesh rule list",
    },
    Alert {
        name: "BlocksSuspended",
        check: "kill switch",
        condition: Condition::Above(KILL_SWITCHES, 0.0),
        for_s: 0,
        severity: Severity::Warning,
        seen: [
            "no kill switch is on",
            "a kill switch suspends automatic rules; scopes: {}",
        ],
        remedy: "when its cause is fixed, end it with `cybermesh rule resume --scope SCOPE`",
        command: "cybermesh rule list",
    },
    Alert {
        name: "NoSourceWorks",
        check: SOURCES_CHECK,
        condition: Condition::NoWorkingSource,
        for_s: 0,
        severity: Severity::Failed,
        seen: [
            "no source is silent",
            "every source that should cause bans is silent or failing, so attacks go unseen; sources: {}",
        ],
        remedy: "fix the problem that each source reports, start a silent gateway, or forget a retired source",
        command: "cybermesh gateway list",
    },
    Alert {
        name: "SourcesSilent",
        check: SOURCES_CHECK,
        condition: Condition::Above(SILENT_SOURCES, 0.0),
        for_s: 0,
        severity: Severity::Warning,
        seen: [
            "no source is silent",
            "sources are stale or unreachable, so attacks go unseen; sources: {}",
        ],
        remedy: "start the gateway, check its way to the nodes, or forget the source",
        command: "cybermesh gateway list",
    },
    Alert {
        name: "SourcesBehind",
        check: "source lag",
        condition: Condition::Above(SOURCES_BEHIND, 0.0),
        for_s: 0,
        severity: Severity::Warning,
        seen: [
            "no source is behind",
            "sources are behind, so their findings come late; sources: {}",
        ],
        remedy: "raise a full quota, or quieten the detector",
        command: "cybermesh gateway list",
    },
    Alert {
        name: "ReaderKeysEnding",
        check: "readers",
        condition: Condition::Above(ENDING_READERS, 0.0),
        for_s: 0,
        severity: Severity::Warning,
        seen: [
            "no reader runs out of keys",
            "readers have at most one period left; readers: {}",
        ],
        remedy: "add periods to the reader's key file, and register them",
        command: "cybermesh key extend --help",
    },
    Alert {
        name: "EventsDropped",
        check: "event history",
        condition: Condition::EventsHalved,
        for_s: 0,
        severity: Severity::Warning,
        seen: [
            "the event history covers {} h",
            "the node has lost its older events; the event history covers {} h",
        ],
        remedy: "pause the maintenance of other nodes",
        command: SETTINGS,
    },
];

/// The time since which each alert's condition has been met without a break.
#[derive(Default)]
pub(crate) struct Alerts(BTreeMap<&'static str, u64>);

impl Alerts {
    /// Evaluates all alerts after a new sample.
    pub(crate) fn step(&mut self, samples: &Samples) -> Vec<Check> {
        ALERTS
            .iter()
            .filter_map(|alert| self.evaluate(alert, samples))
            .collect()
    }

    fn evaluate(&mut self, alert: &Alert, samples: &Samples) -> Option<Check> {
        let began_ms = self.0.remove(alert.name);
        let (is_met, number) = alert.condition.evaluate(samples)?;
        let [quiet, met] = alert.seen;
        let seen = (if is_met { met } else { quiet }).replace("{}", &format!("{number:.0}"));
        if !is_met {
            return Some(Check::passed(alert.check, seen));
        }

        let now_ms = samples.newest.at_ms;
        let began_ms = began_ms.unwrap_or(now_ms);
        self.0.insert(alert.name, began_ms);
        if now_ms.saturating_sub(began_ms) < alert.for_s * 1000 {
            return Some(Check::passed(alert.check, seen));
        }

        let remedy = format!(
            "{}; see docs/operating/runbooks.md#{}",
            alert.remedy,
            alert.name.to_lowercase()
        );
        let concern = if STOP_BLOCKING.contains(&alert.name) {
            Concern::Protection
        } else {
            Concern::Operation
        };
        Some(Check {
            state: alert.severity,
            concern,
            ..Check::warning(alert.check, seen, &remedy, alert.command)
        })
    }
}

#[cfg(test)]
mod tests;
