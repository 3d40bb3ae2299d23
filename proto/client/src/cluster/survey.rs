//! Queries that need the answer of every node: their status, and outcomes that come without proofs.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cybermesh_api::pb;
use cybermesh_proto::consensus::{Decision, ValidatorSet};
use cybermesh_proto::{Code, ItemId, Outcome};
use futures::StreamExt as _;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};

use super::Cluster;
use super::quorums::Quorums;
use crate::error::Result;
use crate::race::PATIENCE;
use crate::traffic::Traffic;
use crate::{Client, ClientError};

/// A survey waits 20 s for the first node's answer.
const FIRST_ANSWER_MAX: Duration = Duration::from_secs(20);
/// The other nodes then have 3 s. A frozen node accepts connections, and would hold back the whole
/// report.
const LATER_ANSWERS_MAX: Duration = Duration::from_secs(3);

/// After f + 1 reports of outcomes that may all lag behind, the other nodes have at least 15 s. A
/// liar may never answer.
const LONG_PATIENCE: Duration = Duration::from_secs(15);

/// The answer of one node.
pub struct NodeStatus {
    /// The status that the node reports, which is not verified.
    pub status: pb::Status,
    /// The newest proven decision.
    pub newest: Option<Decision>,
    /// The proven validators after that decision.
    pub validators: ValidatorSet,
    /// The names of the validators of the genesis that are not among them.
    pub removed: Vec<String>,
}

/// The outcome of each item, or the error of its call. An item is absent if the node says that it
/// has no outcome.
type OutcomeReplies = BTreeMap<ItemId, Result<Outcome, ClientError>>;

impl Cluster {
    /// Runs a query on every node, for a command that is about the nodes themselves. Returns their
    /// results in the order of [`Self::nodes`]. A silent node delays the call only briefly.
    pub async fn ask_each<T, F>(&self, query: impl Fn(Client) -> F) -> Vec<Result<T>>
    where
        F: Future<Output = Result<T>>,
    {
        let time_limit = |earlier: Duration, _, elapsed| earlier.min(elapsed + LATER_ANSWERS_MAX);
        self.gather(FIRST_ANSWER_MAX, time_limit, query).await
    }

    /// Returns the status of each node.
    pub async fn survey(&self) -> Vec<Result<NodeStatus>> {
        self.ask_each(status_of).await
    }

    /// Tells every node at this interval whether this bridge reaches Kafka, without end. `problem`
    /// returns an empty text while it does. No node waits for another.
    pub async fn report_bridge(&self, period: Duration, problem: impl Fn() -> String) {
        let to_node = async |node| {
            let mut client: Option<Client> = None;
            let mut ticks = interval(period);
            ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
            loop {
                ticks.tick().await;
                let attempt = async {
                    let kept = match client.take() {
                        Some(kept) => kept,
                        None => self.connection(node, &Traffic::default()).await.ok()?,
                    };
                    let request = pb::GetStatusRequest {
                        proof: false,
                        bridge_problem: Some(problem()),
                    };
                    kept.queries().get_status(request).await.ok()?;
                    Some(kept)
                };
                // The bridge's other requests log the nodes that fail.
                client = timeout(FIRST_ANSWER_MAX, attempt).await.ok().flatten();
            }
        };
        join_all((0..self.nodes.len()).map(to_node)).await;
    }

    /// Returns the outcomes that so many nodes report that one of them is honest. The other items
    /// are omitted. The call fails if too few nodes have answered to confirm or to refute a
    /// reported outcome.
    pub async fn outcomes(&self, ids: &BTreeSet<ItemId>) -> Result<BTreeMap<ItemId, Outcome>> {
        let limit =
            |earlier, answers, elapsed| time_limit(self.quorums(), earlier, answers, elapsed);
        let query = async |mut client: Client| {
            // A new connection knows only the validators of the genesis. The status proves the
            // present ones.
            client.status().await?;
            self.note_faults(&client);
            Ok(outcomes_at(&client, ids).await)
        };
        let answers = self.gather(Duration::MAX, limit, query).await;

        let mut outcomes = BTreeMap::new();
        for id in ids {
            if let Some(outcome) = agreed_outcome(id, &answers, self.quorums())? {
                outcomes.insert(*id, outcome);
            }
        }
        Ok(outcomes)
    }

    /// Queries all nodes at once. After each success, `time_limit` gets the previous limit, the
    /// number of successes and the elapsed time. A node that is down may fail at once, so failures
    /// don't shorten the wait.
    async fn gather<T, F>(
        &self,
        mut limit: Duration,
        time_limit: impl Fn(Duration, usize, Duration) -> Duration,
        query: impl Fn(Client) -> F,
    ) -> Vec<Result<T>>
    where
        F: Future<Output = Result<T>>,
    {
        let mut results = Vec::new();
        let mut calls = FuturesUnordered::new();
        for (node, endpoint) in self.nodes.iter().enumerate() {
            let silence = ClientError::unreachable(&endpoint.name, "no answer came in time");
            results.push(Err(silence));

            let query = &query;
            calls.push(async move {
                match self.connection(node, &Traffic::default()).await {
                    Ok(client) => (node, query(client).await),
                    Err(error) => (node, Err(error)),
                }
            });
        }

        let began = Instant::now();
        let mut successes = 0;
        while let Ok(Some((node, result))) =
            timeout(limit.saturating_sub(began.elapsed()), calls.next()).await
        {
            if result.is_ok() {
                successes += 1;
                limit = time_limit(limit, successes, began.elapsed());
            }
            results[node] = result;
        }
        results
    }
}

