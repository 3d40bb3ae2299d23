//! Protobuf messages other than events: outbound records, governance transactions, redrives and rule
//! requests.

mod governance;
mod record;
mod redrive;
mod rule;
mod signatures;
mod strict;

pub use governance::{Administrators, SignedGovernance};
pub use record::{check_in_outbox, check_record, leaf_bytes, record_from_bytes};
pub use redrive::{SignedRedrive, redrive_signing_bytes};
pub use rule::{PRIORITY_MAX, RULE_REQUEST_TYPE, rule_request};
pub use signatures::{check_by_bundle, signature_list};

pub(crate) use signatures::{Half, check_all_of_bundle, signature_halves};
pub(crate) use strict::{
    StrictCodes, decode_strict, name_is_valid, number_is_valid, text_is_clean, value_is_valid,
};

/// The generated messages, as the `.proto` files document them.
#[allow(missing_docs, clippy::all)]
pub mod pb {
    /// Package `cybermesh`.
    pub mod cybermesh {
        /// Events.
        pub mod event {
            /// Version 1.
            pub mod v1 {
                include!(concat!(env!("OUT_DIR"), "/cybermesh.event.v1.rs"));
            }
        }
        /// Governance transactions, redrives and outbound records.
        pub mod control {
            /// Version 1.
            pub mod v1 {
                include!(concat!(env!("OUT_DIR"), "/cybermesh.control.v1.rs"));
            }
        }
    }
    pub use cybermesh::{control, event};
}
