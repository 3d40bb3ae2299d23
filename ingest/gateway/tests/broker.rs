//! Tests a group of gateways against a real broker: `make test ONLY=broker::`.

#[path = "../../tests/common/transaction.rs"]
mod transaction;

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use cybermesh_effects::Account;
use cybermesh_effects::items::bundle;
use cybermesh_gateway::{
    BatchKeys, DenyClauses, Gateway, GatewayError, GatewaySigner, Settings, Source, StartAt, StreamProgress,
    UnsignedEvent,
};
use cybermesh_ingest::kafka::{Connection, Polled, Reader, Sender, TopicPartition, TopicSpec, ensure_topics};
use cybermesh_ingest::source::{Record, bundle_meta, parse_dead_letter};
use cybermesh_proto::message::pb::event::v1::Event;
use cybermesh_proto::{ItemId, Kid};
use cybermesh_support::until;
use prost::Message as _;
use rdkafka::ClientConfig;
use rdkafka::admin::{AdminClient, AdminOptions};
use rdkafka::client::DefaultClientContext;
use rdkafka::producer::Producer as _;

/// The timeout for every wait, long enough for a heavily loaded machine.
const TIMEOUT: Duration = Duration::from_secs(120);
const PARTITIONS: u32 = 3;

/// A signer that calls `interrupt` before it signs the event number `interrupt_at`.
struct TestSigner<'a> {
    account: &'a Account,
    signed: u32,
    interrupt_at: u32,
    interrupt: Box<dyn FnMut() -> Result<(), String> + 'a>,
    /// The number of questions about each stream. The chain's time advances by 10 s with each.
    chain_queries: BTreeMap<u32, u64>,
    /// The highest number that the gateway has sent in each stream. The chain decides 150 numbers between two questions.
    sent: BTreeMap<u32, u64>,
    /// The topic of the source that gets no keys, and the number of times that it has asked.
    without_keys: Option<&'static str>,
    refusals: Cell<u32>,
}

impl<'a> TestSigner<'a> {
    fn new(
        account: &'a Account,
        interrupt_at: u32,
        interrupt: impl FnMut() -> Result<(), String> + 'a,
    ) -> Self {
        Self {
            account,
            signed: 0,
            interrupt_at,
            interrupt: Box::new(interrupt),
            chain_queries: BTreeMap::new(),
            sent: BTreeMap::new(),
            without_keys: None,
            refusals: Cell::new(0),
        }
    }
}

impl GatewaySigner for TestSigner<'_> {
    fn producer(&self, _source: &Source) -> Result<(Kid, Arc<DenyClauses>), String> {
        Ok((self.account.kid(), Arc::default()))
    }

    fn keys(&self, source: &Source, _names: &[String]) -> Option<BatchKeys> {
        if self.without_keys == Some(source.topic.as_str()) {
            self.refusals.update(|count| count + 1);
            return None;
        }
        Some(BatchKeys::default())
    }

    fn sign(&mut self, _source: &Source, events: Vec<UnsignedEvent>) -> Result<Vec<Vec<u8>>, String> {
        let mut decoded = Vec::new();
        for event in events {
            self.signed += 1;
            if self.signed == self.interrupt_at {
                (self.interrupt)()?;
            }
            decoded.push(Event::decode(event.bytes.as_slice()).unwrap());
        }
        Ok(decoded.chunks(50).map(|events| bundle(self.account, events).bytes().to_vec()).collect())
    }

    fn progress(&mut self, _source: &Source, stream: u32) -> Result<StreamProgress, String> {
        let queries = self.chain_queries.entry(stream).or_default();
        *queries += 1;
        let highest_seq = self.sent.get(&stream).map_or(0, |sent| *sent.min(&(*queries * 150)));
        Ok(StreamProgress { highest_seq, decided_at_ms: *queries * 10_000, read_at_ms: *queries * 10_000 })
    }
}

/// The source topic and the gateway key of one test.
struct Fixture {
    connection: Connection,
    settings: Settings,
    account: Account,
    dead_letters: String,
}

impl Fixture {
    fn new(topic: &str) -> Self {
        let bootstrap = std::env::var("SHARED_KAFKA").expect("run `make test ONLY=broker::`");
        let connection = Connection { bootstrap, ..Connection::default() };
        let text = format!(
            "group = 'gateway-{topic}'\nnetwork = 'effects'\ntenant = 'acme'
            [[source]]\ntopic = '{topic}'\nnumber = 0\nto = 'ai.anomalies.v1'\nbegin = 'oldest'
            when = '!has(record.noise)'\neach = 'record.?ports.orValue([0])'
            [source.event]\ntype = 'Scan.Detect.v1'\nentity_kind = 'ip'\nentity_value = '${{record.ip}}'
            severity_id = 4\nconfidence_bp = '${{record.confidence}}'"
        );
        let dead_letters = format!("{topic}.dlq");
        let settings = Settings::parse(&text).unwrap();
        let fixture = Self { connection, settings, account: Account::producer(topic, "acme"), dead_letters };
        fixture.create_topics();
        fixture
    }

