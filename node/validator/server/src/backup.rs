//! Saves the newest certified state of a running node. Each piece is verified before it reaches the file.

use std::path::Path;
use std::time::Duration;

use cybermesh_api::pb;
use cybermesh_client::{Client, ClientError};
use cybermesh_proto::snapshot::SnapshotPiece;
use cybermesh_proto::wire::{Wire as _, decode_canonical};
use cybermesh_service::Failure;
use cybermesh_verify::{HeadVerifier, PureRust, VerifiedHead, WantedPart};
use tokio::time::timeout;

use crate::snapshot::{OnProgress, SnapshotWriter, check_part};

/// The download ends when a node sends no piece for 60 s.
const PIECE_TIMEOUT: Duration = Duration::from_secs(60);

/// Writes a node's snapshot to `file`, which errors call `path`. Returns the verified head and the number of its rows.
pub async fn download(
    client: &mut Client,
    path: &Path,
    mut file: SnapshotWriter,
    progress: OnProgress<'_>,
) -> Result<(VerifiedHead, u64), Failure> {
    let node = client.name().to_owned();
    let refused = |status| ClientError::from_status(&node, &status);
    let invalid = |refusal| ClientError::invalid_reply(&node, refusal);
    let broken = |cause: &str| ClientError::Unreachable { node: node.clone(), cause: cause.into() };
    let unwritten = |error| Failure::file(path, &error);

    // A reply adds a tag and a length to its piece.
    let mut raw = client.raw().clone().max_decoding_message_size(SnapshotPiece::BYTES_MAX + 16);
    let mut replies = raw.snapshot(pb::SnapshotRequest {}).await.map_err(refused)?.into_inner();
    let mut next_piece = async || match timeout(PIECE_TIMEOUT, replies.message()).await {
        Ok(Ok(Some(reply))) => Ok(reply.piece),
        Ok(Ok(None)) => Err(broken("the stream ended before the last part")),
        Ok(Err(status)) => Err(refused(status)),
        Err(_) => Err(broken("the stream has stalled")),
    };

    let mut verifier = HeadVerifier::new(client.light_client().genesis());
    while verifier.wanted().is_some() {
        let bytes = next_piece().await?;
        decode_canonical(&bytes).and_then(|piece| verifier.accept(piece, &PureRust)).map_err(invalid)?;
        file.append(&bytes).map_err(unwritten)?;
    }
    let head = verifier.finish().ok_or_else(|| broken("the head is incomplete"))?;

    let mut rows = 0;
    let mut wanted = vec![WantedPart::first(head.decision())];
    while let Some(next) = wanted.pop() {
        let bytes = next_piece().await?;
        let part = decode_canonical(&bytes).and_then(|piece| check_part(&next, piece)).map_err(invalid)?;
        file.append(&bytes).map_err(unwritten)?;
        rows += part.rows().len() as u64;
        progress("saving", rows);
        wanted.extend_from_slice(part.next());
    }

    file.finish().map_err(unwritten)?;
    Ok((head, rows))
}
