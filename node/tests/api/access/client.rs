//! A client of both APIs that verifies nothing and repeats no request.
//!
//! The tests compare *answers*: `ok`, `no connection`, or an HTTP status with a code, such as
//! `401 authn.deny.token`. A gRPC status appears as the matching HTTP status.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use cybermesh_api::pb;
use cybermesh_api::pb::node_client::NodeClient;
use cybermesh_api::pb::query_client::QueryClient;
use cybermesh_client::{Channels, connect};
use cybermesh_harness as harness;
use cybermesh_service::tls::TlsSettings;
use prost::Message as _;
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use serde_json::Value;
use tokio::io::{AsyncBufRead, AsyncBufReadExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

/// The timeout for every wait is generous, so that only a stall fails a test on a busy machine.
pub const TIMEOUT: Duration = Duration::from_secs(120);

pub const OK: &str = "ok";
pub const NO_CONNECTION: &str = "no connection";
pub const NO_CREDENTIAL: &str = "401 authn.deny.no_credential";
pub const NO_CERTIFICATE: &str = "401 authn.deny.no_certificate";
pub const UNKNOWN_AGENT: &str = "401 agent.unknown";
pub const BAD_TOKEN: &str = "401 authn.deny.token";
pub const BAD_KEY: &str = "401 authn.deny.api_key";
pub const EXPIRED: &str = "401 authn.deny.expired";
pub const REVOKED: &str = "401 authn.deny.principal_revoked";
pub const NO_PERMISSION: &str = "403 authz.deny.permission";
pub const OUTSIDE_LIMITS: &str = "403 authz.deny.limits";

pub type Connection = InterceptedService<Channel, Headers>;
pub type Grpc = NodeClient<Connection>;

/// The headers of every request.
#[derive(Clone, Default)]
pub struct Headers(Vec<(&'static str, String)>);

impl Interceptor for Headers {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        for (name, value) in &self.0 {
            request.metadata_mut().append(*name, value.parse().unwrap());
        }
        Ok(request)
    }
}

#[derive(Clone)]
pub struct Client {
    pub grpc: SocketAddr,
    pub http: SocketAddr,
    /// The CA of a server with TLS.
    authority: Option<PathBuf>,
    certificate: Option<TlsSettings>,
    headers: Headers,
}

impl Client {
    pub fn new(grpc: SocketAddr, http: SocketAddr, authority: Option<PathBuf>) -> Self {
        Self {
            grpc,
            http,
            authority,
            certificate: None,
            headers: Headers::default(),
        }
    }

    pub fn with_header(&self, name: &'static str, value: &str) -> Self {
        let mut client = self.clone();
        client.headers.0.push((name, value.to_owned()));
        client
    }

    pub fn with_token(&self, token: &str) -> Self {
        self.with_header("authorization", &format!("Bearer {token}"))
    }

    pub fn with_certificate(&self, certificate: TlsSettings) -> Self {
        Self {
            certificate: Some(certificate),
            ..self.clone()
        }
    }

    pub async fn channel(&self) -> Option<Channel> {
        let channels = match (&self.certificate, &self.authority) {
            (None, Some(authority)) => Channels::trusting(authority),
            (certificate, _) => Channels::new(certificate.as_ref()),
        };
        connect(&channels.unwrap(), "node", &self.grpc.to_string())
            .await
            .ok()
    }

    /// Sends this client's headers over an open channel.
    pub fn over(&self, channel: Channel) -> Connection {
        InterceptedService::new(channel, self.headers.clone())
    }

    pub async fn grpc(&self) -> Grpc {
        NodeClient::new(self.over(self.channel().await.unwrap()))
    }

    pub async fn queries(&self) -> QueryClient<Connection> {
        QueryClient::new(self.over(self.channel().await.unwrap()))
    }

    /// Returns the proof of a page of a block, which has the same items as the answer.
    pub async fn block(&self, height: u64, first: u32, items: u32) -> pb::ProvenBlock {
        let request = pb::GetHeightRequest {
            height,
            page_size: Some(items),
            page_token: first.to_string(),
            proof: true,
        };
        let answer = self
            .queries()
            .await
            .get_height(request)
            .await
            .unwrap()
            .into_inner();
        let block = answer.proof.unwrap().block.unwrap();
        assert_eq!(answer.items.len(), block.items.len());
        block
    }

    pub async fn identity(&self) -> pb::IdentityReply {
        self.grpc()
            .await
            .identity(pb::IdentityRequest {})
            .await
            .unwrap()
            .into_inner()
    }

    pub async fn grpc_status(&self) -> String {
        let Some(channel) = self.channel().await else {
            return NO_CONNECTION.into();
        };
        answer(
            &QueryClient::new(self.over(channel))
                .get_status(pb::GetStatusRequest {
                    proof: true,
                    bridge_problem: None,
                })
                .await,
        )
    }

    pub async fn http_status(&self) -> String {
        self.get("/v1/status").await.answer().await
    }

    /// Asks both APIs for the node's status, and returns their common answer.
    pub async fn status(&self) -> String {
        let answer = self.grpc_status().await;
        assert_eq!(self.http_status().await, answer, "HTTP answers like gRPC");
        answer
    }

    pub async fn get(&self, path: &str) -> Reply {
        self.request("GET", path, &[]).await
    }

    /// Sends a request with no other header than this client's, and reads the head of the response.
    pub async fn request(&self, verb: &str, path: &str, body: &[u8]) -> Reply {
        let mut request = harness::Request::new(verb, path)
            .without_header("host")
            .body(body);
        for (name, value) in &self.headers.0 {
            request = request.header(name, value);
        }

        match self.open(&request).await {
            Ok((response, socket)) => Reply {
                response: Some(response),
                socket,
            },
            Err(error) if error.kind() == io::ErrorKind::TimedOut => {
                panic!("{verb} {path}: {error}")
            }
            Err(_) => Reply {
                response: None,
                socket: Box::new(tokio::io::empty()),
            },
        }
    }

    async fn open(&self, request: &harness::Request) -> io::Result<(harness::Response, Socket)> {
        let socket = TcpStream::connect(self.http).await?;
        let Some(authority) = &self.authority else {
            let (response, body) = request.open(socket).await?;
            return Ok((response, Box::new(body)));
        };

        let mut roots = RootCertStore::empty();
        roots
            .add(CertificateDer::from_pem_file(authority).unwrap())
            .unwrap();
        let config = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()));
        let config = config
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots);
        let config = match &self.certificate {
            None => config.with_no_client_auth(),
            Some(TlsSettings {
                certificate, key, ..
            }) => {
                let chain = vec![CertificateDer::from_pem_file(certificate).unwrap()];
                config
                    .with_client_auth_cert(chain, PrivateKeyDer::from_pem_file(key).unwrap())
                    .unwrap()
            }
        };
        let name = ServerName::try_from("127.0.0.1").unwrap();
        let socket = TlsConnector::from(Arc::new(config))
            .connect(name, socket)
            .await?;
        let (response, body) = request.open(socket).await?;
        Ok((response, Box::new(body)))
    }
}

