//! Forged records and true gaps, read through the guard.

use std::collections::BTreeMap;
use std::net::TcpListener;
use std::time::{Duration, Instant};

use cybermesh_kafka::{Connection, Group, Guard, Guarded, Polled, REQUEST_TIMEOUT, TopicPartition};
use cybermesh_support::raw_kafka::{
    at_delta, unreadable, with_false_offset, with_header, write, write_batch,
};
use cybermesh_support::{Need, TIMEOUT, Wait, needs};
use rdkafka::ClientConfig;
use rdkafka::admin::AdminOptions;
use rdkafka::producer::{BaseProducer, BaseRecord, Producer as _};

use super::{admin, connection, create};
use crate::common::{join, transaction};

/// A new topic with one partition.
struct Topic(TopicPartition);

impl Topic {
    fn new(name: &str) -> Self {
        create(&[(name.to_owned(), 1)]);
        Self(TopicPartition {
            topic: name.into(),
            partition: 0,
        })
    }

    fn write(&self, record: &[u8]) {
        write(&connection().bootstrap, &self.0.topic, 0, record);
    }

    fn write_honest(&self, values: &str) {
        for value in values.split(' ') {
            self.write(&with_header(value.as_bytes(), b"h"));
        }
    }

    /// Writes a transaction with these values, and commits or aborts it.
    fn transact(&self, producer: &BaseProducer, values: &str, commits: bool) {
        producer.begin_transaction().unwrap();
        for value in values.split(' ') {
            producer
                .send(
                    BaseRecord::<[u8], str>::to(&self.0.topic)
                        .partition(0)
                        .payload(value),
                )
                .unwrap();
        }
        producer.flush(TIMEOUT).unwrap();
        if commits {
            producer.commit_transaction(TIMEOUT)
        } else {
            producer.abort_transaction(TIMEOUT)
        }
        .unwrap();
    }

    /// Returns a producer that has committed the record `first`.
    fn producer(&self) -> BaseProducer {
        let producer = transaction::begin(&connection(), &self.0.topic, b"first");
        producer.commit_transaction(TIMEOUT).unwrap();
        producer
    }

    /// Reads from offset 0 up to the record `last`, and returns each value or skip.
    fn read(&self, group: &Group, committed_only: bool) -> String {
        read_until(&mut guard(group, &[self], committed_only), group, "last")
    }
}

const POLL_WAIT: Duration = Duration::from_millis(100);

/// Returns a guard that reads these topics from offset 0.
fn guard(group: &Group, topics: &[&Topic], committed_only: bool) -> Guard {
    let mut guard = Guard::new(&connection(), "guard", committed_only);
    guard
        .read_from(
            group,
            &topics
                .iter()
                .map(|topic| (topic.0.clone(), 0))
                .collect::<BTreeMap<_, _>>(),
        )
        .unwrap();
    guard
}

/// Returns each value or skip up to one that begins with `last`.
fn read_until(guard: &mut Guard, group: &Group, last: &str) -> String {
    let mut seen = Vec::<String>::new();
    let wait = Wait::begin();
    while seen.last().is_none_or(|value| !value.starts_with(last)) {
        match guard.poll(group, POLL_WAIT).unwrap() {
            Guarded::Polled(Polled::Record(_, record)) => {
                seen.push(String::from_utf8(record.value.unwrap()).unwrap());
            }
            Guarded::Skipped(_, record, _) => seen.push(format!("skip@{}", record.offset)),
            Guarded::Polled(Polled::Empty) => {
                wait.pause(format_args!("the last record is missing after {seen:?}"));
            }
            other => panic!("{other:?} after {seen:?}"),
        }
    }
    seen.join(" ")
}

#[test]
fn false_offsets_and_an_unreadable_record_hide_no_honest_record() {
    needs(&[Need::Broker]);
    let topic = Topic::new("forged");
    let group = join(&connection(), "forged", false);
    topic.write_honest("a");
    topic.write(&with_false_offset(5));
    topic.write_honest("b c d e f g");
    topic.write(&unreadable());
    topic.write_honest("h");
    topic.write(&with_false_offset(1_000_000_000));
    topic.write(&with_false_offset(1));
    topic.write_honest("i last");
    assert_eq!(
        topic.read(&group, false),
        "a skip@1 b c d e f g skip@8 h skip@10 skip@11 i last"
    );
}

