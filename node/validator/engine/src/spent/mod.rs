//! Replay protection at admission: detects items that can no longer have an effect.
//!
//! Any client that reads a decided item can submit it again, without limit. The mempool remembers
//! only the newest decided items, so each copy would take space in a batch and on every disk. But
//! the state records the value that an item spends: the sequence number of an event, the id of a
//! governance transaction, or the attempt of a redrive. An item is not admitted if that value is
//! spent. A bundle is admitted if one of its events can have an effect.
//!
//! Some outcomes spend no value. An item with such an outcome is admitted again only when it can
//! get a different outcome. The events of agents spend no value at all, so they get the executor's
//! own check.

use std::collections::BTreeMap;

use cybermesh_executor::registry::agent;
use cybermesh_executor::registry::agent::Moment;
use cybermesh_executor::tree::TreeView as _;
use cybermesh_executor::{administrators_at, has_room_without_quorum};
use cybermesh_keys::Fast;
use cybermesh_mempool::CheckedItem;
use cybermesh_model::parameters::Parameters;
use cybermesh_model::rows::{
    Chunk, Conduct, KeyRow, ProducerId, RecentRoots, Redriven, STREAMS_MAX, SeenTransaction, Space,
    Stream, StreamLimits, keys, read,
};
use cybermesh_proto::consensus::Item;
use cybermesh_proto::event::Bundle;
use cybermesh_proto::genesis::Role;
use cybermesh_proto::message::pb::control::v1::redrive::Proof;
use cybermesh_proto::message::{SignedGovernance, SignedRedrive};
use cybermesh_proto::{ChainId, Code, Digest, Height, Kid, Protocol, Refusal};
use cybermesh_state::{StateError, StateReader, is_final};

use crate::clock;

/// The newest 2,048 heights lie in at most a few runs of the index, even at the highest rate.
const RECENT_HEIGHTS: u64 = 2048;

/// Whether an item can still have an effect.
pub(crate) enum Spent {
    /// The item can have an effect.
    No,
    /// All transactions of the item are decided, and their outcomes can be looked up by their ids.
    Decided,
    /// The item can have no effect and has no stored outcome. Another item may have used its
    /// sequence number, or its outcome was pruned.
    Refused(Refusal),
}

/// The highest used number of each stream whose window is not full, by key and stream. Any higher
/// number can have an effect, so a group of bundles reads each stream only once.
pub(crate) type FreshSeqs = BTreeMap<(Kid, u32), u64>;

/// The reason why a block would give an item no effect.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct NoEffect {
    code: Code,
    /// The time until the item can have an effect, if it only has to wait.
    retry_after_ms: Option<u64>,
}

impl NoEffect {
    const fn new(code: Code) -> Self {
        Self {
            code,
            retry_after_ms: None,
        }
    }
}

/// Checks an item with valid signatures against the state.
pub(crate) fn check(
    state: &StateReader,
    chain: ChainId,
    item: &CheckedItem,
    fresh: &mut FreshSeqs,
) -> Result<Spent, StateError> {
    match check_within_budget(state, chain, item, fresh) {
        // The tenant has used up its budget of lookups, so the submitter must try again. An answer
        // that the item has no outcome would make its producer sign it again.
        Err(busy @ StateError::Busy { retry_after_ms }) => {
            let refusal = Refusal::new(Code::MempoolFull, busy.to_string());
            Ok(Spent::Refused(Refusal {
                retry_after_ms: Some(retry_after_ms),
                ..refusal
            }))
        }
        answer => answer,
    }
}

fn check_within_budget(
    state: &StateReader,
    chain: ChainId,
    item: &CheckedItem,
    fresh: &mut FreshSeqs,
) -> Result<Spent, StateError> {
    let Some(NoEffect {
        code,
        retry_after_ms,
    }) = predict(state, chain, item, fresh)?
    else {
        return Ok(Spent::No);
    };

    // The item may be a copy of a decided one, whose outcome its submitter can then look up.
    let first = item.item().bundle().map(|bundle| bundle.first().event());
    let mut lookup = state.admission_lookup(first.map_or("", |event| &event.tenant));
    if let Some(event) = first {
        lookup.begin_at_time(event.created_at_ms)?;
    }

    // These two kinds of refusals are common, and make no producer sign an old event again. It is
    // therefore enough to search the recent heights.
    let is_routine = item.agent_event().is_some() || code == Code::EventWindowFull;
    let since = if is_routine {
        recent(state)
    } else {
        Height::ZERO
    };
    for (id, index) in item.ids().iter().zip(0..=u8::MAX) {
        if !lookup.has_final_outcome(id, since)? {
            let refusal = Refusal {
                retry_after_ms,
                ..Refusal::new(code, explain(code, item, index))
            };
            return Ok(Spent::Refused(item.blame(refusal, index)));
        }
    }
    Ok(Spent::Decided)
}

