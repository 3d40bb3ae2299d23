//! The main loop: gives the outputs each new set of rules, repairs them, and acknowledges what they
//! have.
//!
//! The loop waits only for the outputs. The link, the acknowledgements and the files have their own
//! tasks.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use cybermesh_client::Cluster;
use cybermesh_model::rows::{FrozenRule, Origin, RuleAction};
use cybermesh_producer::schedule::Schedule;
use cybermesh_proto::message::{Enforcement, EnforcementFailure};
use cybermesh_proto::wire::{List, Text};
use cybermesh_proto::{Code, Height};
use cybermesh_service::Failure;
use cybermesh_service::time::now_ms;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use crate::acknowledger::Acknowledgement;
use crate::follower::RuleSet;
use crate::home::Home;
use crate::link::{Followed, describe};
use crate::membership::Member;
use crate::metrics::{self, Metrics};
use crate::outputs::{Applied, FailureLog, Outputs};
use crate::status::Status;

/// The loop reads the pause and the wall clock at least every 200 ms.
const TICK_MS: u64 = 200;
/// The loop asks the outputs every 3 s whether something else has changed them.
const REPAIR_INTERVAL: Duration = Duration::from_secs(3);

/// The parts of an agent that the loop drives.
pub(crate) struct Parts {
    pub(crate) home: Home,
    pub(crate) member: Member,
    pub(crate) outputs: Outputs,
    pub(crate) metrics: Metrics,
    pub(crate) followed: watch::Receiver<Followed>,
    /// The rows for the file `rules`.
    pub(crate) stored: watch::Sender<RuleSet>,
    /// The content of `status.json`.
    pub(crate) status: watch::Sender<Status>,
}

/// What the outputs were given last, and their answer.
struct ActiveRules {
    set: RuleSet,
    /// The last height at which `set` has changed by more than the routine of automatic rules.
    manual_height: Height,
    /// The number of `allow` rules and kill switches in `set`.
    exceptions: u32,
    /// The scope and the end in ms of each kill switch in `set`.
    kill_switches: Vec<(String, u64)>,
    paused_until_ms: u64,
    applied: Applied,
}

/// The state of the main loop.
pub(crate) struct Enforcer {
    parts: Parts,
    active: Option<ActiveRules>,
    failure_log: FailureLog,
    checked: Instant,
    started: Instant,
    schedule: Schedule,
    /// The nodes, in the order in which they get acknowledgements.
    cluster: Cluster,
    signed_ms: u64,
    /// A due statement that waits for the files, with the time at which the outputs got its rules.
    unwritten: Option<(Instant, Enforcement)>,
    /// The one acknowledgement that may be on its way.
    sending: JoinSet<(Acknowledgement, Result<String, Failure>)>,
}

impl Enforcer {
    pub(crate) fn new(parts: Parts, cluster: Cluster) -> Self {
        let started = Instant::now();
        Self {
            parts,
            active: None,
            failure_log: FailureLog::default(),
            checked: started,
            started,
            schedule: Schedule::staggered(),
            cluster,
            signed_ms: 0,
            unwritten: None,
            sending: JoinSet::new(),
        }
    }

    /// Applies the rules of an earlier run.
    pub(crate) async fn restore(&mut self, set: RuleSet) {
        self.apply(set, self.parts.home.paused_until_ms(now_ms()))
            .await;
        self.report();
    }

    /// Waits until the loop may have work. The caller may cancel the call.
    pub(crate) async fn wait(&mut self) {
        let next_change_ms = self
            .active
            .as_ref()
            .and_then(|active| active.applied.next_change_ms);
        let pause_ms =
            next_change_ms.map_or(TICK_MS, |at_ms| at_ms.saturating_sub(now_ms()).min(TICK_MS));
        let event = async {
            tokio::select! {
                Ok(()) = self.parts.followed.changed() => None,
                Some(Ok(sent)) = self.sending.join_next() => Some(sent),
                else => std::future::pending().await,
            }
        };
        if let Ok(Some((acknowledgement, result))) =
            timeout(Duration::from_millis(pause_ms), event).await
        {
            self.on_sent(acknowledgement, result);
        }
    }

