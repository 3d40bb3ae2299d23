//! Tests the inbound member and its offsets against the broker of the Kafka client. No node
//! answers.

use cybermesh_client::{Channels, Cluster, Endpoint};
use cybermesh_effects::{Account, items};
use cybermesh_kafka::source::parse_dead_letter;
use cybermesh_kafka::{Committed, Group, read_at};
use cybermesh_proto::{ChainId, Digest};
use cybermesh_support::{TIMEOUT, Wait};
use prometheus::core::Collector as _;
use prometheus::{Registry, TextEncoder};
use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer as _};
use rdkafka::mocking::MockCluster;
use rdkafka::producer::DefaultProducerContext;
use rdkafka::types::{RDKafkaApiKey, RDKafkaRespErr};
use rdkafka::{Offset, TopicPartitionList};
use tokio::sync::mpsc;

use super::*;
use crate::context::Settings;
use crate::metrics::Metrics;

const TOPIC: &str = "ai.anomalies.v1";
const DEAD_LETTERS: &str = "ai.anomalies.v1.dlq";

fn tp(partition: u32) -> TopicPartition {
    TopicPartition {
        topic: TOPIC.into(),
        partition,
    }
}

fn list_at(offset: i64) -> TopicPartitionList {
    let mut list = TopicPartitionList::new();
    list.add_partition_offset(TOPIC, 0, Offset::Offset(offset))
        .unwrap();
    list
}

async fn until(what: &str, condition: impl Fn() -> bool) {
    let wait = Wait::begin();
    while !condition() {
        assert!(wait.goes_on().await, "still waiting: {what}");
    }
}

/// A broker, and the surroundings of one bridge.
struct Bus {
    broker: MockCluster<'static, DefaultProducerContext>,
    settings: Settings,
    registry: Registry,
    metrics: Arc<Metrics>,
    members: mpsc::Sender<()>,
}

impl Bus {
    fn new() -> Self {
        let broker = MockCluster::new(1).unwrap();
        for topic in SOURCES {
            broker.create_topic(topic, 2, 1).unwrap();
        }
        broker.create_topic(DEAD_LETTERS, 1, 1).unwrap();

        let connection = Connection {
            bootstrap: broker.bootstrap_servers(),
            ..Connection::default()
        };
        let settings = Settings {
            connection,
            group: "test".into(),
            metrics: None,
            accept_gap: Arc::default(),
            ends_with_parent: false,
        };
        let registry = Registry::new();
        let metrics = Arc::new(Metrics::new(&registry));
        Self {
            broker,
            settings,
            registry,
            metrics,
            members: mpsc::channel(1).0,
        }
    }

    fn bridge(&self) -> Bridge<'_> {
        let node = Endpoint {
            name: "node-1".into(),
            grpc: "127.0.0.1:1".into(),
            http: None,
            admin: None,
            p2p: None,
            pid: None,
        };
        let cluster = Cluster::new(ChainId(Digest::ZERO), vec![node], Channels::default());
        Bridge {
            settings: &self.settings,
            metrics: &self.metrics,
            cluster,
            members: &self.members,
        }
    }

    fn ends(&self) -> Arc<PartitionReader> {
        Arc::new(PartitionReader::new(&self.settings.connection, "test", false).unwrap())
    }

    fn write(&self, partition: u32, value: &[u8], count: usize) {
        let sender = Sender::gapless(&self.settings.connection).unwrap();
        sender
            .write_all(&vec![(tp(partition), value.to_vec()); count])
            .unwrap();
    }

    fn join(&self) -> Reading {
        let member = Member::join(&self.bridge(), Direction::In, &[TOPIC]).unwrap();
        Reading {
            member,
            progress: watch::Sender::default(),
            next: BTreeMap::new(),
            wait: Wait::begin(),
        }
    }

    /// Returns a client of the group that is no member.
    fn outsider(&self) -> BaseConsumer {
        self.settings
            .connection
            .consumer(&self.bridge().group(Direction::In), false)
            .create()
            .unwrap()
    }

    /// Waits until the members have left, and returns the group's offset in partition 0.
    async fn final_offset(&self) -> Offset {
        until("the members have left", || self.members.strong_count() == 1).await;
        self.outsider()
            .committed_offsets(list_at(0), TIMEOUT)
            .unwrap()
            .elements()[0]
            .offset()
    }

    fn shows(&self, metric: &str) -> bool {
        TextEncoder::new()
            .encode_to_string(&self.registry.gather())
            .unwrap()
            .lines()
            .any(|line| line.ends_with(metric))
    }
}

