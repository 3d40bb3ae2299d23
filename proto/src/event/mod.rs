//! Decoding and verification of events. An event keeps its received bytes, and is trusted only after its
//! signatures are verified.

mod check;
mod custody;
mod fields;
mod signed;

pub(crate) use fields::kind_is_valid;

pub use check::{Demand, Signer, verify_batch};
pub use custody::custody_statement;
pub use fields::is_label_name;
pub use signed::{Migrated, SignedEvent, event_signing_bytes};
