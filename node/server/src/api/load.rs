//! The streaming `Load` call, which submits many events and reports the outcome of each.
//!
//! The node refuses or admits each event. The call reports an admitted event once this node has applied its
//! block, and the outcome is certified when `certified` reaches that height. The call omits non-final
//! outcomes, because the event may still be decided. If the node drops an event, the call reports a refusal
//! with the reason, and the client may resend the event.
//!
//! If the client stops reading replies, the server stops reading its requests. After an interrupted call, the
//! client can safely resend the same events.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use cybermesh_api::{pb, status};
use cybermesh_engine::{Admitted, BlockOutcomes, Dropped, SUBMISSION_BYTES};
use cybermesh_proto::access::{Label, Permission};
use cybermesh_proto::consensus::ItemKind;
use cybermesh_proto::event::SignedEvent;
use cybermesh_proto::{Code, Height, ItemId, Refusal};
use cybermesh_state::is_final;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use tokio::sync::{broadcast, mpsc, watch};
use tokio::time::{MissedTickBehavior, interval};
use tonic::{Status, Streaming};

use super::budget::Account;
use super::reads::{Cost, ReadPool};
use super::visibility::Audience;
use crate::access::{ActiveGrant, Checked, Rights};
use crate::chain::{CertifiedView, ReadError};

/// One call has at most 32,768 events in flight, which is about 1.5 s at 20,000 events per second.
const IN_FLIGHT_MAX: usize = 32 * 1024;
/// Reading pauses when 8 MiB of events await admission, counted as the client's submission queue counts them.
/// One more full message still fits in that queue. The mempool bounds the admitted events.
const BYTES_MAX: usize = 8 * 1024 * 1024;
/// A message has at most 8,192 events, or 512 bytes per event at the maximum size. Without this limit, tiny
/// events would cost many times their size in memory.
const EVENTS_MAX: usize = 8 * 1024;
/// The budget charges 128 bytes per admitted event, for its number, its ID and their copies during a lookup.
const WAITING_BYTES: usize = 128;
/// One iteration handles up to 256 admission results, so that their refusals share a reply.
const RESULTS_MAX: usize = 256;
/// Outcomes come from the applied blocks. The call reads the journal only for events that the node knew before, after
/// it has missed a block, and for events that have waited 5 s. A shorter wait would add work to an overloaded node.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(5);

/// The progress of one `Load` call.
#[derive(Default)]
struct LoadState {
    /// Whether the client has closed its request stream.
    input_closed: bool,
    /// The number and total size of the events that await admission.
    submitted: usize,
    bytes: usize,
    /// The admitted events without a final outcome, each with its number in the call.
    waiting: BTreeSet<(ItemId, u64)>,
    /// The waiting events whose outcome may already be in the journal.
    to_look_up: Vec<(ItemId, u64)>,
    next: u64,
    /// The newest height at which an event of this call got its final outcome.
    last_outcome_height: Height,
    /// The newest certified height that was reported to the client.
    reported_height: Height,
    /// The value of `next` at the last lookup.
    looked_up_at: u64,
}

/// Waits for shutdown. The function drops the watch guard, which must not live across an await point.
async fn wait_shutdown(shutdown: &mut watch::Receiver<bool>) {
    drop(shutdown.wait_for(|shutdown| *shutdown).await);
}

