//! Accepts and authenticates API connections. This module alone decides which clients may connect.
//!
//! A plaintext listener on loopback accepts any local client that sends data. A TLS listener requires a
//! certificate from the configured CA. A pending (unauthenticated) connection gets one time-limited handshake
//! and occupies no connection slot.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use cybermesh_proto::hash::sha256;
use cybermesh_proto::{Code, Digest, Refusal};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{MissedTickBehavior, interval, timeout};
use tokio_rustls::TlsAcceptor;

use super::budget::Budget;
use super::connection::{Connection, Slot, Socket};
use super::limiter::ConnectionTasks;
use crate::audit::Refusals;

/// At most 256 connections are pending. During a flood, a handshake must finish before newer connections
/// evict it.
const PENDING_MAX: usize = 256;
/// The acceptor lets the handshakes run after every 32 connections, so that a burst does not evict clients whose
/// handshake has had no turn. Yielding after each connection would let a flood fill the kernel's queue.
const ACCEPTS_IN_A_ROW: usize = 32;
/// A handshake may take 5 s, which is ample even on a slow network.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// An authenticated client waits up to 5 s for a free connection slot.
const SLOT_TIMEOUT: Duration = Duration::from_secs(5);
/// The acceptor waits 100 ms after a failed accept, so that it does not spin when file descriptors run out.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The connection limits and protocols of one service.
#[derive(Clone, Copy)]
pub(crate) struct ServiceLimits {
    /// The name of the setting that configures the listen address.
    pub(crate) setting: &'static str,
    /// The maximum number of concurrent connections.
    pub(crate) connections: usize,
    /// The maximum number of concurrent connections per client certificate.
    pub(crate) share: usize,
    /// The ALPN protocols that the service offers.
    pub(crate) protocols: &'static [&'static [u8]],
}

/// Turns incoming TCP sockets into authenticated connections.
pub(super) struct Acceptor {
    service: ServiceLimits,
    tls: Option<TlsAcceptor>,
    slots: Arc<Semaphore>,
    /// The connection quota of each client, by certificate hash.
    shares: Mutex<BTreeMap<Digest, Arc<Semaphore>>>,
    budget: Arc<Budget>,
    refusals: Arc<Refusals>,
}

impl Acceptor {
    pub(super) fn new(service: ServiceLimits, tls: Option<TlsAcceptor>, refusals: Refusals) -> Self {
        let slots = Arc::new(Semaphore::new(service.connections));
        let refusals = Arc::new(refusals);
        let budget = Budget::new(service.setting, Arc::downgrade(&refusals));
        Self { service, tls, slots, shares: Mutex::default(), budget, refusals }
    }

    /// Accepts connections and sends them to `accepted` until the task is aborted.
    pub(super) async fn run(self, tcp: TcpListener, accepted: mpsc::Sender<Connection>) {
        let acceptor = Arc::new(self);
        let mut pending = ConnectionTasks::new(PENDING_MAX);
        let mut pause = interval(ACCEPT_RETRY_DELAY);
        pause.set_missed_tick_behavior(MissedTickBehavior::Delay);
        for turn in (0..ACCEPTS_IN_A_ROW).cycle() {
            if turn == 0 {
                tokio::task::yield_now().await;
            }
            let (socket, from) = match tcp.accept().await {
                Ok((socket, from)) => (socket, from.ip()),
                Err(cause) => {
                    tracing::warn!(event = "api_accept_failed", %cause);
                    pause.tick().await;
                    continue;
                }
            };
            let inner = Arc::clone(&acceptor);
            let accepted = accepted.clone();
            let evicted = pending.spawn(from, async move { inner.accept(socket, from, &accepted).await });
            if let Some(evicted) = evicted {
                acceptor.refuse(
                    evicted,
                    Refusal::new(
                        Code::ApiSilent,
                        "newer connections evicted this one before its handshake finished",
                    ),
                );
            }
        }
    }

    async fn accept(&self, socket: TcpStream, from: IpAddr, accepted: &mpsc::Sender<Connection>) {
        let late = |_| Refusal::new(Code::ApiSilent, "the handshake timed out");
        let authenticated = timeout(HANDSHAKE_TIMEOUT, self.handshake(socket)).await.map_err(late).flatten();
        let connection = match authenticated {
            // The client closed the socket without sending data, as a port probe does.
            Ok(None) => return,
            Ok(Some((socket, client))) => self
                .acquire_slot(client)
                .await
                .map(|slot| Connection::new(socket, self.budget.open(client, from), slot)),
            Err(refusal) => Err(refusal),
        };
        match connection {
            Ok(connection) => drop(accepted.send(connection).await),
            Err(refusal) => self.refuse(from, refusal),
        }
    }

    fn refuse(&self, from: IpAddr, refusal: Refusal) {
        self.refusals.add(self.service.setting, from, refusal);
    }

    /// Returns the socket and, under TLS, the hash of the client certificate. The function returns `None` if
    /// the client closes without sending data.
    async fn handshake(&self, socket: TcpStream) -> Result<Option<(Socket, Option<Digest>)>, Refusal> {
        // `TCP_NODELAY` sends small responses immediately.
        if socket.set_nodelay(true).is_err() || !matches!(socket.peek(&mut [0]).await, Ok(1..)) {
            return Ok(None);
        }
        let Some(tls) = &self.tls else { return Ok(Some((Box::new(socket), None))) };
        let connection = tls.accept(socket).await.map_err(|cause| handshake_refusal(&cause))?;
        let session = connection.get_ref().1;
        let group = session.negotiated_key_exchange_group().map(|group| group.name());
        tracing::debug!(event = "api_link", key_exchange = ?group);
        let client = session.peer_certificates().and_then(|chain| chain.first());
        let client = client.map(|certificate| sha256(&[certificate]));
        Ok(Some((Box::new(connection), client)))
    }

    /// Acquires a permit from the client's quota and then a connection slot of the service.
    async fn acquire_slot(&self, client: Option<Digest>) -> Result<Slot, Refusal> {
        let full = |note: &'static str| Refusal::new(Code::ApiFull, note);
        let own = client.map(|client| self.share(client).try_acquire_owned()).transpose();
        let own = own.map_err(|_| full("this client certificate has reached its connection limit"))?;
        match timeout(SLOT_TIMEOUT, Arc::clone(&self.slots).acquire_owned()).await {
            Ok(Ok(slot)) => Ok((slot, own)),
            _ => Err(full("no connection slot became free in time")),
        }
    }

    fn share(&self, client: Digest) -> Arc<Semaphore> {
        let mut shares = self.shares.lock().unwrap_or_else(PoisonError::into_inner);
        // The map drops clients that have no open connection.
        shares.retain(|_, share| Arc::strong_count(share) > 1);
        let share = shares.entry(client).or_insert_with(|| Arc::new(Semaphore::new(self.service.share)));
        Arc::clone(share)
    }
}

/// Maps a TLS handshake error to a refusal code.
fn handshake_refusal(cause: &io::Error) -> Refusal {
    let tls = cause.get_ref().and_then(|cause| cause.downcast_ref::<rustls::Error>());
    let code = match tls {
        Some(rustls::Error::NoCertificatesPresented) => Code::AuthnDenyNoCertificate,
        Some(rustls::Error::InvalidCertificate(_)) => Code::AuthnDenyCertificate,
        _ => Code::AuthnDenyTls,
    };
    Refusal::new(code, cause.to_string())
}
