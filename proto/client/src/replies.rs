//! Makes the response of a hostile node safe for tonic to read.
//!
//! - **Memory.** The reader of a call allocates a whole message when its length arrives. A node
//!   could announce the largest receipt to each open call, so its large replies share a budget.
//! - **Time.** The channel's timeout ends with the headers, so a single reply gets a second one.
//! - **Status details.** tonic panics if they are not Base64, so such details are removed.

use std::collections::BTreeMap;
use std::future::{Pending, pending};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use base64::{Engine as _, alphabet};
use cybermesh_api::framing::Messages;
use cybermesh_api::{ANSWER_BYTES_MAX, ORDINARY_REPLY_BYTES_MAX};
use cybermesh_service::process::lock;
use hyper::body::{Bytes, Frame};
use hyper::{HeaderMap, Response};
use tokio::time::{Timeout, timeout};
use tonic::Status;
use tonic::body::Body;

/// The large replies of one node may take 97 MiB: the largest reply, and half as much again.
const BYTES_MAX: usize = ANSWER_BYTES_MAX / 2 * 3;

/// The bytes of the large replies that are being read, by the name of the node.
static RESERVED: Mutex<BTreeMap<Arc<str>, usize>> = Mutex::new(BTreeMap::new());

/// tonic decodes the details of a status in this way.
const BASE64: GeneralPurpose = GeneralPurpose::new(
    &alphabet::STANDARD,
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

/// Returns the response of a call, with a body that fails beyond the limits.
pub(crate) fn guard(
    node: Arc<str>,
    within: Option<Duration>,
    mut response: Response<Body>,
) -> Response<Body> {
    remove_invalid_details(response.headers_mut());
    response.map(|body| {
        Body::new(Limited {
            body,
            node,
            messages: Messages::default(),
            reserved: 0,
            deadline: within.map(|time| Box::pin(timeout(time, pending()))),
        })
    })
}

fn remove_invalid_details(headers: &mut HeaderMap) {
    let mut details = headers.get_all(Status::GRPC_STATUS_DETAILS).iter();
    if details.any(|value| BASE64.decode(value).is_err()) {
        headers.remove(Status::GRPC_STATUS_DETAILS);
    }
}

struct Limited {
    body: Body,
    node: Arc<str>,
    messages: Messages,
    /// The reader keeps its buffer, so the largest message counts until the call ends.
    reserved: usize,
    deadline: Option<Pin<Box<Timeout<Pending<()>>>>>,
}

impl Limited {
    fn reserve(&mut self, bytes: usize) -> Result<(), Status> {
        let mut nodes = lock(&RESERVED);
        let total = nodes.entry(Arc::clone(&self.node)).or_default();
        let wanted = total.saturating_sub(self.reserved).saturating_add(bytes);
        if wanted > BYTES_MAX {
            return Err(Status::out_of_range("its replies are too large"));
        }

        (*total, self.reserved) = (wanted, bytes);
        Ok(())
    }
}

impl hyper::body::Body for Limited {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        // A node that drips its bytes meets the deadline, too.
        if let Some(deadline) = &mut self.deadline
            && deadline.as_mut().poll(context).is_ready()
        {
            return Poll::Ready(Some(Err(Status::deadline_exceeded(
                "its reply does not end",
            ))));
        }

        let mut polled = ready!(Pin::new(&mut self.body).poll_frame(context));
        if let Some(Ok(frame)) = &mut polled {
            if let Some(trailers) = frame.trailers_mut() {
                remove_invalid_details(trailers);
            }
            let largest = frame
                .data_ref()
                .map_or(0, |data| self.messages.largest_after(data));
            if largest > ORDINARY_REPLY_BYTES_MAX.max(self.reserved) {
                self.reserve(largest)?;
            }
        }
        Poll::Ready(polled)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}

impl Drop for Limited {
    fn drop(&mut self) {
        if self.reserved > 0
            && let Some(total) = lock(&RESERVED).get_mut(&self.node)
        {
            *total = total.saturating_sub(self.reserved);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use cybermesh_service::body::read_body;
    use futures::stream;

    use super::*;

    #[tokio::test]
    async fn reply_that_never_ends_meets_its_timeout() {
        let frames = stream::pending::<Result<Bytes, Infallible>>();
        let silent = Response::new(Body::new(axum::body::Body::from_stream(frames)));
        let body = guard("node-1".into(), Some(Duration::from_millis(1)), silent).into_body();

        let error = read_body(body, usize::MAX).await.unwrap_err();
        assert!(
            error.to_string().contains("its reply does not end"),
            "{error}"
        );
    }
}