#[test]
fn markers_and_aborted_transactions_are_no_forgeries_and_hide_none() {
    needs(&[Need::Broker]);
    for (name, committed_only, expected) in [
        ("uncommitted", false, "first x y z a skip@8 b c d last"),
        ("committed", true, "first a skip@8 b c d last"),
    ] {
        let topic = Topic::new(name);
        let group = join(&connection(), name, committed_only);
        let producer = topic.producer();
        topic.transact(&producer, "x y z", false);
        topic.transact(&producer, "a", true);
        // The broker writes a marker after it has confirmed the commit.
        cybermesh_support::until("the marker is written", || {
            group.watermarks(&topic.0).unwrap().1 == 8
        });
        topic.write(&with_false_offset(2));
        topic.write_honest("b c d last");
        assert_eq!(topic.read(&group, committed_only), expected);
    }
}

/// Each transaction leaves a gap, and each gap costs a second read.
#[test]
fn guard_reads_small_transactions_at_least_half_as_fast_as_a_producer_commits_them() {
    needs(&[Need::Broker]);
    let topic = Topic::new("small-transactions");
    let group = join(&connection(), "small-transactions", false);
    let producer = topic.producer();

    let began = Instant::now();
    for _ in 0..300 {
        topic.transact(&producer, "one", true);
    }
    topic.transact(&producer, "last", true);
    let written = began.elapsed();

    assert_eq!(topic.read(&group, false).split(' ').count(), 302);
    let read = began.elapsed() - written;
    println!("written in {written:?}, read in {read:?}");
    assert!(
        read < 2 * written,
        "written in {written:?}, read in {read:?}"
    );
}

#[test]
fn shifted_batch_never_leads_beyond_the_end() {
    needs(&[Need::Broker]);
    let topic = Topic::new("shifted");
    let group = join(&connection(), "shifted", false);
    topic.write_honest("a");
    write_batch(
        &connection().bootstrap,
        "shifted",
        0,
        &[at_delta(2, b"x"), at_delta(3, b"y"), at_delta(4, b"z")],
    );

    let mut guard = guard(&group, &[&topic], false);
    assert_eq!(read_until(&mut guard, &group, "skip"), "a x skip@3");
    assert_eq!(guard.positions()[&topic.0], 4);
    topic.write_honest("last");
    assert_eq!(read_until(&mut guard, &group, "last"), "last");
}

#[test]
fn topic_that_is_recreated_after_a_transaction_is_no_forgery() {
    needs(&[Need::Broker]);
    let topic = Topic::new("made-anew");
    let group = join(&connection(), "made-anew", false);
    drop(topic.producer());
    cybermesh_support::until("the marker is written", || {
        group.watermarks(&topic.0).unwrap().1 == 2
    });
    topic.write_honest("a b c d e f last");
    let mut guard = guard(&group, &[&topic], false);
    read_until(&mut guard, &group, "last");

    futures::executor::block_on(admin().delete_topics(&["made-anew"], &AdminOptions::new()))
        .unwrap();
    cybermesh_support::until("the topic is gone", || group.watermarks(&topic.0).is_err());
    Topic::new("made-anew").write_honest("x y z");
    // A member that has missed the deletion sees only that its offset is beyond the end.
    drop(group);
    let group = join(&connection(), "made-anew", false);
    guard.read_from(&group, &guard.positions()).unwrap();
    cybermesh_support::until(
        "the guard reports a position outside the log",
        || match guard.poll(&group, POLL_WAIT).unwrap() {
            Guarded::Polled(polled) => polled == Polled::OutOfRange,
            skipped => panic!("{skipped:?}"),
        },
    );
}

#[test]
fn open_transaction_makes_the_reader_lag_and_is_never_skipped() {
    needs(&[Need::Broker]);
    let topic = Topic::new("left-open");
    let group = join(&connection(), "left-open", true);
    let producer = transaction::begin(&connection(), "left-open", b"first");
    topic.write_honest("last");

    let mut guard = guard(&group, &[&topic], true);
    cybermesh_support::until("the reader has lagged for several looks", || {
        assert!(matches!(
            guard.poll(&group, POLL_WAIT).unwrap(),
            Guarded::Polled(Polled::Empty)
        ));
        guard
            .behind_since_ms(&topic.0)
            .is_some_and(|since_ms| cybermesh_service::time::now_ms() > since_ms + 7000)
    });
    producer.commit_transaction(TIMEOUT).unwrap();
    assert_eq!(read_until(&mut guard, &group, "last"), "first last");
}

