//! The outbound thread, which verifies `control.*` and publishes records during this node's terms, or as the
//! substitute for a dead publisher.
//!
//! The thread builds records from the node's stores, and only for certified heights. The follower's
//! checkpoints are stored with the next block, so verification resumes there after a restart.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::PoisonError;
use std::time::Instant;

use cybermesh_executor::chain::EPOCHS;
use cybermesh_executor::rows::{Confirmed, ConfirmedEnd, Publisher, Space, keys, read};
use cybermesh_ingest::kafka::{PollError, Relay, TopicPartition};
use cybermesh_ingest::relay::{Checkpoint, Follower, StoreReadError, Term};
use cybermesh_keys::{Fast, Signer as _};
use cybermesh_proto::consensus::{EpochChange, OutboxHeads};
use cybermesh_proto::keys::Algorithm;
use cybermesh_proto::wire::{List, decode_canonical, encode_canonical};
use cybermesh_proto::{Count, Epoch, Height, ValidatorIndex};
use cybermesh_service::traces;
use cybermesh_state::{StateError, StateReader};
use cybermesh_verify::{CheckedRecord, LightClient, Partition, RecordVerifier};
use tokio::time::timeout;

use super::deadline::Deadlines;
use super::membership::{Membership, Substitution};
use super::metrics::set;
use super::outbox::{Samplers, StoredOutbox, height_of_commit};
use super::reports::Reporter;
use super::{Bus, now_us, outbound_topics, position_key, store_error};
use crate::chain::{CertifiedView, ReadError};

/// The follower keeps the roots of 10,000 heights, so that it can read ahead of its node. Older roots come from the store.
const ROOTS_MAX: usize = 10_000;
/// A follower without checkpoints begins 2 minutes early, which covers skewed clocks and late reports. The
/// whole topics would keep a new node from publishing for hours.
const LOOK_BACK_MS: u64 = 120_000;