type Socket = Box<dyn AsyncBufRead + Unpin + Send>;

/// An HTTP response whose body is unread.
pub struct Reply {
    /// The status and the headers, or `None` if the server has refused the connection.
    response: Option<harness::Response>,
    socket: Socket,
}

/// A server-sent event.
#[derive(Clone, PartialEq, Debug)]
pub struct StreamMessage {
    pub height: u64,
    pub name: String,
    pub data: Value,
}

impl Reply {
    /// Reads lines until the text ends with `end`, or until the connection ends.
    async fn read_until(&mut self, end: &str) -> String {
        let mut text = String::new();
        while !text.ends_with(end) {
            let read = timeout(TIMEOUT, self.socket.read_line(&mut text))
                .await
                .unwrap();
            if !matches!(read, Ok(1..)) {
                break;
            }
        }
        text
    }

    pub fn status(&self) -> u16 {
        self.response.as_ref().expect(NO_CONNECTION).status
    }

    pub fn header(&self, name: &str) -> Option<&str> {
        self.response.as_ref().expect(NO_CONNECTION).header(name)
    }

    pub fn is_ok(&self) -> bool {
        self.response
            .as_ref()
            .is_some_and(|response| (200..300).contains(&response.status))
    }

    /// Reads the body, which is one line of JSON.
    pub async fn json(mut self) -> Value {
        let body = self.read_until("\n").await;
        serde_json::from_str(&body).unwrap_or_else(|_| panic!("{:?}{body}", self.response))
    }

    /// Reads a text to the end of the connection.
    pub async fn text(mut self) -> String {
        self.read_until("\0").await
    }

    pub async fn answer(self) -> String {
        if self.response.is_none() {
            return NO_CONNECTION.into();
        }
        if self.is_ok() {
            return OK.into();
        }
        let status = self.status();
        format!("{status} {}", self.json().await["code"].as_str().unwrap())
    }

    /// Returns the next message with data, or `None` at the end of the stream.
    pub async fn message(&mut self) -> Option<StreamMessage> {
        assert!(self.is_ok(), "{:?}", self.response);
        // Keepalives would let a stream that never ends pass the timeout of each line.
        let next = async {
            loop {
                let text = self.read_until("\n\n").await;
                let field = |name: &str| text.lines().find_map(|line| line.strip_prefix(name));
                if text.is_empty() {
                    return None;
                }
                // In an agent's stream, only the last event of a round has an ID.
                let height =
                    field("id: ").map_or(0, |id| id.split('-').next().unwrap().parse().unwrap());
                if let (Some(name), Some(data)) = (field("event: "), field("data: ")) {
                    let data = serde_json::from_str(data).unwrap();
                    return Some(StreamMessage {
                        height,
                        name: name.into(),
                        data,
                    });
                }
            }
        };
        timeout(TIMEOUT, next).await.unwrap()
    }

    /// Reads the stream of a frozen node to its end.
    pub async fn messages(mut self) -> Vec<StreamMessage> {
        let mut messages = Vec::new();
        while let Some(message) = self.message().await {
            assert_ne!(message.name, "ended", "{message:?}");
            messages.push(message);
        }
        messages
    }
}

/// The path through `google.rpc.Status` to the name of the code.
#[derive(prost::Message)]
struct Details {
    #[prost(message, optional, tag = "3")]
    any: Option<AnyErrorInfo>,
}

#[derive(prost::Message)]
struct AnyErrorInfo {
    #[prost(message, optional, tag = "2")]
    info: Option<ErrorInfo>,
}

#[derive(prost::Message)]
struct ErrorInfo {
    #[prost(string, tag = "1")]
    reason: String,
}

/// Returns the answer of a gRPC call.
pub fn answer<T>(result: &Result<T, Status>) -> String {
    let Err(status) = result else {
        return OK.into();
    };
    let number = match status.code() {
        Code::InvalidArgument => 400,
        Code::Unauthenticated => 401,
        Code::PermissionDenied => 403,
        Code::NotFound => 404,
        Code::ResourceExhausted => 429,
        Code::Unavailable => 503,
        _ => return format!("{status:?}"),
    };
    let info = Details::decode(status.details())
        .unwrap()
        .any
        .and_then(|any| any.info);
    info.map_or_else(
        || format!("{status:?}"),
        |info| format!("{number} {}", info.reason),
    )
}
