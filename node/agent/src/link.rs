//! Follows the rows of the agent from a node that is up to date.
//!
//! [`Cluster::read`] chooses the node by the first proof of its stream. The agent leaves that node
//! when it fails, lies or falls silent, or when another node proves a height that the stream lacks.
//! Every new stream asks only for the changes since the agent's height.

use std::convert::Infallible;
use std::sync::Mutex;
use std::time::Duration;

use cybermesh_api::pb::agent_update::Part;
use cybermesh_api::pb::{AgentStatus, Proven, SubtreeUpdate};
use cybermesh_client::{
    AGE_MS_MAX, AgentStream, Backoff, Client, ClientError, Cluster, Notice, behind,
};
use cybermesh_producer::schedule::Periods;
use cybermesh_proto::consensus::Decision;
use cybermesh_proto::{Code, Refusal};
use cybermesh_service::logs::shortened;
use cybermesh_service::process::lock;
use cybermesh_service::time::{format_duration, now_ms};
use cybermesh_service::{Exit, Failure};
use cybermesh_verify::EpochMemory;
use prost::Message as _;
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

use crate::enrolment::{self, removed};
use crate::follower::{Follower, RuleSet};
use crate::home::{Home, log_failed_save};
use crate::membership::{Member, Membership};
use crate::metrics::Metrics;

/// A node gets 10 s for the first proof of its stream.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// After 15 s without enough confirmations of its enrolment, the agent tries its login anyway. It
/// may reach only one node.
const ENROL_TIMEOUT: Duration = Duration::from_secs(15);
/// A node sends a round every 15 s, and gets 10 s more.
const ROUND_TIMEOUT: Duration = Duration::from_secs(25);
/// A download gets a further second for each 64 KiB. The follower bounds the rows by the proven
/// count, and the size of each, so a small subtree gains little time.
const DOWNLOAD_BYTES_PER_SECOND: u64 = 64 * 1024;
/// A round takes at most 360 s with all its downloads. An honest node gives up a minute earlier.
const ROUND_TIMEOUT_MAX: Duration = Duration::from_secs(360);
/// The agent reports a problem when its proof is 60 s old. An idle chain makes a block every 10 s, and a failed leader costs 15
/// s.
const PROOF_AGE_MAX_MS: u64 = 60_000;
/// A proof may be dated 60 s ahead. A clock that is further behind would take old proofs for fresh
/// ones.
const PROOF_AHEAD_MAX_MS: u64 = 60_000;
/// An honest node sends a height at once if it is 9 s later than the last one that it has sent.
const LAG_MS_MAX: u64 = 9000;
/// A stream has 2 s for a height that another node has proven. This is also the first pause between
/// two comparisons, and between two attempts that every node has refused.
const GRACE: Duration = Duration::from_secs(2);
/// Those pauses double up to 30 s, so that a fleet doesn't swamp a cluster in trouble.
const PAUSE_MAX: Duration = Duration::from_secs(30);

/// What the link knows.
#[derive(Clone, Default)]
pub(crate) struct Followed {
    /// The newest set that a node has proven in this run.
    pub(crate) set: Option<RuleSet>,
    pub(crate) node: Option<String>,
    /// The reason why the agent has no fresh proof.
    pub(crate) problem: Option<String>,
    pub(crate) reachability: Option<String>,
    pub(crate) periods: Periods,
}

/// The time that a node has for its next round.
struct Deadline {
    began: Instant,
    downloaded_bytes: u64,
}

impl Deadline {
    fn start() -> Self {
        Self {
            began: Instant::now(),
            downloaded_bytes: 0,
        }
    }

    const fn download_ms(&self) -> u64 {
        self.downloaded_bytes.saturating_mul(1000) / DOWNLOAD_BYTES_PER_SECOND
    }

    fn at(&self) -> Instant {
        self.began
            + (ROUND_TIMEOUT + Duration::from_millis(self.download_ms())).min(ROUND_TIMEOUT_MAX)
    }
}

/// One open stream.
struct Visit {
    client: Client,
    stream: AgentStream,
    deadline: Deadline,
    progress: watch::Sender<Progress>,
}

