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
use super::limiter::ConnectionLimiter;
use super::link::{Link, Place, Socket};
use super::listener::Service;
use crate::audit::Refusals;

/// 256 strangers at once: each has as long as so many others take to come.
const STRANGERS: usize = 256;
/// 5 s for a handshake: many times that of a slow link.
const HANDSHAKE: Duration = Duration::from_secs(5);
/// 5 s for somebody to go, where all places are taken.
const FULL: Duration = Duration::from_secs(5);
/// 100 ms between attempts to accept after a failed one: a process without free descriptors must not spin.
const PAUSE: Duration = Duration::from_millis(100);

/// Who lets people in.
pub(super) struct Porter {
    service: Service,
    tls: Option<TlsAcceptor>,
    places: Arc<Semaphore>,
    /// What each client may have of them, by its certificate.
    shares: Mutex<BTreeMap<Digest, Arc<Semaphore>>>,
    budget: Arc<Budget>,
    refusals: Arc<Refusals>,
}

impl Porter {
    pub(super) fn new(service: Service, tls: Option<TlsAcceptor>, refusals: Refusals) -> Self {
        let places = Arc::new(Semaphore::new(service.connections));
        let refusals = Arc::new(refusals);
        let budget = Budget::new(service.setting, Arc::downgrade(&refusals));
        Self { service, tls, places, shares: Mutex::default(), budget, refusals }
    }

    /// Lets people in until nobody takes them any more.
    pub(super) async fn work(self, tcp: TcpListener, done: mpsc::Sender<Link>) {
        let (porter, mut strangers, mut pause) =
            (Arc::new(self), ConnectionLimiter::new(STRANGERS), interval(PAUSE));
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
            let (inner, done) = (Arc::clone(&porter), done.clone());
            let gone = strangers.spawn(from, async move { inner.let_in(socket, from, &done).await });
            if let Some(gone) = gone {
                porter.refuse(gone, Refusal::new(Code::ApiSilent, "others came"));
            }
        }
    }

    async fn let_in(&self, socket: TcpStream, from: IpAddr, done: &mpsc::Sender<Link>) {
        let late = |_| Refusal::new(Code::ApiSilent, "no handshake in time");
        let greeted = timeout(HANDSHAKE, self.greet(socket)).await.map_err(late).flatten();
        let link = match greeted {
            // Somebody looked whether the port is there.
            Ok(None) => return,
            Ok(Some((socket, client))) => {
                self.place(client).await.map(|place| Link::new(socket, self.budget.open(client, from), place))
            }
            Err(refusal) => Err(refusal),
        };
        match link {
            Ok(link) => drop(done.send(link).await),
            Err(refusal) => self.refuse(from, refusal),
        }
    }

    fn refuse(&self, from: IpAddr, refusal: Refusal) {
        self.refusals.add(self.service.setting, from, refusal);
    }

    /// What it is said over, and by which certificate; none where nothing is said.
    async fn greet(&self, socket: TcpStream) -> Result<Option<(Socket, Option<Digest>)>, Refusal> {
        // Small answers leave at once.
        if socket.set_nodelay(true).is_err() || !matches!(socket.peek(&mut [0]).await, Ok(1..)) {
            return Ok(None);
        }
        let Some(tls) = &self.tls else { return Ok(Some((Box::new(socket), None))) };
        let link = tls.accept(socket).await.map_err(|cause| why(&cause))?;
        let shown = link.get_ref().1;
        let group = shown.negotiated_key_exchange_group().map(|group| group.name());
        tracing::debug!(event = "api_link", key_exchange = ?group);
        let client = shown.peer_certificates().and_then(|chain| chain.first());
        let client = client.map(|certificate| sha256(&[certificate]));
        Ok(Some((Box::new(link), client)))
    }

    /// One of the client's own places, and one of all.
    async fn place(&self, client: Option<Digest>) -> Result<Place, Refusal> {
        let full = |whose: &'static str| Refusal::new(Code::ApiFull, whose);
        let own = client.map(|client| self.share(client).try_acquire_owned()).transpose();
        let own = own.map_err(|_| full("this client has its share"))?;
        match timeout(FULL, Arc::clone(&self.places).acquire_owned()).await {
            Ok(Ok(place)) => Ok((place, own)),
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
fn why(cause: &io::Error) -> Refusal {
    let tls = cause.get_ref().and_then(|cause| cause.downcast_ref::<rustls::Error>());
    let code = match tls {
        Some(rustls::Error::NoCertificatesPresented) => Code::AuthnDenyNoCertificate,
        Some(rustls::Error::InvalidCertificate(_)) => Code::AuthnDenyCertificate,
        _ => Code::AuthnDenyTls,
    };
    Refusal::new(code, cause.to_string())
}
