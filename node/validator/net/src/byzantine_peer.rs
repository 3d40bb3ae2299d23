//! Tests with a Byzantine member, which completes the handshake and then writes arbitrary bytes to
//! any stream.

use std::future::{Future, pending};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use cybermesh_fixtures::keys::validator_keys as keys;
use cybermesh_proto::network::NetworkEvent;
use cybermesh_proto::peer::Kind;
use cybermesh_proto::protocol::Supported;
use cybermesh_proto::{ChainId, Digest};
use futures::{AsyncRead, AsyncWrite, AsyncWriteExt as _, StreamExt as _};
use libp2p::identity::Keypair;
use libp2p::request_response::{self, ProtocolSupport};
use libp2p::swarm::SwarmEvent;
use libp2p::swarm::dial_opts::{DialOpts, PeerCondition};
use libp2p::{Multiaddr, PeerId, Swarm};
use prometheus::Registry;

use crate::allowlist::PeerAllowlist;
use crate::announcement::Announcement;
use crate::dialer::multiaddr;
use crate::handshake::{Handshake, HandshakeConfig};
use crate::metrics::Metrics;
use crate::peer::peer_id;
use crate::start::swarm;
use crate::{AllowedIps, BuildInfo, EventReceiver, Member, NetworkHandle, Settings, start};

/// The protocols that a peer must support to stay connected.
const PROTOCOLS: [&str; 4] = [
    "/meshsub/1.1.0",
    "/cybermesh/small/1",
    "/cybermesh/payload/1",
    "/ipfs/ping/1.0.0",
];

/// Writes the bytes it is given, and neither reads nor answers.
#[derive(Clone, Default)]
pub(crate) struct RawCodec;

pub(crate) type RawWriter = request_response::Behaviour<RawCodec>;

/// Returns a behaviour that writes to streams of `protocol` and accepts streams of all protocols.
pub(crate) fn raw_writer(protocol: &'static str) -> RawWriter {
    let others = PROTOCOLS.into_iter().filter(|other| *other != protocol);
    let protocols = std::iter::once(protocol)
        .chain(others)
        .map(|name| (name, ProtocolSupport::Full));
    RawWriter::with_codec(RawCodec, protocols, request_response::Config::default())
}

impl request_response::Codec for RawCodec {
    type Protocol = &'static str;
    type Request = Vec<u8>;
    type Response = ();

