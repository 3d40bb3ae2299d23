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

use super::budget::Budget;
use super::files::Reader;
use super::line::{Record, line_bytes, printable};
use crate::principals::{AGENT_PREFIX, LOCAL};
use crate::runtime::{blocking, lock, stopping};

/// At most 65,536 detailed lines are unwritten, which take less than 128 MiB.
const LINES_MAX: usize = 1 << 16;
/// At most 64 unwritten refusals name an address. Further addresses share one line for each listener and code.
const ADDRESSES_MAX: usize = 64;
/// Only the first 32 unwritten refusals keep their details, so that invented names cannot hide other addresses.
const DETAILS_MAX: usize = ADDRESSES_MAX / 2;
/// At most 2 reads of the files run at once, so that auditors cannot starve consensus of disk I/O.
const READS_MAX: usize = 2;

/// The step of a request that an entry describes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum EntryKind {
    /// The node has checked a credential.
    Login,
    /// The node has allowed or refused a request.
    Decision,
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
    /// The entries of principals beyond their budget, without address, object and tenant.
    summaries: HashMap<Action, Tally>,
    budget: Budget,
    /// The refusals that any client can cause at will, each with its newest reason.
    refusals: HashMap<Action, (String, Tally)>,
    order: u64,
}

impl Unwritten {
    fn next_tally(&mut self, height: Height) -> Tally {
        self.order += 1;
        Tally { count: 1, order: self.order, at_ms: now_ms(), height }
    }

    /// Counts an entry of a principal: in a detailed line if the budget allows it, and otherwise in a summary.
    fn add_entry(&mut self, action: Action, reason: String, height: Height) -> Result<(), Refusal> {
        let line = (action, reason);
        let (Action { method, principal, object, tenant, refused, .. }, reason) = &line;
        let bytes = line_bytes([method, principal, object, tenant, reason]);
        let is_detailed = self.entries.contains_key(&line)
            || (self.entries.len() < LINES_MAX
                && self.budget.spend(account_of(principal), refused.is_some(), bytes, Instant::now()));
        if !is_detailed {
            return self.add_to_summary(line.0, height);
        }

        let tally = self.next_tally(height);
        let known = self.entries.entry(line).or_default();
        *known = Tally { count: known.count + 1, ..tally };
        Ok(())
    }

    /// Counts an entry in a summary. If too many summaries wait, the function counts a refusal, so that the node
    /// answers no request without naming its principal. `local` is never refused.
    fn add_to_summary(&mut self, action: Action, height: Height) -> Result<(), Refusal> {
        let principal = account_of(&action.principal).to_owned();
        let action = Action { from: None, principal, object: String::new(), tenant: String::new(), ..action };
        let fits = self.summaries.len() < self.budget.summaries_max() || self.summaries.contains_key(&action);
        if !fits && action.principal != LOCAL {
            let refusal = Refusal::new(Code::ApiRate, "too many different requests wait for the audit log");
            self.add_refusal(action, refusal.clone(), height);
            return Err(refusal);
        }
        let tally = self.next_tally(height);
        let known = self.summaries.entry(action).or_default();
        *known = Tally { count: known.count + 1, ..tally };
        Ok(())
    }

    /// Counts a refusal, with fewer details the more different refusals wait.
    fn add_refusal(&mut self, action: Action, refusal: Refusal, height: Height) {
        let tally = self.next_tally(height);
        let refused = Some(refusal.code);
        let Action { kind, listener, from, .. } = action;
        let fits = |action: &Action, limit| self.refusals.len() < limit || self.refusals.contains_key(action);
        let mut action = Action { refused, object: String::new(), tenant: String::new(), ..action };
        if !fits(&action, DETAILS_MAX) {
            action = Action { kind, listener, from, refused, ..Action::default() };
        }
        if !fits(&action, ADDRESSES_MAX) {
            action.from = None;
        }
        let known = self.refusals.entry(action).or_default();
        *known = (printable(refusal.note.into_owned()), Tally { count: known.1.count + 1, ..tally });
    }
}

/// Returns the name under which a principal spends the budget and appears in summaries. The agents of a tenant share
/// one name, so that a fleet takes no more of the log than one client.
fn account_of(principal: &str) -> &str {
    if principal.starts_with(AGENT_PREFIX) { tenant_of(principal) } else { principal }
}

