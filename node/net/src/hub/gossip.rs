//! Gossip: what everybody has to see, passed on by those who judged it good.
//!
//! The message's name is the hash of its topic and of all its bytes. A hash of the signed content alone would let a poisoned first
//! copy, with its signature spoilt, stand for the good one that follows. The envelope is anonymous: signatures are inside.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use cybermesh_proto::hash::sha256;
use cybermesh_proto::limits::GOSSIP_BYTES_MAX;
use cybermesh_proto::network::{MessageAcceptance, MessageId};
use cybermesh_proto::peer::Kind;
use libp2p::PeerId;
use libp2p::gossipsub::{
    self, Behaviour, ConfigBuilder, Event, Message, MessageAuthenticity, PeerScoreParams,
    PeerScoreThresholds, TopicHash, ValidationMode,
};

use super::Hub;
use super::topics::{Known, gossiped, kind_of, topic};
use crate::score::BAD_MESSAGE;
use crate::{NetError, PeerRole};

/// Up to 8 members each message goes to all of them at once: one hop, and seven copies at most.
const FLOOD_MAX: usize = 8;
/// 300 ms between repairs of the mesh.
const HEARTBEAT: Duration = Duration::from_millis(300);
/// 20 heartbeats, 6 s: longer than anybody takes to judge a message.
const KEPT: usize = 20;
/// 2 min: more than ten times the longest timeout of a view. Old copies must not come back as new.
const REMEMBERED: Duration = Duration::from_secs(120);
/// 16 KiB beyond the largest message: its envelope, and up to 8 KiB of the next ones, which the library has read by then and counts in.
const BEYOND: usize = 16 * 1024;
/// 4,096 messages under judgement: sixteen times what waits to be judged.
const TICKETS_MAX: usize = 4096;
/// 1,024 messages of ours: what is sent again was said within the last views.
const SAID_MAX: usize = 1024;
/// 1,024 messages that wait for one slow peer, for 5 s at most: 16 MiB of usual ones. Further ones it misses, and nobody else.
const WAITING_MAX: usize = 1024;

/// Below every threshold: such a peer's messages are not looked at.
pub(super) const DOUBTED: f64 = -2.0;
const THRESHOLD: f64 = -1.0;

/// Messages that wait for a verdict. The oldest give way: their message is then not passed on.
#[derive(Default)]
pub(crate) struct Tickets {
    next: u64,
    open: BTreeMap<MessageId, (gossipsub::MessageId, PeerId)>,
}

impl Tickets {
    fn open(&mut self, message: gossipsub::MessageId, source: PeerId) -> MessageId {
        let gossip_id = MessageId(self.next);
        self.next = self.next.wrapping_add(1);
        self.open.insert(gossip_id, (message, source));
        if self.open.len() > TICKETS_MAX {
            self.open.pop_first();
        }
        gossip_id
    }
}

/// What this node has gossiped: the same bytes again would be refused, with a warning for each.
#[derive(Default)]
pub(crate) struct Said(VecDeque<gossipsub::MessageId>);

impl Said {
    fn note(&mut self, id: gossipsub::MessageId) {
        self.0.truncate(SAID_MAX - 1);
        self.0.push_front(id);
    }
}

fn message_id(message: &Message) -> gossipsub::MessageId {
    id(&message.topic, &message.data)
}

pub(super) fn id(topic: &TopicHash, bytes: &[u8]) -> gossipsub::MessageId {
    let hash = sha256(&[topic.as_str().as_bytes(), &[0], bytes]);
    gossipsub::MessageId::new(hash.as_bytes().first_chunk::<20>().map_or(&[], |id| id))
}

/// Gossip that knows our topics alone.
pub(super) type Gossip = Behaviour<Known, Known>;

/// Gossip set up for a small, closed group.
pub(super) fn behaviour(members: usize) -> Result<Gossip, NetError> {
    let wrong = |reason: String| NetError::Part { part: "gossipsub", reason };
    let mut config = ConfigBuilder::default();
    config
        .heartbeat_initial_delay(Duration::from_millis(100))
        .heartbeat_interval(HEARTBEAT)
        .history_length(KEPT)
        .duplicate_cache_time(REMEMBERED)
        .max_transmit_size(GOSSIP_BYTES_MAX + BEYOND)
        .validation_mode(ValidationMode::Anonymous)
        .validate_messages()
        .message_id_fn(message_id)
        .connection_handler_queue_len(WAITING_MAX)
        .flood_publish(members <= FLOOD_MAX);
    if members <= FLOOD_MAX {
        // With three peers the usual low mark of five is never met, and the mesh is repaired for ever.
        config.mesh_outbound_min(1).mesh_n_low(2).mesh_n(3).mesh_n_high(6);
    }
    let config = config.build().map_err(|error| wrong(error.to_string()))?;
    let gossip = Gossip::new_with_subscription_filter_and_transform(
        MessageAuthenticity::Anonymous,
        config,
        Known,
        Known,
    );
    let mut gossip = gossip.map_err(|error| wrong(error.into()))?;
    // The score is ours alone: the library's own would punish peers for being quiet, or behind one address.
    let score = PeerScoreParams {
        app_specific_weight: 1.0,
        ip_colocation_factor_weight: 0.0,
        behaviour_penalty_weight: 0.0,
        slow_peer_weight: 0.0,
        ..PeerScoreParams::default()
    };
    let thresholds = PeerScoreThresholds {
        gossip_threshold: THRESHOLD,
        publish_threshold: THRESHOLD,
        graylist_threshold: THRESHOLD,
        ..PeerScoreThresholds::default()
    };
    gossip.with_peer_score(score, thresholds).map_err(wrong)?;
    for kind in gossiped() {
        gossip.subscribe(&topic(kind)).map_err(|error| wrong(error.to_string()))?;
    }
    Ok(gossip)
}

