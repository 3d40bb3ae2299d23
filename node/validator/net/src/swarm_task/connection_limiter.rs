//! Limits the number of inbound connections that have not finished their handshake. A connection
//! from outside the allowed addresses is closed unread, and takes no slot.
//!
//! At the limit, the oldest connection from the busiest address range is closed, so a flood evicts
//! only itself. A reconnecting validator gets in even if it shares its address with the flood.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use cybermesh_proto::peer::address_range;
use futures::future::{self, BoxFuture};
use libp2p::core::muxing::StreamMuxerBox;
use libp2p::core::transport::{
    Boxed, DialOpts, ListenerId, Transport, TransportError, TransportEvent,
};
use libp2p::multiaddr::Protocol;
use libp2p::{Multiaddr, PeerId};
use tokio::sync::oneshot;

use super::connections::socket_address;
use crate::AllowedIps;
use crate::metrics::Metrics;

/// At most 256 handshakes are pending, eight times the largest hybrid validator set. A much higher
/// limit could exhaust the usual limit of 1,024 open files, and a store that cannot open a file
/// ends the node.
const PENDING_MAX: usize = 256;
/// An evicted handshake keeps its socket until its task runs, so 64 more sockets may be open.
const SOCKETS_MAX: usize = PENDING_MAX + 64;

/// A connection that has completed the handshake.
type Authenticated = (PeerId, StreamMuxerBox);

/// Builds a transport whose handshake accepts only the given peer, or any peer.
type Build = Box<dyn Fn(Option<PeerId>) -> Boxed<Authenticated> + Send>;

/// A transport that limits the number of pending handshakes.
pub(crate) struct ConnectionLimiter {
    inner: Boxed<Authenticated>,
    build: Build,
    allowed_ips: AllowedIps,
    pending: PendingConnections,
    /// Each inbound handshake has a clone until it has ended.
    sockets: Arc<()>,
    metrics: Metrics,
}

/// The pending handshakes with their address ranges, oldest first. Dropping a sender aborts its
/// handshake.
#[derive(Default)]
struct PendingConnections(VecDeque<(oneshot::Sender<()>, IpAddr)>);

impl PendingConnections {
    /// Adds a handshake, and returns its abort signal and whether another handshake was evicted.
    fn insert(&mut self, from: IpAddr) -> (oneshot::Receiver<()>, bool) {
        if self.0.len() >= PENDING_MAX {
            self.0.retain(|(stop, _)| !stop.is_closed());
        }
        let is_full = self.0.len() >= PENDING_MAX;
        if is_full {
            self.evict();
        }
        let (stop, stopped) = oneshot::channel();
        self.0.push_back((stop, address_range(from)));
        (stopped, is_full)
    }

    fn evict(&mut self) {
        let mut ranges = BTreeMap::new();
        for (_, range) in &self.0 {
            *ranges.entry(*range).or_insert(0_usize) += 1;
        }
        let most = ranges.values().copied().max();
        // Among equally busy ranges, the oldest connection is evicted.
        let oldest = self
            .0
            .iter()
            .position(|(_, range)| ranges.get(range).copied() == most);
        drop(oldest.and_then(|oldest| self.0.remove(oldest)));
    }
}

impl ConnectionLimiter {
    pub(crate) fn new(build: Build, allowed_ips: AllowedIps, metrics: Metrics) -> Self {
        Self {
            inner: build(None),
            build,
            allowed_ips,
            pending: PendingConnections::default(),
            sockets: Arc::default(),
            metrics,
        }
    }
}

impl Transport for ConnectionLimiter {
    type Output = Authenticated;
    type Error = io::Error;
    type ListenerUpgrade = BoxFuture<'static, io::Result<Authenticated>>;
    type Dial = BoxFuture<'static, io::Result<Authenticated>>;

    fn listen_on(
        &mut self,
        id: ListenerId,
        address: Multiaddr,
    ) -> Result<(), TransportError<io::Error>> {
        self.inner.listen_on(id, address)
    }

    fn remove_listener(&mut self, id: ListenerId) -> bool {
        self.inner.remove_listener(id)
    }

    fn dial(
        &mut self,
        address: Multiaddr,
        how: DialOpts,
    ) -> Result<Self::Dial, TransportError<io::Error>> {
        // libp2p tells a handshake nothing about its dial, so each dial gets a transport of its
        // own.
        let expected = match address.iter().last() {
            Some(Protocol::P2p(peer)) => Some(peer),
            _ => None,
        };
        (self.build)(expected).dial(address, how)
    }

