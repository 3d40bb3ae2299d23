//! What a network tells, and how it reaches whoever listens.
//!
//! News of links are never lost and come first: nobody gets a message of a peer before its [`NetworkEvent::Connected`]. Small
//! messages, gossip and payload have a channel each, emptied in turn, so that a flood in one holds up none of the others.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};

use cybermesh_proto::network::{MessageId, NetworkEvent, Peer, RawMessage};
use cybermesh_proto::peer::Kind;
use cybermesh_proto::wire::Fixed;
use tokio::sync::{Notify, mpsc};

use crate::link::Lane;

/// 256 messages that came straight: some views of 31 members; at most 1.25 MiB each, most have 4 KiB.
pub(crate) const SMALL_MAX: usize = 256;
/// 8 batches or answers with blocks: 40 MiB at most.
pub(crate) const PAYLOAD_MAX: usize = 8;
/// 256 gossiped messages: 64 MiB at most, most have 16 KiB.
pub(crate) const GOSSIP_MAX: usize = 256;

/// The end that listens.
pub struct EventReceiver {
    news: Arc<News>,
    small: mpsc::Receiver<NetworkEvent>,
    payload: mpsc::Receiver<NetworkEvent>,
    gossip: mpsc::Receiver<NetworkEvent>,
    /// A message that was taken when news came: they go first.
    held: Option<NetworkEvent>,
}

/// The end that tells; each reader has one.
#[derive(Clone)]
pub(crate) struct Inbox {
    news: Arc<News>,
    small: mpsc::Sender<NetworkEvent>,
    payload: mpsc::Sender<NetworkEvent>,
    gossip: mpsc::Sender<NetworkEvent>,
}

/// Nobody listens any more.
#[derive(Debug)]
pub(crate) struct Deaf;

/// News of links: at most two for each peer, because one that came and went unseen leaves none.
#[derive(Default)]
struct News {
    waiting: Mutex<VecDeque<NetworkEvent>>,
    arrived: Notify,
}

pub(crate) fn arrivals() -> (Inbox, EventReceiver) {
    let news = Arc::new(News::default());
    let (small, small_end) = mpsc::channel(SMALL_MAX);
    let (payload, payload_end) = mpsc::channel(PAYLOAD_MAX);
    let (gossip, gossip_end) = mpsc::channel(GOSSIP_MAX);
    let inbox = Inbox { news: news.clone(), small, payload, gossip };
    (inbox, EventReceiver { news, small: small_end, payload: payload_end, gossip: gossip_end, held: None })
}

impl EventReceiver {
    /// Waits for the next arrival; `None` when the network has ended. May be dropped while it waits: nothing is lost.
    pub async fn next(&mut self) -> Option<NetworkEvent> {
        loop {
            if let Some(news) = self.news.take() {
                return Some(news);
            }
            if let Some(message) = self.held.take() {
                return Some(message);
            }
            tokio::select! {
                biased;
                () = self.news.arrived.notified() => {}
                message = next_of(&mut self.small, &mut self.payload, &mut self.gossip) => match message {
                    Some(message) => self.held = Some(message),
                    None => return self.news.take(),
                }
            }
        }
    }
}

async fn next_of(
    small: &mut mpsc::Receiver<NetworkEvent>,
    payload: &mut mpsc::Receiver<NetworkEvent>,
    gossip: &mut mpsc::Receiver<NetworkEvent>,
) -> Option<NetworkEvent> {
    tokio::select! {
        Some(message) = small.recv() => Some(message),
        Some(message) = payload.recv() => Some(message),
        Some(message) = gossip.recv() => Some(message),
        else => None,
    }
}

impl Inbox {
    pub(crate) fn connected(&self, peer: Peer, key: Fixed<32>) {
        self.news.tell(NetworkEvent::Connected(peer, key));
    }

    pub(crate) fn gone(&self, peer: Peer) {
        self.news.tell(NetworkEvent::Disconnected(peer));
    }

    /// Puts in what came straight; waits for room.
    pub(crate) async fn put(&self, lane: Lane, from: Peer, kind: Kind, bytes: Vec<u8>) -> Result<(), Deaf> {
        let channel = match lane {
            Lane::Small => &self.small,
            Lane::Payload => &self.payload,
        };
        channel
            .send(NetworkEvent::Message(RawMessage { from, kind, bytes, gossip_id: None }))
            .await
            .map_err(|_| Deaf)
    }

    /// Puts in what came by gossip, if there is room: the hub waits for nobody.
    pub(crate) fn put_gossip(&self, from: Peer, kind: Kind, bytes: Vec<u8>, gossip_id: MessageId) -> bool {
        self.gossip
            .try_send(NetworkEvent::Message(RawMessage { from, kind, bytes, gossip_id: Some(gossip_id) }))
            .is_ok()
    }
}

impl News {
    fn tell(&self, arrival: NetworkEvent) {
        let mut waiting = self.waiting.lock().unwrap_or_else(PoisonError::into_inner);
        let unseen = waiting.iter().position(|earlier| match (earlier, &arrival) {
            (NetworkEvent::Connected(peer, _), NetworkEvent::Disconnected(gone)) => peer == gone,
            _ => false,
        });
        match unseen {
            Some(place) => drop(waiting.remove(place)),
            None => waiting.push_back(arrival),
        }
        drop(waiting);
        self.arrived.notify_one();
    }

    fn take(&self) -> Option<NetworkEvent> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner).pop_front()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn connected(peer: u32) -> NetworkEvent {
        NetworkEvent::Connected(Peer(peer), Fixed([7; 32]))
    }

    fn tell(inbox: &Inbox, peer: u32) {
        inbox.connected(Peer(peer), Fixed([7; 32]));
    }

    #[tokio::test]
    async fn a_link_is_told_before_the_messages_that_were_there_first() {
        let (inbox, mut arrivals) = arrivals();
        inbox.put(Lane::Small, Peer(1), Kind::Vote, vec![1]).await.unwrap();
        tell(&inbox, 1);
        assert_eq!(arrivals.next().await, Some(connected(1)));
        assert!(matches!(arrivals.next().await, Some(NetworkEvent::Message(..))));
    }

    #[tokio::test]
    async fn a_link_that_came_and_went_unseen_is_not_told() {
        let (inbox, mut arrivals) = arrivals();
        tell(&inbox, 1);
        tell(&inbox, 2);
        inbox.gone(Peer(1));
        assert_eq!(arrivals.next().await, Some(connected(2)));
        inbox.gone(Peer(2));
        drop(inbox);
        assert_eq!(arrivals.next().await, Some(NetworkEvent::Disconnected(Peer(2))));
        assert_eq!(arrivals.next().await, None);
    }

    #[tokio::test]
    async fn a_full_lane_of_payload_holds_up_no_vote() {
        let (inbox, mut arrivals) = arrivals();
        for _ in 0..PAYLOAD_MAX {
            inbox.put(Lane::Payload, Peer(1), Kind::Batch, vec![0]).await.unwrap();
        }
        inbox.put(Lane::Small, Peer(1), Kind::Vote, vec![1]).await.unwrap();
        let mut kinds = Vec::new();
        while !kinds.contains(&Kind::Vote) {
            let Some(NetworkEvent::Message(RawMessage { kind, .. })) = arrivals.next().await else {
                panic!("no message")
            };
            kinds.push(kind);
        }
        assert!(kinds.len() <= PAYLOAD_MAX + 1);
    }
}
