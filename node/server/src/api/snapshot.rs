//! Streams one snapshot of the newest certified height, in the order of a snapshot file.
//!
//! The node reads a piece only after the connection has taken the previous piece. A stream pins nothing in the
//! stores, so it ends with `api.pruned` if its height leaves the window of blocks.

use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use cybermesh_api::{pb, status};
use cybermesh_engine::Submitter;
use cybermesh_keys::Fast;
use cybermesh_proto::snapshot::{PartRequest, SnapshotPiece, SnapshotRequest};
use cybermesh_proto::wire::encode_canonical;
use cybermesh_proto::{Code, Refusal};
use cybermesh_state::snapshot::read_piece;
use cybermesh_verify::HeadVerifier;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tonic::Status;

use super::budget::Charge;
use super::reads::{Cost, ReadPool};
use crate::access::Rights;
use crate::chain::{CertifiedView, ReadError};

/// A node streams at most 2 snapshots at once. Each stream keeps a core busy, and its head in memory.
const STREAMS_MAX: usize = 2;
/// A client that takes no piece for 60 s loses its stream, so that a hung backup frees its permit.
const STALL_MAX: Duration = Duration::from_secs(60);

/// The position of a stream.
enum Position {
    /// The stream is before the parts. The client runs the same verifier, which thus defines the order.
    Head(Box<HeadVerifier>),
    /// The stream continues with these rows.
    Parts(PartRequest),
}

/// The clients that have a stream.
#[derive(Default)]
pub(super) struct Streams(Mutex<Vec<Weak<Submitter>>>);

/// A client's right to one stream, which ends when the value is dropped.
type Permit = Arc<Submitter>;

impl Streams {
    /// Takes one of the [`STREAMS_MAX`] permits. A client gets only one, so it cannot block the backups of others.
    pub(super) fn admit(&self, client: Submitter) -> Result<Permit, Status> {
        let mut open = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        open.retain(|permit| permit.strong_count() > 0);
        if open.iter().filter_map(Weak::upgrade).any(|holder| *holder == client) {
            return Err(full("the node already streams a snapshot to this client"));
        }
        if open.len() >= STREAMS_MAX {
            return Err(full("the node already streams two snapshots"));
        }
        let permit = Arc::new(client);
        open.push(Arc::downgrade(&permit));
        Ok(permit)
    }
}

fn full(note: &'static str) -> Status {
    status::from_refusal(&Refusal::new(Code::ApiFull, note))
}

/// Sends all pieces, or ends with the status that the client must receive.
pub(super) async fn stream(
    reads: &ReadPool,
    rights: &Rights,
    _permit: Permit,
    answers: &mpsc::Sender<Result<pb::SnapshotReply, Status>>,
    unread: &mut Charge,
) -> Result<(), Status> {
    let mut next = Some(Position::Head(Box::new(HeadVerifier::new(&reads.engine.genesis))));
    loop {
        let slot = timeout(STALL_MAX, answers.reserve()).await;
        let slot = slot.map_err(|_| full("the client read the snapshot too slowly"))?;
        let (Ok(slot), Some(position)) = (slot, next) else { return Ok(()) };
        let (piece, after) = reads.run(rights, Cost::Block, move |view| read_next(view, position)).await?;
        unread.set(piece.len());
        slot.send(Ok(pb::SnapshotReply { piece }));
        next = after;
    }
}

/// Returns the encoded piece at a position, and the position after it.
fn read_next(view: &CertifiedView, position: Position) -> Result<(Vec<u8>, Option<Position>), ReadError> {
    let newest = view.height(0)?;
    let request = match &position {
        Position::Head(verifier) => verifier.wanted().unwrap_or_else(|| {
            let height = verifier.certified().map_or(newest, |decision| decision.height);
            SnapshotRequest::Part(PartRequest::all(height))
        }),
        Position::Parts(rest) => SnapshotRequest::Part(*rest),
    };
    let piece = read_piece(&view.engine.state, &view.engine.payload, &request)?;
    let bytes = encode_canonical(&piece);
    let after = match (position, request, piece) {
        (_, SnapshotRequest::Part(request), SnapshotPiece::Part(part)) => {
            request.rest_after(&part.range.to).map(Position::Parts)
        }
        (Position::Head(mut verifier), _, piece) => {
            verifier.accept(piece, &Fast)?;
            Some(Position::Head(verifier))
        }
        (Position::Parts(_), ..) => None,
    };
    Ok((bytes, after))
}
