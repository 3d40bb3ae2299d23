//! An HTTP server for components other than a node, with the API's rules for addresses, TLS and
//! connections.
//!
//! The server has no table of rights, so it admits every client with a certificate of the CA. One
//! certificate gets at most half of the slots, and its further connections wait. Without TLS, the
//! server cannot tell its clients apart.
//!
//! With TLS but without a CA, every client may connect. A full server then evicts the connections
//! whose handlers have not set their [`LoggedIn`].

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use axum::{Extension, Router};
use cybermesh_proto::hash::sha256;
use cybermesh_proto::{Code, Digest, Refusal};
use futures::stream;
use rustls::ServerConfig;
use rustls::server::WebPkiClientVerifier;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

use crate::http::{self, Accepted, Limits, Socket, WhenFull};
use crate::limiter::{ConnectionTasks, LoggedIn};
use crate::listen::{ApiSettings, accept, open};
use crate::tls::{KeyExchange, TlsSettings, server_config};

/// The server serves 256 connections. As many again may wait for their handshake or for a slot.
const CONNECTIONS_MAX: usize = 256;
/// One certificate may use 128 of these connections.
const SHARE: usize = CONNECTIONS_MAX / 2;
/// A client has 5 s for its handshake, or for its first byte without TLS.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
const PROTOCOLS: &[&[u8]] = &[b"http/1.1"];

/// The shares of the certificates that have connections, by the hash of the certificate.
#[derive(Default)]
struct Shares(Mutex<BTreeMap<Digest, Arc<Semaphore>>>);

impl Shares {
    fn of(&self, certificate: Digest) -> Arc<Semaphore> {
        let mut shares = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        shares.retain(|_, share| Arc::strong_count(share) > 1);
        Arc::clone(
            shares
                .entry(certificate)
                .or_insert_with(|| Arc::new(Semaphore::new(SHARE))),
        )
    }
}

/// A bound socket that does not accept connections yet.
pub struct StandaloneServer {
    tcp: TcpListener,
    tls: Option<TlsAcceptor>,
    when_full: WhenFull,
    /// The bound address, including the actual port.
    pub address: SocketAddr,
}

impl StandaloneServer {
    /// Binds the address, and refuses an address beyond loopback without TLS. The function needs a
    /// runtime.
    pub fn bind(settings: &ApiSettings) -> Result<Self, Refusal> {
        settings.check("listen")?;
        let server = |tls: &TlsSettings| tls.server(PROTOCOLS, true, KeyExchange::of_process());
        Self::open(
            settings.listen,
            settings.tls.as_ref().map(server).transpose()?,
            WhenFull::Wait,
        )
    }

    /// Binds the address with TLS, and asks for no client certificates. Each route must check a
    /// credential itself.
    pub fn bind_for_tokens(
        listen: SocketAddr,
        certificate: &Path,
        key: &Path,
    ) -> Result<Self, Refusal> {
        let clients = WebPkiClientVerifier::no_client_auth();
        let tls = server_config(
            certificate,
            key,
            clients,
            PROTOCOLS,
            KeyExchange::of_process(),
        )?;
        Self::open(listen, Some(tls), WhenFull::Evict)
    }

    fn open(
        listen: SocketAddr,
        tls: Option<ServerConfig>,
        when_full: WhenFull,
    ) -> Result<Self, Refusal> {
        let failed =
            |cause: io::Error| Refusal::new(Code::ConfigField, format!("listen {listen}: {cause}"));
        let tcp = open(listen).map_err(failed)?;
        let address = tcp.local_addr().map_err(failed)?;
        Ok(Self {
            tcp,
            tls: tls.map(|config| TlsAcceptor::from(Arc::new(config))),
            when_full,
            address,
        })
    }

    /// Makes a full server close a connection without a login, instead of letting a new client wait.
    /// Each route must check a credential itself.
    pub const fn evict_strangers(&mut self) {
        self.when_full = WhenFull::Evict;
    }