/// Runs the outbound loop until the node stops.
pub(super) fn run(bus: Bus) -> Result<(), StoreReadError> {
    let own_key = bus.keys.bundle().key(Algorithm::Ed25519).unwrap_or_default().to_vec();
    let mut membership = Membership::new(&bus.engine, &own_key);
    membership.refresh(&bus.engine)?;
    bus.await_topics(&outbound_topics(&bus.engine.genesis));
    let checkpoints = checkpoints(&bus)?;
    let Some(mut relay) = connect(&bus, &checkpoints)? else { return Ok(()) };
    skip_lost(&bus, relay.follower()).map_err(store_error)?;
    let mut reports = Reporter::new();
    let mut seen = None;
    let mut heads = OutboxHeads(List::default());
    let (mut term, mut publisher) = (Term::default(), None);
    let mut substitution = Substitution::default();
    let mut deadlines = Deadlines::default();
    let sampler = traces::sampler().map(Samplers::new).map(RefCell::new);
    let mut certified = bus.engine.certified.clone();
    while !bus.is_stopped() {
        certified.mark_unchanged();
        let view = CertifiedView::now(&bus.engine);
        if membership.refresh(&bus.engine)? {
            // Reports signed in the previous epoch may not have been applied.
            relay.follower().reset_reported();
            trust_ends(&bus, relay.follower().records()).map_err(store_error)?;
        }
        if seen.replace(view.certified.height) != Some(view.certified.height) {
            let newest;
            (newest, publisher) = read_term(&view, &membership).map_err(store_error)?;
            if newest.ours && newest.number != term.number {
                tracing::info!(event = "publisher_term_started", term = newest.number);
            }
            term = newest;
            set(&bus.metrics.term, term.number);
            heads = read_heads(&view).map_err(store_error)?;
            deadlines.on_certified(Instant::now(), heads.clone());
            let confirmed = confirmed(&bus, &view).map_err(store_error)?;
            confirmed.into_iter().for_each(|(one, end)| relay.follower().on_confirmed(one, end.seq));
        }
        let last_seqs = relay.follower().last_seqs();
        set(&bus.metrics.unpublished, count_unpublished(&heads, &last_seqs));
        let (due, late) = deadlines.judge(Instant::now(), &last_seqs);
        bus.metrics.due.inc_by(due);
        bus.metrics.late.inc_by(late);
        for (source, until) in bus.source_gaps.lock().unwrap_or_else(PoisonError::into_inner).drain(..) {
            relay.follower().lost(source, until);
        }
        reports.step(relay.follower(), &view, &membership, term.number, &bus.keys)?;
        let now_ms = now_us() / 1000;
        let published = Epoch::new(relay.follower().records().last(bus.topics.epochs()).unwrap_or(0));
        let outbox = StoredOutbox { view, topics: &bus.topics, published, sampler: sampler.as_ref() };
        let has_turn = membership.retirement.is_some_and(|retirement| retirement.has_turn(published, now_ms));
        let is_due = publisher.is_some_and(|one| membership.is_substitute(one, &bus.engine.status.borrow()));
        let is_substitute = publisher.is_some() && substitution.step(term.number, is_due, now_ms);
        let ours = is_substitute || has_turn || term.ours;
        set(&bus.metrics.is_publisher, ours.into());
        let term = Term { ours, certified_ms: if has_turn { now_ms } else { term.certified_ms }, ..term };
        match relay.poll(now_ms, term, &outbox, &*bus.engine.signatures) {
            Ok(suspicious) => suspicious.iter().for_each(|read| log_suspicious(&bus, read)),
            Err(PollError::Kafka(error)) => bus.back_off(&error),
            Err(PollError::Store(error)) => return Err(error),
        }
        for (partition, checkpoint) in relay.follower().checkpoints() {
            bus.engine
                .bus_feed
                .set_position(position_key(&topic_partition(&bus, partition)), encode_canonical(&checkpoint));
        }
        let pause = relay.pause();
        // The channel closes when the engine stops.
        if !pause.is_zero() && matches!(bus.runtime.block_on(timeout(pause, certified.changed())), Ok(Err(_)))
        {
            break;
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

/// Makes the follower report the records that the operator has given up. The chain confirms these records
/// once f+1 validators have the setting.
fn skip_lost(bus: &Bus, follower: &mut Follower) -> Result<(), ReadError> {
    let height = bus.skip_to_height;
    if height == Height::ZERO {
        return Ok(());
    }
    // The node gives up only records that it lacks, so a wrong or forgotten setting loses none.
    if height != bus.engine.state.oldest() {
        let problem = "kafka.skip_to_height is not this node's oldest height; correct or remove the setting";
        tracing::warn!(event = "skip_ignored", height = height.get(), problem);
        return Ok(());
    }
    // Epoch 0 leaves the epoch changes unskipped.
    let heads = heads_in_epoch(&bus.engine.state, height, Epoch::ZERO)?;
    let records = count_unpublished(&heads, &follower.last_seqs());
    tracing::warn!(event = "records_skipped", height = height.get(), records);
    bus.topics.partitions().for_each(|one| follower.on_confirmed(one, one.head(&heads)));
    Ok(())
}

/// Returns the time at which a follower without checkpoints begins: before the node's oldest block, and before
/// the oldest unconfirmed record. `None` means the start of the topics.
fn follow_since_ms(bus: &Bus) -> Result<Option<u64>, ReadError> {
    let view = CertifiedView::now(&bus.engine);
    let state = &view.engine.state;
    // The embedded broker cannot search by time.
    if state.oldest() == Height::ZERO || bus.connection.embedded {
        return Ok(None);
    }
    let heads = read_heads(&view)?;
    let waiting = confirmed(bus, &view)?.into_iter().filter(|(one, end)| end.seq < one.head(&heads));
    let oldest_ms = state.time_of(state.oldest())?.get() / 1000;
    Ok(Some(waiting.map(|(_, end)| end.since_ms).fold(oldest_ms, u64::min).saturating_sub(LOOK_BACK_MS)))
}

fn connect(
    bus: &Bus,
    checkpoints: &BTreeMap<Partition, Checkpoint>,
) -> Result<Option<Relay>, StoreReadError> {
    let since_ms = follow_since_ms(bus).map_err(store_error)?;
    while !bus.is_stopped() {
        let follower = follower(bus, checkpoints).map_err(store_error)?;
        match Relay::new(bus.connection.clone(), &bus.group, follower, checkpoints, since_ms) {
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
    // The checkpoint can be ahead of the certified height.
    for change in epoch_changes(bus, 0..entered) {
        light_client.enter(&change?, &Fast)?;
    }
    let confirmed = confirmed(bus, &view)?;
    let last = |one: Partition| {
        let checkpoint = checkpoints.get(&one).map_or(0, |checkpoint| checkpoint.seq.get());
        (one, Some(checkpoint.max(confirmed.get(&one).map_or(0, |end| end.seq))))
    };
    let mut records =
        RecordVerifier::new(bus.topics.clone(), light_client, bus.topics.partitions().map(last), ROOTS_MAX);
    let read = checkpoints.get(&bus.topics.commits()).map_or(0, |checkpoint| checkpoint.seq.get());
    let newest = match height_of_commit(&view, read.saturating_add(1)) {
        Ok(Some(unread)) => unread.get().saturating_sub(1),
        Ok(None) => view.certified.height.get(),
        Err(ReadError::State(StateError::Pruned { .. })) => 0,
        Err(error) => return Err(error),
    };
    records.resume_after(Height::new(newest));
    let (oldest, heads) = oldest_heads(&view)?;
    records.trust_heads(oldest, heads);
    trust_ends(bus, &mut records)?;
    Ok(Follower::new(records))
}

/// Reads the epoch changes out of `epochs`, as far as the store has them.
fn epoch_changes(bus: &Bus, epochs: Range<u64>) -> impl Iterator<Item = Result<EpochChange, ReadError>> {
    let stored = epochs.map_while(|epoch| bus.engine.payload.epoch_change(Epoch::new(epoch)).transpose());
    stored.map(|bytes| Ok(decode_canonical(&bytes?)?))
}

/// Tells the follower which keys are retired, because the bus may get their epoch changes much later.
fn trust_ends(bus: &Bus, records: &mut RecordVerifier) -> Result<(), ReadError> {
    let entered = records.last(bus.topics.epochs()).unwrap_or(0);
    for change in epoch_changes(bus, entered..u64::MAX) {
        records.trust_end(&change?.decision);
    }
    Ok(())
}

/// Returns the height of the oldest block, and its heads. The head of the epochs topic is left at 0.
fn oldest_heads(view: &CertifiedView) -> Result<(Height, OutboxHeads), ReadError> {
    let state = &view.engine.state;
    loop {
        let oldest = state.oldest();
        match heads_in_epoch(state, oldest, Epoch::ZERO) {
            // The floor may rise during the read.
            Err(_) if state.oldest() > oldest => {}
            result => return Ok((oldest, result?)),
        }
    }
}

/// Returns the heads after a height, with `epoch` as the head of the epochs topic.
fn heads_in_epoch(state: &StateReader, height: Height, epoch: Epoch) -> Result<OutboxHeads, StateError> {
    let mut heads = state.heads(height)?.0.into_vec();
    for epochs in heads.iter_mut().filter(|heads| heads.topic == EPOCHS) {
        epochs.seqs = List::from([Count::new(epoch.get())]);
    }
    Ok(OutboxHeads(List::truncated(heads)))
}

/// Reads the confirmed cursor: for each partition, the sequence number that f+1 nodes have reported.
pub(super) fn confirmed(
    bus: &Bus,
    view: &CertifiedView,
) -> Result<BTreeMap<Partition, ConfirmedEnd>, ReadError> {
    let state_view = view.engine.state.at(view.certified.height)?;
    let mut confirmed = BTreeMap::new();
    for partition in bus.topics.partitions().filter(|one| one.number == 0) {
        let topic = partition.topic;
        let row =
            read::<Confirmed>(&state_view, &keys::by_topic(Space::Confirmed, topic))?.unwrap_or_default();
        confirmed.extend((0..).zip(row.ends.iter()).map(|(number, end)| (Partition { topic, number }, *end)));
    }
    Ok(confirmed)
}

/// Counts the certified records that the follower has not seen on `control.*` yet.
fn count_unpublished(heads: &OutboxHeads, seen: &BTreeMap<Partition, u64>) -> u64 {
    seen.iter().map(|(one, end)| one.head(heads).saturating_sub(*end)).sum()
}

pub(super) fn read_heads(view: &CertifiedView) -> Result<OutboxHeads, ReadError> {
    let epoch = view.engine.status.borrow().epoch;
    Ok(heads_in_epoch(&view.engine.state, view.certified.height, epoch)?)
}

/// Returns the current term, and its publisher if the term belongs to the current epoch.
pub(super) fn read_term(
    view: &CertifiedView,
    membership: &Membership,
) -> Result<(Term, Option<ValidatorIndex>), ReadError> {
    let state_view = view.engine.state.at(view.certified.height)?;
    let certified_ms = view.certified.time_us.get() / 1000;
    let Some(row) = read::<Publisher>(&state_view, &keys::single(Space::Publisher))? else {
        return Ok((Term { certified_ms, ..Term::default() }, None));
    };
    let publisher = (row.epoch == membership.committee.epoch).then_some(row.holder);
    let ours = publisher.is_some() && publisher == membership.own_index();
    Ok((Term { number: row.term, ours, certified_ms, stall_ms: row.stall_ms }, publisher))
}
