//! Where the API listens. Loopback is open to whoever is on the machine. Any other address takes TLS with a client authority; without it
//! the node does not start.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use cybermesh_proto::{Code, Refusal};
use tokio::net::{TcpListener, TcpSocket};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;

use super::TlsSettings;
use super::acceptor::{Acceptor, ServiceLimits};
use super::connection::Incoming;
use super::tls::PROTOCOL;
use crate::audit::Refusals;

/// 256 connections: every process of a large site, with one each.
pub(super) const GRPC: ServiceLimits =
    ServiceLimits { setting: "api.listen", connections: 256, share: 64, protocols: &[PROTOCOL] };

/// 256 KiB that a client has not read; the system alone would keep 4 MiB for each.
const SEND_BUFFER_BYTES: u32 = 256 * 1024;
/// 1,024 connections that the system holds until they are looked at.
const BACKLOG: u32 = 1024;

/// Where the API listens, and by which keys.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ApiSettings {
    /// The address; port 0 takes a free one.
    pub listen: SocketAddr,
    /// Needed for anything but loopback.
    pub tls: Option<TlsSettings>,
}

impl ApiSettings {
    /// Refuses an address that other machines could reach without TLS. `setting` is the name of the address.
    pub(crate) fn check(&self, setting: &str) -> Result<(), Refusal> {
        let listen = self.listen;
        if self.tls.is_some() || listen.ip().is_loopback() {
            return Ok(());
        }
        let note = format!("{setting} {listen} is not loopback: that takes TLS and an authority for clients");
        Err(Refusal::new(Code::ConfigUnsafe, note))
    }
}

/// An address that was taken and is not served yet.
pub struct Listener {
    tcp: TcpListener,
    address: SocketAddr,
    service: ServiceLimits,
    tls: Option<TlsAcceptor>,
    refusals: Refusals,
}

/// Takes the address, so that a bad setting ends a start before anything else has begun.
pub async fn bind(settings: &ApiSettings) -> Result<Listener, Refusal> {
    bind_service(settings, &GRPC).await
}

/// The same for any service.
pub(crate) async fn bind_service(
    settings: &ApiSettings,
    service: &ServiceLimits,
) -> Result<Listener, Refusal> {
    let listen = settings.listen;
    let setting = service.setting;
    settings.check(setting)?;
    let tls = settings.tls.as_ref().map(|tls| tls.server(service.protocols)).transpose()?;
    let bind_error =
        |cause: io::Error| Refusal::new(Code::ConfigField, format!("{setting} {listen}: {cause}"));
    let tcp = open(listen).map_err(bind_error)?;
    let address = tcp.local_addr().map_err(bind_error)?;
    let tls = tls.map(|config| TlsAcceptor::from(Arc::new(config)));
    Ok(Listener { tcp, address, service: *service, tls, refusals: Refusals::default() })
}

fn open(listen: SocketAddr) -> io::Result<TcpListener> {
    let socket = if listen.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_reuseaddr(true)?;
    socket.set_send_buffer_size(SEND_BUFFER_BYTES)?;
    socket.bind(listen)?;
    socket.listen(BACKLOG)
}

impl Listener {
    /// Whoever is refused is counted there.
    #[must_use]
    pub fn with_refusals(self, refusals: &Refusals) -> Self {
        Self { refusals: refusals.clone(), ..self }
    }

    /// The address with the port that was taken.
    #[must_use]
    pub const fn address(&self) -> SocketAddr {
        self.address
    }

    /// Whether it takes whoever is on this machine.
    pub(super) const fn is_plaintext(&self) -> bool {
        self.tls.is_none()
    }

    /// Where refusals are counted.
    pub(super) const fn refusals(&self) -> &Refusals {
        &self.refusals
    }

    /// Connections of those who were let in. Nothing listens any more once this is dropped.
    pub(super) fn accept(self) -> Incoming {
        // 16 links between porter and server: it takes them at once.
        let (accepted, connections) = mpsc::channel(16);
        let mut tasks = JoinSet::new();
        let acceptor = Acceptor::new(self.service, self.tls, self.refusals);
        tasks.spawn(acceptor.run(self.tcp, accepted));
        Incoming { connections, _acceptor: tasks }
    }
}
