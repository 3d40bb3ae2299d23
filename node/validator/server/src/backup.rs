//! Saves the newest certified state of a running node. Each piece is verified before it reaches the
//! file.

use std::fs::File;
use std::path::Path;
use std::time::Duration;

use cybermesh_api::pb;
use cybermesh_client::{Client, ClientError, Cluster};
use cybermesh_proto::snapshot::SnapshotPiece;
use cybermesh_proto::wire::{Wire as _, decode_canonical};
use cybermesh_service::Failure;
use cybermesh_verify::{HeadVerifier, PureRust, VerifiedHead, VerifiedPart, WantedPart};
use tokio::time::timeout;
use tonic::Streaming;

use crate::snapshot::{OnProgress, SnapshotWriter, check_part};

/// The download ends when a node sends no piece for 60 s.
const PIECE_TIMEOUT: Duration = Duration::from_secs(60);

/// A finished backup.
pub struct Saved {
    /// The node that has served it.
    pub node: String,
    /// The verified head.
    pub head: VerifiedHead,
    /// The number of rows.
    pub rows: u64,
}

/// Where a backup goes.
pub enum Destination<'a> {
    /// A new file, which appears only when it is complete.
    File(&'a Path),
    /// A pipe. It can't be rewound, so a node that fails halfway fails the backup.
    Pipe(File),
}

/// The pieces that one node sends.
struct Pieces {
    client: Client,
    replies: Streaming<pb::SnapshotReply>,
}

/// A download whose head is verified.
struct Download {
    pieces: Pieces,
    head: VerifiedHead,
    /// The encoded pieces of the head.
    received: Vec<Vec<u8>>,
}

/// Saves the snapshot of a node that is up to date.
pub async fn save(
    cluster: &Cluster,
    destination: &Destination<'_>,
    progress: OnProgress<'_>,
) -> Result<Saved, Failure> {
    let mut restarts = cluster.nodes().len().saturating_sub(1);
    loop {
        let download = cluster.read(Download::begin).await?;
        let node = download.pieces.client.name().to_owned();
        match download.finish(destination, progress).await? {
            Ok(saved) => return Ok(saved),
            // A read can't wait for gigabytes, so a node that fails after the head is skipped here.
            Err(error) if restarts > 0 && matches!(destination, Destination::File(_)) => {
                cluster.skip(&node, error.into());
                restarts -= 1;
            }
            Err(error) => return Err(error.into()),
        }
    }
}

impl Pieces {
    async fn next(&mut self) -> Result<Vec<u8>, ClientError> {
        let node = self.client.name();
        match timeout(PIECE_TIMEOUT, self.replies.message()).await {
            Ok(Ok(Some(reply))) => Ok(reply.piece),
            Ok(Ok(None)) => Err(ClientError::unreachable(
                node,
                "the stream ended before the last part",
            )),
            Ok(Err(status)) => Err(ClientError::from_status(node, &status)),
            Err(_) => Err(ClientError::unreachable(node, "the stream has stalled")),
        }
    }

    /// Returns the next part with its encoding, if it is the expected one.
    async fn part(
        &mut self,
        expected: &WantedPart,
    ) -> Result<(VerifiedPart, Vec<u8>), ClientError> {
        let bytes = self.next().await?;
        let piece = self.client.check(decode_canonical(&bytes))?;
        Ok((self.client.check(check_part(expected, piece))?, bytes))
    }
}

impl Download {
    /// Opens the stream, and reads the head, which leads from the genesis to a certified decision.
    async fn begin(mut client: Client) -> Result<Self, Failure> {
        // A reply adds a tag and a length to its piece.
        let mut raw = client
            .raw()
            .clone()
            .max_decoding_message_size(SnapshotPiece::BYTES_MAX + 16);
        let replies = client.reply_of(raw.snapshot(pb::SnapshotRequest {}).await)?;
        let mut verifier = HeadVerifier::new(client.light_client().genesis());
        let mut pieces = Pieces { client, replies };

        let mut received = Vec::new();
        while verifier.wanted().is_some() {
            let bytes = pieces.next().await?;
            let piece = pieces.client.check(decode_canonical(&bytes))?;
            pieces.client.check(verifier.accept(piece, &PureRust))?;
            received.push(bytes);
        }
        let head = verifier
            .finish()
            .ok_or_else(|| pieces.client.mismatch("the head is incomplete"))?;
        pieces.client.date_by(head.decision());
        Ok(Self {
            pieces,
            head,
            received,
        })
    }

    /// Writes the snapshot. The outer error is that of the destination, and the inner one is the
    /// node's.
    async fn finish(
        mut self,
        destination: &Destination<'_>,
        progress: OnProgress<'_>,
    ) -> Result<Result<Saved, ClientError>, Failure> {
        let genesis = self.pieces.client.light_client().genesis();
        let (path, file) = match destination {
            Destination::File(path) => (*path, SnapshotWriter::create(path, genesis)),
            Destination::Pipe(pipe) => (
                Path::new("-"),
                pipe.try_clone()
                    .and_then(|pipe| SnapshotWriter::pipe(pipe, genesis)),
            ),
        };
        let unwritten = |error| Failure::file(path, &error);
        let mut file = file.map_err(unwritten)?;
        for bytes in &self.received {
            file.append(bytes).map_err(unwritten)?;
        }

        // The first part is verified against the decision's state root, and each part names the
        // parts that must follow it. The state is complete once no part is wanted, so the node can
        // omit none.
        let mut rows = 0;
        let mut wanted = vec![WantedPart::first(self.head.decision())];
        while let Some(expected) = wanted.pop() {
            let (part, bytes) = match self.pieces.part(&expected).await {
                Ok(part) => part,
                Err(error) => return Ok(Err(error)),
            };
            file.append(&bytes).map_err(unwritten)?;

            rows += part.rows().len() as u64;
            progress("saving", rows);
            wanted.extend_from_slice(part.next());
        }

        file.finish().map_err(unwritten)?;
        let node = self.pieces.client.name().to_owned();
        Ok(Ok(Saved {
            node,
            head: self.head,
            rows,
        }))
    }
}