pub(super) async fn run(
    reads: Arc<ReadPool>,
    (rights, account): (Rights, Arc<Account>),
    mut requests: Streaming<pb::LoadRequest>,
    answers: mpsc::Sender<Result<pb::LoadReply, Status>>,
    mut shutdown: watch::Receiver<bool>,
) {
    let mut outcomes = reads.engine.outcomes();
    let mut lookups = interval(LOOKUP_INTERVAL);
    lookups.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut certified = reads.engine.certified.clone();
    let mut dropped_rx = reads.engine.dropped();
    let mut admissions = FuturesUnordered::new();
    let mut load = LoadState::default();
    let mut charge = account.charge(0);
    while !load.is_done() {
        charge.set(load.waiting.len().saturating_mul(WAITING_BYTES).saturating_add(load.bytes));
        let answer = tokio::select! {
            // The fixed order records an admission before the outcomes of a block that was applied after it.
            biased;
            () = answers.closed() => return,
            () = wait_shutdown(&mut shutdown) => {
                Err(status::from_refusal(&Refusal::new(Code::NodeStopping, "the node is stopping; send the events without an outcome to another node")))
            }
            Some(first) = admissions.next(), if !admissions.is_empty() => {
                let ready = std::iter::from_fn(|| admissions.next().now_or_never().flatten());
                let results = std::iter::once(first).chain(ready).take(RESULTS_MAX);
                let refused = results.filter_map(|(number, bytes, answer)| load.on_admission(number, bytes, answer));
                let Some(reply) = refusals(refused.collect()) else { continue };
                Ok(reply)
            }
            Ok(dropped) = dropped_rx.recv() => {
                let Some(reply) = refusals(load.on_dropped(dropped, &mut dropped_rx)) else { continue };
                Ok(reply)
            }
            block = outcomes.recv() => {
                if matches!(block, Err(broadcast::error::RecvError::Lagged(_))) {
                    load.to_look_up = load.waiting.iter().copied().collect();
                }
                let Some(applied) = block.ok().and_then(|block| load.on_block(&block)) else { continue };
                Ok(pb::LoadReply { applied: vec![applied], ..pb::LoadReply::default() })
            }
            () = std::future::ready(()), if !load.to_look_up.is_empty() => match load.look_up(&reads, &rights).await {
                Ok(applied) if applied.is_empty() => continue,
                applied => applied.map(|applied| pb::LoadReply { applied, ..pb::LoadReply::default() }),
            },
            _ = lookups.tick(), if !load.waiting.is_empty() => {
                load.mark_overdue();
                continue;
            }
            Ok(()) = certified.changed(), if load.reported_height < load.last_outcome_height => {
                Ok(pb::LoadReply::default())
            }
            // Other calls may fill this client's queue or the budget. The call then pauses, and rechecks
            // after each of its admission results.
            request = requests.message(), if load.can_read()
                && account.is_open()
                && (load.submitted == 0 || (reads.engine.has_capacity(account.client) && account.can_spare(0)))
            => match request {
                Ok(Some(request)) => match submit(&reads, &rights, &mut load, request.events).await {
                    Ok(submitted) => {
                        admissions.extend(submitted);
                        continue;
                    }
                    Err(refusal) => Err(status::from_refusal(&refusal)),
                },
                Ok(None) => {
                    load.input_closed = true;
                    continue;
                }
                // A read error must fail the call. After a normal end, the client would assume that all its
                // events were submitted.
                Err(status) => Err(status),
            }
        };
        load.reported_height = certified.borrow_and_update().height;
        let answer = rights.check().await.map_err(|refusal| status::from_refusal(&refusal)).and(answer);
        let failed = answer.is_err();
        let answer = answer.map(|reply| pb::LoadReply { certified: load.reported_height.get(), ..reply });
        if answers.send(answer).await.is_err() || failed {
            return;
        }
    }
}

/// Queues the events of one message that lie within the client's grants. Each future gives an event's number, its size
/// and the result of its admission.
async fn submit(
    reads: &ReadPool,
    rights: &Rights,
    load: &mut LoadState,
    events: Vec<Vec<u8>>,
) -> Result<Vec<impl Future<Output = (u64, usize, Result<Admitted, Refusal>)> + use<>>, Refusal> {
    if events.len() > EVENTS_MAX {
        return Err(Refusal::new(
            Code::ApiArgument,
            format!("events: a message may contain at most {EVENTS_MAX}"),
        ));
    }
    let checked = rights.check().await?;
    let decisions = decide_all(rights, &checked, &events)?;
    let enqueue = |(event, allowed): (Vec<u8>, Result<(), Refusal>)| {
        let bytes = event.len().saturating_add(SUBMISSION_BYTES);
        let number = load.register(bytes);
        // The event stays in the queue even if this call ends.
        let pending = allowed.and_then(|()| reads.engine.enqueue(rights.client(), ItemKind::Event, event));
        async move {
            let admitted = match pending {
                Ok(pending) => cybermesh_engine::answer(pending).await,
                Err(refusal) => Err(refusal),
            };
            (number, bytes, admitted)
        }
    };
    Ok(events.into_iter().zip(decisions).map(enqueue).collect())
}

