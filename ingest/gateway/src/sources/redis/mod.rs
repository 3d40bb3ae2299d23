//! Turns the entries of a Redis stream into events, each exactly once.
//!
//! A Redis key holds the cursor. Each write compares the key with the value that the source knows.
//! A process that is killed, or that loses a race against another process, leaves a key from which
//! every process makes the same events.
//!
//! In a consumer group, each consumer has a key of its own and reads its pending entries. The
//! transaction that moves the key also acknowledges them. A gateway takes over from a dead consumer
//! with the same signing key by acting as that consumer, which is the same race.

mod entry;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use cybermesh_client::Backoff;
use cybermesh_producer::{BATCH_EVENTS_MAX, KeySigner};
use cybermesh_service::Failure;
use cybermesh_service::credentials::Access;
use cybermesh_service::time::now_ms;
use redis::aio::MultiplexedConnection as Connection;
use redis::{Cmd, ParsingError, RedisError, Value};

use self::entry::{Entry, next_count, parse_entries, parse_id};
use crate::StartAt;
use crate::chain::Nodes;
use crate::cursor::{Cursor, Location, StreamOrigin};
use crate::delivery::{Delivery, Feed};
use crate::encryption::Encryptor;
use crate::mapping::Mapping;
use crate::window::{Finished, Window, WindowItem};

/// A busy consumer takes new entries for 5 s, and then looks for dead consumers.
const TURN: Duration = Duration::from_secs(5);
/// While events linger or are in flight, the source reads every 4 ms, so that a critical event
/// waits no longer than that.
const LINGER_POLL: Duration = Duration::from_millis(4);
/// The source waits 5 s for a new entry, and then reads its key again.
const BLOCK_MS: u32 = 5000;
/// Redis has 30 s for each reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(30);
/// A consumer counts as dead when its entry has been pending for 30 s, the time of two attempts at
/// a batch.
const DEAD_AFTER_MS: u32 = 30_000;

/// The result of work on one connection.
type Session<T> = Result<T, SessionError>;

/// The reason why a step ends early.
enum SessionError {
    /// Another process has written the key. The source reads it again.
    Overtaken,
    /// Redis is away, or refuses a command. The source connects again.
    Redis(String),
    /// A new connection would not help.
    Fatal(Failure),
}

impl From<RedisError> for SessionError {
    fn from(error: RedisError) -> Self {
        Self::Redis(error.to_string())
    }
}

impl From<ParsingError> for SessionError {
    fn from(_: ParsingError) -> Self {
        Self::Redis("Redis sent a malformed stream entry".to_owned())
    }
}

impl From<Failure> for SessionError {
    fn from(failure: Failure) -> Self {
        Self::Fatal(failure)
    }
}

/// The way in which a source reads its stream.
#[derive(Clone)]
pub(crate) struct Reading {
    /// The gateway's `group`, which is part of the key's name.
    pub(crate) group: String,
    pub(crate) consumer_group: Option<String>,
    pub(crate) begin: StartAt,
}

/// The reader of one Redis stream.
pub(crate) struct RedisSource {
    encryptor: Encryptor,
    reading: Reading,
    /// The name of the Redis stream.
    stream: String,
    /// The stream number of the events.
    event_stream: u32,
    /// The name in a consumer group: the start of the signing key's ID, and the stream number of
    /// the events.
    consumer: String,
    key: String,
    origin: StreamOrigin,
    /// Whether the key has named this process's signing key and mapping.
    has_resumed: bool,
    /// The number of entries that the next read asks for.
    count: usize,
}

fn consumer_prefix(signer: &KeySigner) -> String {
    format!("cybermesh-{:.16}-", signer.kid().to_string())
}

impl RedisSource {
    pub(crate) fn new(
        mapping: &Mapping,
        encryptor: Encryptor,
        reading: Reading,
        event_stream: u32,
    ) -> Self {
        let stream = encryptor.source.clone();
        let consumer = format!("{}{event_stream}", consumer_prefix(&encryptor.signer));
        let key = match &reading.consumer_group {
            Some(group) => format!(
                "cybermesh:gateway:{}:{stream}:{group}:{consumer}",
                reading.group
            ),
            None => format!("cybermesh:gateway:{}:{stream}", reading.group),
        };
        // Another `number` gives other events, as another mapping does.
        let mapping = format!("{}/{event_stream}", mapping.fingerprint());
        let origin = StreamOrigin {
            producer: encryptor.signer.kid(),
            mapping,
        };
        Self {
            encryptor,
            reading,
            stream,
            event_stream,
            consumer,
            key,
            origin,
            has_resumed: false,
            count: 1,
        }
    }

