//! Divides the connections of one listener among its clients.
//!
//! A connection is *pending* until its certificate or a request shows a grant. The connection then
//! has a slot, which counts for the principal of its newest request. If that principal loses its
//! grants, the connection is pending again.
//!
//! **Guarantees.** Pending connections use no slot. If too many are pending, the oldest connection
//! of the busiest address range is closed. If the slots run out, the oldest connection of the
//! busiest principal is closed. A flood therefore evicts only itself.
//!
//! **Refusals.** A principal other than `local` gets at most a quarter of the slots, and then
//! `api.full`.
//!
//! **Agents** have slots of their own, so a fleet evicts no other client. An agent with too many
//! connections loses its oldest. If these slots run out, the oldest connection of the busiest
//! tenant is closed.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cybermesh_proto::peer::address_range;
use cybermesh_proto::scope::tenant_of;
use cybermesh_proto::{Code, Refusal};
use cybermesh_service::limiter::oldest_of_busiest;
use prometheus::IntGauge;
use tokio::time::Instant;

use super::budget::Registration;
use super::metrics::Metrics;
use crate::access::{Identity, LOCAL, TableCache};
use crate::audit::Recorder;
use crate::runtime::{lock, ticker};

/// A connection may be pending for 10 s, enough to show a token or to read a refusal.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(10);
/// An idle connection loses its slot within 1 s after its grant has ended.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// An agent may have 4 connections, so that it can reconnect before the node notices a dead one.
const AGENT_CONNECTIONS_MAX: usize = 4;

/// The connection limits and protocols of one service.
#[derive(Clone, Copy)]
pub(crate) struct ServiceLimits {
    /// The name of the setting that configures the listen address.
    pub(crate) setting: &'static str,
    /// The maximum number of connections with a grant.
    pub(crate) slots: usize,
    /// The maximum number of connections of agents. Host keys have as many again.
    pub(crate) agents: usize,
    /// The maximum number of connections that have finished their handshake, but have shown no
    /// grant.
    pub(crate) pending: usize,
    /// The number of answers after which a pending connection is closed. No rate limits a stranger,
    /// so it must pay for further answers with a handshake.
    pub(crate) pending_answers: usize,
    /// The ALPN protocols that the service offers.
    pub(crate) protocols: &'static [&'static [u8]],
}

impl ServiceLimits {
    /// Returns the maximum number of all connections.
    pub(crate) const fn connections(&self) -> usize {
        self.slots + 2 * self.agents + self.pending
    }
}

/// The open connections of one listener.
pub(crate) struct Slots {
    limits: ServiceLimits,
    recorder: Recorder,
    pending_gauge: IntGauge,
    granted_gauge: IntGauge,
    agents_gauge: IntGauge,
    connections: Mutex<Connections>,
}

/// The key of each map is the connection's ID, so the oldest connection comes first.
#[derive(Default)]
struct Connections {
    /// The pending connections, each with its deadline.
    pending: BTreeMap<u64, (Entry, Instant)>,
    granted: BTreeMap<u64, (Entry, Arc<Identity>)>,
    agents: BTreeMap<u64, (Entry, Arc<Identity>)>,
}

struct Entry {
    from: IpAddr,
    registration: Arc<Registration>,
    /// The answers that the connection has got while it was pending.
    answers: usize,
}

impl Slots {
    pub(crate) fn new(limits: ServiceLimits, recorder: Recorder, metrics: &Metrics) -> Self {
        let [pending_gauge, granted_gauge, agents_gauge] =
            ["pending", "granted", "agent"].map(|state| {
                metrics
                    .connections
                    .with_label_values(&[limits.setting, state])
            });
        Self {
            limits,
            recorder,
            pending_gauge,
            granted_gauge,
            agents_gauge,
            connections: Mutex::default(),
        }
    }

