//! The task that drives the libp2p swarm. The task owns the connections, gossip and dialling.
//!
//! The task never waits for a peer or for the engine. Direct messages bypass it: [`crate::NetworkHandle`]
//! writes to the send queues, and the readers write to the event channels.

mod addresses;
pub(crate) mod connection_limiter;
mod connections;
mod gossip;
mod topics;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::StreamExt as _;
use libp2p::connection_limits::{self, ConnectionLimits};
use libp2p::swarm::{NetworkBehaviour, SwarmEvent};
use libp2p::{PeerId, Swarm, memory_connection_limits, ping};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::{JoinError, JoinSet};
use tokio::time::{MissedTickBehavior, interval};

use crate::allowlist::{AllowedPeer, PeerAllowlist};
use crate::dialer::Dialer;
use crate::events::EventSender;
use crate::handle::{Command, Directory, Membership, PeerTable};
use crate::link::{Link, StreamEnd, Streams};
use crate::metrics::Metrics;
use crate::peer::network_key;
use crate::score::PeerScore;
use crate::settings::HostPort;
use crate::{AllowedIps, LinkState, NetError, PeerRole, PeerState};
use gossip::Gossip;

pub(crate) use addresses::AddressExchange;
pub(crate) use connections::PastPeers;
pub(crate) use gossip::{PendingValidations, PublishedIds};

/// Once per second the task decays penalties, closes replaced connections and publishes the peer table.
const TICK: Duration = Duration::from_secs(1);
/// After 5 s with links to at most f members, the node also connects to configured peers that are not
/// members.
const FALLBACK_AFTER: Duration = Duration::from_secs(5);

/// The owner of connections, gossip and dialling.
pub(crate) struct SwarmTask {
    pub own: PeerId,
    /// The newest protocol version that this node can run.
    pub protocol_max: u32,
    pub swarm: Swarm<Behaviour>,
    pub allowlist: Arc<PeerAllowlist>,
    pub allowed_ips: AllowedIps,
    pub addresses: AddressExchange,
    pub dialer: Dialer,
    pub links: BTreeMap<PeerId, Link>,
    /// The number of the next link.
    pub next: u32,
    /// The score of each listed peer that has ever been connected.
    pub scores: BTreeMap<PeerId, PeerScore>,
    pub past_peers: PastPeers,
    pub validations: PendingValidations,
    pub published: PublishedIds,
    pub listening: Vec<SocketAddr>,
    pub tasks: JoinSet<TaskResult>,
    pub sender: EventSender,
    pub directory: Arc<Directory>,
    pub commands: mpsc::Receiver<Command>,
    pub members: watch::Receiver<Membership>,
    /// The time since which the node has had links to at most f members.
    pub isolated_since: Option<Instant>,
    /// Whether a handle has enabled the fallback to all configured peers.
    pub accepts_configured: bool,
    pub peer_table: watch::Sender<PeerTable>,
    pub metrics: Metrics,
}

/// The result of a task that the swarm task spawned.
pub(crate) enum TaskResult {
    /// A reader or writer has ended.
    Stream(StreamEnd),
    /// The addresses of a peer were resolved.
    Resolved(PeerId, Vec<SocketAddr>),
}

/// The reason why the swarm task stops.
enum StopReason {
    /// A handle requested the stop and awaits a reply, or the last handle was dropped.
    Requested(Option<oneshot::Sender<()>>),
    /// A task panicked. The whole network stops, because a partial failure would go unnoticed.
    TaskPanicked(JoinError),
}

/// An event that wakes the swarm task.
enum Wakeup {
    Swarm(SwarmEvent<BehaviourEvent>),
    Command(Option<Command>),
    Members,
    TaskResult(Result<TaskResult, JoinError>),
    Dial(PeerId, Vec<HostPort>),
    Tick,
}

