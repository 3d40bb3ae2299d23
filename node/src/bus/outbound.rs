//! The thread that follows the outbound topics, and writes to them in this node's terms.

use std::collections::BTreeMap;
use std::sync::PoisonError;

use cybermesh_executor::chain::Chain;
use cybermesh_executor::outbound::heads;
use cybermesh_executor::rows::{Confirmed, Publisher, Space, keys, read};
use cybermesh_ingest::kafka::{PollError, Relay, TopicPartition};
use cybermesh_ingest::relay::{Checkpoint, Follower, StoreReadError, Term};
use cybermesh_keys::{Fast, Signer as _};
use cybermesh_proto::Height;
use cybermesh_proto::agree::EpochChange;
use cybermesh_proto::keys::Algorithm;
use cybermesh_proto::wire::{decode_canonical, encode_canonical};
use cybermesh_verify::{Followed, Partition, Records};

use super::membership::Membership;
use super::metrics::set;
use super::outbox::StoredOutbox;
use super::reports::Reporter;
use super::{Bus, now_us, outbound_topics, position_key, store_error};
use crate::chain::{CertifiedView, ReadError};

/// The one name under which all nodes publish: whoever took it last is the only one who writes.
const TRANSACTIONAL_ID: &str = "cybermesh-publisher";
/// 10,000 heights are provable at once: a day at rest, minutes under load.
const PROVABLE_HEIGHTS: u64 = 10_000;

