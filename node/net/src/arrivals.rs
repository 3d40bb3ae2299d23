//! What a network tells, and how it reaches whoever listens.
//!
//! News of links are never lost and come first: nobody gets a message of a peer before its [`Arrival::Connected`]. Small
//! messages, gossip and payload have a channel each, emptied in turn, so that a flood in one holds up none of the others.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};

use cybermesh_proto::peer::Kind;
use cybermesh_proto::wire::Fixed;
use tokio::sync::{Notify, mpsc};

use crate::link::Lane;
use crate::{PeerNumber, PeerRole, Ticket};

/// 256 messages that came straight: some views of 31 members; at most 1.25 MiB each, most have 4 KiB.
pub(crate) const SMALL_MAX: usize = 256;
/// 8 batches or answers with blocks: 40 MiB at most.
pub(crate) const PAYLOAD_MAX: usize = 8;
/// 256 gossiped messages: 64 MiB at most, most have 16 KiB.
pub(crate) const GOSSIP_MAX: usize = 256;

/// What a network tells.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Arrival {
    /// A peer delivered a message, not longer than its kind allows.
    Message {
        /// Who delivered it; for gossip rarely its author.
        from: PeerNumber,
        /// What it claims to be.
        kind: Kind,
        /// Its bytes, as they came.
        bytes: Vec<u8>,
        /// For gossip: passed on only after [`Links::judged`](crate::Links::judged).
        ticket: Option<Ticket>,
    },
    /// A new link.
    Connected {
        /// Its number.
        peer: PeerNumber,
        /// The proven network key.
        key: Fixed<32>,
        /// What the peer is to this node.
        standing: PeerRole,
    },
    /// The link is gone. What the peer had sent before may still come.
    Gone(PeerNumber),
}

/// The end that listens.
pub struct EventReceiver {
    news: Arc<News>,
    small: mpsc::Receiver<Arrival>,
    payload: mpsc::Receiver<Arrival>,
    gossip: mpsc::Receiver<Arrival>,
    /// A message that was taken when news came: they go first.
    held: Option<Arrival>,
}

/// The end that tells; each reader has one.
#[derive(Clone)]
pub(crate) struct Inbox {
    news: Arc<News>,
    small: mpsc::Sender<Arrival>,
    payload: mpsc::Sender<Arrival>,
    gossip: mpsc::Sender<Arrival>,
}

/// Nobody listens any more.
#[derive(Debug)]
pub(crate) struct Deaf;

/// News of links: at most two for each peer, because one that came and went unseen leaves none.
#[derive(Default)]
struct News {
    waiting: Mutex<VecDeque<Arrival>>,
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
    pub async fn next(&mut self) -> Option<Arrival> {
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
    small: &mut mpsc::Receiver<Arrival>,
    payload: &mut mpsc::Receiver<Arrival>,
    gossip: &mut mpsc::Receiver<Arrival>,
) -> Option<Arrival> {
    tokio::select! {
        Some(message) = small.recv() => Some(message),
        Some(message) = payload.recv() => Some(message),
        Some(message) = gossip.recv() => Some(message),
        else => None,
    }
}

impl Inbox {
    pub(crate) fn connected(&self, peer: PeerNumber, key: Fixed<32>, standing: PeerRole) {
        self.news.tell(Arrival::Connected { peer, key, standing });
    }

    pub(crate) fn gone(&self, peer: PeerNumber) {
        self.news.tell(Arrival::Gone(peer));
    }

    /// Puts in what came straight; waits for room.
    pub(crate) async fn put(
        &self,
        lane: Lane,
        from: PeerNumber,
        kind: Kind,
        bytes: Vec<u8>,
    ) -> Result<(), Deaf> {
        let channel = match lane {
            Lane::Small => &self.small,
            Lane::Payload => &self.payload,
        };
        channel.send(Arrival::Message { from, kind, bytes, ticket: None }).await.map_err(|_| Deaf)
    }

    /// Puts in what came by gossip, if there is room: the hub waits for nobody.
    pub(crate) fn put_gossip(&self, from: PeerNumber, kind: Kind, bytes: Vec<u8>, ticket: Ticket) -> bool {
        self.gossip.try_send(Arrival::Message { from, kind, bytes, ticket: Some(ticket) }).is_ok()
    }
}

impl News {
    fn tell(&self, arrival: Arrival) {
        let mut waiting = self.waiting.lock().unwrap_or_else(PoisonError::into_inner);
        let unseen = waiting.iter().position(|earlier| match (earlier, &arrival) {
            (Arrival::Connected { peer, .. }, Arrival::Gone(gone)) => peer == gone,
            _ => false,
        });
        match unseen {
            Some(place) => drop(waiting.remove(place)),
            None => waiting.push_back(arrival),
        }
        drop(waiting);
        self.arrived.notify_one();
    }

    fn take(&self) -> Option<Arrival> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner).pop_front()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn connected(peer: u32) -> Arrival {
        Arrival::Connected { peer: PeerNumber(peer), key: Fixed([7; 32]), standing: PeerRole::Member }
    }

    fn tell(inbox: &Inbox, peer: u32) {
        inbox.connected(PeerNumber(peer), Fixed([7; 32]), PeerRole::Member);
    }

    #[tokio::test]
    async fn a_link_is_told_before_the_messages_that_were_there_first() {
        let (inbox, mut arrivals) = arrivals();
        inbox.put(Lane::Small, PeerNumber(1), Kind::Vote, vec![1]).await.unwrap();
        tell(&inbox, 1);
        assert_eq!(arrivals.next().await, Some(connected(1)));
        assert!(matches!(arrivals.next().await, Some(Arrival::Message { .. })));
    }

    #[tokio::test]
    async fn a_link_that_came_and_went_unseen_is_not_told() {
        let (inbox, mut arrivals) = arrivals();
        tell(&inbox, 1);
        tell(&inbox, 2);
        inbox.gone(PeerNumber(1));
        assert_eq!(arrivals.next().await, Some(connected(2)));
        inbox.gone(PeerNumber(2));
        drop(inbox);
        assert_eq!(arrivals.next().await, Some(Arrival::Gone(PeerNumber(2))));
        assert_eq!(arrivals.next().await, None);
    }

    #[tokio::test]
    async fn a_full_lane_of_payload_holds_up_no_vote() {
        let (inbox, mut arrivals) = arrivals();
        for _ in 0..PAYLOAD_MAX {
            inbox.put(Lane::Payload, PeerNumber(1), Kind::Batch, vec![0]).await.unwrap();
        }
        inbox.put(Lane::Small, PeerNumber(1), Kind::Vote, vec![1]).await.unwrap();
        let mut kinds = Vec::new();
        while !kinds.contains(&Kind::Vote) {
            let Some(Arrival::Message { kind, .. }) = arrivals.next().await else { panic!("no message") };
            kinds.push(kind);
        }
        assert!(kinds.len() <= PAYLOAD_MAX + 1);
    }
}
