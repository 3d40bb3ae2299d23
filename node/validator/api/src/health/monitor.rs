//! The shared memory between the tasks that measure and the handlers that answer.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use cybermesh_api::pb;
use cybermesh_engine::{NodeState, Status};
use cybermesh_net::{PeerRole, PeerState};
use cybermesh_service::certificates::Loaded;
use cybermesh_service::time::now_ms;
use prometheus::proto::MetricFamily;
use serde::Serialize;
use utoipa::ToSchema;

use super::alerts::{QUOTA_CHECK, RETENTION_CHECK, SOURCES_CHECK};
use super::bridges::Bridges;
use super::checks::{self, Check, DEBUG_REPORT, Severity, merge};
use super::sample::Sample;
use super::tracker::{Current, HistoryRow, Tracker};
use crate::runtime::lock;

/// The figures count as unknown after 10 s without a sample.
const STALE_AFTER: Duration = Duration::from_secs(10);

/// The node's checks and figures.
#[derive(Serialize, ToSchema)]
pub struct Health {
    node: String,
    time_ms: u64,
    /// The worst state of all checks.
    state: Severity,
    checks: Vec<Check>,
    current: Current,
    #[serde(flatten)]
    newest: Newest,
}

/// The block times of the newest finding and the newest automatic ban that the node has found.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, ToSchema)]
pub struct Newest {
    /// The time of the finding, in ms.
    pub newest_finding_ms: Option<u64>,
    /// The time of the ban, in ms.
    pub newest_ban_ms: Option<u64>,
}

/// What the chain's rows say about the inputs and the agents, beyond their metrics.
#[derive(Clone, Debug, Default)]
pub struct Edges {
    /// The warnings that quote a source, or that no metric covers.
    pub checks: Vec<Check>,
    /// The names of the first silent sources.
    pub silent_sources: Option<String>,
    /// The principals with the role `bridge`.
    pub bridges: BTreeSet<String>,
    /// The newest results.
    pub newest: Newest,
}

impl Edges {
    fn name_in(&self, mut check: Check) -> Check {
        if let Some(names) = &self.silent_sources
            && check.name == SOURCES_CHECK
            && check.state != Severity::Ok
        {
            check.seen = format!("{}; silent: {names}", check.seen);
        }
        check
    }
}

/// The figures of each minute, oldest first. The last row is the running minute.
#[derive(Serialize, ToSchema)]
pub struct History {
    rows: Vec<HistoryRow>,
}

/// The keys that the warnings about the disk and about quotas name.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct BusiestKeys {
    /// The key that sends the most bytes.
    pub by_bytes: Option<String>,
    /// The keys or tenants whose quotas are nearly used up, fullest first.
    pub by_quota: Option<String>,
}

impl BusiestKeys {
    fn name_in(&self, mut check: Check) -> Check {
        let name = match check.name.as_str() {
            RETENTION_CHECK => &self.by_bytes,
            QUOTA_CHECK => &self.by_quota,
            _ => &None,
        };
        if let Some(name) = name
            && check.state != Severity::Ok
        {
            check.seen = format!("{}; the busiest is {name}", check.seen);
        }
        check
    }
}

/// The newest results of all measurements of one node. Clones share them.
#[derive(Clone)]
pub struct Monitor(Arc<Mutex<Measured>>);

struct Measured {
    name: String,
    directory: PathBuf,
    started: Instant,
    sampled: Instant,
    tracker: Tracker,
    home: Vec<Check>,
    busiest: BusiestKeys,
    edges: Edges,
    bridges: Bridges,
    /// The certificate of the API that expires first.
    certificate: Option<Loaded>,
}

impl Measured {
    fn uptime_ms(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX)
    }
}

impl Monitor {
    /// Creates a monitor without measurements for the node with this name and home.
    #[must_use]
    pub fn new(name: &str, directory: &Path) -> Self {
        Self(Arc::new(Mutex::new(Measured {
            name: name.to_owned(),
            // The commands must work in any working directory.
            directory: std::path::absolute(directory).unwrap_or_else(|_| directory.to_owned()),
            started: Instant::now(),
            sampled: Instant::now(),
            tracker: Tracker::default(),
            home: Vec::new(),
            busiest: BusiestKeys::default(),
            edges: Edges::default(),
            bridges: Bridges::default(),
            certificate: None,
        })))
    }

    /// Takes a new sample of the node's metrics.
    pub fn on_metrics(&self, families: &[MetricFamily]) {
        let mut measured = lock(&self.0);
        let sample = Sample::new(measured.uptime_ms(), families);
        measured.tracker.step(sample, now_ms());
        measured.sampled = Instant::now();
    }

