//! Hands the events of one stream to the nodes in bundles, by `Load`, until the fate of each event is proven.
//!
//! If a node refuses a bundle because of one event, that event travels alone from then on, and the others are bundled
//! again. Every event keeps its number, because another node may still decide the refused bundle.
//!
//! The replies of `Load` carry no proof, and a client that may only submit gets no receipt for these events. The
//! state, however, stores the start of the event's ID for each used sequence number. The submitter reads these rows
//! with their proofs, so a lying node can delay an event but cannot make the gateway drop it.

mod state;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use cybermesh_api::pb;
use cybermesh_keys::Signer as _;
use cybermesh_model::rows::{CHUNK_SEQS, Chunk, GROUP_SEQS, Marks, ProducerId, keys};
use cybermesh_proto::{Class, Code, Kid, Refusal};
use cybermesh_service::process::blocking;
use cybermesh_service::time::now_us;
use cybermesh_service::{Failure, traces};

use self::state::{Attempt, read_row, read_state, within_timeout};
pub use self::state::{StreamState, first_recent_state};
use crate::{Backoff, BundleSize, Client, ClientError, KeySigner, Place, UnsignedEvent};

/// An attempt sends at most 2 MiB of events, so that a slow link can finish a batch of large events in parts.
const ATTEMPT_BYTES_MAX: usize = 2 * 1024 * 1024;
/// A message of `Load` has 16 bundles, which stay below its limit of 4 MiB.
const MESSAGE_BUNDLES_MAX: usize = 16;

/// The final state of an event.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Fate {
    /// The event has used its sequence number. Only the code and the height are the word of a node.
    Decided {
        /// The outcome.
        outcome: Code,
        /// The height of the block.
        height: u64,
    },
    /// The nodes refuse the event until administrators change the gateway's rights.
    Refused(Refusal),
    /// The sequence number is closed, or belongs to another event.
    NumberTaken,
}

/// An event of the current batch.
struct InFlight {
    event: UnsignedEvent,
    /// Whether a node has refused a bundle with this event because of a neighbour.
    was_bundled_again: bool,
    /// The outcome and height that the current node has reported.
    reported: Option<(Code, u64)>,
    /// The nodes that found the event outside the limits of the gateway's grant.
    denied_by: BTreeSet<usize>,
    /// The time for which the last attempt found the event's quota used up.
    retry_after_ms: Option<u64>,
    fate: Option<Fate>,
}

/// The connection of one source to the cluster. A clone shares the connection until one of them changes the node.
#[derive(Clone)]
pub struct Submitter {
    signer: Arc<KeySigner>,
    /// The name of the source, for the log.
    name: String,
    stream: u32,
    /// The index of the current node.
    node: usize,
    client: Option<Client>,
    /// The highest height that a node has proven.
    pub(crate) height: u64,
    bundle_size: BundleSize,
}

impl Submitter {
    /// Creates the submitter of a stream. The submitter connects when it is first used.
    pub fn new(signer: Arc<KeySigner>, name: &str, stream: u32) -> Self {
        Self {
            signer,
            name: name.to_owned(),
            stream,
            node: 0,
            client: None,
            height: 0,
            bundle_size: BundleSize::MAX,
        }
    }

    /// Returns the ID of the signing key.
    pub fn kid(&self) -> Kid {
        self.signer.kid()
    }

    /// Asks the nodes in turn, without end, for the state of the stream.
    pub async fn state(&mut self) -> StreamState {
        let mut backoff = Backoff::default();
        let signer = Arc::clone(&self.signer);
        loop {
            match within_timeout(self.newest_state(&signer.readers)).await {
                Ok(state) => return state,
                Err(error) => self.change_node(&error.to_string()),
            }
            backoff.wait().await;
        }
    }

