//! Many events in one call: handed in as they come, and told what became of each.
//!
//! An event is refused at once or admitted; an admitted one is reported when this node has applied its block, and is certified
//! when `certified` reaches that height. An outcome that is not final is not reported: the event may still be decided.
//! One that this node gives up is reported as refused, with the reason: it can be sent again.
//! Who reads no answers is read no further. When the call breaks off, the same events can be sent again.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use cybermesh_engine::{Left, Received, SUBMISSION_BYTES};
use cybermesh_proto::agree::ItemKind;
use cybermesh_proto::{Code, Height, ItemId, Refusal};
use cybermesh_state::is_final;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use tokio::sync::{broadcast, mpsc, watch};
use tonic::{Status, Streaming};

use super::budget::Account;
use super::reads::{CertifiedView, Cost, ReadError, Reads};
use super::{pb, status};

/// 32,768 events of one call under way: a second and a half at 20,000 a second.
const UNDER_WAY_MAX: usize = 32 * 1024;
/// 8 MiB of them not admitted yet, each counted as in its client's queue: with one more full message they fit into that queue. The mempool
/// bounds the admitted ones.
const BYTES_MAX: usize = 8 * 1024 * 1024;
/// 8,192 events in a message, 512 bytes each in a full one: empty ones would cost many times their bytes.
const EVENTS_MAX: usize = 8 * 1024;
/// 128 bytes that an admitted event counts in the budget: its number and identity, and their copy during a lookup.
const WAITING_BYTES: usize = 128;
/// 256 results of admission are taken at once, so that their refusals share an answer.
const RESULTS_MAX: usize = 256;

/// What one call has handed in.
#[derive(Default)]
struct Load {
    /// Whether the caller has said that nothing more comes.
    whole: bool,
    /// Events that are not admitted yet, and their bytes.
    handed_in: usize,
    bytes: usize,
    /// Admitted, without a final outcome, by number.
    waiting: BTreeMap<u64, ItemId>,
    next: u64,
    /// The newest height in which one of them ended.
    ended: Height,
    /// The newest certified height that the caller was told.
    told: Height,
    /// The height that was looked at last; none when one came that may have ended before.
    seen: Option<Height>,
}

/// Waits until the server ends. What the wait gives back may not be kept while others run.
async fn ended(ending: &mut watch::Receiver<bool>) {
    drop(ending.wait_for(|ending| *ending).await);
}

pub(super) async fn run(
    reads: Arc<Reads>,
    account: Arc<Account>,
    mut requests: Streaming<pb::LoadRequest>,
    answers: mpsc::Sender<Result<pb::LoadReply, Status>>,
    mut ending: watch::Receiver<bool>,
) {
    let (mut status, mut certified) = (reads.engine.status.clone(), reads.engine.certified.clone());
    let mut left = reads.engine.left();
    let (mut handing_in, mut load) = (FuturesUnordered::new(), Load::default());
    let mut charge = account.charge(0);
    while !load.is_done() {
        charge.set(load.waiting.len().saturating_mul(WAITING_BYTES).saturating_add(load.bytes));
        let answer = tokio::select! {
            // In this order: what was admitted before a block was applied is known when the block is looked at.
            biased;
            () = answers.closed() => return,
            () = ended(&mut ending) => {
                Err(status::from_refusal(&Refusal::new(Code::NodeStopping, "send what has no outcome to another node")))
            }
            Some(first) = handing_in.next(), if !handing_in.is_empty() => {
                let ready = std::iter::from_fn(|| handing_in.next().now_or_never().flatten());
                let results = std::iter::once(first).chain(ready).take(RESULTS_MAX);
                let refused = results.filter_map(|(number, bytes, answer)| load.take(number, bytes, answer));
                let Some(reply) = refusals(refused.collect()) else { continue };
                Ok(reply)
            }
            Ok(gone) = left.recv() => {
                let Some(reply) = refusals(load.give_up(gone, &mut left)) else { continue };
                Ok(reply)
            }
            Ok(()) = status.changed() => {
                let applied = status.borrow_and_update().applied;
                match load.settle(&reads, applied).await {
                    Ok(applied) if applied.is_empty() => continue,
                    applied => applied.map(|applied| pb::LoadReply { applied, ..pb::LoadReply::default() }),
                }
            }
            Ok(()) = certified.changed() => Ok(pb::LoadReply::default()),
            // Other calls may fill this client's queue or the budget: while they do, an answer to this call is a reason to look again.
            request = requests.message(), if load.has_room()
                && (load.handed_in == 0 || (reads.engine.has_room(account.client) && account.can_spare(0)))
            => match request {
                Ok(Some(request)) if request.events.len() > EVENTS_MAX => {
                    let note = format!("events: at most {EVENTS_MAX} in a message");
                    Err(status::from_refusal(&Refusal::new(Code::ApiArgument, note)))
                }
                Ok(Some(request)) => {
                    for event in request.events {
                        let bytes = event.len().saturating_add(SUBMISSION_BYTES);
                        let number = load.number(bytes);
                        // From here on the event is in the queue, whether this call goes on or not.
                        let answered = reads.engine.hand_in(account.client, ItemKind::Event, event);
                        handing_in.push(async move {
                            let received = match answered {
                                Ok(answered) => cybermesh_engine::answer(answered).await,
                                Err(refusal) => Err(refusal),
                            };
                            (number, bytes, received)
                        });
                    }
                    continue;
                }
                Ok(None) => {
                    load.whole = true;
                    continue;
                }
                // Not the end: the caller would take what was not read for handed in.
                Err(broken) => Err(broken),
            }
        };
        let broken = answer.is_err();
        load.told = certified.borrow_and_update().height;
        let answer = answer.map(|reply| pb::LoadReply { certified: load.told.get(), ..reply });
        if answers.send(answer).await.is_err() || broken {
            return;
        }
    }
}