    /// Runs until a fatal error. The caller may drop the future at any moment.
    pub(crate) async fn run(
        mut self,
        delivery: Delivery,
        url: String,
        access: Access,
    ) -> Result<(), Failure> {
        let mut backoff = Backoff::default();
        loop {
            let error = match cybermesh_stores::redis::connect(&url, &access).await {
                Ok(mut connection) => {
                    connection.set_response_timeout(REPLY_TIMEOUT);
                    // The previous connection may have failed on too large a reply.
                    self.count = 1;
                    loop {
                        match self.step(&mut connection, &delivery).await {
                            Ok(()) | Err(SessionError::Overtaken) => {}
                            Err(SessionError::Redis(error)) => break error,
                            Err(SessionError::Fatal(failure)) => return Err(failure),
                        }
                    }
                }
                Err(error) => error.to_string(),
            };
            tracing::warn!(event = "gateway_retry", source = self.stream.as_str(), %error);
            delivery.mapping.tally().note_error(error);
            backoff.wait().await;
        }
    }

    /// Delivers the entries that wait, and then waits for a new one.
    async fn step(&mut self, connection: &mut Connection, delivery: &Delivery) -> Session<()> {
        let began = Instant::now();
        let Some(after) = self.drain(connection, delivery, TURN).await? else {
            return Ok(());
        };

        let mut wait;
        if let Some(group) = &self.reading.consumer_group {
            if self.take_over(connection, delivery, group).await? {
                return Ok(());
            }
            wait = self.read_group(group);
            wait.arg("BLOCK")
                .arg(BLOCK_MS)
                .arg("STREAMS")
                .arg(&self.stream)
                .arg(">");
        } else {
            self.check_position(connection, after).await?;
            wait = redis::cmd("XREAD");
            wait.arg("COUNT")
                .arg(1)
                .arg("BLOCK")
                .arg(BLOCK_MS)
                .arg("STREAMS")
                .arg(&self.stream);
            wait.arg(after.to_string());
        }

        // A consumer's turn may have ended with entries left.
        if began.elapsed() < TURN {
            delivery
                .mapping
                .tally()
                .finish_until(now_ms().saturating_add(BLOCK_MS.into()));
        }
        Ok(wait.exec_async(connection).await?)
    }

    /// Delivers entries until none waits, and returns the position. A consumer takes new entries
    /// for the time `turn`. Returns `None` if the key had to be written first.
    async fn drain(
        &mut self,
        connection: &mut Connection,
        delivery: &Delivery,
        turn: Duration,
    ) -> Session<Option<Location>> {
        let Some(stored) = self.read_cursor(connection).await? else {
            return Ok(None);
        };
        let mut window = Window::new(stored.clone(), self.event_stream);
        let mut feed = RedisFeed {
            source: self,
            connection,
            stored,
            began: Instant::now(),
            turn,
        };
        delivery.drain(&mut feed, &mut window).await?;
        Ok(Some(window.cursor.after))
    }

    /// Returns the entries after the position. In a group, these are the pending entries of this
    /// consumer.
    async fn read_entries(
        &self,
        connection: &mut Connection,
        after: Location,
    ) -> Session<Vec<Entry>> {
        let Some(group) = &self.reading.consumer_group else {
            let mut range = redis::cmd("XRANGE");
            range
                .arg(&self.stream)
                .arg(format!("({after}"))
                .arg("+")
                .arg("COUNT")
                .arg(self.count);
            return Ok(parse_entries(range.query_async(connection).await?)?);
        };

        let mut pending = self.read_group(group);
        pending
            .arg("STREAMS")
            .arg(&self.stream)
            .arg(after.to_string());
        let streams: Vec<Value> = match pending.query_async(connection).await {
            Err(error) if error.code() == Some("NOGROUP") => {
                let start = if self.reading.begin == StartAt::Newest {
                    "$"
                } else {
                    "0"
                };
                let mut create = redis::cmd("XGROUP");
                create
                    .arg("CREATE")
                    .arg(&self.stream)
                    .arg(group)
                    .arg(start)
                    .arg("MKSTREAM");
                create.exec_async(connection).await?;
                return Ok(Vec::new());
            }
            reply => reply?,
        };

        let (_, entries): (Value, _) =
            redis::from_redis_value(streams.into_iter().next().unwrap_or(Value::Nil))?;
        Ok(parse_entries(entries)?)
    }

    fn read_group(&self, group: &str) -> Cmd {
        let mut read = redis::cmd("XREADGROUP");
        read.arg("GROUP")
            .arg(group)
            .arg(&self.consumer)
            .arg("COUNT")
            .arg(self.count);
        read
    }

