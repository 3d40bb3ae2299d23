//! The safety rules as pure predicates, with their proofs.
//!
//! # Why the rules are safe (R2 to R7, R17)
//!
//! R7 has two ways to decide a block. For each way, every certified block of a later view extends
//! the decided block. So of two decided blocks, the block of the higher view extends the other,
//! whichever way decided them.
//!
//! **Two QCs.** Let block B1 of view v + 1 be certified and carry a QC of view v. Any two quorums
//! share an honest validator, so every TC of a view ≥ v + 1 contains an honest voter of B1. That
//! validator voted before it timed out (`last_voted_view`). The vote raised its lock to v (R3), so
//! its timeout claims a view ≥ v (R4). By R2, every certified block of a later view therefore
//! carries a QC of a view ≥ v. Each view has at most one QC, so by induction every such block
//! extends the block certified in view v. The proof does not depend on leaders or clocks.
//!
//! **Attestations.** Let q validators attest block B of view v. If an honest one of them had
//! decided B before, the attestations decide nothing new. Otherwise B has a QC, and is the only
//! certified block of view v. Assume that B' of view v' is the first later certified block that
//! does not extend B. All blocks certified from v to v' − 1 extend B, so B' rests on a QC of a view
//! u < v. By R2, B' therefore came with a TC of view v' − 1 ≥ v whose claims are at most u. Two
//! quorums share an honest validator, which attested B and timed out v' − 1. By R17, that validator
//! attested first, and its attestation left only after the lock at v was on disk. Its timeout thus
//! claims a view ≥ v (R4), which contradicts u < v.
//!
//! **Anchors.** A QC also decides the ancestor at its block's anchor. An honest voter had already
//! decided that ancestor (R14), so this rule decides nothing new.
//!
//! Two weaker variants of R17 fork. A validator that attested after its timeout could help to
//! decide B, and to certify a sibling of B with the TC. An attestation that named a later view than
//! its block's would escape the timeouts in the same way.
//!
//! # Why block time stays bounded and never stops the chain (R9)
//!
//! A voter never treats a timestamp of one µs after the parent as early. Without this exception,
//! the chain would stall after all clocks ran ahead and were set back. Each leader must date its
//! block after the parent, and each voter would defer that block until real time caught up.
//!
//! A Byzantine leader gains nothing from the exception. Let C be the highest reading that any
//! honest clock ever had. *Claim:* the timestamp of a certified block is at most C + 2 s. The block
//! has an honest voter, so there are two cases:
//!
//! 1. The voter compared the timestamp with its clock. That clock was then at most 2 s behind the
//!    timestamp.
//! 2. The timestamp is one µs after the parent's. The parent is certified, so by induction its
//!    timestamp is at most C' + 2 s, where C' was the highest reading when an honest node voted for
//!    the parent. A quorum of signatures and two messages separate the two votes and take more than
//!    one µs, so C ≥ C' + 1 µs.
//!
//! The last step assumes that the highest clock keeps advancing. After that clock is set back by s,
//! the chain is ahead of real time by at most s + 2 s plus one µs for each block. No leader can
//! push the chain further ahead.
//!
//! The exception does not affect the lower bound. A block dated one µs after an old parent is too
//! old and gets no vote, so a Byzantine leader cannot freeze block time either.
//!
//! *Liveness:* every voter whose clock is at most 2 s behind the leader's accepts the timestamp
//! max(clock, parent + 1 µs). If the leader's clock is ahead of the parent, the 2 s bound applies.
//! Otherwise the exception applies.

use core::cmp::Ordering;

use cybermesh_proto::consensus::{AttestationStatement, Header, Qc, Signed, Slotted, Tc};
use cybermesh_proto::{Height, TimeUs, View};

use crate::record::SafetyRecord;
use crate::tree::BlockInfo;

/// R1: a leader proposes once per view, and only with a QC or TC of the previous view.
pub(crate) fn may_propose(record: &SafetyRecord, view: View) -> bool {
    // R1: a second proposal for one view would be an equivocation.
    view > record.last_proposal_view && is_justified(record, view)
}

/// Returns whether the newest QC or TC belongs to the view before `view`.
fn is_justified(record: &SafetyRecord, view: View) -> bool {
    record.tc_before(view).is_some() || record.high_qc.view.next() == view
}

/// R2: the parent of a block must be the block that its QC certifies.
pub fn extends(header: &Header, qc: &Qc) -> bool {
    // R2: the decoder checks the parent too, but a vote must not rely on the decoder alone.
    let qc_certifies_parent = header.parent == qc.block && header.height == qc.height.next();
    let header_names_qc = header.qc_hash == qc.hash(header.chain);
    let qc_is_of_earlier_view = qc.epoch == header.epoch && qc.view < header.view;

    qc_is_of_earlier_view && header_names_qc && qc_certifies_parent
}