    /// Brings the outputs up to date, and then acknowledges if that is due.
    pub(crate) async fn step(&mut self) {
        let proven = self.parts.followed.borrow_and_update().set.clone();
        // The write begins before the outputs change, so that a killed agent seldom restarts with
        // older rules.
        if proven.as_ref().is_some_and(|set| self.store(set)) {
            tokio::task::yield_now().await;
        }

        let paused_until_ms = self.parts.home.paused_until_ms(now_ms());
        let set = match (&proven, &self.active) {
            (Some(set), _) | (None, Some(ActiveRules { set, .. })) => set.clone(),
            // Without any rules, the outputs keep what an earlier run has left there, except during
            // a pause.
            (None, None) if paused_until_ms == 0 => return self.report(),
            (None, None) => RuleSet::default(),
        };
        if self.is_outdated(&set, paused_until_ms) {
            self.apply(set, paused_until_ms).await;
        } else if let Some(active) = &mut self.active {
            active.set = set;
        }

        // The stored height may be lower than one that an earlier run has acknowledged.
        let is_due = proven.is_some() && self.is_acknowledgement_due();
        let written = if is_due { self.written() } else { None };
        if written.is_some() || self.checked.elapsed() >= REPAIR_INTERVAL {
            self.repair().await;
        }
        if let Some(written) = written {
            self.acknowledge(&written);
        }
        self.report();
    }

    fn is_outdated(&self, set: &RuleSet, paused_until_ms: u64) -> bool {
        let Some(active) = &self.active else {
            return true;
        };
        !Arc::ptr_eq(&active.set.rules, &set.rules)
            || active.paused_until_ms != paused_until_ms
            || active
                .applied
                .next_change_ms
                .is_some_and(|at_ms| at_ms <= now_ms())
    }

    async fn apply(&mut self, set: RuleSet, paused_until_ms: u64) {
        let Parts {
            outputs,
            member,
            metrics,
            ..
        } = &mut self.parts;
        let began = Instant::now();
        let applied = outputs
            .apply(
                &set.rules,
                &member.membership.path,
                paused_until_ms,
                now_ms(),
            )
            .await;
        metrics.apply_seconds.observe(began.elapsed().as_secs_f64());
        self.failure_log.update(&applied.failures);
        let before = self.active.as_ref();
        if before.is_none_or(|before| before.set.changed_height != set.changed_height) {
            let height = set.height.get();
            let rules = set.rules.len();
            let failures = applied.failures.len();
            tracing::info!(event = "agent_enforces", height, rules, failures);
        }

        if before.map_or(0, |before| before.paused_until_ms) != paused_until_ms {
            let event = if paused_until_ms == 0 {
                "agent_resumed"
            } else {
                "agent_paused"
            };
            tracing::warn!(event, paused_until_ms);
        }

        let exceptions = set
            .rules
            .iter()
            .filter(|rule| !rule.action.blocks())
            .count();
        let exceptions = u32::try_from(exceptions).unwrap_or(u32::MAX);
        let switches = set
            .rules
            .iter()
            .filter(|rule| rule.action == RuleAction::Suspend);
        let kill_switches = switches
            .map(|rule| (rule.scope.as_str().to_owned(), rule.expires_ms))
            .collect();
        let manual_height = match before {
            Some(before) if differ_only_automatically(&before.set, &set) => before.manual_height,
            _ => set.changed_height,
        };
        self.active = Some(ActiveRules {
            set,
            manual_height,
            exceptions,
            kill_switches,
            paused_until_ms,
            applied,
        });
    }

    async fn repair(&mut self) {
        if self.parts.outputs.needs_repair()
            && let Some(active) = &self.active
        {
            self.apply(active.set.clone(), active.paused_until_ms).await;
        }
        self.parts.outputs.count_dropped();
        self.checked = Instant::now();
    }

    /// Hands changed rows to their writer, and returns whether there are any. A newer proof changes
    /// only the status.
    fn store(&self, set: &RuleSet) -> bool {
        self.parts.stored.send_if_modified(|stored| {
            let is_same = stored.changed_height == set.changed_height
                && Arc::ptr_eq(&stored.peers, &set.peers);
            stored.clone_from(set);
            !is_same
        })
    }

    fn is_acknowledgement_due(&self) -> bool {
        let Some(active) = &self.active else {
            return false;
        };
        let periods = self.parts.followed.borrow().periods;
        let due_ms = self.schedule.acknowledgement_due_ms(
            &active.enforcement(),
            active.manual_height,
            periods,
        );
        self.sending.is_empty() && due_ms <= self.uptime_ms()
    }

    /// Returns a statement whose rules have reached the files, which follow the other outputs with
    /// a delay. Under a stream of changes, that is the statement of the moment at which the
    /// acknowledgement became due.
    fn written(&mut self) -> Option<Enforcement> {
        let outputs = &self.parts.outputs;
        let current = self.active.as_ref()?.enforcement();
        if outputs.has_written(outputs.changed_at()) {
            self.unwritten = None;
            return Some(current);
        }
        self.unwritten
            .get_or_insert((outputs.changed_at(), current));
        let (_, earlier) = self
            .unwritten
            .take_if(|(changed_at, _)| outputs.has_written(*changed_at))?;
        Some(earlier)
    }

