//! Redis Streams: `XADD <to> * id <record ID> json <envelope>`.
//!
//! One transaction adds a batch's entries and sets the position key, which the sink watches. A
//! stream therefore gets each record once, also from two processes.
//!
//! Redis does not roll a transaction back, so the sink checks the type of each destination first.
//! An XADD can still fail, for example if another client replaces the key after the check. The
//! position has then passed the record, so the sink logs the record and reports it as refused, and
//! never repeats the other entries.

use std::collections::{BTreeMap, BTreeSet};

use cybermesh_proto::{Digest, Height};
use cybermesh_service::credentials::Access;
use cybermesh_service::logs::shortened;
use cybermesh_stores::redis::{client, connect};
use redis::aio::MultiplexedConnection;
use redis::{Pipeline, Value};

use crate::error::SinkSetupError;
use crate::sink::{
    Cause, Failures, Record, Rejection, Sink, SinkBatch, SinkError, SinkPosition, SinkResult,
    unavailable,
};

/// The prefix of the sinks' position keys.
const POSITION_PREFIX: &str = "cybermesh:forward:";
/// The prefixes of all keys that store positions or persons. A stream with such a name would block a
/// sink, a gateway or an erasure.
const RESERVED: [&str; 3] = [POSITION_PREFIX, "cybermesh:gateway:", "cybermesh:persons:"];

/// The sink for Redis Streams.
pub struct RedisSink {
    url: String,
    access: Access,
    position_key: String,
    /// The idle connection. Only a successful call puts it back, so no call inherits an open
    /// transaction.
    connection: Option<MultiplexedConnection>,
    /// The IDs that a partly failed transaction has written. The set is never larger than that
    /// batch.
    written: BTreeSet<String>,
}

impl RedisSink {
    /// Validates the settings of the sink `name`, without connecting.
    pub fn new(name: &str, url: &str, access: Access) -> Result<Self, SinkSetupError> {
        client(url, &access)?;
        let position_key = format!("{POSITION_PREFIX}{name}");
        Ok(Self {
            url: url.to_owned(),
            access,
            position_key,
            connection: None,
            written: BTreeSet::new(),
        })
    }

    async fn take_connection(&mut self) -> SinkResult<MultiplexedConnection> {
        match self.connection.take() {
            Some(connection) => Ok(connection),
            None => connect(&self.url, &self.access).await.map_err(unavailable),
        }
    }

    /// Returns the commands that check position and destinations, and open the transaction. MULTI
    /// is confirmed before the first XADD is sent, because Redis would execute each XADD at once
    /// after a refused MULTI.
    fn opening(&self, batch: &SinkBatch<'_>) -> Pipeline {
        let mut commands = redis::pipe();
        if batch.end().is_some() {
            commands
                .cmd("WATCH")
                .arg(&self.position_key)
                .cmd("GET")
                .arg(&self.position_key);
        }
        for stream in streams(batch.records) {
            commands.cmd("TYPE").arg(stream);
        }
        commands.cmd("MULTI");
        commands
    }

    /// Decides from the replies to [`Self::opening`] whether the batch may be written.
    fn check(&self, batch: &SinkBatch<'_>, replies: &[Value]) -> SinkResult {
        let position_replies = if batch.end().is_some() { 2 } else { 0 };
        let (position, replies) = replies
            .split_at_checked(position_replies)
            .ok_or_else(unexpected_reply)?;
        first_error(position)?;
        if batch.end().is_some() && self.parse_position(position.get(1))? != batch.after {
            return Err(SinkError::Moved);
        }

        let (multi, replies) = replies.split_last().ok_or_else(unexpected_reply)?;
        first_error([multi])?;
        first_error(replies.iter().filter(|reply| denial(reply).is_none()))?;

        let types: BTreeMap<&str, &Value> =
            streams(batch.records).into_iter().zip(replies).collect();
        let mut failures = Failures::default();
        for (index, record) in batch.records.iter().enumerate() {
            match types.get(record.to.as_str()) {
                Some(Value::SimpleString(kind)) if kind == "stream" || kind == "none" => {}
                Some(Value::SimpleString(kind)) => {
                    let reason =
                        format!("WRONGTYPE: the key is a {}, not a stream", shortened(kind));
                    failures.refused.push((index, reason));
                }
                Some(reply) => {
                    let reason = denial(reply).ok_or_else(unexpected_reply)?;
                    failures.rejected.push(Rejection {
                        index,
                        cause: Cause::Destination,
                        reason,
                    });
                }
                None => {
                    let reason = "the stream's name is empty or reserved for positions".to_owned();
                    failures.refused.push((index, reason));
                }
            }
        }
        failures.into_result()
    }

