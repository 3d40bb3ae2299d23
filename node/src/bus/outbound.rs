//! The outbound thread, which verifies `control.*` and publishes records during this node's terms.
//!
//! The thread builds records from the node's stores, and only for certified heights. The follower's
//! checkpoints are stored with the next block, so verification resumes there after a restart.

use std::collections::BTreeMap;
use std::sync::PoisonError;

use cybermesh_executor::chain::Chain;
use cybermesh_executor::outbound::heads;
use cybermesh_executor::rows::{Confirmed, Logs, Publisher, Space, keys, read};
use cybermesh_ingest::kafka::{PollError, Relay, TopicPartition};
use cybermesh_ingest::relay::{Checkpoint, Follower, OutboundRecord, OutboxReader, StoreReadError, Term};
use cybermesh_keys::{Fast, Signer as _};
use cybermesh_proto::commits::CommitsRecord;
use cybermesh_proto::consensus::{EpochChange, OutboxHeads};
use cybermesh_proto::keys::Algorithm;
use cybermesh_proto::wire::{List, decode_canonical, encode_canonical};
use cybermesh_proto::{Epoch, Height};
use cybermesh_state::StateError;
use cybermesh_verify::{CheckedRecord, LightClient, Partition, RecordVerifier, Topics};

use super::membership::Membership;
use super::metrics::set;
use super::reports::Reporter;
use super::{Bus, now_us, outbound_topics, position_key, store_error};
use crate::chain::{CertifiedView, ReadError, missing_data};

/// The transactional ID that all nodes share, so that each new publisher fences the previous one.
const TRANSACTIONAL_ID: &str = "cybermesh-publisher";
/// The number of recent heights whose roots the follower keeps: about a day when idle, minutes under load.
const PROVABLE_HEIGHTS: u64 = 10_000;
/// A follower without checkpoints begins 10 minutes before the node's oldest state, which covers skewed clocks
/// and late reports. The whole topics would keep a new node from publishing for hours.
const LOOK_BACK_MS: u64 = 600_000;

/// Runs the outbound loop until the node stops.
pub(super) fn run(bus: Bus) -> Result<(), StoreReadError> {
    let own_key = bus.keys.bundle().key(Algorithm::Ed25519).unwrap_or_default().to_vec();
    let chain = Chain::new(&bus.engine.genesis);
    let mut membership = Membership::new(&bus.engine, &own_key);
    membership.refresh(&bus.engine)?;
    bus.await_topics(&outbound_topics(&bus.engine.genesis));
    let checkpoints = checkpoints(&bus)?;
    let Some(mut relay) = connect(&bus, &checkpoints)? else { return Ok(()) };
    let mut reports = Reporter::new();
    let mut seen = None;
    let mut heads = OutboxHeads(List::default());
    let mut term = Term::default();
    while !bus.is_stopped() {
        let view = CertifiedView::now(&bus.engine);
        if membership.refresh(&bus.engine)? {
            // Reports signed in the previous epoch may not have been applied.
            relay.follower().reset_reported();
        }
        if seen.replace(view.certified.height) != Some(view.certified.height) {
            let newest = read_term(&view, &membership).map_err(store_error)?;
            if newest.ours && newest.number != term.number {
                tracing::info!(event = "publisher_term_started", term = newest.number);
            }
            term = newest;
            set(&bus.metrics.term, term.number);
            set(&bus.metrics.is_publisher, term.ours.into());
            heads = read_heads(&view, &chain).map_err(store_error)?;
            let confirmed = confirmed(&bus, &view).map_err(store_error)?;
            confirmed.into_iter().for_each(|(one, seq)| relay.follower().on_confirmed(one, seq));
        }
        set(&bus.metrics.unpublished, count_unpublished(&heads, &relay.follower().last_seqs()));
        for (source, until) in bus.source_gaps.lock().unwrap_or_else(PoisonError::into_inner).drain(..) {
            relay.follower().lost(source, until);
        }
        reports.step(relay.follower(), &view, &membership, term.number, &bus.keys)?;
        let outbox = StoredOutbox { view, chain: &chain, topics: &bus.topics };
        let now_ms = now_us() / 1000;
        let published = Epoch::new(relay.follower().records().last(bus.topics.epochs()).unwrap_or(0));
        let has_turn = membership.retirement.is_some_and(|retirement| retirement.has_turn(published, now_ms));
        let term = if has_turn { Term { ours: true, certified_ms: now_ms, ..term } } else { term };
        match relay.poll(now_ms, term, &outbox, &Fast) {
            Ok(suspicious) => suspicious.iter().for_each(|read| log_suspicious(&bus, read)),
            Err(PollError::Kafka(error)) => bus.back_off(&error),
            Err(PollError::Store(error)) => return Err(error),
        }
        for (partition, checkpoint) in relay.follower().checkpoints() {
            bus.engine
                .bus_feed
                .set_position(position_key(&topic_partition(&bus, partition)), encode_canonical(&checkpoint));
        }
    }
    Ok(())
}

