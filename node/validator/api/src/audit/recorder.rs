//! Counts equal entries in memory until the writer takes them.

use std::collections::HashMap;
use std::io;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::{Duration, Instant};

use cybermesh_proto::consensus::LogState;
use cybermesh_proto::merkle::empty_root;
use cybermesh_proto::refusal::ensure;
use cybermesh_proto::scope::tenant_of;
use cybermesh_proto::{Code, Count, Height, Refusal};
use cybermesh_service::time::{now_ms, utc_from_ms};
use tokio::sync::{Semaphore, watch};

use super::budget::LogBudget;
use super::files::LogReader;
use super::line::{Record, line_bytes, printable};
use crate::principals::{AGENT_PREFIX, HOST_PREFIX, LOCAL};
use crate::runtime::{blocking, lock, stopping};

/// At most 65,536 detailed lines are unwritten, which take less than 128 MiB.
const LINES_MAX: usize = 1 << 16;
/// At most 64 unwritten refusals name an address. Further addresses share one line for each
/// listener and code.
const ADDRESSES_MAX: usize = 64;
/// Only the first 32 unwritten refusals keep their details, so that invented names cannot hide
/// other addresses.
const DETAILS_MAX: usize = ADDRESSES_MAX / 2;
/// At most 2 reads of the files run at once, so that auditors cannot starve consensus of disk I/O.
const READS_MAX: usize = 2;
/// Polls wait up to 10 minutes for another entry, because a log that grows costs the chain a report
/// every minute.
const POLLS_WAIT_MAX: Duration = Duration::from_secs(600);

/// The step of a request that an entry describes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum EntryKind {
    /// The node has checked a credential.
    Login,
    /// The node has allowed or refused a request.
    Decision,
    /// The node has allowed a bridge to ask for the status or for single rows of the chain, as it
    /// does all the time.
    Poll,
}

/// A login or a decision.
#[derive(Clone, Debug)]
pub struct Entry {
    /// The step of the request.
    pub kind: EntryKind,
    /// The name of the listener's address setting.
    pub listener: &'static str,
    /// The client's address.
    pub from: IpAddr,
    /// The client's principal. After a failed login, the field has the claimed name or is empty.
    pub principal: String,
    /// The gRPC method or HTTP route.
    pub method: &'static str,
    /// The object of the request.
    pub object: String,
    /// The tenant of the object.
    pub tenant: String,
    /// The certified height whose rights the node has used.
    pub height: Height,
    /// The deciding grant or the kind of credential, or else the refusal.
    pub result: Result<String, Refusal>,
}

/// The fields in which the entries of one line are equal.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
struct Action {
    kind: &'static str,
    listener: &'static str,
    /// The client's address, or `None` for a summary and for the rest of a flood.
    from: Option<IpAddr>,
    principal: String,
    method: &'static str,
    object: String,
    tenant: String,
    refused: Option<Code>,
}

/// The number of equal entries, and the facts of the newest one.
#[derive(Clone, Copy, Debug, Default)]
struct Tally {
    count: u64,
    /// The position among all entries, which orders the lines of one write.
    order: u64,
    at_ms: u64,
    height: Height,
}

#[derive(Debug, Default)]
struct Unwritten {
    /// The entries of principals, by action and reason.
    entries: HashMap<(Action, String), Tally>,
    /// The time at which `entries` must be written.
    due_at: Option<Instant>,
    /// The entries of principals beyond their budget, without address, object and tenant.
    summaries: HashMap<Action, Tally>,
    budget: LogBudget,
    /// The refusals that any client can cause at will, each with its newest reason.
    refusals: HashMap<Action, (String, Tally)>,
    order: u64,
}

impl Unwritten {
    fn next_tally(&mut self, height: Height) -> Tally {
        self.order += 1;
        Tally {
            count: 1,
            order: self.order,
            at_ms: now_ms(),
            height,
        }
    }

    /// Counts an entry of a principal: in a detailed line if the budget allows it, and otherwise in
    /// a summary.
    fn add_entry(
        &mut self,
        action: Action,
        reason: String,
        height: Height,
        wait: Duration,
    ) -> Result<(), Refusal> {
        let line = (action, reason);
        let (
            Action {
                method,
                principal,
                object,
                tenant,
                refused,
                ..
            },
            reason,
        ) = &line;
        let bytes = line_bytes([method, principal, object, tenant, reason]);
        let is_detailed = self.entries.contains_key(&line)
            || (self.entries.len() < LINES_MAX
                && self.budget.spend(
                    account_of(principal),
                    refused.is_some(),
                    bytes,
                    Instant::now(),
                ));
        if !is_detailed {
            return self.add_to_summary(line.0, height);
        }

        let due_at = Instant::now() + wait;
        self.due_at = Some(self.due_at.map_or(due_at, |earlier| earlier.min(due_at)));
        let tally = self.next_tally(height);
        let known = self.entries.entry(line).or_default();
        *known = Tally {
            count: known.count + 1,
            ..tally
        };
        Ok(())
    }