/// How far a stream has come.
#[derive(Clone, Copy)]
struct Progress {
    /// The time of the newest decision with which a round has begun.
    proof_ms: u64,
    /// The height of that decision.
    height: u64,
    /// The time that the downloads of this round have earned.
    download_ms: u64,
}

impl Progress {
    /// Returns how far the stream is behind a decision of this time, if nothing excuses that.
    fn lag_ms(self, newest_ms: u64) -> Option<u64> {
        let lag_ms = newest_ms.saturating_sub(self.proof_ms);
        (lag_ms >= LAG_MS_MAX.saturating_add(self.download_ms)).then_some(lag_ms)
    }
}

/// The beginning of a stream.
struct Opened {
    client: Client,
    stream: AgentStream,
    status: Option<AgentStatus>,
    decision: Decision,
}

/// Tells the log, the metrics and the agent's status why a node was left.
#[derive(Clone)]
struct Reporter {
    followed: watch::Sender<Followed>,
    metrics: Metrics,
}

impl Reporter {
    fn count(&self, node: &str, failure: &Failure) {
        let (code, cause) = describe(failure);
        tracing::warn!(event = "agent_left_node", node, code, cause);
        self.metrics.node_failures.with_label_values(&[code]).inc();
    }

    /// Reports that the agent has no stream.
    fn disconnected(&self, node: &str, failure: &Failure) {
        self.count(node, failure);
        self.metrics.connected.set(0);
        let (code, cause) = describe(failure);
        self.followed.send_modify(|followed| {
            followed.node = None;
            followed.problem = Some(format!("{node}: {code}: {cause}"));
        });
    }
}

/// The agent's connection to the cluster.
pub(crate) struct Link {
    home: Home,
    member: Member,
    cluster: Cluster,
    follower: Follower,
    epochs: EpochMemory,
    reporter: Reporter,
    /// The time of the present node's first fresh proof.
    fresh_since: Option<Instant>,
}

impl Link {
    pub(crate) fn new(
        home: Home,
        member: Member,
        follower: Follower,
        epochs: EpochMemory,
        followed: watch::Sender<Followed>,
        metrics: Metrics,
    ) -> Result<Self, Failure> {
        let reporter = Reporter { followed, metrics };
        let for_notices = reporter.clone();
        let cluster = member.cluster()?.on_notice(move |notice| match notice {
            Notice::Skipped { node, why } => for_notices.count(node, why),
            _ => notice.log(),
        });
        Ok(Self {
            home,
            member,
            cluster,
            follower,
            epochs,
            reporter,
            fresh_since: None,
        })
    }

    /// Follows one node after another, until the nodes agree to refuse the agent.
    pub(crate) async fn run(mut self) -> Result<(), Failure> {
        let mut must_enrol = !self.member.membership.enrolled;
        let mut backoff = Backoff::default();
        let mut pause = GRACE;
        let mut failures = 0;
        loop {
            if must_enrol {
                Box::pin(self.enrol()).await?;
            }
            let failure = Box::pin(self.visit()).await;
            must_enrol = failure.refusal_code() == Some(Code::AgentUnknown);

            failures += 1;
            if self
                .fresh_since
                .take()
                .is_some_and(|since| since.elapsed() >= GRACE)
            {
                (backoff, pause, failures) = (Backoff::default(), GRACE, 1);
            }
            // The end of an outage should show at once. Refusals and lies cost more to repeat.
            if failure.exit == Exit::Unhealthy || failures <= self.cluster.nodes().len() {
                backoff.wait().await;
            } else {
                wait(&mut pause).await;
            }
        }
    }

    async fn enrol(&self) -> Result<(), Failure> {
        let membership @ Membership { path, enrolled, .. } = &self.member.membership;
        let cluster = self.member.cluster_without_login()?;
        match timeout(ENROL_TIMEOUT, enrolment::submit(&cluster, membership)).await {
            Ok(Ok(())) => tracing::info!(event = "agent_enrolled", %path),
            Ok(Err(why)) if *enrolled => return Err(removed(path, &why)),
            Ok(Err(why)) => return Err(why),
            Err(_elapsed) => {}
        }
        Ok(())
    }

