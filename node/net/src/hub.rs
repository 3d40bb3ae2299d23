//! The hub: the one task that owns connections, gossip and dialling.
//!
//! It waits for nobody: what goes straight passes it by, from [`Links`](crate::Links) into the outboxes and from the readers into the
//! arrivals.

mod behaviour;
mod blame;
mod connections;
pub(crate) mod crowd;
mod gossip;
mod topics;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::StreamExt as _;
use libp2p::swarm::SwarmEvent;
use libp2p::{Multiaddr, PeerId, Swarm};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::{JoinError, JoinSet};
use tokio::time::{MissedTickBehavior, interval};

use crate::arrivals::Inbox;
use crate::gate::{Guests, Invitation};
use crate::link::{End, Link};
use crate::links::{Board, Call, Directory};
use crate::metrics::Metrics;
use crate::peer::network_key;
use crate::redial::{Book, look_up};
use crate::score::Score;
use crate::settings::Place;
use crate::{LinkState, Member, PeerRole, PeerState};
use behaviour::BehaviourEvent;

pub(crate) use behaviour::Behaviour;
pub(crate) use blame::Former;
pub(crate) use gossip::{Said, Tickets};

/// 1 s between looks at what changes by time alone: blame that fades, connections given up; and at whom the gate has refused.
const TICK: Duration = Duration::from_secs(1);
/// 5 s with links to no more members than may lie: after that, known peers that are no members are linked, too.
const ALONE: Duration = Duration::from_secs(5);

/// The owner of connections, gossip and dialling.
pub(crate) struct Hub {
    pub own: PeerId,
    pub swarm: Swarm<Behaviour>,
    pub guests: Arc<Guests>,
    pub book: Book,
    pub links: BTreeMap<PeerId, Link>,
    /// The number of the next link.
    pub next: u32,
    /// One for each peer on a list that was ever linked.
    pub scores: BTreeMap<PeerId, Score>,
    pub former: Former,
    pub tickets: Tickets,
    pub said: Said,
    pub listening: Vec<SocketAddr>,
    pub tasks: JoinSet<Done>,
    pub inbox: Inbox,
    pub directory: Arc<Directory>,
    pub calls: mpsc::Receiver<Call>,
    pub members: watch::Receiver<Vec<Member>>,
    /// Since when it has links to so few members that all of them may lie.
    pub alone: Option<Instant>,
    pub board: watch::Sender<Board>,
    pub metrics: Metrics,
}

/// What a task of the hub ended with.
pub(crate) enum Done {
    /// A reader or writer.
    Stream(End),
    /// The look-up of a peer's addresses.
    Found(PeerId, Vec<Multiaddr>),
}

/// Why the hub ends.
enum Ended {
    /// It was told to; somebody may wait for it.
    Told(Option<oneshot::Sender<()>>),
    /// A task panicked: half a network would look like a whole one.
    Broken(JoinError),
}

/// What the hub wakes up for.
enum Turn {
    Swarm(SwarmEvent<BehaviourEvent>),
    Call(Option<Call>),
    Members,
    Done(Result<Done, JoinError>),
    Dial(PeerId, Vec<Place>),
    Tick,
}

impl Hub {
    /// Runs until it is told to stop, or nobody holds the network any more.
    pub(crate) async fn run(mut self) {
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let ended = loop {
            let turn = tokio::select! {
                event = self.swarm.select_next_some() => Turn::Swarm(event),
                call = self.calls.recv() => Turn::Call(call),
                Ok(()) = self.members.changed() => Turn::Members,
                Some(done) = self.tasks.join_next() => Turn::Done(done),
                (peer, places) = self.book.due() => Turn::Dial(peer, places),
                _ = ticks.tick() => Turn::Tick,
            };
            if let Err(ended) = self.take(turn) {
                break ended;
            }
        };
        self.end(ended).await;
    }