/// Asks one node for its status, and proves the validators that follow its newest decision.
async fn status_of(mut client: Client) -> Result<NodeStatus> {
    let (status, newest) = client.status().await?;
    // The decision may end its epoch, and the validators after it are then those of the next epoch.
    if let Some(newest) = &newest {
        client.follow_past(newest).await?;
    }

    let validators = client.light_client().committee().set.clone();
    // Callers know their nodes by name. A validator that has new keys under its old name is
    // therefore not removed.
    let founders = &client.genesis().validators;
    let removed = founders
        .iter()
        .filter(|founder| validators.iter().all(|member| member.name != founder.name))
        .map(|founder| founder.name.as_str().to_owned())
        .collect();
    Ok(NodeStatus {
        status,
        newest,
        validators,
        removed,
    })
}

/// Returns the time limit of a query to all nodes, after one more answer has arrived. The
/// slowest nodes may be the only ones that keep old outcomes, so they get as much time again as
/// has elapsed.
fn time_limit(quorums: Quorums, earlier: Duration, answers: usize, elapsed: Duration) -> Duration {
    if answers >= quorums.current {
        elapsed + elapsed.max(PATIENCE)
    } else if answers >= quorums.honest {
        elapsed + elapsed.max(LONG_PATIENCE)
    } else {
        earlier
    }
}

/// Asks one node for the outcomes, without waiting for those that it lacks.
async fn outcomes_at(client: &Client, ids: &BTreeSet<ItemId>) -> OutcomeReplies {
    let mut replies = client.outcomes(ids.iter().copied(), Duration::ZERO).await;

    // Thousands of calls exhaust the node's rate limit, and a few of them lose every attempt to
    // the others. These few get a second round.
    let rate_limited: Vec<ItemId> = replies
        .extract_if(
            ..,
            |_, reply| matches!(reply, Err(error) if error.refusal_code() == Some(Code::ApiRate)),
        )
        .map(|(id, _)| id)
        .collect();
    replies.extend(
        client
            .outcomes(rate_limited.into_iter(), Duration::ZERO)
            .await,
    );
    replies
}

/// Returns the outcome of one item if enough nodes agree on it, or `None` if enough nodes have
/// answered without agreeing on one.
fn agreed_outcome(
    id: &ItemId,
    answers: &[Result<OutcomeReplies>],
    quorums: Quorums,
) -> Result<Option<Outcome>, ClientError> {
    let mut reported = Vec::new();
    let mut failed_calls = Vec::new();
    for answer in answers {
        let replies = match answer {
            Ok(replies) => replies,
            Err(error) => {
                failed_calls.push(error);
                continue;
            }
        };
        match replies.get(id) {
            Some(Ok(outcome)) => reported.push(*outcome),
            // A node that has pruned gives this refusal for each id that it does not know, so the
            // refusal counts as the answer "no outcome".
            Some(Err(error)) if error.refusal_code() == Some(Code::ApiPruned) => {}
            Some(Err(error)) => failed_calls.push(error),
            None => {}
        }
    }

    // These outcomes come without proofs. Liars alone must not be able to call an item applied.
    for outcome in &reported {
        let agreeing = reported.iter().filter(|other| *other == outcome).count();
        if agreeing >= quorums.honest {
            return Ok(Some(*outcome));
        }
    }

    // Nor must liars be able to hide an outcome, because the caller would send a decided item
    // again. Overruling a node that reports one takes the larger quorum. A failed call says nothing
    // about the item, so it is not counted.
    let needed = if reported.is_empty() {
        quorums.honest
    } else {
        quorums.current
    };
    let answered = answers.len() - failed_calls.len();
    if answered < needed
        && let Some(error) = failed_calls.first()
    {
        return Err((*error).clone());
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_quick_answers_do_not_shorten_the_time_of_the_last_node() {
        let quorums = Quorums::new(4, 1);

        let after_one = time_limit(quorums, Duration::MAX, 1, Duration::ZERO);
        assert_eq!(after_one, Duration::MAX);

        let after_two = time_limit(quorums, after_one, 2, Duration::ZERO);
        assert_eq!(after_two, Duration::from_secs(15));

        // The third answer takes 14 s, so the last node gets as much again.
        let after_three = time_limit(quorums, after_two, 3, Duration::from_secs(14));
        assert_eq!(after_three, Duration::from_secs(28));
    }
}
