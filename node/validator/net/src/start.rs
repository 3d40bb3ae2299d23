//! Builds the libp2p transport and spawns the swarm task.

use std::collections::{BTreeMap, VecDeque};
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Duration;

use futures::io::BufReader;
use libp2p::core::Transport as _;
use libp2p::core::muxing::StreamMuxerBox;
use libp2p::core::transport::Boxed;
use libp2p::core::transport::timeout::TransportTimeout;
use libp2p::core::upgrade::Version;
use libp2p::identity::Keypair;
use libp2p::swarm::NetworkBehaviour;
use libp2p::{PeerId, Swarm, swarm, tcp};
use prometheus::Registry;
use rustls::crypto::CryptoProvider;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

use crate::address_book::AddressBook;
use crate::allowlist::PeerAllowlist;
use crate::dialer::{Dialer, TCP_CONNECT_MAX, multiaddr};
use crate::events::event_channel;
use crate::handle::{COMMANDS_MAX, Membership, PeerTable, SendQueues};
use crate::handshake::{Handshake, HandshakeConfig, SOCKET_BUFFER};
use crate::link::Yamux;
use crate::metrics::Metrics;
use crate::peer::{network_key, peer_id};
use crate::settings::HostPort;
use crate::swarm_task::connection_limiter::ConnectionLimiter;
use crate::swarm_task::{AddressExchange, Behaviour, PendingValidations, SwarmTask};
use crate::{AllowedIps, EventReceiver, Member, NetError, NetworkHandle, PeerAddress, Settings};

/// Connecting may take 10 s. The handshake times out a little earlier, because its error is more
/// specific.
const CONNECT_MAX: Duration = Duration::from_secs(10);

/// Starts a network on the current tokio runtime.
///
/// The process must first call
/// `rustls::crypto::aws_lc_rs::default_provider().install_default()`. The network refuses to start if `SSLKEYLOGFILE`
/// is set.
pub fn start(
    settings: Settings,
    registry: &Registry,
    members: Vec<Member>,
) -> Result<(NetworkHandle, EventReceiver), NetError> {
    if CryptoProvider::get_default().is_none() {
        return Err(NetError::Provider);
    }
    // libp2p writes the secrets of every TLS session to the file that this variable names.
    if std::env::var_os("SSLKEYLOGFILE").is_some() {
        return Err(NetError::KeyLog);
    }

    let identity = Keypair::ed25519_from_bytes(settings.network_key).map_err(|_| own_key())?;
    let own = identity.public().to_peer_id();
    let known = settings
        .known
        .iter()
        .map(parse_peer)
        .collect::<Result<Vec<_>, NetError>>()?;
    if let Some(wrong) = members
        .iter()
        .find(|member| peer_id(&member.network).is_none())
    {
        return Err(NetError::Key(wrong.name.clone()));
    }

    let metrics = Metrics::new(registry);
    let allowlist = Arc::new(PeerAllowlist::new(
        &settings.observers,
        known.iter().map(|(peer, _)| *peer),
    ));
    let config = HandshakeConfig {
        chain: settings.chain,
        build_info: settings.build_info.clone(),
        network_key: network_key(&own).ok_or_else(own_key)?,
        signer: settings.signer,
        signing: Arc::default(),
        allowlist: allowlist.clone(),
        require_post_quantum: settings.require_post_quantum,
        metrics: metrics.clone(),
    };
    let handshake = Handshake::new(&identity, Arc::new(config))?;
    let mut swarm = swarm(
        &identity,
        handshake,
        settings.allowed_ips.clone(),
        Behaviour::new(members.len())?,
    );
    for address in settings.listen {
        listen(&mut swarm, address)?;
    }

    let key = identity.try_into_ed25519().map_err(|_| own_key())?;
    let book = AddressBook::new(
        settings.chain,
        key,
        settings.allowed_ips.clone(),
        settings.announce_loopback,
    );

    let (sender, events) = event_channel();
    let (commands, commands_rx) = mpsc::channel(COMMANDS_MAX);
    let (members, mut members_rx) = watch::channel(Membership {
        members,
        removed: Vec::new(),
    });
    // The swarm task handles the initial members like any later change.
    members_rx.mark_changed();
    let (peer_table, peer_table_rx) = watch::channel(PeerTable::default());
    let send_queues = Arc::new(SendQueues::default());

    let mut swarm_task = SwarmTask {
        own,
        protocol_max: settings.build_info.supported.max,
        swarm,
        allowlist,
        allowed_ips: settings.allowed_ips,
        addresses: AddressExchange::new(book, settings.advertise, settings.address_file),
        dialer: Dialer::new(own, known),
        links: BTreeMap::new(),
        next: 1,
        scores: BTreeMap::new(),
        past_peers: VecDeque::new(),
        validations: PendingValidations::default(),
        published: VecDeque::new(),
        listening: Vec::new(),
        tasks: JoinSet::new(),
        sender,
        send_queues: send_queues.clone(),
        commands: commands_rx,
        members: members_rx,
        isolated_since: None,
        accepts_configured: false,
        peer_table,
        metrics: metrics.clone(),
    };

    swarm_task.restore_addresses();
    // The task needs no join handle, because its end closes the event channels.
    tokio::spawn(swarm_task.run());
    Ok((
        NetworkHandle {
            commands,
            members,
            peer_table: peer_table_rx,
            send_queues,
            metrics,
        },
        events,
    ))
}