fn log_suspicious(bus: &Bus, read: &CheckedRecord) {
    let topic = bus.topics.name(read.partition.topic);
    let partition = read.partition.number;
    tracing::warn!(event = "suspicious_record", topic, partition, offset = read.offset, problem = ?read.status);
}

fn topic_partition(bus: &Bus, partition: Partition) -> TopicPartition {
    TopicPartition { topic: bus.topics.name(partition.topic).to_owned(), partition: partition.number }
}

/// Loads the follower's stored checkpoints.
fn checkpoints(bus: &Bus) -> Result<BTreeMap<Partition, Checkpoint>, StoreReadError> {
    let mut checkpoints = BTreeMap::new();
    for partition in bus.topics.partitions() {
        if let Some(bytes) = bus
            .engine
            .state
            .source_position(&position_key(&topic_partition(bus, partition)))
            .map_err(store_error)?
        {
            checkpoints.insert(partition, decode_canonical(&bytes).map_err(store_error)?);
        }
    }
    Ok(checkpoints)
}

fn connect(
    bus: &Bus,
    checkpoints: &BTreeMap<Partition, Checkpoint>,
) -> Result<Option<Relay>, StoreReadError> {
    let state = &bus.engine.state;
    // The embedded broker cannot search by time.
    let since_ms = if state.oldest() == Height::ZERO || bus.connection.embedded {
        None
    } else {
        Some((state.time_of(state.oldest()).map_err(store_error)?.get() / 1000).saturating_sub(LOOK_BACK_MS))
    };
    while !bus.is_stopped() {
        let follower = follower(bus, checkpoints).map_err(store_error)?;
        match Relay::new(
            bus.connection.clone(),
            TRANSACTIONAL_ID,
            &bus.group,
            follower,
            checkpoints,
            since_ms,
        ) {
            Ok(relay) => return Ok(Some(relay)),
            Err(error) => bus.back_off(&error),
        }
    }
    Ok(None)
}