    /// Opens a stream, follows it, and returns the reason why it has ended.
    async fn visit(&mut self) -> Failure {
        let opened = match self.open().await {
            Ok(opened) => opened,
            Err(failure) => {
                self.reporter.disconnected("all nodes", &failure);
                return failure;
            }
        };
        log_failed_save(self.member.confirm(&self.home));

        let node = opened.client.name().to_owned();
        let (progress, watched) = watch::channel(Progress {
            proof_ms: opened.decision.time_us.ms(),
            height: opened.decision.height.get(),
            download_ms: 0,
        });
        let mut others = self.cluster.preferred_nodes();
        others.retain(|other| other.name != node);
        let others = self.cluster.with_nodes(others).on_notice(Notice::log);
        let path = self.member.membership.path.clone();
        let failure = tokio::select! {
            Err(error) = self.follow(opened, progress) => error.into(),
            lag_ms = until_behind(&others, &path, watched) => behind(&node, lag_ms),
        };
        self.cluster.demote(&node);
        self.reporter.disconnected(&node, &failure);
        failure
    }

    async fn open(&mut self) -> Result<Opened, Failure> {
        let since_height = self.follower.restart();
        let path = &self.member.membership.path;
        let known = &self.epochs;
        let longest = &Mutex::new(known.clone());
        let query = |mut client: Client| async move {
            client.remember(known)?;
            let opened = timeout(OPEN_TIMEOUT, first_proof(&mut client, path, since_height)).await;

            let epochs = client.light_client().memory();
            let mut longest = lock(longest);
            if epochs.ends.len() > longest.ends.len() {
                *longest = epochs;
            }
            Ok(opened.map_err(|_| silent(&client, "the stream did not open in time"))??)
        };
        let opened = self.cluster.read(query).await;

        let epochs = match &opened {
            Ok(opened) => opened.client.light_client().memory(),
            Err(_) => lock(longest).clone(),
        };
        self.remember(epochs);
        opened
    }

    /// Stores newer epochs. An epoch change retires keys, even if the decisions after it stay
    /// unproven.
    fn remember(&mut self, epochs: EpochMemory) {
        if epochs.ends.len() > self.epochs.ends.len() {
            tracing::info!(event = "agent_epoch", epoch = epochs.ends.len());
            log_failed_save(self.home.save_epochs(&epochs));
            self.epochs = epochs;
        }
    }

    async fn follow(
        &mut self,
        opened: Opened,
        progress: watch::Sender<Progress>,
    ) -> Result<Infallible, ClientError> {
        let mut visit = Visit {
            client: opened.client,
            stream: opened.stream,
            deadline: Deadline::start(),
            progress,
        };
        if let Some(status) = &opened.status {
            self.on_status(status);
        }
        self.begin_round(&visit, &opened.decision)?;

        loop {
            let received = timeout_at(visit.deadline.at(), self.receive(&mut visit)).await;
            received.map_err(|_| silent(&visit.client, "no complete round came in time"))??;
            // A timeout does not end a stream that is always ready.
            if Instant::now() > visit.deadline.at() + ROUND_TIMEOUT {
                return Err(silent(&visit.client, "the messages complete no round"));
            }
        }
    }

    async fn receive(&mut self, visit: &mut Visit) -> Result<(), ClientError> {
        match visit.stream.next().await?.part {
            Some(Part::Agent(status)) => self.on_status(&status),
            Some(Part::Decision(proven)) => self.on_decision(visit, &proven).await?,
            Some(Part::Subtree(page)) => self.on_page(visit, page)?,
            // A newer node may send parts that this agent does not need.
            None => {}
        }
        let download_ms = visit.deadline.download_ms();
        visit
            .progress
            .send_modify(|progress| progress.download_ms = download_ms);

        // The outputs share the thread, and must get it even while a node floods the agent.
        tokio::task::yield_now().await;
        Ok(())
    }