    fn create_topics(&self) {
        let source = self.settings.sources[0].topic.as_str();
        let specs = [(source, PARTITIONS), (&self.dead_letters, 1), ("ai.anomalies.v1", 2)];
        let specs = specs.map(|(name, partitions)| TopicSpec {
            name: name.into(),
            partitions,
            exact_partitions: true,
            retain_forever: false,
        });
        let problems = futures::executor::block_on(ensure_topics(&self.connection, &specs)).unwrap();
        assert!(problems.is_empty(), "{problems:?}");
    }

    /// Deletes and creates the source topic. Kafka deletes the group's offsets with it.
    fn recreate_source(&self) {
        let topic = self.settings.sources[0].topic.as_str();
        let admin: AdminClient<DefaultClientContext> =
            ClientConfig::new().set("bootstrap.servers", &self.connection.bootstrap).create().unwrap();
        futures::executor::block_on(admin.delete_topics(&[topic], &AdminOptions::new())).unwrap();
        let reader = Reader::new(&self.connection, "check", false).unwrap();
        until("the topic is deleted", || reader.partitions(topic).unwrap_or_default().is_empty());
        self.create_topics();
    }

    /// Polls until `count` events are committed. A failed member is replaced, as in the program.
    fn run<'a>(&'a self, member: &mut Option<Gateway<'a>>, signer: &mut TestSigner<'_>, count: usize) {
        let started = Instant::now();
        let mut committed = 0;
        while committed < count {
            assert!(started.elapsed() < TIMEOUT, "only {committed} of {count} events are committed");
            let round = Instant::now();
            while round.elapsed() < Duration::from_secs(1) {
                let current = member.take().map_or_else(|| self.member("only"), Ok);
                *member = current.and_then(|current| current.poll(signer)).ok();
            }
            committed = self.events(true).1;
        }
    }

    /// Writes `count` records. Every tenth record lacks its confidence and cannot be mapped.
    fn write(&self, count: usize) {
        self.write_values(count, |number| {
            let name = if number.is_multiple_of(10) { "no" } else { "confidence" };
            format!(r#"{{"ip":"10.0.{}.{}","{name}":8000}}"#, number / 250, number % 250)
        });
    }

    fn write_values(&self, count: usize, value: impl Fn(usize) -> String) {
        let writer = Sender::new(&self.connection).unwrap();
        let mut delivered = 0;
        for number in 0..count {
            let value = value(number).into_bytes();
            let key = Some(number.to_be_bytes().to_vec());
            let record = Record { key, value: Some(value), ..Record::default() };
            writer.send(&self.settings.sources[0].topic, &record, number).unwrap();
        }
        until("the broker has all records", || {
            delivered += writer.delivery_reports().into_iter().map(|(_, written)| written.unwrap()).count();
            delivered >= count
        });
    }

    fn member(&self, id: &str) -> Result<Gateway<'_>, GatewayError> {
        // A member that does not poll for this long loses its partitions. The value is the lowest allowed.
        let more = BTreeMap::from([("max.poll.interval.ms".to_owned(), "10000".to_owned())]);
        let connection = Connection { properties: more, ..self.connection.clone() };
        Gateway::new(&connection, &self.settings, &format!("{}-{id}", self.settings.group))
    }

    fn read(&self, topic: &str, partitions: u32, committed_only: bool) -> Vec<Record> {
        let reader = Reader::new(&self.connection, "check", committed_only).unwrap();
        let mut records = Vec::new();
        for partition in 0..partitions {
            let tp = TopicPartition { topic: topic.into(), partition };
            let (low, high) = reader.watermarks(&tp).unwrap();
            reader.assign(&tp, low).unwrap();
            let started = Instant::now();
            while high > low && reader.positions().unwrap().get(&tp).is_none_or(|next| *next < high) {
                assert!(started.elapsed() < TIMEOUT, "{tp:?} is not read to its end");
                if let Polled::Record(_, record) = reader.poll(Duration::from_millis(100)).unwrap() {
                    records.push(record);
                }
            }
        }
        records
    }

    /// Returns the event IDs by stream and sequence number, and the total number of copies.
    fn events(&self, committed_only: bool) -> (BTreeMap<(u32, u64), BTreeSet<ItemId>>, usize) {
        let mut events = BTreeMap::<_, BTreeSet<_>>::new();
        let mut copies = 0;
        for record in self.read("ai.anomalies.v1", 2, committed_only) {
            let bundle = bundle_meta(&record).unwrap();
            for meta in bundle.events.iter().filter(|meta| meta.producer == self.account.kid()) {
                events.entry((meta.stream, meta.seq)).or_default().insert(meta.id);
                copies += 1;
            }
        }
        (events, copies)
    }

    /// Checks that every record has exactly one event or dead letter, and that aborted transactions contain
    /// no other events. Returns the number of aborted events.
    fn check(&self, count: usize) -> usize {
        let (events, copies) = self.events(true);
        assert_eq!((events.len(), copies), (count - count / 10, count - count / 10), "each event once");
        let (all, copies) = self.events(false);
        assert_eq!(all, events, "aborted events must equal the events committed later");
        for stream in 0..PARTITIONS {
            let numbers: Vec<_> = events.keys().filter(|key| key.0 == stream).map(|key| key.1).collect();
            assert!(numbers.iter().copied().eq(1..=numbers.len() as u64), "stream {stream} has no gap");
        }
        let dead_letters =
            self.read(&self.dead_letters, 1, true).into_iter().map(|one| parse_dead_letter(one).unwrap());
        let origins: Vec<_> =
            dead_letters.map(|dead_letter| (dead_letter.partition, dead_letter.record.offset)).collect();
        assert_eq!((origins.len(), origins.iter().collect::<BTreeSet<_>>().len()), (count / 10, count / 10));
        copies - events.len()
    }
}

