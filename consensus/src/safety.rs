//! Owns the voting state. No other module requests the signature of a proposal, vote, timeout or
//! attestation.
//!
//! A statement is sent and counted only after a record that covers it is on disk (R8).
//!
//! ```text
//!   check the rule ─▶ update the record ─▶ sign ─▶ persist the record with the signature ─▶ send, count
//! ```
//!
//! The rule check and the record update happen in the same step. Signing is asynchronous, and
//! inputs that arrive meanwhile must see the updated record. A crash between any two stages is
//! safe.

use core::mem::discriminant;
use std::sync::Arc;

use cybermesh_proto::consensus::{
    Attestation, AttestationStatement, Committee, Proposal, Qc, QuorumSignatures, Signed, Tc,
    TimeoutStatement, Vote, VoteStatement,
};
use cybermesh_proto::keys::ValidatorSignature;
use cybermesh_proto::wire::Blob;
use cybermesh_proto::{Epoch, Height, View};

use crate::coverage::reached;
use crate::effect::{Effect, ToSign};
use crate::input::SignedStatement;
use crate::invariants;
use crate::record::{Generation, RecordState, SafetyRecord};
use crate::watermark::AttestationWatermark;

/// A statement that may be sent once its record is on disk.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Released {
    Proposal(Arc<Proposal>),
    Vote(Vote),
    Timeout(Signed<TimeoutStatement>),
    Attestation(Attestation),
    /// A write of the record without a statement.
    Record,
}

impl Released {
    fn as_attestation(&self) -> Option<&AttestationStatement> {
        match self {
            Self::Attestation(attestation) => Some(&attestation.statement),
            Self::Proposal(_) | Self::Vote(_) | Self::Timeout(_) | Self::Record => None,
        }
    }
}

/// A signed statement that waits for a write of the record.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct Waiting {
    /// The generation that must be on disk first.
    generation: Generation,
    statement: Released,
}

/// The voting state.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Safety {
    record: SafetyRecord,
    /// The newest generation that is on disk.
    persisted: Generation,
    /// The statements that wait for a write. A newer statement replaces an unsent statement of its
    /// kind, except for attestations, which their collection window bounds.
    waiting: Vec<Waiting>,

    // The statements that wait for the signer.
    unsigned_proposal: Option<Box<Proposal>>,
    unsigned_vote: Option<VoteStatement>,
    unsigned_timeout: Option<TimeoutStatement>,
    unsigned_attestations: Vec<AttestationStatement>,
}

impl Safety {
    /// Wraps a record that was read at startup. A readable record may still be unsynced, so the
    /// caller must persist it before sending any statement.
    pub(crate) fn new(record: SafetyRecord) -> Self {
        Self {
            record,
            persisted: Generation::default(),
            waiting: Vec::new(),
            unsigned_proposal: None,
            unsigned_vote: None,
            unsigned_timeout: None,
            unsigned_attestations: Vec::new(),
        }
    }

    pub(crate) fn record(&self) -> &SafetyRecord {
        &self.record
    }

    #[cfg(feature = "simulation")]
    pub(crate) fn record_mut(&mut self) -> &mut SafetyRecord {
        &mut self.record
    }

    /// Raises `high_qc`, and returns whether `qc` was newer.
    pub(crate) fn raise_qc(&mut self, qc: &Qc) -> bool {
        if qc.epoch != self.record.epoch || qc.view <= self.record.high_qc.view {
            return false;
        }
        self.record.high_qc = Arc::new(qc.clone());
        self.strip_proposal(qc.view);
        true
    }

    /// Removes all signatures from the stored proposal once its view has a QC, which halves the
    /// record. The proposal is never sent again, and R15 compares only its block.
    fn strip_proposal(&mut self, certified: View) {
        if let Some(stored) = &mut self.record.last_proposal
            && stored.header.view <= certified
        {
            let stored = Arc::make_mut(stored);
            stored.qc.votes = QuorumSignatures::default();
            stored.tc = None;
            stored.signature = ValidatorSignature(Blob::default());
        }
    }

    /// Raises `high_tc` if `tc` is newer.
    pub(crate) fn raise_tc(&mut self, tc: &Tc) {
        let is_newer = self
            .record
            .high_tc
            .as_ref()
            .is_none_or(|high_tc| tc.view > high_tc.view);
        if tc.epoch == self.record.epoch && is_newer {
            self.record.high_tc = Some(Arc::new(tc.clone()));
        }
    }

    /// R1: records a proposal and requests its signature.
    pub(crate) fn propose(&mut self, proposal: Proposal) -> Option<Effect> {
        let view = proposal.header.view;
        // R1: the rule is checked again where the record changes.
        if !invariants::may_propose(&self.record, view) {
            return None;
        }

        reached(1);
        self.record.last_proposal_view = view;
        let statement = proposal.signed().statement;
        self.unsigned_proposal = Some(Box::new(proposal));
        Some(sign(ToSign::Proposal(statement)))
    }