    /// Serves requests until `stop` completes, and then gives the open requests some seconds to
    /// finish.
    pub async fn serve(self, router: Router, stop: impl Future<Output = ()>) {
        let (accepted, mut connections) = mpsc::channel(1);
        let limits = Limits::new(CONNECTIONS_MAX, self.when_full);
        let mut acceptor = JoinSet::new();
        acceptor.spawn(self.accept(router, accepted));
        let connections = stream::poll_fn(move |context| {
            // The port closes when the server drops this stream.
            let _acceptor = &acceptor;
            connections.poll_recv(context)
        });
        http::serve(connections, limits, stop).await;
    }

    async fn accept(self, router: Router, accepted: mpsc::Sender<Accepted>) {
        let shares = Arc::new(Shares::default());
        let mut pending = ConnectionTasks::new(CONNECTIONS_MAX);
        loop {
            let (tcp, from) = accept(|| self.tcp.accept()).await;
            let router = router.clone();
            let tls = self.tls.clone();
            let accepted = accepted.clone();
            let shares = Arc::clone(&shares);
            pending.spawn(from.ip(), async move {
                let Ok(opened) = timeout(HANDSHAKE_TIMEOUT, handshake(tcp, tls)).await else {
                    return;
                };
                let opened = opened.inspect_err(
                    |cause| tracing::warn!(event = "http_handshake_failed", %from, %cause),
                );
                let Ok(Some((socket, certificate))) = opened else {
                    return;
                };

                let permit = match certificate {
                    Some(certificate) => shares.of(certificate).acquire_owned().await.ok(),
                    None => None,
                };
                let logged_in = LoggedIn::default();
                let router = router
                    .layer(Extension(Arc::new(permit)))
                    .layer(Extension(from))
                    .layer(Extension(Arc::clone(&logged_in)));
                drop(
                    accepted
                        .send(Accepted {
                            socket,
                            router,
                            from: from.ip(),
                            logged_in,
                        })
                        .await,
                );
            });
        }
    }
}

/// Returns the socket and the hash of the client's certificate, or `None` if the client closes
/// without sending data, as a port probe does.
async fn handshake(
    tcp: TcpStream,
    tls: Option<TlsAcceptor>,
) -> io::Result<Option<(Socket, Option<Digest>)>> {
    tcp.set_nodelay(true)?;
    if tcp.peek(&mut [0]).await? == 0 {
        return Ok(None);
    }
    let Some(tls) = tls else {
        return Ok(Some((Box::new(tcp), None)));
    };
    let connection = tls.accept(tcp).await?;
    let certificate = connection
        .get_ref()
        .1
        .peer_certificates()
        .and_then(|chain| chain.first());
    let certificate = certificate.map(|certificate| sha256(&[certificate.as_ref()]));
    Ok(Some((Box::new(connection), certificate)))
}

#[cfg(test)]
mod tests {
    use cybermesh_support::raise_file_limit;
    use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
    use rustls::pki_types::ServerName;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio_rustls::TlsConnector;

    use super::*;
    use crate::credentials::client_config;

    /// Writes a new CA and two certificates for `127.0.0.1`, which serve the server and the
    /// clients.
    fn write_identities(directory: &Path) -> [TlsSettings; 2] {
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let (issuer_key, authority) = (KeyPair::generate().unwrap(), directory.join("ca.crt"));
        std::fs::write(&authority, params.self_signed(&issuer_key).unwrap().pem()).unwrap();
        let issuer = Issuer::new(params, issuer_key);
        ["first", "second"].map(|name| {
            let mut leaf = CertificateParams::new(vec!["127.0.0.1".to_owned()]).unwrap();
            leaf.distinguished_name.push(DnType::CommonName, name);
            let pair = KeyPair::generate().unwrap();
            let [certificate, key] =
                ["crt", "key"].map(|ending| directory.join(format!("{name}.{ending}")));
            std::fs::write(&certificate, leaf.signed_by(&pair, &issuer).unwrap().pem()).unwrap();
            std::fs::write(&key, pair.serialize_pem()).unwrap();
            TlsSettings {
                certificate,
                key,
                authority: authority.clone(),
            }
        })
    }

