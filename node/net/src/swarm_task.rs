//! The hub: the one task that owns connections, gossip and dialling.
//!
//! It waits for nobody: what goes straight passes it by, from [`Links`](crate::Links) into the outboxes and from the readers into the
//! arrivals.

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
use libp2p::{Multiaddr, PeerId, Swarm, memory_connection_limits, ping};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::{JoinError, JoinSet};
use tokio::time::{MissedTickBehavior, interval};

use crate::allowlist::{AllowedPeer, PeerAllowlist};
use crate::dialer::{Dialer, resolve};
use crate::events::EventSender;
use crate::handle::{Command, Directory, PeerTable};
use crate::link::{Link, StreamEnd, Streams};
use crate::metrics::Metrics;
use crate::peer::network_key;
use crate::score::PeerScore;
use crate::settings::HostPort;
use crate::{LinkState, Member, NetError, PeerRole, PeerState};
use gossip::Gossip;

pub(crate) use connections::PastPeers;
pub(crate) use gossip::{PendingValidations, PublishedIds};

/// 1 s between looks at what changes by time alone: blame that fades, connections given up; and at whom the gate has refused.
const TICK: Duration = Duration::from_secs(1);
/// 5 s with links to no more members than may lie: after that, known peers that are no members are linked, too.
const FALLBACK_AFTER: Duration = Duration::from_secs(5);

/// The owner of connections, gossip and dialling.
pub(crate) struct SwarmTask {
    pub own: PeerId,
    pub swarm: Swarm<Behaviour>,
    pub allowlist: Arc<PeerAllowlist>,
    pub dialer: Dialer,
    pub links: BTreeMap<PeerId, Link>,
    /// The number of the next link.
    pub next: u32,
    /// One for each peer on a list that was ever linked.
    pub scores: BTreeMap<PeerId, PeerScore>,
    pub past_peers: PastPeers,
    pub validations: PendingValidations,
    pub published: PublishedIds,
    pub listening: Vec<SocketAddr>,
    pub tasks: JoinSet<TaskResult>,
    pub sender: EventSender,
    pub directory: Arc<Directory>,
    pub commands: mpsc::Receiver<Command>,
    pub members: watch::Receiver<Vec<Member>>,
    /// Since when it has links to so few members that all of them may lie.
    pub isolated_since: Option<Instant>,
    pub peer_table: watch::Sender<PeerTable>,
    pub metrics: Metrics,
}

/// What a task of the hub ended with.
pub(crate) enum TaskResult {
    /// A reader or writer.
    Stream(StreamEnd),
    /// The look-up of a peer's addresses.
    Resolved(PeerId, Vec<Multiaddr>),
}

/// Why the hub ends.
enum StopReason {
    /// It was told to; somebody may wait for it.
    Requested(Option<oneshot::Sender<()>>),
    /// A task panicked: half a network would look like a whole one.
    TaskPanicked(JoinError),
}

/// What the hub wakes up for.
enum Wakeup {
    Swarm(SwarmEvent<BehaviourEvent>),
    Command(Option<Command>),
    Members,
    TaskResult(Result<TaskResult, JoinError>),
    Dial(PeerId, Vec<HostPort>),
    Tick,
}

