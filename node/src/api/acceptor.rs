//! From a stranger to a link. **Here it is decided who may ask**, and nowhere else: roles and tokens will have their place here.
//!
//! On loopback it is whoever is on this machine and has something to say. Everywhere else it is who shows a certificate of the authority.
//! A stranger costs one handshake of limited time, and nobody his place.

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
use super::limiter::ConnectionLimiter;
use crate::audit::Refusals;

/// 256 strangers at once: each has as long as so many others take to come.
const PENDING_MAX: usize = 256;
/// 5 s for a handshake: many times that of a slow link.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// 5 s for somebody to go, where all places are taken.
const SLOT_TIMEOUT: Duration = Duration::from_secs(5);
/// 100 ms between attempts to accept after a failed one: a process without free descriptors must not spin.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// What is served at an address.
#[derive(Clone, Copy)]
pub(crate) struct ServiceLimits {
    /// The setting that names the address.
    pub(crate) setting: &'static str,
    /// So many connections at once.
    pub(crate) connections: usize,
    /// So many of them for one certificate.
    pub(crate) share: usize,
    /// What TLS lets a client choose from.
    pub(crate) protocols: &'static [&'static [u8]],
}

/// Who lets people in.
pub(super) struct Acceptor {
    service: ServiceLimits,
    tls: Option<TlsAcceptor>,
    slots: Arc<Semaphore>,
    /// What each client may have of them, by its certificate.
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

    /// Lets people in until nobody takes them any more.
    pub(super) async fn run(self, tcp: TcpListener, accepted: mpsc::Sender<Connection>) {
        let acceptor = Arc::new(self);
        let mut pending = ConnectionLimiter::new(PENDING_MAX);
        let mut pause = interval(ACCEPT_RETRY_DELAY);
        pause.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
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
                acceptor.refuse(evicted, Refusal::new(Code::ApiSilent, "others came"));
            }
        }
    }

    async fn accept(&self, socket: TcpStream, from: IpAddr, accepted: &mpsc::Sender<Connection>) {
        let late = |_| Refusal::new(Code::ApiSilent, "no handshake in time");
        let authenticated = timeout(HANDSHAKE_TIMEOUT, self.handshake(socket)).await.map_err(late).flatten();
        let connection = match authenticated {
            // Somebody looked whether the port is there.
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

    /// What it is said over, and by which certificate; none where nothing is said.
    async fn handshake(&self, socket: TcpStream) -> Result<Option<(Socket, Option<Digest>)>, Refusal> {
        // Small answers leave at once.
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

    /// One of the client's own places, and one of all.
    async fn acquire_slot(&self, client: Option<Digest>) -> Result<Slot, Refusal> {
        let full = |note: &'static str| Refusal::new(Code::ApiFull, note);
        let own = client.map(|client| self.share(client).try_acquire_owned()).transpose();
        let own = own.map_err(|_| full("this client has its share"))?;
        match timeout(SLOT_TIMEOUT, Arc::clone(&self.slots).acquire_owned()).await {
            Ok(Ok(slot)) => Ok((slot, own)),
            _ => Err(full("nobody went")),
        }
    }

    fn share(&self, client: Digest) -> Arc<Semaphore> {
        let mut shares = self.shares.lock().unwrap_or_else(PoisonError::into_inner);
        // Who has no connection left is forgotten.
        shares.retain(|_, share| Arc::strong_count(share) > 1);
        let share = shares.entry(client).or_insert_with(|| Arc::new(Semaphore::new(self.service.share)));
        Arc::clone(share)
    }
}

/// Why a handshake failed, by whose mistake it was.
fn handshake_refusal(cause: &io::Error) -> Refusal {
    let tls = cause.get_ref().and_then(|cause| cause.downcast_ref::<rustls::Error>());
    let code = match tls {
        Some(rustls::Error::NoCertificatesPresented) => Code::AuthnDenyNoCertificate,
        Some(rustls::Error::InvalidCertificate(_)) => Code::AuthnDenyCertificate,
        _ => Code::AuthnDenyTls,
    };
    Refusal::new(code, cause.to_string())
}
