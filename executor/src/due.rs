//! Ends the rules and proposals whose time is over, and renews the rules of scores that still qualify.

use cybermesh_model::history::{self, ChangeKind};
use cybermesh_model::rows::{Due, Origin, Proposal, RuleRow, Space, keys};
use cybermesh_model::view::ViewError;

use crate::context::BlockContext;
use crate::{finding, proposal, rule};

/// Handles the due entries after `ctx.settled_ms`, oldest first.
pub(crate) fn run(ctx: &mut BlockContext<'_>) -> Result<(), ViewError> {
    let settled = ctx.settled_ms;
    let mut from = keys::due_from(settled.saturating_add(1));
    let below = keys::due_from(ctx.now_ms.saturating_add(1));
    for _ in 0..ctx.protocol.expiries_max {
        let Some(key) = ctx.state.first::<Due>((&from, &below))? else {
            ctx.settled_ms = settled.max(ctx.now_ms);
            return Ok(());
        };
        from = keys::successor(&key);
        let due = ctx.state.get_required::<Due>(&key)?.clone();
        // More entries may be due in the same millisecond.
        ctx.settled_ms = due.at_ms.saturating_sub(1);
        let about = due.rule.as_slice();
        if Space::of(about) == Some(Space::Proposals) {
            let found = ctx.state.get_required::<Proposal>(about)?.clone();
            history::note_proposal(&mut ctx.changed_rules, ChangeKind::Expired, &found, None);
            proposal::end(ctx, &found)?;
            continue;
        }
        let row = ctx.state.get_required::<RuleRow>(about)?.clone();
        match row.origin {
            Origin::Score => finding::renew(ctx, &row)?,
            Origin::Requested | Origin::Policy => rule::expire(ctx, &row)?,
        }
    }
    Ok(())
}

/// Returns the time of the earliest entry, in ms.
pub(crate) fn next(ctx: &mut BlockContext<'_>) -> Result<Option<u64>, ViewError> {
    let (from, below) = (keys::due_from(ctx.settled_ms.saturating_add(1)), keys::below(Space::Due, None).1);
    let Some(key) = ctx.state.first::<Due>((&from, &below))? else { return Ok(None) };
    Ok(Some(ctx.state.get_required::<Due>(&key)?.at_ms))
}
