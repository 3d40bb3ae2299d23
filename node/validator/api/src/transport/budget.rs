//! The memory budget of a node's API, which covers unfinished requests, events in flight and unread
//! responses.
//!
//! A client is a principal, or a loopback connection without a credential. Each request has an
//! [`Account`], and each buffer owns a [`Charge`] on that account. A charge never waits, so calls
//! cannot block each other. When a client exceeds its share, the node closes that client's largest
//! connection. When all clients together exceed the budget, the node does the same to the client
//! that uses the most. A flood therefore evicts only itself. The audit log and
//! `cybermesh_refused_total` count each eviction as `api.full`. Agents have a second budget, so a
//! fleet evicts no other client.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use cybermesh_engine::ItemSender;
use cybermesh_proto::hash::sha256;
use cybermesh_proto::{Code, Refusal};
use futures::channel::oneshot;

use crate::audit::Recorder;
use crate::runtime::lock;

/// All agents share 256 MiB, and so do all other clients.
const BYTES_MAX: usize = 256 * 1024 * 1024;
/// One client may use 64 MiB, so three flooding clients leave a share for the others.
const CLIENT_BYTES_MAX: usize = 64 * 1024 * 1024;

/// The process-wide counter for connection IDs.
static CONNECTIONS: AtomicU64 = AtomicU64::new(0);

/// A future that completes when the connection has to be closed.
pub(crate) type Evicted = oneshot::Receiver<()>;

/// The accounts of the gRPC and HTTP servers.
pub(crate) struct ApiBudget {
    recorder: Recorder,
    ledger: Mutex<Ledger>,
}

#[derive(Default)]
struct Ledger {
    /// The bytes of all clients, by [`pool`].
    totals: [usize; 2],
    /// The bytes of each client that uses any.
    clients: BTreeMap<ItemSender, usize>,
    connections: BTreeMap<u64, Usage>,
}

struct Usage {
    /// The setting that names the address of the service.
    listener: &'static str,
    from: IpAddr,
    /// The bytes by client. A proxy sends the requests of several clients over one connection.
    bytes: BTreeMap<ItemSender, usize>,
    /// Dropping this sender completes [`Evicted`].
    _open: oneshot::Sender<()>,
}

/// The entry of an open connection in the budget.
pub(crate) struct Registration {
    budget: Arc<ApiBudget>,
    pub(crate) id: u64,
}

/// The part of the budget that one client uses on one connection.
pub(crate) struct Account {
    connection: Arc<Registration>,
    pub(crate) client: ItemSender,
}

/// A number of bytes that counts against an account until this value is dropped.
pub(crate) struct Charge {
    account: Arc<Account>,
    bytes: usize,
}

impl ApiBudget {
    pub(crate) fn new(recorder: Recorder) -> Arc<Self> {
        Arc::new(Self {
            recorder,
            ledger: Mutex::default(),
        })
    }

    /// Registers a new connection.
    pub(crate) fn open(
        self: &Arc<Self>,
        listener: &'static str,
        from: IpAddr,
    ) -> (Arc<Registration>, Evicted) {
        let id = CONNECTIONS.fetch_add(1, Ordering::Relaxed);
        let (open, evicted) = oneshot::channel();
        lock(&self.ledger).connections.insert(
            id,
            Usage {
                listener,
                from,
                bytes: BTreeMap::new(),
                _open: open,
            },
        );
        (
            Arc::new(Registration {
                budget: Arc::clone(self),
                id,
            }),
            evicted,
        )
    }
}

/// Returns which of the two budgets a client uses.
fn pool(client: ItemSender) -> usize {
    matches!(client, ItemSender::Agent(_)).into()
}

/// Replaces `before` by `after` in a client's sum, and removes a sum of 0.
fn adjust(sums: &mut BTreeMap<ItemSender, usize>, client: ItemSender, before: usize, after: usize) {
    let sum = sums.entry(client).or_default();
    *sum = sum.saturating_sub(before).saturating_add(after);
    if *sum == 0 {
        sums.remove(&client);
    }
}

impl Ledger {
    fn bytes_of(&self, client: ItemSender) -> usize {
        self.clients.get(&client).copied().unwrap_or(0)
    }

    /// Replaces `before` by `after` in the sums of a client and of its budget.
    fn adjust(&mut self, client: ItemSender, before: usize, after: usize) {
        adjust(&mut self.clients, client, before, after);
        let total = &mut self.totals[pool(client)];
        *total = total.saturating_sub(before).saturating_add(after);
    }

    /// Removes one connection if `client` exceeds its share, or if all clients exceed the budget.
    fn evict(&mut self, client: ItemSender) -> Option<Usage> {
        let client = if self.bytes_of(client) > CLIENT_BYTES_MAX {
            client
        } else if self.totals[pool(client)] > BYTES_MAX {
            let rivals = self
                .clients
                .iter()
                .filter(|(other, _)| pool(**other) == pool(client));
            *rivals.max_by_key(|(_, bytes)| **bytes)?.0
        } else {
            return None;
        };
        let (&largest, _) = self
            .connections
            .iter()
            .max_by_key(|(_, usage)| usage.bytes.get(&client))?;
        self.remove(largest)
    }