    fn on_status(&self, status: &AgentStatus) {
        self.reporter.followed.send_modify(|followed| {
            followed.reachability = Some(shortened(&status.reachability));
            followed.periods = Periods::new(status.ack_min_ms, status.ack_quiet_ms);
        });
    }

    async fn on_decision(&mut self, visit: &mut Visit, proven: &Proven) -> Result<(), ClientError> {
        let decision = visit.client.prove(Some(proven), 0).await;
        self.remember(visit.client.light_client().memory());
        self.begin_round(visit, &decision?)
    }

    fn begin_round(&mut self, visit: &Visit, decision: &Decision) -> Result<(), ClientError> {
        visit.client.check(self.follower.begin(decision))?;
        visit.progress.send_modify(|progress| {
            progress.proof_ms = decision.time_us.ms();
            progress.height = decision.height.get();
        });
        Ok(())
    }

    fn on_page(&mut self, visit: &mut Visit, page: SubtreeUpdate) -> Result<(), ClientError> {
        self.reporter
            .metrics
            .received_rows
            .inc_by(page.rows.len() as u64);
        let is_full = page.full;
        let bytes: usize = page.rows.iter().map(|row| row.encoded_len()).sum();
        let Some(set) = visit.client.check(self.follower.add(page))? else {
            if is_full || self.follower.is_downloading() {
                visit.deadline.downloaded_bytes += bytes as u64;
            }
            return Ok(());
        };
        visit.deadline = Deadline::start();

        // An old proof is still no older than the agent's rules, so the agent takes it.
        let height = set.height.get();
        let freshness = check_age(set.time_ms, now_ms());
        self.reporter
            .metrics
            .connected
            .set(freshness.is_ok().into());
        self.reporter.followed.send_modify(|followed| {
            followed.set = Some(set);
            followed.node = Some(visit.client.name().to_owned());
            followed.problem = freshness.as_ref().err().map(Refusal::to_string);
        });

        if freshness.is_ok() && self.fresh_since.is_none() {
            tracing::info!(event = "agent_follows", node = visit.client.name(), height);
            self.fresh_since = Some(Instant::now());
        }
        Ok(())
    }
}

/// Opens a stream, and reads it up to its first decision, which tells how current the node is.
async fn first_proof(
    client: &mut Client,
    path: &str,
    since_height: u64,
) -> Result<Opened, ClientError> {
    let mut stream = client.agent_events(path, since_height).await?;
    let mut status = None;
    loop {
        match stream.next().await?.part {
            Some(Part::Agent(sent)) => status = Some(sent),
            Some(Part::Decision(proven)) => {
                let decision = client.prove(Some(&proven), 0).await?;
                return Ok(Opened {
                    client: client.clone(),
                    stream,
                    status,
                    decision,
                });
            }
            Some(Part::Subtree(_)) => {
                return Err(client.mismatch("rows come before their decision"));
            }
            None => {}
        }
        // The timeout can only end this loop if it yields.
        tokio::task::yield_now().await;
    }
}

/// Waits until another node proves a height that the stream should have sent, and returns the lag.
/// A stream that is cut off looks like a stopped chain, so the agent compares whenever its proof is
/// over 15 s old.
async fn until_behind(others: &Cluster, path: &str, progress: watch::Receiver<Progress>) -> u64 {
    let mut pause = GRACE;
    loop {
        let proof_ms = progress.borrow().proof_ms;
        let old_in_ms = proof_ms.saturating_add(AGE_MS_MAX).saturating_sub(now_ms());
        if old_in_ms > 0 {
            sleep(Duration::from_millis(old_in_ms.min(AGE_MS_MAX))).await;
            if progress.borrow().proof_ms != proof_ms {
                pause = GRACE;
                continue;
            }
        }

        // An agent may not read a node's status, so it opens a stream just for its first proof.
        let height = progress.borrow().height;
        let newest = others.read(|mut client: Client| async move {
            let opened = timeout(OPEN_TIMEOUT, first_proof(&mut client, path, height)).await;
            Ok(opened
                .map_err(|_| silent(&client, "the stream did not open in time"))??
                .decision)
        });
        let newest_ms = newest.await.map_or(0, |newest| newest.time_us.ms());
        let lag_ms = || progress.borrow().lag_ms(newest_ms);
        if lag_ms().is_some() {
            sleep(GRACE).await;
            if let Some(lag_ms) = lag_ms() {
                return lag_ms;
            }
        }
        wait(&mut pause).await;
    }
}