/// Returns the records of unwritten lines, in the order of their newest entries.
fn records(mut lines: Vec<(Action, String, Tally)>) -> Vec<Record> {
    lines.sort_unstable_by_key(|(.., tally)| tally.order);
    let record = |(action, reason, tally): (Action, String, Tally)| Record {
        index: 0,
        at: utc_from_ms(tally.at_ms),
        kind: action.kind.into(),
        listener: action.listener.into(),
        from: action.from.map_or_else(|| "others".into(), |from| from.to_string()),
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
            synced: watch::Sender::new(LogState { size: Count::ZERO, root: empty_root() }),
            reads: Arc::new(Semaphore::new(READS_MAX)),
        }))
    }
}

impl Recorder {
    /// Counts a refused client that has no principal.
    pub fn refused(&self, listener: &'static str, from: IpAddr, refusal: Refusal) {
        let action =
            Action { kind: "connection", listener, from: Some(from.to_canonical()), ..Action::default() };
        self.unwritten().add_refusal(action, refusal, Height::ZERO);
    }

    /// Records a login or a decision. After an error, the caller must answer with that error, which is counted already.
    ///
    /// A failed login never counts against the principal that it claims.
    pub fn record(&self, entry: Entry) -> Result<(), Refusal> {
        if self.0.path.get().is_none() {
            return Ok(());
        }

        let Entry { kind, listener, from, principal, method, object, tenant, height, result } = entry;
        let is_login = kind == EntryKind::Login;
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
            (Ok(reason), Ok(())) => unwritten.add_entry(action, printable(reason), height),
            (Err(refusal), Ok(())) => {
                unwritten.add_entry(action, printable(refusal.note.into_owned()), height)
            }
        }
    }

    /// Fails with `node.audit_log` while the log cannot be written.
    pub fn check_writable(&self) -> Result<(), Refusal> {
        let is_writable = self.0.is_writable.load(Ordering::Relaxed);
        ensure(is_writable, Code::NodeAuditLog, "the node cannot write its audit log")
    }

    /// Runs a read of the files on a blocking thread.
    pub(crate) async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Reader) -> io::Result<T> + Send + 'static,
    ) -> Result<T, Refusal> {
        let permit = Arc::clone(&self.0.reads).acquire_owned().await.map_err(|_| stopping())?;
        let reader = Reader { path: self.0.path.get().cloned(), synced: self.synced() };
        let done = blocking(permit, move || read(&reader)).await?;
        done.map_err(|error| Refusal::new(Code::NodeAuditLog, format!("cannot read the audit log: {error}")))
    }

    /// Subscribes to the size and the root of the lines that are on disk.
    pub(super) fn synced(&self) -> watch::Receiver<LogState> {
        self.0.synced.subscribe()
    }

    pub(super) fn attach(&self, path: PathBuf, synced: LogState, hourly_bytes: u64) {
        self.unwritten().budget = Budget::new(hourly_bytes);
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

    pub(super) fn take_entries(&self) -> Vec<Record> {
        let entries = std::mem::take(&mut self.unwritten().entries);
        records(entries.into_iter().map(|((action, reason), tally)| (action, reason, tally)).collect())
    }

    /// Takes the summaries, and the refusals of clients without a principal.
    pub(super) fn take_summaries(&self) -> Vec<Record> {
        let mut unwritten = self.unwritten();
        let refusals = std::mem::take(&mut unwritten.refusals);
        let summaries = std::mem::take(&mut unwritten.summaries);
        drop(unwritten);
        let refusals = refusals.into_iter().map(|(action, (reason, tally))| (action, reason, tally));
        let summaries = summaries.into_iter().map(|(action, tally)| (action, Record::SUMMARY.into(), tally));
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
mod tests {
    use super::*;

    fn recorder() -> Recorder {
        let recorder = Recorder::default();
        let empty = *recorder.synced().borrow();
        recorder.attach("audit".into(), empty, 200_000);
        recorder
    }

    fn allowed(principal: &str, object: usize) -> Entry {
        Entry {
            kind: EntryKind::Decision,
            listener: "api.listen",
            from: [127, 0, 0, 1].into(),
            principal: principal.into(),
            method: "Item",
            object: object.to_string(),
            tenant: "acme".into(),
            height: Height::new(1),
            result: Ok("viewer of tenant acme".into()),
        }
    }

    fn failed_login(principal: &str) -> Entry {
        let result = Err(Refusal::new(Code::AuthnDenyApiKey, ""));
        Entry { kind: EntryKind::Login, result, ..allowed(principal, 0) }
    }

    fn total(records: &[Record]) -> u64 {
        records.iter().map(|record| record.count).sum()
    }

    #[test]
    fn entries_that_differ_only_in_height_share_a_line() {
        let recorder = recorder();
        let denied = Entry { result: Err(Refusal::new(Code::AuthzDenyLimits, "no")), ..allowed("key:a", 1) };
        let later = Entry { height: Height::new(2), ..allowed("key:a", 1) };
        for entry in [allowed("key:a", 1), allowed("key:b", 1), denied, later] {
            recorder.record(entry).unwrap();
        }
        let records = recorder.take_entries();
        let lines = records.iter().map(|line| (&*line.principal, &*line.result, line.height, line.count));
        let expected = [("key:b", "ok", 1, 1), ("key:a", "authz.deny.limits", 1, 1), ("key:a", "ok", 2, 2)];
        assert_eq!(lines.collect::<Vec<_>>(), expected);
    }

    #[test]
    fn principal_beyond_its_budget_is_summarized_and_others_keep_their_details() {
        let recorder = recorder();
        (0..5000).for_each(|object| recorder.record(allowed("key:a", object)).unwrap());
        let detailed = total(&recorder.take_entries());
        assert_eq!(detailed, 34);

        let denied = Entry { result: Err(Refusal::new(Code::AuthzDenyLimits, "no")), ..allowed("key:a", 1) };
        for entry in [allowed("key:a", 0), denied, allowed("key:b", 2)] {
            recorder.record(entry).unwrap();
        }
        let objects: Vec<_> = recorder.take_entries().into_iter().map(|line| line.object).collect();
        assert_eq!(objects, ["1", "2"]);
        let [summary] = <[Record; 1]>::try_from(recorder.take_summaries()).unwrap();
        assert_eq!((&*summary.principal, &*summary.method, &*summary.object), ("key:a", "Item", ""));
        assert_eq!((&*summary.result, summary.count), ("ok", 5001 - detailed));
    }

    #[test]
    fn fleet_of_a_tenant_spends_one_budget_and_shares_its_summaries() {
        let recorder = recorder();
        (0..5000).for_each(|host| recorder.record(allowed(&format!("agent:acme/{host}"), 0)).unwrap());
        let detailed = total(&recorder.take_entries());
        recorder.record(allowed("key:a", 0)).unwrap();
        assert_eq!(recorder.take_entries().len(), 1);
        let [summary] = <[Record; 1]>::try_from(recorder.take_summaries()).unwrap();
        assert_eq!((&*summary.principal, summary.count), ("agent:acme", 5000 - detailed));
    }

    #[test]
    fn principal_without_a_line_is_refused_unless_it_is_local() {
        let recorder = recorder();
        let record = |number: usize| recorder.record(allowed(&format!("key:{number}"), 0));
        let refused = (0..1000).find(|number| record(*number).is_err()).unwrap();
        assert_eq!(record(refused).unwrap_err().code, Code::ApiRate);
        assert_eq!(recorder.unwritten().summaries.len(), 256);
        record(refused - 1).unwrap();
        recorder.record(allowed(LOCAL, 0)).unwrap();
    }

    #[test]
    fn failed_logins_stay_bounded_and_spare_the_claimed_principal() {
        let recorder = recorder();
        for number in 0..5000 {
            recorder.record(Entry { object: number.to_string(), ..failed_login("key:a") }).unwrap();
            recorder.record(failed_login(&format!("key:{number}"))).unwrap();
        }
        recorder.record(Entry { from: [10, 0, 0, 1].into(), ..failed_login("key:b") }).unwrap();
        recorder.record(allowed("key:a", 0)).unwrap();
        assert_eq!(recorder.take_entries().len(), 1);
        let refusals = recorder.take_summaries();
        assert_eq!((refusals.len(), total(&refusals)), (DETAILS_MAX + 2, 10_001));
        assert_eq!(refusals.last().unwrap().from, "10.0.0.1");
    }

    #[test]
    fn addresses_beyond_the_limit_share_one_line() {
        let recorder = recorder();
        for host in 0..3000_u32 {
            recorder.refused(
                "api.listen",
                (host / 3).to_be_bytes().into(),
                Refusal::new(Code::AuthnDenyTls, ""),
            );
        }
        let refusals = recorder.take_summaries();
        assert_eq!((refusals.len(), total(&refusals)), (ADDRESSES_MAX + 1, 3000));
        assert!(recorder.take_summaries().is_empty());
    }

    #[test]
    fn unwritable_log_turns_a_decision_into_a_refusal() {
        let recorder = recorder();
        recorder.set_writable(false);
        assert_eq!(recorder.record(allowed("key:a", 0)).unwrap_err().code, Code::NodeAuditLog);
        assert!(recorder.take_entries().is_empty());
        assert_eq!(recorder.take_summaries()[0].result, "node.audit_log");
    }
}
