//! Builds the replies with which a client keeps a complete copy of state rows: all rows at one height, part by part, and
//! then the writes of each block.

use cybermesh_api::pb;
use cybermesh_proto::snapshot::{PartRequest, SnapshotRequest};
use cybermesh_proto::wire::encode_canonical;
use cybermesh_proto::{Code, Digest, Height, Refusal};
use cybermesh_state::snapshot::read_piece;

use super::reads::ClientView;
use crate::chain::ReadError;

impl ClientView {
    pub(super) fn state_part(&self, request: &pb::StatePartRequest) -> Result<pb::SnapshotReply, ReadError> {
        let mut part = PartRequest::all(self.height(request.height)?);
        if !request.from.is_empty() {
            let invalid = || Refusal::new(Code::ApiArgument, "from: a hashed key has 32 bytes");
            part.from = Digest::from_slice(&request.from).ok_or_else(invalid)?;
        }
        let piece = read_piece(&self.engine.state, &self.engine.payload, &SnapshotRequest::Part(part))?;
        Ok(pb::SnapshotReply { piece: encode_canonical(&piece) })
    }

    pub(super) fn state_changes(
        &self,
        request: &pb::StateChangesRequest,
    ) -> Result<pb::StateChangesReply, ReadError> {
        let first = self.height(request.from_height)?;
        let before = Height::new(first.get().saturating_sub(1));
        let last = Height::new(request.to_height).min(self.certified.height);
        let unproven = || {
            let note = format!(
                "the changes of height {first} have no proof, because the block is the first one or too large; \
                 read that state with `StatePart`"
            );
            Refusal::new(Code::ApiPruned, note)
        };
        Ok(pb::StateChangesReply { proof: self.engine.state.changes(before, last)?.ok_or_else(unproven)? })
    }
}
