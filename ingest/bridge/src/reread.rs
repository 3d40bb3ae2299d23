//! Reads the records of a throttled key again, with a Kafka client of its own.

use std::sync::Arc;
use std::time::{Duration, Instant};

use cybermesh_kafka::source::Record;
use cybermesh_kafka::{Connection, Group, Guard, Guarded, KafkaError, Polled};
use cybermesh_proto::ChainId;
use cybermesh_proto::event::Bundle;

use crate::content::Content;
use crate::throttled::{KeyTag, Round};

/// A round holds about 4 MiB of records, which is several seconds of the default quota.
const BYTES_MAX: usize = 4 * 1024 * 1024;
/// A search for a key's records among those of others ends after 2 s, so that each key gets its
/// turn. A partition that delivers nothing gets 20 s, in which the guard can skip a forged record.
const SEARCH_TIME: Duration = Duration::from_secs(2);
const SILENCE_MAX: Duration = Duration::from_secs(20);
const POLL_WAIT: Duration = Duration::from_millis(100);

/// The result of reading for a round.
#[derive(Default)]
pub(crate) struct Found {
    pub(crate) records: Vec<(Record, Arc<Bundle>)>,
    /// The key has no other record from the round's start up to this offset.
    pub(crate) reached: u64,
    /// Whether Kafka no longer has the round's first offset.
    pub(crate) has_lost_records: bool,
}

/// The second reader of a bridge. It connects when it is first used, and again after an error.
pub(crate) struct Rereader {
    connection: Connection,
    group: String,
    chain: ChainId,
    client: Option<(Group, Guard)>,
}

impl Drop for Rereader {
    /// Closing a client can wait for a broker, which must not stop the bridge's only thread.
    fn drop(&mut self) {
        if let Some(client) = self.client.take()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            runtime.spawn_blocking(move || drop(client));
        }
    }
}

impl Rereader {
    pub(crate) const fn new(connection: Connection, group: String, chain: ChainId) -> Self {
        Self {
            connection,
            group,
            chain,
            client: None,
        }
    }

    /// Reads the records of a round. The call blocks.
    pub(crate) fn read(&mut self, round: &Round) -> Result<Found, KafkaError> {
        let (reader, mut guard) = match self.client.take() {
            Some(client) => client,
            None => (
                Group::outside(&self.connection, &self.group, false)?,
                Guard::new(&self.connection, &self.group, false),
            ),
        };
        let found = self.search(&reader, &mut guard, round)?;

        // The partition stays assigned, so that the guard can tell the client's old position from
        // that of the next round.
        guard.pause(&reader, &round.tp, true)?;
        self.client = Some((reader, guard));
        Ok(found)
    }

    fn search(
        &self,
        reader: &Group,
        guard: &mut Guard,
        round: &Round,
    ) -> Result<Found, KafkaError> {
        let tp = &round.tp;
        let (low, high) = reader.watermarks(tp)?;
        if !(low..=high).contains(&round.from) {
            // In a recreated topic, the partition's own reader begins at the oldest record.
            return Ok(Found {
                reached: if round.from < low {
                    low.min(round.below)
                } else {
                    round.below
                },
                has_lost_records: true,
                ..Found::default()
            });
        }

        guard.read_from(reader, &[(tp.clone(), round.from)].into())?;
        let below = round.below.min(high);
        let began = Instant::now();
        let (mut records, mut reached, mut bytes) = (Vec::new(), round.from, 0_usize);
        while reached < below && records.len() < round.records && bytes < BYTES_MAX {
            if began.elapsed() > SILENCE_MAX && reached == round.from {
                return Err(KafkaError::Stalled(tp.clone(), reached));
            } else if began.elapsed() > SEARCH_TIME && reached > round.from {
                break;
            }

            // The partition's own reader has written the dead letters of unreadable records.
            if let Guarded::Polled(Polled::Record(_, record)) = guard.poll(reader, POLL_WAIT)?
                && record.offset < below
                && let Ok(Content::Bundle(bundle)) = Content::of(&tp.topic, &record, self.chain)
                && KeyTag::of(bundle.seal().producer()) == round.key
            {
                bytes = bytes.saturating_add(record.memory_size());
                records.push((record, bundle));
            }
            reached = guard.positions().remove(tp).unwrap_or(reached);
        }

        Ok(Found {
            records,
            reached: if reached < below {
                reached
            } else {
                round.below
            },
            has_lost_records: false,
        })
    }
}
