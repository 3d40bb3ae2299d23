//! Submits in a [`Race`] of the nodes, until [`Votes`] accepts an answer (ADR 0089).
//!
//! Resending is safe: the chain applies an event once for each producer and sequence number,
//! through any node. After an unknown outcome, the caller can send the same bytes again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::time::Duration;

use cybermesh_proto::consensus::{Item, ItemKind};
use cybermesh_proto::{Class, Code, ItemId, Refusal};
use cybermesh_service::process::lock;
use cybermesh_service::{Exit, Failure};
use tokio::time::{Instant, timeout_at};

use super::votes::{Delivery, Vote, Votes, depends_on_state};
use super::{Cluster, Notice};
use crate::error::{Result, unknown_outcome};
use crate::race::{Order, Race};
use crate::rpc::first_id;
use crate::traffic::{Position, Traffic};
use crate::{Client, ClientError, Endpoint, ProvenItem};

/// One attempt waits between 1 s and 5 s for the outcome.
const WAIT_MIN: Duration = Duration::from_secs(1);
const WAIT_MAX: Duration = Duration::from_secs(5);
/// Running attempts get 2 s beyond the deadline, in which a live node says why it has no outcome.
const OVERTIME: Duration = Duration::from_secs(2);
/// A submission lasts at most one year, so that its deadline cannot overflow the clock.
const WITHIN_MAX: Duration = Duration::from_secs(365 * 86_400);

/// An item that has an outcome.
pub struct Sent {
    /// The proven outcome.
    pub proven: ProvenItem,
    /// The node that returned the outcome.
    pub node: String,
    /// The number of attempts.
    pub attempts: u32,
}

/// One item on its way.
struct Submission<'a> {
    item: &'a Item,
    id: ItemId,
    until: Instant,
    trail: Mutex<Trail>,
}

/// Where an item has been, which decides what to say if it gets no outcome.
#[derive(Default)]
struct Trail {
    attempts: u32,
    /// The nodes that have got the item, and have not refused it.
    holders: BTreeSet<usize>,
    /// The nodes that have accepted it, each with its reason for the delay.
    accepted: BTreeMap<usize, String>,
    /// The last refusal of each node.
    refusals: BTreeMap<usize, ClientError>,
    /// The last error that is no refusal.
    error: Option<ClientError>,
    /// A proven outcome that another copy of the item could still change.
    provisional: Option<Sent>,
}

impl Cluster {
    /// Submits an item until its outcome is proven, the nodes agree to refuse it, or `within` has
    /// elapsed. The outcome of a bundle is that of its first event. The call waits for a quota
    /// that frees in time, and returns an outcome that is not final only at the deadline.
    ///
    /// If the item may still be applied, the failure has [`Exit::OutcomeUnknown`].
    pub async fn submit(
        &self,
        kind: ItemKind,
        bytes: Vec<u8>,
        within: Duration,
    ) -> Result<Sent, Failure> {
        let invalid = |why| Failure::failed_check("the item is invalid and was not sent", why);
        let too_large = Refusal::new(Code::WireTooLarge, "the item exceeds the size limit");
        let item = kind.item(bytes).ok_or_else(|| invalid(too_large))?;
        let submission = Submission {
            id: first_id(&item).map_err(invalid)?,
            item: &item,
            until: Instant::now() + within.min(WITHIN_MAX),
            trail: Mutex::default(),
        };

        let attempt = |node, traffic| self.vote_on_item(node, traffic, &submission);
        let agreed = Box::pin(self.agree(&self.shared.order, attempt));
        let agreed = timeout_at(submission.until + OVERTIME, agreed).await;
        let mut trail = std::mem::take(&mut *lock(&submission.trail));

        let sent = match agreed {
            Ok((_, Delivery::Decided(sent))) => sent,
            Ok((node, Delivery::Refused(refusal))) => {
                return Err(self.refused(submission.id, &trail, node, refusal));
            }
            Ok((_, Delivery::Busy)) | Err(_) => match trail.provisional.take() {
                Some(sent) => sent,
                None => return Err(self.timed_out(submission.id, trail)),
            },
        };

        // From now on, each read includes the effects of the item.
        let verified = &sent.proven.verified;
        self.note_proven(Position {
            epoch: verified.epoch,
            height: verified.height,
            time_ms: verified.time_us.ms(),
        });
        Ok(Sent {
            attempts: trail.attempts,
            ..sent
        })
    }

    /// Submits by a protocol of the caller, under the same rule as [`Self::submit`]. An error of
    /// `attempt` is no vote, so the call goes on until the caller drops it.
    pub async fn submit_by<T, F>(&self, attempt: impl Fn(Client) -> F) -> Delivery<T>
    where
        F: Future<Output = Result<Vote<T>>>,
    {
        let attempt = async |node, traffic| match self.connection(node, &traffic).await {
            Ok(client) => attempt(client).await,
            Err(ClientError::Refused { refusal, .. }) if is_permanent(refusal.code) => {
                Ok(Vote::refused(refusal))
            }
            Err(error) => Err(error),
        };
        self.agree(&self.shared.order, attempt).await.1
    }