/// Predicts why the next block would give an item no effect, or returns `None` if it can have one.
fn predict(
    state: &StateReader,
    chain: ChainId,
    item: &CheckedItem,
    fresh: &mut FreshSeqs,
) -> Result<Option<NoEffect>, StateError> {
    // The wall clock stands in for the time of the next block, which is not known yet.
    let now_ms = clock::now().ms();
    if let Some(signed) = item.agent_event() {
        let rows = state.current();
        let moment = Moment {
            chain,
            height: rows.height().next(),
            now_ms,
        };
        return Ok(agent::refusal(&rows, &Fast, moment, signed)?.map(NoEffect::new));
    }
    if let Some(bundle) = item.item().bundle() {
        return bundle_outcome(state, bundle, now_ms, fresh);
    }

    let code = match item.item() {
        Item::Governance(bytes) => governance_outcome(state, bytes.as_slice(), now_ms)?,
        Item::Redrive(bytes) => redrive_outcome(state, bytes.as_slice())?,
        // Bundles were handled above, and only this node submits the other kinds.
        Item::Event(_) | Item::Evidence(_) | Item::Report(_) => None,
    };
    Ok(code.map(NoEffect::new))
}

/// Returns the lowest height of a lookup that needs to find only recent items.
fn recent(state: &StateReader) -> Height {
    Height::new(state.newest().height.get().saturating_sub(RECENT_HEIGHTS))
}

/// Explains why the transaction at `index` of an item can have no effect.
fn explain(code: Code, item: &CheckedItem, index: u8) -> String {
    if item.agent_event().is_some()
        || matches!(code, Code::EventWindowFull | Code::GovernanceQuorumLost)
    {
        return code.meaning().into();
    }
    if code == Code::EventTooManyStreams {
        return format!(
            "the producer already has {STREAMS_MAX} other streams, or {} if it is a host",
            StreamLimits::HOST.streams
        );
    }
    if matches!(code, Code::RedriveRootUnknown | Code::AuthzDenyTenant) {
        return "the redrive was already ordered once, and would fail again".into();
    }

    match item
        .item()
        .bundle()
        .and_then(|bundle| bundle.events().get(usize::from(index)))
    {
        Some(signed) => format!(
            "seq {} of stream {} is used or closed, and no outcome of this event is kept; if the event is new, sign it again \
             with an unused seq",
            signed.event().seq,
            signed.event().stream
        ),
        None => format!(
            "{} would have no effect, and no outcome of it is kept",
            item.id()
        ),
    }
}

/// Returns the outcome of a governance transaction that has expired, was decided before, or has no
/// room without a quorum.
fn governance_outcome(
    state: &StateReader,
    bytes: &[u8],
    now_ms: u64,
) -> Result<Option<Code>, StateError> {
    let Ok(signed) = SignedGovernance::decode(bytes) else {
        return Ok(None);
    };
    let until_ms = signed.transaction().valid_until_ms;

    // The settled time is never later than the time of the next block, so the transaction would
    // have expired there too.
    let newest = read::<RecentRoots>(state, &keys::recent(state.newest().height))?;
    let settled_ms = newest.map_or(0, |roots| roots.settled_ms);
    if until_ms < settled_ms {
        return Ok(Some(Code::GovernanceExpired));
    }

    let seen = read::<SeenTransaction>(state, &keys::seen(until_ms, &signed.id()))?;
    if seen.is_some() {
        return Ok(Some(Code::GovernanceRepeated));
    }

    // A transaction's id omits its signatures. In the mempool, a copy that must fail would thus keep
    // out the copy with a quorum.
    let rows = state.current();
    let lacks_quorum = administrators_at(&rows, rows.height())?
        .is_some_and(|set| signed.signers().len() < usize::from(set.threshold));
    let now_ms = now_ms.max(settled_ms);
    if lacks_quorum
        && !has_room_without_quorum(
            rows.tree(),
            &Protocol::RELEASED,
            now_ms,
            signed.transaction(),
        )
    {
        return Ok(Some(Code::GovernanceQuorumLost));
    }
    Ok(None)
}

/// Returns the outcome of a redrive that can have no effect.
fn redrive_outcome(state: &StateReader, bytes: &[u8]) -> Result<Option<Code>, StateError> {
    let Ok(signed) = SignedRedrive::decode(bytes) else {
        return Ok(None);
    };
    let event = signed.origin().event();
    let operator_tenant = match Digest::from_slice(&signed.redrive().operator) {
        Some(operator) => tenant_of(state, &Kid(operator))?,
        None => None,
    };

    // The answer must not tell an operator what the operators of another tenant have redriven.
    let is_foreign = operator_tenant.as_ref() != Some(&event.tenant);
    if !is_foreign {
        let producer = ProducerId {
            tenant: &event.tenant,
            kid: signed.origin().producer(),
        };
        if let Some(earlier) =
            read::<Redriven>(state, &keys::redriven(producer, event.stream, event.seq))?
        {
            // An event is redriven successfully at most once, and each attempt is used only once.
            if earlier.applied != 0 {
                return Ok(Some(Code::RedriveRepeated));
            }
            if signed.redrive().attempt < earlier.attempts {
                return Ok(Some(Code::RedriveAttempt));
            }
        }
    }
    repeated_outcome(state, &signed, is_foreign)
}