/// Restores the follower from its checkpoints and from the confirmed cursor.
fn follower(bus: &Bus, checkpoints: &BTreeMap<Partition, Checkpoint>) -> Result<Follower, ReadError> {
    let view = CertifiedView::now(&bus.engine);
    let mut light_client = LightClient::new((*bus.engine.genesis).clone());
    let entered = checkpoints.get(&bus.topics.epochs()).map_or(0, |checkpoint| checkpoint.seq.get());
    for epoch in 0..entered {
        let Some(bytes) = view.epoch_change(Epoch::new(epoch))? else { break };
        light_client.enter(&decode_canonical::<EpochChange>(&bytes)?, &Fast)?;
    }
    let confirmed = confirmed(bus, &view)?;
    let last = |one: Partition| {
        let checkpoint = checkpoints.get(&one).map_or(0, |checkpoint| checkpoint.seq.get());
        (one, Some(checkpoint.max(confirmed.get(&one).copied().unwrap_or(0))))
    };
    let heights = usize::try_from(PROVABLE_HEIGHTS).unwrap_or(usize::MAX);
    let mut records =
        RecordVerifier::new(bus.topics.clone(), light_client, bus.topics.partitions().map(last), heights);
    // The follower learns only heights whose commits record it has already read, because other consumers
    // cannot verify later heights either.
    let read = checkpoints.get(&bus.topics.commits()).map_or(0, |checkpoint| checkpoint.seq.get());
    let certified = StoredOutbox {
        view: CertifiedView::now(&bus.engine),
        chain: &Chain::new(&bus.engine.genesis),
        topics: &bus.topics,
    };
    let newest = match certified.height_of_commit(read.saturating_add(1)) {
        Ok(Some(unread)) => unread.get().saturating_sub(1),
        Ok(None) => view.certified.height.get(),
        Err(ReadError::State(StateError::Pruned { .. })) => 0,
        Err(error) => return Err(error),
    };
    for height in (newest.saturating_sub(PROVABLE_HEIGHTS).saturating_add(1)..=newest).rev() {
        match view.engine.state.decision(Height::new(height)) {
            Ok(Some(decision)) => records.add_decision(decision.height, decision.hash(), decision.outbox),
            Ok(None) | Err(StateError::Pruned { .. }) => break,
            Err(error) => return Err(error.into()),
        }
    }
    Ok(Follower::new(records))
}

/// Reads the confirmed cursor: for each partition, the sequence number that f+1 nodes have reported.
fn confirmed(bus: &Bus, view: &CertifiedView) -> Result<BTreeMap<Partition, u64>, ReadError> {
    let state_view = view.engine.state.at(view.certified.height)?;
    let mut confirmed = BTreeMap::new();
    for partition in bus.topics.partitions().filter(|one| one.number == 0) {
        let topic = partition.topic;
        let row =
            read::<Confirmed>(&state_view, &keys::by_topic(Space::Confirmed, topic))?.unwrap_or_default();
        confirmed
            .extend((0..).zip(row.ends.iter()).map(|(number, end)| (Partition { topic, number }, end.seq)));
    }
    Ok(confirmed)
}

/// Counts the certified records that the follower has not seen on `control.*` yet.
fn count_unpublished(heads: &OutboxHeads, seen: &BTreeMap<Partition, u64>) -> u64 {
    seen.iter().map(|(one, end)| one.head(heads).saturating_sub(*end)).sum()
}

fn read_heads(view: &CertifiedView, chain: &Chain) -> Result<OutboxHeads, ReadError> {
    let epoch = view.engine.status.borrow().epoch;
    Ok(heads(chain, &view.engine.state.at(view.certified.height)?, epoch)?)
}

fn read_term(view: &CertifiedView, membership: &Membership) -> Result<Term, ReadError> {
    let state_view = view.engine.state.at(view.certified.height)?;
    let certified_ms = view.certified.time_us.get() / 1000;
    let Some(row) = read::<Publisher>(&state_view, &keys::single(Space::Publisher))? else {
        return Ok(Term { certified_ms, ..Term::default() });
    };
    let ours = row.epoch == membership.committee.epoch && membership.own_index() == Some(row.holder);
    Ok(Term { number: row.term, ours, certified_ms })
}

/// The outbox as of the newest certified height.
struct StoredOutbox<'a> {
    view: CertifiedView,
    chain: &'a Chain,
    topics: &'a Topics,
}

impl OutboxReader for StoredOutbox<'_> {
    fn next_height(&self, from: Height) -> Result<Option<Height>, StoreReadError> {
        let found = self.view.engine.state.outbox_from(from).map_err(store_error)?;
        Ok(found.filter(|height| *height <= self.view.certified.height))
    }

    fn records(&self, height: Height) -> Result<Vec<OutboundRecord>, StoreReadError> {
        self.read_records(height).map_err(store_error)
    }

    fn height_of(&self, partition: Partition, seq: u64) -> Result<Option<Height>, StoreReadError> {
        let found = if partition == self.topics.commits() {
            self.height_of_commit(seq)
        } else if partition == self.topics.epochs() {
            self.end_of_epoch(seq)
        } else {
            self.height_of_leaf(partition, seq)
        };
        Ok(found.map_err(store_error)?.filter(|height| *height <= self.view.certified.height))
    }
}