    /// Acknowledges the heights of `written`, with the failures that the outputs have now.
    fn acknowledge(&mut self, written: &Enforcement) {
        let member = self.parts.member.clone();
        let Some(active) = &self.active else { return };
        self.signed_ms = now_ms().max(self.signed_ms.saturating_add(1));

        let acknowledgement = Acknowledgement {
            enforcement: Enforcement {
                height: written.height,
                changed_height: written.changed_height,
                exceptions: written.exceptions,
                paused_until_ms: written.paused_until_ms.max(active.paused_until_ms),
                dropped_packets: self.parts.outputs.count_dropped(),
                ..active.enforcement()
            },
            signed_ms: self.signed_ms,
            wait_ms: self.parts.followed.borrow().periods.receipt_wait_ms(),
        };

        let cluster = self.cluster.clone();
        self.sending.spawn(async move {
            let result = Box::pin(acknowledgement.send(&cluster, &member)).await;
            (acknowledgement, result)
        });
    }

    fn on_sent(&mut self, sent: Acknowledgement, result: Result<String, Failure>) {
        let outcomes = &self.parts.metrics.acknowledgements;
        let error = match result {
            Ok(node) => {
                let height = sent.enforcement.height;
                tracing::debug!(event = "agent_acknowledged", node, height = height.get());
                outcomes
                    .with_label_values(&[Code::AgentApplied.name()])
                    .inc();
                self.parts
                    .status
                    .send_modify(|status| status.acknowledged = Some((height, now_ms())));
                return self.schedule.applied(sent.enforcement, self.uptime_ms());
            }
            Err(error) => error,
        };

        let (code, cause) = describe(&error);
        // A restarted agent does not know how recent its last acknowledgement is.
        if code == Code::AgentTooOften.name() {
            tracing::debug!(event = "agent_not_acknowledged", code, cause);
        } else {
            tracing::warn!(event = "agent_not_acknowledged", code, cause);
        }

        outcomes.with_label_values(&[code]).inc();
        self.schedule.failed(self.uptime_ms());
    }

    fn uptime_ms(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Updates the status and the metrics.
    fn report(&self) {
        let Parts {
            followed,
            status: sender,
            metrics,
            ..
        } = &self.parts;
        let Followed {
            node,
            problem,
            reachability,
            ..
        } = followed.borrow().clone();
        let mut status = Status {
            node,
            problem,
            reachability,
            ..sender.borrow().clone()
        };
        status.is_removed &= status.node.is_none();
        if let Some(active) = &self.active {
            active.describe(&mut status);
            status.has_had_proof |= status.has_fresh_proof();
            metrics::set(&metrics.height, active.set.height.get());
            metrics::set(&metrics.proof_time, active.set.time_ms / 1000);
            metrics::set(&metrics.rules, status.rules as u64);
            metrics.failures.set(status.failed.into());
            metrics.paused.set((active.paused_until_ms != 0).into());
        }

        if *sender.borrow() != status {
            sender.send_replace(status);
        }
    }
}

impl ActiveRules {
    fn enforcement(&self) -> Enforcement {
        let Applied {
            outputs,
            kinds,
            failures,
            ..
        } = &self.applied;
        Enforcement {
            height: self.set.height,
            changed_height: self.set.changed_height,
            outputs: List::truncated(outputs.iter().cloned()),
            kinds: List::truncated(kinds.iter().cloned()),
            failed: u32::try_from(failures.len()).unwrap_or(u32::MAX),
            failures: List::truncated(failures.iter().cloned()),
            paused_until_ms: self.paused_until_ms,
            exceptions: self.exceptions,
            // The count makes no acknowledgement due, and is read when one is sent.
            dropped_packets: 0,
        }
    }

