//! The thread of one assigned Kafka partition. It gets its records from the group's member, and
//! asks the member for each commit.

use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use cybermesh_kafka::{Committed, TopicPartition};
use cybermesh_service::Failure;
use tokio::sync::Notify;

use super::letters::LetterTopic;
use super::numbers::Numbering;
use crate::StartAt;
use crate::chain::Conditions;
use crate::cursor::{Cursor, Location, StreamOrigin};
use crate::delivery::{Delivery, Feed};
use crate::tally::Tally;
use crate::window::{Finished, Window, WindowItem};

/// The things that the member and the thread hand to each other.
#[derive(Default)]
pub(super) struct Mail {
    pub(super) records: Vec<WindowItem>,
    /// The size of these records.
    pub(super) bytes: usize,
    /// The commit for which the thread waits.
    pub(super) commit: Option<Committed>,
    /// The member is about to leave, so the thread begins no further batch.
    pub(super) is_leaving: bool,
    /// Events may be in flight.
    pub(super) is_sending: bool,
    /// The commit with which the member leaves, while no event is in flight.
    pub(super) parting: Option<Committed>,
    /// The arrival of the first unfinished record.
    pub(super) oldest_ms: Option<u64>,
}

/// The link between the member and the thread, for one assignment.
#[derive(Default)]
pub(super) struct Mailbox {
    mail: Mutex<Mail>,
    pub(super) arrived: Notify,
    pub(super) committed: Notify,
}

impl Mailbox {
    pub(super) fn lock(&self) -> MutexGuard<'_, Mail> {
        self.mail.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A partition at the time of its assignment.
pub(super) struct Assignment {
    pub(super) tp: TopicPartition,
    pub(super) letters: Arc<LetterTopic>,
    pub(super) stream: u32,
    pub(super) begin: StartAt,
    pub(super) committed: Option<Committed>,
    /// The first offset of the log, and the offset after its last record.
    pub(super) log: RangeInclusive<u64>,
}

/// Delivers the records of a partition without end. The first commit tells the member where to
/// read.
pub(super) async fn follow(
    assignment: Assignment,
    delivery: Delivery,
    mailbox: Arc<Mailbox>,
) -> Result<(), Failure> {
    let Assignment {
        tp,
        letters,
        stream,
        begin,
        committed,
        log,
    } = assignment;
    // The stream is a part of each event, as the mapping is.
    let mapping = format!("{stream}-{}", delivery.mapping.fingerprint());
    let origin = StreamOrigin {
        producer: delivery.chain.producer(),
        mapping,
    };
    let committed = committed.as_ref();
    let mut numbering =
        match committed.and_then(|committed| Numbering::resume(committed, &log, &origin)) {
            Some(numbering) => numbering,
            None => Numbering::begin(
                committed,
                &log,
                &origin,
                begin,
                delivery.chain.highest_seq().await,
            ),
        };

    numbering.checkpoint.had_geo |= delivery.mapping.has_geo();

    let mut window = numbering.window(stream);
    let mut feed = KafkaFeed {
        tp,
        letters,
        numbering,
        mailbox,
    };
    feed.commit().await;
    tracing::info!(
        event = "gateway_resume",
        topic = feed.tp.topic.as_str(),
        partition = feed.tp.partition,
        offset = feed.numbering.offset,
        stream,
        seq = feed.numbering.checkpoint.next_seq
    );
    loop {
        feed.mailbox.arrived.notified().await;
        delivery.drain(&mut feed, &mut window).await?;
        feed.note_not_sending(&window);
        feed.mailbox.lock().oldest_ms = None;
    }
}

struct KafkaFeed {
    tp: TopicPartition,
    letters: Arc<LetterTopic>,
    numbering: Numbering,
    mailbox: Arc<Mailbox>,
}

impl KafkaFeed {
    fn may_send(&self, window: &Window) -> bool {
        let mut mail = self.mailbox.lock();
        if !mail.is_leaving {
            mail.is_sending = true;
            mail.parting = None;
            return true;
        }
        drop(mail);
        if !window.has_batches() {
            self.note_not_sending(window);
        }
        false
    }

    fn note_not_sending(&self, window: &Window) {
        let mut mail = self.mailbox.lock();
        mail.is_sending = false;
        mail.parting = self.numbering.parting(window.has_lost_numbers);
    }

    /// Returns only if the broker has stored the commit. Otherwise the member stops this thread.
    async fn commit(&self) {
        self.mailbox.lock().commit = Some(self.numbering.committed());
        self.mailbox.committed.notified().await;
    }
}

impl Feed for KafkaFeed {
    type Error = Failure;

    async fn read(
        &mut self,
        _: &mut Cursor,
        _: Option<Location>,
    ) -> Result<Vec<WindowItem>, Failure> {
        let mut mail = self.mailbox.lock();
        mail.bytes = 0;
        Ok(std::mem::take(&mut mail.records))
    }

    async fn arrival(&self) {
        self.mailbox.arrived.notified().await;
    }

    async fn skip_numbers(
        &mut self,
        window: &mut Window,
        conditions: &Conditions,
    ) -> Result<bool, Failure> {
        if !self.may_send(window) {
            return Ok(false);
        }

        let Some(checkpoint) = self
            .numbering
            .next_checkpoint(conditions, window.has_lost_numbers)
        else {
            return Ok(true);
        };
        if window.has_batches() {
            return Ok(false);
        }

        self.numbering.checkpoint = checkpoint.clone();
        self.commit().await;
        window.cursor.checkpoint = checkpoint;
        window.has_lost_numbers = false;
        Ok(true)
    }

    /// The last commit has reserved the whole window.
    async fn reserve(&mut self, _: &Cursor) -> Result<(), Failure> {
        Ok(())
    }

    async fn finish(&mut self, cursor: &Cursor, finished: &Finished) -> Result<(), Failure> {
        self.numbering.offset = cursor.after.1;
        self.numbering.checkpoint.next_seq = finished.next_seq;
        // Records without events finish while the partition sends nothing.
        if let Some(parting) = &mut self.mailbox.lock().parting {
            parting.offset = self.numbering.offset;
        }
        self.commit().await;
        Ok(())
    }

    /// The member combines the partitions of a source.
    fn note_oldest(&self, _: &Tally, arrived_ms: u64) {
        self.mailbox.lock().oldest_ms = Some(arrived_ms);
    }

    fn keep_refused<'a>(&self, items: Vec<&'a WindowItem>) -> Vec<&'a WindowItem> {
        self.letters.write(&self.tp, items)
    }

    fn place(&self, item: &WindowItem) -> String {
        format!(
            "{}:{}:{}",
            self.tp.topic, self.tp.partition, item.record.offset
        )
    }
}