#[test]
fn row_of_unreadable_records_does_not_starve_another_partition() {
    needs(&[Need::Broker]);
    create(&[("starved".to_owned(), 2)]);
    let [forged, honest] = [0, 1].map(|partition| {
        Topic(TopicPartition {
            topic: "starved".into(),
            partition,
        })
    });
    let group = join(&connection(), "starved", false);
    write_batch(
        &connection().bootstrap,
        "starved",
        0,
        &vec![unreadable(); 5000],
    );

    let mut guard = guard(&group, &[&forged, &honest], false);
    assert_eq!(read_until(&mut guard, &group, "skip"), "skip@0");
    write(
        &connection().bootstrap,
        "starved",
        1,
        &with_header(b"last", b"h"),
    );
    let seen = read_until(&mut guard, &group, "last");
    assert!(seen.split(' ').count() < 100, "{seen}");
}

/// Fills 16 partitions with 600 records of 10 KB, in batches of this size. Returns the records that
/// each has delivered after a third of them, and checks that all arrive once and in order.
fn progress_a_third_into_a_backlog(name: &str, batch_bytes: usize) -> Vec<u64> {
    create(&[(name.to_owned(), 16)]);
    let producer: BaseProducer = ClientConfig::new()
        .set("bootstrap.servers", connection().bootstrap)
        .set("batch.size", batch_bytes.to_string())
        .set("linger.ms", "1000")
        .create()
        .unwrap();
    let mut topics = Vec::new();
    for partition in 0..16 {
        for _ in 0..600 {
            let record = BaseRecord::<[u8], [u8]>::to(name).payload(&[7; 10_000]);
            producer.send(record.partition(partition)).unwrap();
        }
        producer.flush(TIMEOUT).unwrap();
        topics.push(Topic(TopicPartition {
            topic: name.into(),
            partition: partition.cast_unsigned(),
        }));
    }

    let group = join(&connection(), name, false);
    let mut guard = guard(&group, &Vec::from_iter(&topics), false);
    let mut read = vec![0; 16];
    let mut after_a_third = Vec::new();
    let wait = Wait::begin();
    while read != [600; 16] {
        match guard.poll(&group, POLL_WAIT).unwrap() {
            Guarded::Polled(Polled::Record(tp, record)) => {
                assert_eq!(record.offset, read[tp.partition as usize]);
                read[tp.partition as usize] += 1;
            }
            Guarded::Polled(Polled::Empty) => wait.pause(format_args!("only {read:?} have come")),
            other => panic!("{other:?}"),
        }
        if read.iter().sum::<u64>() == 16 * 200 {
            after_a_third.clone_from(&read);
        }
    }
    after_a_third
}

#[test]
fn every_partition_gets_its_share_of_a_backlog_in_small_and_in_large_batches() {
    needs(&[Need::Broker]);
    for (name, batch_bytes) in [("small-batches", 64_000), ("large-batches", 900_000)] {
        let read = progress_a_third_into_a_backlog(name, batch_bytes);
        assert!(read.iter().all(|count| *count >= 100), "{name}: {read:?}");
    }
}

#[test]
fn second_read_without_an_answer_skips_nothing() {
    needs(&[Need::Broker]);
    let topic = Topic::new("timeout");
    let group = join(&connection(), "timeout", false);
    topic.write(&with_false_offset(5));
    topic.write_honest("last");

    // Only the guard's own clients ask this listener, which never answers.
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let silent = Connection {
        bootstrap: listener.local_addr().unwrap().to_string(),
        ..connection()
    };
    let mut guard = Guard::new(&silent, "guard", false);
    guard
        .read_from(&group, &[(topic.0.clone(), 0)].into())
        .unwrap();
    cybermesh_support::until("a second read has waited in vain", || {
        let began = Instant::now();
        assert!(matches!(
            guard.poll(&group, POLL_WAIT).unwrap(),
            Guarded::Polled(Polled::Empty)
        ));
        began.elapsed() >= REQUEST_TIMEOUT
    });
    assert_eq!(guard.positions()[&topic.0], 0);

    assert_eq!(topic.read(&group, false), "skip@0 last");
}

#[test]
fn row_of_offsets_beyond_the_end_is_skipped() {
    needs(&[Need::Broker]);
    let topic = Topic::new("beyond");
    let group = join(&connection(), "beyond", false);
    for _ in 0..4 {
        topic.write(&with_false_offset(1_000_000));
    }
    topic.write_honest("last");
    assert_eq!(
        topic.read(&group, false),
        "skip@0 skip@1 skip@2 skip@3 last"
    );
}
