//! Opens gRPC channels and HTTP connections to nodes: plaintext for loopback, or TLS for other
//! hosts. A token never leaves the machine without TLS.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::Body;
use cybermesh_proto::{Code, Refusal};
use cybermesh_service::tls::{KeyExchange, TlsSettings};
use cybermesh_service::{certificates, tls};
use futures::future::BoxFuture;
use hyper::body::Incoming;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use rustls::CertificateError::{BadSignature, ExpiredContext, NotValidYetContext, UnknownIssuer};
use rustls::client::WantsClientCert;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, ConfigBuilder, RootCertStore};
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::codegen::Service;
use tonic::codegen::http::{HeaderValue, Request, Response, Uri, header};
use tonic::transport::{Channel, Endpoint};

use super::channel::CALL_TIMEOUT;
use super::{ClientError, NodeChannel};
use crate::error::Result;
use crate::token::{Token, bearer};
use crate::traffic::Traffic;

/// Timeout for opening a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// An unread frame keeps a whole read buffer alive, so a hostile node can make a window hold 160
/// times its size. A stream's window is therefore only 1 MiB, or 100 MB/s at a round trip of 10 ms.
const WINDOW_BYTES: u32 = 1024 * 1024;
/// A small host has a window of 256 KiB.
const SMALL_WINDOW_BYTES: u32 = 256 * 1024;

/// The transport settings and the credentials for new channels.
#[derive(Clone, Default)]
pub struct Channels {
    tls: Option<Arc<ClientConfig>>,
    token: Option<Arc<Token>>,
    /// The tokens that only one node accepts, by its name.
    node_tokens: BTreeMap<String, Arc<Token>>,
    is_on_small_host: bool,
}

impl Channels {
    /// Uses mutual TLS if `tls` is given, and plaintext otherwise.
    pub fn new(tls: Option<&TlsSettings>) -> Result<Self, Refusal> {
        let Some(files) = tls else {
            return Ok(Self::default());
        };
        let tls::Identity {
            chain,
            key,
            authority,
        } = files.read()?;
        let config = tls_builder(authority)
            .and_then(|builder| builder.with_client_auth_cert(chain, key))
            .map_err(|cause| tls::invalid_file(&files.certificate, &cause))?;
        Ok(Self::secured(config))
    }

    /// Uses TLS without a client certificate, and trusts the CA certificates in this PEM file.
    pub fn trusting(authority: &Path) -> Result<Self, Refusal> {
        let pem = std::fs::read(authority).map_err(|cause| tls::invalid_file(authority, &cause))?;
        Self::trusting_pem(&pem, authority)
            .map_err(|refusal| tls::invalid_file(authority, &refusal.note))
    }

    /// Works like [`Self::trusting`] with the content of the file. The metric of certificates names
    /// `origin`.
    pub fn trusting_pem(authority: &[u8], origin: &Path) -> Result<Self, Refusal> {
        let list: Vec<_> = CertificateDer::pem_slice_iter(authority)
            .collect::<Result<_, _>>()
            .map_err(invalid_authority)?;
        certificates::note(origin, &list);

        let mut roots = RootCertStore::empty();
        for certificate in list {
            roots.add(certificate).map_err(invalid_authority)?;
        }
        if roots.is_empty() {
            return Err(invalid_authority("the CA has no certificate in PEM format"));
        }

        let builder = tls_builder(roots).map_err(invalid_authority)?;
        Ok(Self::secured(builder.with_no_client_auth()))
    }

    fn secured(mut config: ClientConfig) -> Self {
        config.alpn_protocols = vec![tls::PROTOCOL.to_vec()];
        Self {
            tls: Some(Arc::new(config)),
            ..Self::default()
        }
    }

    /// Limits the memory that a hostile node can hold to about 40 MB for each stream. A stream then
    /// carries at most 2.5 MB/s at a round trip of 100 ms.
    #[must_use]
    pub fn on_small_host(self) -> Self {
        Self {
            is_on_small_host: true,
            ..self
        }
    }

    /// Sends this API key or JWT with every call of a [`super::Client`].
    pub fn with_token(self, token: &str) -> Result<Self, Refusal> {
        // A malformed token is refused now, instead of with each call.
        bearer(token)?;
        let token = token.to_owned();
        Ok(self.with_tokens(u64::MAX, move || Ok(token.clone())))
    }

    /// Sends a token of `source` with every call, also over open connections. A call asks the
    /// source again if the last answer is `keep_ms` old. The source may block.
    #[must_use]
    pub fn with_tokens<F>(self, keep_ms: u64, source: F) -> Self
    where
        F: Fn() -> Result<String, Refusal> + Send + Sync + 'static,
    {
        let token = Token {
            source: Arc::new(source),
            keep_ms,
            last: None.into(),
        };
        Self {
            token: Some(Arc::new(token)),
            ..self
        }
    }