    /// Adds a pending connection.
    pub(crate) fn open(&self, from: IpAddr, registration: Arc<Registration>) {
        let deadline = Instant::now() + LOGIN_TIMEOUT;
        self.change(|all| {
            all.pending.insert(
                registration.id,
                (
                    Entry {
                        from,
                        registration,
                        answers: 0,
                    },
                    deadline,
                ),
            )
        });
    }

    /// Counts an answer as `weight` answers, and returns whether it is the last one that a pending
    /// connection gets.
    pub(crate) fn is_last_answer(&self, id: u64, weight: usize) -> bool {
        let mut all = lock(&self.connections);
        let Some((entry, _)) = all.pending.get_mut(&id) else {
            return false;
        };
        entry.answers = entry.answers.saturating_add(weight);
        entry.answers >= self.limits.pending_answers
    }

    /// Counts a connection for a principal that has a grant.
    pub(crate) fn count_for(&self, id: u64, identity: &Arc<Identity>) -> Result<(), Refusal> {
        if identity.agent().is_some() {
            self.count_for_agent(id, identity);
            return Ok(());
        }
        let share = self.limits.slots / 4;
        self.change(|all| {
            let is_same =
                |(_, known): &(Entry, Arc<Identity>)| known.principal == identity.principal;
            let needs_slot =
                identity.principal != LOCAL && !all.granted.get(&id).is_some_and(is_same);
            if needs_slot && all.granted.values().filter(|slot| is_same(slot)).count() >= share {
                let note = format!("{} already has {share} connections", identity.principal);
                return Err(Refusal::new(Code::ApiFull, note));
            }
            // An evicted connection has no entry, and fails at its next read or write.
            if let Some(entry) = all.remove(id) {
                all.granted.insert(id, (entry, Arc::clone(identity)));
            }
            Ok(())
        })
    }

    fn count_for_agent(&self, id: u64, identity: &Arc<Identity>) {
        self.change(|all| {
            let is_same =
                |(_, known): &(Entry, Arc<Identity>)| known.principal == identity.principal;
            let has_slot = all.agents.get(&id).is_some_and(is_same);
            let Some(entry) = all.remove(id) else { return };
            if !has_slot {
                let others = all.agents.iter().rev().filter(|(_, slot)| is_same(slot));
                let oldest = others.map(|(id, _)| *id).nth(AGENT_CONNECTIONS_MAX - 1);
                let note = "the agent has opened newer connections";
                self.evict(all, oldest, Refusal::new(Code::ApiFull, note));
            }
            all.agents.insert(id, (entry, Arc::clone(identity)));
        });
    }

    /// Forgets a connection that has ended.
    pub(crate) fn release(&self, id: u64) {
        self.change(|all| all.remove(id));
    }

    /// Takes the slots from principals without a grant, and closes connections that were pending
    /// for too long.
    pub(crate) async fn watch(self: Arc<Self>, table: Arc<TableCache>) {
        let mut ticks = ticker(CHECK_INTERVAL);
        loop {
            ticks.tick().await;
            let granted = lock(&self.connections).identities();
            for (id, identity) in granted {
                match table.has_grant(&identity).await {
                    Ok(true) => {}
                    Ok(false) => self.take_slot(id, &identity),
                    // A stream sends no further request, so it could never regain a slot that a
                    // failed read took.
                    Err(_) => break,
                }
            }
            self.close_overdue(Instant::now());
        }
    }

    /// Makes a connection pending again, unless it has shown another credential meanwhile.
    fn take_slot(&self, id: u64, identity: &Identity) {
        self.change(|all| {
            if all
                .granted
                .get(&id)
                .or(all.agents.get(&id))
                .is_some_and(|(_, known)| **known == *identity)
                && let Some(entry) = all.remove(id)
            {
                all.pending
                    .insert(id, (entry, Instant::now() + LOGIN_TIMEOUT));
            }
        });
    }

    fn close_overdue(&self, now: Instant) {
        self.change(|all| {
            for (_, (entry, _)) in all
                .pending
                .extract_if(.., |_, (_, deadline)| *deadline <= now)
            {
                entry.registration.close();
            }
        });
    }