    fn remove(&mut self, id: u64) -> Option<Usage> {
        let usage = self.connections.remove(&id)?;
        for (client, bytes) in &usage.bytes {
            self.adjust(*client, *bytes, 0);
        }
        Some(usage)
    }
}

impl Registration {
    pub(crate) fn account(self: &Arc<Self>, client: ItemSender) -> Arc<Account> {
        Arc::new(Account {
            connection: Arc::clone(self),
            client,
        })
    }

    /// All requests without a login count as one client, so a flood of them evicts only itself.
    pub(crate) fn anonymous_account(self: &Arc<Self>) -> Arc<Account> {
        self.account(ItemSender::Principal(sha256(&[])))
    }

    pub(crate) fn is_open(&self) -> bool {
        lock(&self.budget.ledger).connections.contains_key(&self.id)
    }

    /// Makes the connection fail at its next read or write.
    pub(crate) fn close(&self) {
        lock(&self.budget.ledger).remove(self.id);
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        lock(&self.budget.ledger).connections.remove(&self.id);
    }
}

impl Account {
    pub(crate) fn charge(self: &Arc<Self>, bytes: usize) -> Charge {
        let mut charge = Charge {
            account: Arc::clone(self),
            bytes: 0,
        };
        charge.set(bytes);
        charge
    }

    /// Returns whether the connection still counts. The calls of an evicted connection must take no
    /// more memory.
    pub(crate) fn is_open(&self) -> bool {
        self.connection.is_open()
    }

    /// Returns whether the budget allows `bytes` of optional buffering. Calls stop reading ahead at
    /// three quarters of either limit, so that honest load slows down before a connection is
    /// closed.
    pub(crate) fn can_spare(&self, bytes: usize) -> bool {
        let ledger = lock(&self.connection.budget.ledger);
        let fits = |used: usize, limit: usize| used.saturating_add(bytes) <= limit / 4 * 3;
        fits(ledger.totals[pool(self.client)], BYTES_MAX)
            && fits(ledger.bytes_of(self.client), CLIENT_BYTES_MAX)
    }
}

impl Charge {
    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Changes the amount, and evicts connections while a limit is exceeded.
    pub(crate) fn set(&mut self, bytes: usize) {
        let before = std::mem::replace(&mut self.bytes, bytes);
        if before == bytes {
            return;
        }

        let Account { connection, client } = &*self.account;
        let mut ledger = lock(&connection.budget.ledger);
        // An evicted connection no longer counts, because its buffers are about to be freed.
        let Some(usage) = ledger.connections.get_mut(&connection.id) else {
            return;
        };
        adjust(&mut usage.bytes, *client, before, bytes);
        ledger.adjust(*client, before, bytes);

        while let Some(usage) = ledger.evict(*client) {
            let used: usize = usage.bytes.values().sum();
            let note = format!(
                "the memory budget is exhausted, so the node closed this connection, which used {used} bytes"
            );
            connection.budget.recorder.refused(
                usage.listener,
                usage.from,
                Refusal::new(Code::ApiFull, note),
            );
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
    use cybermesh_proto::Digest;

    use super::*;

    /// Opens a connection for each pair of principal and MiB, and returns which of the connections
    /// were closed. The principals from 100 on are agents.
    fn closed<const N: usize>(connections: [(u8, usize); N]) -> [bool; N] {
        let budget = ApiBudget::new(Recorder::default());
        let mut all = connections.map(|(principal, mib)| {
            let (connection, evicted) = budget.open("api.listen", [0; 4].into());
            let client = if principal < 100 {
                ItemSender::Principal
            } else {
                ItemSender::Agent
            };
            (
                connection
                    .account(client(Digest::new([principal; 32])))
                    .charge(mib << 20),
                evicted,
            )
        });
        let closed = all
            .each_mut()
            .map(|(_, evicted)| evicted.try_recv().is_err());
        drop(all);
        let ledger = lock(&budget.ledger);
        assert_eq!(
            (
                ledger.totals,
                ledger.clients.len(),
                ledger.connections.len()
            ),
            ([0; 2], 0, 0)
        );
        closed
    }

    #[test]
    fn principal_above_its_share_loses_its_largest_connection() {
        assert_eq!(
            closed([(2, 60), (1, 20), (1, 30), (1, 15)]),
            [false, false, true, false]
        );
    }

    #[test]
    fn agents_above_their_budget_evict_no_other_client() {
        let connections = [
            (1, 63),
            (100, 60),
            (101, 61),
            (102, 60),
            (103, 60),
            (104, 20),
        ];
        assert_eq!(
            closed(connections),
            [false, false, true, false, false, false]
        );
    }

    #[test]
    fn exhausted_budget_evicts_the_largest_principal_and_not_the_largest_connection() {
        let connections = [(1, 33), (1, 31), (2, 60), (3, 60), (4, 60), (5, 13)];
        assert_eq!(
            closed(connections),
            [true, false, false, false, false, false]
        );
    }
}
