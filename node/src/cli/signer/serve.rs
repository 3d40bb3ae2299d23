//! Serves `POST /v1/sign` as HTTP/1.1 on a Unix socket, until a shutdown signal arrives.

use std::io::ErrorKind;
use std::os::unix::fs::FileTypeExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::State;
use axum::http::{HeaderValue, StatusCode, header};
use axum::middleware::map_response_with_state;
use axum::response::{IntoResponse as _, Response};
use axum::routing::post;
use hyper::server::conn::http1::Builder;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use rustix::fs::Mode;
use rustix::process::umask;
use serde_json::json;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::watch;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::timeout;

use super::StreamSigner;
use crate::cli::draft::DRAFT_BYTES_MAX;
use crate::cli::failure::{Exit, Failure};
use crate::cli::run::shutdown_signal;

/// The signer serves 64 connections, whose requests take 24 MiB at most. Further clients wait in the socket's queue.
const CONNECTIONS_MAX: usize = 64;
/// A client has 10 s for the headers of its next request, and 10 s for the body.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// The headers of a request may have 16 KiB, far more than any client sends.
const BUFFER_BYTES_MAX: usize = 16 * 1024;
/// Open requests get 5 s at shutdown, so that their numbers leave no hole.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(5);

pub(super) async fn serve(signer: StreamSigner, path: &Path, group_access: bool) -> Result<(), Failure> {
    let failed = |error: std::io::Error| Failure::file(path, &error);
    let stop = shutdown_signal(false);
    tokio::pin!(stop);
    let listener = bind(path, group_access).await.map_err(failed)?;
    let counter = &signer.counter;
    eprintln!("signing on {}: stream {}, next seq {}", path.display(), counter.stream, counter.next_seq);
    let router = Router::new().route("/v1/sign", post(sign)).with_state(Arc::new(Mutex::new(signer)));
    let is_full = Arc::new(AtomicBool::new(false));
    let router = router.layer(map_response_with_state(Arc::clone(&is_full), close_if_full));
    let (shutdown_tx, shutdown) = watch::channel(false);
    let mut open = JoinSet::new();
    loop {
        is_full.store(open.len() >= CONNECTIONS_MAX, Ordering::Relaxed);
        tokio::select! {
            accepted = listener.accept(), if open.len() < CONNECTIONS_MAX => {
                let (connection, _) = accepted.map_err(failed)?;
                open.spawn(serve_connection(connection, router.clone(), shutdown.clone()));
            }
            Some(_) = open.join_next() => {}
            () = &mut stop => break,
        }
    }
    drop(listener);
    let removed = std::fs::remove_file(path);
    shutdown_tx.send_replace(true);
    timeout(SHUTDOWN_GRACE, open.join_all()).await.map(drop).unwrap_or_default();
    removed.map_err(failed)
}

/// Ends a connection after its response while all slots are in use, so that the waiting clients get their turn.
async fn close_if_full(State(is_full): State<Arc<AtomicBool>>, mut response: Response) -> Response {
    if is_full.load(Ordering::Relaxed) {
        response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    response
}

/// Creates the socket. The function replaces the socket of a killed signer, but no other file.
async fn bind(path: &Path, group_access: bool) -> std::io::Result<UnixListener> {
    let is_socket = std::fs::symlink_metadata(path).is_ok_and(|file| file.file_type().is_socket());
    if is_socket
        && UnixStream::connect(path).await.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
    {
        std::fs::remove_file(path)?;
    }
    // A change of the mode after the bind would leave a moment in which any user can connect.
    let before = umask(Mode::from_raw_mode(if group_access { 0o117 } else { 0o177 }));
    let listener = UnixListener::bind(path);
    umask(before);
    listener
}

async fn serve_connection(connection: UnixStream, router: Router, mut shutdown: watch::Receiver<bool>) {
    let mut builder = Builder::new();
    builder.timer(TokioTimer::new()).header_read_timeout(READ_TIMEOUT).max_buf_size(BUFFER_BYTES_MAX);
    // A client may close its sending side before it reads the response.
    builder.half_close(true);
    let served = builder.serve_connection(TokioIo::new(connection), TowerToHyperService::new(router));
    tokio::pin!(served);
    let ended = tokio::select! {
        ended = &mut served => ended,
        () = async { drop(shutdown.wait_for(|shutdown| *shutdown).await) } => {
            served.as_mut().graceful_shutdown();
            served.await
        }
    };
    match ended {
        Err(error) if !error.is_timeout() => eprintln!("warning: a connection broke: {error}"),
        _ => {}
    }
}

async fn sign(State(signer): State<Arc<Mutex<StreamSigner>>>, body: Body) -> Response {
    let Ok(read) = timeout(READ_TIMEOUT, to_bytes(body, DRAFT_BYTES_MAX)).await else {
        return error(StatusCode::REQUEST_TIMEOUT, "the body did not arrive in time", None);
    };
    let Ok(json) = read else {
        let what = format!("the body is incomplete, or larger than {DRAFT_BYTES_MAX} bytes");
        return error(StatusCode::PAYLOAD_TOO_LARGE, &what, None);
    };
    match spawn_blocking(move || signer.lock().unwrap_or_else(PoisonError::into_inner).sign(&json)).await {
        Ok(Ok(signed)) => {
            let headers = [
                ("content-type", "application/x-protobuf".to_owned()),
                ("cybermesh-event-id", signed.id().to_string()),
                ("cybermesh-seq", signed.event().seq.to_string()),
            ];
            (headers, signed.received().to_vec()).into_response()
        }
        Ok(Err(failure)) if matches!(failure.exit, Exit::Usage | Exit::VerificationFailed) => {
            error(StatusCode::BAD_REQUEST, &failure.to_string(), failure.remedy.as_deref())
        }
        Ok(Err(failure)) => {
            eprintln!("error: {failure}");
            error(StatusCode::INTERNAL_SERVER_ERROR, &failure.to_string(), failure.remedy.as_deref())
        }
        Err(_) => error(StatusCode::SERVICE_UNAVAILABLE, "the signer is stopping", None),
    }
}

fn error(status: StatusCode, what: &str, remedy: Option<&str>) -> Response {
    let body = json!({ "error": what, "do": remedy }).to_string();
    (status, [("content-type", "application/json")], body).into_response()
}
