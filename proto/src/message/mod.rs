//! Protobuf messages other than events: outbound records, governance transactions, redrives and rule
//! requests.

mod governance;
pub mod pb;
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