    /// Signs the events in bundles, and sends these to the nodes in turn until each event has a fate.
    pub async fn settle(&mut self, events: &[UnsignedEvent]) -> Result<Vec<Fate>, Failure> {
        let start_us = now_us();
        let mut batch: Vec<_> = events.iter().cloned().map(InFlight::new).collect();
        let mut backoff = Backoff::default();
        while batch.iter().any(|event| event.fate.is_none()) {
            let mut open = first_open(&mut batch);
            let unsigned: Vec<_> = open.iter().map(|open| open.event.clone()).collect();
            let (signer, size) = (Arc::clone(&self.signer), self.bundle_size);
            let bundles = match blocking(move || size.sign(&signer.keys, unsigned)).await? {
                Err(error) if self.signer.keys.token_uri().is_some() => {
                    tracing::warn!(event = "gateway_retry", source = self.name.as_str(), %error);
                    backoff.wait().await;
                    continue;
                }
                signed => signed?,
            };
            if let Err(error) = within_timeout(self.attempt(&mut open, bundles)).await {
                self.change_node(&error.to_string());
                let retry_after_ms = batch.iter_mut().filter_map(|event| event.retry_after_ms.take()).min();
                backoff.wait_for(retry_after_ms).await;
            }
        }
        for InFlight { event, fate, .. } in &batch {
            match (traces::gateway_span(&event.bytes, &self.name, start_us), fate) {
                (Some(span), Some(Fate::Decided { .. })) => traces::end(span, now_us()),
                (Some(span), Some(Fate::Refused(refusal))) => {
                    traces::end(span.failed(refusal.code.name()), now_us())
                }
                _ => {}
            }
        }
        Ok(batch.into_iter().filter_map(|event| event.fate).collect())
    }

    /// Sends the bundles of the open events to the current node, and fails unless all these events get a fate.
    async fn attempt(&mut self, open: &mut [&mut InFlight], bundles: Vec<(Vec<u8>, usize)>) -> Attempt<()> {
        let (kid, stream, node) = (self.signer.kid(), self.stream, self.node);
        let nodes = self.signer.cluster.nodes.len();
        let refusal = load(self.connect().await?, node, open, bundles).await?;
        let state = self.newest_state(&[]).await?;
        let client = self.connect().await?;
        let mut marks = BTreeMap::new();
        for event in open.iter_mut() {
            let user = read_user(client, (kid, stream), &state, &mut marks, &event.event).await?;
            event.fate = event.fate_of(user, &state, nodes);
        }
        let count = open.iter().filter(|event| event.fate.is_none()).count();
        match refusal {
            _ if count == 0 => Ok(()),
            Some(refusal) => Err(format!("{count} events are not decided: {refusal}").into()),
            None => Err(format!("the node's state does not prove the outcomes of {count} events").into()),
        }
    }

    /// Reads the current node's state. An older state than before could show rights that have changed since.
    async fn newest_state(&mut self, readers: &[String]) -> Attempt<StreamState> {
        let (kid, stream) = (self.signer.kid(), self.stream);
        let state = read_state(self.connect().await?, kid, stream, readers).await?;
        if state.height < self.height {
            let (shown, proven) = (state.height, self.height);
            return Err(format!("the node shows height {shown}, but height {proven} is decided").into());
        }
        self.height = state.height;
        self.bundle_size = state.bundle_size;
        Ok(state)
    }

    async fn connect(&mut self) -> Attempt<&mut Client> {
        let cluster = &self.signer.cluster;
        let node = cluster.nodes.get(self.node).ok_or("no node is configured")?;
        let client = match self.client.take() {
            Some(client) => client,
            None => Client::connect(&cluster.channels, node, cluster.chain).await?,
        };
        Ok(self.client.insert(client))
    }

    fn change_node(&mut self, error: &str) {
        let nodes = &self.signer.cluster.nodes;
        let node = nodes.get(self.node).map(|node| node.name.as_str());
        tracing::warn!(event = "gateway_retry", source = self.name.as_str(), node, error);
        self.node = self.node.saturating_add(1).checked_rem(nodes.len()).unwrap_or_default();
        self.client = None;
    }
}