    fn take(&mut self, turn: Turn) -> Result<(), Ended> {
        match turn {
            Turn::Swarm(event) => self.on_swarm(event),
            Turn::Call(None) => return Err(Ended::Told(None)),
            Turn::Call(Some(Call::Stop(answer))) => return Err(Ended::Told(Some(answer))),
            Turn::Call(Some(Call::Publish(kind, bytes))) => self.publish(kind, &bytes),
            Turn::Call(Some(Call::Judged(gossip_id, verdict))) => self.report_validation(gossip_id, verdict),
            Turn::Call(Some(Call::Blame(number))) => self.blame_number(number),
            Turn::Members => self.on_members(),
            Turn::Done(Err(error)) => return Err(Ended::Broken(error)),
            Turn::Done(Ok(Done::Stream(end))) => self.on_stream_end(end),
            Turn::Done(Ok(Done::Found(peer, addresses))) => self.dial(peer, addresses),
            Turn::Dial(peer, places) => {
                self.tasks.spawn(async move { Done::Found(peer, look_up(places).await) });
            }
            Turn::Tick => self.on_tick(),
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
        let changed = self.guests.replace(&members);
        self.on_guests(changed);
    }

    /// A peer whose role in the lists has changed loses its link, and is dialled anew if it is still invited.
    fn on_guests(&mut self, changed: Vec<PeerId>) {
        for peer in changed {
            self.close(&peer);
        }
        let invited = self.guests.all();
        self.scores.retain(|peer, _| invited.contains_key(peer));
        self.book.invite(|peer| invited.contains_key(peer), Instant::now());
        self.show();
    }

    /// A node that starts after all validators that it knows were replaced finds none of them. Any known peer can tell it what came
    /// since. Once enough members are found, the others are let go again.
    fn seek(&mut self, now: Instant) {
        let linked = self.links.values().filter(|link| link.standing == PeerRole::Member).count();
        let liars = self.guests.members().saturating_sub(1) / 3;
        let alone = if linked > liars { None } else { Some(*self.alone.get_or_insert(now)) };
        self.alone = alone;
        if let Some(changed) = self.guests.seek(alone.is_some_and(|since| now >= since + ALONE)) {
            tracing::info!(event = "seeks_members", seeks = alone.is_some());
            self.on_guests(changed);
        }
    }

    fn on_tick(&mut self) {
        let now = Instant::now();
        self.seek(now);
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
        self.forgive(now);
        self.show();
    }

    /// Puts on the board how everybody stands.
    pub(crate) fn show(&self) {
        let now = Instant::now();
        let guests = self.guests.all();
        let others = guests.iter().filter(|(peer, _)| **peer != self.own);
        let peers = others.filter_map(|(peer, invitation)| self.state(peer, invitation, now)).collect();
        let listening = self.listening.clone();
        self.board.send_replace(Board { peers, listening });
    }

    fn state(&self, peer: &PeerId, invitation: &Invitation, now: Instant) -> Option<PeerState> {
        let key = network_key(peer)?;
        let name = match invitation {
            Invitation::Member(member) => member.name.clone(),
            Invitation::Observer => key.to_string().chars().take(12).collect(),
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
            role: invitation.standing(),
            address: self.book.address(peer),
            last_error: self.guests.trouble(peer).filter(|_| link.is_none()),
            link,
            penalty: self.scores.get(peer).map_or(0.0, |score| score.points(now)),
        })
    }

    /// Closes everything before it answers: whoever waits may take the same address again.
    async fn end(self, ended: Ended) {
        let Self { swarm, mut tasks, links, directory, .. } = self;
        drop(swarm);
        for link in links.into_values() {
            directory.remove(link.number);
        }
        tasks.shutdown().await;
        match ended {
            Ended::Told(None) => {}
            Ended::Told(Some(answer)) => drop(answer.send(())),
            Ended::Broken(error) => tracing::error!(event = "network_broken", %error),
        }
    }
}