    /// Returns the commands that write the batch and close the transaction.
    fn closing(&self, batch: &SinkBatch<'_>) -> Pipeline {
        let mut commands = additions(
            batch
                .records
                .iter()
                .filter(|record| !self.written.contains(&record.id)),
        );
        if let Some(end) = batch.end() {
            commands.cmd("SET").arg(&self.position_key).arg(format!(
                "{} {}",
                end.height.get(),
                end.block
            ));
        }
        commands.cmd("EXEC");
        commands
    }

    /// Evaluates the replies to [`Self::closing`].
    fn conclude(&mut self, batch: &SinkBatch<'_>, replies: &[Value]) -> SinkResult {
        // An error while commands are queued, such as OOM or READONLY, discards the whole
        // transaction.
        let queued = batch
            .records
            .iter()
            .enumerate()
            .filter(|(_, record)| !self.written.contains(&record.id));
        check_permissions(queued.map(|(index, _)| index), replies)?;
        first_error(replies)?;
        let results = match replies.last() {
            Some(Value::Array(results)) if results.len() + 1 == replies.len() => results,
            Some(Value::Nil) => return Err(SinkError::Moved),
            _ => return Err(unexpected_reply()),
        };
        if first_error(results).is_ok() {
            self.written.clear();
            return Ok(());
        }

        let mut results = results.iter();
        let mut written = BTreeSet::new();
        let mut refused = Vec::new();
        for (index, record) in batch.records.iter().enumerate() {
            if !self.written.contains(&record.id)
                && let Some(Value::ServerError(error)) = results.next()
            {
                let reason = shortened(error);
                tracing::error!(
                    event = "transaction_incomplete",
                    id = record.id.as_str(),
                    to = record.to.as_str(),
                    reason = reason.as_str(),
                    "Redis executed a transaction without this record"
                );
                refused.push((index, reason));
            } else {
                written.insert(record.id.clone());
            }
        }

        self.written = written;
        // If SET failed, the position has not moved, and the batch comes again.
        first_error(results.as_slice())?;
        Err(SinkError::Refused(refused))
    }

    fn parse_position(&self, reply: Option<&Value>) -> SinkResult<Option<SinkPosition>> {
        let parse = |bytes: &[u8]| {
            let (height, block) = std::str::from_utf8(bytes).ok()?.split_once(' ')?;
            Some(SinkPosition {
                height: Height::new(height.parse().ok()?),
                block: Digest::from_hex(block)?,
            })
        };

        match reply {
            Some(Value::Nil) => Ok(None),
            Some(Value::BulkString(bytes)) => parse(bytes).map(Some).ok_or_else(|| {
                let key = &self.position_key;
                SinkError::Conflict(format!(
                    "the Redis key {key} contains no position; delete it to begin again"
                ))
            }),
            _ => Err(unexpected_reply()),
        }
    }
}

impl Sink for RedisSink {
    async fn position(&mut self) -> SinkResult<Option<SinkPosition>> {
        let mut connection = self.take_connection().await?;
        let mut commands = redis::pipe();
        commands.cmd("GET").arg(&self.position_key);
        let replies = query(&mut connection, commands).await?;
        first_error(&replies)?;
        self.connection = Some(connection);
        self.parse_position(replies.first())
    }

    async fn deliver(&mut self, batch: SinkBatch<'_>) -> SinkResult {
        let mut connection = self.take_connection().await?;
        let replies = query(&mut connection, self.opening(&batch)).await?;
        self.check(&batch, &replies)?;
        let replies = query(&mut connection, self.closing(&batch)).await?;
        self.conclude(&batch, &replies)?;
        self.connection = Some(connection);
        Ok(())
    }