    /// Works like [`Self::with_tokens`], for tokens that only the named node may get.
    #[must_use]
    pub fn with_tokens_for<F>(mut self, node: &str, keep_ms: u64, source: F) -> Self
    where
        F: Fn() -> Result<String, Refusal> + Send + Sync + 'static,
    {
        let token = Self::default().with_tokens(keep_ms, source).token;
        self.node_tokens
            .extend(token.map(|token| (node.to_owned(), token)));
        self
    }

    fn token_for(&self, node: &str) -> Option<&Arc<Token>> {
        self.node_tokens.get(node).or(self.token.as_ref())
    }

    /// Opens a channel that sends the token with every call.
    pub async fn open(&self, node: &super::Endpoint) -> Result<NodeChannel> {
        // The channel adds the header itself. This call only refuses an unsafe address, or a token
        // that is not available, before anything is sent.
        self.authorization(&node.name, &node.grpc).await?;
        let channel = connect(self, &node.name, &node.grpc).await?;
        Ok(NodeChannel {
            node: node.name.as_str().into(),
            channel,
            token: self.token_for(&node.name).cloned(),
            traffic: Traffic::default(),
        })
    }

    /// Sends one request with the token to a node's HTTP port, over a new connection. The
    /// connection closes with the body of the response.
    ///
    /// Only the connecting has a timeout. The caller must limit the wait for the response and its
    /// body.
    pub async fn request(
        &self,
        node: &str,
        address: &str,
        mut request: Request<Body>,
    ) -> Result<Response<Incoming>> {
        let host = HeaderValue::from_str(address)
            .map_err(|cause| ClientError::unreachable(node, cause.to_string()))?;
        request.headers_mut().insert(header::HOST, host);
        if let Some(authorization) = self.authorization(node, address).await? {
            request
                .headers_mut()
                .insert(header::AUTHORIZATION, authorization);
        }

        let mut sender = match timeout(CONNECT_TIMEOUT, self.connect_http(address)).await {
            Ok(Ok(sender)) => sender,
            Ok(Err(error)) => return Err(not_connected(node, &error)),
            Err(_elapsed) => {
                return Err(ClientError::unreachable(node, "the connection timed out"));
            }
        };
        sender
            .send_request(request)
            .await
            .map_err(|error| ClientError::unreachable(node, root_cause(&error)))
    }

    /// Returns the IP address at which the node with this `host:port` completes a TLS handshake.
    /// Without TLS, it has none.
    ///
    /// The call has no timeout, so the caller must limit the wait.
    pub async fn proven_address(&self, address: &str) -> Option<IpAddr> {
        let tls = TlsConnector::from(Arc::clone(self.tls.as_ref()?));
        let uri: Uri = format!("http://{address}").parse().ok()?;
        let (host, tcp) = connect_tcp(&uri).await.ok()?;
        let peer = tcp.peer_addr().ok()?.ip();

        // Only the handshake shows that the machine at this IP address has the host's certificate.
        let name = ServerName::try_from(host).ok()?;
        tls.connect(name, tcp).await.ok()?;
        Some(peer)
    }

    async fn connect_http(&self, address: &str) -> io::Result<SendRequest<Body>> {
        let uri: Uri = format!("http://{address}")
            .parse()
            .map_err(io::Error::other)?;
        let (host, tcp) = connect_tcp(&uri).await?;
        let Some(tls) = &self.tls else {
            return start_http(tcp).await;
        };

        // The shared configuration offers HTTP/2, which gRPC needs.
        let mut config = ClientConfig::clone(tls);
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        let name = ServerName::try_from(host).map_err(io::Error::other)?;
        start_http(
            TlsConnector::from(Arc::new(config))
                .connect(name, tcp)
                .await?,
        )
        .await
    }

    /// Returns the header with the token. Refuses to send a token to another machine without TLS.
    async fn authorization(&self, node: &str, address: &str) -> Result<Option<HeaderValue>> {
        let Some(token) = self.token_for(node) else {
            return Ok(None);
        };
        if self.tls.is_none() && !is_loopback(address) {
            let note =
                format!("a token for {address} needs TLS: name the nodes' CA with --tls-authority");
            return Err(ClientError::unsent(Refusal::new(Code::ConfigUnsafe, note)));
        }
        token.header().await.map(Some).map_err(ClientError::unsent)
    }
}

fn invalid_authority(cause: impl std::fmt::Display) -> Refusal {
    Refusal::new(Code::ConfigField, cause.to_string())
}

/// Returns the host of an address, and a connection to its port.
async fn connect_tcp(address: &Uri) -> io::Result<(String, TcpStream)> {
    let host = address
        .host()
        .unwrap_or_default()
        .trim_matches(['[', ']'])
        .to_owned();
    let port = address.port_u16().unwrap_or_default();
    let tcp = TcpStream::connect((host.as_str(), port)).await?;
    tcp.set_nodelay(true)?;
    Ok((host, tcp))
}

