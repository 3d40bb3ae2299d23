//! Decides whether an action that needs only one administrator may run without a quorum.
//!
//! Every node keeps all rows in memory, and no action deletes a principal. One stolen key must
//! therefore not add rows without end. A transaction beyond these limits writes nothing, and still
//! applies with the signatures of a quorum. See `docs/spec/governance.md`, section 1.

use cybermesh_model::rows::{Space, keys};
use cybermesh_proto::Protocol;
use cybermesh_proto::message::pb::control::v1::GovernanceTransaction;
use cybermesh_proto::message::pb::control::v1::governance_transaction::Action;

use crate::tree::Tree;

/// Returns whether the state before a block has room for the rows of a transaction that fewer
/// administrators than a quorum have signed.
#[must_use]
pub fn has_room_without_quorum(
    tree: &Tree,
    protocol: &Protocol,
    now_ms: u64,
    transaction: &GovernanceTransaction,
) -> bool {
    let has_room_in = |space| {
        let entry = tree.entry(&keys::key_of(space, &[]));
        entry.map_or(0, |entry| entry.rows) < protocol.rows_without_quorum_max
    };

    // A marker of the far future would never be pruned, and take its room for good.
    let expires = transaction.valid_until_ms <= now_ms.saturating_add(protocol.valid_ms_max);
    let creates_principal = match &transaction.action {
        Some(Action::RevokePrincipal(principal)) => tree
            .row(&keys::by_name(Space::Principals, &principal.name))
            .is_none(),
        _ => false,
    };
    expires && has_room_in(Space::Seen) && (!creates_principal || has_room_in(Space::Principals))
}
