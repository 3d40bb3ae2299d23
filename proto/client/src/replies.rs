//! Limits the memory that the large replies of one node take in this process.
//!
//! The reader of a call allocates a whole message when its length arrives. A hostile node could
//! announce the largest receipt to each open call, and finish none of them.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};

use cybermesh_api::framing::Messages;
use cybermesh_api::{ANSWER_BYTES_MAX, ORDINARY_REPLY_BYTES_MAX};
use cybermesh_service::process::lock;
use hyper::body::{Bytes, Frame};
use tonic::Status;
use tonic::body::Body;

/// The large replies of one node may take 96 MiB: the largest receipt, and half as much again.
const BYTES_MAX: usize = ANSWER_BYTES_MAX / 2 * 3;

/// The bytes of the large replies that are being read, by the name of the node.
static RESERVED: Mutex<BTreeMap<Arc<str>, usize>> = Mutex::new(BTreeMap::new());

/// Returns a response body that fails if it takes the node beyond its limit.
pub(crate) fn limit(node: Arc<str>, body: Body) -> Body {
    Body::new(Limited {
        body,
        node,
        messages: Messages::default(),
        reserved: 0,
    })
}

struct Limited {
    body: Body,
    node: Arc<str>,
    messages: Messages,
    /// The reader keeps its buffer, so the largest message counts until the call ends.
    reserved: usize,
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
        let polled = ready!(Pin::new(&mut self.body).poll_frame(context));
        if let Some(Ok(frame)) = &polled
            && let Some(data) = frame.data_ref()
        {
            let largest = self.messages.largest_after(data);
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
