//! One round of the auditor: learn the epochs from all nodes, append the new decisions, compare
//! each node with the log, and ask the witnesses.
//!
//! A false or missing reply is the failure of one node, and the round goes on with the others. Only
//! certificates stop the directory. Certificates of retired keys raise an alarm instead, because a
//! thief of such keys could stop it for good.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::{Duration, Instant};

use cybermesh_client::{AGE_MS_MAX, Cluster, behind};
use cybermesh_keys::Fast;
use cybermesh_proto::consensus::{Decision, faults};
use cybermesh_proto::merkle::Tiled as _;
use cybermesh_proto::wire::encode_canonical;
use cybermesh_proto::{Code, Refusal};
use cybermesh_service::{Exit, Failure};
use cybermesh_verify::replies::mismatch;
use cybermesh_verify::{Branch, EpochMemory, Fork};
use futures::future::join_all;

use crate::directory::{
    AuditorDirectory, FORK, PUBLIC, REFUSED, RETIRED_FORK, State, check_not_stopped, keep_first,
};
use crate::history::Tip;
use crate::node::Node;
use crate::note::Note;
use crate::policy::WitnessPolicy;
use crate::records::{Entry, Extent};
use crate::tiles::Tiles;
use crate::witness::{WitnessError, cosign};

/// One commit covers at most 1,000 heights, which is one message of a node's stream.
const PAGE_HEIGHTS: u64 = 1000;
/// The records in memory end with the height that reaches 1,000 of them.
const RUN_RECORDS: u64 = 1000;

/// The choices for a round.
#[derive(Default)]
pub struct Options {
    /// Whether the directory keeps records from now on. A directory that has records always goes on
    /// with them.
    pub records: bool,
    /// Whether the client may read only some records.
    pub part: bool,
    /// The number that ends the origin of a new key.
    pub origin_suffix: Option<u16>,
    /// Whether an empty directory begins at the newest height.
    pub late: bool,
    /// The witnesses to ask.
    pub witnesses: Option<WitnessPolicy>,
    /// Epoch ends from a trusted source.
    pub memory: Option<EpochMemory>,
}

/// The result of a round after which the directory can go on.
#[derive(Debug)]
pub struct Report {
    /// The newest decision, unless the directory is still empty.
    pub top: Option<Decision>,
    /// The first height in the log.
    pub first: u64,
    /// The name of the log.
    pub origin: String,
    /// The key that witnesses and policies need.
    pub verifier_key: String,
    /// In a directory with records: how many the round has kept, and how many the new heights have.
    pub records: Option<(u64, u64)>,
    /// The witnesses that have cosigned, if they make a quorum.
    pub cosigned: Vec<String>,
    /// The failures of single nodes and witnesses, without the alarm.
    pub problems: BTreeSet<String>,
    /// The reason why the round is no success.
    pub alarm: Option<Failure>,
}

