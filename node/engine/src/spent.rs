//! Items that can have no effect any more, as the state tells.
//!
//! Whoever reads a decided item can hand it in again, as often as they like. The mempool remembers only the newest decided items, so each
//! copy would take room in a batch and on every disk. The state remembers what an item uses up: the place of an event in its producer's
//! stream, the identity of a governance transaction, the attempt of a redrive. An item for which that is used up is not admitted.

use cybermesh_executor::rows::{Redriven, Seen, keys, read};
use cybermesh_executor::window::is_used;
use cybermesh_mempool::CheckedItem;
use cybermesh_proto::agree::Item;
use cybermesh_proto::message::{SignedGovernance, SignedRedrive};
use cybermesh_proto::{Code, Refusal};
use cybermesh_state::{StateError, StateReader};

/// Whether an item can still have an effect.
pub(crate) enum Spent {
    /// It can.
    No,
    /// It was decided: its outcome is found by its identity.
    Decided,
    /// It cannot, and no outcome of it is kept. Another item may have taken its place, or its own outcome was pruned.
    Refused(Refusal),
}

/// Asks the state about an item whose signatures hold.
pub(crate) fn look(state: &StateReader, item: &CheckedItem) -> Result<Spent, StateError> {
    let Some(code) = outcome(state, item)? else { return Ok(Spent::No) };
    if state.has_ended(&item.id())? {
        return Ok(Spent::Decided);
    }
    let note = match item.place() {
        Some(place) => format!(
            "seq {} of stream {} is used or closed, and no outcome of this event is kept; if the event is new, sign it again \
             with an unused seq",
            place.seq, place.stream
        ),
        None => format!("{} would have no effect, and no outcome of it is kept", item.id()),
    };
    Ok(Spent::Refused(Refusal::new(code, note)))
}

/// With what an item would end that can have no effect.
fn outcome(state: &StateReader, item: &CheckedItem) -> Result<Option<Code>, StateError> {
    Ok(match item.item() {
        Item::Event(_) => {
            let Some(place) = item.place() else { return Ok(None) };
            let used = is_used(state, &place.producer, place.stream, place.seq)?;
            used.then_some(Code::EventSeqUsed)
        }
        Item::Governance(bytes) => {
            let Ok(signed) = SignedGovernance::decode(bytes.as_slice()) else { return Ok(None) };
            let until = signed.transaction().valid_until_height;
            if until <= state.newest().height.get() {
                Some(Code::GovernanceExpired)
            } else {
                let seen = read::<Seen>(state, &keys::seen(until, &signed.id()))?;
                seen.map(|_| Code::GovernanceRepeated)
            }
        }
        Item::Redrive(bytes) => {
            let Ok(signed) = SignedRedrive::decode(bytes.as_slice()) else { return Ok(None) };
            let Ok(origin) = signed.origin() else { return Ok(None) };
            let (stream, seq) = (origin.event().stream, origin.event().seq);
            let tried = read::<Redriven>(state, &keys::redriven(&origin.producer(), stream, seq))?;
            match tried {
                Some(tried) if tried.applied != 0 => Some(Code::RedriveRepeated),
                Some(tried) if signed.redrive().attempt < tried.attempts => Some(Code::RedriveAttempt),
                _ => None,
            }
        }
        // Only this node hands these in.
        Item::Evidence(_) | Item::Report(_) => None,
    })
}