impl SwarmTask {
    /// Runs until a handle requests a stop or the last handle is dropped.
    pub(crate) async fn run(mut self) {
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let reason = loop {
            let wakeup = tokio::select! {
                event = self.swarm.select_next_some() => Wakeup::Swarm(event),
                command = self.commands.recv() => Wakeup::Command(command),
                Ok(()) = self.members.changed() => Wakeup::Members,
                Some(done) = self.tasks.join_next() => Wakeup::TaskResult(done),
                (peer, names) = self.dialer.due() => Wakeup::Dial(peer, names),
                _ = ticks.tick() => Wakeup::Tick,
            };
            if let Err(reason) = self.handle(wakeup) {
                break reason;
            }
        };
        self.shut_down(reason).await;
    }

    fn handle(&mut self, wakeup: Wakeup) -> Result<(), StopReason> {
        match wakeup {
            Wakeup::Swarm(event) => self.on_swarm(event),
            Wakeup::Command(None) => return Err(StopReason::Requested(None)),
            Wakeup::Command(Some(Command::Stop(answer))) => return Err(StopReason::Requested(Some(answer))),
            Wakeup::Command(Some(Command::Publish(kind, bytes))) => self.publish(kind, &bytes),
            Wakeup::Command(Some(Command::ReportValidation(gossip_id, acceptance))) => {
                self.report_validation(gossip_id, acceptance)
            }
            Wakeup::Command(Some(Command::Penalize(number))) => self.penalize_link(number),
            Wakeup::Command(Some(Command::AcceptConfigured(accept))) => {
                self.accepts_configured = accept;
                self.update_fallback(Instant::now());
            }
            Wakeup::Members => self.on_members(),
            Wakeup::TaskResult(Err(error)) => return Err(StopReason::TaskPanicked(error)),
            Wakeup::TaskResult(Ok(TaskResult::Stream(result))) => self.on_stream_end(result),
            Wakeup::TaskResult(Ok(TaskResult::Resolved(peer, addresses))) => {
                self.dialer.resolved(&peer, addresses)
            }
            Wakeup::Dial(peer, names) => self.dial(peer, names),
            Wakeup::Tick => self.on_tick(),
        }
        Ok(())
    }

    fn on_swarm(&mut self, event: SwarmEvent<BehaviourEvent>) {
        match event {
            SwarmEvent::Behaviour(BehaviourEvent::Streams(event)) => self.on_stream(event),
            SwarmEvent::Behaviour(BehaviourEvent::Gossip(event)) => self.on_gossip(event),
            SwarmEvent::Behaviour(BehaviourEvent::Ping(event)) => self.on_ping(event),
            SwarmEvent::Behaviour(BehaviourEvent::Announcements(event)) => self.on_announcements(event),
            other => self.on_connection(other),
        }
    }

    fn on_members(&mut self) {
        let members = self.members.borrow_and_update().clone();
        self.addresses.book.set_members(members.members.iter().map(|member| member.network));
        let changed = self.allowlist.replace(&members);
        self.on_allowlist_changed(changed);
    }

    /// Disconnects the peers whose entries changed. The peers that are still allowed are dialled again.
    fn on_allowlist_changed(&mut self, changed: Vec<PeerId>) {
        for peer in changed {
            self.close(&peer);
        }
        let allowed = self.allowlist.all();
        self.scores.retain(|peer, _| allowed.contains_key(peer));
        self.dialer.set_allowed(|peer| allowed.contains_key(peer), Instant::now());
        self.publish_peer_table();
    }

    /// Enables the fallback to all configured peers while the node reaches too few members.
    ///
    /// All validators that a starting node knows may have been replaced. Any configured peer can send the
    /// epoch changes that the node missed.
    fn update_fallback(&mut self, now: Instant) {
        let linked = self.links.values().filter(|link| link.role == PeerRole::Member).count();
        let faulty = self.allowlist.members().saturating_sub(1) / 3;
        let isolated_since =
            if linked > faulty { None } else { Some(*self.isolated_since.get_or_insert(now)) };
        self.isolated_since = isolated_since;
        let is_isolated = isolated_since.is_some_and(|since| now >= since + FALLBACK_AFTER);
        let enabled = is_isolated || self.accepts_configured;
        if let Some(changed) = self.allowlist.set_fallback(enabled) {
            tracing::info!(event = "peer_fallback", enabled);
            self.on_allowlist_changed(changed);
        }
    }

