//! Counts statements, forms QCs and TCs, and detects equivocation (R11).
//!
//! The tally keeps one statement per author, kind and view, from the previous view to `views_ahead`
//! views above the current view. Other views use no memory. A second, different statement for a
//! slot becomes evidence and does not replace the first.
//!
//! A node reports each offense once, identified by kind, epoch, author and slot. The window of
//! views bounds the rate of local detections, and the node remembers the newest [`SEEN_MAX`] of
//! them. [`REPORTS_MAX`] bounds the evidence from peers. The executor ignores an offense that is
//! reported twice.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use cybermesh_proto::consensus::{
    Attestation, Claim, Committee, Evidence, Pair, ProposalStatement, Qc, QuorumSignatures, Signed,
    Slotted, Tc, TimeoutStatement, Vote, VoteStatement,
};
use cybermesh_proto::wire::List;
use cybermesh_proto::{Epoch, ItemId, ValidatorIndex, View};

use crate::invariants::equivocates;

type Slots<S> = BTreeMap<(View, ValidatorIndex), Signed<S>>;

/// The result of counting a statement.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Counted {
    /// The statement is the first for its slot.
    New,
    /// An equal statement was already counted.
    Known,
    /// The author already signed a different statement for this slot.
    Equivocation(Box<Evidence>),
}

/// The statements of the views around the current view.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub(crate) struct Tally {
    proposals: Slots<ProposalStatement>,
    votes: Slots<VoteStatement>,
    timeouts: Slots<TimeoutStatement>,
    /// The newest statements of each author, kept beyond pruning for signer recovery (R15).
    newest: BTreeMap<ValidatorIndex, Newest>,
}

impl Tally {
    pub(crate) fn proposal(&mut self, signed: Signed<ProposalStatement>) -> Counted {
        keep_newest(
            &mut self.newest.entry(signed.author).or_default().proposal,
            &signed,
        );
        count(
            &mut self.proposals,
            signed.statement.view,
            signed,
            Evidence::Proposals,
        )
    }

    pub(crate) fn vote(&mut self, vote: Vote) -> Counted {
        self.remember_vote(&vote);
        count(&mut self.votes, vote.statement.view, vote, Evidence::Votes)
    }

    /// Notes a vote for signer recovery without counting it.
    pub(crate) fn remember_vote(&mut self, vote: &Vote) {
        keep_newest(&mut self.newest.entry(vote.author).or_default().vote, vote);
    }

    pub(crate) fn timeout(&mut self, timeout: Signed<TimeoutStatement>) -> Counted {
        keep_newest(
            &mut self.newest.entry(timeout.author).or_default().timeout,
            &timeout,
        );
        count(
            &mut self.timeouts,
            timeout.statement.view,
            timeout,
            Evidence::Timeouts,
        )
    }

    /// Notes an attestation for signer recovery, and returns whether it is the newest of its
    /// author.
    pub(crate) fn attestation(&mut self, attestation: &Attestation) -> bool {
        keep_newest(
            &mut self
                .newest
                .entry(attestation.author)
                .or_default()
                .attestation,
            attestation,
        )
    }

    /// Builds a QC if q validators voted for `statement`.
    pub(crate) fn qc(&self, statement: &VoteStatement, committee: &Committee) -> Option<Qc> {
        let quorum = committee.quorum();
        if self.votes_for(statement).count() < quorum {
            return None;
        }

        // A certificate has exactly q signers (ADR 0005).
        let signatures = self
            .votes_for(statement)
            .take(quorum)
            .map(|vote| (vote.author, vote.signature.clone()));
        let votes = QuorumSignatures::new(signatures.collect())?;

        let VoteStatement {
            epoch,
            view,
            height,
            block,
            ..
        } = *statement;
        Some(Qc {
            epoch,
            view,
            height,
            block,
            votes,
        })
    }

    fn votes_for<'a>(&'a self, statement: &'a VoteStatement) -> impl Iterator<Item = &'a Vote> {
        of_view(&self.votes, statement.view).filter(move |vote| vote.statement == *statement)
    }

    /// Whether a validator has voted in a view.
    pub(crate) fn has_voted(&self, author: ValidatorIndex, view: View) -> bool {
        self.votes.contains_key(&(view, author))
    }

    /// Returns the number of timeouts for a view.
    pub(crate) fn timeout_count(&self, view: View) -> usize {
        of_view(&self.timeouts, view).count()
    }

    /// Builds a TC if q timeouts of the view claim at most `high_qc`.
    pub(crate) fn tc(&self, view: View, high_qc: &Qc, committee: &Committee) -> Option<Tc> {
        // R5: a timeout counts only once a QC at least as new as its claim is known. Otherwise a
        // liar could claim a QC that does not exist, and no leader could satisfy the TC (R2).
        let covered: Vec<_> = of_view(&self.timeouts, view)
            .filter(|timeout| timeout.statement.hqc_view <= high_qc.view)
            .collect();
        let quorum = committee.quorum();
        if covered.len() < quorum {
            return None;
        }

        let claims = covered.iter().take(quorum).map(|timeout| Claim {
            author: timeout.author,
            hqc_view: timeout.statement.hqc_view,
            hqc_block: timeout.statement.hqc_block,
            signature: timeout.signature.clone(),
        });
        let claims = List::new(claims.collect())?;
        Some(Tc {
            epoch: high_qc.epoch,
            view,
            claims,
            high_qc: high_qc.clone(),
        })
    }