async fn start_http<S>(socket: S) -> io::Result<SendRequest<Body>>
where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    let (sender, connection) = handshake::<_, Body>(TokioIo::new(socket))
        .await
        .map_err(io::Error::other)?;
    // The task ends when the sender and the response are dropped. Its errors reach them, too.
    tokio::spawn(connection);
    Ok(sender)
}

/// Returns whether `host:port` names this machine. The function parses the address like
/// [`connect()`].
#[must_use]
pub fn is_loopback(address: &str) -> bool {
    let Ok(uri) = format!("http://{address}").parse::<Uri>() else {
        return false;
    };
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

/// Connects to a node's `host:port`. The channel sends no token.
pub async fn connect(channels: &Channels, node: &str, address: &str) -> Result<Channel> {
    let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(|cause| {
        let note = format!("{address} is not a valid host:port: {cause}");
        ClientError::refused(node, Refusal::new(Code::ApiArgument, note))
    })?;

    let window = if channels.is_on_small_host {
        SMALL_WINDOW_BYTES
    } else {
        WINDOW_BYTES
    };
    let endpoint = endpoint
        .connect_timeout(CONNECT_TIMEOUT)
        .timeout(CALL_TIMEOUT)
        .tcp_nodelay(true)
        .initial_stream_window_size(window)
        // A stream that is not being read must leave room for the answers of other calls.
        .initial_connection_window_size(2 * window);
    let connected = match &channels.tls {
        None => endpoint.connect().await,
        Some(tls) => {
            endpoint
                .connect_with_connector(TlsChannelConnector(Arc::clone(tls)))
                .await
        }
    };
    connected.map_err(|error| not_connected(node, &error))
}

/// Explains a failed connection.
fn not_connected(node: &str, error: &(dyn std::error::Error + 'static)) -> ClientError {
    let mut causes = std::iter::successors(Some(error), |error| error.source());
    let tls = causes.find_map(|error| error.downcast_ref::<io::Error>()?.get_ref()?.downcast_ref());
    match tls {
        // Each new cluster has a CA of the same name, so its certificates have a "bad signature".
        Some(rustls::Error::InvalidCertificate(BadSignature | UnknownIssuer)) => {
            let note = "its certificate is not from the CA that this client trusts";
            ClientError::invalid_reply(node, Refusal::new(Code::ChainOther, note))
        }
        Some(rustls::Error::InvalidCertificate(
            ExpiredContext { .. } | NotValidYetContext { .. },
        )) => {
            let cause = format!("{}; check this machine's clock", root_cause(error));
            ClientError::unreachable(node, cause)
        }
        _ => ClientError::unreachable(node, root_cause(error)),
    }
}

/// Returns the innermost cause, such as `Connection refused` instead of `transport error`.
fn root_cause(error: &dyn std::error::Error) -> String {
    match error.source() {
        Some(source) => root_cause(source),
        None => error.to_string(),
    }
}

/// Begins the configuration of a client that speaks only TLS 1.3.
fn tls_builder(
    roots: RootCertStore,
) -> Result<ConfigBuilder<ClientConfig, WantsClientCert>, rustls::Error> {
    let builder = ClientConfig::builder_with_provider(KeyExchange::of_process().client_provider());
    Ok(builder
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_root_certificates(roots))
}

/// Opens TLS connections for tonic.
#[derive(Clone)]
struct TlsChannelConnector(Arc<ClientConfig>);

impl Service<Uri> for TlsChannelConnector {
    type Response = TokioIo<TlsStream<TcpStream>>;
    type Error = io::Error;
    type Future = BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, address: Uri) -> Self::Future {
        let tls = TlsConnector::from(Arc::clone(&self.0));
        Box::pin(async move {
            let (host, tcp) = connect_tcp(&address).await?;
            let name = ServerName::try_from(host).map_err(io::Error::other)?;
            let mut link = tls.connect(name, tcp).await?;
            // In TLS 1.3, the node refuses a client certificate only after the handshake. This read
            // sees either that refusal or the node's first HTTP/2 frame.
            if let Err(cause) = link.fill_buf().await {
                return Err(io::Error::other(format!(
                    "the node needs a client certificate of its CA: {cause}"
                )));
            }
            Ok(TokioIo::new(link))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_addresses_of_this_machine_count_as_loopback() {
        for address in [
            "127.0.0.1:7401",
            "127.0.0.2:7401",
            "[::1]:7401",
            "localhost:7401",
        ] {
            assert!(is_loopback(address), "{address}");
        }
        for address in [
            "192.0.2.1:7401",
            "localhost.example:7401",
            "127.0.0.1:1@example:7401",
            "[::]:7401",
        ] {
            assert!(!is_loopback(address), "{address}");
        }
    }
}
