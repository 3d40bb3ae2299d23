//! Decides when a read has enough replies, and which one wins (ADR 0089). This is pure logic:
//! `read.rs` queries the nodes, and keeps their results.

use std::time::Duration;

use cybermesh_proto::{Code, Refusal};
use cybermesh_service::{Exit, Failure};
use cybermesh_verify::EpochEnd;

use super::notice::whole_seconds;
use super::quorums::Quorums;
use crate::ClientError;
use crate::race::PATIENCE;
use crate::traffic::Position;

/// A single node's answer is enough for a state of up to 15 s ago. An idle chain makes a block every 10 s.
pub const AGE_MS_MAX: u64 = 15_000;
/// A state that a quorum confirms is old after 30 s. An idle chain with a failed leader pauses for
/// up to 25 s.
const CONFIRMED_AGE_MS_MAX: u64 = 30_000;
/// Clocks may differ by 5 s: a block may be 2 s early, and `Date` only has whole seconds.
const CLOCK_MS_MAX: u64 = 5000;
/// After f + 1 replies, the other nodes have at least 5 s. If they stay silent, so does the chain.
const SHORT_OF_QUORUM: Duration = Duration::from_secs(5);
/// The only node that keeps old data has at least 15 s, because the others refuse at once.
const AFTER_PRUNED: Duration = Duration::from_secs(15);

/// How one node's attempt has ended.
#[derive(Clone, Debug, Default)]
pub(super) struct Reply {
    pub(super) node: String,
    /// The query's error, if it has one.
    pub(super) failure: Option<Failure>,
    /// The state that the node has proven.
    pub(super) position: Option<Position>,
    /// The epoch ends that lead to that state.
    pub(super) ends: Vec<EpochEnd>,
    /// The number of faulty validators that its epoch tolerates.
    pub(super) faults: usize,
    pub(super) was_denied: bool,
    pub(super) clock_ahead_ms: Option<i64>,
}

/// Returns whether a failure is the query's own conclusion from proven data, such as "no agent has
/// this path". Whatever a node causes has a refusal code, or says that the node is unhealthy.
pub(super) fn is_conclusion(failure: &Failure) -> bool {
    failure.because.is_none() && failure.exit != Exit::Unhealthy
}

/// Returns whether a node has declined the request in good form, which an honest node may do.
pub(super) fn is_refusal(failure: &Failure) -> bool {
    failure.because.is_some() && !matches!(failure.exit, Exit::Unhealthy | Exit::VerificationFailed)
}

impl Reply {
    fn is_answer(&self) -> bool {
        self.position.is_some() && self.failure.as_ref().is_none_or(is_conclusion)
    }

    fn is_denial(&self) -> bool {
        !self.is_answer() && self.exit() == Some(Exit::Access)
    }

    fn exit(&self) -> Option<Exit> {
        self.failure.as_ref().map(|failure| failure.exit)
    }

    fn code(&self) -> Option<Code> {
        self.failure.as_ref()?.refusal_code()
    }

    /// Returns whether the other reply suggests that this one is forged or incomplete.
    fn is_disputed_by(&self, other: &Self) -> bool {
        let is_fork = self.ends.iter().zip(&other.ends).any(|(a, b)| a != b);
        let withholds = self.is_answer() && self.was_denied && !other.was_denied;
        other.is_answer() && (is_fork || withholds)
    }
}

/// What the edge does after a reply.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Step {
    AskNext,
    AskAll,
    Finish,
}

/// The end of a read.
#[derive(Debug)]
pub(super) struct Verdict {
    /// The index of the winning reply, in the order of arrival, or the error of the read.
    pub(super) winner: Result<usize, Failure>,
    /// The state of that reply.
    pub(super) position: Option<Position>,
    /// Whether a quorum has answered, so that no liar can have hidden a newer state.
    pub(super) is_confirmed: bool,
    /// Whether all nodes were asked, and too few for a quorum have shown a state.
    pub(super) lacks_quorum: bool,
    /// The other replies that deserve a warning.
    pub(super) skipped: Vec<(usize, Failure)>,
    /// The age of the answer, or of the state that lacks the item, if the user must be told.
    pub(super) old_ms: Option<u64>,
    /// The error of the local clock, if enough nodes have replied to tell.
    pub(super) clock_ahead_ms: Option<i64>,
}

