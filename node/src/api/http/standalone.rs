//! An HTTP server for programs other than a node, with the API's rules for addresses, TLS and connections.
//!
//! The server has no table of rights, so it admits every client with a certificate of the CA.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use cybermesh_proto::{Code, Refusal};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, timeout};
use tokio_rustls::TlsAcceptor;

use super::server::{CALL_TIMEOUT, SHUTDOWN_GRACE, serve_connection};
use crate::api::TlsSettings;
use crate::api::connection::Socket;
use crate::api::limiter::ConnectionTasks;
use crate::api::listener::{ApiSettings, open};
use crate::api::serve::CONNECTION_AGE_MAX;
use crate::config::KeyExchange;

/// The server serves 256 connections. As many again may wait for their handshake or for a slot.
const CONNECTIONS_MAX: usize = 256;
/// A client has 5 s for its handshake, or for its first byte without TLS.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// The server waits 100 ms after a failed accept, so that it does not spin when file descriptors run out.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// A bound socket that does not accept connections yet.
pub(crate) struct StandaloneServer {
    tcp: TcpListener,
    tls: Option<TlsAcceptor>,
    /// The bound address, including the actual port.
    pub(crate) address: SocketAddr,
}

impl StandaloneServer {
    /// Binds the address, and refuses an address beyond loopback without TLS. The function needs a runtime.
    pub(crate) fn bind(settings: &ApiSettings) -> Result<Self, Refusal> {
        settings.check("listen")?;
        let server = |tls: &TlsSettings| tls.server(&[b"http/1.1"], true, KeyExchange::default());
        let tls = settings.tls.as_ref().map(server).transpose()?;
        let listen = settings.listen;
        let failed = |cause: io::Error| Refusal::new(Code::ConfigField, format!("listen {listen}: {cause}"));
        let tcp = open(listen).map_err(failed)?;
        let address = tcp.local_addr().map_err(failed)?;
        Ok(Self { tcp, tls: tls.map(|config| TlsAcceptor::from(Arc::new(config))), address })
    }

    /// Serves requests until `stop` completes, and then gives the open requests some seconds to finish.
    pub(crate) async fn serve(self, router: Router, stop: impl Future<Output = ()>) {
        let (accepted, mut connections) = mpsc::channel(1);
        let mut acceptor = JoinSet::new();
        acceptor.spawn(self.accept(accepted));
        let (shutdown_tx, shutdown) = watch::channel(false);
        let mut served = JoinSet::new();
        tokio::pin!(stop);
        loop {
            tokio::select! {
                Some(socket) = connections.recv(), if served.len() < CONNECTIONS_MAX => {
                    let (router, shutdown) = (router.clone(), shutdown.clone());
                    served.spawn(serve_connection(socket, router, shutdown, CONNECTION_AGE_MAX, CALL_TIMEOUT));
                }
                Some(_) = served.join_next() => {}
                () = &mut stop => break,
            }
        }
        drop(acceptor);
        shutdown_tx.send_replace(true);
        timeout(SHUTDOWN_GRACE, served.join_all()).await.map(drop).unwrap_or_default();
    }

    async fn accept(self, accepted: mpsc::Sender<Socket>) {
        let mut pending = ConnectionTasks::new(CONNECTIONS_MAX);
        let mut pause = interval(ACCEPT_RETRY_DELAY);
        pause.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let (tcp, from) = match self.tcp.accept().await {
                Ok(connection) => connection,
                Err(cause) => {
                    tracing::warn!(event = "api_accept_failed", %cause);
                    pause.tick().await;
                    continue;
                }
            };
            let (tls, accepted) = (self.tls.clone(), accepted.clone());
            pending.spawn(from.ip(), async move {
                match timeout(HANDSHAKE_TIMEOUT, handshake(tcp, tls)).await {
                    Ok(Ok(Some(socket))) => drop(accepted.send(socket).await),
                    Ok(Err(cause)) => tracing::warn!(event = "http_handshake_failed", %from, %cause),
                    Ok(Ok(None)) | Err(_) => {}
                }
            });
        }
    }
}

/// Returns `None` if the client closes without sending data, as a port probe does.
async fn handshake(tcp: TcpStream, tls: Option<TlsAcceptor>) -> io::Result<Option<Socket>> {
    tcp.set_nodelay(true)?;
    if tcp.peek(&mut [0]).await? == 0 {
        return Ok(None);
    }
    let socket: Socket = match tls {
        Some(tls) => Box::new(tls.accept(tcp).await?),
        None => Box::new(tcp),
    };
    Ok(Some(socket))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use cybermesh_forward::tls::client_config;
    use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
    use rustls::pki_types::ServerName;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio_rustls::TlsConnector;

    use super::*;

    /// Writes a new CA and a certificate for `127.0.0.1`, which serves the server and the client.
    fn write_identity(folder: &Path) -> TlsSettings {
        let mut authority = CertificateParams::new(Vec::new()).unwrap();
        authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let (issuer_key, key) = (KeyPair::generate().unwrap(), KeyPair::generate().unwrap());
        let root = authority.self_signed(&issuer_key).unwrap();
        let mut leaf = CertificateParams::new(vec!["127.0.0.1".to_owned()]).unwrap();
        leaf.distinguished_name.push(DnType::CommonName, "detector");
        let leaf = leaf.signed_by(&key, &Issuer::new(authority, issuer_key)).unwrap();
        let tls = TlsSettings::in_directory(folder);
        std::fs::write(&tls.certificate, leaf.pem()).unwrap();
        std::fs::write(&tls.key, key.serialize_pem()).unwrap();
        std::fs::write(&tls.authority, root.pem()).unwrap();
        tls
    }

    /// Returns what the server sends before the connection ends or fails.
    async fn response(address: SocketAddr, config: rustls::ClientConfig) -> String {
        let tcp = TcpStream::connect(address).await.unwrap();
        let connector = TlsConnector::from(Arc::new(config));
        // In TLS 1.3 the client finishes its handshake before the server checks the certificate.
        let mut socket = connector.connect(ServerName::from(address.ip()), tcp).await.unwrap();
        let mut bytes = Vec::new();
        drop(socket.write_all(b"GET / HTTP/1.0\r\n\r\n").await);
        drop(socket.read_to_end(&mut bytes).await);
        String::from_utf8(bytes).unwrap()
    }

    #[tokio::test]
    async fn only_a_client_with_a_certificate_is_served() {
        let folder = tempfile::tempdir().unwrap();
        let tls = write_identity(folder.path());
        let settings = ApiSettings { listen: "127.0.0.1:0".parse().unwrap(), tls: Some(tls.clone()) };
        let server = StandaloneServer::bind(&settings).unwrap();
        let address = server.address;
        tokio::spawn(server.serve(Router::new().fallback(|| async { "served" }), std::future::pending()));
        let ca = Some(tls.authority.as_path());
        let identity = Some((tls.certificate.as_path(), tls.key.as_path()));
        let answer = response(address, client_config(ca, identity).unwrap()).await;
        assert!(answer.ends_with("served"), "{answer}");
        assert_eq!(response(address, client_config(ca, None).unwrap()).await, "");
    }
}