    /// Counts an entry in a summary. If too many summaries wait, the function counts a refusal, so
    /// that the node answers no request without naming its principal. `local` is never refused.
    fn add_to_summary(&mut self, action: Action, height: Height) -> Result<(), Refusal> {
        let principal = account_of(&action.principal).to_owned();
        let action = Action {
            from: None,
            principal,
            object: String::new(),
            tenant: String::new(),
            ..action
        };
        let fits = self.summaries.len() < self.budget.summaries_max()
            || self.summaries.contains_key(&action);
        if !fits && action.principal != LOCAL {
            let refusal = Refusal::new(
                Code::ApiRate,
                "too many different requests wait for the audit log",
            );
            self.add_refusal(action, refusal.clone(), height);
            return Err(refusal);
        }
        let tally = self.next_tally(height);
        let known = self.summaries.entry(action).or_default();
        *known = Tally {
            count: known.count + 1,
            ..tally
        };
        Ok(())
    }

    /// Counts a refusal, with fewer details the more different refusals wait.
    fn add_refusal(&mut self, action: Action, refusal: Refusal, height: Height) {
        let tally = self.next_tally(height);
        let refused = Some(refusal.code);
        let Action {
            kind,
            listener,
            from,
            ..
        } = action;
        let fits = |action: &Action, limit| {
            self.refusals.len() < limit || self.refusals.contains_key(action)
        };
        let mut action = Action {
            refused,
            object: String::new(),
            tenant: String::new(),
            ..action
        };
        if !fits(&action, DETAILS_MAX) {
            action = Action {
                kind,
                listener,
                from,
                refused,
                ..Action::default()
            };
        }
        if !fits(&action, ADDRESSES_MAX) {
            action.from = None;
        }
        let known = self.refusals.entry(action).or_default();
        *known = (
            printable(refusal.note.into_owned()),
            Tally {
                count: known.1.count + 1,
                ..tally
            },
        );
    }
}

/// Returns the name under which a principal spends the budget and appears in summaries. The agents
/// of a tenant share one name, and so do its host keys, so that a fleet takes no more of the log
/// than two clients.
fn account_of(principal: &str) -> &str {
    if principal.starts_with(AGENT_PREFIX) || principal.starts_with(HOST_PREFIX) {
        tenant_of(principal)
    } else {
        principal
    }
}

/// Returns the records of unwritten lines, in the order of their newest entries.
fn records(mut lines: Vec<(Action, String, Tally)>) -> Vec<Record> {
    lines.sort_unstable_by_key(|(.., tally)| tally.order);
    let record = |(action, reason, tally): (Action, String, Tally)| Record {
        index: 0,
        at: utc_from_ms(tally.at_ms),
        kind: action.kind.into(),
        listener: action.listener.into(),
        from: action
            .from
            .map_or_else(|| "others".into(), |from| from.to_string()),
        principal: action.principal,
        method: action.method.into(),
        object: action.object,
        tenant: action.tenant,
        result: action.refused.map_or(Record::OK, Code::name).into(),
        reason,
        height: tally.height.get(),
        count: tally.count,
    };
    lines.into_iter().map(record).collect()
}

/// The handle through which listeners write and read the audit log. Clones share one log.
///
/// A recorder keeps nothing until [`run_writer`](super::run_writer) gives it a log.
#[derive(Clone, Debug)]
pub struct Recorder(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    unwritten: Mutex<Unwritten>,
    is_writable: AtomicBool,
    path: OnceLock<PathBuf>,
    synced: watch::Sender<LogState>,
    reads: Arc<Semaphore>,
}

impl Default for Recorder {
    fn default() -> Self {
        Self(Arc::new(Shared {
            unwritten: Mutex::default(),
            is_writable: AtomicBool::new(true),
            path: OnceLock::new(),
            synced: watch::Sender::new(LogState {
                size: Count::ZERO,
                root: empty_root(),
            }),
            reads: Arc::new(Semaphore::new(READS_MAX)),
        }))
    }
}

impl Recorder {
    /// Counts a refused client that has no principal.
    pub fn refused(&self, listener: &'static str, from: IpAddr, refusal: Refusal) {
        let action = Action {
            kind: "connection",
            listener,
            from: Some(from.to_canonical()),
            ..Action::default()
        };
        self.unwritten().add_refusal(action, refusal, Height::ZERO);
    }

