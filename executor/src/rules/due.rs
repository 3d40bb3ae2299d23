//! Deletes the rules, pending rules, markers, budgets and offers whose time is over, settles
//! changed offers, ends the keys whose overlap is over, and deletes the streams of ended keys and the
//! subject rows of removed hosts.

use cybermesh_model::history::{ChangeKind, ChangedRule};
use cybermesh_model::rows::{Budget, Due, Offer, PendingRule, RuleRow, Space, keys};
use cybermesh_model::view::Result;
use cybermesh_proto::message::pb::control::v1::RuleEnding;

use super::{command, pending, rule, shared};
use crate::context::BlockContext;
use crate::registry;

/// A stream has thousands of rows, so it counts as 1,024 entries, and a block deletes at most 4.
const STREAM_COST: usize = 1024;
/// A host has up to 2,048 subject rows, so it counts as 256 entries, and a block empties at most 16.
const HOST_COST: usize = 256;

/// Handles the due entries after `ctx.settled_ms`, oldest first. A block handles a limited number,
/// and `ctx.settled_ms` tells the next block where to resume.
pub(crate) fn run(ctx: &mut BlockContext<'_>) -> Result<()> {
    let settled_ms = ctx.settled_ms;
    let mut from = keys::due_from(settled_ms.saturating_add(1));
    let below = keys::due_from(ctx.now_ms.saturating_add(1));
    let mut left = ctx.protocol.expiries_max;
    while left > 0 {
        let Some(key) = ctx.state.first::<Due>(&from, &below)? else {
            ctx.settled_ms = settled_ms.max(ctx.now_ms);
            return Ok(());
        };
        from = keys::successor(&key);
        let due = ctx.state.get_required::<Due>(&key)?.clone();

        // More entries may be due in the same millisecond, so that one is not settled yet.
        ctx.settled_ms = due.at_ms.saturating_sub(1);
        ctx.state.delete::<Due>(key)?;
        expire(ctx, due.key.as_slice())?;

        left = left.saturating_sub(match Space::of(due.key.as_slice()) {
            Some(Space::Conduct) => STREAM_COST,
            Some(Space::Hosts) => HOST_COST,
            _ => 1,
        });
    }
    Ok(())
}

/// Handles one due entry. The space of its key says what is due.
fn expire(ctx: &mut BlockContext<'_>, key: &[u8]) -> Result<()> {
    match Space::of(key) {
        Some(Space::Keys) => registry::end(ctx, key.to_vec()),
        Some(Space::Conduct) => registry::streams::delete_one(ctx, key),
        Some(Space::Hosts) => registry::host::delete_subjects(ctx, key),
        Some(Space::Markers) => command::expire(ctx, key),
        Some(Space::Budgets) => ctx.state.delete::<Budget>(key.to_vec()),
        Some(Space::Offers) => ctx.state.delete::<Offer>(key.to_vec()),
        // A subject's row never expires through the queue. Its key stands for a changed offer.
        Some(Space::Subjects) => shared::settle(ctx, key),
        Some(Space::Pending) => {
            let expired = ctx.state.get_required::<PendingRule>(key)?.clone();
            ctx.changed_rules.push(ChangedRule::new(
                ChangeKind::Expired,
                &expired.rule,
                Some(expired.held),
            ));
            pending::delete(ctx, &expired.rule)
        }
        _ => {
            let row = ctx.state.get_required::<RuleRow>(key)?.clone();
            rule::end(ctx, &row, RuleEnding::Expired)
        }
    }
}

/// Returns the time of the earliest entry, in ms.
pub(crate) fn next(ctx: &mut BlockContext<'_>) -> Result<Option<u64>> {
    let from = keys::due_from(ctx.settled_ms.saturating_add(1));
    let (_, below) = keys::below(Space::Due, None);
    let Some(key) = ctx.state.first::<Due>(&from, &below)? else {
        return Ok(None);
    };
    Ok(Some(ctx.state.get_required::<Due>(&key)?.at_ms))
}