/// Returns the tenant of a registered key.
fn tenant_of(state: &StateReader, kid: &Kid) -> Result<Option<String>, StateError> {
    let key = read::<KeyRow>(state, &keys::by_kid(Space::Keys, kid))?;
    Ok(key.map(|key| key.tenant.as_str().to_owned()))
}

/// Returns the reason why no event of a bundle can use its sequence number, or `None` if one can.
fn bundle_outcome(
    state: &StateReader,
    bundle: &Bundle,
    now_ms: u64,
    fresh: &mut FreshSeqs,
) -> Result<Option<NoEffect>, StateError> {
    let kid = bundle.seal().producer();
    let first = bundle.first().event();
    if fresh
        .get(&(kid, first.stream))
        .is_some_and(|top| first.seq > *top)
    {
        return Ok(None);
    }

    // The check of the bundle has compared this tenant with that of the key.
    let producer = ProducerId {
        tenant: &first.tenant,
        kid,
    };
    let rows = state.current();
    let parameters =
        read::<Parameters>(&rows, &keys::single(Space::Parameters))?.unwrap_or_default();
    let key = read::<KeyRow>(&rows, &keys::by_kid(Space::Keys, &kid))?;
    let limits = parameters.stream_limits(key.map_or(Role::Producer, |key| key.role));
    let Some(stream) = read::<Stream>(&rows, &keys::stream(producer, first.stream))? else {
        // All numbers of a new stream are unused, but the producer may have too many streams.
        let conduct = read::<Conduct>(&rows, &keys::conduct(producer))?.unwrap_or_default();
        let has_room = conduct.streams < limits.streams;
        return Ok(if has_room {
            None
        } else {
            Some(NoEffect::new(Code::EventTooManyStreams))
        });
    };

    // The stream's window of used numbers consists of bitmaps. While the window is full, it refuses
    // the numbers that would need a new bitmap.
    let wait_ms = parameters.window_wait_ms(&stream, limits, now_ms);
    let is_window_full = wait_ms.is_some();
    if !is_window_full {
        fresh.insert((kid, first.stream), stream.top);
    }

    let mut reason = NoEffect::new(Code::EventSeqUsed);
    for signed in bundle.events() {
        // All numbers below the window are used or closed.
        let seq = signed.event().seq;
        if seq < stream.low {
            continue;
        }

        let (chunk_number, _) = Chunk::place(seq);
        let bitmap = read::<Chunk>(&rows, &keys::chunk(producer, first.stream, chunk_number))?;
        if bitmap.is_none() && is_window_full {
            reason = NoEffect {
                code: Code::EventWindowFull,
                retry_after_ms: wait_ms,
            };
        } else if !stream.is_used(seq, bitmap.as_ref()) {
            return Ok(None);
        }
    }
    Ok(Some(reason))
}

/// Returns the outcome of a redrive that was already ordered and would again use no attempt.
fn repeated_outcome(
    state: &StateReader,
    signed: &SignedRedrive,
    is_foreign: bool,
) -> Result<Option<Code>, StateError> {
    // Only the recent heights are searched, or every new redrive would read the whole index. An
    // older redrive is therefore ordered once more, after which it is recent.
    let mut lookup = state.admission_lookup(&signed.origin().event().tenant);
    let Some(position) = lookup
        .positions_of(&signed.id(), recent(state))?
        .first()
        .copied()
    else {
        return Ok(None);
    };
    let item = match state.item(position.height, position.index) {
        Err(StateError::Pruned { .. }) => return Ok(None),
        item => item?,
    };

    if item.is_some_and(|item| is_final(item.outcome)) {
        return Ok(Some(Code::RedriveRepeated));
    }
    if is_foreign {
        return Ok(Some(Code::AuthzDenyTenant));
    }

    // The redrive can only succeed now if the state has the roots to which its proof leads.
    let height = match &signed.redrive().proof {
        Some(Proof::Rejection(proof)) => Height::new(proof.history_size),
        Some(Proof::Gap(proof)) => Height::new(proof.height.saturating_add(1)),
        None => return Ok(None),
    };
    // The rows form a ring, so the slot of this height may hold another height.
    match read::<RecentRoots>(state, &keys::recent(height))? {
        Some(roots) if roots.height == height => Ok(None),
        _ => Ok(Some(Code::RedriveRootUnknown)),
    }
}

#[cfg(test)]
mod tests;
