//! Tests the executor with whole blocks, and its state tree.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing
)]

mod access;
mod budgets;
mod bundles;
mod commands;
mod costs;
mod coverage;
mod determinism;
mod effects;
mod ended_keys;
mod enrolment;
mod entries;
mod fleet;
mod gaps;
mod governance;
mod history;
mod hosts;
mod largest;
mod leaps;
mod limits;
mod lists;
mod members;
mod migration;
mod outbound;
mod partners;
mod pending;
mod policies;
mod policy_changes;
mod private;
mod proposals;
mod quotas;
mod readers;
mod redrive;
mod registry;
mod repetitions;
mod scopes;
mod silence;
mod site;
mod sources;
mod spared;
mod subtrees;
mod tenants;
mod totality;
mod tree;
mod upgrades;
mod verdicts;
mod whatif;
mod windows;
mod years;

use cybermesh_effects::TestChain;
use cybermesh_effects::items::governance;
use cybermesh_executor::context::applied::Applied;
use cybermesh_model::rows::Space;
use cybermesh_model::view::Writes;
use cybermesh_proto::audit::{AuditEntry, AuditLeaf};
use cybermesh_proto::consensus::Item;
use cybermesh_proto::message::pb::control::v1::governance_transaction::Action;
use cybermesh_proto::wire::decode_canonical;

/// Returns the writes of a block without the secret, which every item changes.
fn effects_of(applied: &Applied) -> Writes {
    applied
        .writes
        .iter()
        .filter(|(key, _)| Space::of(key) != Some(Space::Secret))
        .cloned()
        .collect()
}

/// Returns a governance transaction that two of the three administrators sign, which is a quorum.
fn by_quorum(chain: &TestChain, nonce: u64, action: Action) -> Item {
    governance(
        chain.chain.id,
        chain.until_ms(),
        nonce,
        action,
        &["admin-1", "admin-2"],
    )
}

/// Returns the entries that a block adds to the audit log.
fn audit_entries(applied: &Applied) -> Vec<AuditEntry> {
    applied
        .audit_leaves
        .iter()
        .map(|leaf| decode_canonical::<AuditLeaf>(leaf).unwrap().entry)
        .collect()
}
