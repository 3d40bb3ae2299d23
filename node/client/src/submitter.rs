//! Hands the events of one stream to the nodes by `Load`, until the fate of each event is proven.
//!
//! The replies of `Load` carry no proof, and a client that may only submit gets no receipt for these events. The
//! state, however, stores the start of the event's ID for each used sequence number. The submitter reads these rows
//! with their proofs, so a lying node can delay an event but cannot make the gateway drop it.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use cybermesh_api::pb;
use cybermesh_executor::in_force::InForce;
use cybermesh_executor::rows::{
    CHUNK_SEQS, Chunk, GROUP_SEQS, KeyRow, Marks, Policies, ProducerId, Row, RowName, Space, Stream, Terms,
    decode, keys,
};
use cybermesh_proto::access::ALL_TENANTS;
use cybermesh_proto::consensus::Decision;
use cybermesh_proto::event::SignedEvent;
use cybermesh_proto::{Class, Code, Kid, Refusal};
use cybermesh_service::process::blocking;
use cybermesh_service::time::{format_duration, now_ms, now_us};
use cybermesh_service::{Failure, traces};
use tokio::time::timeout;

use crate::{Backoff, Client, ClientError, DenyRules, KeySigner, UnsignedEvent};

/// One node gets 15 s to decide and prove a batch.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(15);
/// An attempt sends at most 2 MiB, so that a slow link can finish a batch of large events in parts.
const ATTEMPT_BYTES_MAX: usize = 2 * 1024 * 1024;
/// A message of `Load` has 32 events, which stay below its limit of 4 MiB.
const MESSAGE_EVENTS_MAX: usize = 32;
/// A decision is at most 60 s old. An idle chain decides every 10 s, and an old state would hide used numbers and
/// newly allowed types.
const DECISION_AGE_MS_MAX: u64 = 60_000;

/// The result of a request to one node. After an error, the submitter asks the next node.
type Attempt<T> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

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

/// The proven state of a stream and its key at a recent height.
pub struct StreamState {
    height: u64,
    /// The time of that height's decision, in ms since 1970.
    pub decided_at_ms: u64,
    /// The used sequence numbers.
    pub stream: Stream,
    /// The tenant of the key, which is the scope of the stream's rows.
    tenant: String,
    terms: Terms,
    /// The chain's limit for an event, which may be below the protocol's.
    event_bytes_max: usize,
    /// The policy rules that deny events of this key.
    pub deny_rules: DenyRules,
}

impl StreamState {
    /// Refuses an event that the nodes would refuse, or that a policy denies. Call it before the event gets its number.
    pub fn check(&self, event: &UnsignedEvent) -> Result<(), Refusal> {
        self.check_admission(event)?;
        self.deny_rules.check(&SignedEvent::decode_unsigned(&event.bytes)?)
    }

    /// Refuses an event that the nodes would refuse again and again, which would block its source.
    fn check_admission(&self, event: &UnsignedEvent) -> Result<(), Refusal> {
        let (length, max) = (event.bytes.len(), self.event_bytes_max);
        if length > max {
            let note = format!(
                "the event has {length} bytes; the limit of this chain is {max}, so set event_bytes = {max} in the gateway's file"
            );
            return Err(Refusal::new(Code::EventTooLarge, note));
        }
        if !self.terms.allows(&event.event_type) {
            let note = format!("the gateway's key may not sign {}", event.event_type);
            return Err(Refusal::new(Code::AuthzDenyType, note));
        }
        Ok(())
    }
}

/// An event of the current batch.
struct InFlight<'a> {
    event: &'a UnsignedEvent,
    signed: Vec<u8>,
    /// The outcome and height that the current node has reported.
    reported: Option<(Code, u64)>,
    /// The nodes that found the event outside the limits of the gateway's grant.
    denied_by: BTreeSet<usize>,
    /// The time for which the last attempt found the event's quota used up.
    retry_after_ms: Option<u64>,
    fate: Option<Fate>,
}

/// The connection of one source to the cluster.
pub struct Submitter {
    signer: Arc<KeySigner>,
    /// The name of the source, for the log.
    name: String,
    stream: u32,
    /// The index of the current node.
    node: usize,
    client: Option<Client>,
    /// The highest height that a node has proven.
    height: u64,
}