    /// Redis checks the permissions when it queues a command. The probe then closes its connection,
    /// which discards the transaction.
    async fn probe(&mut self, records: &[Record]) -> SinkResult {
        let batch = SinkBatch {
            after: None,
            heights: &[],
            records,
        };
        let mut connection = self.take_connection().await?;
        let replies = query(&mut connection, self.opening(&batch)).await?;
        self.check(&batch, &replies)?;
        let replies = query(&mut connection, additions(records)).await?;
        check_permissions(0..records.len(), &replies)?;
        first_error(&replies)
    }
}

fn additions<'a>(records: impl IntoIterator<Item = &'a Record>) -> Pipeline {
    let mut commands = redis::pipe();
    for record in records {
        commands
            .cmd("XADD")
            .arg(&record.to)
            .arg("*")
            .arg("id")
            .arg(&record.id);
        commands.arg("json").arg(&record.body);
    }
    commands
}

/// Rejects the records, given by their indexes, for whose XADD the user lacks the permission.
fn check_permissions(indexes: impl Iterator<Item = usize>, replies: &[Value]) -> SinkResult {
    let mut failures = Failures::default();
    for (index, reply) in indexes.zip(replies) {
        if let Some(reason) = denial(reply) {
            failures.rejected.push(Rejection {
                index,
                cause: Cause::Destination,
                reason,
            });
        }
    }
    failures.into_result()
}

/// Returns the reason if a reply says that the user lacks a permission.
fn denial(reply: &Value) -> Option<String> {
    match reply {
        Value::ServerError(error) if error.code() == "NOPERM" => {
            Some(format!("Redis refuses a command: {}", shortened(error)))
        }
        _ => None,
    }
}

/// Returns the distinct destinations whose names are allowed.
fn streams(records: &[Record]) -> BTreeSet<&str> {
    let allowed =
        |name: &&str| !name.is_empty() && !RESERVED.iter().any(|prefix| name.starts_with(*prefix));
    records
        .iter()
        .map(|record| record.to.as_str())
        .filter(allowed)
        .collect()
}

/// Returns one reply for each command. A reply may be an error.
async fn query(
    connection: &mut MultiplexedConnection,
    mut commands: Pipeline,
) -> SinkResult<Vec<Value>> {
    commands.ignore_errors();
    let replies = commands.query_async::<Vec<Value>>(connection).await;
    replies.map_err(|error| {
        unavailable(format!(
            "the connection to Redis failed: {}",
            shortened(&error)
        ))
    })
}

fn first_error<'a>(replies: impl IntoIterator<Item = &'a Value>) -> SinkResult {
    for reply in replies {
        if let Value::ServerError(error) = reply {
            return Err(unavailable(format!(
                "Redis refuses a command: {}",
                shortened(error)
            )));
        }
    }
    Ok(())
}

