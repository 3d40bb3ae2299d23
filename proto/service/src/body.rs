//! Reads the body of a request or a response within a limit on its memory.
//!
//! The readers of axum and `http-body-util` keep every frame until the body ends, and a frame holds
//! on to one of hyper's read buffers. A peer that sends one byte in each packet then costs
//! kilobytes for each byte, whatever the limit on the length.

use axum::BoxError;
use axum::body::{Body, Bytes, HttpBody};
use futures::StreamExt as _;

/// The reason why a body was not read.
#[derive(Debug, thiserror::Error)]
pub enum BodyError {
    /// The body exceeds this number of bytes.
    #[error("the body is larger than {0} bytes")]
    TooLarge(usize),
    /// The connection broke, or the framing is invalid.
    #[error("the body is incomplete: {0}")]
    Incomplete(axum::Error),
}

/// Returns a whole body of at most `bytes_max` bytes. The caller limits the time.
pub async fn read_body<B>(body: B, bytes_max: usize) -> Result<Bytes, BodyError>
where
    B: HttpBody<Data = Bytes> + Send + 'static,
    B::Error: Into<BoxError>,
{
    let mut frames = Body::new(body).into_data_stream();
    let mut bytes = Vec::new();
    while let Some(frame) = frames.next().await {
        let frame = frame.map_err(BodyError::Incomplete)?;
        if frame.len() > bytes_max.saturating_sub(bytes.len()) {
            return Err(BodyError::TooLarge(bytes_max));
        }
        bytes.extend_from_slice(&frame);
    }

    // Callers count the length against their budgets.
    bytes.shrink_to_fit();
    Ok(bytes.into())
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::sync::Arc;

    use futures::stream;

    use super::*;

    #[tokio::test]
    async fn frame_is_released_before_the_next_one_arrives() {
        let buffer: Arc<[u8]> = Arc::from(*b"x");
        let frames = stream::iter(0..3).map(move |_| {
            assert_eq!(Arc::strong_count(&buffer), 1, "an earlier frame is alive");
            io::Result::Ok(Bytes::from_owner(Arc::clone(&buffer)))
        });
        let body = read_body(Body::from_stream(frames), 3).await;
        assert_eq!(body.unwrap(), "xxx");
    }

    #[tokio::test]
    async fn long_or_broken_body_is_refused() {
        let frames = stream::iter(["ab", "cd"].map(io::Result::Ok));
        let long = read_body(Body::from_stream(frames), 3).await;
        assert!(matches!(long, Err(BodyError::TooLarge(3))), "{long:?}");

        let frames = stream::iter([Ok("ab"), Err(io::Error::other("reset"))]);
        let broken = read_body(Body::from_stream(frames), 3).await;
        assert!(
            matches!(broken, Err(BodyError::Incomplete(_))),
            "{broken:?}"
        );
    }
}
