//! Middleware that charges every request and response body to the account of its client.
//!
//! A request counts until its call ends. A response frame counts until it is written to the socket.
//! The gRPC codec keeps its buffers for the whole call, so for gRPC the largest message in each
//! direction counts until the call ends. The codec allocates a whole message when its length
//! arrives, so the message counts from then on.

use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

use axum::Extension;
use axum::body::{Body, Bytes, HttpBody};
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use cybermesh_api::framing::Messages;
use hyper::body::{Frame, SizeHint};

use crate::agents::Framed;
use crate::runtime::lock;
use crate::transport::budget::{Account, Charge};

/// A gRPC request may contain 4 MiB of events plus 64 KiB of framing.
pub(crate) const REQUEST_BYTES_MAX: usize = 4 * 1024 * 1024 + 64 * 1024;
/// Each gRPC call is charged 32 KiB for its headers, its tasks and the codec's initial buffers.
const CALL_BYTES: usize = 32 * 1024;
/// Each response frame is charged 512 extra bytes for its entry in the connection's queue.
const PART_BYTES: usize = 512;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Protocol {
    Grpc,
    Http,
}

/// Meters one request and its response. Only the static documents need no meter.
pub(crate) async fn meter(
    State(protocol): State<Protocol>,
    Extension(account): Extension<Arc<Account>>,
    request: Request,
    next: Next,
) -> Response {
    let base = if protocol == Protocol::Grpc {
        CALL_BYTES
    } else {
        0
    };
    let call = Arc::new(Mutex::new(account.charge(base)));

    let received = Arc::clone(&call);
    let mut messages = Messages::default();
    let count_request = move |data: Bytes| {
        let mut charge = lock(&received);
        let bytes = match protocol {
            // The server refuses a message above the limit without allocating it.
            Protocol::Grpc => base + messages.largest_after(&data).min(REQUEST_BYTES_MAX),
            Protocol::Http => charge.bytes().saturating_add(data.len()),
        };
        charge.set(bytes);
        data
    };
    let response = next
        .run(request.map(|body| {
            Body::new(MapData {
                body,
                map: count_request,
            })
        }))
        .await;

    let has_codec = protocol == Protocol::Grpc && response.extensions().get::<Framed>().is_none();
    let mut largest = Arc::new(account.charge(0));
    let count_answer = move |data: Bytes| {
        // The response body now owns the charge of the call.
        let _call = &call;
        let charge = Arc::new(account.charge(data.len().saturating_add(PART_BYTES)));
        if has_codec && charge.bytes() > largest.bytes() {
            largest = Arc::clone(&charge);
        }
        Bytes::from_owner(Charged {
            data,
            _charge: charge,
        })
    };
    response.map(|body| {
        Body::new(MapData {
            body,
            map: count_answer,
        })
    })
}

struct Charged {
    data: Bytes,
    _charge: Arc<Charge>,
}

impl AsRef<[u8]> for Charged {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

/// A body whose data frames pass through a function. The length and the trailers are unchanged.
struct MapData<F> {
    body: Body,
    map: F,
}

impl<F: FnMut(Bytes) -> Bytes + Unpin> HttpBody for MapData<F> {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        Pin::new(&mut self.body)
            .poll_frame(context)
            .map_ok(|frame| frame.map_data(&mut self.map))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
