//! Tests a group of gateways against a real broker: `make test ONLY=broker::`.

#[path = "../../kafka/tests/common/transaction.rs"]
mod transaction;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use cybermesh_gateway::{
    ChainStream, Conditions, DeadLetters, Delivery, Member, Settings, Source, StartAt,
};
use cybermesh_kafka::source::Record;
use cybermesh_kafka::{
    Connection, Group, PartitionReader, Retention, Sender, TopicPartition, TopicSpec, review_topics,
};
use cybermesh_producer::UnsignedEvent;
use cybermesh_producer::submitter::SubmitResult;
use cybermesh_proto::{Code, Digest, ItemId, Kid};
use cybermesh_service::Failure;
use cybermesh_stores::dead_file::DeadFile;
use cybermesh_support::{Need, needs, until};
use futures::future::{BoxFuture, LocalBoxFuture};
use rdkafka::admin::{AdminClient, AdminOptions, NewTopic, TopicReplication};
use rdkafka::client::DefaultClientContext;
use rdkafka::consumer::{BaseConsumer, Consumer as _};
use rdkafka::producer::Producer as _;
use rdkafka::{ClientConfig, Offset, TopicPartitionList};
use tempfile::TempDir;
use tokio::sync::watch;

/// The timeout for every wait, long enough for a heavily loaded machine.
const TIMEOUT: Duration = Duration::from_secs(120);
const PARTITIONS: u32 = 3;

/// The state of a chain that decides each event at once.
#[derive(Default)]
struct Ledger {
    /// The events that were sent under each stream and number.
    sent: BTreeMap<(u32, u64), BTreeSet<ItemId>>,
    /// The number of sent events, with all repeats.
    copies: usize,
    /// The member that gets no results.
    frozen: &'static str,
    /// The member whose numbers have lost their marks, and the times that it has asked for new
    /// conditions since.
    outrun: &'static str,
    outrun_questions: usize,
    /// The number of the source that gets no keys.
    without_keys: Option<u32>,
}

impl Ledger {
    fn highest_seq(&self, stream: u32) -> u64 {
        self.sent
            .range((stream, 0)..=(stream, u64::MAX))
            .next_back()
            .map_or(0, |((_, seq), _)| *seq)
    }
}

struct TestChain {
    ledger: Arc<watch::Sender<Ledger>>,
    member: &'static str,
    stream: u32,
}

impl ChainStream for TestChain {
    fn producer(&self) -> Kid {
        Kid(Digest::ZERO)
    }

    fn highest_seq(&self) -> LocalBoxFuture<'_, u64> {
        Box::pin(async move { self.ledger.borrow().highest_seq(self.stream) })
    }

    fn conditions(&self, _: Vec<String>) -> LocalBoxFuture<'_, Conditions> {
        self.ledger.send_modify(|ledger| {
            ledger.outrun_questions += usize::from(ledger.outrun == self.member)
        });
        Box::pin(async move {
            let mut changes = self.ledger.subscribe();
            let ledger = changes
                .wait_for(|ledger| ledger.without_keys != Some(self.stream / 64))
                .await
                .unwrap();
            Conditions {
                highest_seq: ledger.highest_seq(self.stream),
                ..Conditions::default()
            }
        })
    }

    fn settle(
        &self,
        events: Vec<UnsignedEvent>,
    ) -> BoxFuture<'static, Result<Vec<SubmitResult>, Failure>> {
        self.ledger.send_modify(|ledger| {
            ledger.copies += events.len();
            for event in &events {
                ledger
                    .sent
                    .entry((self.stream, event.seq))
                    .or_default()
                    .insert(event.id);
            }
        });
        let (mut changes, member) = (self.ledger.subscribe(), self.member);
        Box::pin(async move {
            let is_outrun = changes
                .wait_for(|ledger| ledger.frozen != member)
                .await
                .unwrap()
                .outrun
                == member;
            let result = if is_outrun {
                SubmitResult::NumberTaken
            } else {
                SubmitResult::Decided {
                    outcome: cybermesh_proto::Outcome::of(Code::EventApplied),
                    height: 1,
                }
            };
            Ok(vec![result; events.len()])
        })
    }
}

fn settings(topic: &str, severity: u32) -> Settings {
    Settings::parse(&settings_text(topic, severity)).unwrap()
}

