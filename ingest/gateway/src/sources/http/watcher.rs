//! The part of CrowdSec's Local API that a watcher needs besides `POST /v1/alerts`.
//!
//! A source has one password, and ignores the login name. The login returns that password as the
//! token, so the gateway keeps no sessions, and its restart logs no watcher out.

use std::path::Path;

use axum::body::{Body, Bytes};
use axum::http::{HeaderMap, StatusCode, header};
use cybermesh_proto::{Code, Digest};
use cybermesh_service::credentials::{Secret, read_text};
use cybermesh_service::process::blocking;
use cybermesh_service::time::{now_ms, utc_from_ms};
use cybermesh_service::{Failure, files};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::Mutex;

use super::body::{inflate, receive};
use super::rejection::Rejection;

/// A login has at most 256 KiB, enough for the names of some thousand scenarios.
const LOGIN_BYTES_MAX: usize = 256 * 1024;
/// A compressed login has at most 32 KiB. So many bytes of empty blocks take 50 ms to inflate.
const COMPRESSED_BYTES_MAX: usize = 32 * 1024;
/// A watcher logs in again after an hour, as it does with CrowdSec's own server.
const LOGIN_MS: u64 = 3_600_000;

static INFLATING: Mutex<()> = Mutex::const_new(());

/// Returns the password in a watcher's credentials file, which gets a random one if it is missing.
pub(super) fn password(file: &Path, url: &str) -> Result<String, Failure> {
    if !file.exists() {
        let mut random = [0; 32];
        getrandom::fill(&mut random).map_err(|error| Failure::file(file, &error.into()))?;
        let text = format!(
            "url: {url}\nlogin: cybermesh\npassword: \"{}\"\n",
            Digest::new(random)
        );
        files::create_private(file, text.as_bytes())?;
    }

    let remedy = "copy this file to /etc/crowdsec/local_api_credentials.yaml, and restart CrowdSec";
    tracing::info!(event = "gateway_watcher", url, file = %file.display(), remedy);

    let text = read_text(file)?;
    let password = text
        .lines()
        .find_map(|line| line.strip_prefix("password:"))
        .unwrap_or_default();
    Ok(password.trim().trim_matches(['"', '\'']).to_owned())
}

#[derive(Deserialize)]
struct Login {
    password: String,
}

/// Answers `POST /v1/watchers/login`.
pub(super) async fn login(
    password: &Secret,
    headers: &HeaderMap,
    body: Body,
) -> Result<Value, Rejection> {
    let body = if headers.contains_key(header::CONTENT_ENCODING) {
        inflate_in_turn(headers.clone(), receive(body, COMPRESSED_BYTES_MAX).await?).await?
    } else {
        receive(body, LOGIN_BYTES_MAX).await?
    };
    match serde_json::from_slice::<Login>(&body) {
        Ok(login) if Secret::new(login.password.as_bytes()).equals(password) => {
            let expire = utc_from_ms(now_ms().saturating_add(LOGIN_MS));
            Ok(json!({ "code": 200, "expire": expire, "token": login.password }))
        }
        _ => {
            let note = "the password is not the one in the gateway's credentials file";
            Err(Rejection::new(
                StatusCode::UNAUTHORIZED,
                Code::AuthnDenyToken,
                note,
            ))
        }
    }
}

/// Inflates the body of a stranger. All such bodies share one thread, beside the runtime.
async fn inflate_in_turn(headers: HeaderMap, body: Bytes) -> Result<Bytes, Rejection> {
    let turn = INFLATING.lock().await;
    // The job outlives a client that hangs up, so it holds the turn itself.
    let inflated = blocking(move || {
        let _turn = turn;
        inflate(&headers, body, LOGIN_BYTES_MAX)
    });
    inflated
        .await
        .map_err(|_| Rejection::unavailable("the gateway is stopping"))?
}

/// Returns the answer to a route that only keeps a watcher content.
pub(super) fn fixed_answer(route: &str) -> Option<(StatusCode, Value)> {
    match route {
        "heartbeat" => Some((StatusCode::OK, json!({}))),
        "usage-metrics" => Some((StatusCode::CREATED, json!({}))),
        "allowlists" => Some((StatusCode::OK, json!([]))),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;
    use std::pin::pin;

    use flate2::Compression;
    use flate2::read::GzEncoder;
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn compressed_login_is_small_and_waits_for_its_turn() {
        let password = Secret::new(b"secret");
        let headers = HeaderMap::from_iter([(header::CONTENT_ENCODING, "gzip".parse().unwrap())]);
        let large = login(&password, &headers, vec![0; 33_000].into()).await;
        assert_eq!(large.err().unwrap().status, StatusCode::PAYLOAD_TOO_LARGE);

        let mut body = Vec::new();
        let mut encoder = GzEncoder::new(&br#"{"password":"secret"}"#[..], Compression::fast());
        encoder.read_to_end(&mut body).unwrap();
        let turn = INFLATING.lock().await;
        let mut answer = pin!(login(&password, &headers, body.into()));
        assert!(answer.as_mut().now_or_never().is_none());
        drop(turn);
        assert_eq!(answer.await.ok().unwrap()["token"], "secret");
    }
}
