//! Opens gRPC channels to nodes: plaintext for loopback, or mutual TLS for other hosts.

use std::io;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use cybermesh_proto::{Code, Refusal};
use futures::future::BoxFuture;
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::AsyncBufReadExt as _;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::codegen::Service;
use tonic::codegen::http::Uri;
use tonic::transport::{Channel, Endpoint};

use super::ClientError;
use crate::api::{TlsSettings, tls};

/// Timeout for opening a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for a call, above the 30 s that a node may wait for an outcome.
const CALL_TIMEOUT: Duration = Duration::from_secs(45);
/// HTTP/2 flow-control window, equal to the server's window.
const WINDOW_BYTES: u32 = 4 * 1024 * 1024;

/// The transport settings for new channels.
#[derive(Clone, Default)]
pub struct Channels {
    tls: Option<Arc<ClientConfig>>,
}

impl Channels {
    /// Uses mutual TLS if `tls` is given, and plaintext otherwise.
    pub fn new(tls: Option<&TlsSettings>) -> Result<Self, Refusal> {
        Ok(Self { tls: tls.map(TlsSettings::client).transpose()?.map(Arc::new) })
    }
}

impl TlsSettings {
    /// Builds the client's TLS configuration: its certificate and the trusted CA.
    fn client(&self) -> Result<ClientConfig, Refusal> {
        let identity = self.read()?;
        let config = ClientConfig::builder_with_provider(identity.provider)
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(|cause| tls::invalid_file(&self.certificate, &cause))?;
        let config = config.with_root_certificates(identity.authority);
        let config = config.with_client_auth_cert(identity.chain, identity.key);
        let mut config = config.map_err(|cause| tls::invalid_file(&self.certificate, &cause))?;
        config.alpn_protocols = vec![tls::PROTOCOL.to_vec()];
        Ok(config)
    }
}

/// Connects to a node's `host:port`.
pub async fn connect(channels: &Channels, node: &str, address: &str) -> Result<Channel, ClientError> {
    let malformed = |cause: String| ClientError::Refused {
        node: node.to_owned(),
        refusal: Refusal::new(Code::ApiArgument, format!("{address} is not a valid host:port: {cause}")),
    };
    let endpoint =
        Endpoint::from_shared(format!("http://{address}")).map_err(|cause| malformed(cause.to_string()))?;
    let endpoint = endpoint
        .connect_timeout(CONNECT_TIMEOUT)
        .timeout(CALL_TIMEOUT)
        .tcp_nodelay(true)
        .initial_stream_window_size(WINDOW_BYTES)
        .initial_connection_window_size(WINDOW_BYTES);
    let connected = match &channels.tls {
        None => endpoint.connect().await,
        Some(tls) => {
            endpoint
                .connect_with_connector(TlsChannelConnector { tls: TlsConnector::from(Arc::clone(tls)) })
                .await
        }
    };
    connected.map_err(|error| ClientError::Unreachable { node: node.to_owned(), cause: root_cause(&error) })
}

/// Returns the innermost cause, such as `Connection refused` instead of `transport error`.
fn root_cause(error: &dyn std::error::Error) -> String {
    error.source().map_or_else(|| error.to_string(), root_cause)
}

/// Opens TLS connections for tonic.
#[derive(Clone)]
struct TlsChannelConnector {
    tls: TlsConnector,
}

impl Service<Uri> for TlsChannelConnector {
    type Response = TokioIo<TlsStream<TcpStream>>;
    type Error = io::Error;
    type Future = BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, address: Uri) -> Self::Future {
        let tls = self.tls.clone();
        Box::pin(async move {
            let host = address.host().unwrap_or_default().trim_matches(['[', ']']).to_owned();
            let tcp = TcpStream::connect((host.as_str(), address.port_u16().unwrap_or_default())).await?;
            tcp.set_nodelay(true)?;
            let name = ServerName::try_from(host).map_err(io::Error::other)?;
            let mut link = tls.connect(name, tcp).await?;
            // In TLS 1.3, the node refuses a client certificate only after the handshake. This read sees
            // either that refusal or the node's first HTTP/2 frame.
            let refused =
                |cause| io::Error::other(format!("the node refused the client certificate: {cause}"));
            link.fill_buf().await.map_err(refused)?;
            Ok(TokioIo::new(link))
        })
    }
}
