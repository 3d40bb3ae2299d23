//! Measures how long a change takes to reach every agent of a large fleet.
//!
//! Each simulated agent has its own key, enrolment, login, TLS connection and stream, and rebuilds
//! the proven roots with the agent's [`Follower`]. The agents have no outputs. They verify equal
//! certificates of their streams only once, because real agents would not share two processors. In
//! the second half of the changes, they also acknowledge.

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::body::Body;
use axum::http::Request;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use cybermesh_agent::{Follower, RuleSet, SecretKey, Ticket};
use cybermesh_api::pb::agent_update::Part;
use cybermesh_client::{Channels, Client, Endpoint};
use cybermesh_model::rows::RuleAction;
use cybermesh_producer::host::login_token;
use cybermesh_proto::consensus::Decision;
use cybermesh_proto::event_type::{AGENT_ENFORCED, AGENT_ENROL};
use cybermesh_proto::message::pb::event::v1 as pb;
use cybermesh_proto::message::{Enforcement, Enrolment, agent_event};
use cybermesh_proto::scope::tenant_of;
use cybermesh_proto::wire::encode_canonical;
use cybermesh_proto::{Code, Height};
use cybermesh_service::time::now_ms;
use prost::Message as _;
use tokio::sync::{Mutex, Semaphore, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{interval, timeout};

use super::benchmarks::address;
use super::site::{self, ACK_MIN_MS, DAY_MS, GROUP, LONG_QUIET_MS, now, request};
use super::{Table, readers, violation};
use crate::cluster::TIMEOUT;
use crate::error::ensure;
use crate::figures::{self, Figure, percentile};
use crate::{Plan, TestError};

/// The number of measured changes without acknowledgements, and again with them.
const CHANGES: u64 = 10;
/// The limit of a change's delay without acknowledgements, and with them. The agents' signatures
/// and handshakes fill the nodes' processors, so a change has then taken 7.3 s to reach 1,000
/// agents.
const DELAYS_MS_MAX: [(&str, u32); 2] = [("without", 1000), ("with", 25_000)];
/// At most 32 agents sign and log in at once.
const STARTING_MAX: usize = 32;
/// An agent waits up to 10 s in each request for a receipt.
const RECEIPT_WAIT_MS: u32 = 10_000;

/// The verified decisions, by the bytes of their proofs.
type Verified = Mutex<HashMap<Vec<u8>, Decision>>;

/// What the agents of a fleet share.
struct Shared {
    verified: Verified,
    starting: Semaphore,
    /// The number of applied acknowledgements.
    applied: AtomicUsize,
    /// The number of agents whose acknowledgement of the last change was applied.
    finished: AtomicUsize,
}

/// An enrolled agent without a process.
pub(super) struct Simulated {
    pub(super) path: String,
    key: SecretKey,
    ticket: Arc<Ticket>,
}

pub(super) fn read_ticket(file: &Path) -> Result<Arc<Ticket>, TestError> {
    Ok(Arc::new(
        std::fs::read_to_string(file)?.parse().map_err(violation)?,
    ))
}

/// Returns the transport of a host that has only the ticket.
fn transport(ticket: &Ticket) -> Result<Channels, TestError> {
    let authority = ticket
        .info
        .authority
        .as_ref()
        .ok_or_else(|| violation("the ticket has no CA"))?;
    Channels::trusting_pem(authority.as_bytes(), "ticket".as_ref()).map_err(violation)
}

impl Simulated {
    /// Makes a key, and enrols it at a node.
    pub(super) async fn enrol(
        ticket: Arc<Ticket>,
        name: &str,
        node: &Endpoint,
    ) -> Result<Self, TestError> {
        let (info, signer) = (&ticket.info, ticket.key.kid());
        let (path, key) = (
            format!("{}/{name}", info.scope),
            SecretKey::generate().map_err(violation)?,
        );
        let enrolment = pb::Enrolment {
            key_list: encode_canonical(key.key_list()),
            attributes: Vec::new(),
            signatures: key
                .sign(&Enrolment::signing_bytes(info.genesis, signer, &path))
                .map_err(violation)?,
            ..pb::Enrolment::default()
        };
        let event = agent_event(
            AGENT_ENROL,
            &info.network,
            signer,
            &path,
            now_ms(),
            enrolment.encode_to_vec(),
        );
        let signed = STANDARD.encode(ticket.key.sign_event(&event).map_err(violation)?.bytes());
        let request = Request::post(format!("/v1/domains/{}/nodes", tenant_of(&path)))
            .header("content-type", "application/json")
            .body(Body::from(
                serde_json::json!({ "bundle": signed }).to_string(),
            ));
        let response = readers::http(&transport(&ticket)?, node, request).await?;
        if response.status() != 201 {
            return Err(violation(format!(
                "{path} was not enrolled: {}",
                readers::json(response).await?
            )));
        }
        Ok(Self { path, key, ticket })
    }

    /// Returns the transport with a login for one node.
    pub(super) fn log_in(&self, node: &Endpoint) -> Result<Channels, TestError> {
        let token = login_token(
            self.key.keys(),
            self.ticket.info.genesis,
            &self.path,
            &node.name,
            now_ms(),
        );
        transport(&self.ticket)?
            .with_token(&token.map_err(violation)?)
            .map_err(violation)
    }

    pub(super) async fn connect(&self, node: &Endpoint) -> Result<Client, TestError> {
        Ok(Client::connect(&self.log_in(node)?, node, self.ticket.info.genesis).await?)
    }

    /// Follows a node, and reports the time at which the agent has its first rules and each change.
    async fn follow(
        &self,
        mut client: Client,
        verified: &Verified,
        changes: &mpsc::Sender<Duration>,
        newest: &watch::Sender<RuleSet>,
    ) -> Result<(), TestError> {
        let mut follower = Follower::new(&self.path, false, RuleSet::default(), Height::ZERO);
        let mut stream = client.agent_events(&self.path, 0).await?;
        let mut rules = None;
        loop {
            match stream.next().await?.part {
                Some(Part::Decision(proven)) => {
                    let (bytes, mut verified) = (proven.encode_to_vec(), verified.lock().await);
                    if !verified.contains_key(&bytes) {
                        verified.insert(bytes.clone(), client.prove(Some(&proven), 0).await?);
                    }
                    follower.begin(&verified[&bytes]).map_err(violation)?;
                }
                Some(Part::Subtree(page)) => {
                    if let Some(set) = follower.add(page).map_err(violation)?
                        && rules.replace(set.rules.len()) != Some(set.rules.len())
                    {
                        changes.send(now()).await.map_err(violation)?;
                        if set.rules.len() as u64 > CHANGES {
                            newest.send_replace(set);
                        }
                    }
                }
                _ => {}
            }
        }
    }

    /// Acknowledges the newest rules as a real agent does: on a new connection with a new login,
    /// and at least [`ACK_MIN_MS`] after the last receipt. Every outcome but `agent.applied` is an
    /// error.
    async fn acknowledge(
        &self,
        node: &Endpoint,
        shared: &Shared,
        mut newest: watch::Receiver<RuleSet>,
    ) -> Result<(), TestError> {
        let (info, mut pause) = (
            &self.ticket.info,
            interval(Duration::from_millis(ACK_MIN_MS)),
        );
        loop {
            newest.changed().await.map_err(violation)?;
            let permit = shared.starting.acquire().await.map_err(violation)?;
            let RuleSet {
                height,
                changed_height,
                rules,
                ..
            } = newest.borrow_and_update().clone();
            let enforcement = Enforcement {
                height,
                changed_height,
                ..Enforcement::default()
            };
            let payload = enforcement.to_message(info.genesis).encode_to_vec();
            let event = agent_event(
                AGENT_ENFORCED,
                &info.network,
                self.key.kid(),
                &self.path,
                now_ms(),
                payload,
            );
            let item = self.key.sign_event(&event).map_err(violation)?;
            let mut client = self.connect(node).await?;
            let id = client.submit(&item).await?;
            drop(permit);
            let outcome = loop {
                if let Some(proven) = client.item(id, RECEIPT_WAIT_MS).await? {
                    break proven.verified.outcome;
                }
            };
            drop(client);
            ensure(outcome == Code::AgentApplied, || {
                format!("an acknowledgement of {} ended as {outcome}", self.path)
            })?;
            shared.applied.fetch_add(1, Ordering::SeqCst);
            shared
                .finished
                .fetch_add((rules.len() as u64 == 2 * CHANGES).into(), Ordering::SeqCst);
            pause.reset();
            pause.tick().await;
        }
    }
}

/// Spreads `agents` agents evenly over the nodes, and denies addresses for all of them.
pub async fn run(plan: &Plan, agents: usize, slack: u32) -> Result<Table, TestError> {
    cybermesh_support::raise_file_limit();
    site::run(plan, async |site| {
        site.set_periods(LONG_QUIET_MS).await?;
        let ticket = read_ticket(&site.ticket(GROUP, agents as u64, &[]).await?)?;
        let shared = Arc::new(Shared {
            verified: Verified::default(),
            starting: Semaphore::new(STARTING_MAX),
            applied: AtomicUsize::new(0),
            finished: AtomicUsize::new(0),
        });
        let (sender, mut changes) = mpsc::channel(agents);
        let mut fleet = JoinSet::new();
        for (number, node) in
            (0..agents).zip(site.cluster.local.endpoints().nodes.into_iter().cycle())
        {
            let (ticket, shared, sender) =
                (Arc::clone(&ticket), Arc::clone(&shared), sender.clone());
            fleet.spawn(async move {
                let permit = shared.starting.acquire().await.map_err(violation)?;
                let agent = Simulated::enrol(ticket, &format!("host-{number}"), &node).await?;
                let client = agent.connect(&node).await?;
                drop(permit);
                let (newest, unacknowledged) = watch::channel(RuleSet::default());
                tokio::select! {
                    ended = agent.follow(client, &shared.verified, &sender, &newest) => ended,
                    ended = agent.acknowledge(&node, &shared, unacknowledged) => ended,
                }
            });
        }
        await_all(&mut fleet, &mut changes, agents).await?;

        let mut figures = Vec::new();
        for (first, (half, limit_ms)) in [0, CHANGES].into_iter().zip(DELAYS_MS_MAX) {
            let mut arrivals = Vec::new();
            // Each change follows as soon as all agents have the previous one, and so meets its
            // acknowledgements.
            for number in first..first + CHANGES {
                let height = site
                    .apply(1, move |_| {
                        request(RuleAction::Deny, address(number), GROUP, DAY_MS)
                    })
                    .await?;
                for time in await_all(&mut fleet, &mut changes, agents).await? {
                    arrivals.push((height, time));
                }
            }
            let delays = site.since_certificates(&arrivals)?;
            for (name, percent) in [("median", 50), ("last", 100)] {
                let name =
                    format!("certificate to {name} of {agents} agents, {half} acknowledgements");
                figures.push(Figure::ms(name, percentile(&delays, percent), limit_ms));
            }
        }
        site.until(
            "all agents have the receipt for the last change",
            async |_| {
                fleet
                    .try_join_next()
                    .transpose()
                    .map_err(violation)?
                    .transpose()?;
                Ok(shared.finished.load(Ordering::SeqCst) == agents)
            },
        )
        .await?;
        figures::check(figures, slack)?;
        Ok(vec![(
            "acknowledgements",
            format!("{}, all applied", shared.applied.load(Ordering::SeqCst)),
        )])
    })
    .await
}

/// Returns the next report of every agent.
async fn await_all(
    fleet: &mut JoinSet<Result<(), TestError>>,
    changes: &mut mpsc::Receiver<Duration>,
    agents: usize,
) -> Result<Vec<Duration>, TestError> {
    let mut times = Vec::new();
    while times.len() < agents {
        tokio::select! {
            Some(ended) = fleet.join_next() => ended.map_err(violation)??,
            time = timeout(TIMEOUT, changes.recv()) => {
                let late = |_| violation(format!("only {} of {agents} agents have the change", times.len()));
                times.extend(time.map_err(late)?);
            }
        }
    }
    Ok(times)
}
