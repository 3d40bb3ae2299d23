//! The connection to Redis, for the gateway's source and the forwarder's sink.

use std::path::Path;
use std::time::Duration;

use redis::aio::MultiplexedConnection;
use redis::io::tcp::TcpSettings;
use redis::{
    AsyncConnectionConfig, Client, ClientTlsConfig, ConnectionAddr, IntoConnectionInfo as _, TlsCertificates,
};

use crate::credentials::{Access, read_file};
use crate::logs::shortened;
use crate::process::blocking;
use crate::tls::KeyExchange;

/// The time for connecting, with the TLS handshake and the login.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The time for one round trip. The library's default of 500 ms is too short for a large batch.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// Reads the credentials and connects. A request on the connection fails after 30 s without a reply.
pub async fn connect(url: &str, access: &Access) -> Result<MultiplexedConnection, String> {
    let url = url.to_owned();
    let access = access.clone();
    let client = blocking(move || client(&url, &access)).await.map_err(|error| error.to_string())??;
    let config = AsyncConnectionConfig::new()
        .set_connection_timeout(Some(CONNECT_TIMEOUT))
        .set_response_timeout(Some(RESPONSE_TIMEOUT));
    let connected = client.get_multiplexed_async_connection_with_config(&config).await;
    connected.map_err(|error| {
        format!("cannot connect to Redis at {}: {}", client.get_connection_info().addr(), shortened(&error))
    })
}

/// Validates the URL and reads the credentials. No error repeats the URL, which may contain a password.
pub fn client(url: &str, access: &Access) -> Result<Client, String> {
    let invalid = |error: redis::RedisError| format!("invalid Redis settings: {error}");
    let mut info = url.into_connection_info().map_err(|_| "`redis` needs a URL such as redis://HOST:6379")?;
    KeyExchange::of_process().check_tls("Redis", !matches!(info.addr(), ConnectionAddr::Tcp(..)))?;
    info = info.set_tcp_settings(TcpSettings::default().set_nodelay(true));
    if let Some(password) = access.password()? {
        let settings = info.redis_settings().clone().set_password(password);
        info = info.set_redis_settings(settings);
    }

    if access.ca.is_none() && access.certificate.is_none() && access.key.is_none() {
        return Client::open(info).map_err(invalid);
    }
    if !matches!(info.addr(), ConnectionAddr::TcpTls { .. }) {
        return Err("ca, certificate and key need a URL that begins with rediss://".to_owned());
    }
    // The library's own errors name no file, and may quote a key.
    access.tls()?;

    let read = |path: Option<&Path>| path.map(read_file).transpose();
    let client_tls = match (read(access.certificate.as_deref())?, read(access.key.as_deref())?) {
        (Some(client_cert), Some(client_key)) => Some(ClientTlsConfig { client_cert, client_key }),
        (None, None) => None,
        _ => return Err("certificate and key must be set together".to_owned()),
    };
    let root_cert = read(access.ca.as_deref())?;
    Client::build_with_tls(info, TlsCertificates { client_tls, root_cert }).map_err(invalid)
}