/// A member whose events must never skip a record.
struct Reading {
    member: Member,
    progress: watch::Sender<Progress>,
    next: BTreeMap<TopicPartition, u64>,
    wait: Wait,
}

impl Reading {
    /// Checks the next event, and returns whether it announces a commit.
    async fn step(&mut self) -> bool {
        assert!(
            self.wait.goes_on().await,
            "the member stays at {:?}",
            self.next
        );
        match self.member.next().await.unwrap() {
            MemberEvent::Assigned(progress) => {
                self.progress = progress.unwrap_or_default();
                self.next = self
                    .progress
                    .borrow()
                    .places
                    .iter()
                    .map(|(tp, place)| (tp.clone(), place.offset))
                    .collect();
            }
            MemberEvent::Record(tp, record) => {
                assert_eq!(self.next.insert(tp, record.offset + 1), Some(record.offset));
            }
            MemberEvent::Skipped(tp, record, _) => {
                panic!("the member skips {} of {tp:?}", record.offset)
            }
            MemberEvent::Reached(places) => {
                assert!(
                    self.next
                        .iter()
                        .all(|(tp, next)| places.get(tp) <= Some(next)),
                    "{places:?}"
                );
                return true;
            }
        }
        false
    }

    async fn arrive_at(&mut self, partition: u32, offset: u64) {
        while self.next.get(&tp(partition)) != Some(&offset) {
            self.step().await;
        }
    }

    /// Waits until the member has followed the progress, and has committed it.
    async fn settle(&mut self) {
        for _ in 0..3 {
            while !self.step().await {}
        }
    }

    fn finish_below(&self, offset: u64) {
        self.progress
            .send_modify(|progress| progress.places.get_mut(&tp(0)).unwrap().offset = offset);
    }
}

#[tokio::test]
async fn paused_partition_is_read_again_from_its_offset_after_a_rebalance() {
    let bus = Bus::new();
    bus.write(0, b"record", 10);
    let mut reading = bus.join();
    reading.arrive_at(0, 10).await;

    reading.finish_below(3);
    reading
        .progress
        .send_modify(|progress| progress.paused = [tp(0)].into());
    reading.settle().await;
    bus.write(0, b"record", 2);
    reading.settle().await;
    assert_eq!(reading.next[&tp(0)], 10);

    let earlier = reading.progress.clone();
    bus.broker.request_errors(
        RDKafkaApiKey::Heartbeat,
        &[RDKafkaRespErr::RD_KAFKA_RESP_ERR_REBALANCE_IN_PROGRESS],
    );
    reading.arrive_at(0, 3).await;
    reading.arrive_at(0, 12).await;

    reading.progress = earlier;
    reading.finish_below(9);
    drop(reading);
    assert_eq!(
        bus.final_offset().await,
        Offset::Offset(3),
        "an earlier assignment has committed"
    );
}

#[tokio::test]
async fn leaving_member_commits_its_progress_and_not_its_position() {
    let bus = Bus::new();
    bus.write(0, b"record", 10);
    let mut reading = bus.join();
    reading.arrive_at(0, 10).await;

    reading.finish_below(7);
    drop(reading);
    assert_eq!(bus.final_offset().await, Offset::Offset(7));
}

