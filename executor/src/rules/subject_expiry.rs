//! Deletes expired scores, and the oldest scores of a tenant that has too many, or too many bytes
//! of them. The rows of each host, and the fleet rows, have limits of their own.
//!
//! For each score that a block changes, the block looks at two of the oldest scores of the same
//! tenant, so deletion outruns creation. The findings of one tenant never delete a score of
//! another, because the deleted scores would tell the age of the others. The tree names the oldest
//! scores, so a block reads only the rows that it deletes. See `docs/spec/effects.md`, section 4.

use cybermesh_model::parameters::Parameters;
use cybermesh_model::rows::{HOST_SUBJECT_BYTES_MAX, HOST_SUBJECTS_MAX, Space, keys};
use cybermesh_model::score::HALVINGS_MAX;
use cybermesh_proto::scope::is_agent_path;
use cybermesh_proto::state_proof::scope_of;

use crate::context::BlockContext;
use crate::context::state::SizeChange;
use crate::tree::Tree;

/// The first search also takes 16 scores that may have expired, or that the block has changed.
const SPARE_SCORES: u64 = 16;
/// A tenant above its limit of bytes loses up to 2 bytes for each byte that a block adds.
const BYTES_FREED_PER_ADDED: u64 = 2;
/// A score that is evicted within an hour of its last change may still have been counting an
/// attacker's events.
const EARLY_MS: u64 = 60 * 60 * 1000;

/// The numbers of scores that a block deletes because their tenant is above a limit.
#[derive(Clone, Copy, Default)]
pub(crate) struct Evicted {
    pub(crate) all: u64,
    /// The number of those scores that had changed within [`EARLY_MS`].
    pub(crate) early: u64,
}

/// The number of a scope's rows that the block has changed.
struct ChangedScores {
    scope: String,
    count: usize,
}

/// Deletes scores that existed before this block.
pub(crate) fn run(ctx: &mut BlockContext<'_>, tree: &Tree) -> Evicted {
    // The rows come in the order of their keys, so those of one scope are neighbours.
    let mut by_scope: Vec<ChangedScores> = Vec::new();
    ctx.state.subjects.for_each_changed(|key, _| {
        let scope = scope_of(key).unwrap_or_default();
        match by_scope.last_mut() {
            Some(last) if last.scope == scope => last.count = last.count.saturating_add(1),
            _ => by_scope.push(ChangedScores {
                scope: scope.into(),
                count: 1,
            }),
        }
    });

    let mut evicted = Evicted::default();
    for changed in &by_scope {
        // A flood evicts only the rows of its own host, which says nothing about the tenant's limits.
        let mut of_host = Evicted::default();
        let is_host = is_agent_path(&changed.scope);
        run_for_scope(
            ctx,
            tree,
            changed,
            if is_host { &mut of_host } else { &mut evicted },
        );
    }

    evicted
}

/// Returns the limits of the rows and of the bytes of a tenant, of its fleet or of a host.
fn limits(parameters: &Parameters, scope: &str) -> (u64, u64) {
    let (rows, bytes) = (parameters.scores_max, parameters.score_bytes_max);
    if is_agent_path(scope) {
        (
            rows.min(HOST_SUBJECTS_MAX),
            bytes.min(HOST_SUBJECT_BYTES_MAX),
        )
    } else if scope.contains('/') {
        (rows.div_ceil(4), bytes.div_ceil(4))
    } else {
        (rows, bytes)
    }
}

/// Deletes old rows of one scope, oldest first.
fn run_for_scope(
    ctx: &mut BlockContext<'_>,
    tree: &Tree,
    changed: &ChangedScores,
    evicted: &mut Evicted,
) {
    let (scores_max, score_bytes_max) = limits(&ctx.parameters, &changed.scope);
    let lifetime_ms = ctx.parameters.half_life_ms.saturating_mul(HALVINGS_MAX);

    // The tree has the tenant's size before the block, to which the block's changes are added.
    let subtree = keys::subtree(Space::Subjects, &changed.scope);
    let SizeChange { before, now } = ctx.state.subjects.changed_sizes(&subtree);
    let stored = tree.entry(&subtree).map_or(0, |entry| entry.rows);
    let mut scores = stored.saturating_add(now.rows).saturating_sub(before.rows);
    let mut bytes = tree
        .bytes_of(&subtree)
        .saturating_add(now.bytes)
        .saturating_sub(before.bytes);

    // A block frees at most twice the bytes that it has added. A tenant above a lowered limit then
    // shrinks, and no block pays for all of that.
    let added = now.bytes.saturating_sub(before.bytes);
    let bytes_goal =
        score_bytes_max.max(bytes.saturating_sub(added.saturating_mul(BYTES_FREED_PER_ADDED)));

    let examined_max = changed.count.saturating_mul(ctx.protocol.scores_per_change);
    // This estimate only sizes the first search. The tree searches again if more scores are needed.
    let expected = scores
        .saturating_sub(scores_max)
        .saturating_add(SPARE_SCORES);
    let expected = usize::try_from(expected)
        .unwrap_or(usize::MAX)
        .min(examined_max);

    let mut oldest = tree.oldest_scores(&changed.scope, expected);
    for examined in 0_usize.. {
        // Only the limit of bytes makes a block look beyond its share of scores.
        let has_excess_bytes = bytes > bytes_goal;
        if examined >= examined_max && !has_excess_bytes {
            break;
        }

        let Some(score) = oldest.next() else { break };
        let age_ms = ctx.now_ms.saturating_sub(score.ages_from_ms());
        let is_expired = age_ms >= lifetime_ms;
        // All further scores are no older, so none of them would be deleted either.
        if !is_expired && scores <= scores_max && !has_excess_bytes {
            break;
        }

        // The tree's age is out of date for a score that this block has changed, so that one stays.
        let is_deleted = ctx.state.subjects.delete_unchanged(&score);
        if !is_deleted {
            continue;
        }
        scores = scores.saturating_sub(1);
        bytes = bytes.saturating_sub(score.size());
        if !is_expired {
            evicted.all = evicted.all.saturating_add(1);
            if age_ms < EARLY_MS {
                evicted.early = evicted.early.saturating_add(1);
            }
        }
    }
}