/// The replies to one read.
pub(super) struct Reading {
    listed: usize,
    /// The newest state that the client had seen proven when the read began.
    floor: Position,
    began_ms: u64,
    asks_all: bool,
    replies: Vec<Reply>,
    /// Whether the last reply is good enough by itself.
    is_fresh: bool,
}

impl Reading {
    pub(super) const fn new(listed: usize, floor: Position, began_ms: u64, asks_all: bool) -> Self {
        Self {
            listed,
            floor,
            began_ms,
            asks_all,
            replies: Vec::new(),
            is_fresh: false,
        }
    }

    pub(super) fn add(&mut self, reply: Reply, now_ms: u64) -> Step {
        if let Some(position) = reply.position.filter(|_| reply.is_answer()) {
            let is_old = position.time_ms.saturating_add(AGE_MS_MAX) < self.began_ms;
            let is_ahead = position.time_ms > now_ms.saturating_add(CLOCK_MS_MAX);
            self.asks_all |= is_old || is_ahead;

            // Withholding has no proof, and can turn "blocked" into "not blocked".
            let withholders = self.answers().filter(|(_, other)| other.was_denied).count() + 1;
            let is_credible = !reply.was_denied || withholders >= self.quorums().honest;
            self.is_fresh = !self.asks_all && position >= self.floor && is_credible;
        }
        self.replies.push(reply);

        let enough = self.quorums().current;
        if self.is_fresh
            || self.replies.len() == self.listed
            || self.answers().count() >= enough
            || self.is_denied()
        {
            Step::Finish
        } else if self.asks_all {
            Step::AskAll
        } else {
            Step::AskNext
        }
    }

    /// Returns the least time that the remaining nodes get from now on, or `None` if the replies
    /// so far could all come from liars.
    pub(super) fn patience(&self) -> Option<Duration> {
        let is_orderly =
            |reply: &&Reply| reply.is_answer() || reply.failure.as_ref().is_some_and(is_refusal);
        let orderly = self.replies.iter().filter(is_orderly).count();
        let is_pruned = |reply: &Reply| reply.code() == Some(Code::ApiPruned);

        if orderly < self.quorums().honest {
            None
        } else if self.replies.iter().any(is_pruned) {
            Some(AFTER_PRUNED)
        } else if orderly < self.quorums().current {
            Some(SHORT_OF_QUORUM)
        } else {
            Some(PATIENCE)
        }
    }

    pub(super) fn verdict(&self) -> Verdict {
        // Among equal states, the first to arrive wins.
        let answers = self
            .answers()
            .filter(|(_, reply)| self.lag(reply).is_none());
        let winner = match answers.rev().max_by_key(|(_, reply)| reply.position) {
            _ if self.is_fresh => Ok(self.replies.len() - 1),
            Some((index, _)) if !self.is_denied() => Ok(index),
            _ => Err(self.commonest_failure()),
        };
        let position = winner
            .as_ref()
            .ok()
            .and_then(|index| self.replies[*index].position);

        let mut skipped = Vec::new();
        for (index, reply) in self.replies.iter().enumerate() {
            match (self.flaw(reply), &winner) {
                (None, _) => {}
                (Some(_), Ok(winner)) if *winner == index => {}
                // The error of the read is reported once, however many nodes have given it.
                (Some(flaw), Err(failure)) if is_alike(&flaw, failure) => {}
                (Some(flaw), _) => skipped.push((index, flaw)),
            }
        }

        let Quorums { honest, current } = self.quorums();
        let is_confirmed = current > honest && self.answers().count() >= current;
        let clock_ahead_ms = self.clock_ahead_ms();
        let began_ms = self
            .began_ms
            .saturating_sub_signed(clock_ahead_ms.unwrap_or(0));
        // "Not found" depends on the state's age too: a stopped chain may still apply the item.
        let states = || self.replies.iter().filter_map(|reply| reply.position);
        let dated = match &winner {
            Err(failure) if failure.exit == Exit::NotFound => states().max(),
            _ => position,
        };
        let age_ms = dated.map(|position| began_ms.saturating_sub(position.time_ms));
        let age_ms_max = if is_confirmed || (winner.is_err() && states().count() >= current) {
            CONFIRMED_AGE_MS_MAX
        } else {
            AGE_MS_MAX
        };
        Verdict {
            winner,
            position,
            is_confirmed,
            lacks_quorum: self.asks_all && states().count() < current,

            skipped,
            old_ms: age_ms.filter(|age_ms| *age_ms > age_ms_max),
            clock_ahead_ms,
        }
    }

