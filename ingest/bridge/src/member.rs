//! The bridge's place in one consumer group.
//!
//! A thread owns the Kafka client. The thread reports rebalances and records, and follows the
//! [`Progress`] of the current assignment. An earlier assignment can commit nothing. When the
//! [`Member`] is dropped, the thread commits once more and leaves the group.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use cybermesh_kafka::source::Record;
use cybermesh_kafka::{
    Committed, Group, Guard, Guarded, KafkaError, Polled, Rebalance, TopicPartition,
};
use cybermesh_proto::Refusal;
use cybermesh_service::Failure;
use tokio::sync::{mpsc, watch};

use crate::context::{Bridge, Interruption};
use crate::metrics::{Direction, Metrics};

/// The thread commits once a second, which bounds the repeats after a takeover.
const COMMIT_INTERVAL: Duration = Duration::from_secs(1);
/// A poll waits up to 250 ms for a record, but only 10 ms while a partition waits to be resumed.
const POLL_WAIT: Duration = Duration::from_millis(250);
const PAUSED_POLL_WAIT: Duration = Duration::from_millis(10);
/// At most 8 events wait for the bridge, because the headers of one record can take 32 MiB.
const EVENTS_MAX: usize = 8;

/// The work that the bridge has done in its partitions.
#[derive(Default)]
pub(crate) struct Progress {
    /// The place of each partition.
    pub(crate) places: BTreeMap<TopicPartition, Committed>,
    /// The partitions of which the bridge takes no more records for now.
    pub(crate) paused: BTreeSet<TopicPartition>,
}

pub(crate) enum MemberEvent {
    /// The partitions in this progress replace all earlier ones. With `None`, the member waits for
    /// the group.
    Assigned(Option<watch::Sender<Progress>>),
    Record(TopicPartition, Record),
    /// A record is forged or unreadable, and needs a dead letter.
    Skipped(TopicPartition, Record, Refusal),
    /// The partitions have no further record below these offsets. The markers of transactions take
    /// offsets too.
    Reached(BTreeMap<TopicPartition, u64>),
}

pub(crate) struct Member {
    events: mpsc::Receiver<Result<MemberEvent, Interruption>>,
    direction: Direction,
    metrics: Arc<Metrics>,
}

impl Member {
    /// Joins a group. Only the inbound member reads its partitions.
    pub(crate) fn join(
        bridge: &Bridge<'_>,
        direction: Direction,
        topics: &[&str],
    ) -> Result<Self, Interruption> {
        // Any writer could stop a reader of committed records with an open transaction.
        let group = Group::join(
            &bridge.settings.connection,
            &bridge.group(direction),
            topics,
            false,
        )?;
        let guard = Guard::new(&bridge.settings.connection, &bridge.group(direction), false);
        let (events, receiver) = mpsc::channel(EVENTS_MAX);
        let metrics = Arc::clone(bridge.metrics);
        let mut driver = Driver {
            group,
            guard,
            direction,
            metrics,
            events,
            held: None,
            unopened: None,
        };

        let is_member = bridge.members.clone();
        tokio::task::spawn_blocking(move || {
            if let Err(interruption) = driver.run() {
                drop(driver.events.blocking_send(Err(interruption)));
            }
            drop((driver, is_member));
        });
        Ok(Self {
            events: receiver,
            direction,
            metrics: Arc::clone(bridge.metrics),
        })
    }

    /// Waits for the next event. The caller may cancel the wait.
    pub(crate) async fn next(&mut self) -> Result<MemberEvent, Interruption> {
        let panicked = || {
            Failure::unhealthy(
                "the thread of the Kafka client has ended",
                "report this as a bug",
            )
        };
        let event = self.events.recv().await.ok_or_else(panicked)??;
        if let MemberEvent::Assigned(progress) = &event {
            self.metrics.set_joined(self.direction, progress.is_some());
        }
        Ok(event)
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        self.metrics.set_joined(self.direction, false);
        // The count outlasts a rebalance, or a stranger who rejoins often could keep `SourceUnread`
        // from firing.
        if self.direction == Direction::In {
            self.metrics.values.source_partitions.set(0);
        }
    }
}

/// One assignment, as the Kafka client knows it.
struct Held {
    wanted: watch::Receiver<Progress>,
    paused: BTreeSet<TopicPartition>,
}

struct Driver {
    group: Group,
    guard: Guard,
    direction: Direction,
    metrics: Arc<Metrics>,
    events: mpsc::Sender<Result<MemberEvent, Interruption>>,
    held: Option<Held>,
    /// The assigned partitions, while the broker refuses to read or to store their offsets.
    unopened: Option<Vec<TopicPartition>>,
}