    /// R2: records a vote and requests its signature, unless this node already voted or timed out
    /// in the view.
    pub(crate) fn vote(&mut self, statement: VoteStatement, qc: &Qc) -> Option<Effect> {
        if !invariants::not_voted(&self.record, statement.view) {
            return None;
        }
        reached(2);

        // R3: the record changes before the signer answers, so that a timeout which is requested
        // meanwhile already respects the lock and the vote.
        let lock = invariants::lock_after(&self.record, qc);
        if lock > self.record.lock_view {
            reached(3);
        }
        self.record.lock_view = lock;
        self.record.last_voted_view = self.record.last_voted_view.max(statement.view);

        self.unsigned_vote = Some(statement.clone());
        Some(sign(ToSign::Vote(statement)))
    }

    /// R4: records a timeout and requests its signature, if the rule allows it.
    pub(crate) fn time_out(&mut self, view: View) -> Option<Effect> {
        if !invariants::may_time_out(&self.record, view) {
            return None;
        }

        reached(4);
        self.record.highest_timeout_view = view;
        // R4: the validator does not vote in this view afterwards. The timeout's claim might not
        // cover the lock of such a vote.
        self.record.last_voted_view = self.record.last_voted_view.max(view);

        let record = &self.record;
        let hqc_view = record.high_qc.view;
        let hqc_block = record.high_qc.block;
        let statement = TimeoutStatement {
            chain: record.chain,
            epoch: record.epoch,
            view,
            hqc_view,
            hqc_block,
        };
        self.unsigned_timeout = Some(statement.clone());
        Some(sign(ToSign::Timeout(statement)))
    }

    /// R17, R18: locks on the attested block, adds `vouched` to the watermark, and requests the
    /// signature, unless the watermark is full. The caller has checked both rules in the same step.
    pub(crate) fn attest(
        &mut self,
        statement: AttestationStatement,
        vouched: AttestationWatermark,
    ) -> Option<Effect> {
        // R18: the watermark must cover each attestation that leaves. If it has no room for another
        // early result, the attestation waits until its block is decided.
        let watermark = match &self.record.watermark {
            Some(watermark) => watermark.with(vouched)?,
            None => vouched,
        };
        self.record.watermark = Some(watermark);

        reached(17);
        // R17: the attestation may help to decide its block, so no later timeout may claim less
        // than the block's view.
        self.record.lock_view = self.record.lock_view.max(statement.view);

        self.unsigned_attestations.push(statement.clone());
        Some(sign(ToSign::Attestation(statement)))
    }

    /// Returns whether this attestation waits for the signer or the disk.
    pub(crate) fn is_attesting(&self, statement: &AttestationStatement) -> bool {
        self.unsigned_attestations.contains(statement)
            || self
                .waiting
                .iter()
                .any(|waiting| waiting.statement.as_attestation() == Some(statement))
    }

    /// Drops the unsent attestations below a certified height, which would pile up behind a slow
    /// disk.
    pub(crate) fn drop_attestations_below(&mut self, height: Height) {
        self.unsigned_attestations
            .retain(|statement| statement.height >= height);
        self.waiting
            .retain(|waiting| match waiting.statement.as_attestation() {
                Some(attestation) => attestation.height >= height,
                None => true,
            });
    }

    /// Releases the last attestation again after the requested write, if it is of this epoch,
    /// uncertified and named by the watermark.
    pub(crate) fn repeat_attestation(&mut self, epoch: Epoch, certified: Height) {
        let Some(last) = &self.record.last_attestation else {
            return;
        };
        if last.statement.epoch != epoch || last.statement.height <= certified {
            return;
        }

        // R18: a rollback has withdrawn an attestation that the watermark does not name.
        if let Some(watermark) = &self.record.watermark
            && watermark.names(last.statement.decision)
        {
            let statement = Released::Attestation(last.clone());
            self.waiting.push(Waiting {
                generation: self.record.generation,
                statement,
            });
        }
    }

    /// Adds a signed statement to the record and requests the write.
    ///
    /// Returns `None` for a signature that is no longer expected. While the signer worked, a newer
    /// statement may have replaced this one, or the node may have dropped its unsent statements.
    pub(crate) fn signed(&mut self, signed: SignedStatement) -> Option<Effect> {
        let released = match signed {
            SignedStatement::Vote(vote) => {
                self.unsigned_vote
                    .take_if(|expected| *expected == vote.statement)?;
                self.record.last_vote = Some(vote.clone());
                Released::Vote(vote)
            }
            SignedStatement::Timeout(timeout) => {
                self.unsigned_timeout
                    .take_if(|expected| *expected == timeout.statement)?;
                self.record.last_timeout = Some(timeout.clone());
                Released::Timeout(timeout)
            }
            SignedStatement::Proposal(signed) => {
                let unsigned = self
                    .unsigned_proposal
                    .take_if(|expected| expected.signed().statement == signed.statement)?;
                let proposal = Arc::new(Proposal {
                    signature: signed.signature,
                    ..*unsigned
                });
                self.record.last_proposal = Some(proposal.clone());
                Released::Proposal(proposal)
            }
            SignedStatement::Attestation(attestation) => {
                let position = self
                    .unsigned_attestations
                    .iter()
                    .position(|expected| *expected == attestation.statement)?;
                let view = self.unsigned_attestations.remove(position).view;
                // A node that has lost results attests lower blocks again. The record keeps the
                // attestation of the highest view, which stands for all earlier ones (R15).
                if self
                    .record
                    .last_attestation
                    .as_ref()
                    .is_none_or(|last| last.statement.view <= view)
                {
                    self.record.last_attestation = Some(attestation.clone());
                }
                Released::Attestation(attestation)
            }
            SignedStatement::Heartbeat(_) | SignedStatement::RecoveryReport(_) => return None,
        };
        Some(self.persist(released))
    }

