//! Bounds the memory of the large answers that clients have not read yet.
//!
//! A new answer cuts off the oldest one. It does not wait, because a dead connection would then
//! lock out its client.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, Weak};

use axum::body::{Body, Bytes};
use cybermesh_service::process::lock;
use futures::stream;

/// A connection takes 64 KiB of an answer at a time. An answer of one piece is not counted.
const PIECE_BYTES: usize = 64 * 1024;

/// At most `MAX` large answers that are still in use, oldest first.
#[derive(Default)]
pub(super) struct Unread<const MAX: usize>(Mutex<VecDeque<Weak<Mutex<Bytes>>>>);

/// An answer that several responses may share.
#[derive(Clone, Default)]
pub(super) struct Answer {
    /// The text, which is empty once it is cut off.
    bytes: Arc<Mutex<Bytes>>,
    pub length: usize,
}

impl<const MAX: usize> Unread<MAX> {
    pub fn add(&self, bytes: Bytes) -> Answer {
        let answer = Answer {
            length: bytes.len(),
            bytes: Arc::new(Mutex::new(bytes)),
        };
        if answer.length <= PIECE_BYTES {
            return answer;
        }

        let mut answers = lock(&self.0);
        answers.retain(|answer| answer.strong_count() > 0);
        if answers.len() >= MAX
            && let Some(oldest) = answers.pop_front().as_ref().and_then(Weak::upgrade)
        {
            *lock(&oldest) = Bytes::new();
        }
        answers.push_back(Arc::downgrade(&answer.bytes));
        answer
    }
}

impl Answer {
    pub fn into_body(self) -> Body {
        let Self { bytes, length } = self;
        if length <= PIECE_BYTES {
            return lock(&bytes).clone().into();
        }

        // Each piece is a copy, because a slice would keep the whole answer.
        let piece_at = move |start: usize| {
            let bytes = lock(&bytes);
            let piece = bytes.get(start..length.min(start + PIECE_BYTES));
            piece
                .map(<[u8]>::to_vec)
                .ok_or("newer answers have replaced this one")
        };
        Body::from_stream(stream::iter((0..length).step_by(PIECE_BYTES).map(piece_at)))
    }
}
