//! The expiry of subjects deletes old scores, so that the state grows with the subjects of the last 14 half-lives
//! and not with the age of the chain.
//!
//! A cursor circles through the subjects in the order of their key hashes. A finding creates at most one
//! subject and moves the cursor past two, so deletion outruns creation. A block makes one scan for all its
//! findings, and looks at no subject twice. See `docs/reference/effects.md`, section 4.

use cybermesh_proto::Digest;
use cybermesh_proto::access::ALL_TENANTS;

use crate::context::BlockContext;
use crate::rows::{Logs, RuleAction, RuleRow, Space, keys};
use crate::score::{HALVINGS_MAX, ScoreRow};
use crate::view::{HashedRow, LAST_HASH, ViewError, next_hash};

/// The number of subjects that the cursor passes for each finding.
const SUBJECTS_PER_FINDING: usize = 2;
/// The first byte of a CBOR number of eight bytes.
const CBOR_U64: u8 = 0x1b;

/// Moves the cursor over the subjects that existed before this block, and deletes the old ones.
pub(crate) fn run(ctx: &mut BlockContext<'_>) -> Result<(), ViewError> {
    let mut left = ctx.findings.saturating_mul(SUBJECTS_PER_FINDING);
    if left == 0 {
        return Ok(());
    }
    let key = keys::single(Space::Logs);
    let mut logs = ctx.state.get_required::<Logs>(&key)?.clone();
    let start = logs.expiry_from.unwrap_or(Digest::ZERO);
    let view = ctx.state.view;
    for (from, below) in [(start, None), (Digest::ZERO, Some(start))] {
        if left == 0 {
            break;
        }
        for row in view.scan(Space::Subjects as u8, &from, &LAST_HASH)?.take(left) {
            let row = row?;
            if below.is_some_and(|below| row.hash >= below) {
                break;
            }
            left = left.saturating_sub(1);
            logs.expiry_from = next_hash(&row.hash);
            delete_if_old(ctx, row)?;
        }
    }
    ctx.state.put(key, logs)
}

fn delete_if_old(ctx: &mut BlockContext<'_>, row: HashedRow) -> Result<(), ViewError> {
    let lifetime_ms = ctx.parameters.half_life_ms.saturating_mul(HALVINGS_MAX);
    let now_ms = ctx.now_ms;
    let is_young = |last_finding_ms: u64| now_ms.saturating_sub(last_finding_ms) < lifetime_ms;
    if peek_last_finding_ms(&row.value).is_some_and(is_young) {
        return Ok(());
    }
    // The scan does not see the findings of this block.
    if is_young(ctx.state.get_required::<ScoreRow>(&row.key)?.last_finding_ms) {
        return Ok(());
    }
    if has_rule(ctx, &row.key)? {
        return Ok(());
    }
    ctx.state.delete::<ScoreRow>(row.key)
}

/// Returns whether a rule keeps the score with this key. Only the rules of a tenant keep that tenant's score, and
/// any rule keeps the joint score.
fn has_rule(ctx: &mut BlockContext<'_>, score: &[u8]) -> Result<bool, ViewError> {
    let damaged = || ViewError::Fault("the key of a score is damaged".into());
    let (scope, subject) = keys::split_score(score).ok_or_else(damaged)?;
    let (from, below) = keys::rules_about(&subject);
    if ctx.state.first::<RuleRow>((&from, &below))?.is_none() {
        return Ok(false);
    }
    if scope == ALL_TENANTS {
        return Ok(true);
    }
    // Four lookups bound the work, however many tenants have a rule about the subject.
    let actions = [RuleAction::Deny, RuleAction::Allow, RuleAction::Quarantine];
    let requested = actions.map(|action| keys::requested_rule(&subject, scope, action.into()));
    for key in requested.into_iter().chain([keys::automatic_rule(&subject, scope)]) {
        if ctx.state.get::<RuleRow>(&key)?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Reads the first field of an encoded [`ScoreRow`], because decoding two whole rows would cost as much as the
/// finding. Returns `None` for a time before March 1970, which has a shorter encoding.
fn peek_last_finding_ms(value: &[u8]) -> Option<u64> {
    let [_array, CBOR_U64, rest @ ..] = value else { return None };
    rest.first_chunk().copied().map(u64::from_be_bytes)
}

#[cfg(test)]
mod tests {
    use cybermesh_proto::wire::encode_canonical;

    use super::*;

    #[test]
    fn peek_reads_the_time_of_the_last_finding() {
        let peek = |last_finding_ms| {
            peek_last_finding_ms(&encode_canonical(&ScoreRow { last_finding_ms, ..ScoreRow::default() }))
        };
        assert_eq!([1_790_000_000_000, 7].map(peek), [Some(1_790_000_000_000), None]);
    }
}