impl Load {
    /// Whether more may be read.
    fn has_room(&self) -> bool {
        let under_way = self.handed_in.saturating_add(self.waiting.len());
        !self.whole && under_way < UNDER_WAY_MAX && self.bytes < BYTES_MAX
    }

    /// Whether each event has its outcome, and the caller knows that it is certified.
    fn is_done(&self) -> bool {
        self.whole && self.handed_in == 0 && self.waiting.is_empty() && self.told >= self.ended
    }

    /// The number of the next event, which begins to wait for its admission.
    const fn number(&mut self, bytes: usize) -> u64 {
        self.handed_in = self.handed_in.saturating_add(1);
        self.bytes = self.bytes.saturating_add(bytes);
        let number = self.next;
        self.next = self.next.saturating_add(1);
        number
    }

    fn take(&mut self, number: u64, bytes: usize, answer: Result<Received, Refusal>) -> Option<pb::Refused> {
        self.handed_in = self.handed_in.saturating_sub(1);
        self.bytes = self.bytes.saturating_sub(bytes);
        match answer {
            Ok(received) => {
                self.waiting.insert(number, received.id);
                self.seen = self.seen.filter(|_| !received.known);
                None
            }
            Err(refusal) => Some(refused(number, refusal)),
        }
    }

    /// Forgets those that left without an outcome, this one and all that are known to have.
    fn give_up(&mut self, first: Left, left: &mut broadcast::Receiver<Left>) -> Vec<pb::Refused> {
        let mut gone = BTreeMap::from([(first.id, first.why)]);
        while let Ok(next) = left.try_recv() {
            gone.insert(next.id, next.why);
        }
        let ours = self.waiting.iter().filter_map(|(number, id)| Some((*number, gone.get(id)?.clone())));
        let refused: Vec<_> = ours.map(|(number, why)| refused(number, why)).collect();
        for one in &refused {
            self.waiting.remove(&one.number);
        }
        refused
    }

    /// Finds those that have ended up to this height, by the journal, and forgets them.
    async fn settle(&mut self, reads: &Reads, applied: Height) -> Result<Vec<pb::Applied>, Status> {
        if self.waiting.is_empty() || self.seen.replace(applied) == Some(applied) {
            return Ok(Vec::new());
        }
        let waiting: Vec<_> = self.waiting.iter().map(|(number, id)| (*number, *id)).collect();
        let ended = reads.run(Cost::Rows, move |as_of| as_of.ended_of(&waiting)).await?;
        for applied in &ended {
            self.ended = self.ended.max(Height::new(applied.height));
            for number in &applied.numbers {
                self.waiting.remove(number);
            }
        }
        Ok(ended)
    }
}

/// The answer that reports these refusals, if there are any.
fn refusals(refused: Vec<pb::Refused>) -> Option<pb::LoadReply> {
    if refused.is_empty() {
        return None;
    }
    Some(pb::LoadReply { refused, ..pb::LoadReply::default() })
}

fn refused(number: u64, Refusal { code, note }: Refusal) -> pb::Refused {
    pb::Refused { number, code: code.number().into(), note: note.into_owned() }
}

impl CertifiedView {
    /// Those of these items that have a final outcome, whether it is certified or not, by height.
    fn ended_of(&self, waiting: &[(u64, ItemId)]) -> Result<Vec<pb::Applied>, ReadError> {
        let (state, mut blocks, mut ended) = (&self.engine.state, BTreeMap::new(), BTreeMap::new());
        // The journal has a block a moment before its height is the newest.
        let newest = state.newest().height;
        for (number, id) in waiting {
            let places = state.positions_of(id)?;
            let Some(place) = places.into_iter().find(|place| place.height <= newest) else { continue };
            let items = match blocks.entry(place.height) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(new) => new.insert(state.items(place.height)?),
            };
            let item = items.get(place.index as usize);
            let Some(item) = item.filter(|item| is_final(item.outcome)) else { continue };
            let height = place.height.get();
            let applied: &mut pb::Applied = ended.entry(height).or_default();
            applied.height = height;
            applied.numbers.push(*number);
            applied.outcomes.push(item.outcome.into());
        }
        Ok(ended.into_values().collect())
    }
}

#[cfg(test)]
mod tests {
    use cybermesh_proto::Digest;

    use super::*;

    #[test]
    fn bytes_have_a_bound_until_they_are_admitted_and_events_until_they_ended() {
        let mut load = Load::default();
        let received = Received { id: ItemId(Digest::ZERO), known: false };
        assert_eq!([load.number(BYTES_MAX - 1), load.number(1)], [0, 1]);
        assert!(!load.has_room(), "8 MiB wait to be admitted");
        assert!(load.take(0, BYTES_MAX - 1, Ok(received)).is_none());
        assert!(load.has_room());
        for number in 2..UNDER_WAY_MAX as u64 {
            assert!(load.has_room());
            assert_eq!(load.number(0), number);
            load.take(number, 0, Ok(received));
        }
        assert!(!load.has_room(), "32,768 events have no outcome");
    }

    #[test]
    fn a_call_ends_when_its_caller_was_told_the_height_of_the_last_outcome() {
        let mut load = Load { whole: true, ended: Height::new(7), told: Height::new(6), ..Load::default() };
        assert!(!load.is_done());
        load.told = Height::new(7);
        assert!(load.is_done());
    }
}