    /// Records a login or a decision. After an error, the caller must answer with that error, which
    /// is counted already.
    ///
    /// A failed login never counts against the principal that it claims.
    pub fn record(&self, entry: Entry) -> Result<(), Refusal> {
        if self.0.path.get().is_none() {
            return Ok(());
        }

        let Entry {
            kind,
            listener,
            from,
            principal,
            method,
            object,
            tenant,
            height,
            result,
        } = entry;
        let is_login = kind == EntryKind::Login;
        let wait = if kind == EntryKind::Poll {
            POLLS_WAIT_MAX
        } else {
            Duration::ZERO
        };
        let action = Action {
            kind: if is_login { "login" } else { "decision" },
            listener,
            from: Some(from.to_canonical()),
            principal: printable(principal),
            method,
            object: printable(object),
            tenant: printable(tenant),
            refused: result.as_ref().err().map(|refusal| refusal.code),
        };

        let mut unwritten = self.unwritten();
        // The check follows the lock, so no entry slips in behind the writer's last write.
        let writable = self.check_writable();
        match (result, writable) {
            (Err(refusal), writable) if is_login || action.principal.is_empty() => {
                unwritten.add_refusal(action, refusal, height);
                writable
            }
            (_, Err(refusal)) => {
                unwritten.add_refusal(action, refusal.clone(), height);
                Err(refusal)
            }
            (Ok(reason), Ok(())) => unwritten.add_entry(action, printable(reason), height, wait),
            (Err(refusal), Ok(())) => unwritten.add_entry(
                action,
                printable(refusal.note.into_owned()),
                height,
                Duration::ZERO,
            ),
        }
    }

    /// Fails with `node.audit_log` while the log cannot be written.
    pub fn check_writable(&self) -> Result<(), Refusal> {
        let is_writable = self.0.is_writable.load(Ordering::Relaxed);
        ensure(
            is_writable,
            Code::NodeAuditLog,
            "the node cannot write its audit log",
        )
    }

    /// Runs a read of the files on a blocking thread.
    pub(crate) async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&LogReader) -> io::Result<T> + Send + 'static,
    ) -> Result<T, Refusal> {
        let permit = Arc::clone(&self.0.reads)
            .acquire_owned()
            .await
            .map_err(|_| stopping())?;
        let reader = LogReader {
            path: self.0.path.get().cloned(),
            synced: self.synced(),
        };
        let done = blocking(permit, move || read(&reader)).await?;
        done.map_err(|error| {
            Refusal::new(
                Code::NodeAuditLog,
                format!("cannot read the audit log: {error}"),
            )
        })
    }

    /// Subscribes to the size and the root of the lines that are on disk.
    pub(super) fn synced(&self) -> watch::Receiver<LogState> {
        self.0.synced.subscribe()
    }

    pub(super) fn attach(&self, path: PathBuf, synced: LogState, hourly_bytes: u64) {
        self.unwritten().budget = LogBudget::new(hourly_bytes);
        self.set_synced(synced);
        self.0.path.get_or_init(|| path);
    }

    pub(super) fn set_synced(&self, synced: LogState) {
        self.0.synced.send_replace(synced);
    }

    pub(super) fn set_writable(&self, is_writable: bool) {
        self.0.is_writable.store(is_writable, Ordering::Relaxed);
    }

    /// Returns whether a listener or a request still has a clone.
    pub(super) fn is_shared(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }

    /// Returns whether a detailed line may wait no longer.
    pub(super) fn has_due_entries(&self, now: Instant) -> bool {
        self.unwritten().due_at.is_some_and(|due_at| due_at <= now)
    }

    pub(super) fn take_entries(&self) -> Vec<Record> {
        let mut unwritten = self.unwritten();
        unwritten.due_at = None;
        let entries = std::mem::take(&mut unwritten.entries);
        drop(unwritten);
        records(
            entries
                .into_iter()
                .map(|((action, reason), tally)| (action, reason, tally))
                .collect(),
        )
    }

    /// Takes the summaries, and the refusals of clients without a principal.
    pub(super) fn take_summaries(&self) -> Vec<Record> {
        let mut unwritten = self.unwritten();
        let refusals = std::mem::take(&mut unwritten.refusals);
        let summaries = std::mem::take(&mut unwritten.summaries);
        drop(unwritten);
        let refusals = refusals
            .into_iter()
            .map(|(action, (reason, tally))| (action, reason, tally));
        let summaries = summaries
            .into_iter()
            .map(|(action, tally)| (action, Record::SUMMARY.into(), tally));
        records(refusals.chain(summaries).collect())
    }

    /// Returns the time for which these summaries and refusals use up their part of the budget.
    pub(super) fn pause_after(&self, summaries: &[Record]) -> Duration {
        let bytes = summaries.iter().map(Record::bytes).sum();
        self.unwritten().budget.pause_after(bytes)
    }

    fn unwritten(&self) -> MutexGuard<'_, Unwritten> {
        lock(&self.0.unwritten)
    }
}

#[cfg(test)]
mod tests;