    /// Works like [`Self::submit_by`], for a client that has no credential for gRPC yet.
    pub async fn submit_to<T, F>(&self, attempt: impl Fn(Endpoint) -> F) -> Delivery<T>
    where
        F: Future<Output = Result<Vote<T>>>,
    {
        let attempt = |node: usize, _| attempt(self.nodes[node].clone());
        self.agree(&self.shared.order, attempt).await.1
    }

    /// Collects votes until enough agree, and returns it with the node that cast it last.
    pub(super) async fn agree<T, F>(
        &self,
        order: &Order,
        attempt: impl Fn(usize, Traffic) -> F,
    ) -> (usize, Delivery<T>)
    where
        F: Future<Output = Result<Vote<T>>>,
    {
        // Each node orders its own copy of an item, so a fixed wait would multiply the load of an
        // overloaded cluster.
        let earlier = self.known().decided;
        let mut race = Race::new(order, attempt).after(earlier);
        let mut votes = Votes::default();
        let mut undecided = BTreeSet::new();
        loop {
            let (node, vote) = match race.next().await {
                (node, Ok(vote)) => (node, vote),
                // If the cluster can't decide, each node says so, and the caller reports that once.
                (node, Err(ClientError::Undecided { .. })) => {
                    order.demote(node);
                    undecided.insert(node);
                    continue;
                }
                (node, Err(error)) => {
                    order.demote(node);
                    self.report_skipped(node, error.into());
                    continue;
                }
            };
            let Some(delivery) = votes.add(node, vote, self.quorums()) else {
                continue;
            };

            // A node that the result contradicts has lied or is behind, so it is last from now on.
            for (contradicted, why) in votes.against(&delivery) {
                order.demote(contradicted);
                let name = &self.nodes[contradicted].name;
                self.report_skipped(contradicted, ClientError::refused(name, why).into());
            }
            undecided.remove(&node);
            for silent in race.silent().into_iter().chain(undecided) {
                let name = &self.nodes[silent].name;
                let why = Failure::new(Exit::Unhealthy, format!("{name} gave no outcome in time"));
                self.report_skipped(silent, why);
            }
            if matches!(delivery, Delivery::Decided(_)) {
                let decided = &mut self.known().decided;
                *decided = race.round_trip.map(|newest| newest.or_slower(*decided));
            }
            return (node, delivery);
        }
    }

    async fn vote_on_item(
        &self,
        node: usize,
        traffic: Traffic,
        submission: &Submission<'_>,
    ) -> Result<Vote<Sent>> {
        lock(&submission.trail).attempts += 1;
        let result = self.try_node(node, &traffic, submission).await;
        let name = &self.nodes[node].name;
        let mut trail = lock(&submission.trail);

        let error = match result {
            Ok(proven) => {
                let outcome = proven.verified.outcome;
                let sent = Sent {
                    proven,
                    node: name.clone(),
                    attempts: 0,
                };
                // A validator can put an event into a block twice, and prove the copy's outcome.
                if outcome == Code::EventSeqUsed {
                    return Ok(Vote::reported(sent));
                } else if outcome.is_final() {
                    return Ok(Vote::proven(sent));
                }
                trail.provisional = Some(sent);
                return Err(ClientError::refused(name, outcome.refusal("a copy")));
            }
            Err(error) => error,
        };

        let ClientError::Refused { refusal, .. } = &error else {
            trail.error = Some(error.clone());
            return Err(error);
        };
        trail.refusals.insert(node, error.clone());
        let remaining = submission.until.saturating_duration_since(Instant::now());
        if is_worth_retrying(refusal, remaining) {
            return Err(error);
        }
        Ok(Vote::refused(refusal.clone()))
    }

    /// Submits the item to one node, and waits for its proven outcome.
    async fn try_node(
        &self,
        node: usize,
        traffic: &Traffic,
        submission: &Submission<'_>,
    ) -> Result<ProvenItem> {
        let Submission { id, trail, .. } = submission;
        let client = self.connection(node, traffic).await?;
        // Replies are no progress here: a node that is cut off accepts the item promptly, too.
        let mut client = client.observed_by(&Traffic::default());

        let is_first_copy = lock(trail).holders.insert(node);
        if let Err(error) = client.submit(submission.item).await {
            // The item itself may have used its number, through another node.
            if error.refusal_code() == Some(Code::EventSeqUsed)
                && let Ok(Some(proven)) = client.item(*id, 0).await
            {
                return Ok(proven);
            }
            if is_first_copy && error.refusal_code().is_some() {
                lock(trail).holders.remove(&node);
            }
            return Err(error);
        }
        let no_outcome = "has no outcome yet".to_owned();
        lock(trail)
            .accepted
            .entry(node)
            .or_insert(no_outcome.clone());

        // Only an invalid reply keeps its own error, so that the lie is reported.
        let remaining = submission.until.saturating_duration_since(Instant::now());
        let wait_ms = remaining.clamp(WAIT_MIN, WAIT_MAX).as_millis() as u32;
        let cause = match client.item(*id, wait_ms).await {
            Ok(Some(proven)) => {
                self.keep(node, client);
                return Ok(proven);
            }
            Ok(None) => match client.status().await {
                Ok((status, _)) if !status.reason.is_empty() => {
                    format!("cannot decide now ({})", status.reason)
                }
                _ => no_outcome,
            },
            Err(error @ ClientError::InvalidReply { .. }) => return Err(error),
            Err(error) => format!("then {error}"),
        };
        let accepted = {
            let mut trail = lock(trail);
            trail.accepted.insert(node, cause.clone());
            trail.accepted.len()
        };

        // One node alone may just be cut off. Near the deadline, the error will say the same.
        if accepted >= self.quorums().honest && submission.until > Instant::now() + WAIT_MAX {
            let why = format!("{} {cause}", client.name());
            self.report(&Notice::Undecided { id: *id, why });
        }
        Err(ClientError::Undecided {
            node: client.name().to_owned(),
            id: *id,
            cause,
        })
    }