impl Hub {
    /// Gossips a message, and sends it straight to the members whom gossip does not reach: all of them when it has carried these
    /// bytes before. Heartbeats always go straight, too: a validator can make a node drop gossip by relaying it first into a full
    /// queue, and a leader without heartbeats loses its view.
    pub(super) fn publish(&mut self, kind: Kind, bytes: &Arc<[u8]>) {
        let published = self.gossip(kind, bytes);
        let now = Instant::now();
        for link in self.links.values().filter(|link| link.standing == PeerRole::Member) {
            let reached = published && link.takes.contains(&kind) && !self.is_doubted(&link.peer, now);
            if !reached || kind == Kind::Heartbeat {
                link.outbox.push(kind, bytes.clone());
            }
        }
    }

    /// Answers whether gossip carries it.
    fn gossip(&mut self, kind: Kind, bytes: &[u8]) -> bool {
        let topic = topic(kind).hash();
        if self.said.0.contains(&id(&topic, bytes)) {
            return false;
        }
        match self.swarm.behaviour_mut().gossip.publish(topic, bytes) {
            Ok(id) => {
                self.said.note(id);
                self.metrics.sent(kind, bytes.len());
                true
            }
            Err(error) => {
                tracing::debug!(event = "gossip_goes_straight", kind = kind.name(), %error);
                false
            }
        }
    }

    pub(super) fn on_gossip(&mut self, event: Event) {
        match event {
            Event::Message { propagation_source, message_id, message } => {
                self.on_message(propagation_source, message_id, message);
            }
            Event::Subscribed { peer_id, topic } => {
                if let (Some(link), Some(kind)) = (self.links.get_mut(&peer_id), kind_of(&topic)) {
                    link.takes.insert(kind);
                }
            }
            Event::Unsubscribed { peer_id, topic } => {
                if let (Some(link), Some(kind)) = (self.links.get_mut(&peer_id), kind_of(&topic)) {
                    link.takes.remove(&kind);
                }
            }
            Event::SlowPeer { peer_id, .. } => tracing::debug!(event = "gossip_slow_peer", peer = %peer_id),
            Event::GossipsubNotSupported { peer_id } => {
                tracing::warn!(event = "gossip_not_spoken", peer = %peer_id);
            }
        }
    }

    fn on_message(&mut self, source: PeerId, id: gossipsub::MessageId, message: Message) {
        let (Some(kind), Some(link)) = (kind_of(&message.topic), self.links.get(&source)) else {
            self.report(&id, &source, gossipsub::MessageAcceptance::Ignore);
            return;
        };
        let number = link.number;
        self.metrics.received(kind, message.data.len());
        if message.data.len() > kind.bytes_max() {
            self.report(&id, &source, gossipsub::MessageAcceptance::Reject);
            self.penalize(source, BAD_MESSAGE);
            return;
        }
        let gossip_id = self.tickets.open(id.clone(), source);
        if !self.inbox.put_gossip(number, kind, message.data, gossip_id) {
            self.metrics.dropped(kind, "listener_busy");
            self.tickets.open.remove(&gossip_id);
            self.report(&id, &source, gossipsub::MessageAcceptance::Ignore);
        }
    }

    pub(super) fn report_validation(&mut self, gossip_id: MessageId, verdict: MessageAcceptance) {
        let Some((id, source)) = self.tickets.open.remove(&gossip_id) else { return };
        match verdict {
            MessageAcceptance::Accept => self.report(&id, &source, gossipsub::MessageAcceptance::Accept),
            MessageAcceptance::Ignore => self.report(&id, &source, gossipsub::MessageAcceptance::Ignore),
            MessageAcceptance::Reject => {
                self.report(&id, &source, gossipsub::MessageAcceptance::Reject);
                self.penalize(source, BAD_MESSAGE);
            }
        }
    }

    fn report(
        &mut self,
        id: &gossipsub::MessageId,
        source: &PeerId,
        acceptance: gossipsub::MessageAcceptance,
    ) {
        if !self.swarm.behaviour_mut().gossip.report_message_validation_result(id, source, acceptance) {
            tracing::debug!(event = "gossip_judged_late", peer = %source);
        }
    }
}