/// R2: a block needs the previous view's QC, or the previous view's TC with no claim above the
/// block's QC.
pub(crate) fn follows(header: &Header, qc: &Qc, tc: Option<&Tc>) -> bool {
    let Some(tc) = tc else {
        return qc.view.next() == header.view;
    };
    let tc_is_of_previous_view = tc.epoch == header.epoch && tc.view.next() == header.view;

    // R2: no honest timeout claims less than its author's lock, so this comparison enforces the
    // locks of the other validators. A block on an older QC could abandon a decided block.
    let qc_covers_claims = qc.view >= tc.highest_claim();
    tc_is_of_previous_view && qc_covers_claims
}

/// R2: a validator votes at most once per view, and never after its timeout.
pub(crate) fn not_voted(record: &SafetyRecord, view: View) -> bool {
    // R2: a timeout raises `last_voted_view` too, so one comparison checks both conditions.
    view > record.last_voted_view
}

/// R3: the lock after a vote.
pub(crate) fn lock_after(record: &SafetyRecord, qc: &Qc) -> View {
    // R3: the vote may help to decide the block of `qc`, so no later timeout may claim less.
    record.lock_view.max(qc.view)
}

/// R4: returns whether this node may sign a timeout for `view`.
pub(crate) fn may_time_out(record: &SafetyRecord, view: View) -> bool {
    let is_first_timeout = view > record.highest_timeout_view;
    // A validator may still time out the view in which it has voted.
    let has_no_later_vote = view >= record.last_voted_view;
    // R4: the timeout will claim `high_qc`. A claim below the lock could let the next leader
    // abandon a block that this validator has helped to decide.
    let claim_covers_lock = record.high_qc.view >= record.lock_view;

    is_first_timeout && has_no_later_vote && is_justified(record, view) && claim_covers_lock
}

/// R17: returns whether the record permits the attestation of a decided or an undecided block.
pub(crate) fn may_attest(
    record: &SafetyRecord,
    statement: &AttestationStatement,
    decided: bool,
) -> bool {
    // R17: the record must have a QC for the new lock, or the node could never time out again.
    if statement.epoch != record.epoch || statement.view > record.high_qc.view {
        return false;
    }

    // R17: after its timeout, a validator attests only decided blocks. It could otherwise help to
    // decide the block, while its timeout helps to certify a sibling.
    let before_timeout = statement.view > record.highest_timeout_view;
    before_timeout || decided
}

/// R7: a certified child decides its certified parent if their views are consecutive.
pub(crate) fn decides(parent: &BlockInfo, child: &BlockInfo) -> bool {
    // R7: consecutive heights are not enough. A view between the two blocks may have certified a
    // competing block, on which a later leader could build.
    parent.view.next() == child.view
}

/// R9: checks the lower bound of a timestamp. The core applies this check once, when the header
/// arrives.
pub(crate) fn is_recent(header: &Header, clock: TimeUs, tolerance_us: u64) -> bool {
    // R9: without a lower bound, a Byzantine leader could hold block time back.
    header.time_us.get() >= clock.get().saturating_sub(tolerance_us)
}

/// R9: returns the µs by which a timestamp exceeds the upper bound. A timestamp one µs after the
/// parent is never early.
pub(crate) fn early_by(header: &Header, parent: TimeUs, clock: TimeUs, drift_us: u64) -> u64 {
    // R9: after all clocks were set back, the parent lies in the future. Without this exception,
    // the chain would stall until real time caught up.
    if header.time_us == parent.next() {
        return 0;
    }
    header
        .time_us
        .get()
        .saturating_sub(clock.get().saturating_add(drift_us))
}

/// R14: whether a voter accepts payload at this height above this anchor.
pub(crate) fn payload_fits(height: Height, anchor: Height, lag: u64) -> bool {
    height.get() <= anchor.get().saturating_add(lag)
}

/// R15: returns whether the record covers a statement that carries this node's signature.
///
/// `newest` is the record's newest statement of the same kind. A timeout raises `last_voted_view`,
/// but does not cover a vote.
pub(crate) fn covers<S: Slotted>(record: &SafetyRecord, shown: &S, newest: Option<&S>) -> bool {
    // R15: the node never again votes, proposes or times out in an older epoch or within its fence,
    // so it cannot contradict such a statement.
    if shown.epoch() < record.epoch {
        return true;
    }
    if shown.epoch() == record.epoch && shown.slot() <= record.fence.get() {
        return true;
    }

    // The record keeps only the newest statement of each kind, which stands for all earlier slots.
    let Some(newest) = newest else { return false };
    if newest.epoch() != shown.epoch() {
        return false;
    }
    match shown.slot().cmp(&newest.slot()) {
        Ordering::Less => true,
        Ordering::Equal => shown.content() == newest.content(),
        Ordering::Greater => false,
    }
}

/// R11: returns whether one author signed two different statements for one slot.
pub(crate) fn equivocates<S: Slotted>(first: &Signed<S>, second: &Signed<S>) -> bool {
    let same_epoch = first.statement.epoch() == second.statement.epoch();
    let same_slot = first.author == second.author
        && first.statement.chain() == second.statement.chain()
        && same_epoch
        && first.statement.slot() == second.statement.slot();

    // R11: different signatures over equal content are not evidence. ML-DSA signing is randomised,
    // so an honest validator that signs a statement again produces other bytes.
    let differ = first.statement.content() != second.statement.content();
    same_slot && differ
}
