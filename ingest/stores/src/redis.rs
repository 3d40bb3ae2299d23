//! The connection to Redis, for the gateway's source and the forwarder's sink.

use std::path::Path;
use std::time::Duration;

use cybermesh_service::Failure;
use cybermesh_service::credentials::{Access, CredentialError, read_file};
use cybermesh_service::logs::shortened;
use cybermesh_service::process::blocking;
use cybermesh_service::tls::{KeyExchange, TlsRequired};
use redis::aio::MultiplexedConnection;
use redis::io::tcp::TcpSettings;
use redis::{
    AsyncConnectionConfig, Client, ClientTlsConfig, ConnectionAddr, IntoConnectionInfo as _,
    TlsCertificates,
};

/// The time for connecting, with the TLS handshake and the login.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The time for one round trip. The library's default of 500 ms is too short for a large batch.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// The reason why there is no connection to Redis.
#[derive(Debug, thiserror::Error)]
pub enum RedisConnectError {
    /// The URL cannot be parsed.
    #[error("`redis` needs a URL such as redis://HOST:6379")]
    Url,
    /// The settings name TLS files for a plain connection.
    #[error("ca, certificate and key need a URL that begins with rediss://")]
    FilesWithoutTls,
    /// The settings name only one of the client's certificate and key.
    #[error("certificate and key must be set together")]
    IncompleteIdentity,
    /// The connection would be plain, which `[pqc]` forbids.
    #[error(transparent)]
    TlsRequired(#[from] TlsRequired),
    /// A file with credentials cannot be used.
    #[error(transparent)]
    Credentials(#[from] CredentialError),
    /// The client library refuses the settings.
    #[error("invalid Redis settings: {0}")]
    Settings(#[source] redis::RedisError),
    /// The thread that reads the credentials has failed.
    #[error(transparent)]
    Worker(Failure),
    /// The server is unreachable, or refuses the handshake or the login.
    #[error("cannot connect to Redis at {address}: {}", shortened(.source))]
    Connect {
        /// The server's address, without credentials.
        address: String,
        /// The error of the client library.
        source: redis::RedisError,
    },
}

/// Reads the credentials and connects. A request on the connection fails after 30 s without a
/// reply.
pub async fn connect(
    url: &str,
    access: &Access,
) -> Result<MultiplexedConnection, RedisConnectError> {
    let url = url.to_owned();
    let access = access.clone();
    let client = blocking(move || client(&url, &access))
        .await
        .map_err(RedisConnectError::Worker)??;
    let config = AsyncConnectionConfig::new()
        .set_connection_timeout(Some(CONNECT_TIMEOUT))
        .set_response_timeout(Some(RESPONSE_TIMEOUT));
    let connected = client
        .get_multiplexed_async_connection_with_config(&config)
        .await;
    connected.map_err(|source| RedisConnectError::Connect {
        address: client.get_connection_info().addr().to_string(),
        source,
    })
}

/// Validates the URL and reads the credentials. No error repeats the URL, which may contain a
/// password.
pub fn client(url: &str, access: &Access) -> Result<Client, RedisConnectError> {
    let mut info = url
        .into_connection_info()
        .map_err(|_| RedisConnectError::Url)?;
    KeyExchange::of_process()
        .check_tls("Redis", !matches!(info.addr(), ConnectionAddr::Tcp(..)))?;
    info = info.set_tcp_settings(TcpSettings::default().set_nodelay(true));
    if let Some(password) = access.password()? {
        let settings = info.redis_settings().clone().set_password(password);
        info = info.set_redis_settings(settings);
    }

    if access.ca.is_none() && access.certificate.is_none() && access.key.is_none() {
        return Client::open(info).map_err(RedisConnectError::Settings);
    }
    if !matches!(info.addr(), ConnectionAddr::TcpTls { .. }) {
        return Err(RedisConnectError::FilesWithoutTls);
    }
    // The library's own errors name no file, and may quote a key.
    access.tls()?;

    let read = |path: Option<&Path>| path.map(read_file).transpose();
    let client_tls = match (
        read(access.certificate.as_deref())?,
        read(access.key.as_deref())?,
    ) {
        (Some(client_cert), Some(client_key)) => Some(ClientTlsConfig {
            client_cert,
            client_key,
        }),
        (None, None) => None,
        _ => return Err(RedisConnectError::IncompleteIdentity),
    };
    let root_cert = read(access.ca.as_deref())?;
    Client::build_with_tls(
        info,
        TlsCertificates {
            client_tls,
            root_cert,
        },
    )
    .map_err(RedisConnectError::Settings)
}