fn unexpected_reply() -> SinkError {
    unavailable("Redis sent an unexpected reply; check that the server is no proxy or cluster")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::position_file::tests::{one_height, records, refused, rejected};

    fn sink() -> RedisSink {
        RedisSink::new("a", "redis://127.0.0.1", Access::default()).unwrap()
    }

    /// Parses replies in the wire format, with `|` for the end of a line.
    fn replies(list: &[&str]) -> Vec<Value> {
        let parse = |reply: &&str| {
            redis::parse_redis_value(format!("{reply}|").replace('|', "\r\n").as_bytes())
        };
        list.iter().map(parse).collect::<Result<_, _>>().unwrap()
    }

    fn names(commands: &Pipeline) -> Vec<String> {
        let name = |command: &redis::Cmd| {
            String::from_utf8(command.get_packed_command())
                .unwrap()
                .lines()
                .nth(2)
                .unwrap()
                .to_owned()
        };
        commands.cmd_iter().map(name).collect()
    }

    #[test]
    fn keys_of_another_type_and_position_keys_are_refused_before_the_transaction() {
        let heights = one_height();
        let records = records(&[
            ("b", ""),
            ("cybermesh:forward:other", ""),
            ("a", ""),
            ("c", ""),
            ("b", ""),
            ("cybermesh:persons:expiries", ""),
        ]);
        let batch = SinkBatch {
            after: None,
            heights: &heights,
            records: &records,
        };
        assert_eq!(
            names(&sink().opening(&batch)),
            ["WATCH", "GET", "TYPE", "TYPE", "TYPE", "MULTI"]
        );
        let replies = replies(&["+OK", "$-1", "+none", "+hash", "+stream", "+OK"]);
        assert_eq!(refused(sink().check(&batch, &replies)), [0, 1, 4, 5]);
    }

    #[test]
    fn forbidden_stream_rejects_its_records_and_a_forbidden_position_is_an_outage() {
        let (heights, records) = (one_height(), records(&[("a", ""), ("b", ""), ("a", "")]));
        let batch = SinkBatch {
            after: None,
            heights: &heights,
            records: &records,
        };
        let denied = "-NOPERM no permissions to access a key";
        assert_eq!(
            rejected(sink().check(&batch, &replies(&["+OK", "$-1", denied, "+none", "+OK"]))),
            [0, 2]
        );
        let read_only = replies(&[
            "+QUEUED",
            denied,
            "+QUEUED",
            "+QUEUED",
            "-EXECABORT discarded",
        ]);
        assert_eq!(rejected(sink().conclude(&batch, &read_only)), [1]);
        for list in [
            [denied, denied, denied, "+none", "+OK"],
            ["+OK", "$-1", "+none", "+none", denied],
        ] {
            assert!(matches!(
                sink().check(&batch, &replies(&list)),
                Err(SinkError::Unavailable(_))
            ));
        }
    }

    #[test]
    fn position_of_another_process_stops_the_batch() {
        let heights = one_height();
        let batch = SinkBatch {
            after: None,
            heights: &heights,
            records: &[],
        };
        let stored = replies(&[
            "+OK",
            &format!("$66|1 {}", heights[0].decision.block.0),
            "+OK",
        ]);
        assert_eq!(sink().check(&batch, &stored), Err(SinkError::Moved));
        let after = Some(SinkPosition {
            height: Height::new(1),
            block: heights[0].decision.block.0,
        });
        assert_eq!(sink().check(&SinkBatch { after, ..batch }, &stored), Ok(()));
        assert_eq!(
            sink().conclude(&batch, &replies(&["+QUEUED", "*-1"])),
            Err(SinkError::Moved)
        );
        assert!(matches!(
            sink().check(&batch, &replies(&["+OK", "$1|x", "+OK"])),
            Err(SinkError::Conflict(_))
        ));
    }

    #[test]
    fn full_server_is_unavailable_and_refuses_no_record() {
        let records = records(&[("a", "")]);
        let batch = SinkBatch {
            after: None,
            heights: &[],
            records: &records,
        };
        let result = sink().conclude(
            &batch,
            &replies(&["-OOM no memory", "-EXECABORT discarded"]),
        );
        assert!(matches!(result, Err(SinkError::Unavailable(text)) if text.contains("OOM")));
    }

    #[test]
    fn failure_inside_exec_refuses_the_record_and_repeats_no_other() {
        let records = records(&[("a", ""), ("b", "")]);
        let batch = SinkBatch {
            after: None,
            heights: &[],
            records: &records,
        };
        let mut sink = sink();
        let replies = replies(&["+QUEUED", "+QUEUED", "*2|$3|5-0|-WRONGTYPE no stream"]);
        assert_eq!(refused(sink.conclude(&batch, &replies)), [1]);
        assert_eq!(
            names(&sink.closing(&SinkBatch {
                records: &records[..1],
                ..batch
            })),
            ["EXEC"]
        );
    }

    #[test]
    fn failed_set_inside_exec_is_repeated_without_the_entries() {
        let (heights, records) = (one_height(), records(&[("a", "")]));
        let batch = SinkBatch {
            after: None,
            heights: &heights,
            records: &records,
        };
        let mut sink = sink();
        assert_eq!(names(&sink.closing(&batch)), ["XADD", "SET", "EXEC"]);
        let result = sink.conclude(
            &batch,
            &replies(&["+QUEUED", "+QUEUED", "*2|$3|5-0|-NOPERM rules changed"]),
        );
        assert!(matches!(result, Err(SinkError::Unavailable(_))));
        assert_eq!(names(&sink.closing(&batch)), ["SET", "EXEC"]);
    }

    #[test]
    fn invalid_settings_are_refused_without_the_password() {
        let ca = Access {
            ca: Some("ca.pem".into()),
            ..Access::default()
        };
        for (url, access) in [
            ("redis://:secret@bus/x", Access::default()),
            ("redis://:secret@bus", ca),
        ] {
            let error = RedisSink::new("a", url, access).err().unwrap().to_string();
            assert!(!error.contains("secret"), "{error}");
        }
    }
}
