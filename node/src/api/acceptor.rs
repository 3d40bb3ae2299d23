//! Accepts API connections, and verifies their certificates. [`super::authorize`] then decides about each request.
//!
//! A plaintext listener on loopback accepts any local client that sends data. A TLS listener requires a
//! certificate from the configured CA, unless a token may replace it. A pending (unauthenticated) connection gets
//! one time-limited handshake and occupies no connection slot.

use std::io;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cybermesh_proto::{Code, Refusal};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{MissedTickBehavior, interval, timeout};
use tokio_rustls::TlsAcceptor;

use super::budget::Budget;
use super::connection::{Connection, ConnectionInfo, Share, Socket, WITHOUT_GRANT};
use super::limiter::ConnectionTasks;
use super::shares::Shares;
use crate::access::{Identity, TableCache, identity_of_certificate};
use crate::audit::Recorder;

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
    /// The maximum number of concurrent connections per principal, and of all clients without a grant together.
    pub(crate) share: usize,
    /// The ALPN protocols that the service offers.
    pub(crate) protocols: &'static [&'static [u8]],
}

/// Turns incoming TCP sockets into authenticated connections.
pub(super) struct Acceptor {
    service: ServiceLimits,
    tls: Option<TlsAcceptor>,
    slots: Arc<Semaphore>,
    shares: Arc<Shares>,
    table: Arc<TableCache>,
    budget: Arc<Budget>,
    recorder: Recorder,
}

impl Acceptor {
    pub(super) fn new(
        service: ServiceLimits,
        tls: Option<TlsAcceptor>,
        table: Arc<TableCache>,
        budget: Arc<Budget>,
        recorder: Recorder,
    ) -> Self {
        let slots = Arc::new(Semaphore::new(service.connections));
        let shares = Arc::new(Shares::new("connection", service.share));
        Self { service, tls, slots, shares, table, budget, recorder }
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
            Ok(Some((socket, certificate))) => self.open(socket, from, certificate).await,
            Err(refusal) => Err(refusal),
        };
        match connection {
            Ok(connection) => drop(accepted.send(connection).await),
            Err(refusal) => self.refuse(from, refusal),
        }
    }

    async fn open(
        &self,
        socket: Socket,
        from: IpAddr,
        certificate: Option<Identity>,
    ) -> Result<Connection, Refusal> {
        let share =
            if self.tls.is_some() { Some(Mutex::new(self.share(certificate.as_ref()).await?)) } else { None };
        let full = || Refusal::new(Code::ApiFull, "no connection slot became free in time");
        let slot = timeout(SLOT_TIMEOUT, Arc::clone(&self.slots).acquire_owned()).await;
        let slot = slot.map_err(|_| full())?.map_err(|_| full())?;
        let (listener, certificate, login) =
            (self.service.setting, certificate.map(Arc::new), Mutex::default());
        let (registration, evicted) = self.budget.open(listener, from);
        let info = ConnectionInfo { listener, from, share, certificate, registration, login };
        Ok(Connection::new(socket, info, evicted, slot))
    }

    fn refuse(&self, from: IpAddr, refusal: Refusal) {
        self.recorder.refused(self.service.setting, from, refusal);
    }

    /// Returns the socket and, under TLS, the identity of the client certificate. The function returns `None` if
    /// the client closes without sending data.
    async fn handshake(&self, socket: TcpStream) -> Result<Option<(Socket, Option<Identity>)>, Refusal> {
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
        let client = client.map(|certificate| identity_of_certificate(certificate)).transpose()?;
        Ok(Some((Box::new(connection), client)))
    }

    /// Takes a permit of the certificate's principal. All other TLS clients have one share together, so revoked
    /// certificates and unknown clients cannot take the slots of clients with rights.
    async fn share(&self, certificate: Option<&Identity>) -> Result<Share, Refusal> {
        let client = match certificate {
            Some(identity) if self.table.has_grant(identity).await => identity.principal.as_str(),
            _ => WITHOUT_GRANT,
        };
        let permit = self.shares.acquire(client)?;
        Ok(Share { shares: Arc::clone(&self.shares), has_grant: client != WITHOUT_GRANT, permit })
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
