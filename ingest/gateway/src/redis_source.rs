//! Turns the entries of a Redis stream into events, each exactly once.
//!
//! ```text
//!   read the key and the entries ─▶ reserve numbers ─▶ settle the events ─▶ move the key, add dead letters
//! ```
//!
//! Both writes compare the key with the value that the source has read. A process that is killed, or that loses a
//! race against another process, leaves a key from which every process plans the same events.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use cybermesh_client::submitter::{Fate, Submitter};
use cybermesh_client::{BATCH_EVENTS_MAX, Backoff};
use cybermesh_proto::Refusal;
use cybermesh_service::Failure;
use cybermesh_service::credentials::Access;
use cybermesh_service::process::blocking;
use redis::aio::MultiplexedConnection;
use redis::{ParsingError, RedisError, Value};

use crate::{Cursor, DirectSource, Entry, EntryId, Origin, Plan, StartAt};

/// The source waits 5 s for a new entry, and then reads its key again.
const BLOCK_MS: u32 = 5000;
/// Redis has 30 s for each reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(30);
/// A read aims at 16 MiB at most, the size of a full batch of the largest events.
const READ_BYTES: usize = 16 * 1024 * 1024;
/// A dead letter keeps 64 KiB of its entry, the size of the largest event.
const DEAD_LETTER_BYTES_MAX: usize = 64 * 1024;
/// A dead letter keeps 1,024 characters of its reason, which may quote the entry.
const REASON_CHARS_MAX: usize = 1024;
/// Each field counts 16 bytes beyond its name and value, so that empty fields are bounded too.
const FIELD_OVERHEAD: usize = 16;

/// The reason why a connection to Redis ends.
enum SessionError {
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

/// The reader of one Redis stream.
pub(super) struct RedisSource {
    source: Arc<DirectSource>,
    submitter: Submitter,
    stream: String,
    key: String,
    begin: StartAt,
    origin: Origin,
    /// Whether the key has named this process's signing key and mapping.
    has_resumed: bool,
    /// The number of entries that the next read asks for.
    count: usize,
}

impl RedisSource {
    pub(super) fn new(source: Arc<DirectSource>, submitter: Submitter, group: &str, begin: StartAt) -> Self {
        let stream = source.name.clone();
        let key = format!("cybermesh:gateway:{group}:{stream}");
        // Another `number` gives other events, as another mapping does.
        let mapping = format!("{}/{}", source.mapping.fingerprint(), source.stream);
        let origin = Origin { producer: submitter.kid(), mapping };
        Self { source, submitter, stream, key, begin, origin, has_resumed: false, count: 1 }
    }

    /// Runs until a fatal error. The caller may drop the future at any moment.
    pub(super) async fn run(mut self, url: &str, access: Access) -> Result<(), Failure> {
        let mut backoff = Backoff::default();
        loop {
            let error = match cybermesh_service::redis::connect(url, &access).await {
                Ok(mut connection) => {
                    connection.set_response_timeout(REPLY_TIMEOUT);
                    // The previous connection may have failed on too large a reply.
                    self.count = 1;
                    loop {
                        match self.step(&mut connection).await {
                            Ok(()) => {}
                            Err(SessionError::Redis(error)) => break error,
                            Err(SessionError::Fatal(failure)) => return Err(failure),
                        }
                    }
                }
                Err(error) => error,
            };
            tracing::warn!(event = "gateway_retry", source = self.stream.as_str(), %error);
            backoff.wait().await;
        }
    }