    fn poll(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<TransportEvent<Self::ListenerUpgrade, io::Error>> {
        if Arc::strong_count(&self.sockets) > SOCKETS_MAX {
            // The tasks of the evicted handshakes are ready, and run before this one does again.
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        Pin::new(&mut self.inner)
            .poll(context)
            .map(|event| match event {
                TransportEvent::Incoming {
                    listener_id,
                    upgrade,
                    local_addr,
                    send_back_addr,
                } => {
                    let from = socket_address(&send_back_addr)
                        .map_or(Ipv4Addr::UNSPECIFIED.into(), |at| at.ip());
                    if !self.allowed_ips.allows(from) {
                        self.metrics.refused("allowed_ips", "us");
                        let upgrade: Self::ListenerUpgrade =
                            Box::pin(future::err(io::Error::other("the address is not allowed")));
                        return TransportEvent::Incoming {
                            listener_id,
                            upgrade,
                            local_addr,
                            send_back_addr,
                        };
                    }
                    let (stopped, evicted) = self.pending.insert(from);
                    if evicted {
                        self.metrics.refused("connection_limit", "us");
                    }
                    let socket = Arc::clone(&self.sockets);
                    let upgrade: Self::ListenerUpgrade = Box::pin(async move {
                        let _socket = socket;
                        tokio::select! {
                            biased;
                            _ = stopped => Err(io::Error::other("too many pending handshakes")),
                            result = upgrade => result,
                        }
                    });
                    TransportEvent::Incoming {
                        listener_id,
                        upgrade,
                        local_addr,
                        send_back_addr,
                    }
                }
                other => other,
            })
    }
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt as _, StreamExt as _};
    use libp2p::tcp;

    use super::*;

    /// Opens `count` connections, the n-th from `from(n)`, and returns the indices that were not
    /// evicted.
    fn survivors(count: usize, from: impl Fn(usize) -> String) -> Vec<usize> {
        let mut pending = PendingConnections::default();
        let mut stops: Vec<_> = (0..count)
            .map(|n| pending.insert(from(n).parse().unwrap()).0)
            .collect();
        let stays = |stop: &mut oneshot::Receiver<()>| {
            stop.try_recv()
                .is_err_and(|error| error == oneshot::error::TryRecvError::Empty)
        };
        (0..count).filter(|n| stays(&mut stops[*n])).collect()
    }

    #[test]
    fn a_flood_evicts_only_itself() {
        // An honest peer connects in the middle of a flood, from another address range.
        let flood = |n: usize| {
            if n == 500 {
                "192.0.2.1".into()
            } else {
                format!("2001:db8:0:{:x}::{n:x}", n % 32)
            }
        };
        let stay = survivors(10_000, flood);
        assert!(stay.contains(&500));
        assert_eq!(stay.len(), PENDING_MAX);
    }

    #[test]
    fn newest_connections_stay_and_finished_handshakes_free_their_slots() {
        assert_eq!(
            survivors(1000, |_| "192.0.2.1".into()),
            (1000 - PENDING_MAX..1000).collect::<Vec<_>>()
        );
        let mut pending = PendingConnections::default();
        for _ in 0..10 * PENDING_MAX {
            let (stopped, evicted) = pending.insert([192, 0, 2, 1].into());
            assert!(!evicted);
            drop(stopped);
        }
    }

    #[tokio::test]
    async fn flood_waits_in_the_kernel_until_the_evicted_sockets_are_closed() {
        cybermesh_support::raise_file_limit();
        let silent = |_| {
            tcp::tokio::Transport::default()
                .and_then(|_, _| future::pending::<io::Result<Authenticated>>())
                .boxed()
        };
        let metrics = Metrics::new(&prometheus::Registry::new());
        let mut limiter =
            ConnectionLimiter::new(Box::new(silent), AllowedIps::default(), metrics).boxed();
        let loopback = "/ip4/127.0.0.1/tcp/0".parse().unwrap();
        limiter.listen_on(ListenerId::next(), loopback).unwrap();
        let address = limiter.next().await.unwrap().into_new_address().unwrap();
        let connect = || std::net::TcpStream::connect(socket_address(&address).unwrap()).unwrap();

        let mut flood = Vec::new();
        let mut handshakes = Vec::new();
        for _ in 0..320 {
            flood.push(connect());
            handshakes.push(limiter.next().await.unwrap());
        }
        flood.push(connect());
        for _ in 0..3 {
            tokio::task::yield_now().await;
            assert!(limiter.next().now_or_never().is_none());
        }

        let (oldest, _) = handshakes.remove(0).into_incoming().unwrap();
        assert!(oldest.await.is_err());
        assert!(limiter.next().await.unwrap().is_upgrade());
    }
}