    /// Returns the newest statements of an author.
    pub(crate) fn newest_of(&self, author: ValidatorIndex) -> Newest {
        self.newest.get(&author).cloned().unwrap_or_default()
    }

    /// Drops the statements that are more than one view old.
    pub(crate) fn prune(&mut self, current: View) {
        // The previous view stays, because its statements can still form a late QC or evidence.
        let oldest = View::new(current.get().saturating_sub(1));
        self.proposals.retain(|(view, _), _| *view >= oldest);
        self.votes.retain(|(view, _), _| *view >= oldest);
        self.timeouts.retain(|(view, _), _| *view >= oldest);
    }

    pub(crate) fn len(&self) -> usize {
        let slots = self.proposals.len().saturating_add(self.votes.len());
        slots
            .saturating_add(self.timeouts.len())
            .saturating_add(self.newest.len())
    }
}

/// The newest statement of each kind by one author.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub(crate) struct Newest {
    pub(crate) proposal: Option<Signed<ProposalStatement>>,
    pub(crate) vote: Option<Vote>,
    pub(crate) timeout: Option<Signed<TimeoutStatement>>,
    pub(crate) attestation: Option<Attestation>,
}

/// Keeps the first statement of each author and view, and compares later ones with it.
fn count<S: Slotted + Clone>(
    slots: &mut Slots<S>,
    view: View,
    signed: Signed<S>,
    evidence: impl FnOnce(Pair<S>) -> Evidence,
) -> Counted {
    let slot = (view, signed.author);
    let Some(first) = slots.get(&slot) else {
        slots.insert(slot, signed);
        return Counted::New;
    };

    // R11: the first statement stays, and a conflicting statement becomes evidence.
    if equivocates(first, &signed) {
        return Counted::Equivocation(Box::new(evidence(Pair::new(first.clone(), signed))));
    }
    Counted::Known
}

fn of_view<S>(slots: &Slots<S>, view: View) -> impl Iterator<Item = &Signed<S>> {
    let first = ValidatorIndex::default();
    slots
        .range((view, first)..(view.next(), first))
        .map(|(_, signed)| signed)
}

/// Replaces `newest` if `signed` has a later slot, and returns whether it did.
fn keep_newest<S: Slotted + Clone>(newest: &mut Option<Signed<S>>, signed: &Signed<S>) -> bool {
    let is_newer = newest
        .as_ref()
        .is_none_or(|newest| newest.statement.slot() < signed.statement.slot());
    if is_newer {
        *newest = Some(signed.clone());
    }
    is_newer
}

/// The number of remembered local detections: about two per kind for each validator of the largest
/// set.
const SEEN_MAX: usize = 1024;
/// The number of offenses accepted from peers per epoch, offender and kind. More evidence would not
/// change the penalty.
const REPORTS_MAX: usize = 4;

/// The offenses that were already reported.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub(crate) struct ReportedEvidence {
    /// The offenses that this node detected, oldest first.
    own: VecDeque<ItemId>,
    /// The offenses that peers detected, by epoch, offender and kind.
    received: BTreeMap<(Epoch, ValidatorIndex, u8), BTreeSet<ItemId>>,
}

impl ReportedEvidence {
    /// Notes an offense that this node detected, and returns whether it is new.
    pub(crate) fn insert_own(&mut self, evidence: &Evidence) -> bool {
        let identity = evidence.identity();
        if self.own.contains(&identity) {
            return false;
        }
        self.own.push_back(identity);
        if self.own.len() > SEEN_MAX {
            self.own.pop_front();
        }
        true
    }

    /// Notes an offense that a peer detected, and returns whether it is new and within the limit.
    pub(crate) fn insert_received(&mut self, evidence: &Evidence) -> bool {
        let identity = evidence.identity();
        let (offender, epoch) = evidence.offender();
        let identities = self
            .received
            .entry((epoch, offender, kind(evidence)))
            .or_default();
        if self.own.contains(&identity) || identities.len() >= REPORTS_MAX {
            return false;
        }
        identities.insert(identity)
    }

    /// Forgets the peers' reports, except those of this epoch and the previous one.
    pub(crate) fn enter_epoch(&mut self, epoch: Epoch) {
        self.received
            .retain(|(offense_epoch, _, _), _| offense_epoch.next() >= epoch);
    }
}

/// Returns a number that tells the kinds of evidence apart.
fn kind(evidence: &Evidence) -> u8 {
    match evidence {
        Evidence::Proposals(_) => 1,
        Evidence::Votes(_) => 2,
        Evidence::Timeouts(_) => 3,
        Evidence::Batches(_) => 4,
    }
}
