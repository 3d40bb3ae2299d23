//! From the first connection to the last.

use std::sync::Arc;
use std::time::Duration;

use axum::{Extension, Router};
use cybermesh_engine::Door;
use cybermesh_proto::Refusal;
use cybermesh_state::StateError;
use hyper::server::conn::http1::Builder;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_stream::StreamExt as _;

use super::{Site, routes};
use crate::api::items::WAIT_MS_MAX;
use crate::api::listener::{ApiSettings, Listener, Service, take};
use crate::api::reads::Reads;
use crate::api::serve::AGE;

/// 2,048 connections: a thousand streams and those who ask. HTTP/1.1 alone: in HTTP/2 a reader can stall without stalling its
/// connection, and hold a hundred answers on each.
const HTTP: Service =
    Service { setting: "http.listen", connections: 2048, share: 1024, protocols: &[b"http/1.1"] };
/// A call that waits for an outcome, and 10 s.
pub(super) const CALL: Duration = Duration::from_millis(WAIT_MS_MAX as u64 + 10_000);
/// 10 s for the headers of a request.
const HEADERS: Duration = Duration::from_secs(10);
/// 64 KiB of them, and of what waits to be written.
const HEAD_MAX: usize = 64 * 1024;
/// 5 s for open calls when the service ends.
const LAST_CALLS: Duration = Duration::from_secs(5);

/// Takes the address, so that a bad setting ends a start before anything else has begun.
pub async fn bind(settings: &ApiSettings) -> Result<Listener, Refusal> {
    take(settings, &HTTP).await
}

/// Serves until `stop` is done; an error is a damaged store.
pub async fn serve(
    door: Door,
    listener: Listener,
    stop: impl Future<Output = ()> + Send + 'static,
) -> Result<(), StateError> {
    let (broken, mut breaks) = watch::channel(None::<StateError>);
    let (end, ending) = watch::channel(false);
    let site = Arc::new(Site::new(Arc::new(Reads::new(door, broken)), ending.clone()));
    let router = routes(site, listener.is_open().then(|| listener.refusals().clone()));
    let (mut links, mut open) = (listener.accept(), JoinSet::new());
    tokio::pin!(stop);
    loop {
        tokio::select! {
            Some(Ok(link)) = links.next() => {
                while open.try_join_next().is_some() {}
                let router = router.clone().layer(Extension(Arc::clone(&link.account)));
                open.spawn(one(link, router, ending.clone(), AGE, CALL));
            }
            found = breaks.wait_for(Option::is_some) => {
                if let Some(error) = found.ok().and_then(|found| found.clone()) {
                    return Err(error);
                }
            }
            () = &mut stop => break,
        }
    }
    end.send_replace(true);
    drop(links);
    // Whoever is not done by then asks another node.
    timeout(LAST_CALLS, open.join_all()).await.map(drop).unwrap_or_default();
    Ok(())
}

/// Serves one connection. After `age` it takes no further request, so that the client has to show its certificate again. A stream that
/// is still open after `grace` is cut, and its reader resumes it by id.
async fn one(
    link: impl AsyncRead + AsyncWrite + Unpin,
    router: Router,
    mut ending: watch::Receiver<bool>,
    age: Duration,
    grace: Duration,
) {
    let mut builder = Builder::new();
    builder.timer(TokioTimer::new()).header_read_timeout(HEADERS).max_buf_size(HEAD_MAX);
    // Without this, hyper may copy an answer into a buffer that the budget does not see.
    builder.writev(true);
    let served = builder.serve_connection(TokioIo::new(link), TowerToHyperService::new(router));
    tokio::pin!(served);
    let ended = tokio::select! {
        biased;
        ended = &mut served => ended,
        () = async { drop(timeout(age, ending.wait_for(|ending| *ending)).await) } => {
            served.as_mut().graceful_shutdown();
            timeout(grace, served).await.unwrap_or(Ok(()))
        }
    };
    if let Err(error) = ended {
        tracing::debug!(event = "http_link_ended", %error);
    }
}

#[cfg(test)]
mod tests {
    use axum::body::Body;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

    use super::*;

    #[tokio::test]
    async fn a_connection_with_an_endless_stream_ends_at_its_age() {
        let endless = || async { Body::from_stream(tokio_stream::pending::<std::io::Result<String>>()) };
        let (mut client, link) = duplex(1024);
        client.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
        let (_end, ending) = watch::channel(false);
        let served = one(link, Router::new().fallback(endless), ending, Duration::ZERO, Duration::ZERO);
        timeout(CALL, served).await.unwrap();
        let mut answer = String::new();
        client.read_to_string(&mut answer).await.unwrap();
        assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
    }
}