    /// Applies a change that adds at most one connection to each map, and then restores the limits.
    fn change<T>(&self, change: impl FnOnce(&mut Connections) -> T) -> T {
        let mut all = lock(&self.connections);
        let result = change(&mut all);

        if all.pending.len() > self.limits.pending {
            let id = oldest_of_busiest(
                all.pending
                    .iter()
                    .map(|(id, (entry, _))| (address_range(entry.from), *id)),
            );
            let note = "newer connections evicted this one before it showed a grant";
            self.evict(&mut all, id, Refusal::new(Code::ApiSilent, note));
        }
        if all.granted.len() > self.limits.slots {
            let id = oldest_of_busiest(
                all.granted
                    .iter()
                    .map(|(id, (_, identity))| (&identity.principal, *id)),
            );
            let note = "all slots were in use, and this connection's principal had the most";
            self.evict(&mut all, id, Refusal::new(Code::ApiFull, note));
        }
        // The gateways of a fleet must not evict its agents.
        for (is_host, name) in [(false, "agents"), (true, "host keys")] {
            let is_in_pool =
                |identity: &Identity| identity.agent().is_some_and(|key| key.is_host == is_host);
            let pool = all
                .agents
                .iter()
                .filter(|(_, (_, identity))| is_in_pool(identity));
            if all.agents.len() > self.limits.agents && pool.clone().count() > self.limits.agents {
                let id = oldest_of_busiest(
                    pool.map(|(id, (_, identity))| (tenant_of(&identity.principal), *id)),
                );
                let note = format!(
                    "all slots of {name} were in use, and this connection's tenant had the most"
                );
                self.evict(&mut all, id, Refusal::new(Code::ApiFull, note));
            }
        }

        self.agents_gauge.set(all.agents.len() as i64);
        self.pending_gauge.set(all.pending.len() as i64);
        self.granted_gauge.set(all.granted.len() as i64);
        result
    }

    fn evict(&self, all: &mut Connections, id: Option<u64>, reason: Refusal) {
        let Some(entry) = id.and_then(|id| all.remove(id)) else {
            return;
        };
        entry.registration.close();
        self.recorder
            .refused(self.limits.setting, entry.from, reason);
    }
}

impl Connections {
    /// Lists the connections that have a slot.
    fn identities(&self) -> Vec<(u64, Arc<Identity>)> {
        let slots = self.granted.iter().chain(&self.agents);
        slots
            .map(|(id, (_, identity))| (*id, Arc::clone(identity)))
            .collect()
    }