    /// Processes one batch, or waits for entries.
    async fn step(&mut self, connection: &mut MultiplexedConnection) -> Result<(), SessionError> {
        let Some(cursor) = self.read_cursor(connection).await? else { return Ok(()) };
        let after = cursor.after.to_string();
        let mut range = redis::cmd("XRANGE");
        range.arg(&self.stream).arg(format!("({after}")).arg("+").arg("COUNT").arg(self.count);
        let entries = parse_entries(range.query_async(connection).await?)?;
        if entries.is_empty() {
            self.check_position(connection, cursor.after).await?;
            let mut wait = redis::cmd("XREAD");
            wait.arg("COUNT").arg(1).arg("BLOCK").arg(BLOCK_MS).arg("STREAMS").arg(&self.stream).arg(after);
            return Ok(wait.exec_async(connection).await?);
        }
        self.count = next_count(self.count, &entries);
        let state = self.submitter.state().await;
        let highest_seq = state.stream.top;
        let (source, planner) = (Arc::clone(&self.source), cursor.clone());
        let plan = move || planner.plan(entries, &source, highest_seq, |event| state.check(event));
        let plan = blocking(plan).await?;
        if plan.before != cursor && !self.swap(connection, Some(&cursor), &plan.before, &[]).await? {
            return Ok(());
        }
        if highest_seq >= cursor.checkpoint.next_seq {
            tracing::warn!(event = "gateway_numbers_skipped", source = self.stream.as_str(), highest_seq);
        }
        self.finish(connection, plan).await
    }

    /// Fails if the stream was replaced by one with lower IDs, whose entries no read would return.
    async fn check_position(
        &self,
        connection: &mut MultiplexedConnection,
        after: EntryId,
    ) -> Result<(), SessionError> {
        match last_id(connection, &self.stream).await? {
            Some(last) if last < after => Err(SessionError::Redis(format!(
                "the stream ends at {last}, before the gateway's position {after}; to read the stream from its \
                 start, set begin = \"oldest\" and delete the Redis key {}",
                self.key
            ))),
            _ => Ok(()),
        }
    }

    /// Settles the events of a reserved batch, and moves the key.
    async fn finish(
        &mut self,
        connection: &mut MultiplexedConnection,
        plan: Plan,
    ) -> Result<(), SessionError> {
        let Plan { before, after, events, mut dead_letters } = plan;
        let (entries, events): (Vec<_>, Vec<_>) = events.into_iter().unzip();
        let fates = self.submitter.settle(&events).await?;
        let mut taken = BTreeSet::new();
        for (entry, fate) in entries.into_iter().zip(fates) {
            match fate {
                Fate::Decided { .. } => {}
                Fate::Refused(refusal) => dead_letters.push((entry, refusal)),
                Fate::NumberTaken => {
                    taken.insert(entry.id);
                }
            }
        }
        let source = self.stream.as_str();
        if !taken.is_empty() {
            let error = "other events have used the sequence numbers; no other program may use this key";
            tracing::warn!(event = "gateway_retry", source, error);
            self.swap(connection, Some(&before), &before.clone().without(&taken), &[]).await?;
        } else if self.swap(connection, Some(&before), &after, &dead_letters).await?
            && let Some((entry, refusal)) = dead_letters.first()
        {
            let dead_letters = dead_letters.len();
            tracing::warn!(event = "gateway_dead_letters", dead_letters, source, entry = %entry.id, first = %refusal);
        }
        Ok(())
    }

    /// Returns the stored cursor. If the key is missing or has another origin, the function writes the key first
    /// and returns `None`.
    async fn read_cursor(
        &mut self,
        connection: &mut MultiplexedConnection,
    ) -> Result<Option<Cursor>, SessionError> {
        let Some(cursor) = self.get(connection).await? else {
            let mut after = EntryId::default();
            if self.begin == StartAt::Newest {
                let mut newest = redis::cmd("XREVRANGE");
                newest.arg(&self.stream).arg("+").arg("-").arg("COUNT").arg(1);
                let entries = parse_entries(newest.query_async(connection).await?)?;
                after = entries.first().map_or(after, |entry| entry.id);
            }
            self.swap(connection, None, &Cursor::new(after, self.origin.clone()), &[]).await?;
            return Ok(None);
        };
        if cursor.checkpoint.origin != self.origin {
            // Two processes that took the key from each other would sign new events for one batch without end.
            if self.has_resumed {
                let what = format!("a gateway with another key or mapping has taken over {}", self.stream);
                return Err(
                    Failure::usage(what, "give all processes of a group the same file and key").into()
                );
            }
            self.swap(connection, Some(&cursor), &cursor.clone().with_origin(self.origin.clone()), &[])
                .await?;
            return Ok(None);
        }
        if !self.has_resumed {
            self.has_resumed = true;
            let (source, stream) = (self.stream.as_str(), self.source.stream);
            let seq = cursor.checkpoint.next_seq;
            tracing::info!(event = "gateway_resume", source, entry = %cursor.after, stream, seq);
        }
        Ok(Some(cursor))
    }

