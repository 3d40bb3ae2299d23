//! `cybermesh auth` and `cybermesh authz`: credentials, roles and grants. See `docs/operating/access.md`.
//!
//! The commands read proven rows, which needs the permission `audit`. A change is a governance transaction that
//! names the revision of the row that the command has read, so two concurrent changes never overwrite each other.

mod apply;
pub(super) mod auth;
pub(super) mod authz;
mod check;
mod credential;
mod grant;
mod rights;

pub(super) use grant::{parse_name, parse_tenant, text};