impl SwarmTask {
    /// Runs until it is told to stop, or nobody holds the network any more.
    pub(crate) async fn run(mut self) {
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let reason = loop {
            let wakeup = tokio::select! {
                event = self.swarm.select_next_some() => Wakeup::Swarm(event),
                command = self.commands.recv() => Wakeup::Command(command),
                Ok(()) = self.members.changed() => Wakeup::Members,
                Some(done) = self.tasks.join_next() => Wakeup::TaskResult(done),
                (peer, addresses) = self.dialer.due() => Wakeup::Dial(peer, addresses),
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
            Wakeup::Members => self.on_members(),
            Wakeup::TaskResult(Err(error)) => return Err(StopReason::TaskPanicked(error)),
            Wakeup::TaskResult(Ok(TaskResult::Stream(result))) => self.on_stream_end(result),
            Wakeup::TaskResult(Ok(TaskResult::Resolved(peer, addresses))) => self.dial(peer, addresses),
            Wakeup::Dial(peer, addresses) => {
                self.tasks.spawn(async move { TaskResult::Resolved(peer, resolve(addresses).await) });
            }
            Wakeup::Tick => self.on_tick(),
        }
        Ok(())
    }

    fn on_swarm(&mut self, event: SwarmEvent<BehaviourEvent>) {
        match event {
            SwarmEvent::Behaviour(BehaviourEvent::Streams(event)) => self.on_stream(event),
            SwarmEvent::Behaviour(BehaviourEvent::Gossip(event)) => self.on_gossip(event),
            SwarmEvent::Behaviour(BehaviourEvent::Ping(event)) => self.on_ping(event),
            other => self.on_connection(other),
        }
    }

    fn on_members(&mut self) {
        let members = self.members.borrow_and_update().clone();
        let changed = self.allowlist.replace(&members);
        self.on_allowlist_changed(changed);
    }

    /// A peer whose role in the lists has changed loses its link, and is dialled anew if it is still invited.
    fn on_allowlist_changed(&mut self, changed: Vec<PeerId>) {
        for peer in changed {
            self.close(&peer);
        }
        let allowed = self.allowlist.all();
        self.scores.retain(|peer, _| allowed.contains_key(peer));
        self.dialer.set_allowed(|peer| allowed.contains_key(peer), Instant::now());
        self.publish_peer_table();
    }

    /// A node that starts after all validators that it knows were replaced finds none of them. Any known peer can tell it what came
    /// since. Once enough members are found, the others are let go again.
    fn update_fallback(&mut self, now: Instant) {
        let linked = self.links.values().filter(|link| link.role == PeerRole::Member).count();
        let faulty = self.allowlist.members().saturating_sub(1) / 3;
        let isolated_since =
            if linked > faulty { None } else { Some(*self.isolated_since.get_or_insert(now)) };
        self.isolated_since = isolated_since;
        if let Some(changed) =
            self.allowlist.set_fallback(isolated_since.is_some_and(|since| now >= since + FALLBACK_AFTER))
        {
            tracing::info!(event = "peer_fallback", enabled = isolated_since.is_some());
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
        self.decay_penalties(now);
        self.publish_peer_table();
    }

    /// Puts on the board how everybody stands.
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
            AllowedPeer::Observer => key.to_string().chars().handle(12).collect(),
        };
        let link = self.links.get(peer).map(|link| LinkState {
            number: link.number,
            key_exchange: link.key_exchange,
            remote: link.remote(),
            since: link.since,
            round_trip: link.round_trip,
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

    /// Closes everything before it answers: whoever waits may take the same address again.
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

/// 3 of one peer: two made at once, and an old one that does not know that it is dead.
const PER_PEER_MAX: u32 = 3;
/// Nine tenths of the machine's memory: then no further connection is taken.
const MEMORY_MAX: f64 = 0.9;

/// 5 s between pings: a peer that lost its power is noticed within [`PING_MAX`] more.
const PING_EVERY: Duration = Duration::from_secs(5);
/// 10 s for an answer; a machine under full load answers late.
const PING_MAX: Duration = Duration::from_secs(10);

/// What runs on every connection.
#[derive(NetworkBehaviour)]
pub(crate) struct Behaviour {
    limits: connection_limits::Behaviour,
    memory: memory_connection_limits::Behaviour,
    ping: ping::Behaviour,
    gossip: Gossip,
    streams: Streams,
}

impl Behaviour {
    /// `members`: how many there are at the start.
    pub(crate) fn new(members: usize) -> Result<Self, NetError> {
        let limits = ConnectionLimits::default().with_max_established_per_peer(Some(PER_PEER_MAX));
        Ok(Self {
            limits: connection_limits::Behaviour::new(limits),
            memory: memory_connection_limits::Behaviour::with_max_percentage(MEMORY_MAX),
            ping: ping::Behaviour::new(ping::Config::new().with_interval(PING_EVERY).with_timeout(PING_MAX)),
            gossip: gossip::behaviour(members)?,
            streams: Streams::default(),
        })
    }
}