    fn quorums(&self) -> Quorums {
        let faults = self.replies.iter().map(|reply| reply.faults).max();
        Quorums::new(self.listed, faults.unwrap_or(0))
    }

    fn is_denied(&self) -> bool {
        let denials = self.replies.iter().filter(|reply| reply.is_denial());
        denials.count() >= self.quorums().current
    }

    fn is_disputed(&self, reply: &Reply) -> bool {
        let others = self.replies.iter();
        others.filter(|other| reply.is_disputed_by(other)).count() >= self.quorums().honest
    }

    /// Returns the answers that count, with their indexes.
    fn answers(&self) -> impl DoubleEndedIterator<Item = (usize, &Reply)> {
        let replies = self.replies.iter().enumerate();
        replies.filter(|(_, reply)| reply.is_answer() && !self.is_disputed(reply))
    }

    /// Returns how far a reply is behind the newest one, if that is too far. Refusals count as
    /// well, because the current nodes refuse a query for something that has been removed.
    fn lag(&self, reply: &Reply) -> Option<u64> {
        let credible = self.replies.iter().filter(|other| !self.is_disputed(other));
        let newest = credible.filter_map(|other| other.position).max()?;
        let lag_ms = newest.time_ms.saturating_sub(reply.position?.time_ms);
        (lag_ms > AGE_MS_MAX).then_some(lag_ms)
    }

    /// Says what is wrong with a reply.
    fn flaw(&self, reply: &Reply) -> Option<Failure> {
        if !reply.is_answer() {
            return reply.failure.clone();
        }
        let is_refuted = |fresh: &Reply| self.is_fresh && reply.was_denied && !fresh.was_denied;
        if self.is_disputed(reply) || self.replies.last().is_some_and(is_refuted) {
            let note = "other nodes show other epochs, or rows that it withholds";
            let refusal = Refusal::new(Code::ApiArgument, note);
            return Some(ClientError::invalid_reply(&reply.node, refusal).into());
        }
        Some(behind(&reply.node, self.lag(reply)?))
    }

    /// Returns the failure that most nodes have given. A tie goes to the more telling one.
    fn commonest_failure(&self) -> Failure {
        let flaws: Vec<_> = self
            .replies
            .iter()
            .filter_map(|reply| self.flaw(reply))
            .collect();
        let weight = |failure: &&Failure| {
            let alike = flaws.iter().filter(|other| is_alike(failure, other));
            let is_pruned = failure.refusal_code() == Some(Code::ApiPruned);
            (
                alike.count(),
                is_pruned,
                is_refusal(failure),
                failure.because.is_some(),
            )
        };
        let commonest = flaws.iter().rev().max_by_key(weight).cloned();
        commonest.unwrap_or_else(|| {
            ClientError::unreachable("the cluster", "no node has answered").into()
        })
    }

    /// Returns the clock error that f + 1 nodes report at least, so that no liar can invent one.
    fn clock_ahead_ms(&self) -> Option<i64> {
        let mut errors: Vec<_> = self
            .replies
            .iter()
            .filter_map(|reply| reply.clock_ahead_ms)
            .collect();
        errors.sort_unstable();

        let liars = self.quorums().honest.checked_sub(1)?;
        let low = *errors.get(liars)?;
        let high = *errors.iter().nth_back(liars)?;
        let agreed = if high > 0 { high } else { low.min(0) };
        Some(if agreed.unsigned_abs() > CLOCK_MS_MAX {
            agreed
        } else {
            0
        })
    }
}

fn is_alike(a: &Failure, b: &Failure) -> bool {
    a.exit == b.exit && a.refusal_code() == b.refusal_code()
}

/// Returns the error of a node whose newest state is `lag_ms` older than another node's.
pub fn behind(node: &str, lag_ms: u64) -> Failure {
    let note = format!("its state is {} behind", whole_seconds(lag_ms));
    Failure {
        because: Some(Refusal::new(Code::NodeOldProof, note)),
        ..Failure::unhealthy(
            format!("{node} is out of date"),
            "check its links to the other nodes with `cybermesh status`",
        )
    }
}

#[cfg(test)]
mod tests;
