//! Reads the dead letters of a Redis source, and moves them back into its stream, for `cybermesh dlq`.

use std::fmt::Display;
use std::path::Path;

use cybermesh_service::credentials::Access;
use cybermesh_service::{Exit, Failure};

use crate::direct::redis_access;
use crate::redis_entry::{Entry, parse_entries};
use crate::{RedisUrl, Settings, Transport};

/// A read takes 256 dead letters, which have at most 16 MiB.
const PAGE_ENTRIES: usize = 256;

/// The stream `STREAM.dlq` of a Redis source.
pub struct DeadStream {
    /// The name of the stream with the dead letters.
    pub name: String,
    source: String,
    url: RedisUrl,
    access: Access,
}

/// A dead letter of a Redis source.
pub struct DeadEntry {
    /// The ID of the dead letter.
    pub id: String,
    /// The time of the refusal, in ms since 1970.
    pub time_ms: u64,
    /// The stream and the ID of the refused entry.
    pub origin: String,
    /// The name of the refusal's code.
    pub code: String,
    /// The reason for the refusal.
    pub reason: String,
    /// Whether the dead letter has only the start of the entry.
    pub is_truncated: bool,
    /// The entry's record, or nothing if the source encrypts.
    pub record: Vec<u8>,
    entry: Entry,
}

impl DeadStream {
    /// Returns the streams of all Redis sources. `folder` contains the file of the settings.
    #[must_use]
    pub fn all(settings: &Settings, folder: &Path) -> Vec<Self> {
        let mut streams = Vec::new();
        for source in &settings.direct {
            if let Transport::Redis { url, .. } = &source.transport {
                let (name, access) = (format!("{}.dlq", source.name), redis_access(settings, folder));
                streams.push(Self { name, source: source.name.clone(), url: url.clone(), access });
            }
        }
        streams
    }

    /// Passes each dead letter to `visit`. One for which `visit` returns `true` moves to the end of the source's stream,
    /// in one transaction. The walk ends at the dead letter that was the newest at its start.
    pub async fn walk(&self, mut visit: impl FnMut(&DeadEntry) -> bool) -> Result<(), Failure> {
        let connected = cybermesh_service::redis::connect(&self.url.0, &self.access).await;
        let mut connection = connected.map_err(|error| self.failure(error))?;
        let mut newest = redis::cmd("XREVRANGE");
        newest.arg(&self.name).arg("+").arg("-").arg("COUNT").arg(1);
        let Some(newest) = self.entries(&newest, &mut connection).await?.pop() else { return Ok(()) };
        let mut from = "-".to_owned();
        loop {
            let mut range = redis::cmd("XRANGE");
            range.arg(&self.name).arg(&from).arg(newest.id.to_string()).arg("COUNT").arg(PAGE_ENTRIES);
            let page = self.entries(&range, &mut connection).await?;
            let Some(last) = page.last().map(|entry| entry.id) else { return Ok(()) };
            for dead in page.into_iter().filter_map(|entry| self.parse(entry)).filter(&mut visit) {
                let mut transaction = redis::pipe();
                transaction.atomic().cmd("XADD").arg(&self.source).arg("*").arg(&dead.entry.fields);
                transaction.cmd("XDEL").arg(&self.name).arg(&dead.id);
                transaction.exec_async(&mut connection).await.map_err(|error| self.failure(error))?;
            }
            if last >= newest.id {
                return Ok(());
            }
            from = format!("({last}");
        }
    }

    async fn entries(
        &self,
        command: &redis::Cmd,
        connection: &mut redis::aio::MultiplexedConnection,
    ) -> Result<Vec<Entry>, Failure> {
        let reply = command.query_async(connection).await.map_err(|error| self.failure(error))?;
        parse_entries(reply).map_err(|error| self.failure(error))
    }

    /// Removes the fields that the gateway has put before those of the refused entry.
    fn parse(&self, mut entry: Entry) -> Option<DeadEntry> {
        let mut take = |wanted: &str| {
            entry.fields.first().filter(|(name, _)| name == wanted.as_bytes())?;
            Some(String::from_utf8_lossy(&entry.fields.remove(0).1).into_owned())
        };
        let origin = format!("{}#{}", self.source, take("cybermesh.entry")?);
        let (code, reason) = (take("cybermesh.code")?, take("cybermesh.reason")?);
        let is_truncated = take("cybermesh.truncated").is_some() || entry.fields.is_empty();
        let record = if entry.fields.is_empty() { Vec::new() } else { entry.record() };
        let (id, time_ms) = (entry.id.to_string(), entry.id.0);
        Some(DeadEntry { id, time_ms, origin, code, reason, is_truncated, record, entry })
    }

    fn failure(&self, error: impl Display) -> Failure {
        let what = format!("cannot use the Redis stream {}: {error}", self.name);
        Failure {
            exit: Exit::Unhealthy,
            ..Failure::usage(what, "check `redis` and `redis_access` in the file of --config")
        }
    }
}
