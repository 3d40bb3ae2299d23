//! Numbers and signs events for applications without ML-DSA: `POST /v1/sign` as HTTP/1.1 on a Unix
//! socket.
//!
//! **Guarantees**: the source signs only well-formed events of the listed types, and logs each of
//! them before it leaves. Two events never get the same sequence number, because each number is on
//! disk before its event leaves. A refused request uses no number.
//!
//! **Crashes**: a crash between that write and the response leaves a hole in the stream, which the
//! chain reports. Without its counter file, the source asks the chain, and never begins at 1 by
//! itself.

use std::io::ErrorKind;
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use axum::routing::post;
use cybermesh_kafka::source::Record;
use cybermesh_producer::{Counter, DRAFT_BYTES_MAX, Draft};
use cybermesh_proto::event::{Bundle, SignedEvent};
use cybermesh_proto::event_type::is_covered;
use cybermesh_proto::limits::{BUNDLE_BYTES_SAFE, EVENT_BYTES_MAX};
use cybermesh_proto::{Code, Refusal};
use cybermesh_service::body::read_body;
use cybermesh_service::http::{self, Accepted, Limits, WhenFull};
use cybermesh_service::listen::accept;
use cybermesh_service::problem::Problem;
use cybermesh_service::time::{now_ms, now_us, utc_from_ms};
use cybermesh_service::{Exit, Failure, traces};
use futures::stream;
use rustix::fs::Mode;
use rustix::process::umask;
use serde_json::json;
use tokio::net::{UnixListener, UnixStream};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::SocketSource;
use crate::encryption::Encryptor;
use crate::keys::Key;
use crate::mapping::is_home;

/// A socket serves 64 connections, whose requests take 24 MiB at most. Further clients wait in the
/// socket's queue.
const CONNECTIONS_MAX: usize = 64;
/// An event gets geo labels up to half of the largest size, which leaves room for its number and
/// its encryption.
const LABELLED_BYTES_MAX: usize = EVENT_BYTES_MAX / 2;
/// A client has 10 s for the body of a request.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// The gateway's key with the counter of one stream.
pub(crate) struct StreamSigner {
    pub(crate) key: Arc<Key>,
    pub(crate) encryptor: Encryptor,
    pub(crate) source: SocketSource,
    pub(crate) network: String,
    pub(crate) tenant: String,
    pub(crate) counter: Counter,
}

impl StreamSigner {
    /// Gives an event its stream, its sequence number and the defaults.
    fn complete(&self, draft: Draft, seq: u64) -> Result<Draft, Failure> {
        let draft = draft.of_tenant(&self.network, &self.tenant)?;
        if !is_covered(
            self.source.types.iter().map(String::as_str),
            draft.event_type(),
        ) {
            let what = format!("this socket does not sign the type {}", draft.event_type());
            return Err(Failure::usage(
                what,
                "list the type in `types` of the source",
            ));
        }
        Ok(draft
            .sparing(|prefix| is_home(prefix, &self.source.home_networks))
            .edited(|event| self.source.geo.relabel(event, LABELLED_BYTES_MAX))
            .numbered(self.counter.stream, seq))
    }

    /// Signs events in their JSON form, without streams and sequence numbers, as one bundle.
    fn sign(&mut self, json: &[u8]) -> Result<Bundle, Failure> {
        let start_us = now_us();
        let mut drafts = Vec::new();
        let mut next_seq = self.counter.next_seq;
        for draft in Draft::parse_all(json)? {
            drafts.push(self.complete(draft, next_seq)?);
            next_seq = next_seq.saturating_add(1);
        }

        // A socket also works without a node. The chain applies the rules in any case.
        let rules = self.key.reject_clauses().unwrap_or_default();
        let keys = self.encryptor.keys(&self.key.readers(), &[])?;
        let bundle = Draft::sign_for(
            keys.present_reader().as_ref(),
            drafts,
            &self.key.signer.keys,
            &rules,
        )?;
        if bundle.received().len() > BUNDLE_BYTES_SAFE {
            return Err(Failure::usage(
                "the bundle has more than 128 KiB",
                "send fewer events in one request",
            ));
        }

        self.counter.advance_to(next_seq)?;
        for signed in bundle.events() {
            log_signed(signed, start_us);
        }
        Ok(bundle)
    }
}

fn log_signed(signed: &SignedEvent, start_us: u64) {
    let event = signed.event();
    let line = json!({
        "at": utc_from_ms(now_ms()),
        "signed": signed.id().to_string(),
        "type": event.r#type,
        "tenant": event.tenant,
        "subject": format!("{} {}", event.entity_kind, event.entity_value),
        "stream": event.stream,
        "seq": event.seq,
    });

    // The log drops lines under load, and this line must not be lost.
    eprintln!("{line}");
    if let Some(span) = traces::gateway_span(signed.event_bytes(), "socket", start_us) {
        traces::end(span, now_us());
    }
}