    fn start(tls: &TlsSettings, router: Router) -> SocketAddr {
        let settings = ApiSettings {
            listen: "127.0.0.1:0".parse().unwrap(),
            tls: Some(tls.clone()),
        };
        let server = StandaloneServer::bind(&settings).unwrap();
        let address = server.address;
        tokio::spawn(server.serve(router, std::future::pending()));
        address
    }

    fn client(tls: &TlsSettings) -> rustls::ClientConfig {
        client_config(Some(&tls.authority), Some((&tls.certificate, &tls.key))).unwrap()
    }

    async fn request(address: SocketAddr, config: rustls::ClientConfig, path: &str) -> Socket {
        let tcp = TcpStream::connect(address).await.unwrap();
        let connector = TlsConnector::from(Arc::new(config));
        // In TLS 1.3 the client finishes its handshake before the server checks the certificate.
        let mut socket = connector
            .connect(ServerName::from(address.ip()), tcp)
            .await
            .unwrap();
        drop(
            socket
                .write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes())
                .await,
        );
        Box::new(socket)
    }

    /// Returns what the server sends before the connection ends or fails.
    async fn response(address: SocketAddr, config: rustls::ClientConfig) -> String {
        let mut bytes = Vec::new();
        drop(
            request(address, config, "/")
                .await
                .read_to_end(&mut bytes)
                .await,
        );
        String::from_utf8(bytes).unwrap()
    }

    #[tokio::test]
    async fn only_a_client_with_a_certificate_is_served() {
        let directory = tempfile::tempdir().unwrap();
        let [tls, _] = write_identities(directory.path());
        let address = start(&tls, Router::new().fallback(|| async { "served" }));
        let answer = response(address, client(&tls)).await;
        assert!(answer.ends_with("served"), "{answer}");
        assert_eq!(
            response(address, client_config(Some(&tls.authority), None).unwrap()).await,
            ""
        );
    }

    #[tokio::test]
    async fn client_without_a_certificate_is_served_while_strangers_flood_a_server_for_tokens() {
        raise_file_limit();
        let directory = tempfile::tempdir().unwrap();
        let [tls, _] = write_identities(directory.path());
        let listen = "127.0.0.1:0".parse().unwrap();
        let server = StandaloneServer::bind_for_tokens(listen, &tls.certificate, &tls.key).unwrap();
        let address = server.address;
        let router =
            Router::new().route("/endless", axum::routing::get(std::future::pending::<()>));
        tokio::spawn(server.serve(
            router.fallback(|| async { "served" }),
            std::future::pending(),
        ));
        let (config, mut flood) = (
            client_config(Some(&tls.authority), None).unwrap(),
            Vec::new(),
        );
        for _ in 0..CONNECTIONS_MAX {
            flood.push(request(address, config.clone(), "/endless").await);
        }
        let answer = timeout(http::GRACE, response(address, config))
            .await
            .unwrap();
        assert!(answer.ends_with("served"), "{answer}");
    }

    #[tokio::test]
    async fn second_certificate_is_served_while_the_first_floods() {
        raise_file_limit();
        let directory = tempfile::tempdir().unwrap();
        let [flooder, other] = write_identities(directory.path());
        let router =
            Router::new().route("/endless", axum::routing::get(std::future::pending::<()>));
        let address = start(&flooder, router.fallback(|| async { "served" }));
        let (config, mut flood) = (client(&flooder), Vec::new());
        for _ in 0..CONNECTIONS_MAX + 8 {
            flood.push(request(address, config.clone(), "/endless").await);
        }
        let answer = timeout(http::GRACE, response(address, client(&other)))
            .await
            .unwrap();
        assert!(answer.ends_with("served"), "{answer}");
    }
}
