//! Accepts API connections, and verifies their certificates. [`crate::authorize`] then decides
//! about each request.
//!
//! A plaintext listener on loopback accepts any local client that sends data. A TLS listener
//! accepts a certificate from the configured CA, or none, because agents have none. A connection
//! gets one time-limited handshake, and then stays [pending](super::slots) until it shows a grant.

use std::io;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cybermesh_proto::{Code, Refusal};
use cybermesh_service::http::Socket;
use cybermesh_service::limiter::ConnectionTasks;
use cybermesh_service::listen::accept;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

use super::backlog::Backlog;
use super::budget::ApiBudget;
use super::connection::{Connection, ConnectionInfo};
use super::metrics::Metrics;
use super::slots::Slots;
use crate::AddressFilter;
use crate::access::{Identity, TableCache, identity_of_certificate};
use crate::audit::Recorder;

/// At most 256 handshakes run at once. During a flood, a handshake must finish before newer
/// connections evict it.
const HANDSHAKES_MAX: usize = 256;
/// The acceptor lets the handshakes run after every 32 connections, so that a burst does not evict
/// clients whose handshake has had no turn. Yielding after each connection would let a flood fill
/// the kernel's queue.
const ACCEPTS_IN_A_ROW: usize = 32;
/// A handshake may take 5 s, which is ample even on a slow network.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// Turns incoming TCP sockets into connections.
pub(crate) struct Acceptor {
    /// The name of the listener's address setting.
    pub(crate) listener: &'static str,
    pub(crate) filter: AddressFilter,
    pub(crate) tls: Option<TlsAcceptor>,
    pub(crate) slots: Arc<Slots>,
    pub(crate) table: Arc<TableCache>,
    pub(crate) budget: Arc<ApiBudget>,
    pub(crate) recorder: Recorder,
    pub(crate) metrics: Metrics,
}

impl Acceptor {
    /// Accepts connections and sends them to `accepted` until the task is aborted.
    pub(crate) async fn run(self, tcp: TcpListener, accepted: mpsc::Sender<Connection>) {
        let acceptor = Arc::new(self);
        let mut handshakes = ConnectionTasks::new(HANDSHAKES_MAX);
        for turn in (0..ACCEPTS_IN_A_ROW).cycle() {
            if turn == 0 {
                tokio::task::yield_now().await;
            }
            let (socket, from) = accept(|| tcp.accept()).await;
            let from = from.ip();
            if acceptor.filter.blocks(from) {
                continue;
            }

            let inner = Arc::clone(&acceptor);
            let accepted = accepted.clone();
            let evicted =
                handshakes.spawn(
                    from,
                    async move { inner.accept(socket, from, &accepted).await },
                );
            if let Some(evicted) = evicted {
                let note = "newer connections evicted this one before its handshake finished";
                acceptor.refuse(evicted, Refusal::new(Code::ApiSilent, note));
            }
        }
    }

    async fn accept(&self, socket: TcpStream, from: IpAddr, accepted: &mpsc::Sender<Connection>) {
        let late = |_| Refusal::new(Code::ApiSilent, "the handshake timed out");
        let authenticated = timeout(HANDSHAKE_TIMEOUT, self.handshake(socket))
            .await
            .map_err(late)
            .flatten();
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

    /// Registers a connection, and gives it a slot at once if its certificate has a grant.
    async fn open(
        &self,
        socket: Socket,
        from: IpAddr,
        certificate: Option<Identity>,
    ) -> Result<Connection, Refusal> {
        let certificate = certificate.map(Arc::new);
        let granted = match &certificate {
            Some(identity) if self.table.has_grant(identity).await.unwrap_or(false) => {
                Some(Arc::clone(identity))
            }
            _ => None,
        };

        let (registration, evicted) = self.budget.open(self.listener, from);
        let info = ConnectionInfo {
            listener: self.listener,
            from,
            has_tls: self.tls.is_some(),
            slots: Arc::clone(&self.slots),
            certificate,
            backlog: Backlog::new(&registration.anonymous_account()),
            registration,
            login: Mutex::default(),
        };

        let connection = Connection::new(socket, info, evicted);
        if let Some(identity) = granted {
            connection.info.count_for(&identity)?;
        }
        Ok(connection)
    }

    fn refuse(&self, from: IpAddr, refusal: Refusal) {
        self.recorder.refused(self.listener, from, refusal);
    }

    /// Returns the socket and, under TLS, the identity of the client certificate. The function
    /// returns `None` if the client closes without sending data.
    async fn handshake(
        &self,
        socket: TcpStream,
    ) -> Result<Option<(Socket, Option<Identity>)>, Refusal> {
        // `TCP_NODELAY` sends small responses immediately.
        if socket.set_nodelay(true).is_err() || !matches!(socket.peek(&mut [0]).await, Ok(1..)) {
            return Ok(None);
        }
        let Some(tls) = &self.tls else {
            return Ok(Some((Box::new(socket), None)));
        };
        let connection = tls
            .accept(socket)
            .await
            .map_err(|cause| handshake_refusal(&cause))?;

        let session = connection.get_ref().1;
        if let Some(group) = session.negotiated_key_exchange_group() {
            let name = format!("{:?}", group.name());
            self.metrics
                .handshakes
                .with_label_values(&[self.listener, &name])
                .inc();
        }
        let client = session.peer_certificates().and_then(|chain| chain.first());
        let client = client
            .map(|certificate| identity_of_certificate(certificate))
            .transpose()?;
        Ok(Some((Box::new(connection), client)))
    }
}

/// Maps a TLS handshake error to a refusal code.
fn handshake_refusal(cause: &io::Error) -> Refusal {
    let tls = cause
        .get_ref()
        .and_then(|cause| cause.downcast_ref::<rustls::Error>());
    let code = match tls {
        Some(rustls::Error::InvalidCertificate(_)) => Code::AuthnDenyCertificate,
        _ => Code::AuthnDenyTls,
    };
    Refusal::new(code, cause.to_string())
}
