//! Describes the leaves of the chain's audit log in the fields of a node's lines.

use cybermesh_api::json::AuditFields;
use cybermesh_proto::audit::AuditLeaf;
use cybermesh_server::audit::Record;
use cybermesh_service::time::utc_from_ms;

/// The name of the chain's audit log among the logs of the nodes.
pub(super) const CHAIN: &str = "(chain)";

pub(super) fn record(index: u64, leaf: &AuditLeaf) -> Record {
    let at = utc_from_ms(leaf.time_us.get() / 1000);
    let AuditFields { kind, method, object, reason, principal, tenant } = AuditFields::of(&leaf.entry);
    Record {
        index,
        at,
        result: Record::OK.into(),
        height: leaf.height.get(),
        count: 1,
        kind,
        method,
        object,
        reason,
        principal,
        tenant,
        ..Record::default()
    }
}