/// Runs one round on a directory. `progress` gets the reached height and the target. The call
/// blocks its thread while it writes files and asks witnesses. An error means a stopped directory
/// or a local fault, and never a node's unverified report.
pub async fn follow(
    path: &Path,
    cluster: &Cluster,
    options: &Options,
    progress: impl Fn(u64, u64),
) -> Result<Report, Failure> {
    let mut known = options
        .memory
        .clone()
        .unwrap_or_else(|| EpochMemory::new(cluster.chain));
    let mut directory = AuditorDirectory::open(path, &mut known, options.origin_suffix)?;
    if options
        .witnesses
        .as_ref()
        .is_some_and(|policy| policy.log != directory.key.verifier)
    {
        let what = format!(
            "the witness policy names another log than that in {}",
            path.display()
        );
        let remedy = format!(
            "name the enrolled directory, or write `log {}` into the policy",
            directory.key.verifier
        );
        return Err(Failure::usage(what, remedy));
    }
    if let Some(state) = directory
        .state
        .take_if(|state| options.records && state.records.is_none())
    {
        directory.save(State {
            records: Some(Extent::EMPTY),
            ..state
        })?;
    }

    // The auditor doesn't fail over as other clients do. It asks every node, and verifies each by
    // that node's own epochs, because a contradiction between them is what it is looking for.
    let mut nodes = Vec::new();
    let mut failures = Vec::new();
    for result in join_all(
        cluster
            .nodes()
            .iter()
            .map(|node| Node::connect(cluster, node, &directory)),
    )
    .await
    {
        match result {
            Ok(node) => nodes.push(node),
            Err(failure) => failures.push(failure),
        }
    }
    nodes.sort_by_key(|(_, newest)| Reverse(newest.decision.height));

    let newest_ms = nodes
        .first()
        .map_or(0, |(_, newest)| newest.decision.time_us.ms());
    let mut stale = Vec::new();
    for (node, newest) in &nodes {
        let lag_ms = newest_ms.saturating_sub(newest.decision.time_us.ms());
        if lag_ms > AGE_MS_MAX {
            stale.push(behind(&node.name, lag_ms));
        }
    }

    let start = directory.height();
    let by_speed = nodes
        .iter()
        .map(|(node, _)| (node, Duration::ZERO))
        .collect();
    let mut round = AuditRound {
        directory,
        known,
        options,
        by_speed,
        faults: faults(cluster.nodes().len()),
        failures,
        refused: None,
        kept: 0,
        made: 0,
    };

    let current = round.learn_epochs(&nodes)?;
    let target = current.first().map_or(0, |(_, newest)| *newest);
    // A node that lacks early heights gets another turn after a lower node has supplied them.
    let mut before = None;
    while before.replace(round.directory.height()) != Some(round.directory.height()) {
        for &(node, newest) in &current {
            while newest > round.directory.height() && round.append_page(node, newest).await? {
                progress(round.directory.height(), target);
            }
        }
    }

    let mut alarm = round.compare(&nodes).await?;
    // This file stops the directory, so the comparison first gets its chance to keep the evidence
    // of a fork.
    if let Some(evidence) = &round.refused {
        keep_first(&path.join(REFUSED), evidence)?;
    }
    check_not_stopped(path)?;

    // A liar can show a newer height and then withhold it, so growth up to any node's height is a
    // success.
    let height = round.directory.height();
    let has_caught_up = height > start && current.iter().any(|(_, newest)| *newest == height);
    let are_down = nodes.is_empty()
        && round
            .failures
            .iter()
            .all(|failure| failure.exit == Exit::Unhealthy);
    if are_down && cluster.nodes().len() > 1 {
        alarm = Some(Failure::unhealthy(
            "no node is available",
            "check the cluster, and the network to it",
        ));
    } else if current.is_empty() || (height < target && !has_caught_up) {
        alarm = alarm.or_else(|| Some(take_gravest(&mut round.failures, height)));
    }
    round.failures.extend(stale);
    round.finish(target, alarm)
}

struct AuditRound<'a> {
    directory: AuditorDirectory,
    known: EpochMemory,
    options: &'a Options,
    /// Each node with the time that its last run of records took. A failure counts as the longest
    /// time.
    by_speed: Vec<(&'a Node, Duration)>,
    /// The number of listed nodes that may lie.
    faults: usize,
    failures: Vec<Failure>,
    /// The first certified decisions that do not continue the log.
    refused: Option<Vec<u8>>,
    /// The number of records that the round has committed.
    kept: u64,
    /// The number of records at the heights that the round has committed.
    made: u64,
}

impl<'a> AuditRound<'a> {
    /// Learns the epoch ends of all nodes before any append, so that one node with retired keys
    /// cannot capture a new directory. Returns the nodes with current keys, and their heights.
    fn learn_epochs(
        &mut self,
        nodes: &'a [(Node, Branch)],
    ) -> Result<Vec<(&'a Node, u64)>, Failure> {
        let mut current: Vec<_> = nodes
            .iter()
            .filter(|(_, newest)| !newest.rests_on_retired_keys(&self.known))
            .collect();
        for (_, first) in &current {
            if let Some((_, second)) = current.iter().find(|(_, second)| first.ends_differ(second))
            {
                let fork = Fork {
                    version: Fork::VERSION,
                    first: first.clone(),
                    second: second.clone(),
                    link: None,
                };
                return Err(self.directory.keep_fork(FORK, &fork)?);
            }
            // The comparison reports a node that contradicts the known ends.
            if let Ok(known) = first.check(&self.known, &Fast) {
                self.known = known;
            }
        }

        current.retain(|(_, newest)| !newest.rests_on_retired_keys(&self.known));
        Ok(current
            .into_iter()
            .map(|(node, newest)| (node, newest.decision.height.get()))
            .collect())
    }