/// Builds a swarm over TCP, the handshake and yamux.
pub(crate) fn swarm<B: NetworkBehaviour>(
    identity: &Keypair,
    handshake: Handshake,
    allowed_ips: AllowedIps,
    behaviour: B,
) -> Swarm<B> {
    let metrics = handshake.metrics();
    let build = Box::new(move |expected| transport(handshake.expecting(expected)));
    let transport = ConnectionLimiter::new(build, allowed_ips, metrics).boxed();
    let own = identity.public().to_peer_id();
    Swarm::new(
        transport,
        behaviour,
        own,
        swarm::Config::with_tokio_executor(),
    )
}

fn transport(handshake: Handshake) -> Boxed<(PeerId, StreamMuxerBox)> {
    let tcp = tcp::tokio::Transport::new(tcp::Config::default().nodelay(true));
    TransportTimeout::with_outgoing_timeout(tcp, TCP_CONNECT_MAX)
        // TLS reads only 4 KiB at a time.
        .map(|socket, _| BufReader::with_capacity(SOCKET_BUFFER, with_user_timeout(socket)))
        .upgrade(Version::V1Lazy)
        .authenticate(handshake)
        .multiplex(Yamux)
        .timeout(CONNECT_MAX)
        .map(|(peer, muxer), _| (peer, StreamMuxerBox::new(muxer)))
        .boxed()
}

/// Makes the kernel close a connection whose data stays unacknowledged for 4 s, which heartbeats
/// reveal on an idle link. TCP doubles its pauses, so a connection that outlives an outage would
/// stay mute for as long again.
fn with_user_timeout(socket: tcp::tokio::TcpStream) -> tcp::tokio::TcpStream {
    if let Err(error) =
        socket2::SockRef::from(&socket.0).set_tcp_user_timeout(Some(Duration::from_secs(4)))
    {
        tracing::warn!(event = "user_timeout_unset", %error);
    }
    socket
}

fn parse_peer(known: &PeerAddress) -> Result<(PeerId, HostPort), NetError> {
    let peer = peer_id(&known.key).ok_or_else(|| NetError::Key(known.address.clone()))?;
    Ok((peer, known.address.parse()?))
}

fn listen(swarm: &mut Swarm<Behaviour>, address: SocketAddr) -> Result<(), NetError> {
    let failed = |reason| NetError::Listen { address, reason };
    // A plain bind detects a port in use. libp2p sets `SO_REUSEPORT`, so two nodes would silently
    // share the connections.
    drop(TcpListener::bind(address).map_err(|error| failed(error.to_string()))?);
    swarm
        .listen_on(multiaddr(address))
        .map(drop)
        .map_err(|error| failed(reason(error)))
}

fn own_key() -> NetError {
    NetError::Key("this node".into())
}

fn reason(error: libp2p::TransportError<std::io::Error>) -> String {
    match error {
        libp2p::TransportError::Other(error) => error.to_string(),
        other => other.to_string(),
    }
}