/// Decides about each event of a message. The audit log gets one line for each deciding grant, and one for all refused
/// events. A line has the number of its events, the IDs of the first and the last one, and the tenant of the first.
fn decide_all(
    rights: &Rights,
    checked: &Checked,
    events: &[Vec<u8>],
) -> Result<Vec<Result<(), Refusal>>, Refusal> {
    // A grant without limits covers every event, so the node need not decode them here.
    let is_unlimited = checked.grants.allow(Permission::Submit, Label::Everything);
    let audience = |event: &[u8]| {
        if is_unlimited { Audience::ANY_SUBMISSION } else { Audience::of_submission(ItemKind::Event, event) }
    };
    let mut decisions = Vec::new();
    let mut lines: Vec<(Option<&ActiveGrant>, Vec<&[u8]>)> = Vec::new();
    for event in events.iter().map(Vec::as_slice) {
        let decision = checked.grants.decide(Permission::Submit, audience(event).label());
        let grant = decision.as_ref().ok().copied();
        match lines.iter_mut().find(|(known, _)| *known == grant) {
            Some((_, events)) => events.push(event),
            None => lines.push((grant, vec![event])),
        }
        decisions.push(decision.map(drop));
    }
    for (grant, events) in lines {
        let (Some(first), Some(last)) = (events.first(), events.last()) else { continue };
        rights.set_object(format!("events: {}, first {}, last {}", events.len(), id_of(first), id_of(last)));
        let recorded = rights.decide(checked, Permission::Submit, audience(first).label());
        // A refused event reports its own refusal, and does not end the call.
        if grant.is_some() {
            recorded?;
        }
    }
    Ok(decisions)
}

fn id_of(event: &[u8]) -> String {
    SignedEvent::decode(event).map_or_else(|_| "invalid".to_owned(), |event| event.id().to_string())
}

impl LoadState {
    /// Returns whether the call may read another request.
    fn can_read(&self) -> bool {
        let in_flight = self.submitted.saturating_add(self.waiting.len());
        !self.input_closed && in_flight < IN_FLIGHT_MAX && self.bytes < BYTES_MAX
    }

    /// Returns whether the input is closed, every event has an outcome, and the client knows that those
    /// outcomes are certified.
    fn is_done(&self) -> bool {
        self.input_closed
            && self.submitted == 0
            && self.waiting.is_empty()
            && self.reported_height >= self.last_outcome_height
    }

    /// Counts a new event as awaiting admission and returns its number.
    const fn register(&mut self, bytes: usize) -> u64 {
        self.submitted = self.submitted.saturating_add(1);
        self.bytes = self.bytes.saturating_add(bytes);
        let number = self.next;
        self.next = self.next.saturating_add(1);
        number
    }

    fn on_admission(
        &mut self,
        number: u64,
        bytes: usize,
        answer: Result<Admitted, Refusal>,
    ) -> Option<pb::Refused> {
        self.submitted = self.submitted.saturating_sub(1);
        self.bytes = self.bytes.saturating_sub(bytes);
        match answer {
            Ok(received) => {
                self.waiting.insert((received.id, number));
                if received.known {
                    self.to_look_up.push((received.id, number));
                }
                None
            }
            Err(refusal) => Some(status::refused(number, refusal)),
        }
    }

    /// Drains the drop notifications, and reports each dropped event of this call as a refusal.
    fn on_dropped(
        &mut self,
        first: Dropped,
        dropped_rx: &mut broadcast::Receiver<Dropped>,
    ) -> Vec<pb::Refused> {
        let mut ours = Vec::new();
        for Dropped { id, reason } in
            std::iter::once(first).chain(std::iter::from_fn(|| dropped_rx.try_recv().ok()))
        {
            ours.extend(self.take(id).map(|number| status::refused(number, reason.clone())));
        }
        ours
    }

    /// Removes an event from the waiting events, and returns the numbers under which the client sent it.
    fn take(&mut self, id: ItemId) -> impl Iterator<Item = u64> {
        self.waiting.extract_if((id, 0)..=(id, u64::MAX), |_| true).map(|(_, number)| number)
    }

    /// Removes the waiting events to which a block has given a final outcome, and returns these outcomes.
    fn on_block(&mut self, block: &BlockOutcomes) -> Option<pb::Applied> {
        let mut applied = pb::Applied { height: block.height.get(), ..pb::Applied::default() };
        // The loop takes the shorter list, so that many idle calls cost little.
        let ids: Vec<_> = if self.waiting.len() < block.outcomes.len() {
            self.waiting.iter().map(|(id, _)| *id).collect()
        } else {
            block.outcomes.keys().copied().collect()
        };
        for id in ids {
            let Some(&outcome) = block.outcomes.get(&id) else { continue };
            // The journal has the first outcome of a duplicate.
            if outcome == Code::EventSeqUsed.number() {
                self.to_look_up.extend(self.waiting.range((id, 0)..=(id, u64::MAX)));
                continue;
            }
            applied.numbers.extend(self.take(id));
            applied.outcomes.resize(applied.numbers.len(), outcome.into());
        }
        if applied.numbers.is_empty() {
            return None;
        }
        self.last_outcome_height = self.last_outcome_height.max(block.height);
        Some(applied)
    }