    /// Finishes or claims the entries of one dead consumer. Returns `false` if the group has none.
    async fn take_over(
        &self,
        connection: &mut Connection,
        delivery: &Delivery,
        group: &str,
    ) -> Session<bool> {
        let mut pending = redis::cmd("XPENDING");
        pending
            .arg(&self.stream)
            .arg(group)
            .arg("IDLE")
            .arg(DEAD_AFTER_MS);
        pending.arg("-").arg("+").arg(BATCH_EVENTS_MAX);
        let pending: Vec<(String, Vec<u8>, u64, u64)> = pending.query_async(connection).await?;
        let Some((_, owner, ..)) = pending.first() else {
            return Ok(false);
        };

        let consumer = String::from_utf8_lossy(owner).into_owned();
        tracing::warn!(
            event = "gateway_takeover",
            source = self.stream.as_str(),
            consumer
        );
        if let Some(Ok(event_stream)) = consumer
            .strip_prefix(&consumer_prefix(&self.encryptor.signer))
            .map(str::parse)
        {
            // The consumer may have sent events already, which only its own numbers reproduce.
            let mut dead = Self::new(
                &delivery.mapping,
                self.encryptor.clone(),
                self.reading.clone(),
                event_stream,
            );
            let chain = Nodes::of_stream(self.encryptor.clone(), event_stream);
            let delivery = delivery.for_stream(chain);
            while dead
                .drain(connection, &delivery, Duration::ZERO)
                .await?
                .is_none()
            {}
        } else {
            let ids: Vec<_> = pending
                .iter()
                .filter(|entry| entry.1 == *owner)
                .map(|(id, ..)| id)
                .collect();
            let mut claim = redis::cmd("XCLAIM");
            claim
                .arg(&self.stream)
                .arg(group)
                .arg(&self.consumer)
                .arg(DEAD_AFTER_MS)
                .arg(ids)
                .arg("JUSTID");
            claim.exec_async(connection).await?;
        }
        Ok(true)
    }

    /// Fails if the stream was replaced by one with lower IDs, whose entries no read would return.
    async fn check_position(&self, connection: &mut Connection, after: Location) -> Session<()> {
        match last_id(connection, &self.stream).await? {
            Some(last) if last < after => Err(SessionError::Redis(format!(
                "the stream ends at {last}, before the gateway's position {after}; to read the stream from its \
                 start, set begin = \"oldest\" and delete the Redis key {}",
                self.key
            ))),
            _ => Ok(()),
        }
    }

    /// Returns the stored cursor. If the key is missing or has another origin, the function writes
    /// the key first and returns `None`.
    async fn read_cursor(&mut self, connection: &mut Connection) -> Session<Option<Cursor>> {
        let Some(cursor) = self.get(connection).await? else {
            let mut after = Location::default();
            if self.reading.begin == StartAt::Newest {
                let mut newest = redis::cmd("XREVRANGE");
                newest
                    .arg(&self.stream)
                    .arg("+")
                    .arg("-")
                    .arg("COUNT")
                    .arg(1);
                let entries = parse_entries(newest.query_async(connection).await?)?;
                after = entries.first().map_or(after, |entry| entry.id);
            }
            self.swap(
                connection,
                None,
                &Cursor::new(after, self.origin.clone()),
                Vec::new(),
            )
            .await?;
            return Ok(None);
        };

        if cursor.checkpoint.origin != self.origin {
            // Two processes that took the key from each other would sign new events for one batch
            // without end.
            if self.has_resumed {
                let what = format!(
                    "a gateway with another key or mapping has taken over {}",
                    self.stream
                );
                return Err(Failure::usage(
                    what,
                    "give all processes of a group the same file and key",
                )
                .into());
            }
            let own = cursor.clone().with_origin(self.origin.clone());
            self.swap(connection, Some(&cursor), &own, Vec::new())
                .await?;
            return Ok(None);
        }

        if !self.has_resumed {
            self.has_resumed = true;
            let source = self.stream.as_str();
            let stream = self.event_stream;
            let seq = cursor.checkpoint.next_seq;
            tracing::info!(event = "gateway_resume", source, entry = %cursor.after, stream, seq);
        }
        Ok(Some(cursor))
    }

    async fn get(&self, connection: &mut Connection) -> Session<Option<Cursor>> {
        let stored: Option<Vec<u8>> = redis::cmd("GET")
            .arg(&self.key)
            .query_async(connection)
            .await?;
        let Some(stored) = stored else {
            return Ok(None);
        };
        let damaged = || {
            let what = format!(
                "the Redis key {} does not contain a gateway's position",
                self.key
            );
            Failure::usage(
                what,
                "choose another `group`, or delete the key to start as `begin` specifies",
            )
        };
        Ok(Some(
            Cursor::parse(&String::from_utf8_lossy(&stored)).ok_or_else(damaged)?,
        ))
    }

