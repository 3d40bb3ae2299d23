//! Tells the bridge which events have a certified final outcome, also if the node no longer keeps that outcome.

use cybermesh_api::pb::{self, Finality};
use cybermesh_executor::is_used_by;
use cybermesh_executor::window::is_used;
use cybermesh_model::parameters::Parameters;
use cybermesh_model::rows::{KeyRow, ProducerId, Space, keys, read};
use cybermesh_proto::{Code, Digest, Height, ItemId, Kid, Refusal};
use cybermesh_state::{StateError, is_final};

use crate::chain::{CertifiedView, ReadError};

/// Answers for each event of the request.
pub(super) fn look_up(
    view: &CertifiedView,
    events: &[pb::EventName],
) -> Result<pb::OutcomesReply, ReadError> {
    let found = events.iter().map(|event| despite_pruning(|| finality(view, event)).map(i32::from));
    Ok(pb::OutcomesReply { events: found.collect::<Result<_, _>>()? })
}

fn finality(view: &CertifiedView, event: &pb::EventName) -> Result<Finality, ReadError> {
    let (Some(id), Some(kid)) = (Digest::from_slice(&event.id), Digest::from_slice(&event.producer)) else {
        return Err(Refusal::new(Code::ApiArgument, "events: id and producer must have 32 bytes").into());
    };
    let (id, kid) = (ItemId(id), Kid(kid));
    let outcome = view.certified_outcome(&id)?.map(|(_, outcome)| outcome);
    Ok(match outcome {
        Some(outcome) if outcome == Code::EventSeqUsed.number() => {
            if is_pruned(view, id, kid, event)? {
                Finality::Decided
            } else {
                Finality::SeqUsed
            }
        }
        Some(outcome) if is_final(outcome) => Finality::Decided,
        // An outcome that waits for its certificate is not pruned.
        _ if is_pruned(view, id, kid, event)? && !view.engine.state.has_final_outcome(&id)? => {
            Finality::Decided
        }
        _ => Finality::Open,
    })
}

/// Returns whether the event may have an outcome that this node does not keep: a pruned outcome, or one
/// from before a snapshot or from a continued chain. Such an event is not newer than the oldest outcome,
/// and its sequence number is used.
fn is_pruned(view: &CertifiedView, id: ItemId, kid: Kid, event: &pb::EventName) -> Result<bool, ReadError> {
    let state = &view.engine.state;
    let genesis = view.engine.genesis.genesis();
    let kept_since = match state.oldest_journal() {
        oldest if oldest > Height::new(1) => state.time_of(oldest)?,
        _ if genesis.continues.is_some() => genesis.time_us,
        _ => return Ok(false),
    };
    let rows = state.current();
    let Some(key) = read::<KeyRow>(&rows, &keys::by_kid(Space::Keys, &kid))? else { return Ok(false) };
    let producer = ProducerId { tenant: key.tenant.as_str(), kid };
    let parameters = read::<Parameters>(&rows, &keys::single(Space::Parameters))?.unwrap_or_default();
    let is_old = event.created_at_ms <= (kept_since.get() / 1000).saturating_add(parameters.ahead_ms);
    Ok(if is_old {
        is_used(&rows, producer, event.stream, event.seq)?
    } else {
        // An event that ended as `event.dated_ahead` looks new, so only its mark identifies it.
        is_used_by(&rows, producer, event.stream, event.seq, id)?
    })
}

/// Repeats a read of the oldest data until no step of pruning overtakes it. The error would end the bridge.
fn despite_pruning<T>(mut read: impl FnMut() -> Result<T, ReadError>) -> Result<T, ReadError> {
    loop {
        match read() {
            Err(ReadError::State(StateError::Pruned { .. })) => {}
            result => return result,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chain::missing_data;

    #[test]
    fn read_is_repeated_after_each_step_of_pruning_but_not_after_a_fault() {
        let overtaken = || Err(StateError::Pruned { height: Height::ZERO, oldest: Height::new(1) }.into());
        let mut reads =
            [overtaken(), overtaken(), overtaken(), Ok(7), Err(missing_data("a row"))].into_iter();
        assert_eq!(despite_pruning(|| reads.next().unwrap()).unwrap(), 7);
        assert!(despite_pruning(|| reads.next().unwrap()).is_err());
    }
}
