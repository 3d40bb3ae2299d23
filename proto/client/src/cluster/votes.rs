//! Decides what has become of a submission, from proven rows and from the reports of nodes, of which f
//! may lie.
//!
//! The state stores a *mark*, the start of the event's ID, for at least a stream's newest 65,536
//! numbers (docs/spec/effects.md, §3). One node can therefore prove that an event has used its
//! number. Every other answer needs several nodes that agree.

use std::collections::{BTreeMap, BTreeSet};

use cybermesh_model::rows::{Chunk, Marks, ProducerId, Stream, keys};
use cybermesh_proto::event::{Bundle, SignedEvent};
use cybermesh_proto::{Code, Outcome, Refusal};

use super::link::{BundleReport, Rows};
use super::quorums::Quorums;
use crate::ClientError;

/// The state of one event's sequence number.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Number {
    /// No event has used the number.
    Unused,
    /// The event has provably used its number. A node reports the outcome and the height, which are
    /// not verified.
    Own {
        /// The outcome.
        outcome: Outcome,
        /// The height of the block.
        height: u64,
    },
    /// Another event has used the number.
    Taken,
    /// The number is closed, or used and older than the marks.
    Old,
}

/// The end of a submission.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Delivery<T> {
    /// A block has decided the item, now or earlier.
    Decided(T),
    /// The nodes refuse the item. Some events of a bundle may have used their numbers.
    Refused(Refusal),
    /// The pools are full, or the producer has used its share of them. A later attempt may succeed.
    Busy,
}

/// One node's answer to a submission.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Vote<T> {
    delivery: Delivery<T>,
    is_proven: bool,
    /// What an unproven outcome says, if two of them can differ.
    claim: Vec<Option<Code>>,
}

impl<T> Vote<T> {
    /// The node has proven this outcome.
    pub const fn proven(outcome: T) -> Self {
        Self {
            delivery: Delivery::Decided(outcome),
            is_proven: true,
            claim: Vec::new(),
        }
    }

    /// The node reports this outcome without a proof.
    pub const fn reported(outcome: T) -> Self {
        Self {
            delivery: Delivery::Decided(outcome),
            is_proven: false,
            claim: Vec::new(),
        }
    }

    /// Works like [`Self::reported`], but agrees only with reports that have the same codes.
    pub fn reported_with(outcome: T, codes: Vec<Option<Code>>) -> Self {
        Self {
            claim: codes,
            ..Self::reported(outcome)
        }
    }

    /// The node refuses the item, and a retry would not change that.
    pub const fn refused(refusal: Refusal) -> Self {
        Self {
            delivery: Delivery::Refused(refusal),
            is_proven: false,
            claim: Vec::new(),
        }
    }

    pub(super) const fn busy() -> Self {
        Self {
            delivery: Delivery::Busy,
            is_proven: false,
            claim: Vec::new(),
        }
    }

    /// Returns how many nodes must give this answer before it is accepted.
    fn needed(&self, quorums: Quorums) -> usize {
        match &self.delivery {
            _ if self.is_proven => 1,
            // A node that is behind may refuse in good faith, and a liar may repeat that refusal.
            Delivery::Refused(refusal) if depends_on_state(refusal.code) => quorums.current,
            // Nothing proves these answers, so an honest node must be among those that give them.
            _ => quorums.honest,
        }
    }
}

/// Returns whether a node may give this refusal only because it lacks a recent change of keys,
/// rights, administrators or agents.
pub(super) fn depends_on_state(code: Code) -> bool {
    let family = code.name().split('.').next();
    match code {
        Code::AuthnDenySignature | Code::AuthnDenySignatureList | Code::AuthnDenyAlgorithm => false,
        Code::EventCustody => true,
        _ => matches!(
            family,
            Some("authn" | "authz" | "governance" | "ticket" | "agent")
        ),
    }
}

impl Vote<Vec<Number>> {
    /// Combines proven numbers, none of them unused, with a node's report.
    ///
    /// The rows cannot tell whether an old number was used by this event, or was closed without it.
    /// The node's history can: if it reaches back to the event and has no outcome for it, the event
    /// never used the number, and the vote is a refusal.
    pub(super) fn of_used(bundle: &Bundle, numbers: Vec<Number>, report: &BundleReport) -> Self {
        for (position, (signed, number)) in bundle.events().iter().zip(&numbers).enumerate() {
            let event = signed.event();
            let lacks_outcome = match report.outcomes.get(&position) {
                // These two outcomes only say that the number was already gone.
                Some((outcome, _)) => {
                    matches!(
                        outcome.code(),
                        Some(Code::EventSeqUsed | Code::EventSeqTaken)
                    )
                }
                None => true,
            };
            let has_whole_history = report.outcomes_since_ms == 0;
            let is_in_history = has_whole_history || event.created_at_ms > report.outcomes_since_ms;

            if *number == Number::Old && lacks_outcome && is_in_history {
                let note = format!(
                    "seq {} of stream {} is closed, or another event has it",
                    event.seq, event.stream
                );
                return Self::refused(Refusal::new(Code::EventSeqUsed, note));
            }
        }

        // The marks prove who has used each number, unless it is older than they are.
        if numbers.contains(&Number::Old) {
            Self::reported(numbers)
        } else {
            Self::proven(numbers)
        }
    }
}

impl<T> Delivery<T> {
    /// Takes the shorter wait, and any event at fault, from a refusal with the same code. A liar
    /// that casts the last vote can thus neither lengthen the wait nor leave the event out. It can
    /// still name a wrong one, so a named event is only isolated, and never dropped.
    fn merge_advice(&mut self, other: &Self) {
        if let (Self::Refused(refusal), Self::Refused(other)) = (self, other)
            && refusal.code == other.code
        {
            refusal.retry_after_ms = refusal.retry_after_ms.min(other.retry_after_ms);
            refusal.event = refusal.event.or(other.event);
        }
    }