impl StoredOutbox<'_> {
    fn read_records(&self, height: Height) -> Result<Vec<OutboundRecord>, ReadError> {
        let state = self.view.engine.state.at(height)?;
        let (decision, decision_proof) = self.view.decision_proven_within_epoch(height)?;
        let mut records = Vec::new();
        if decision.ends_epoch() {
            let missing = || missing_data(format!("the epoch change out of epoch {}", decision.epoch));
            let value = self.view.epoch_change(decision.epoch)?.ok_or_else(missing)?;
            let partition = self.topics.epochs();
            let seq = decision.epoch.next().get();
            records.push(OutboundRecord { partition, seq, key: Vec::new(), value });
        }
        let heads = heads(self.chain, &state, decision.epoch)?;
        let partition = self.topics.commits();
        let seq = partition.head(&heads);
        let leaves = self.view.outbound(height, decision.time_us.get() / 1000)?;
        let value = encode_canonical(&CommitsRecord { decision, decision_proof, heads });
        records.push(OutboundRecord { partition, seq, key: Vec::new(), value });
        records.extend(leaves.into_iter().map(|one| {
            let partition = Partition { topic: one.topic, number: one.leaf.partition };
            OutboundRecord { partition, seq: one.leaf.seq, key: one.leaf.key, value: one.record }
        }));
        Ok(records)
    }

    /// Counts the heights up to `height` that have outbound records. The count is the sequence number of the
    /// commits record.
    fn commits(&self, height: Height) -> Result<u64, ReadError> {
        let logs = read::<Logs>(&self.view.engine.state.at(height)?, &keys::single(Space::Logs))?;
        Ok(logs.map_or(0, |logs| logs.commits))
    }

    /// Finds the height of a record that is a leaf of an outbox.
    fn height_of_leaf(&self, partition: Partition, seq: u64) -> Result<Option<Height>, ReadError> {
        let state = &self.view.engine.state;
        if seq > state.outbox_head(partition.topic, partition.number) {
            return Ok(None);
        }
        match state.outbox_above(partition.topic, partition.number, seq.saturating_sub(1), 1)?.first() {
            Some(leaf) if leaf.row.seq == seq => Ok(Some(leaf.height)),
            _ => Err(pruned_below(state.oldest_journal())),
        }
    }

    /// Finds the height of the commits record `seq` by binary search.
    fn height_of_commit(&self, seq: u64) -> Result<Option<Height>, ReadError> {
        let mut low = self.view.engine.state.oldest().get();
        let mut high = self.view.certified.height.get();
        if self.commits(Height::new(high))? < seq {
            return Ok(None);
        }
        while low < high {
            let middle = low.midpoint(high);
            match self.commits(Height::new(middle)) {
                Ok(commits) if commits >= seq => high = middle,
                // The floor may rise during the search.
                Ok(_) | Err(ReadError::State(StateError::Pruned { .. })) => low = middle.saturating_add(1),
                Err(error) => return Err(error),
            }
        }
        // Pruning keeps the state before the first unconfirmed record.
        if self.commits(Height::new(low.saturating_sub(1)))? >= seq {
            return Err(pruned_below(Height::new(low).next()));
        }
        Ok(Some(Height::new(low)))
    }

    /// Returns the last height of the epoch before `epoch`.
    fn end_of_epoch(&self, epoch: u64) -> Result<Option<Height>, ReadError> {
        let Some(before) = epoch.checked_sub(1) else { return Ok(None) };
        let Some(bytes) = self.view.epoch_change(Epoch::new(before))? else {
            return Ok(None);
        };
        Ok(Some(decode_canonical::<EpochChange>(&bytes)?.decision.height))
    }
}

/// Returns the error for a record at some height below `oldest`.
fn pruned_below(oldest: Height) -> ReadError {
    StateError::Pruned { height: Height::new(oldest.get().saturating_sub(1)), oldest }.into()
}
