//! The tickets, agents and sources of a [random scenario](crate::scenario). Agents enrol,
//! acknowledge, fall silent and are removed, and some of their events are hostile.

use cybermesh_fixtures::agents::{
    enforcement, issue_ticket, remove_agent, with_groups, withdraw_ticket,
};
use cybermesh_fixtures::fake::key_list;
use cybermesh_fixtures::rng::Rng;
use cybermesh_model::rows::{AgentRow, keys};
use cybermesh_proto::Height;
use cybermesh_proto::consensus::Item;
use cybermesh_proto::message::pb::control::v1::governance_transaction::Action;
use cybermesh_proto::message::pb::event::v1::{Enrolment, Event, SourceReport};
use cybermesh_proto::message::{AGENT_PAYLOAD_TYPE, Enforcement, EnforcementFailure};
use cybermesh_proto::wire::{List, Text};
use prost::Message as _;

use crate::accounts::Account;
use crate::agents::{kid, signed_by};
use crate::chain::TestChain;
use crate::items::{signed, with_payload};
use crate::system_items::parameters;

/// The scopes of tickets. The last tenant exists only after a grant has named it.
const SCOPES: [&str; 6] = [
    "acme",
    "acme/edge",
    "acme/edge",
    "acme/edge-2",
    "globex/edge",
    "hooli/edge",
];
/// The ends of the paths of agents. Some of them are prefixes of others.
const NAMES: [&str; 9] = ["a", "a/x", "ab", "b", "c", "d", "e", "edge", "edge/a"];

/// A key that an item has named, with the scope of a ticket or the path of an agent.
#[derive(Clone)]
struct Named {
    key: String,
    scope: String,
}

/// The next step of a fleet.
pub(crate) enum Step {
    /// Administrators sign this action.
    Govern(Action),
    /// A host sends this event.
    Send(Item),
}

/// All keys that a scenario has tried to register or to enrol.
#[derive(Default)]
pub(crate) struct Fleet {
    tickets: Vec<Named>,
    agents: Vec<Named>,
}

impl Fleet {
    pub(crate) fn step(
        &mut self,
        rng: &mut Rng,
        chain: &TestChain,
        accounts: &[Account],
        now_ms: u64,
    ) -> Step {
        if rng.once_in(6) {
            return Step::Send(report(rng, chain, accounts, now_ms));
        }
        if self.tickets.is_empty() || rng.once_in(20) {
            return Step::Govern(self.issue(rng, now_ms));
        }
        if self.agents.is_empty() || rng.once_in(3) {
            return Step::Send(self.enrol(rng, chain, now_ms));
        }
        let agent = self.agent(rng, chain);
        match rng.below(40) {
            0 => Step::Govern(withdraw_ticket(
                kid(&recent(rng, &self.tickets, 5).key),
                rng.once_in(2),
            )),
            1 | 2 => Step::Govern(remove_agent(&agent.scope, kid(&agent.key))),
            3..6 => {
                let min = ("agent_ack_min_ms", *rng.pick(&[100, 1000, 5000, 60_000]));
                let quiet = ("agent_ack_quiet_ms", *rng.pick(&[1000, 1000, 5000, 70_000]));
                Step::Govern(parameters(&[min, quiet]))
            }
            _ => Step::Send(self.acknowledge(rng, chain, &agent, now_ms)),
        }
    }

    fn issue(&mut self, rng: &mut Rng, now_ms: u64) -> Action {
        let is_reused = !self.tickets.is_empty() && rng.once_in(10);
        let key = format!("ticket-{}", self.tickets.len() - usize::from(is_reused));
        let scope = *rng.pick(&SCOPES);
        let expires_ms = now_ms + *rng.pick(&[60_000, 1 << 34, 1 << 34, 1 << 34]);
        let action = issue_ticket(
            &key_list(&key),
            scope,
            *rng.pick(&[1, 3, 50]),
            expires_ms,
            rng.once_in(2),
        );
        if !is_reused {
            self.tickets.push(Named {
                key,
                scope: scope.into(),
            });
        }
        with_groups(action, &["edge", "sshd"][..rng.index(3)])
    }

    fn enrol(&mut self, rng: &mut Rng, chain: &TestChain, now_ms: u64) -> Item {
        let ticket = recent(rng, &self.tickets, 3);
        let group = if rng.once_in(10) {
            *rng.pick(&SCOPES)
        } else {
            ticket.scope.as_str()
        };
        let scope = if rng.once_in(20) {
            group.into()
        } else {
            format!("{group}/{}", rng.pick(&NAMES))
        };
        let mut agent = Named {
            key: format!("agent-{}", self.agents.len()),
            scope,
        };
        match rng.below(12) {
            0 if !self.agents.is_empty() => agent = self.agent(rng, chain),
            1 if !self.agents.is_empty() => agent.key = self.agent(rng, chain).key,
            2 => agent.key.clone_from(&ticket.key),
            _ => {}
        }
        let event = if rng.once_in(3) {
            let host = match rng.below(8) {
                0 => agent.key.clone(),
                1 => ticket.key.clone(),
                _ => format!("host-{}", self.agents.len()),
            };
            spoil_host_key(
                rng,
                chain.host_enrolment(&ticket.key, &agent.key, &host, &agent.scope, now_ms),
            )
        } else {
            chain.enrolment(&ticket.key, &agent.key, &agent.scope, now_ms)
        };
        self.agents.push(agent);
        signed_by(&ticket.key, &spoil(rng, event))
    }