    /// Returns the error for a refusal on which enough nodes agree.
    fn refused(&self, id: ItemId, trail: &Trail, node: usize, refusal: Refusal) -> Failure {
        // The node that has the item may pass it on when the refusal no longer holds. The item
        // may even be the cause, if it has ended this client's access.
        let may_pass = depends_on_state(refusal.code) || refusal.code == Code::QuotaExceeded;
        // A silent node would refuse a missing right too, unless it is malicious (ADR 0089).
        let silent = trail.holders.first().filter(|_| {
            refusal.code == Code::QuotaExceeded || refusal.code.name().starts_with("authn")
        });
        match trail.accepted.keys().next().or(silent) {
            Some(holder) if may_pass => {
                let holder = &self.nodes[*holder].name;
                let cause = format!("{holder} has got it, but other nodes refuse it");
                Failure {
                    because: Some(refusal),
                    ..unknown_outcome(id, &cause)
                }
            }
            _ => ClientError::refused(&self.nodes[node].name, refusal).into(),
        }
    }

    /// Returns the error for an item that has no outcome at the deadline.
    fn timed_out(&self, id: ItemId, mut trail: Trail) -> Failure {
        if let Some((node, cause)) = trail.accepted.pop_first() {
            let node = self.nodes[node].name.clone();
            return ClientError::Undecided { node, id, cause }.into();
        }
        if let Some(holder) = trail.holders.first() {
            let holder = &self.nodes[*holder].name;
            return unknown_outcome(
                id,
                &format!("it was sent to {holder}, which has not replied"),
            );
        }

        let refusals = || trail.refusals.values();
        let is_agreed = |refusal: &&ClientError| {
            let alike = refusals().filter(|other| other.refusal_code() == refusal.refusal_code());
            alike.count() >= self.quorums().honest
        };
        if let Some(refusal) = refusals().find(is_agreed) {
            return refusal.clone().into();
        }
        match trail.refusals.pop_first() {
            // A node that is alone with its refusal may be lying, and may have kept the item.
            Some((_, refusal)) => {
                unknown_outcome(id, &format!("no other node confirms that {refusal}"))
            }
            None => {
                let silence = ClientError::unreachable("the cluster", "no node has answered");
                let failure = Failure::from(trail.error.unwrap_or(silence));
                Failure {
                    what: format!("nothing was sent: {}", failure.what),
                    ..failure
                }
            }
        }
    }
}

/// Returns whether an attempt within the `remaining` time may get another answer.
fn is_worth_retrying(refusal: &Refusal, remaining: Duration) -> bool {
    let frees_in_time = refusal
        .retry_after_ms
        .is_some_and(|ms| Duration::from_millis(ms) < remaining);
    frees_in_time || !is_permanent(refusal.code)
}

/// Returns whether a refusal is about the item or the client, so that an immediate retry would get
/// it again. A full mempool is only a passing state of one node.
pub fn is_permanent(code: Code) -> bool {
    matches!(
        code,
        Code::EventSeqUsed
            | Code::EventTooManyStreams
            | Code::ConfigUnsafe
            | Code::GovernanceQuorumLost
    ) || code.name().starts_with("auth")
        || (code.class() == Class::NotInBlock && !code.name().starts_with("mempool"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Judges a refusal that arrives 5 s before the deadline.
    fn is_retried(code: Code, retry_after_ms: Option<u64>) -> bool {
        let refusal = Refusal {
            retry_after_ms,
            ..Refusal::new(code, "")
        };
        is_worth_retrying(&refusal, Duration::from_secs(5))
    }

    #[test]
    fn used_quota_is_a_refusal_only_if_it_frees_too_late() {
        assert!(is_retried(Code::QuotaExceeded, Some(4000)));
        assert!(!is_retried(Code::QuotaExceeded, Some(6000)));
    }

    #[test]
    fn full_mempool_or_window_is_worth_another_attempt() {
        assert!(is_retried(Code::MempoolFull, None));
        assert!(is_retried(Code::EventWindowFull, None));
    }
}