/// Serves the socket at `path` until `stop` completes.
pub(crate) async fn serve(
    signer: StreamSigner,
    path: PathBuf,
    stop: impl Future<Output = ()>,
) -> Result<(), Failure> {
    let listener = bind(&path, signer.source.group_access)
        .await
        .map_err(|error| {
            Failure::file(&path, &error).with_remedy(
                "give `socket` a path that is free, in a directory that the gateway may write",
            )
        })?;
    signer.source.tally.finish_until(u64::MAX);
    let Counter {
        stream, next_seq, ..
    } = signer.counter;
    tracing::info!(event = "gateway_signing", socket = %path.display(), stream, next_seq);

    let router = Router::new()
        .route("/v1/sign", post(sign))
        .with_state(Arc::new(Mutex::new(signer)));
    let connections = stream::unfold(listener, |listener| async {
        let (socket, _) = accept(|| listener.accept()).await;
        Some((Accepted::new(socket, router.clone()), listener))
    });

    let socket_file = SocketFile(path);
    let stop = async move {
        stop.await;
        drop(socket_file);
    };
    let limits = Limits {
        half_close: true,
        ..Limits::new(CONNECTIONS_MAX, WhenFull::Wait)
    };
    http::serve(connections, limits, stop).await;
    Ok(())
}

/// Removes the socket when its server stops, or when the failure of another source drops the
/// server.
struct SocketFile(PathBuf);

impl Drop for SocketFile {
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_file(&self.0) {
            tracing::warn!(event = "gateway_socket_left", socket = %self.0.display(), %error);
        }
    }
}

/// Creates the socket. The function replaces the socket of a killed gateway, but no other file.
async fn bind(path: &Path, group_access: bool) -> std::io::Result<UnixListener> {
    let is_socket = std::fs::symlink_metadata(path).is_ok_and(|file| file.file_type().is_socket());
    if is_socket
        && UnixStream::connect(path)
            .await
            .is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
    {
        std::fs::remove_file(path)?;
    }

    // A change of the mode after the bind would leave a moment in which any user can connect.
    let before = umask(Mode::from_raw_mode(if group_access {
        0o117
    } else {
        0o177
    }));
    let listener = UnixListener::bind(path);
    umask(before);
    listener
}

async fn sign(State(signer): State<Arc<Mutex<StreamSigner>>>, body: Body) -> Response {
    let Ok(read) = timeout(READ_TIMEOUT, read_body(body, DRAFT_BYTES_MAX)).await else {
        let what = "the body did not arrive in time";
        return error(StatusCode::REQUEST_TIMEOUT, Code::ApiArgument, what, None);
    };
    let Ok(json) = read else {
        let what = format!("the body is incomplete, or larger than {DRAFT_BYTES_MAX} bytes");
        return error(
            StatusCode::PAYLOAD_TOO_LARGE,
            Code::WireTooLarge,
            &what,
            None,
        );
    };

    let signing = spawn_blocking(move || {
        let mut signer = signer.lock().unwrap_or_else(PoisonError::into_inner);
        let signed = signer.sign(&json);
        let tally = &signer.source.tally;
        match &signed {
            // The client delivers the events, so the source never sees their outcomes.
            Ok(bundle) => {
                tally.count(bundle.events().len());
                tally.accept_event(true);
                tally.note_idle();
            }
            Err(failure) => {
                let refusal = Refusal::new(Code::EventField, failure.to_string());
                tally.count_refused(&Record::default(), &refusal);
            }
        }
        signed
    });
    let Ok(signed) = signing.await else {
        return error(
            StatusCode::SERVICE_UNAVAILABLE,
            Code::NodeStopping,
            "the gateway is stopping",
            None,
        );
    };
    signed.map_or_else(failure_response, bundle_response)
}

fn bundle_response(bundle: Bundle) -> Response {
    let signed = bundle.first();
    let headers = [
        ("content-type", "application/x-protobuf".to_owned()),
        ("cybermesh-event-id", signed.id().to_string()),
        ("cybermesh-seq", signed.event().seq.to_string()),
    ];
    (headers, bundle.received().to_vec()).into_response()
}

fn failure_response(failure: Failure) -> Response {
    let code = failure.refusal_code().unwrap_or(Code::ApiArgument);
    let what = failure.to_string();
    if matches!(code, Code::ReaderNoKey | Code::KeyToken | Code::WireVersion) {
        error(StatusCode::SERVICE_UNAVAILABLE, code, &what, None)
    } else if matches!(failure.exit, Exit::Usage | Exit::VerificationFailed) {
        error(
            StatusCode::BAD_REQUEST,
            code,
            &what,
            failure.remedy.as_deref(),
        )
    } else {
        tracing::error!(event = "gateway_signing_failed", %failure);
        error(
            StatusCode::INTERNAL_SERVER_ERROR,
            Code::ConfigHome,
            &what,
            failure.remedy.as_deref(),
        )
    }
}

fn error(status: StatusCode, code: Code, what: &str, remedy: Option<&str>) -> Response {
    Problem::from(Refusal::new(code, what.to_owned())).with_status(status, remedy)
}