    /// Mostly returns one of the newest enrolled agents, so that the older agents fall silent.
    fn agent(&self, rng: &mut Rng, chain: &TestChain) -> Named {
        let is_enrolled = |agent: &&Named| {
            let row = chain.row::<AgentRow>(&keys::agent(&agent.scope));
            row.is_some_and(|row| row.peer.kid == kid(&agent.key))
        };
        let enrolled: Vec<_> = self
            .agents
            .iter()
            .rev()
            .take(40)
            .filter(is_enrolled)
            .collect();
        let among = if rng.once_in(5) {
            enrolled.len()
        } else {
            enrolled.len().min(3)
        };
        if among == 0 || rng.once_in(10) {
            let with_paths: Vec<_> = self
                .agents
                .iter()
                .filter(|agent| agent.scope.contains('/'))
                .collect();
            let stranger = Named {
                key: "stranger".into(),
                scope: "acme/stranger".into(),
            };
            return if with_paths.is_empty() {
                stranger
            } else {
                Named::clone(*rng.pick(&with_paths))
            };
        }
        enrolled[rng.index(among)].clone()
    }

    fn acknowledge(&self, rng: &mut Rng, chain: &TestChain, agent: &Named, now_ms: u64) -> Item {
        let height = chain.parent.height.get() + u64::from(rng.once_in(20));
        let changed_height = Height::new(height.saturating_sub(rng.below(3)));
        let mut signed = Enforcement {
            changed_height,
            ..enforcement(Height::new(height))
        };
        match rng.below(16) {
            0 => signed.paused_until_ms = now_ms + 60_000,
            1 => signed.kinds = List::default(),
            2 => {
                (signed.failed, signed.failures) = (2, List::from([failure("ip", "198.51.100.1")]))
            }
            3 => signed.exceptions = 1,
            4 => signed.dropped_packets = now_ms,
            5 => signed.dropped_packets = i64::MAX as u64 + now_ms % 2,
            _ => {}
        }
        let signed_ms = match rng.below(16) {
            0 => now_ms + 299_999 + rng.below(3),
            1 => now_ms - 299_999 - rng.below(3),
            _ => now_ms - rng.below(50),
        };
        let path = if rng.once_in(15) {
            self.agent(rng, chain).scope
        } else {
            agent.scope.clone()
        };
        signed_by(
            &agent.key,
            &spoil(
                rng,
                chain.acknowledgement(&agent.key, &path, &signed, signed_ms),
            ),
        )
    }
}

/// Mostly reports for the first accounts, so that the sources of the others fall silent.
fn report(rng: &mut Rng, chain: &TestChain, accounts: &[Account], now_ms: u64) -> Item {
    let among = if rng.once_in(4) { accounts.len() } else { 2 };
    let account = &accounts[rng.index(among)];
    let name = if rng.once_in(20) {
        "sshd"
    } else {
        *rng.pick(&["edge/a", "web-1/sshd"])
    };
    let owner = if among > 2 && rng.once_in(3) {
        accounts[rng.index(2)].key.subject.to_string()
    } else {
        String::new()
    };
    let report = SourceReport {
        read: rng.below(1000),
        filtered: rng.below(100),
        refused: rng.below(10),
        dropped: rng.below(10),
        unread_age_ms: *rng.pick(&[0, 300_000, 300_001]),
        retired: rng.once_in(if owner.is_empty() { 5 } else { 2 }),
        events: rng.below(100),
        last_read_ms: now_ms,
        last_event_ms: *rng.pick(&[0, now_ms]),
        last_refused_ms: rng.below(10),
        settings: rng.below(2),
        problem: *rng.pick(&[0, 0, 0, 0, 1, 2, 3, 4, 5, 6, 7]),
        detail: (*rng.pick(&["", "", "", "", "", "no such file", "no such file", "a\nb"])).into(),
        passive: rng.once_in(4),
        owner,
        ..SourceReport::default()
    };
    let age_ms = if rng.once_in(15) {
        300_001
    } else {
        rng.below(50)
    };
    signed(
        account,
        &spoil(
            rng,
            chain.source_report(account, name, report, now_ms - age_ms),
        ),
    )
}

/// Returns the failure of nftables to block a subject, or to run at all if `kind` and `value` are
/// empty.
#[must_use]
pub fn failure(kind: &str, value: &str) -> EnforcementFailure {
    EnforcementFailure {
        output: Text::new("nftables").unwrap(),
        kind: Text::new(kind).unwrap(),
        value: Text::new(value).unwrap(),
        reason: Text::new("refused").unwrap(),
    }
}

fn recent(rng: &mut Rng, all: &[Named], count: usize) -> Named {
    rng.pick(&all[all.len().saturating_sub(count)..]).clone()
}

/// Sometimes makes the host key of an enrolment, or its signatures, invalid.
fn spoil_host_key(rng: &mut Rng, event: Event) -> Event {
    let mut enrolment = Enrolment::decode(&event.payload[..]).unwrap();
    match rng.below(16) {
        0 => enrolment.host_key_list.clear(),
        1 => enrolment.host_key_list.truncate(40),
        2 => enrolment.host_signatures.truncate(1),
        3 => enrolment.host_signatures.clone_from(&enrolment.signatures),
        _ => {}
    }
    with_payload(event, AGENT_PAYLOAD_TYPE, enrolment.encode_to_vec())
}

/// Sometimes makes one field of an event invalid.
fn spoil(rng: &mut Rng, event: Event) -> Event {
    match rng.below(80) {
        0 => Event { seq: 2, ..event },
        1 => Event {
            entity_kind: "host".into(),
            ..event
        },
        2 => Event {
            content_type: "text/plain".into(),
            ..event
        },
        3 => Event {
            tenant: "initech".into(),
            ..event
        },
        4 => with_payload(event, AGENT_PAYLOAD_TYPE, Vec::new()),
        _ => event,
    }
}
