//! Tests subjects, scores, protected addresses, and which rule wins.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

mod keys;
mod parallel;
mod protected;
mod published_score;
mod score;
mod score_laws;
mod subject;
mod subject_codec;
mod winner;