impl Driver {
    fn run(&mut self) -> Result<(), Interruption> {
        let mut committed_at = Instant::now();
        while !self.events.is_closed() {
            let is_paused = self.follow_pauses()?;
            let guarded = self.guard.poll(
                &self.group,
                if is_paused {
                    PAUSED_POLL_WAIT
                } else {
                    POLL_WAIT
                },
            )?;
            let rebalance = self.group.take_rebalance();
            if rebalance.is_some() {
                self.guard.clear();
            }
            match (rebalance, guarded) {
                (_, Guarded::Polled(Polled::TopicDeleted)) => return Err(self.deleted()),
                (Some(Rebalance::Assigned(partitions)), _) => self.on_assigned(partitions),
                (Some(Rebalance::Revoked), _) => {
                    self.held = None;
                    self.unopened = None;
                    self.tell(MemberEvent::Assigned(None));
                }
                (None, Guarded::Skipped(tp, record, refusal)) => {
                    self.tell(MemberEvent::Skipped(tp, record, refusal));
                }
                (None, Guarded::Polled(Polled::Record(tp, record))) => {
                    self.tell(MemberEvent::Record(tp, record));
                }
                (None, Guarded::Polled(Polled::OutOfRange)) => self.on_out_of_range()?,
                (None, Guarded::Polled(Polled::Empty)) => {}
            }

            if committed_at.elapsed() >= COMMIT_INTERVAL {
                if let Some(partitions) = self.unopened.take() {
                    self.on_assigned(partitions);
                }
                self.tell(MemberEvent::Reached(self.guard.positions()));
                let committed = self.commit();
                if self.direction == Direction::In && self.held.is_some() {
                    let result = committed.as_ref().map_err(ToString::to_string);
                    self.metrics.note_contact(result.copied());
                }
                match committed {
                    // A rebalance or a new coordinator refuses commits for a moment.
                    Err(Interruption::Kafka(error)) => {
                        tracing::warn!(event = "bridge_commit", %error)
                    }
                    result => result?,
                }
                committed_at = Instant::now();
            }
        }
        self.commit()
    }

    fn on_assigned(&mut self, partitions: Vec<TopicPartition>) {
        tracing::info!(
            event = "bridge_assigned",
            direction = self.direction.name(),
            partitions = partitions.len()
        );
        self.held = None;
        self.unopened = None;
        if let Err(error) = self.open(&partitions) {
            tracing::warn!(event = "bridge_commit", %error);
            self.unopened = Some(partitions);
        }
    }

    /// Stores the missing offsets before the first read, because only their loss reveals a
    /// recreated topic.
    fn open(&mut self, partitions: &[TopicPartition]) -> Result<(), KafkaError> {
        let mut places = self.group.committed(partitions)?;
        let mut new = BTreeMap::new();

        for tp in partitions.iter().filter(|tp| !places.contains_key(tp)) {
            let (low, high) = self.group.served_watermarks(tp).unwrap_or_default();
            if high > 0 {
                let cause = if self.direction == Direction::In {
                    "no_offset"
                } else {
                    "no_position"
                };
                let note =
                    format!("the group has no offset in {tp}, and begins with the oldest data");
                self.metrics.reset(cause, &note);
            }
            new.insert(
                tp.clone(),
                Committed {
                    offset: low,
                    ..Committed::default()
                },
            );
        }

        self.group.commit(&new)?;
        places.append(&mut new);
        self.begin(places)
    }

    /// Moves each offset that lies outside its log to the oldest record. The client does not name
    /// the partition.
    fn on_out_of_range(&mut self) -> Result<(), KafkaError> {
        let Some(held) = self.held.take() else {
            return Ok(());
        };
        let mut places = held.wanted.borrow().places.clone();

        for (tp, Committed { offset, .. }) in &mut places {
            // A partition without a leader must not stop the others.
            let Some((low, high)) = self.group.served_watermarks(tp) else {
                continue;
            };
            if !(low..=high).contains(offset) {
                let cause = if *offset < low {
                    "expired"
                } else {
                    "recreated"
                };
                let note =
                    format!("{tp} no longer has offset {offset}; the group continues at {low}");
                self.metrics.reset(cause, &note);
                *offset = low;
            }
        }
        self.begin(places)
    }

    fn begin(&mut self, places: BTreeMap<TopicPartition, Committed>) -> Result<(), KafkaError> {
        if self.direction == Direction::In {
            let offsets = places
                .iter()
                .map(|(tp, place)| (tp.clone(), place.offset))
                .collect();
            self.guard.read_from(&self.group, &offsets)?;
        }

        let (progress, wanted) = watch::channel(Progress {
            places,
            ..Progress::default()
        });
        self.held = Some(Held {
            wanted,
            paused: BTreeSet::new(),
        });
        self.tell(MemberEvent::Assigned(Some(progress)));
        Ok(())
    }

    /// Pauses and resumes partitions, and returns whether any is paused.
    fn follow_pauses(&mut self) -> Result<bool, KafkaError> {
        let Some(held) = &mut self.held else {
            return Ok(false);
        };
        let paused = held.wanted.borrow().paused.clone();
        for tp in paused.symmetric_difference(&held.paused) {
            self.guard.pause(&self.group, tp, paused.contains(tp))?;
        }
        held.paused = paused;
        Ok(!held.paused.is_empty())
    }

    /// Kafka deletes the offsets of a deleted topic. Writing them again would skip records of a
    /// recreated topic.
    fn commit(&self) -> Result<(), Interruption> {
        let Some(held) = &self.held else {
            return Ok(());
        };
        let places = held.wanted.borrow().places.clone();

        let stored = self.group.committed(places.keys())?;
        if stored.len() < places.len() {
            return Err(self.deleted());
        }
        if places != stored {
            self.group.commit(&places)?;
        }
        Ok(())
    }

    fn deleted(&self) -> Interruption {
        self.metrics
            .reset("recreated", &Interruption::Deleted.to_string());
        Interruption::Deleted
    }

    fn tell(&self, event: MemberEvent) {
        // The loop ends when the member is gone.
        drop(self.events.blocking_send(Ok(event)));
    }
}