    /// Writes the key and runs the commands atomically. Fails if the key no longer has the value
    /// `old`.
    async fn swap(
        &self,
        connection: &mut Connection,
        old: Option<&Cursor>,
        new: &Cursor,
        commands: Vec<Cmd>,
    ) -> Session<()> {
        redis::cmd("WATCH")
            .arg(&self.key)
            .exec_async(connection)
            .await?;
        if self.get(connection).await?.as_ref() != old {
            redis::cmd("UNWATCH").exec_async(connection).await?;
            return Err(SessionError::Overtaken);
        }

        let mut transaction = redis::pipe();
        transaction.atomic();
        for command in commands {
            transaction.add_command(command);
        }
        transaction.cmd("SET").arg(&self.key).arg(new.to_string());
        let reply: Value = transaction.query_async(connection).await?;
        if matches!(reply, Value::Nil) {
            Err(SessionError::Overtaken)
        } else {
            Ok(())
        }
    }
}

/// A source with its connection, while it has entries.
struct RedisFeed<'a> {
    source: &'a mut RedisSource,
    connection: &'a mut Connection,
    /// The value of the key.
    stored: Cursor,
    began: Instant,
    turn: Duration,
}

impl RedisFeed<'_> {
    async fn store(&mut self, cursor: &Cursor, commands: Vec<Cmd>) -> Session<()> {
        self.source
            .swap(self.connection, Some(&self.stored), cursor, commands)
            .await?;
        self.stored = cursor.clone();
        Ok(())
    }
}

impl Feed for RedisFeed<'_> {
    type Error = SessionError;

    async fn read(
        &mut self,
        cursor: &mut Cursor,
        newest: Option<Location>,
    ) -> Session<Vec<WindowItem>> {
        let group = self.source.reading.consumer_group.as_deref();
        // A claimed entry may precede the position.
        let after = newest.unwrap_or(if group.is_some() {
            Location::default()
        } else {
            cursor.after
        });
        let mut entries = self.source.read_entries(self.connection, after).await?;
        if let Some(group) = group
            && entries.is_empty()
            && self.began.elapsed() < self.turn
        {
            let mut take = self.source.read_group(group);
            take.arg("STREAMS")
                .arg(&self.source.stream)
                .arg(">")
                .exec_async(&mut *self.connection)
                .await?;
            entries = self.source.read_entries(self.connection, after).await?;
        }

        if !entries.is_empty() {
            self.source.count = next_count(self.source.count, &entries);
        }
        Ok(entries.iter().map(Entry::item).collect())
    }

    /// A blocking read would hold the connection that the batches in flight need for their
    /// positions.
    #[allow(
        clippy::disallowed_methods,
        reason = "the source polls while events linger"
    )]
    async fn arrival(&self) {
        tokio::time::sleep(LINGER_POLL).await;
    }

    async fn reserve(&mut self, cursor: &Cursor) -> Session<()> {
        if *cursor == self.stored {
            Ok(())
        } else {
            self.store(cursor, Vec::new()).await
        }
    }

    async fn finish(&mut self, cursor: &Cursor, finished: &Finished) -> Session<()> {
        let mut commands = Vec::new();
        if let Some(group) = &self.source.reading.consumer_group {
            let ids: Vec<_> = finished
                .items
                .iter()
                .map(|item| item.position.to_string())
                .collect();
            commands.push(
                redis::cmd("XACK")
                    .arg(&self.source.stream)
                    .arg(group)
                    .arg(ids)
                    .clone(),
            );
        }
        self.store(cursor, commands).await
    }

    fn place(&self, item: &WindowItem) -> String {
        format!("{}#{}", self.source.stream, item.position)
    }
}

/// Returns the highest ID that a stream has used, or `None` if the stream is missing or has used no
/// ID.
async fn last_id(connection: &mut Connection, stream: &str) -> Session<Option<Location>> {
    let exists: bool = redis::cmd("EXISTS")
        .arg(stream)
        .query_async(connection)
        .await?;
    if !exists {
        return Ok(None);
    }
    let mut info: BTreeMap<String, Value> = redis::cmd("XINFO")
        .arg("STREAM")
        .arg(stream)
        .query_async(connection)
        .await?;
    let id: String =
        redis::from_redis_value(info.remove("last-generated-id").unwrap_or(Value::Nil))?;
    Ok(Some(parse_id(&id)?).filter(|id| *id != Location::default()))
}