    fn on_tick(&mut self) {
        let now = Instant::now();
        self.update_fallback(now);
        let lower = |peer: &PeerId| self.own < *peer;
        let surplus: Vec<_> = self
            .links
            .iter()
            .filter(|(peer, _)| lower(peer))
            .flat_map(|(_, link)| link.surplus(now))
            .collect();
        for connection in surplus {
            self.swarm.close_connection(connection);
        }
        self.renew_gossip_scores(now);
        self.spread_addresses();
        self.publish_peer_table();
    }

    /// Publishes the current state of all peers to the handles.
    pub(crate) fn publish_peer_table(&self) {
        let now = Instant::now();
        let allowlist = self.allowlist.all();
        let others = allowlist.iter().filter(|(peer, _)| **peer != self.own);
        let peers = others.filter_map(|(peer, entry)| self.state(peer, entry, now)).collect();
        let listening = self.listening.clone();
        self.peer_table.send_replace(PeerTable { peers, listening });
    }

    fn state(&self, peer: &PeerId, entry: &AllowedPeer, now: Instant) -> Option<PeerState> {
        let key = network_key(peer)?;
        let name = match entry {
            AllowedPeer::Member(member) => member.name.clone(),
            AllowedPeer::Observer | AllowedPeer::Removed => key.to_string().chars().take(12).collect(),
        };
        let link = self.links.get(peer).map(|link| LinkState {
            number: link.number,
            key_exchange: link.key_exchange,
            remote: link.remote(),
            since: link.since,
            round_trip: link.round_trip,
            program: self.allowlist.program(peer),
        });
        Some(PeerState {
            name,
            key,
            role: entry.role(),
            address: self.dialer.address(peer),
            last_error: self.allowlist.last_error(peer).filter(|_| link.is_none()),
            link,
            penalty: self.scores.get(peer).map_or(0.0, |score| score.penalty(now)),
        })
    }

    /// Closes all sockets before replying, so the caller can bind the same address again.
    async fn shut_down(self, reason: StopReason) {
        let Self { swarm, mut tasks, links, directory, .. } = self;
        drop(swarm);
        for link in links.into_values() {
            directory.remove(link.number);
        }
        tasks.shutdown().await;
        match reason {
            StopReason::Requested(None) => {}
            StopReason::Requested(Some(answer)) => drop(answer.send(())),
            StopReason::TaskPanicked(error) => tracing::error!(event = "network_broken", %error),
        }
    }
}

/// A peer may have 3 connections: two from simultaneous dials, and a dead one that has not timed out yet.
const PER_PEER_MAX: u32 = 3;
/// New connections are refused once the process uses 90 % of the machine's memory.
const MEMORY_MAX: f64 = 0.9;

/// Each peer is pinged every 5 s, to detect peers that lost power.
const PING_EVERY: Duration = Duration::from_secs(5);
/// A ping times out after 10 s, because a fully loaded machine responds late.
const PING_MAX: Duration = Duration::from_secs(10);

/// The libp2p behaviours that run on every connection.
#[derive(NetworkBehaviour)]
pub(crate) struct Behaviour {
    limits: connection_limits::Behaviour,
    memory: memory_connection_limits::Behaviour,
    ping: ping::Behaviour,
    gossip: Gossip,
    streams: Streams,
    announcements: addresses::Announcements,
}

impl Behaviour {
    /// Creates the behaviours. `members` is the number of members at startup.
    pub(crate) fn new(members: usize) -> Result<Self, NetError> {
        let limits = ConnectionLimits::default().with_max_established_per_peer(Some(PER_PEER_MAX));
        Ok(Self {
            limits: connection_limits::Behaviour::new(limits),
            memory: memory_connection_limits::Behaviour::with_max_percentage(MEMORY_MAX),
            ping: ping::Behaviour::new(ping::Config::new().with_interval(PING_EVERY).with_timeout(PING_MAX)),
            gossip: gossip::behaviour(members)?,
            streams: Streams::default(),
            announcements: addresses::behaviour(),
        })
    }
}