/// Returns the events without a fate that fit into one attempt.
fn first_open(batch: &mut [InFlight]) -> Vec<&mut InFlight> {
    let mut bytes = 0_usize;
    let open = batch.iter_mut().filter(|event| event.fate.is_none());
    open.take_while(|event| {
        bytes = bytes.saturating_add(event.event.bytes.len());
        bytes <= ATTEMPT_BYTES_MAX
    })
    .collect()
}

/// The event that has used a sequence number.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum SeqUser {
    Unused,
    ThisEvent,
    AnotherEvent,
}

impl InFlight {
    const fn new(event: UnsignedEvent) -> Self {
        let denied_by = BTreeSet::new();
        Self { event, was_bundled_again: false, reported: None, denied_by, retry_after_ms: None, fate: None }
    }

    fn fate_of(&self, user: SeqUser, state: &StreamState, nodes: usize) -> Option<Fate> {
        match user {
            SeqUser::ThisEvent => {
                let (outcome, height) = self.reported.unwrap_or((Code::EventSeqUsed, state.height));
                Some(Fate::Decided { outcome, height })
            }
            SeqUser::AnotherEvent => Some(Fate::NumberTaken),
            // The gateway cannot read the proof of its own grant, so this refusal needs a majority.
            SeqUser::Unused if self.denied_by.len() > nodes / 2 => {
                let note = "the gateway's grant does not cover the event's clearance, layer or device";
                Some(Fate::Refused(Refusal::new(Code::AuthzDenyLimits, note)))
            }
            // A block judges an event that a new policy denies, so that its number leaves no gap.
            SeqUser::Unused => state.check_admission(&self.event).err().map(Fate::Refused),
        }
    }
}

/// Makes one `Load` call, which ends once the node has certified all outcomes. Returns the last refusal.
async fn load(
    client: &mut Client,
    node: usize,
    open: &mut [&mut InFlight],
    bundles: Vec<(Vec<u8>, usize)>,
) -> Attempt<Option<String>> {
    for event in open.iter_mut() {
        event.reported = None;
    }
    let mut messages: Vec<pb::LoadRequest> = Vec::new();
    let mut ranges: Vec<Range<usize>> = Vec::new();
    for (bundle, count) in bundles {
        let start = ranges.last().map_or(0, |previous| previous.end);
        ranges.push(start..start.saturating_add(count));
        match messages.last_mut() {
            Some(message) if message.bundles.len() < MESSAGE_BUNDLES_MAX => message.bundles.push(bundle),
            _ => messages.push(pb::LoadRequest { bundles: vec![bundle] }),
        }
    }
    let name = client.name().to_owned();
    let failed = |status: tonic::Status| ClientError::from_status(&name, &status);
    let mut replies = client.raw().load(tokio_stream::iter(messages)).await.map_err(failed)?.into_inner();
    let mut last_refusal = None;
    while let Some(reply) = replies.message().await.map_err(failed)? {
        last_refusal = on_reply(open, &ranges, node, &reply).or(last_refusal);
    }
    Ok(last_refusal)
}

/// Notes what a node reports about the open events. `ranges` has the events of each bundle. Returns the last refusal.
fn on_reply(
    open: &mut [&mut InFlight],
    ranges: &[Range<usize>],
    node: usize,
    reply: &pb::LoadReply,
) -> Option<String> {
    let range_of = |number: u64| usize::try_from(number).ok().and_then(|index| ranges.get(index)).cloned();
    for applied in &reply.applied {
        for ((number, position), outcome) in
            applied.numbers.iter().zip(&applied.positions).zip(&applied.outcomes)
        {
            let index = range_of(*number).and_then(|mut range| range.nth(*position as usize));
            let outcome = code_of(*outcome).filter(|code| code.class() == Class::Final);
            if let (Some(event), Some(outcome)) = (index.and_then(|index| open.get_mut(index)), outcome) {
                event.reported = Some((outcome, applied.height));
            }
        }
    }
    for refused in &reply.refused {
        if let Some(bundle) = range_of(refused.number).and_then(|range| open.get_mut(range)) {
            on_refusal(bundle, node, refused);
        }
    }
    let last = reply.refused.last()?;
    Some(format!("{}: {}", code_of(last.code).map_or("unknown code", Code::name), last.note))
}

