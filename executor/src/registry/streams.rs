//! Deletes the streams of a key that has ended, through the queue of expiries.
//!
//! The key's own row stays and refuses its events, so no replay needs the streams any more. See
//! "Ended keys" in `docs/spec/effects.md`.

use cybermesh_model::rows::{Account, Chunk, Conduct, Marks, ProducerId, Stream, Usage, keys};
use cybermesh_model::view::{Result, ViewError};
use cybermesh_proto::state_proof::scope_of;
use cybermesh_proto::{Digest, Kid};

use crate::context::BlockContext;

/// The streams stay for a day, in which the key's clients can prove what became of their last
/// events, and an operator can look at its holes.
const GRACE_MS: u64 = 86_400_000;
/// A key's streams go 10 s apart, which is the pace of an idle chain.
const PAUSE_MS: u64 = 10_000;

/// Queues the streams of a key that has just ended.
pub(crate) fn queue(ctx: &mut BlockContext<'_>, producer: ProducerId<'_>) -> Result<()> {
    let key = keys::conduct(producer);
    if ctx.state.get_or_default::<Conduct>(&key)?.streams > 0 {
        ctx.move_due(&key, None, Some(ctx.now_ms.saturating_add(GRACE_MS)))?;
    }
    Ok(())
}

/// Deletes the lowest stream of the key whose conduct has the key `due`, and queues the next one.
pub(crate) fn delete_one(ctx: &mut BlockContext<'_>, due: &[u8]) -> Result<()> {
    let malformed = || ViewError::Fault("an expiry names no stream of a key".into());
    let producer = ProducerId {
        tenant: scope_of(due).ok_or_else(malformed)?,
        kid: Kid(Digest::from_slice(keys::name_of(due)).ok_or_else(malformed)?),
    };

    let below = keys::successor(&keys::stream(producer, u32::MAX));
    let lowest = ctx
        .state
        .first::<Stream>(&keys::stream(producer, 0), &below)?;
    let key = lowest.ok_or_else(malformed)?;
    let number = u32::from_be_bytes(*key.last_chunk().ok_or_else(malformed)?);

    let range = |key: fn(ProducerId<'_>, u32, u64) -> keys::Key| {
        (key(producer, number, 0), key(producer, number, u64::MAX))
    };
    ctx.state.prune::<Chunk>(range(keys::chunk), usize::MAX)?;
    ctx.state.prune::<Marks>(range(keys::marks), usize::MAX)?;
    ctx.state.delete::<Stream>(key)?;

    let mut conduct = ctx.state.get_required::<Conduct>(due)?.clone();
    conduct.streams = conduct.streams.saturating_sub(1);
    if conduct.streams > 0 {
        ctx.move_due(due, None, Some(ctx.now_ms.saturating_add(PAUSE_MS)))?;
    } else {
        let account = Account::default_of(producer.kid);
        ctx.state
            .delete::<Usage>(keys::usage(producer.tenant, &account))?;
    }
    ctx.state.put(due.to_vec(), conduct)
}
