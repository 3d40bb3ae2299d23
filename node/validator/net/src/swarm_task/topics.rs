//! The gossip topics, one for each gossiped kind.
//!
//! By default gossipsub stores every topic name that a peer subscribes to, and caches messages of
//! unknown topics for seconds. The filter refuses unknown topics before they use memory.

use std::io;

use cybermesh_proto::peer::{Kind, Transport};
use libp2p::gossipsub::{
    DataTransform, IdentTopic, IdentityTransform, Message, RawMessage, TopicHash,
    TopicSubscriptionFilter,
};

/// Refuses subscriptions and messages of unknown topics.
pub(crate) struct TopicFilter;

pub(super) fn topic(kind: Kind) -> IdentTopic {
    IdentTopic::new(format!("consensus/{}", kind.topic()))
}

pub(super) fn kind_of(topic: &TopicHash) -> Option<Kind> {
    let name = topic.as_str().strip_prefix("consensus/")?;
    gossiped().find(|kind| kind.topic() == name)
}

pub(super) fn gossiped() -> impl Iterator<Item = Kind> {
    Kind::ALL
        .iter()
        .copied()
        .filter(|kind| kind.transport() == Transport::Gossip)
}

impl TopicSubscriptionFilter for TopicFilter {
    fn can_subscribe(&mut self, topic: &TopicHash) -> bool {
        kind_of(topic).is_some()
    }
}

impl DataTransform for TopicFilter {
    fn inbound_transform(&self, message: RawMessage) -> io::Result<Message> {
        kind_of(&message.topic).ok_or(io::ErrorKind::Unsupported)?;
        // Gossipsub would forward the key of an anonymous message. A peer could pad a true message
        // with it until the next node closes its stream to this one.
        if message.key.is_some() {
            return Err(io::ErrorKind::InvalidData.into());
        }
        IdentityTransform.inbound_transform(message)
    }

    fn outbound_transform(&self, _: &TopicHash, data: Vec<u8>) -> io::Result<Vec<u8>> {
        Ok(data)
    }
}

#[cfg(test)]
mod tests {
    use futures::StreamExt as _;
    use libp2p::gossipsub::{Event, MessageAcceptance};
    use libp2p::swarm::{NetworkBehaviour, SwarmEvent};
    use libp2p::{Swarm, SwarmBuilder, tcp, tls, yamux};

    use super::super::gossip::{behaviour, id};
    use super::*;
    use crate::byzantine_peer::{gossiped, gossiped_with_key, raw_writer};

    fn swarm<B: NetworkBehaviour>(behaviour: B) -> Swarm<B> {
        drop(rustls::crypto::aws_lc_rs::default_provider().install_default());
        let builder = SwarmBuilder::with_new_identity().with_tokio();
        let builder = builder.with_tcp(
            tcp::Config::default(),
            tls::Config::new,
            yamux::Config::default,
        );
        builder
            .unwrap()
            .with_behaviour(|_| behaviour)
            .unwrap()
            .build()
    }

    #[tokio::test]
    async fn mesh_of_relayed_votes_contains_every_peer() {
        let mut host = swarm(behaviour(31).unwrap());
        host.listen_on("/ip4/127.0.0.1/tcp/0".parse().unwrap())
            .unwrap();
        let votes = TopicHash::from_raw("consensus/vote");
        let mut ticks = tokio::time::interval(std::time::Duration::from_millis(50));
        for _ in 0..1200 {
            while let Some(event) =
                tokio::select! { event = host.next() => event, _ = ticks.tick() => None }
            {
                let SwarmEvent::NewListenAddr { address, .. } = event else {
                    continue;
                };
                for _ in 0..14 {
                    let mut peer = swarm(behaviour(31).unwrap());
                    peer.dial(address.clone()).unwrap();
                    tokio::spawn(async move { while peer.next().await.is_some() {} });
                }
            }
            if host.behaviour().mesh_peers(&votes).count() == 14 {
                return;
            }
        }
        panic!("the mesh stops at gossipsub's default of 12 peers");
    }

    #[tokio::test]
    async fn unknown_topic_and_padded_message_are_not_kept() {
        let mut host = swarm(behaviour(4).unwrap());
        host.listen_on("/ip4/127.0.0.1/tcp/0".parse().unwrap())
            .unwrap();
        let address = loop {
            if let SwarmEvent::NewListenAddr { address, .. } = host.select_next_some().await {
                break address;
            }
        };
        let (ours, other) = (
            topic(Kind::Heartbeat).hash(),
            TopicHash::from_raw("consensus/batch"),
        );
        let bytes = [
            gossiped(other.as_str(), b"junk"),
            gossiped_with_key(ours.as_str(), b"padded", Some(b"padding")),
            gossiped(ours.as_str(), b"beat"),
        ]
        .concat();
        let mut flooder = swarm(raw_writer("/meshsub/1.1.0"));
        flooder.behaviour_mut().send_request_with_addresses(
            host.local_peer_id(),
            bytes,
            vec![address],
        );
        tokio::spawn(async move { while flooder.next().await.is_some() {} });

        let (source, message) = loop {
            if let SwarmEvent::Behaviour(Event::Message {
                propagation_source,
                message,
                ..
            }) = host.select_next_some().await
            {
                break (propagation_source, message);
            }
        };
        assert_eq!(
            (&message.topic, message.data.as_slice()),
            (&ours, b"beat".as_slice())
        );
        let gossip = host.behaviour_mut();
        assert_eq!(gossip.all_peers().next(), Some((&source, vec![&ours])));
        let mut is_kept = |topic: &TopicHash, data: &[u8]| {
            gossip.report_message_validation_result(
                &id(topic, data),
                &source,
                MessageAcceptance::Ignore,
            )
        };
        assert!(is_kept(&ours, b"beat"));
        assert!(!is_kept(&other, b"junk"));
        assert!(!is_kept(&ours, b"padded"));
    }
}