#[tokio::test]
async fn offset_outside_the_log_is_counted_and_moves_to_the_oldest_record() {
    for (offset, cause) in [(1, "expired"), (99, "recreated")] {
        let bus = Bus::new();
        // The broker keeps 5 MiB, which are the last five records.
        bus.write(0, &vec![7; 900_000], 8);
        bus.outsider()
            .commit(&list_at(offset), CommitMode::Sync)
            .unwrap();

        let mut reading = bus.join();
        reading.arrive_at(0, 8).await;
        drop(reading);
        assert_eq!(bus.final_offset().await, Offset::Offset(3));
        assert!(bus.shows(&format!(r#"resets_total{{cause="{cause}"}} 1"#)));
    }
}

#[tokio::test]
async fn leaderless_partition_blocks_no_other_and_starts_later() {
    let bus = Bus::new();
    bus.write(0, b"record", 10);
    bus.write(1, b"record", 10);
    bus.broker.partition_leader(TOPIC, 1, None).unwrap();
    let mut reading = bus.join();
    reading.arrive_at(0, 10).await;

    bus.broker.partition_leader(TOPIC, 1, Some(1)).unwrap();
    reading.arrive_at(1, 10).await;
    drop(reading);
    assert_eq!(bus.final_offset().await, Offset::Offset(0));
}

#[tokio::test]
async fn offset_passes_stored_dead_letters_and_stops_at_an_undecided_bundle() {
    let bus = Bus::new();
    let producer = Account::producer("det-1", "acme");
    let bundle = items::signed(&producer, &items::event(&producer, 0, 1, 1, "user", "ann"));
    bus.write(0, b"no event", 2);
    bus.write(0, bundle.bytes(), 1);
    bus.write(0, b"no event", 1);
    // The first write of dead letters fails.
    bus.broker.request_errors(
        RDKafkaApiKey::Produce,
        &[RDKafkaRespErr::RD_KAFKA_RESP_ERR_TOPIC_AUTHORIZATION_FAILED],
    );

    let bridge = bus.bridge();
    let stored = bus
        .metrics
        .values
        .dead_letters
        .with_label_values(&[TOPIC, Code::EventMalformed.name()]);
    let is_settled = || {
        stored.get() == 3
            && bus
                .metrics
                .values
                .lag
                .with_label_values(&[TOPIC, "0"])
                .get()
                == 2
    };
    tokio::select! {
        ended = run(&bridge) => panic!("{ended:?}"),
        () = until("the dead letters are stored", is_settled) => {}
    }
    assert_eq!(bus.final_offset().await, Offset::Offset(2));

    let letters = TopicPartition {
        topic: DEAD_LETTERS.into(),
        partition: 0,
    };
    let letter = |offset| {
        read_at(&bus.settings.connection, &letters, offset)
            .unwrap()
            .unwrap()
    };
    let mut sources =
        [0, 1, 2].map(|offset| parse_dead_letter(letter(offset)).unwrap().record.offset);
    sources.sort_unstable();
    assert_eq!(sources, [0, 1, 3]);
}

fn first_partition<'a>(bridge: &'a Bridge<'a>, ends: &'a Arc<PartitionReader>) -> Assignment<'a> {
    let progress = Progress {
        places: [(tp(0), Committed::default())].into(),
        ..Progress::default()
    };
    Assignment::new(bridge, ends, watch::Sender::new(progress))
}

#[tokio::test]
async fn letters_of_one_offset_pause_their_partition_until_all_are_stored() {
    let bus = Bus::new();
    let bridge = bus.bridge();
    let ends = bus.ends();
    let mut work = first_partition(&bridge, &ends);
    let state = |work: &Assignment<'_>| {
        let progress = work.progress.borrow();
        (
            progress.paused.contains(&tp(0)),
            progress.places[&tp(0)].offset,
        )
    };

    let refusal = Refusal::new(Code::SourceForged, "");
    for _ in 0..50_000 {
        work.on_skipped(tp(0), &Record::default(), &refusal);
    }
    let last = work.letters.pop().unwrap();
    let others = work
        .letters
        .drain(..)
        .map(|letter| (letter, Ok(())))
        .collect();
    work.on_written(others);
    assert_eq!(state(&work), (true, 0));

    work.on_written(vec![(last, Ok(()))]);
    assert_eq!(state(&work), (false, 1));
}

