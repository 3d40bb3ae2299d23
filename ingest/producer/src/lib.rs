//! What a producer needs to get its events decided: it parses, numbers, bundles, signs and resends
//! them until each has a proven result.
//!
//! | to | use |
//! |---|---|
//! | read the JSON form of an event | [`Draft`] |
//! | keep sequence numbers across restarts | [`Counter`], [`OwnStream`] |
//! | decide when a bundle leaves, and sign it | [`Linger`], [`sign_bundle`] |
//! | submit batches of a stream | [`submitter::Submitter`], [`Pipeline`] |
//! | log in as an agent or with a host key | [`host`] |
//! | time the reports of agents and sources | [`schedule`] |

mod bundling;
mod counter;
mod draft;
pub mod host;
mod key_signer;
mod linger;
mod numbering;
mod own_stream;
mod pipeline;
mod reject_clauses;
pub mod schedule;
pub mod submitter;

pub use bundling::{BundleSize, draft_bundle, sign_bundle};
pub use counter::Counter;
pub use draft::{DRAFT_BYTES_MAX, Draft, Members, marking, too_large};
pub use key_signer::KeySigner;
pub use linger::{Held, Linger, LingerMs};
pub use numbering::{
    BATCH_EVENTS_MAX, BundlePosition, UnsignedEvent, WINDOW_EVENTS_MAX, WINDOW_EVENTS_MIN,
    unused_seq,
};
pub use own_stream::OwnStream;
pub use pipeline::Pipeline;
pub use reject_clauses::RejectClauses;