    /// Replaces the checks of the node's home.
    pub fn on_home_checked(&self, results: Vec<Check>) {
        lock(&self.0).home = results;
    }

    /// Replaces the keys that the warnings name.
    pub fn on_keys_measured(&self, busiest: BusiestKeys) {
        lock(&self.0).busiest = busiest;
    }

    /// Replaces the facts about the inputs and the agents.
    pub fn on_edges_measured(&self, edges: Edges) {
        let mut measured = lock(&self.0);
        let now_ms = measured.uptime_ms();
        measured.bridges.expect(&edges.bridges, now_ms);
        measured.edges = edges;
    }

    /// Takes a bridge's report. `problem` is empty while the bridge reaches Kafka.
    pub(crate) fn on_bridge_report(&self, principal: &str, problem: &str) {
        let mut measured = lock(&self.0);
        let now_ms = measured.uptime_ms();
        measured.bridges.on_report(principal, problem, now_ms);
    }

    pub(crate) fn newest(&self) -> Newest {
        lock(&self.0).edges.newest
    }

    /// Makes the readiness depend on the API's certificate that expires first.
    pub fn watch_certificate(&self, certificate: Option<Loaded>) {
        lock(&self.0).certificate = certificate;
    }

    /// Returns the state that the node reports. A node with an expired certificate still votes, but
    /// no client can connect.
    #[must_use]
    pub fn readiness(&self, of_engine: NodeState) -> NodeState {
        match (of_engine, &lock(&self.0).certificate) {
            (
                NodeState::Ready,
                Some(Loaded {
                    file, expires_ms, ..
                }),
            ) if *expires_ms <= now_ms() => {
                NodeState::Waiting(format!("a certificate in {file} has expired"))
            }
            (state, _) => state,
        }
    }

    /// Returns the checks that need attention.
    pub(crate) fn troubles(&self, status: &Status, peers: Vec<PeerState>) -> Vec<pb::Trouble> {
        self.health(status, peers)
            .checks
            .into_iter()
            .filter_map(Check::into_trouble)
            .collect()
    }

    /// Returns the answer to `/v1/health`.
    pub fn health(&self, status: &Status, peers: Vec<PeerState>) -> Health {
        let status = Status {
            state: self.readiness(status.state.clone()),
            ..status.clone()
        };
        let measured = lock(&self.0);
        let mut results = vec![checks::node(&status)];

        // A peer without an address, such as an observer, has to dial this node. A removed
        // validator is not missed.
        let mut links: Vec<_> = peers
            .into_iter()
            .filter(|peer| peer.address.is_some() && peer.role != PeerRole::Removed)
            .map(checks::link)
            .collect();
        links.sort_by(|a, b| a.name.cmp(&b.name));
        results.extend(links);
        results.extend(measured.home.iter().cloned());
        let alerts = measured.tracker.checks.iter().cloned();
        results.extend(alerts.map(|check| measured.edges.name_in(measured.busiest.name_in(check))));
        results.extend(measured.edges.checks.iter().cloned());
        results.extend(measured.bridges.check(measured.uptime_ms()));

        let age = measured.sampled.elapsed();
        let current = if age < STALE_AFTER {
            measured.tracker.current
        } else {
            let seen = format!("the node last read its metrics {} s ago", age.as_secs());
            results.push(Check::warning(
                "metrics",
                seen,
                "check the disk and the load",
                DEBUG_REPORT,
            ));
            Current::default()
        };

        let results: Vec<_> = merge(results)
            .into_iter()
            .map(|check| check.at_home(&measured.directory))
            .collect();
        let state = results
            .iter()
            .map(|check| check.state)
            .fold(Severity::Ok, Severity::max);
        Health {
            node: measured.name.clone(),
            time_ms: now_ms(),
            state,
            checks: results,
            current,
            newest: measured.edges.newest,
        }
    }

    /// Returns the answer to `/v1/history`.
    pub fn history(&self) -> History {
        History {
            rows: lock(&self.0).tracker.history.clone().into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_warnings_about_retention_and_quotas_name_a_key() {
        let busiest = BusiestKeys {
            by_bytes: Some("ann".into()),
            by_quota: Some("bob".into()),
        };
        let warned = |name| busiest.name_in(Check::warning(name, "seen", "", "")).seen;
        assert_eq!(warned("retention"), "seen; the busiest is ann");
        assert_eq!(warned("quotas"), "seen; the busiest is bob");
        assert_eq!(warned("disk"), "seen");
        assert_eq!(
            busiest.name_in(Check::passed("quotas", "seen")).seen,
            "seen"
        );
    }
}