#[test]
fn failing_gateways_produce_one_event_or_dead_letter_per_record() {
    let fixture = Fixture::new("fails");
    fixture.write(1500);
    let fails = || Err("injected signer failure".to_owned());
    let mut signers =
        [TestSigner::new(&fixture.account, 60, fails), TestSigner::new(&fixture.account, 170, fails)];
    let mut members = [None, None];
    let mut failures = 0;
    let started = Instant::now();
    let mut last_check = Instant::now();
    while last_check.elapsed() < Duration::from_secs(1) || fixture.events(true).0.len() < 1350 {
        if last_check.elapsed() > Duration::from_secs(1) {
            last_check = Instant::now();
        }
        for (index, signer) in signers.iter_mut().enumerate() {
            let member = members[index].take().map_or_else(|| fixture.member(&index.to_string()), Ok);
            members[index] = member.and_then(|member| member.poll(signer)).map_err(|_| failures += 1).ok();
        }
        assert!(started.elapsed() < TIMEOUT, "{failures} failures");
    }
    fixture.check(1500);
}

#[test]
fn gateway_paused_through_rebalance_commits_nothing() {
    let fixture = Fixture::new("sleeps");
    fixture.write(300);
    let others = || {
        let mut signer = TestSigner::new(&fixture.account, 0, || Ok(()));
        let started = Instant::now();
        let mut member = fixture.member("awake").unwrap();
        let mut last_check = Instant::now();
        while last_check.elapsed() < Duration::from_secs(1) || fixture.events(true).0.len() < 270 {
            if last_check.elapsed() > Duration::from_secs(1) {
                last_check = Instant::now();
            }
            member = member.poll(&mut signer).unwrap();
            assert!(started.elapsed() < TIMEOUT, "the second gateway did not get the partitions");
        }
        assert!(signer.chain_queries.is_empty(), "a gateway with checkpoints must not need the chain");
        Ok(())
    };
    let mut paused = TestSigner::new(&fixture.account, 5, others);
    let mut member = fixture.member("paused").unwrap();
    let started = Instant::now();
    let error = loop {
        match member.poll(&mut paused) {
            Ok(again) => member = again,
            Err(error) => break error,
        }
        assert!(started.elapsed() < TIMEOUT, "the paused gateway was able to commit");
    };
    assert!(matches!(error, GatewayError::Kafka(_)), "{error}");
    assert!(fixture.check(300) > 0, "the paused gateway must have sent events that were aborted");
}

#[test]
fn recreated_source_is_read_from_its_start_and_waiting_events_keep_their_numbers() {
    let first_run = Fixture::new("recreated");
    first_run.write(1200);
    let mut signer = TestSigner::new(&first_run.account, 0, || Ok(()));
    first_run.run(&mut None, &mut signer, 1080);

    let mut fixture = Fixture::new("recreated");
    fixture.settings.sources[0].begin = StartAt::Newest;
    let mut member = None;
    let mut expected = 1080;
    // The gateway is down during the first change. During the second, it runs, and the new log outgrows its offsets.
    for records in [30, 300] {
        // The chain has decided only the first of these events when the gateway asks.
        signer.sent = fixture.events(true).0.into_keys().collect();
        signer.chain_queries.clear();
        fixture.recreate_source();
        fixture.write(records);
        expected += records - records / 10;
        fixture.run(&mut member, &mut signer, expected);
        let (events, copies) = fixture.events(true);
        assert_eq!((events.len(), copies), (expected, expected), "each record must have a number of its own");
    }
}

