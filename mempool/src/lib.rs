//! The mempool room: from received bytes to batches, and from batches to the payload of a block.
//!
//! **Promises**
//! - Nothing unchecked gets in: only [`Checker`] makes a [`CheckedItem`] or a [`CheckedBatch`], and the pool takes nothing
//!   else. Its verdict on a batch is a function of the batch's bytes and of the state at the `reg` of its header, so that
//!   all replicas come to the same one.
//! - What was taken leaves with a final outcome, or its submitter is told ([`Pool::left`]). Room is kept free for what is
//!   urgent and for those who have little here; nothing is thrown out to make some.
//! - Nobody's flood holds up others: lanes, tenants and producers share by weight, authors of batches by block.
//! - What a leader chooses by these rules, every voter accepts, however far either of them is behind.
//!
//! **Refuses**: what breaks its kind's rules, with the code of that rule; what finds no room (`mempool.full`,
//! `mempool.share`); blocks that name too much, too old or foreign batches (`block.share`).
//!
//! **Limits** stand beside what they bound: settings of the pool in [`PoolSettings`], windows of authors and memory of
//! past batches in `shelf`, a block's payload in `block`.
//!
//! **After a crash** nothing of this is left. Batches are on disk before [`Pool::hold`] hears of them, and whoever starts
//! hands them in again: the items of own ones are taken up with them. Items that were in no batch yet are gone, and their
//! submitters know, because no outcome came.
//!
//! **Knows nothing of** clocks, threads, disks, randomness, sockets; of our crates, `cybermesh-proto` alone.
//!
//! ```text
//! item ─▶ admit ─▶ lane ▸ tenant ▸ producer ─▶ pack ─▶ draft ─▶ signed, stored ─▶ hold ┐
//!                                                  pushed batch ─▶ check ─▶ stored ─▶ hold ┴▶ choose ─▶ block ─▶ judge
//! ```
//!
//! Where things live: `check`, `renew` the checks · `registry`, `rules` what they read · `checked` what passed · `lane`,
//! `turns`, `queue` who is next · `own` items taken here · `shelf` batches known here · `block` payload of blocks · `pool`.
#![cfg_attr(
    not(test),
    deny(
        clippy::indexing_slicing,
        clippy::arithmetic_side_effects,
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        clippy::cast_possible_wrap,
        clippy::float_arithmetic,
        clippy::iter_over_hash_type
    )
)]

mod block;
mod check;
mod checked;
mod index;
mod machine;
mod own;
mod pool;
mod queue;
mod quota;
mod rules;

pub use block::{Availability, Backlog, BlockParams, PayloadPolicy};
pub use check::{CheckError, Checker};
pub use checked::{BatchDraft, CheckedBatch, CheckedItem, Lane, Rechecked, StreamPosition, UnsignedBatch};
pub use machine::{BatchData, BatchMachine, BlockSummary, Effect, Input, Source, Start};
pub use own::{Admission, DroppedItem};
pub use pool::{ItemOutcome, Pool, PoolLoad};
pub use quota::PoolSettings;
pub use rules::{KnownKey, PastCommittee, Registry, Rules, Unreadable};
