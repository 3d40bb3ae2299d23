//! Serves the node's own audit log over gRPC.

use cybermesh_api::pb;
use cybermesh_proto::Refusal;
use cybermesh_proto::access::{Label, Permission};

use crate::access::Rights;
use crate::audit::Reader;

/// Returns one page of lines as they stand in the files. The client checks them.
pub(crate) async fn page(rights: &Rights, request: &pb::NodeLogRequest) -> Result<pb::NodeLogReply, Refusal> {
    rights.require(Permission::Audit, Label::Mixed, "the node's log").await?;
    let from = request.from_index;
    let read = move |reader: &Reader| {
        let page = reader.page(from)?;
        Ok(pb::NodeLogReply { lines: page.lines, next_index: page.next, size: reader.size() })
    };
    rights.recorder().read(read).await
}
