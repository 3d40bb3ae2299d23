//! The store in Redis, which several gateways share. A pseudonym's key holds the entry, and a
//! name's key holds the pseudonym's key. Redis expires both.

use std::sync::{Mutex, PoisonError};

use cybermesh_service::credentials::Access;
use redis::{Connection, cmd};

use super::entry::{Backend, BackendResult, Entry, SLACK_DIVISOR, WAIT_MAX, key, wait_for};

const MARK: &str = "cybermesh:persons:store";
const EXPIRIES: &str = "cybermesh:persons:expiries";
/// With other settings, Redis may lose a secret that it has confirmed.
const DURABLE: [(&str, &str); 3] = [
    ("appendonly", "yes"),
    ("appendfsync", "always"),
    ("maxmemory-policy", "noeviction"),
];

pub(super) struct Shared {
    pub(super) url: String,
    pub(super) access: Access,
    pub(super) is_managed: bool,
    pub(super) connection: Mutex<Option<Connection>>,
}

fn prefixed(key: &str) -> String {
    format!("cybermesh:persons:{key}")
}

impl Shared {
    /// Runs `work` on the connection, and keeps the connection only after a success.
    fn with<T>(&self, work: impl FnOnce(&mut Connection) -> BackendResult<T>) -> BackendResult<T> {
        let mut kept = self
            .connection
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let mut redis = match kept.take() {
            Some(redis) => redis,
            None => crate::redis::client(&self.url, &self.access)?
                .get_connection_with_timeout(WAIT_MAX / 6)?,
        };
        redis.set_read_timeout(Some(WAIT_MAX))?;
        redis.set_write_timeout(Some(WAIT_MAX))?;
        let result = work(&mut redis)?;
        *kept = Some(redis);
        Ok(result)
    }
}

/// Reads one value for each key, and checks the mark of the store in the same request.
fn values(redis: &mut Connection, keys: &[String]) -> BackendResult<Vec<Option<Vec<u8>>>> {
    let keys: Vec<_> = keys.iter().map(|key| prefixed(key)).collect();
    let mut values: Vec<Option<Vec<u8>>> = cmd("MGET").arg(&keys).arg(MARK).query(redis)?;
    let mark = values.pop().flatten();
    mark.ok_or("no gateway has opened this database as its store")?;
    if values.len() != keys.len() {
        return Err("Redis did not answer with one value for each key".into());
    }
    Ok(values)
}

fn read(redis: &mut Connection, key: &str) -> BackendResult<Option<Entry>> {
    let mut value = values(redis, &[key.to_owned()])?.pop().flatten();
    if key.starts_with('n') && value.is_some() {
        value = cmd("GET").arg(value).query(redis)?;
    }
    Ok(value.as_deref().and_then(Entry::decode))
}

/// Waits until Redis writes no file in the background, and returns its report.
fn idle(redis: &mut Connection) -> BackendResult<String> {
    let mut report = String::new();
    wait_for("Redis to rewrite its files", || {
        report = cmd("INFO").arg("persistence").query(redis)?;
        let busy = [
            "aof_rewrite_in_progress:1",
            "aof_rewrite_scheduled:1",
            "rdb_bgsave_in_progress:1",
        ];
        Ok(!busy.iter().any(|line| report.contains(line)))
    })?;
    Ok(report)
}

/// Removes deleted entries from the server's files, and from its log of slow commands.
fn purge(redis: &mut Connection) -> BackendResult<()> {
    if idle(redis)?.contains("aof_enabled:1") {
        cmd("BGREWRITEAOF").exec(redis)?;
        if !idle(redis)?.contains("aof_last_bgrewrite_status:ok") {
            return Err("Redis could not rewrite its append-only file".into());
        }
    }
    cmd("SAVE").exec(redis)?;
    Ok(cmd("SLOWLOG").arg("RESET").exec(redis)?)
}

impl Backend for Shared {
    fn obtain(
        &self,
        candidates: Vec<Entry>,
        keep_ms: u64,
        limit: u64,
    ) -> BackendResult<Vec<Option<Entry>>> {
        let mut script = cmd("EVAL");
        script
            .arg(include_str!("obtain.lua"))
            .arg(2 + 2 * candidates.len())
            .arg(MARK)
            .arg(EXPIRIES);
        for key in candidates.iter().flat_map(Entry::keys) {
            script.arg(prefixed(&key));
        }
        script.arg(keep_ms).arg(keep_ms / SLACK_DIVISOR).arg(limit);
        for candidate in &candidates {
            script.arg(candidate.encode());
        }

        self.with(|redis| {
            for (setting, wanted) in DURABLE.into_iter().filter(|_| !self.is_managed) {
                let found: Vec<String> = cmd("CONFIG").arg("GET").arg(setting).query(redis)?;
                if found != [setting, wanted] {
                    return Err(
                        format!("Redis could lose secrets; it needs `{setting} {wanted}`").into(),
                    );
                }
            }
            let entries: Vec<Vec<u8>> = script.query(redis)?;
            Ok(entries.iter().map(|entry| Entry::decode(entry)).collect())
        })
    }

    fn get(&self, key: &str) -> BackendResult<Option<Entry>> {
        self.with(|redis| read(redis, key))
    }

    fn get_all(&self, keys: &[String]) -> BackendResult<Vec<Option<Entry>>> {
        let values = self.with(|redis| values(redis, keys))?;
        Ok(values
            .iter()
            .map(|value| value.as_deref().and_then(Entry::decode))
            .collect())
    }

    fn erase(&self, tenant: &str, name: Option<&str>) -> BackendResult<Vec<String>> {
        let notes = prefixed(&key('e', tenant, ""));
        self.with(|redis| {
            if let Some(name) = name
                && let Some(entry) = read(redis, &key('n', tenant, name))?
            {
                let [pseudonym, name] = entry.keys().map(|key| prefixed(&key));
                let mut change = redis::pipe();
                change
                    .atomic()
                    .cmd("SADD")
                    .arg(&notes)
                    .arg(entry.person.secret.pseudonym());
                change.cmd("DEL").arg(&pseudonym).arg(name);
                change
                    .cmd("ZREM")
                    .arg(EXPIRIES)
                    .arg(pseudonym)
                    .exec(redis)?;
            }

            // An expired entry may also remain in the files.
            if !self.is_managed {
                purge(redis)?;
            }
            Ok(cmd("SMEMBERS").arg(&notes).query(redis)?)
        })
    }

    fn remove_note(&self, tenant: &str, pseudonym: &str) -> BackendResult<()> {
        self.with(|redis| {
            Ok(cmd("SREM")
                .arg(prefixed(&key('e', tenant, "")))
                .arg(pseudonym)
                .exec(redis)?)
        })
    }
}
