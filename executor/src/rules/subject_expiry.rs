//! Deletes expired scores, and the oldest scores of a tenant that has too many.
//!
//! For each score that a block changes, the block looks at two of the oldest scores of the same tenant, so deletion
//! outruns creation. The findings of one tenant never delete a score of another, because the deleted scores would tell
//! the age of the others. The tree names the oldest scores, so a block reads only the rows that it deletes. See
//! `docs/spec/effects.md`, section 4.

use cybermesh_model::rows::{Space, keys};
use cybermesh_model::score::HALVINGS_MAX;
use cybermesh_proto::state_proof::scope_of;

use crate::context::BlockContext;
use crate::tree::Tree;

/// The first search also takes 16 scores that may have expired, or that the block has changed.
const SPARE_SCORES: u64 = 16;

/// Deletes scores that existed before this block. Returns how many went because their tenant was above its limit.
pub(crate) fn run(ctx: &mut BlockContext<'_>, tree: &Tree) -> u64 {
    let mut changed: Vec<(String, usize)> = Vec::new();
    ctx.state.subjects.for_each_changed(|key, _| {
        let scope = scope_of(key).unwrap_or_default();
        match changed.last_mut() {
            Some((last, count)) if last == scope => *count = count.saturating_add(1),
            _ => changed.push((scope.into(), 1)),
        }
    });

    let lifetime_ms = ctx.parameters.half_life_ms.saturating_mul(HALVINGS_MAX);
    let mut evicted = 0_u64;
    for (scope, changed) in changed {
        let subtree = keys::subtree(Space::Subjects, scope.as_str());
        let before = tree.entry(&subtree).map_or(0, |entry| entry.rows);
        let mut scores = before.saturating_add_signed(ctx.state.subjects.growth(&subtree));
        let examined = changed.saturating_mul(ctx.protocol.scores_per_change);
        let expected = scores.saturating_sub(ctx.parameters.scores_max).saturating_add(SPARE_SCORES);
        let expected = usize::try_from(expected).unwrap_or(usize::MAX).min(examined);
        for score in tree.oldest_scores(scope.as_str(), expected).take(examined) {
            let is_expired = ctx.now_ms.saturating_sub(score.ages_from_ms()) >= lifetime_ms;
            if !is_expired && scores <= ctx.parameters.scores_max {
                break;
            }
            if ctx.state.subjects.delete_unchanged(&score) {
                scores = scores.saturating_sub(1);
                evicted = evicted.saturating_add((!is_expired).into());
            }
        }
    }
    evicted
}