    /// Appends the next page of a node. Returns false if the nodes fail to supply it.
    async fn append_page(&mut self, node: &Node, target: u64) -> Result<bool, Failure> {
        let (tiles, decisions, top) = match self.fetch_page(node, target).await {
            Ok(page) => page,
            Err(failure) => {
                self.failures.push(failure);
                return Ok(false);
            }
        };

        let kept = self
            .directory
            .state
            .as_ref()
            .and_then(|state| state.records);
        let mut records = kept.or(self.options.records.then_some(Extent::EMPTY));
        let mut added = 0;
        if let Some(extent) = &mut records {
            let mut start = 0;
            let mut count = 0;
            for (end, decision) in decisions.iter().enumerate() {
                count += decision.outbox.count.get();
                if count >= RUN_RECORDS || end + 1 == decisions.len() {
                    let Some(entries) = self.fetch_records(&decisions[start..=end], count).await
                    else {
                        return Ok(false);
                    };
                    extent.append(&self.directory.path, &entries)?;
                    added += entries
                        .iter()
                        .map(|entry| entry.records.len() as u64)
                        .sum::<u64>();
                    start = end + 1;
                    count = 0;
                }
            }
        }

        self.kept += added;
        self.made = decisions
            .iter()
            .map(|decision| decision.outbox.count.get())
            .fold(self.made, u64::saturating_add);
        self.directory
            .commit(tiles, &decisions, top, records)
            .map(|()| true)
    }

    /// Returns the log, the decisions that continue it, and the proof of the last one.
    async fn fetch_page(
        &mut self,
        node: &Node,
        target: u64,
    ) -> Result<(Tiles, Vec<Decision>, Branch), Failure> {
        let refused = |refusal| {
            Failure::failed_check(format!("refused: the history of {}", node.name), refusal)
        };
        let height = self.directory.height();
        let is_late = self.options.late && height == 0 && target > 1;
        let top = node
            .branch(if is_late {
                target
            } else {
                target.min(height + PAGE_HEIGHTS)
            })
            .await?;
        let known = top.check(&self.known, &Fast).map_err(refused)?;
        if top.rests_on_retired_keys(&known) {
            return Err(refused(mismatch("the proof rests on retired keys")));
        }

        let public = self.directory.path.join(PUBLIC);
        if is_late {
            let mut tiles = Tiles::new(&public, target);
            node.seed(&top.decision, &mut tiles).await?;
            return Ok((tiles, vec![top.decision.clone()], top));
        }

        let (tiles, tip) = match &self.directory.state {
            Some(state) => state.log(&self.directory.path)?,
            None => (Tiles::new(&public, 0), Tip::genesis(&top.head)),
        };
        let decisions = node.decisions(height + 1, &top.decision).await?;
        if let Err(refusal) = decisions
            .iter()
            .try_fold(tip, |tip, decision| tip.step(decision, &known))
        {
            let last = self.directory.state.as_ref().map(|state| &state.top);
            self.refused.get_or_insert(encode_canonical(&(
                refusal.to_string(),
                last,
                decisions,
                top,
            )));
            return Err(refused(refusal));
        }
        Ok((tiles, decisions, top))
    }

    /// Asks the nodes, fastest first, until all `count` records are there. A record that the client
    /// may not read looks like a withheld one, so a part needs so many answers that one is honest.
    async fn fetch_records(&mut self, decisions: &[Decision], count: u64) -> Option<Vec<Entry>> {
        let mut found = vec![BTreeMap::new(); decisions.len()];
        let mut kept = 0;
        let mut answers = 0;
        self.by_speed.sort_by_key(|(_, took)| *took);

        let mut nodes = self.by_speed.iter_mut();
        while kept < count && (!self.options.part || answers <= self.faults) {
            let Some((node, took)) = nodes.next() else {
                let what = format!(
                    "the nodes gave {kept} of {count} records from height {}",
                    decisions[0].height
                );
                let remedy = "check the nodes, and that the client's grant has --tenant '*' --clearance any; \
                              a tenant's auditor needs --part";
                self.failures.push(Failure::unhealthy(what, remedy));
                return None;
            };
            let began = Instant::now();
            let result = node.records(decisions, &mut found).await;
            *took = if result.is_ok() {
                began.elapsed()
            } else {
                Duration::MAX
            };
            answers += usize::from(result.is_ok());
            self.failures.extend(result.err());
            kept = found
                .iter()
                .map(|records| records.len() as u64)
                .sum::<u64>();
        }

        let pairs = decisions.iter().cloned().zip(found);
        let entries = pairs.map(|(decision, records)| Entry {
            decision,
            records: records.into_values().collect(),
        });
        Some(entries.collect())
    }

