//! Deletes expired scores, and the oldest scores of a tenant that has too many, or too many bytes of them.
//!
//! For each score that a block changes, the block looks at two of the oldest scores of the same tenant, so deletion
//! outruns creation. The findings of one tenant never delete a score of another, because the deleted scores would tell
//! the age of the others. The tree names the oldest scores, so a block reads only the rows that it deletes. See
//! `docs/spec/effects.md`, section 4.

use cybermesh_model::parameters::Parameters;
use cybermesh_model::rows::{Space, keys};
use cybermesh_model::score::HALVINGS_MAX;
use cybermesh_proto::state_proof::scope_of;

use crate::context::BlockContext;
use crate::tree::Tree;

/// The first search also takes 16 scores that may have expired, or that the block has changed.
const SPARE_SCORES: u64 = 16;
/// A tenant above its limit of bytes loses up to 2 bytes for each byte that a block adds.
const BYTES_FREED_PER_ADDED: u64 = 2;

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

    changed.into_iter().map(|(scope, changed)| run_for_tenant(ctx, tree, &scope, changed)).sum()
}

/// Deletes old scores of a tenant, of whose scores the block has changed `changed`.
fn run_for_tenant(ctx: &mut BlockContext<'_>, tree: &Tree, scope: &str, changed: usize) -> u64 {
    let Parameters { half_life_ms, scores_max, score_bytes_max, .. } = ctx.parameters;
    let lifetime_ms = half_life_ms.saturating_mul(HALVINGS_MAX);
    let subtree = keys::subtree(Space::Subjects, scope);
    let [before, now] = ctx.state.subjects.changed_sizes(&subtree);
    let stored = tree.entry(&subtree).map_or(0, |entry| entry.rows);
    let mut scores = stored.saturating_add(now.rows).saturating_sub(before.rows);
    let mut bytes = tree.bytes_of(&subtree).saturating_add(now.bytes).saturating_sub(before.bytes);

    // A block frees at most twice the bytes that it has added. A tenant above a lowered limit then shrinks, and no block
    // pays for all of that.
    let added = now.bytes.saturating_sub(before.bytes);
    let bytes_goal = score_bytes_max.max(bytes.saturating_sub(added.saturating_mul(BYTES_FREED_PER_ADDED)));

    let examined = changed.saturating_mul(ctx.protocol.scores_per_change);
    let expected = scores.saturating_sub(scores_max).saturating_add(SPARE_SCORES);
    let expected = usize::try_from(expected).unwrap_or(usize::MAX).min(examined);
    let mut oldest = tree.oldest_scores(scope, expected);
    let mut evicted = 0_u64;
    for nth in 0_usize.. {
        if nth >= examined && bytes <= bytes_goal {
            break;
        }
        let Some(score) = oldest.next() else { break };
        let is_expired = ctx.now_ms.saturating_sub(score.ages_from_ms()) >= lifetime_ms;
        if !is_expired && scores <= scores_max && bytes <= bytes_goal {
            break;
        }
        if ctx.state.subjects.delete_unchanged(&score) {
            scores = scores.saturating_sub(1);
            bytes = bytes.saturating_sub(score.size());
            evicted = evicted.saturating_add((!is_expired).into());
        }
    }
    evicted
}