fn settings_text(topic: &str, severity: u32) -> String {
    format!(
        "group = 'gateway-{topic}'\nnetwork = 'effects'\ntenant = 'acme'
        [[source]]\ntopic = '{topic}'\nnumber = 0\nbegin = 'oldest'
        when = '!has(record.noise)'\neach = 'record.?ports.orValue([0])'
        [source.event]\ntype = 'Scan.Detect.v1'\nentity_kind = 'ip'\nentity_value = '${{record.ip}}'
        severity_id = {severity}\nconfidence_bp = '${{record.confidence}}'"
    )
}

/// The source topic and the chain of one test.
struct Fixture {
    connection: Connection,
    settings: Settings,
    ledger: Arc<watch::Sender<Ledger>>,
    directory: TempDir,
}

impl Fixture {
    fn new(topic: &str) -> Self {
        let fixture = Self::without_topic(topic);
        fixture.create_topics();
        fixture
    }

    fn without_topic(topic: &str) -> Self {
        let bootstrap = std::env::var("SHARED_KAFKA").unwrap();
        let connection = Connection {
            bootstrap,
            ..Connection::default()
        };
        let settings = settings(topic, 4);
        Self {
            connection,
            settings,
            ledger: Arc::new(watch::Sender::new(Ledger::default())),
            directory: TempDir::new().unwrap(),
        }
    }

    fn admin(&self) -> AdminClient<DefaultClientContext> {
        ClientConfig::new()
            .set("bootstrap.servers", &self.connection.bootstrap)
            .create()
            .unwrap()
    }

    fn create_topics(&self) {
        let source = self.settings.sources[0].topic.as_str();
        let specs = [TopicSpec {
            name: source.into(),
            partitions: PARTITIONS,
            exact_partitions: true,
            retention: Retention::Any,
        }];
        let problems = futures::executor::block_on(review_topics(
            &self.connection,
            &specs,
            &mut Default::default(),
        ))
        .unwrap();
        assert!(problems.is_empty(), "{problems:?}");
    }

    /// Deletes and creates the source topic. Kafka deletes the group's offsets with it.
    fn recreate_source(&self) {
        let topic = self.settings.sources[0].topic.as_str();
        let admin = self.admin();
        futures::executor::block_on(admin.delete_topics(&[topic], &AdminOptions::new())).unwrap();
        let reader = PartitionReader::new(&self.connection, "check", false).unwrap();
        until("the topic is deleted", || {
            reader.partitions(topic).unwrap_or_default().is_empty()
        });
        self.create_topics();
    }