#[test]
fn records_with_many_events_or_none_stay_within_the_numbers_of_a_transaction() {
    let fixture = Fixture::new("many");
    let many = r#"{"ip":"10.0.0.1","confidence":1,"ports":[1,2,3,4,5,6,7,8,9,10,11,12,13,14,15]}"#;
    fixture.write_values(120, |number| if number % 2 == 0 { many } else { r#"{"noise":1}"# }.to_owned());
    let mut committed_at_failure = 0;
    let mut signer = TestSigner::new(&fixture.account, 200, || {
        committed_at_failure = fixture.events(true).1;
        Err("injected signer failure".to_owned())
    });
    fixture.run(&mut None, &mut signer, 900);
    drop(signer);
    assert!(committed_at_failure >= 200 - 128, "{committed_at_failure} events were committed");
    let (events, copies) = fixture.events(true);
    assert_eq!((events.len(), copies), (900, 900));
    assert_eq!(fixture.events(false).0, events);
    assert!(fixture.read(&fixture.dead_letters, 1, true).is_empty());
}

#[test]
fn aborted_source_record_gets_no_event() {
    let fixture = Fixture::new("aborts");
    let producer = transaction::begin(&fixture.connection, "aborts", br#"{"ip":"192.0.2.1","confidence":1}"#);
    producer.abort_transaction(TIMEOUT).unwrap();
    fixture.write(30);
    fixture.run(&mut None, &mut TestSigner::new(&fixture.account, 0, || Ok(())), 27);
    fixture.check(30);
}

#[test]
fn new_source_keeps_its_start_when_the_gateway_restarts_during_the_wait() {
    let mut fixture = Fixture::new("new");
    fixture.settings.sources[0].begin = StartAt::Newest;
    fixture.write(10);
    let mut signer = TestSigner::new(&fixture.account, 0, || Ok(()));
    let mut member = fixture.member("first").unwrap();
    let started = Instant::now();
    while signer.chain_queries.is_empty() {
        member = member.poll(&mut signer).unwrap();
        assert!(started.elapsed() < TIMEOUT, "the gateway got no partition");
    }
    drop(member);
    fixture.write(30);
    fixture.run(&mut None, &mut signer, 27);
    fixture.check(30);
}

#[test]
fn source_without_keys_waits_alone_also_after_a_restart_and_then_continues_without_a_gap() {
    let (mut fixture, secret) = (Fixture::new("plain"), Fixture::new("secret"));
    fixture.settings.sources.push(Source { number: 1, ..secret.settings.sources[0].clone() });
    let record = |_| r#"{"ip":"10.0.0.1","confidence":1}"#.to_owned();
    let mut signer = TestSigner::new(&fixture.account, 0, || Ok(()));
    let mut member = fixture.member("only").unwrap();
    let mut written = 0;
    // The keys vanish under a running gateway and return. They are then missing at a start, and return again.
    for (without_keys, restarts, expected) in [
        (None, false, [30, 30]),
        (Some("secret"), false, [60, 30]),
        (Some("secret"), false, [90, 30]),
        (None, false, [120, 120]),
        (Some("secret"), true, [150, 120]),
        (None, false, [180, 180]),
    ] {
        if restarts {
            drop(member);
            member = fixture.member("only").unwrap();
        }
        (signer.without_keys, signer.refusals) = (without_keys, Cell::new(0));
        [&secret, &fixture].into_iter().for_each(|topic| topic.write_values(30, record));
        written += 30;
        let started = Instant::now();
        loop {
            let round = Instant::now();
            while round.elapsed() < Duration::from_secs(1) {
                member = member.poll(&mut signer).unwrap();
            }
            let (events, copies) = fixture.events(true);
            let counts =
                [0, 1].map(|number| events.keys().filter(|(stream, _)| stream / 64 == number).count());
            assert!(started.elapsed() < TIMEOUT && copies == events.len(), "{counts:?} of {written} records");
            if counts == expected && without_keys.is_some() == (signer.refusals.get() > 0) {
                break;
            }
        }
    }
    let (events, copies) = fixture.events(false);
    assert_eq!(copies, 360);
    assert!(events.keys().all(|(stream, seq)| *seq == 1 || events.contains_key(&(*stream, seq - 1))));
}