impl Submitter {
    /// Creates the submitter of a stream. The submitter connects when it is first used.
    pub fn new(signer: Arc<KeySigner>, name: &str, stream: u32) -> Self {
        Self { signer, name: name.to_owned(), stream, node: 0, client: None, height: 0 }
    }

    /// Returns the ID of the signing key.
    pub fn kid(&self) -> Kid {
        self.signer.kid()
    }

    /// Asks the nodes in turn, without end, for the state of the stream.
    pub async fn state(&mut self) -> StreamState {
        let mut backoff = Backoff::default();
        loop {
            match within_timeout(self.newest_state()).await {
                Ok(state) => return state,
                Err(error) => self.change_node(&error.to_string()),
            }
            backoff.wait().await;
        }
    }

    /// Signs the events, and sends them to the nodes in turn until each event has a fate.
    pub async fn settle(&mut self, events: &[UnsignedEvent]) -> Result<Vec<Fate>, Failure> {
        let (signer, start_us) = (Arc::clone(&self.signer), now_us());
        let unsigned: Vec<_> = events.iter().map(|event| event.bytes.clone()).collect();
        let sign =
            move || unsigned.into_iter().map(|event| signer.signed(event)).collect::<Result<Vec<_>, _>>();
        let signed = blocking(sign).await??;
        let mut batch = Vec::new();
        for (event, signed) in events.iter().zip(signed) {
            batch.push(InFlight {
                event,
                signed,
                reported: None,
                denied_by: BTreeSet::new(),
                retry_after_ms: None,
                fate: None,
            });
        }
        let mut backoff = Backoff::default();
        while batch.iter().any(|event| event.fate.is_none()) {
            if let Err(error) = within_timeout(self.attempt(&mut batch)).await {
                self.change_node(&error.to_string());
                backoff
                    .wait_for(batch.iter_mut().filter_map(|event| event.retry_after_ms.take()).min())
                    .await;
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

    /// Sends the first open events to the current node, and fails unless all of them get a fate.
    async fn attempt(&mut self, batch: &mut [InFlight<'_>]) -> Attempt<()> {
        let (kid, stream, node) = (self.signer.kid(), self.stream, self.node);
        let nodes = self.signer.cluster.nodes.len();
        let mut open = first_open(batch);
        let refusal = load(self.connect().await?, node, &mut open).await?;
        let state = self.newest_state().await?;
        let client = self.connect().await?;
        let mut marks = BTreeMap::new();
        for event in &mut open {
            let user = read_user(client, (kid, stream), &state, &mut marks, event.event).await?;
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
    async fn newest_state(&mut self) -> Attempt<StreamState> {
        let (kid, stream) = (self.signer.kid(), self.stream);
        let state = read_state(self.connect().await?, kid, stream).await?;
        if state.height < self.height {
            let (shown, proven) = (state.height, self.height);
            return Err(format!("the node shows height {shown}, but height {proven} is decided").into());
        }
        self.height = state.height;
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
fn first_open<'a, 'b>(batch: &'a mut [InFlight<'b>]) -> Vec<&'a mut InFlight<'b>> {
    let mut bytes = 0_usize;
    let open = batch.iter_mut().filter(|event| event.fate.is_none());
    open.take_while(|event| {
        bytes = bytes.saturating_add(event.signed.len());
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

impl InFlight<'_> {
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
            SeqUser::Unused => state.check_admission(self.event).err().map(Fate::Refused),
        }
    }
}

async fn within_timeout<T>(attempt: impl Future<Output = Attempt<T>>) -> Attempt<T> {
    timeout(ATTEMPT_TIMEOUT, attempt).await.map_err(|_| "the node did not finish in time")?
}

/// Makes one `Load` call, which ends once the node has certified all outcomes. Returns the last refusal.
async fn load(client: &mut Client, node: usize, open: &mut [&mut InFlight<'_>]) -> Attempt<Option<String>> {
    let mut messages = Vec::new();
    for chunk in open.chunks(MESSAGE_EVENTS_MAX) {
        messages.push(pb::LoadRequest { events: chunk.iter().map(|event| event.signed.clone()).collect() });
    }
    for event in open.iter_mut() {
        event.reported = None;
    }
    let name = client.name().to_owned();
    let failed = |status: tonic::Status| ClientError::from_status(&name, &status);
    let code_of = |number: u32| u16::try_from(number).ok().and_then(Code::from_number);
    let index_of = |number: u64| usize::try_from(number).unwrap_or(usize::MAX);
    let mut replies = client.raw().load(tokio_stream::iter(messages)).await.map_err(failed)?.into_inner();
    let mut last_refusal = None;
    while let Some(reply) = replies.message().await.map_err(failed)? {
        for refused in reply.refused {
            let code = code_of(refused.code);
            match (open.get_mut(index_of(refused.number)), code) {
                (Some(event), Some(Code::AuthzDenyLimits)) => event.denied_by.extend([node]),
                (Some(event), Some(Code::QuotaExceeded)) => {
                    event.retry_after_ms = Some(refused.retry_after_ms)
                }
                _ => {}
            }
            last_refusal = Some(format!("{}: {}", code.map_or("unknown code", Code::name), refused.note));
        }
        for applied in reply.applied {
            for (number, outcome) in applied.numbers.into_iter().zip(applied.outcomes) {
                let outcome = code_of(outcome).filter(|code| code.class() == Class::Final);
                if let (Some(event), Some(outcome)) = (open.get_mut(index_of(number)), outcome) {
                    event.reported = Some((outcome, applied.height));
                }
            }
        }
    }
    Ok(last_refusal)
}

async fn read_row<R: Row>(client: &mut Client, key: Vec<u8>, height: u64) -> Attempt<(Decision, Option<R>)> {
    let proven = client.row(key.clone(), height).await?;
    let row = proven.proof.value.map(|value| decode::<R>(&key, value.as_slice())).transpose();
    Ok((proven.decision, row.map_err(|error| error.to_string())?))
}

/// Asks each node once, until one shows a recent state of the stream.
pub async fn first_recent_state(signer: &KeySigner, stream: u32) -> Result<StreamState, String> {
    let cluster = &signer.cluster;
    let mut last_error = "no node is configured".to_owned();
    for node in &cluster.nodes {
        let state = within_timeout(async {
            let mut client = Client::connect(&cluster.channels, node, cluster.chain).await?;
            read_state(&mut client, signer.kid(), stream).await
        });
        match state.await {
            Ok(state) => return Ok(state),
            Err(error) => last_error = format!("{}: {error}", node.name),
        }
    }
    Err(format!("no node shows a recent state of stream {stream}; {last_error}"))
}

async fn read_state(client: &mut Client, kid: Kid, stream: u32) -> Attempt<StreamState> {
    let (decision, key) = read_row::<KeyRow>(client, RowName::Key(kid).key(), 0).await?;
    let decided_at_ms = decision.time_us.get() / 1000;
    let age_ms = now_ms().saturating_sub(decided_at_ms);
    if age_ms > DECISION_AGE_MS_MAX {
        let age = format_duration(age_ms);
        return Err(
            format!("the newest decision is {age} old; check the node, and this machine's clock").into()
        );
    }
    let unknown = || format!("the key {kid} is not registered, or was revoked");
    let key = key.ok_or_else(unknown)?;
    let terms = key.at(decision.height).ok_or_else(unknown)?.clone();
    let tenant = key.tenant.to_string();
    let producer = ProducerId { tenant: &tenant, kid };
    let height = decision.height.get();
    let (_, stream) = read_row::<Stream>(client, keys::stream(producer, stream), height).await?;
    let mut policies = Vec::new();
    for scope in [ALL_TENANTS, &tenant] {
        policies.extend(read_row::<Policies>(client, keys::subtree(Space::Policies, scope), height).await?.1);
    }
    let deny_rules = DenyRules::new(&InForce::new(policies), key.subject.as_str(), &terms);
    let limit = client.light_client().genesis().genesis().limits.event_bytes;
    let event_bytes_max = usize::try_from(limit).unwrap_or(usize::MAX);
    Ok(StreamState {
        height,
        decided_at_ms,
        stream: stream.unwrap_or_default(),
        tenant,
        terms,
        event_bytes_max,
        deny_rules,
    })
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