    /// Polls until the condition holds. A failed member is replaced, as in production.
    fn run<'a>(
        &'a self,
        member: &mut Option<Member<'a>>,
        name: &'static str,
        is_done: impl Fn() -> bool,
    ) {
        let started = Instant::now();
        while !(member.as_ref().is_some_and(Member::is_reading) && is_done()) {
            assert!(
                started.elapsed() < TIMEOUT,
                "{name} is stuck at {} events",
                self.events()
            );
            *member = member
                .take()
                .unwrap_or_else(|| self.member(name))
                .poll()
                .ok();
        }
    }

    /// Polls until the offsets of the first source add up to `records`.
    fn finish<'a>(&'a self, member: &mut Option<Member<'a>>, records: usize) {
        let mut config = ClientConfig::new();
        config
            .set("bootstrap.servers", &self.connection.bootstrap)
            .set("group.id", &self.settings.group);
        let consumer: BaseConsumer = config.create().unwrap();
        self.run(member, "awake", || {
            let mut list = TopicPartitionList::new();
            list.add_partition_range(
                &self.settings.sources[0].topic,
                0,
                i32::try_from(PARTITIONS).unwrap() - 1,
            );
            let mut sum = 0;
            for entry in consumer
                .committed_offsets(list, TIMEOUT)
                .unwrap()
                .elements()
            {
                if let Offset::Offset(offset) = entry.offset() {
                    sum += usize::try_from(offset).unwrap();
                }
            }
            sum >= records
        });
    }

    /// Writes `count` records. Every tenth record lacks its confidence and cannot be mapped.
    fn write(&self, count: usize) {
        self.write_values(count, |number| {
            let name = if number.is_multiple_of(10) {
                "no"
            } else {
                "confidence"
            };
            format!(
                r#"{{"ip":"10.0.{}.{}","{name}":8000}}"#,
                number / 250,
                number % 250
            )
        });
    }

    fn write_values(&self, count: usize, value: impl Fn(usize) -> String) {
        let writer = Sender::new(&self.connection).unwrap();
        let mut delivered = 0;
        for number in 0..count {
            let value = value(number).into_bytes();
            let key = Some(number.to_be_bytes().to_vec());
            let record = Record {
                key,
                value: Some(value),
                ..Record::default()
            };
            writer
                .send(&self.settings.sources[0].topic, &record, number)
                .unwrap();
        }
        until("the broker has all records", || {
            delivered += writer
                .delivery_reports()
                .into_iter()
                .map(|(_, written)| written.unwrap())
                .count();
            delivered >= count
        });
    }

    fn member(&self, member: &'static str) -> Member<'_> {
        // A member that does not poll for this long loses its partitions.
        let properties = BTreeMap::from([("max.poll.interval.ms".to_owned(), "6000".to_owned())]);
        let connection = Connection {
            properties,
            ..self.connection.clone()
        };
        let joined = Member::join(&connection, &self.settings, move |source, stream| {
            let dead_letters = DeadLetters::new(
                self.directory.path().join("dead"),
                &source.topic,
                &source.mapping,
            );
            Ok(Delivery::new(
                dead_letters,
                Box::new(TestChain {
                    ledger: Arc::clone(&self.ledger),
                    member,
                    stream,
                }),
                self.settings.linger_ms,
            ))
        });
        joined.unwrap()
    }

    /// Returns the count of used numbers, and checks that each has one event.
    fn events(&self) -> usize {
        let ledger = self.ledger.borrow();
        assert!(
            ledger.sent.values().all(|ids| ids.len() == 1),
            "two events share a number"
        );
        ledger.sent.len()
    }

    /// Checks the counts, and that no stream has a gap.
    fn check(&self, events: usize, dead_letters: usize) {
        assert_eq!(self.events(), events);
        assert_eq!(
            DeadFile::new(self.directory.path().join("dead"))
                .read()
                .unwrap()
                .len(),
            dead_letters
        );
        let ledger = self.ledger.borrow();
        assert!(
            ledger
                .sent
                .keys()
                .all(|(stream, seq)| *seq == 1 || ledger.sent.contains_key(&(*stream, seq - 1)))
        );
    }
}

