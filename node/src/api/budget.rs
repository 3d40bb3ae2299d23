//! The memory budget of one service, which covers unfinished requests, events in flight and unread responses.
//!
//! Each connection has an [`Account`], and each buffer owns a [`Charge`] on that account. A charge never
//! waits, so calls cannot block each other. When the total exceeds [`BYTES_MAX`], the service closes the
//! largest connection of the client that uses the most memory, so a flood evicts only itself. The audit log
//! and `cybermesh_refused_total` count each eviction as `api.full`.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use cybermesh_engine::Submitter;
use cybermesh_proto::{Code, Digest, Refusal};
use futures::channel::oneshot;

use crate::audit::Refusals;

/// All connections of a service share 128 MiB, which fits the largest receipt even in base64.
const BYTES_MAX: usize = 128 * 1024 * 1024;
/// Above 96 MiB, calls stop reading ahead, so that honest load slows down before a connection is closed.
const READ_AHEAD_MAX: usize = BYTES_MAX / 4 * 3;

/// The process-wide counter for connection IDs.
static CONNECTIONS: AtomicU64 = AtomicU64::new(0);

/// A future that completes when the connection has to be closed.
pub(super) type Evicted = oneshot::Receiver<()>;

/// The accounts of one service.
pub(super) struct Budget {
    /// The setting that names the address of the service.
    listener: &'static str,
    /// The reference is weak because a stopping node waits until all clones are dropped, and a connection may
    /// outlive its listener.
    refusals: Weak<Refusals>,
    ledger: Mutex<BudgetState>,
}

#[derive(Default)]
struct BudgetState {
    total: usize,
    connections: BTreeMap<u64, Usage>,
}

struct Usage {
    client: Submitter,
    from: IpAddr,
    bytes: usize,
    /// Dropping this sender completes [`Evicted`].
    _open: oneshot::Sender<()>,
}

/// The part of the budget that one connection uses.
pub(super) struct Account {
    budget: Arc<Budget>,
    connection: u64,
    pub(super) client: Submitter,
}

/// A number of bytes that counts against an account until this value is dropped.
pub(super) struct Charge {
    account: Arc<Account>,
    bytes: usize,
}

impl Budget {
    pub(super) fn new(listener: &'static str, refusals: Weak<Refusals>) -> Arc<Self> {
        Arc::new(Self { listener, refusals, ledger: Mutex::default() })
    }

    /// Opens the account of a new connection. A connection without a certificate counts as a separate client.
    pub(super) fn open(
        self: &Arc<Self>,
        certificate: Option<Digest>,
        from: IpAddr,
    ) -> (Arc<Account>, Evicted) {
        let connection = CONNECTIONS.fetch_add(1, Ordering::Relaxed);
        let client = certificate.map_or(Submitter::Connection(connection), Submitter::Certificate);
        let (open, evicted) = oneshot::channel();
        self.lock().connections.insert(connection, Usage { client, from, bytes: 0, _open: open });
        (Arc::new(Account { budget: Arc::clone(self), connection, client }), evicted)
    }

    fn lock(&self) -> MutexGuard<'_, BudgetState> {
        self.ledger.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl BudgetState {
    /// Removes the largest connection of the client that uses the most memory.
    fn evict(&mut self) -> Option<Usage> {
        let mut clients = BTreeMap::<_, usize>::new();
        for usage in self.connections.values() {
            let sum = clients.entry(usage.client).or_default();
            *sum = sum.saturating_add(usage.bytes);
        }
        let (&largest, _) =
            self.connections.iter().max_by_key(|(_, usage)| (clients.get(&usage.client), usage.bytes))?;
        let usage = self.connections.remove(&largest)?;
        self.total = self.total.saturating_sub(usage.bytes);
        Some(usage)
    }
}

impl Account {
    pub(super) fn charge(self: &Arc<Self>, bytes: usize) -> Charge {
        let mut charge = Charge { account: Arc::clone(self), bytes: 0 };
        charge.set(bytes);
        charge
    }

    /// Returns whether the budget allows `bytes` of optional buffering.
    pub(super) fn can_spare(&self, bytes: usize) -> bool {
        self.budget.lock().total.saturating_add(bytes) <= READ_AHEAD_MAX
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        self.budget.lock().connections.remove(&self.connection);
    }
}

impl Charge {
    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Changes the amount, and evicts connections while the budget is exceeded.
    pub(super) fn set(&mut self, bytes: usize) {
        let before = std::mem::replace(&mut self.bytes, bytes);
        if before == bytes {
            return;
        }
        let budget = &self.account.budget;
        let mut ledger = budget.lock();
        // An evicted connection no longer counts, because its buffers are about to be freed.
        let Some(usage) = ledger.connections.get_mut(&self.account.connection) else { return };
        usage.bytes = usage.bytes.saturating_sub(before).saturating_add(bytes);
        ledger.total = ledger.total.saturating_sub(before).saturating_add(bytes);
        while ledger.total > BYTES_MAX
            && let Some(usage) = ledger.evict()
        {
            let note = format!(
                "the memory budget is exhausted, so the node closed this connection, which used {} bytes",
                usage.bytes
            );
            if let Some(refusals) = budget.refusals.upgrade() {
                refusals.add(budget.listener, usage.from, Refusal::new(Code::ApiFull, note));
            }
        }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.set(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_with_many_small_connections_is_evicted_before_a_larger_connection() {
        let budget = Budget::new("api.listen", Weak::new());
        let open = |certificate: u8, eighths: usize| {
            let (account, evicted) = budget.open(Some(Digest::new([certificate; 32])), [0; 4].into());
            (account.charge(BYTES_MAX / 8 * eighths), evicted)
        };
        let mut all = [open(1, 1), open(1, 2), open(1, 1), open(1, 1), open(2, 4)];
        let closed = all.each_mut().map(|(_, evicted)| evicted.try_recv().is_err());
        assert_eq!(closed, [false, true, false, false, false]);
        drop(all);
        let ledger = budget.lock();
        assert_eq!((ledger.total, ledger.connections.len()), (0, 0));
    }
}