    /// Requests a write of the record, and queues `statement` until the write is synced.
    pub(crate) fn persist(&mut self, statement: Released) -> Effect {
        self.record.generation = self.record.generation.next();

        // A newer statement replaces an unsent one of its kind, which bounds the queue behind a
        // slow disk. Attestations do not replace each other, because each is for another result.
        if !matches!(statement, Released::Attestation(_)) {
            let kind = discriminant(&statement);
            self.waiting
                .retain(|older| discriminant(&older.statement) != kind);
        }
        self.waiting.push(Waiting {
            generation: self.record.generation,
            statement,
        });

        Effect::Persist(Box::new(self.record.clone()))
    }

    /// Returns the statements that may be sent now that `generation` is on disk.
    pub(crate) fn persisted(&mut self, generation: Generation) -> Vec<Released> {
        self.persisted = self.persisted.max(generation);

        let mut released = Vec::new();
        for waiting in core::mem::take(&mut self.waiting) {
            // R8: the driver may skip a queued record, so a write also releases the statements of
            // all older generations.
            if waiting.generation <= self.persisted {
                reached(8);
                released.push(waiting.statement);
            } else {
                self.waiting.push(waiting);
            }
        }
        released
    }

    fn drop_unsent(&mut self) {
        self.unsigned_proposal = None;
        self.unsigned_vote = None;
        self.unsigned_timeout = None;
        self.unsigned_attestations.clear();
        self.waiting.clear();
    }

    /// R10: moves the record to a new epoch in one write, and drops the unsent statements of the
    /// old epoch. A recovering node may have signed in the new epoch too, so its recovery starts
    /// again.
    pub(crate) fn enter(&mut self, committee: &Committee) -> Effect {
        let state = match self.record.state {
            RecordState::Intact => RecordState::Intact,
            RecordState::Lost | RecordState::Fenced => RecordState::Lost,
        };
        let generation = self.record.generation;
        self.record = SafetyRecord {
            state,
            ..SafetyRecord::fresh(committee, generation)
        };
        self.drop_unsent();
        self.persist(Released::Record)
    }

    /// R15: marks the record as lost and drops all unsent statements. The node does not sign until
    /// it is fenced.
    pub(crate) fn mark_lost(&mut self) -> Effect {
        self.record.state = RecordState::Lost;
        self.drop_unsent();
        self.persist(Released::Record)
    }

    /// R15: sets the fence. `reported` is m, the highest view in the recovery reports.
    pub(crate) fn fence(&mut self, reported: View) -> Effect {
        // R15: this node may have signed in any view up to m + 1.
        let fence = reported.next();
        self.record.state = RecordState::Fenced;
        self.record.fence = fence;

        // The node acts as if it had proposed, voted and timed out in every view up to the fence.
        self.record.last_voted_view = fence;
        self.record.highest_timeout_view = fence;
        self.record.last_proposal_view = fence;
        self.record.lock_view = self.record.high_qc.view;

        self.record.last_proposal = None;
        self.record.last_vote = None;
        self.record.last_timeout = None;
        self.persist(Released::Record)
    }

    /// R15: marks the record as intact after a block above the fence was applied.
    pub(crate) fn unfence(&mut self) -> Effect {
        self.record.state = RecordState::Intact;
        self.persist(Released::Record)
    }

    /// The newest timeout, if the record with its bytes is on disk (R8).
    pub(crate) fn timeout_on_disk(&self) -> Option<&Signed<TimeoutStatement>> {
        let awaits_write = self
            .waiting
            .iter()
            .any(|waiting| matches!(waiting.statement, Released::Timeout(_)));
        if awaits_write {
            None
        } else {
            self.record.last_timeout.as_ref()
        }
    }

    /// Returns whether only attestations wait for a write. A node attests decided blocks even while
    /// it recovers.
    pub(crate) fn is_synced(&self) -> bool {
        self.waiting
            .iter()
            .all(|waiting| matches!(waiting.statement, Released::Attestation(_)))
    }

    pub(crate) fn waiting(&self) -> usize {
        self.waiting.len()
    }
}

fn sign(statement: ToSign) -> Effect {
    Effect::Sign(Box::new(statement))
}
