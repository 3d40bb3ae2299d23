//! Pages of the chain's audit log. Each leaf names the one before, so one inclusion proof covers a page.

use cybermesh_proto::agree::Decision;
use cybermesh_state::store::Log;

use super::pb;
use super::proven::{decode_stored, path_bytes};
use super::reads::{CertifiedView, ReadError};

/// 256 leaves in a page: at most 256 KiB.
const LEAVES_MAX: usize = 256;

impl CertifiedView {
    pub(super) fn audit_leaves(
        &self,
        request: &pb::AuditLeavesRequest,
    ) -> Result<pb::AuditLeavesReply, ReadError> {
        let proven = self.proven(self.height(request.height)?)?;
        let size = decode_stored::<Decision>(&proven.decision)?.audit_log.size.get();
        let limit = match request.limit as usize {
            0 => LEAVES_MAX,
            limit => limit.min(LEAVES_MAX),
        };
        let left = usize::try_from(size.saturating_sub(request.from_index)).unwrap_or(usize::MAX);
        let leaves = self.engine.state.audit_leaves(request.from_index, limit.min(left))?;
        let last = request.from_index.saturating_add(leaves.len().saturating_sub(1) as u64);
        let path = self.engine.state.inclusion(Log::Audit, last, size)?.unwrap_or_default();
        Ok(pb::AuditLeavesReply { decision: Some(proven), leaves, path: path_bytes(&path) })
    }
}