    fn describe(&self, status: &mut Status) {
        let Enforcement {
            height,
            changed_height,
            outputs,
            failed,
            failures,
            ..
        } = self.enforcement();
        // The height of the status is the floor of the next start, so it never falls.
        if height >= status.height && height != Height::ZERO {
            status.height = height;
            status.changed_height = changed_height;
            status.proof_ms = self.set.time_ms;
        }
        status.rules = self.set.rules.len();
        status.paused_until_ms = self.paused_until_ms;
        status.kill_switches.clone_from(&self.kill_switches);
        status.has_broken_output = self.applied.has_broken_output();
        status.outputs = outputs.iter().map(Text::to_string).collect();
        status.failed = failed;
        status.failures = failures.iter().map(describe_failure).collect();
    }
}

/// Returns whether automatic rules have only been made, renewed or have expired, and all other
/// rules are the same. An automatic rule that ends early was lifted, and somebody waits to see that.
fn differ_only_automatically(before: &RuleSet, after: &RuleSet) -> bool {
    let is_automatic =
        |rule: &&Arc<FrozenRule>| matches!(rule.origin, Origin::Policy | Origin::Shared);
    if Arc::ptr_eq(&before.rules, &after.rules) {
        return true;
    }

    let manual_before = before.rules.iter().filter(|rule| !is_automatic(rule));
    let manual_after = after.rules.iter().filter(|rule| !is_automatic(rule));
    let blocked: HashSet<_> = after
        .rules
        .iter()
        .filter(is_automatic)
        .map(|rule| (&rule.subject, &rule.scope))
        .collect();
    let mut automatic_before = before.rules.iter().filter(is_automatic);
    manual_before.eq(manual_after)
        && automatic_before.all(|rule| {
            rule.expires_ms <= after.time_ms || blocked.contains(&(&rule.subject, &rule.scope))
        })
}

/// Describes a failure in one line.
pub(crate) fn describe_failure(failure: &EnforcementFailure) -> String {
    let EnforcementFailure {
        output,
        kind,
        value,
        reason,
    } = failure;
    if kind.as_str().is_empty() {
        format!("{output}: {reason}")
    } else {
        format!("{output}: {kind} {value}: {reason}")
    }
}

#[cfg(test)]
mod tests {
    use cybermesh_model::subject::Subject;
    use cybermesh_proto::wire::Blob;

    use futures::FutureExt as _;
    use prometheus::Registry;

    use super::*;
    use crate::args::tests::parse;
    use crate::membership::Name;
    use crate::ticket::tests::ticket;

    #[tokio::test]
    async fn writer_gets_new_rules_before_the_outputs() {
        let (directory, registry) = (tempfile::tempdir().unwrap(), Registry::new());
        let home = Home::create(directory.path()).unwrap();
        let args = parse(&format!(
            "agent --file '{}/list' --format plain",
            directory.path().display()
        ));
        let set = RuleSet {
            height: Height::new(2),
            changed_height: Height::new(2),
            ..RuleSet::default()
        };
        let (_link, followed) = watch::channel(Followed {
            set: Some(set.clone()),
            ..Followed::default()
        });
        let (stored, writer) = watch::channel(RuleSet::default());
        let parts = Parts {
            member: Member::join(&home, &ticket(1), Name::exactly("a"), &[]).unwrap(),
            outputs: Outputs::start(&args.outputs, home.path(), Default::default(), &registry)
                .await
                .unwrap(),
            metrics: Metrics::new(&registry),
            status: watch::Sender::new(Status::default()),
            home,
            followed,
            stored,
        };
        let cluster = parts.member.cluster().unwrap();
        let mut enforcer = Enforcer::new(parts, cluster);
        assert!(enforcer.step().now_or_never().is_none() && enforcer.active.is_none());
        assert!(writer.has_changed().unwrap() && *writer.borrow() == set);
    }

    /// Returns the rules at 1,000 ms, each with its user, its origin and its expiry.
    fn set(rules: &[(&str, Origin, u64)]) -> RuleSet {
        let rule = |&(user, origin, expires_ms): &(&str, Origin, u64)| {
            Arc::new(FrozenRule {
                subject: Subject::parse("user", user).unwrap(),
                origin,
                action: RuleAction::Deny,
                scope: Text::new("acme").unwrap(),
                priority: 100,
                expires_ms,
                list: None,
                explanation: Blob::default(),
            })
        };
        RuleSet {
            time_ms: 1000,
            rules: rules.iter().map(rule).collect(),
            ..RuleSet::default()
        }
    }

    #[test]
    fn new_renewed_and_expired_bans_are_automatic_but_a_lift_or_a_request_is_not() {
        use Origin::{Policy, Requested};
        let (requested, running) = (("ann", Requested, 9000), ("bob", Policy, 2000));
        let before = set(&[requested, running, ("cy", Policy, 1000)]);
        let is_automatic = |after: &[_]| differ_only_automatically(&before, &set(after));

        assert!(is_automatic(&[
            requested,
            ("bob", Policy, 5000),
            ("eve", Policy, 5000)
        ]));
        assert!(!is_automatic(&[requested]));
        assert!(!is_automatic(&[running]));
        assert!(!is_automatic(&[
            requested,
            running,
            ("eve", Requested, 5000)
        ]));
    }
}
