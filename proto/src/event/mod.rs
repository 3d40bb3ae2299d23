//! Decoding and verification of events.
//!
//! | type | content | found in |
//! |---|---|---|
//! | [`Bundle`] | 1 to 256 events under one [`Seal`] | `ai.*`, submissions, batches |
//! | [`SignedEvent`] | one event, its path, and the seal | receipts, dead letters, redrives |
//! | [`BareEvent`] | one event | the record of an applied event |
//!
//! `decode` applies the rules of admission. `read` is for an event that a chain has decided,
//! perhaps by later rules, and checks only its framing and its hashes.

mod bare;
mod bundle;
mod check;
mod custody;
#[doc(hidden)]
pub mod encoding;
mod fields;
mod seal;
mod signed;

pub(crate) use encoding::values;
pub(crate) use fields::check_fields;

pub use bare::{BareEvent, Migrated, event_id};
pub use bundle::{Bundle, BundleDraft, SMALL_BUNDLE_EVENTS_MAX};
pub use check::{Demand, Signer, verify_batch};
pub use custody::custody_statement;
pub use fields::is_label_name;
pub use seal::{Nonce, Seal};
pub use signed::SignedEvent;