    async fn get(&self, connection: &mut MultiplexedConnection) -> Result<Option<Cursor>, SessionError> {
        let stored: Option<Vec<u8>> = redis::cmd("GET").arg(&self.key).query_async(connection).await?;
        let Some(stored) = stored else { return Ok(None) };
        let damaged = || {
            let what = format!("the Redis key {} does not contain a gateway's position", self.key);
            Failure::usage(what, "choose another `group`, or delete the key to start as `begin` specifies")
        };
        Ok(Some(Cursor::parse(&String::from_utf8_lossy(&stored)).ok_or_else(damaged)?))
    }

    /// Writes the key and the dead letters atomically. Returns `false` if the key no longer has the value `old`.
    async fn swap(
        &self,
        connection: &mut MultiplexedConnection,
        old: Option<&Cursor>,
        new: &Cursor,
        dead_letters: &[(Entry, Refusal)],
    ) -> Result<bool, SessionError> {
        redis::cmd("WATCH").arg(&self.key).exec_async(connection).await?;
        if self.get(connection).await?.as_ref() != old {
            redis::cmd("UNWATCH").exec_async(connection).await?;
            return Ok(false);
        }
        let dlq = format!("{}.dlq", self.stream);
        if !dead_letters.is_empty() {
            // Redis has no rollback, so a key of another type or without free IDs has to fail before the transaction.
            redis::cmd("WATCH").arg(&dlq).exec_async(connection).await?;
            if last_id(connection, &dlq).await?.is_some_and(|last| last.time_ms == u64::MAX) {
                let error = format!("the stream {dlq} has used up its IDs; rename or delete that stream");
                return Err(SessionError::Redis(error));
            }
        }
        let mut transaction = redis::pipe();
        transaction.atomic();
        for (entry, refusal) in dead_letters {
            transaction.cmd("XADD").arg(&dlq).arg("*").arg("cybermesh.entry").arg(entry.id.to_string());
            transaction.arg("cybermesh.code").arg(refusal.code.name());
            let reason: String = refusal.note.chars().take(REASON_CHARS_MAX).collect();
            transaction.arg("cybermesh.reason").arg(reason);
            if entry_bytes(entry) > DEAD_LETTER_BYTES_MAX {
                transaction.arg("cybermesh.truncated").arg("true");
            }
            for (name, value) in truncated_fields(entry) {
                transaction.arg(name).arg(value);
            }
        }
        transaction.cmd("SET").arg(&self.key).arg(new.to_string());
        let reply: Value = transaction.query_async(connection).await?;
        Ok(!matches!(reply, Value::Nil))
    }
}

/// Returns the highest ID that a stream has used, or `None` if the stream is missing or has used no ID.
async fn last_id(
    connection: &mut MultiplexedConnection,
    stream: &str,
) -> Result<Option<EntryId>, SessionError> {
    let exists: bool = redis::cmd("EXISTS").arg(stream).query_async(connection).await?;
    if !exists {
        return Ok(None);
    }
    let mut info: BTreeMap<String, Value> =
        redis::cmd("XINFO").arg("STREAM").arg(stream).query_async(connection).await?;
    let id: String = redis::from_redis_value(info.remove("last-generated-id").unwrap_or(Value::Nil))?;
    Ok(Some(parse_id(&id)?).filter(|id| *id != EntryId::default()))
}

fn entry_bytes(entry: &Entry) -> usize {
    let sizes = entry.fields.iter().flat_map(|(name, value)| [FIELD_OVERHEAD, name.len(), value.len()]);
    sizes.fold(0, usize::saturating_add)
}

/// Returns the size of the read that follows these entries. Redis cannot limit the bytes of a reply.
fn next_count(count: usize, entries: &[Entry]) -> usize {
    let largest = entries.iter().map(entry_bytes).max().unwrap_or_default();
    let fitting = READ_BYTES.checked_div(largest).unwrap_or(usize::MAX);
    count.saturating_mul(4).min(fitting).clamp(1, BATCH_EVENTS_MAX)
}

/// Returns the fields that fit into a dead letter. The last value may lose its end.
fn truncated_fields(entry: &Entry) -> Vec<(&[u8], &[u8])> {
    let mut left = DEAD_LETTER_BYTES_MAX;
    let mut fields = Vec::new();
    for (name, value) in &entry.fields {
        let Some(available) = left.checked_sub(name.len().saturating_add(FIELD_OVERHEAD)) else { break };
        fields.push((name.as_slice(), value.get(..available).unwrap_or(value.as_slice())));
        left = available.saturating_sub(value.len());
    }
    fields
}

fn parse_id(text: &str) -> Result<EntryId, SessionError> {
    EntryId::parse(text).ok_or_else(|| SessionError::Redis("Redis sent an invalid ID".into()))
}

/// Parses the reply of `XRANGE`. The library's own type fails on a field name that is not UTF-8.
fn parse_entries(reply: Vec<Value>) -> Result<Vec<Entry>, SessionError> {
    let mut entries = Vec::new();
    for entry in reply {
        let (id, words): (String, Vec<Vec<u8>>) = redis::from_redis_value(entry)?;
        let id = parse_id(&id)?;
        let mut words = words.into_iter();
        entries.push(Entry { id, fields: std::iter::from_fn(|| words.next().zip(words.next())).collect() });
    }
    Ok(entries)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entry_with_binary_fields_is_read() {
        let text = |bytes: &[u8]| Value::BulkString(bytes.to_vec());
        let fields = Value::Array(vec![text(b"\xff"), text(b""), text(b"json"), text(b"{}")]);
        let entries = parse_entries(vec![Value::Array(vec![text(b"17-2"), fields])]).ok().unwrap();
        let entry = entries.first().unwrap();
        assert_eq!(entry.id, EntryId { time_ms: 17, number: 2 });
        assert_eq!(entry.fields, [(vec![0xff], Vec::new()), (b"json".to_vec(), b"{}".to_vec())]);
    }

    fn entry_of(fields: usize, value_bytes: usize) -> Entry {
        Entry { id: EntryId::default(), fields: vec![(b"json".to_vec(), vec![0; value_bytes]); fields] }
    }

    #[test]
    fn reads_grow_only_while_entries_are_small() {
        let after = |count, bytes| next_count(count, &[entry_of(1, 1), entry_of(1, bytes)]);
        assert_eq!([after(1, 100), after(256, 100)], [4, 256]);
        assert_eq!([after(256, 2_000_000), after(256, READ_BYTES)], [8, 1]);
    }

    #[test]
    fn dead_letter_keeps_only_the_start_of_a_large_entry() {
        let lengths = |entry: Entry| -> Vec<usize> {
            truncated_fields(&entry).iter().map(|(_, value)| value.len()).collect()
        };
        assert_eq!(lengths(entry_of(2, 100)), [100, 100]);
        assert_eq!(lengths(entry_of(3, 40_000)), [40_000, 25_496]);
        assert_eq!(lengths(entry_of(10_000, 0)).len(), 3276);
    }
}