    /// Compares each node with the log at their highest common height. Returns the alarm about a
    /// fork on retired keys.
    async fn compare(&mut self, nodes: &[(Node, Branch)]) -> Result<Option<Failure>, Failure> {
        let Some(state) = &self.directory.state else {
            return Ok(None);
        };
        let mut alarm = None;
        for (node, newest) in nodes {
            let branch = match newest.decision.height.get() {
                height if height > self.directory.height() => {
                    node.branch(self.directory.height()).await
                }
                height if height >= state.first => Ok(newest.clone()),
                _ => Err(Failure::not_found(format!(
                    "cannot compare {}: it ends before the log begins",
                    node.name
                ))),
            };

            match branch {
                Ok(branch) => match state.compare(&self.directory.path, branch)? {
                    Some(fork) if fork.second.rests_on_retired_keys(&self.known) => {
                        let what = format!(
                            "fork: {} serves a second history that rests on retired keys",
                            node.name
                        );
                        alarm = Some(Failure {
                            what,
                            ..self.directory.keep_fork(RETIRED_FORK, &fork)?
                        });
                    }
                    Some(fork) => return Err(self.directory.keep_fork(FORK, &fork)?),
                    None => {}
                },
                Err(failure) => self.failures.push(failure),
            }
        }
        Ok(alarm)
    }

    fn finish(&self, target: u64, alarm: Option<Failure>) -> Result<Report, Failure> {
        let state = self.directory.state.as_ref();
        let mut report = Report {
            top: state.map(|state| state.top.decision.clone()),
            first: state.map_or(0, |state| state.first),
            origin: self.directory.key.verifier.name.clone(),
            verifier_key: self.directory.key.verifier.to_string(),
            records: state
                .and_then(|state| state.records)
                .map(|_| (self.kept, self.made)),
            cosigned: Vec::new(),
            problems: self.failures.iter().map(Failure::to_string).collect(),
            alarm,
        };

        if let Some(alarm) = &report.alarm {
            report.problems.remove(&alarm.to_string());
        }

        let Some(state) = state else {
            return Ok(report);
        };
        let note = self
            .directory
            .checkpoint(state, self.options.witnesses.is_some())?;
        if let Some(policy) = &self.options.witnesses {
            self.ask_witnesses(policy, note, &mut report)?;
        }
        if target < self.directory.height() {
            let what = format!(
                "behind: no node has reached height {}",
                self.directory.height()
            );
            let remedy =
                "keep this directory, and try again; the nodes lag, or were restored from a backup";
            report.alarm.get_or_insert(Failure::unhealthy(what, remedy));
        }
        Ok(report)
    }

    fn ask_witnesses(
        &self,
        policy: &WitnessPolicy,
        mut note: Note,
        report: &mut Report,
    ) -> Result<(), Failure> {
        let size = note.checkpoint.size;
        let tiles = Tiles::new(&self.directory.path.join(PUBLIC), size);
        // A refusal is not signed, so it counts only if the quorum is missing.
        let mut refused = None;
        for (name, error) in cosign(policy, &mut note, &|old| {
            tiles.consistency_path(old, size).ok()
        }) {
            report.problems.insert(format!("{name}: {error}"));
            if matches!(error, WitnessError::Ahead(_) | WitnessError::Inconsistent) {
                let refusal = Refusal::new(Code::LogFork, error.to_string());
                refused = Some(Failure::failed_check(
                    format!("{name} refuses this history"),
                    refusal,
                ));
            }
        }

        match policy.verify(&note) {
            Ok(witnessed) => report.cosigned = witnessed.cosigned.into_keys().collect(),
            Err(error) => {
                let missing = Failure::unhealthy(error.to_string(), "check these witnesses");
                report.alarm.get_or_insert(refused.unwrap_or(missing));
                return Ok(());
            }
        }
        self.directory.keep_note(&note)
    }
}

/// Removes the failure that explains best why the directory is stuck at a height.
fn take_gravest(failures: &mut Vec<Failure>, height: u64) -> Failure {
    failures.sort_by_key(|failure| failure.exit != Exit::Unhealthy);
    match failures.pop() {
        Some(failure) if failure.refusal_code() == Some(Code::ApiPruned) => {
            let what = format!("gap: no node that answers can continue height {height}");
            Failure::failed_check(what, Refusal::new(Code::LogGap, failure.to_string()))
        }
        Some(failure) => failure,
        None => Failure::unhealthy("all nodes rest on retired keys", "ask another node"),
    }
}