    /// Marks the events that already waited at the previous call for a lookup.
    fn mark_overdue(&mut self) {
        let below = std::mem::replace(&mut self.looked_up_at, self.next);
        self.to_look_up = self.waiting.iter().copied().filter(|(_, number)| *number < below).collect();
    }

    /// Removes the marked events that have a final outcome in the journal, and returns their outcomes.
    async fn look_up(&mut self, reads: &ReadPool, rights: &Rights) -> Result<Vec<pb::Applied>, Status> {
        let mut marked = std::mem::take(&mut self.to_look_up);
        marked.retain(|event| self.waiting.contains(event));
        let outcomes = reads.run(rights, Cost::Rows, move |view| view.final_outcomes(&marked)).await?;
        let found: BTreeSet<_> = outcomes.iter().flat_map(|applied| &applied.numbers).collect();
        self.waiting.retain(|(_, number)| !found.contains(number));
        let heights = outcomes.iter().map(|applied| Height::new(applied.height));
        self.last_outcome_height = heights.fold(self.last_outcome_height, Height::max);
        Ok(outcomes)
    }
}

/// Builds a reply for these refusals, or returns `None` if the list is empty.
fn refusals(refused: Vec<pb::Refused>) -> Option<pb::LoadReply> {
    if refused.is_empty() {
        return None;
    }
    Some(pb::LoadReply { refused, ..pb::LoadReply::default() })
}

impl CertifiedView {
    /// Returns the final outcomes of the given items, grouped by height. The outcomes need not be certified
    /// yet.
    fn final_outcomes(&self, waiting: &[(ItemId, u64)]) -> Result<Vec<pb::Applied>, ReadError> {
        let state = &self.engine.state;
        let mut blocks = BTreeMap::new();
        let mut outcomes = BTreeMap::new();
        // A block appears in the journal shortly before the head advances, so the loop ignores positions
        // above the head.
        let newest = state.newest().height;
        for (id, number) in waiting {
            let positions = state.positions_of(id)?;
            let Some(position) = positions.into_iter().find(|position| position.height <= newest) else {
                continue;
            };
            let items = match blocks.entry(position.height) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(new) => new.insert(state.items(position.height)?),
            };
            let item = items.get(position.index as usize);
            let Some(item) = item.filter(|item| is_final(item.outcome)) else { continue };
            let height = position.height.get();
            let applied: &mut pb::Applied = outcomes.entry(height).or_default();
            applied.height = height;
            applied.numbers.push(*number);
            applied.outcomes.push(item.outcome.into());
        }
        Ok(outcomes.into_values().collect())
    }
}

#[cfg(test)]
mod tests {
    use cybermesh_proto::Digest;

    use super::*;

    #[test]
    fn reading_pauses_at_byte_and_event_limits() {
        let mut load = LoadState::default();
        let received = Admitted { id: ItemId(Digest::ZERO), known: false };
        assert_eq!([load.register(BYTES_MAX - 1), load.register(1)], [0, 1]);
        assert!(!load.can_read(), "8 MiB wait to be admitted");
        assert!(load.on_admission(0, BYTES_MAX - 1, Ok(received)).is_none());
        assert!(load.can_read());
        for number in 2..IN_FLIGHT_MAX as u64 {
            assert!(load.can_read());
            assert_eq!(load.register(0), number);
            load.on_admission(number, 0, Ok(received));
        }
        assert!(!load.can_read(), "32,768 events have no outcome");
    }

    #[test]
    fn only_a_resent_event_is_looked_up_at_once() {
        let mut load = LoadState::default();
        let id = ItemId(Digest::ZERO);
        load.on_admission(0, 0, Ok(Admitted { id, known: false }));
        load.on_admission(1, 0, Ok(Admitted { id, known: true }));
        assert_eq!(load.to_look_up, [(id, 1)]);
    }

    #[test]
    fn call_ends_after_last_outcome_is_reported_certified() {
        let mut load = LoadState {
            input_closed: true,
            last_outcome_height: Height::new(7),
            reported_height: Height::new(6),
            ..LoadState::default()
        };
        assert!(!load.is_done());
        load.reported_height = Height::new(7);
        assert!(load.is_done());
    }
}