    fn remove(&mut self, id: u64) -> Option<Entry> {
        match self.granted.remove(&id).or_else(|| self.agents.remove(&id)) {
            Some((entry, _)) => Some(entry),
            None => self.pending.remove(&id).map(|(entry, _)| entry),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::budget::{ApiBudget, Evicted};

    fn slots() -> Slots {
        let limits = ServiceLimits {
            setting: "api.listen",
            slots: 8,
            agents: 6,
            pending: 3,
            pending_answers: 16,
            protocols: &[],
        };
        Slots::new(
            limits,
            Recorder::default(),
            &Metrics::new(&prometheus::Registry::new()),
        )
    }

    fn key(name: &str) -> Arc<Identity> {
        Arc::new(Identity::of_api_key(&format!("cmk_0_{name}")).unwrap())
    }

    fn open(slots: &Slots, host: u8) -> (u64, Evicted) {
        let from = [192, 0, 2, host].into();
        let (registration, evicted) = ApiBudget::new(Recorder::default()).open("api.listen", from);
        let id = registration.id;
        slots.open(from, registration);
        (id, evicted)
    }

    fn log_in(slots: &Slots, name: &str) -> (u64, Evicted) {
        let connection = open(slots, 1);
        slots.count_for(connection.0, &key(name)).unwrap();
        connection
    }

    fn log_in_agent(slots: &Slots, path: &str) -> (u64, Evicted) {
        let connection = open(slots, 1);
        slots
            .count_for(connection.0, &Arc::new(Identity::of_agent(path)))
            .unwrap();
        connection
    }

    fn closed<const N: usize>(connections: &mut [(u64, Evicted); N]) -> [bool; N] {
        connections
            .each_mut()
            .map(|(_, evicted)| evicted.try_recv().is_err())
    }

    #[test]
    fn pending_flood_evicts_only_its_own_address() {
        let slots = slots();
        let mut connections = [9, 1, 1, 1, 1].map(|host| open(&slots, host));
        assert_eq!(closed(&mut connections), [false, true, true, false, false]);
    }

    #[test]
    fn ninth_connection_evicts_the_oldest_of_a_busiest_principal() {
        let slots = slots();
        let mut connections =
            ["a", "b", "b", "c", "c", "d", "d", "e", "f"].map(|name| log_in(&slots, name));
        assert_eq!(
            closed(&mut connections),
            [false, true, false, false, false, false, false, false, false]
        );
    }

    #[test]
    fn fleet_evicts_neither_a_client_nor_the_agent_of_a_smaller_tenant() {
        let slots = slots();
        let mut others = [log_in(&slots, "a"), log_in_agent(&slots, "globex/a")];
        let mut fleet: [_; 9] =
            std::array::from_fn(|host| log_in_agent(&slots, &format!("acme/{host}")));
        assert_eq!(closed(&mut others), [false; 2]);
        assert_eq!(
            closed(&mut fleet),
            [true, true, true, true, false, false, false, false, false]
        );
    }

    #[test]
    fn host_keys_evict_only_each_other() {
        let slots = slots();
        let mut agents: [_; 6] =
            std::array::from_fn(|host| log_in_agent(&slots, &format!("acme/{host}")));
        let mut hosts: [_; 7] = std::array::from_fn(|host| {
            let mut identity = Identity::of_agent(&format!("acme/host-{host}"));
            if let crate::access::Credential::Agent(key) = &mut identity.credential {
                key.is_host = true;
            }
            let connection = open(&slots, 1);
            slots.count_for(connection.0, &Arc::new(identity)).unwrap();
            connection
        });
        assert_eq!(closed(&mut agents), [false; 6]);
        assert_eq!(
            closed(&mut hosts),
            [true, false, false, false, false, false, false]
        );
    }

    #[test]
    fn fifth_connection_of_an_agent_evicts_its_oldest() {
        let slots = slots();
        let mut connections =
            ["t/b", "t/a", "t/a", "t/a", "t/a", "t/a"].map(|path| log_in_agent(&slots, path));
        assert_eq!(
            closed(&mut connections),
            [false, true, false, false, false, false]
        );
    }

    #[test]
    fn connection_counts_for_the_principal_of_its_newest_request() {
        let slots = slots();
        let [first, second, third] = ["a", "a", "b"].map(|name| log_in(&slots, name));
        assert!(slots.count_for(second.0, &key("a")).is_ok());
        assert_eq!(
            slots.count_for(third.0, &key("a")).unwrap_err().code,
            Code::ApiFull
        );
        slots.count_for(first.0, &key("b")).unwrap();
        assert!(slots.count_for(third.0, &key("a")).is_ok());
    }

    #[test]
    fn only_connections_without_a_grant_end_at_the_deadline() {
        let slots = slots();
        let begun = Instant::now();
        let mut connections = [
            open(&slots, 1),
            log_in(&slots, "revoked"),
            log_in(&slots, "renewed"),
        ];
        slots.take_slot(connections[1].0, &key("revoked"));
        slots.take_slot(connections[2].0, &key("expired"));
        slots.close_overdue(begun);
        assert_eq!(closed(&mut connections), [false; 3]);
        slots.close_overdue(Instant::now() + LOGIN_TIMEOUT);
        assert_eq!(closed(&mut connections), [true, true, false]);
    }
}
