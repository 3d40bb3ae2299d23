//! Sets the public keys of readers.
//!
//! A removed reader keeps its row and its revision, so a delayed transaction cannot bring old keys back.

use cybermesh_model::rows::{Space, keys};
use cybermesh_proto::Code;
use cybermesh_proto::message::pb::control::v1 as pb;
use cybermesh_proto::reader::{READERS_MAX, Reader};

use crate::context::{ActionResult, BlockContext};
use crate::registry;

/// Creates, replaces or removes a reader.
pub(crate) fn set(ctx: &mut BlockContext<'_>, change: &pb::SetReader) -> ActionResult {
    if !registry::has_tenant(&mut ctx.state, &change.tenant)? {
        return Ok(Some(Code::GovernanceReader));
    }
    let key = keys::reader(&change.tenant, &change.name);
    let before = ctx.state.get::<Reader>(&key)?;
    if before.map_or(0, |reader| reader.revision) != change.revision {
        return Ok(Some(Code::GovernanceStaleRevision));
    }
    let had_keys = before.is_some_and(|reader| !reader.periods.is_empty());
    if !had_keys {
        let (mut from, below) = keys::whole(keys::subtree(Space::Readers, &change.tenant));
        let mut others_have_keys = Vec::new();
        while let Some(other) = ctx.state.first::<Reader>((&from, &below))? {
            if other != key {
                others_have_keys.push(!ctx.state.get_required::<Reader>(&other)?.periods.is_empty());
            }
            from = keys::successor(&other);
        }
        let with_keys = others_have_keys.iter().filter(|has_keys| **has_keys).count();
        if change.periods.is_empty()
            || with_keys >= READERS_MAX
            || others_have_keys.len() >= ctx.protocol.reader_rows_max
        {
            return Ok(Some(Code::GovernanceReader));
        }
    }
    let revision = change.revision.saturating_add(1);
    ctx.state.put(key, Reader { name: change.name.clone(), revision, periods: change.periods.clone() })?;
    Ok(None)
}