/// Follows and publishes until the node ends.
pub(super) fn run(bus: Bus) -> Result<(), StoreReadError> {
    let own = bus.keys.bundle().key(Algorithm::Ed25519).unwrap_or_default().to_vec();
    let (chain, mut membership) = (Chain::new(&bus.engine.genesis), Membership::new(&bus.engine, &own));
    membership.refresh(&bus.engine)?;
    bus.await_topics(&outbound_topics(&bus.engine.genesis));
    let checkpoints = checkpoints(&bus)?;
    let Some(mut relay) = connect(&bus, &checkpoints)? else { return Ok(()) };
    let (mut reports, mut seen) = (Reporter::new(), None);
    let mut term = Term::default();
    while !bus.is_stopped() {
        let certified_view = CertifiedView::now(&bus.engine);
        if membership.refresh(&bus.engine)? {
            // What was said in another epoch may not have counted.
            relay.follower().reset_reported();
        }
        if seen.replace(certified_view.certified.height) != Some(certified_view.certified.height) {
            let newest = read_term(&certified_view, &membership).map_err(store_error)?;
            if newest.ours && newest.number != term.number {
                tracing::info!(event = "publisher_term_started", term = newest.number);
            }
            term = newest;
            set(&bus.metrics.term, term.number);
            set(&bus.metrics.is_publisher, term.ours.into());
            set(
                &bus.metrics.unpublished,
                count_unpublished(&certified_view, &chain, &relay.follower().last_seqs())
                    .map_err(store_error)?,
            );
            let confirmed = confirmed(&bus, &certified_view).map_err(store_error)?;
            confirmed.into_iter().for_each(|(one, seq)| relay.follower().on_confirmed(one, seq));
        }
        for (source, until) in bus.source_gaps.lock().unwrap_or_else(PoisonError::into_inner).drain(..) {
            relay.follower().lost(source, until);
        }
        reports.step(relay.follower(), &certified_view, &membership, term.number, &bus.keys)?;
        let outbox = StoredOutbox { certified_view, chain: &chain, topics: &bus.topics };
        match relay.poll(now_us() / 1000, term, &outbox, &Fast) {
            Ok(suspicious) => suspicious.iter().for_each(|read| {
                let (topic, partition) = (bus.topics.name(read.partition.topic), read.partition.number);
                tracing::warn!(event = "suspicious_record", topic, partition, offset = read.offset, problem = ?read.judged);
            }),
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

fn topic_partition(bus: &Bus, partition: Partition) -> TopicPartition {
    TopicPartition { topic: bus.topics.name(partition.topic).to_owned(), partition: partition.number }
}

/// How far this node had followed each partition.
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
    while !bus.is_stopped() {
        let follower = follower(bus, checkpoints).map_err(store_error)?;
        match Relay::new(bus.connection.clone(), TRANSACTIONAL_ID, &bus.group, follower, checkpoints) {
            Ok(relay) => return Ok(Some(relay)),
            Err(error) => bus.back_off(&error),
        }
    }
    Ok(None)
}

/// A follower that knows what this node had read before, and what f+1 nodes have confirmed.
fn follower(bus: &Bus, checkpoints: &BTreeMap<Partition, Checkpoint>) -> Result<Follower, ReadError> {
    let certified_view = CertifiedView::now(&bus.engine);
    let mut followed = Followed::new((*bus.engine.genesis).clone());
    let entered = checkpoints.get(&bus.topics.epochs()).map_or(0, |checkpoint| checkpoint.seq.get());
    for epoch in 0..entered {
        let Some(bytes) = certified_view.epoch_change(cybermesh_proto::Epoch::new(epoch))? else { break };
        followed.enter(&decode_canonical::<EpochChange>(&bytes)?, &Fast)?;
    }
    let confirmed = confirmed(bus, &certified_view)?;
    let last = |one: Partition| {
        let checkpoint = checkpoints.get(&one).map_or(0, |checkpoint| checkpoint.seq.get());
        (one, Some(checkpoint.max(confirmed.get(&one).copied().unwrap_or(0))))
    };
    let heights = usize::try_from(PROVABLE_HEIGHTS).unwrap_or(usize::MAX);
    let mut records = Records::new(bus.topics.clone(), followed, bus.topics.partitions().map(last), heights);
    // A height whose commits record this node has not read proves nothing yet: others cannot know it either.
    let read = checkpoints.get(&bus.topics.commits()).map_or(0, |checkpoint| checkpoint.seq.get());
    let certified = StoredOutbox {
        certified_view: CertifiedView::now(&bus.engine),
        chain: &Chain::new(&bus.engine.genesis),
        topics: &bus.topics,
    };
    let unread = certified.height_of_commit(read.saturating_add(1))?;
    let newest =
        unread.map_or(certified_view.certified.height.get(), |height| height.get().saturating_sub(1));
    for height in newest.saturating_sub(PROVABLE_HEIGHTS).saturating_add(1)..=newest {
        if let Some(decision) = certified_view.engine.state.decision(Height::new(height))? {
            records.know(decision.height, decision.hash(), decision.outbox);
        }
    }
    Ok(Follower::new(records))
}

/// The confirmed cursor.
fn confirmed(bus: &Bus, certified_view: &CertifiedView) -> Result<BTreeMap<Partition, u64>, ReadError> {
    let view = certified_view.engine.state.at(certified_view.certified.height)?;
    let mut confirmed = BTreeMap::new();
    for partition in bus.topics.partitions().filter(|one| one.number == 0) {
        let topic = partition.topic;
        let row = read::<Confirmed>(&view, &keys::by_topic(Space::Confirmed, topic))?.unwrap_or_default();
        confirmed
            .extend((0..).zip(row.ends.iter()).map(|(number, end)| (Partition { topic, number }, end.seq)));
    }
    Ok(confirmed)
}

/// Records that were decided and not seen yet.
fn count_unpublished(
    certified_view: &CertifiedView,
    chain: &Chain,
    seen: &BTreeMap<Partition, u64>,
) -> Result<u64, ReadError> {
    let view = certified_view.engine.state.at(certified_view.certified.height)?;
    let heads = heads(chain, &view, certified_view.engine.status.borrow().epoch)?;
    let seq = |one: &Partition| {
        let topic = heads.0.iter().find(|topic| topic.topic == one.topic)?;
        topic.seqs.get(one.number as usize).map(|seq| seq.get())
    };
    Ok(seen.iter().map(|(one, end)| seq(one).unwrap_or(0).saturating_sub(*end)).sum())
}

fn read_term(certified_view: &CertifiedView, membership: &Membership) -> Result<Term, ReadError> {
    let view = certified_view.engine.state.at(certified_view.certified.height)?;
    let certified_ms = certified_view.certified.time_us.get() / 1000;
    let Some(row) = read::<Publisher>(&view, &keys::single(Space::Publisher))? else {
        return Ok(Term { certified_ms, ..Term::default() });
    };
    let ours = row.epoch == membership.committee.epoch && membership.own_index() == Some(row.holder);
    Ok(Term { number: row.term, ours, certified_ms })
}