/// Sleeps for `pause`, and doubles it.
async fn wait(pause: &mut Duration) {
    sleep(*pause).await;
    *pause = PAUSE_MAX.min(*pause * 2);
}

#[allow(
    clippy::disallowed_methods,
    reason = "the comparisons with other nodes have fixed times"
)]
async fn sleep(pause: Duration) {
    tokio::time::sleep(pause).await;
}

fn check_age(proof_ms: u64, now_ms: u64) -> Result<(), Refusal> {
    let age_ms = now_ms.saturating_sub(proof_ms);
    let ahead_ms = proof_ms.saturating_sub(now_ms);
    if age_ms > PROOF_AGE_MAX_MS {
        let note = format!("the newest proof is {} old", format_duration(age_ms));
        return Err(Refusal::new(Code::NodeOldProof, note));
    }
    if ahead_ms > PROOF_AHEAD_MAX_MS {
        let note = format!(
            "the proof is dated {} ahead of this host's clock",
            format_duration(ahead_ms)
        );
        return Err(Refusal::new(Code::AgentClock, note));
    }
    Ok(())
}

/// Returns the code of an error, or `unreachable`, and its cause without control characters.
pub(crate) fn describe(failure: &Failure) -> (&'static str, String) {
    match &failure.because {
        Some(refusal) => (refusal.code.name(), shortened(&refusal.note)),
        None if failure.exit == Exit::OutcomeUnknown => {
            (Code::NodeSilent.name(), shortened(&failure.what))
        }
        None => ("unreachable", shortened(&failure.what)),
    }
}

/// Returns the error for a node that has not answered in time.
fn silent(client: &Client, note: &'static str) -> ClientError {
    ClientError::invalid_reply(client.name(), Refusal::new(Code::NodeSilent, note))
}

#[cfg(test)]
mod tests {
    use cybermesh_proto::wire::decode_canonical;

    use super::*;

    #[test]
    fn proof_is_fresh_only_within_a_minute_of_the_hosts_clock() {
        let code = |proof_ms| {
            check_age(proof_ms, 100_000)
                .err()
                .map(|refusal| refusal.code)
        };
        assert_eq!([code(40_000), code(160_000)], [None, None]);
        assert_eq!(
            [code(39_999), code(160_001)],
            [Some(Code::NodeOldProof), Some(Code::AgentClock)]
        );
    }

    #[test]
    fn reply_of_an_unknown_format_is_called_unproven() {
        let refusal = decode_canonical::<Decision>(&[0x81, 2]).unwrap_err();
        let (code, cause) = describe(&ClientError::invalid_reply("node-1", refusal).into());
        assert!(
            code == "wire.version" && cause.contains("unproven"),
            "{cause}"
        );
    }

    #[test]
    fn only_a_download_excuses_a_stream_that_is_nine_seconds_behind() {
        let lag_ms = |newest_ms, download_ms| {
            Progress {
                proof_ms: 1000,
                height: 1,
                download_ms,
            }
            .lag_ms(newest_ms)
        };
        assert_eq!([lag_ms(9999, 0), lag_ms(10_000, 0)], [None, Some(9000)]);
        assert_eq!(
            [lag_ms(60_000, 60_000), lag_ms(70_000, 60_000)],
            [None, Some(69_000)]
        );
    }

    #[test]
    fn download_extends_a_round_only_up_to_six_minutes() {
        let began = Instant::now();
        let seconds = |downloaded_bytes| {
            (Deadline {
                began,
                downloaded_bytes,
            }
            .at()
                - began)
                .as_secs()
        };
        assert_eq!(
            [0, 640 * 1024, 1 << 30, u64::MAX].map(seconds),
            [25, 35, 360, 360]
        );
    }
}