    async fn read_request<S>(&mut self, _: &&'static str, _: &mut S) -> io::Result<Vec<u8>>
    where
        S: AsyncRead + Unpin + Send,
    {
        pending().await
    }

    async fn read_response<S>(&mut self, _: &&'static str, _: &mut S) -> io::Result<()>
    where
        S: AsyncRead + Unpin + Send,
    {
        pending().await
    }

    async fn write_request<S>(
        &mut self,
        _: &&'static str,
        stream: &mut S,
        bytes: Vec<u8>,
    ) -> io::Result<()>
    where
        S: AsyncWrite + Unpin + Send,
    {
        stream.write_all(&bytes).await
    }

    async fn write_response<S>(&mut self, _: &&'static str, _: &mut S, (): ()) -> io::Result<()>
    where
        S: AsyncWrite + Unpin + Send,
    {
        Ok(())
    }
}

/// Prefixes less than 16 KiB of content with its length as a protobuf varint.
fn length_prefixed(content: &[u8]) -> Vec<u8> {
    let low = (content.len() % 128) as u8;
    let high = u8::try_from(content.len() / 128).unwrap();
    let length = if high == 0 {
        vec![low]
    } else {
        vec![low | 128, high]
    };
    [length.as_slice(), content].concat()
}

/// Encodes a gossipsub RPC that subscribes to a topic and publishes `bytes` on it.
pub(crate) fn gossiped(topic: &str, bytes: &[u8]) -> Vec<u8> {
    gossiped_with_key(topic, bytes, None)
}

pub(crate) fn gossiped_with_key(topic: &str, bytes: &[u8], key: Option<&[u8]>) -> Vec<u8> {
    let field = |number: u8, content: &[u8]| {
        [&[(number << 3) | 2], length_prefixed(content).as_slice()].concat()
    };
    let subscription = [[8, 1].as_slice(), &field(2, topic.as_bytes())].concat();
    let key = key.map(|key| field(6, key)).unwrap_or_default();
    let message = [field(2, bytes), field(4, topic.as_bytes()), key].concat();
    length_prefixed(&[field(1, &subscription), field(2, &message)].concat())
}

fn members() -> Vec<Member> {
    [1, 2]
        .map(|seed| Member::from(&keys(seed).validator("validator").unwrap()))
        .into()
}

/// The newest protocol version of the honest node.
const NEWEST: u32 = 1;

fn build_info(max: u32) -> BuildInfo {
    BuildInfo {
        build: format!("build-{max}"),
        supported: Supported { min: NEWEST, max },
    }
}

/// Starts an honest node with the keys of the first member.
async fn host(registry: &Registry) -> (NetworkHandle, EventReceiver, PeerId, Multiaddr) {
    drop(rustls::crypto::aws_lc_rs::default_provider().install_default());
    let settings = Settings {
        chain: ChainId(Digest::new([1; 32])),
        build_info: build_info(NEWEST),
        listen: vec![([127, 0, 0, 1], 0).into()],
        network_key: keys(1).network_seed().unwrap(),
        signer: Arc::new(keys(1)),
        known: Vec::new(),
        advertise: None,
        address_file: None,
        announce_loopback: false,
        observers: Vec::new(),
        allowed_ips: AllowedIps::default(),
        require_post_quantum: true,
    };
    let (network, events) = start(settings, registry, members()).unwrap();
    assert!(
        network
            .wait_until(|_| !network.listening().is_empty())
            .await
    );
    let address = multiaddr(network.listening()[0]);
    (
        network,
        events,
        peer_id(&members()[0].network).unwrap(),
        address,
    )
}

/// Builds a Byzantine peer with the keys of the second member.
fn byzantine_peer(protocol: &'static str) -> Swarm<RawWriter> {
    peer_of(build_info(NEWEST), protocol)
}

fn peer_of(build_info: BuildInfo, protocol: &'static str) -> Swarm<RawWriter> {
    let allowlist = Arc::new(PeerAllowlist::new(&[], std::iter::empty()));
    allowlist.replace(&crate::handle::Membership {
        members: members(),
        removed: Vec::new(),
    });
    let identity = Keypair::ed25519_from_bytes(keys(2).network_seed().unwrap()).unwrap();
    let config = HandshakeConfig {
        chain: ChainId(Digest::new([1; 32])),
        build_info,
        network_key: members()[1].network,
        signer: Arc::new(keys(2)),
        signing: Arc::default(),
        allowlist,
        require_post_quantum: true,
        metrics: Metrics::new(&Registry::new()),
    };
    let handshake = Handshake::new(&identity, Arc::new(config)).unwrap();
    swarm(
        &identity,
        handshake,
        AllowedIps::default(),
        raw_writer(protocol),
    )
}

/// Awaits a future, and fails the test if the future hangs.
async fn within<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(120), future)
        .await
        .expect("timed out")
}

/// Sends `bytes` to an honest node, and waits until the node penalizes the sender.
async fn assert_penalized_for(protocol: &'static str, bytes: Vec<u8>) {
    let (network, _events, host, address) = host(&Registry::new()).await;
    let mut byzantine_peer = byzantine_peer(protocol);
    byzantine_peer
        .behaviour_mut()
        .send_request_with_addresses(&host, bytes, vec![address]);
    tokio::spawn(async move { while byzantine_peer.next().await.is_some() {} });
    assert!(within(network.wait_until(|peers| peers.iter().any(|peer| peer.penalty > 0.0))).await);
}

#[tokio::test]
async fn oversized_gossip_is_penalized() {
    let bytes = vec![0; Kind::Heartbeat.bytes_max() + 1];
    assert_penalized_for("/meshsub/1.1.0", gossiped("consensus/heartbeat", &bytes)).await;
}

#[tokio::test]
async fn unsigned_announcement_is_penalized() {
    let now_ms = u64::try_from(std::time::UNIX_EPOCH.elapsed().unwrap().as_millis()).unwrap();
    let forger = libp2p::identity::ed25519::Keypair::generate();
    let address = ([192, 0, 2, 1], 7400).into();
    let mut forged = Announcement::sign(&forger, ChainId(Digest::new([1; 32])), now_ms, &[address]);
    forged.author = members()[0].network;
    assert_penalized_for("/cybermesh/addresses/1", forged.encode()).await;
}

#[tokio::test]
async fn oversized_frame_is_penalized() {
    let length = u32::try_from(Kind::Vote.bytes_max()).unwrap() + 1;
    let head = [&[Kind::Vote as u8], length.to_be_bytes().as_slice()].concat();
    assert_penalized_for("/cybermesh/small/1", head).await;
}

#[tokio::test]
async fn unknown_kind_is_penalized_unless_the_peer_supports_a_newer_version() {
    let bytes = vec![200, 0, 0, 0, 2, 9, 9, Kind::Vote as u8, 0, 0, 0, 1, 7];
    assert_penalized_for("/cybermesh/small/1", bytes.clone()).await;

    let (network, mut events, host, address) = host(&Registry::new()).await;
    let mut newer = peer_of(build_info(NEWEST + 1), "/cybermesh/small/1");
    newer
        .behaviour_mut()
        .send_request_with_addresses(&host, bytes, vec![address]);
    tokio::spawn(async move { while newer.next().await.is_some() {} });
    let next = loop {
        if let NetworkEvent::Message(message) = within(events.next()).await.unwrap() {
            break message;
        }
    };
    assert_eq!((next.kind, next.bytes), (Kind::Vote, vec![7]));
    assert!(network.peers().iter().all(|peer| peer.penalty == 0.0));
}

#[tokio::test]
async fn a_peer_gets_no_fourth_connection() {
    let registry = Registry::new();
    let (_network, _events, host, address) = host(&registry).await;
    let mut byzantine_peer = byzantine_peer("/cybermesh/small/1");
    let refused = || {
        let families = registry.gather();
        let refusals = families
            .iter()
            .filter(|family| family.name() == "cybermesh_net_refused_total");
        refusals
            .flat_map(|family| family.get_metric())
            .any(|metric| metric.get_counter().get_value() > 0.0)
    };
    within(async {
        while !refused() {
            let dial = DialOpts::peer_id(host)
                .addresses(vec![address.clone()])
                .condition(PeerCondition::Always);
            byzantine_peer.dial(dial.build()).unwrap();
            // The peer dials sequentially, because concurrent handshakes have a separate limit.
            while !matches!(
                byzantine_peer.next().await,
                Some(SwarmEvent::ConnectionEstablished { .. })
            ) {}
        }
    })
    .await;
}