#[tokio::test]
async fn letter_of_a_forged_record_does_not_finish_the_honest_record_at_its_offset() {
    let bus = Bus::new();
    let bridge = bus.bridge();
    let ends = bus.ends();
    let mut work = first_partition(&bridge, &ends);

    let producer = Account::producer("det-1", "acme");
    let bundle = items::signed(&producer, &items::event(&producer, 0, 1, 1, "user", "ann"));
    work.on_record(
        tp(0),
        Record {
            value: Some(bundle.bytes().to_vec()),
            ..Record::default()
        },
    );
    work.on_skipped(
        tp(0),
        &Record::default(),
        &Refusal::new(Code::SourceForged, ""),
    );
    let [letter] = std::mem::take(&mut work.letters).try_into().ok().unwrap();
    work.on_written(vec![(letter, Ok(()))]);

    assert_eq!(work.backlog.offset(&tp(0)), Some(0));
}

#[test]
fn dead_letter_above_the_limit_is_stored_truncated_and_its_neighbour_whole() {
    let mut bus = Bus::new();
    bus.settings
        .connection
        .properties
        .insert("message.max.bytes".into(), "20000".into());
    let letters = [9_000, 30_000].map(|length| {
        let record = Record {
            value: Some(vec![7; length]),
            ..Record::default()
        };
        Letter::new((tp(0), 0), &record, &Refusal::new(Code::EventMalformed, ""))
    });

    assert!(
        deliver(
            &Sender::connect(&bus.settings.connection).unwrap(),
            &letters
        )
        .iter()
        .all(Result::is_ok)
    );

    let topic = TopicPartition {
        topic: DEAD_LETTERS.into(),
        partition: 0,
    };
    let stored = [0, 1].map(|offset| {
        read_at(&bus.settings.connection, &topic, offset)
            .unwrap()
            .unwrap()
    });
    assert_eq!(
        stored.map(|letter| parse_dead_letter(letter).unwrap().original_len),
        [None, Some(30_000)]
    );
}

#[tokio::test]
async fn new_partition_is_read_only_after_its_offset_is_stored() {
    let bus = Bus::new();
    bus.write(0, b"record", 1);
    bus.broker.request_errors(
        RDKafkaApiKey::OffsetCommit,
        &[RDKafkaRespErr::RD_KAFKA_RESP_ERR_GROUP_AUTHORIZATION_FAILED; 2],
    );

    let mut reading = bus.join();
    reading.arrive_at(0, 1).await;

    let stored = bus
        .outsider()
        .committed_offsets(list_at(0), TIMEOUT)
        .unwrap();
    assert_eq!(stored.elements()[0].offset(), Offset::Offset(0));
}

/// The alert `SourceUnread` compares these two counts.
#[tokio::test]
async fn partitions_of_a_stranger_in_the_group_show_as_unread() {
    let bus = Bus::new();
    let bridge = bus.bridge();
    let stranger = Group::join(
        &bus.settings.connection,
        &bridge.group(Direction::In),
        &SOURCES,
        false,
    )
    .unwrap();

    let is_half_unread = || {
        stranger.poll(Duration::ZERO).unwrap();
        let read = bus.metrics.values.offset.collect()[0].get_metric().len();
        (read, bus.metrics.values.source_partitions.get()) == (3, 6)
    };
    tokio::select! {
        ended = run(&bridge) => panic!("{ended:?}"),
        () = until("the bridge reads 3 of 6 partitions", is_half_unread) => {}
    }
    assert_eq!(
        bus.metrics.values.source_partitions.get(),
        0,
        "a bridge that has left keeps its old count"
    );
}

#[tokio::test]
async fn count_of_all_partitions_outlasts_a_rebalance() {
    let bus = Bus::new();
    bus.write(0, b"record", 1);
    bus.metrics.values.source_partitions.set(6);

    let mut reading = bus.join();
    reading.arrive_at(0, 1).await;

    assert_eq!(bus.metrics.values.source_partitions.get(), 6);
}