/// Prepares the next attempt for the events of a refused bundle. A node names only one event at fault, so after a second
/// refusal all events travel alone. The number of attempts then does not grow with the number of bad events.
fn on_refusal(bundle: &mut [&mut InFlight], node: usize, refused: &pb::Refused) {
    let code = code_of(refused.code);
    let at_fault = if bundle.len() == 1 { Some(0) } else { refused.event };
    for (open, position) in bundle.iter_mut().zip(0_u32..) {
        if code == Some(Code::QuotaExceeded) {
            open.retry_after_ms = Some(refused.retry_after_ms);
        } else if refused.event.is_some() || code == Some(Code::AuthzDenyLimits) {
            let is_at_fault = at_fault == Some(position);
            if is_at_fault || open.was_bundled_again {
                open.event.place = Place::Alone;
            }
            open.was_bundled_again = true;
            if is_at_fault && code == Some(Code::AuthzDenyLimits) {
                open.denied_by.insert(node);
            }
        }
    }
}

fn code_of(number: u32) -> Option<Code> {
    u16::try_from(number).ok().and_then(Code::from_number)
}

/// Proves which event has used the number of `event` (docs/reference/effects.md, §3). `groups` caches the
/// rows of marks.
async fn read_user(
    client: &mut Client,
    (kid, stream): (Kid, u32),
    state: &StreamState,
    groups: &mut BTreeMap<u64, Marks>,
    event: &UnsignedEvent,
) -> Attempt<SeqUser> {
    let producer = ProducerId { tenant: &state.tenant, kid };
    let offset = event.seq.saturating_sub(1);
    let group = offset / GROUP_SEQS;
    let mut is_used = event.seq < state.stream.low;
    if !is_used && event.seq <= state.stream.top && mark_of(event) == 0 {
        // The mark 0 also stands for an unused number, so the bitmap has to tell.
        let key = keys::chunk(producer, stream, offset / CHUNK_SEQS);
        let (_, chunk) = read_row::<Chunk>(client, key, state.height).await?;
        is_used = chunk.is_some_and(|chunk| chunk.contains(offset % CHUNK_SEQS));
    }
    let marks = match groups.entry(group) {
        Entry::Occupied(known) => known.into_mut(),
        Entry::Vacant(new) if group == state.stream.top.saturating_sub(1) / GROUP_SEQS => {
            new.insert(state.stream.newest.clone())
        }
        Entry::Vacant(new) => {
            let (_, marks) =
                read_row::<Marks>(client, keys::marks(producer, stream, group), state.height).await?;
            new.insert(marks.unwrap_or_default())
        }
    };
    let stored = usize::try_from(offset % GROUP_SEQS).ok().and_then(|index| marks.users.get(index));
    Ok(user_of(stored.copied().unwrap_or_default(), mark_of(event), is_used))
}

fn mark_of(event: &UnsignedEvent) -> u32 {
    event.id.0.as_bytes().first_chunk().map_or(0, |bytes| u32::from_be_bytes(*bytes))
}

/// Compares the stored mark of a number with an event's mark. A closed number is used, and has the mark 0.
const fn user_of(stored: u32, mark: u32, is_used: bool) -> SeqUser {
    if stored == 0 && !is_used {
        SeqUser::Unused
    } else if stored == mark {
        SeqUser::ThisEvent
    } else {
        SeqUser::AnotherEvent
    }
}

#[cfg(test)]
mod tests;