#[test]
fn failing_gateways_produce_one_event_or_dead_letter_per_record() {
    needs(&[Need::Broker]);
    let fixture = Fixture::new("fails");
    fixture.write(6000);
    let started = Instant::now();
    let mut members: [Option<Member<'_>>; 2] = [None, None];
    for (victim, events) in [(0, 60), (1, 2000), (0, 4000)] {
        while fixture.events() < events {
            assert!(
                started.elapsed() < TIMEOUT,
                "only {} events were sent",
                fixture.events()
            );
            for member in &mut members {
                *member = member
                    .take()
                    .unwrap_or_else(|| fixture.member("awake"))
                    .poll()
                    .ok();
            }
        }
        members[victim] = None;
    }
    fixture.finish(&mut members[1], 6000);
    fixture.check(5400, 600);
}

#[test]
fn former_owner_that_finds_its_numbers_taken_does_not_renumber() {
    needs(&[Need::Broker]);
    let fixture = Fixture::new("sleeps");
    fixture.write(300);
    fixture
        .ledger
        .send_modify(|ledger| ledger.frozen = "paused");
    let mut paused = None;
    fixture.run(&mut paused, "paused", || fixture.events() > 0);
    fixture.finish(&mut None, 300);

    fixture
        .ledger
        .send_modify(|ledger| (ledger.frozen, ledger.outrun) = ("", "paused"));
    until("the former owner wants new numbers", || {
        fixture.ledger.borrow().outrun_questions > 0
    });
    let started = Instant::now();
    while paused.as_ref().is_some_and(Member::is_reading) {
        assert!(
            started.elapsed() < TIMEOUT,
            "the former owner keeps its partitions"
        );
        paused = paused.unwrap().poll().ok();
    }
    drop(paused);

    fixture.write(30);
    fixture.finish(&mut None, 330);
    fixture.check(297, 33);
    assert!(
        fixture.ledger.borrow().copies > 297,
        "both owners must have sent events"
    );
}

#[test]
fn recreated_source_is_read_from_its_start_with_new_numbers() {
    needs(&[Need::Broker]);
    let mut fixture = Fixture::new("recreated");
    fixture.write(1200);
    fixture.finish(&mut None, 1200);

    fixture.settings.sources[0].begin = StartAt::Newest;
    let mut member = None;
    let mut expected = 1080;
    // The gateway is down during the first change. During the second, it runs, and the new log
    // outgrows its offsets.
    for records in [30, 300] {
        fixture.recreate_source();
        fixture.write(records);
        expected += records - records / 10;
        fixture.finish(&mut member, records);
        assert_eq!(fixture.events(), expected);
    }
}

#[test]
fn several_batches_leave_without_a_proof_and_stay_within_the_window() {
    needs(&[Need::Broker]);
    let fixture = Fixture::new("many");
    let many = r#"{"ip":"10.0.0.1","confidence":1,"ports":[1,2,3,4,5,6,7,8,9,10,11,12,13,14,15]}"#;
    fixture.write_values(600, |number| {
        if number % 2 == 0 {
            many
        } else {
            r#"{"noise":1}"#
        }
        .to_owned()
    });
    fixture.ledger.send_modify(|ledger| ledger.frozen = "first");
    fixture.run(&mut None, "first", || {
        fixture
            .ledger
            .borrow()
            .sent
            .keys()
            .any(|(_, seq)| *seq > 256)
    });
    // Without an answer the window stays at 512 events, and its last batch may overfill it.
    assert!(
        fixture
            .ledger
            .borrow()
            .sent
            .keys()
            .all(|(_, seq)| *seq <= 768)
    );

    fixture.finish(&mut None, 600);
    fixture.check(4500, 0);
}

#[test]
fn aborted_source_record_gets_no_event() {
    needs(&[Need::Broker]);
    let fixture = Fixture::new("aborts");
    let producer = transaction::begin(
        &fixture.connection,
        "aborts",
        br#"{"ip":"192.0.2.1","confidence":1}"#,
    );
    producer.abort_transaction(TIMEOUT).unwrap();
    fixture.write(30);
    // The aborted record and its marker have offsets, too.
    let mut member = None;
    fixture.run(&mut member, "awake", || fixture.events() >= 27);
    fixture.write(30);
    fixture.finish(&mut member, 62);
    fixture.check(54, 6);
}

#[test]
fn gateway_lags_behind_records_that_its_client_does_not_deliver() {
    needs(&[Need::Broker]);
    let fixture = Fixture::new("lags");
    let tally = fixture.settings.sources[0].mapping.tally();
    let mut member = None;
    fixture.write(30);
    fixture.finish(&mut member, 30);
    fixture.run(&mut member, "awake", || tally.unread_age_ms() < 1000);

    let producer = transaction::begin(
        &fixture.connection,
        "lags",
        br#"{"ip":"192.0.2.1","confidence":1}"#,
    );
    fixture.run(&mut member, "awake", || tally.unread_age_ms() > 8000);
    producer.commit_transaction(TIMEOUT).unwrap();
    fixture.run(&mut member, "awake", || {
        fixture.events() == 28 && tally.unread_age_ms() < 1000
    });
}

#[test]
fn new_source_keeps_its_start_when_the_gateway_restarts_before_the_first_event() {
    needs(&[Need::Broker]);
    let mut fixture = Fixture::new("new");
    fixture.settings.sources[0].begin = StartAt::Newest;
    fixture.write(10);
    fixture.run(&mut None, "first", || true);
    fixture.write(30);
    fixture.finish(&mut None, 40);
    fixture.check(27, 3);
}

#[test]
fn source_without_keys_waits_alone_also_after_a_restart_and_then_continues_without_a_gap() {
    needs(&[Need::Broker]);
    let (mut fixture, secret) = (Fixture::new("plain"), Fixture::new("secret"));
    fixture.settings.sources.push(Source {
        number: 1,
        ..secret.settings.sources[0].clone()
    });
    let record = |_| r#"{"ip":"10.0.0.1","confidence":1}"#.to_owned();
    let mut member = None;
    // The keys vanish under a running gateway and return. They are then missing at a start, and
    // return again.
    for (without_keys, restarts, expected) in [
        (None, false, [30, 30]),
        (Some(1), false, [60, 30]),
        (Some(1), false, [90, 30]),
        (None, false, [120, 120]),
        (Some(1), true, [150, 120]),
        (None, false, [180, 180]),
    ] {
        if restarts {
            member = None;
        }
        fixture
            .ledger
            .send_modify(|ledger| ledger.without_keys = without_keys);
        secret.write_values(30, record);
        fixture.write_values(30, record);
        fixture.run(&mut member, "awake", || {
            let ledger = fixture.ledger.borrow();
            [0, 1].map(|number| {
                ledger
                    .sent
                    .keys()
                    .filter(|(stream, _)| stream / 64 == number)
                    .count()
            }) == expected
        });
    }
    fixture.check(360, 0);
}

#[test]
fn member_that_leaves_with_events_in_flight_causes_no_repeat_and_no_gap_under_another_mapping() {
    needs(&[Need::Broker]);
    let mut fixture = Fixture::new("leaves");
    fixture.write_values(6000, |_| r#"{"ip":"10.0.0.1","confidence":1}"#.to_owned());
    fixture.ledger.send_modify(|ledger| ledger.frozen = "first");
    let mut member = None;
    fixture.run(&mut member, "first", || fixture.events() > 0);

    // Only a poll commits, so the events are still unfinished when the member begins to leave.
    fixture.ledger.send_modify(|ledger| ledger.frozen = "");
    member.unwrap().leave().unwrap();
    assert!(
        fixture.events() < 6000,
        "a leaving member must not read its whole backlog"
    );

    fixture.settings = settings("leaves", 5);
    fixture.finish(&mut None, 6000);
    fixture.check(6000, 0);
}

#[test]
fn member_that_leaves_after_refused_records_does_not_go_back_before_them() {
    needs(&[Need::Broker]);
    let fixture = Fixture::new("parts");
    let mut member = None;
    fixture.write(30);
    fixture.finish(&mut member, 30);
    fixture.write_values(3000, |_| "{".to_owned());
    fixture.finish(&mut member, 1000);
    member.unwrap().leave().unwrap();

    let committed = Group::outside(&fixture.connection, &fixture.settings.group, true).unwrap();
    let tp = |partition| TopicPartition {
        topic: "parts".into(),
        partition,
    };
    let tps: Vec<_> = (0..PARTITIONS).map(tp).collect();
    let places = committed.committed(&tps).unwrap();
    let offsets: u64 = places.values().map(|place| place.offset).sum();
    assert!(offsets >= 1000, "{places:?}");
}

#[test]
fn member_without_a_partition_is_ready_to_take_over() {
    needs(&[Need::Broker]);
    let fixture = Fixture::new("standby");
    // The group has one more member than partitions.
    let mut members: Vec<_> = (0..=PARTITIONS).map(|_| fixture.member("awake")).collect();
    let readers =
        |members: &[Member<'_>]| members.iter().filter(|member| member.is_reading()).count();

    let started = Instant::now();
    while readers(&members) != 3 || !members.iter().all(Member::is_ready) {
        assert!(started.elapsed() < TIMEOUT, "a member is not ready");
        let poll = |member| Member::poll(member).unwrap_or_else(|_| fixture.member("awake"));
        members = members.into_iter().map(poll).collect();
    }
}

/// Polls a member that must fail before it reads, and returns its error.
fn first_error(mut member: Member<'_>) -> String {
    let started = Instant::now();
    loop {
        assert!(!member.is_reading(), "the gateway reads the topic");
        assert!(started.elapsed() < TIMEOUT, "the gateway has no partition");
        match member.poll() {
            Ok(polled) => member = polled,
            Err(error) => return error.to_string(),
        }
    }
}

#[test]
fn compressed_topic_is_read_only_if_its_writers_are_trusted() {
    needs(&[Need::Broker]);
    let mut fixture = Fixture::without_topic("compressed");
    // Kafka's default keeps each batch as its writer has compressed it.
    let partitions = i32::try_from(PARTITIONS).unwrap();
    let topic = NewTopic::new("compressed", partitions, TopicReplication::Fixed(1));
    let admin = fixture.admin();
    futures::executor::block_on(admin.create_topics([&topic], &AdminOptions::new())).unwrap();
    fixture.write(30);

    let error = first_error(fixture.member("awake"));
    for remedy in [
        "needs compression.type=uncompressed",
        "trust_writers = true",
    ] {
        assert!(error.contains(remedy), "{error}");
    }

    let text = settings_text("compressed", 4);
    let trusting = text.replace("number = 0", "number = 0\ntrust_writers = true");
    fixture.settings = Settings::parse(&trusting).unwrap();
    fixture.finish(&mut None, 30);
    fixture.check(27, 3);
}
