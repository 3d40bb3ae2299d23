//! Signs an operator's commands, sends them, and waits for their proven outcomes.
//!
//! Network, tenant and sequence number come from the cluster, so a [`Session`] stores nothing. A
//! caller builds the event of a command, and passes it to [`Session::decide`].
//!
//! | to | look first with | build with |
//! |---|---|---|
//! | deny, allow, quarantine | [`Session::check_ttl`], [`Session::risk_of_block`] | [`rule_event`] |
//! | suspend, resume | [`Session::check_ttl`] | [`rule_event`], [`Session::lift`] |
//! | lift | [`Session::find_target`] | [`Session::lift_of`], [`Session::false_positive`] |
//! | approve | [`Session::pending_rules`] | [`Session::approval`] |
//! | judge | [`Session::subject_of_finding`], [`Session::ended_by_verdict`] | [`Verdict::event`] |
//!
//! [`sync`] makes a list equal to a file. Administrators sign a [`motion`], which may change
//! [`rights`]. [`lookup`] reads tickets, revisions and the usage of quotas.

mod commands;
pub mod lookup;
mod lookups;
pub mod motion;
pub mod rights;
mod session;
pub mod sync;

pub use commands::{
    PRIORITY_DEFAULT, Step, Verdict, malformed_pending_rule, rule_event, step_result, with_reason,
};
pub use lookups::{
    LiftTarget, about, address_count, creator, finding_behind, list_advice, proposal_behind,
    scope_label, subject_label, summary, survives_lift,
};
pub use session::{OPERATOR_STREAM, Session, Urgency, hint};