    fn agrees_with(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Refused(refusal), Self::Refused(other)) => refusal.code == other.code,
            (Self::Decided(_), Self::Decided(_)) | (Self::Busy, Self::Busy) => true,
            _ => false,
        }
    }
}

/// The newest answer of each node about one item.
pub(super) struct Votes<T>(BTreeMap<usize, Vote<T>>);

impl<T> Default for Votes<T> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<T> Votes<T> {
    /// Counts an answer, and returns it if enough nodes agree.
    pub(super) fn add(
        &mut self,
        node: usize,
        vote: Vote<T>,
        quorums: Quorums,
    ) -> Option<Delivery<T>> {
        // A node counts once, so a liar cannot reach a quorum by repeating itself.
        self.0.remove(&node);

        let agrees = |other: &&Vote<T>| {
            other.delivery.agrees_with(&vote.delivery) && other.claim == vote.claim
        };
        if self.0.values().filter(agrees).count() + 1 < vote.needed(quorums) {
            self.0.insert(node, vote);
            return None;
        }

        let mut delivery = vote.delivery;
        for other in self.0.values() {
            delivery.merge_advice(&other.delivery);
        }
        Some(delivery)
    }

    /// Returns the nodes whose answers contradict the accepted one, each with its claim.
    pub(super) fn against(&self, result: &Delivery<T>) -> impl Iterator<Item = (usize, Refusal)> {
        let contradicted = self
            .0
            .iter()
            .filter(|(_, vote)| !vote.delivery.agrees_with(result));
        contradicted.map(|(node, vote)| {
            let claim = match &vote.delivery {
                Delivery::Refused(refusal) => refusal.clone(),
                Delivery::Busy => Refusal::new(Code::MempoolFull, "other nodes have room"),
                Delivery::Decided(_) => {
                    Refusal::new(Code::NodeOldProof, "other nodes contradict its outcome")
                }
            };
            (*node, claim)
        })
    }
}

/// The rows that tell about the numbers of a bundle. All events of a bundle have one stream, and
/// consecutive numbers.
pub(super) struct StreamRows<'a> {
    events: &'a [SignedEvent],
    producer: ProducerId<'a>,
    stream: u32,
}

impl<'a> StreamRows<'a> {
    pub(super) fn of(bundle: &'a Bundle) -> Self {
        let first = bundle.first().event();
        let producer = ProducerId {
            tenant: &first.tenant,
            kid: bundle.seal().producer(),
        };
        Self {
            events: bundle.events(),
            producer,
            stream: first.stream,
        }
    }

    /// Returns the keys of the rows that [`Self::numbers`] reads.
    pub(super) fn keys(&self) -> BTreeSet<Vec<u8>> {
        let mut wanted = BTreeSet::from([keys::stream(self.producer, self.stream)]);
        for (first_seq, _) in self.groups() {
            wanted.insert(self.marks_key(first_seq));
            wanted.insert(self.chunk_key(first_seq));
        }
        wanted
    }

    /// Returns the state of each event's number. `rows` must answer [`Self::keys`].
    pub(super) fn numbers(
        &self,
        rows: &Rows,
        report: &BundleReport,
    ) -> Result<Vec<Number>, ClientError> {
        let window: Stream = rows
            .get(&keys::stream(self.producer, self.stream))?
            .unwrap_or_default();
        let mut numbers = Vec::new();

        for (first_seq, events) in self.groups() {
            let chunk: Option<Chunk> = rows.get(&self.chunk_key(first_seq))?;
            let stored: Marks = rows.get(&self.marks_key(first_seq))?.unwrap_or_default();
            // The marks of the newest group are kept in the stream's own row.
            let is_newest = group_of(first_seq) == group_of(window.top);
            let marks = if is_newest { &window.newest } else { &stored };

            for signed in events {
                let seq = signed.event().seq;
                if !window.is_used(seq, chunk.as_ref()) {
                    numbers.push(Number::Unused);
                    continue;
                }

                let position = numbers.len();
                let (_, offset) = Marks::place(seq);
                let number = match marks.users.get(offset) {
                    // The reported outcome counts only if the mark is this event's. A node could
                    // otherwise call an event applied whose number went to another one.
                    Some(mark) if *mark == Marks::of(signed.id()) => {
                        let unreported =
                            (Outcome::of(Code::EventSeqUsed), rows.decision.height.get());
                        let (outcome, height) = report
                            .outcomes
                            .get(&position)
                            .copied()
                            .unwrap_or(unreported);
                        Number::Own { outcome, height }
                    }
                    // The mark is no longer kept, or the number was closed without an event.
                    None | Some(0) => Number::Old,
                    Some(_) => Number::Taken,
                };
                numbers.push(number);
            }
        }
        Ok(numbers)
    }

    /// Returns the runs of events that share a row of marks, each with its first number.
    fn groups(&self) -> impl Iterator<Item = (u64, &'a [SignedEvent])> {
        let runs = self
            .events
            .chunk_by(|a, b| group_of(a.event().seq) == group_of(b.event().seq));
        runs.filter_map(|run| Some((run.first()?.event().seq, run)))
    }

    fn marks_key(&self, seq: u64) -> Vec<u8> {
        keys::marks(self.producer, self.stream, group_of(seq))
    }

    fn chunk_key(&self, seq: u64) -> Vec<u8> {
        let (chunk, _) = Chunk::place(seq);
        keys::chunk(self.producer, self.stream, chunk)
    }
}

/// Returns the group of marks to which a sequence number belongs.
fn group_of(seq: u64) -> u64 {
    let (group, _) = Marks::place(seq);
    group
}

#[cfg(test)]
mod tests;
