//! Streams whole heights: the decision, the header, all outbound leaves and, on request, all items or the commits record.
//!
//! A page has one proof and no Merkle paths, so the node builds no tree. A height that exceeds a page continues on the
//! next page, for which the node decodes only the batches of that page. A stream thus keeps only one page in memory,
//! however large the block is.

use std::time::Duration;

use cybermesh_api::{HEIGHTS_PAGE_BYTES, pb};
use cybermesh_proto::Height;
use cybermesh_proto::commits::CommitsRecord;
use cybermesh_proto::consensus::Block;
use cybermesh_proto::wire::encode_canonical;
use prost::Message as _;
use tokio::sync::{mpsc, watch};
use tokio::time::{MissedTickBehavior, interval};
use tonic::Status;

use crate::access::Rights;
use crate::chain::{BlockReader, CertifiedView, ReadError, decode_stored, missing_data};
use crate::reads::{Cost, ReadPool};
use crate::transport::budget::Charge;

/// A page has at most 256 heights, so a stream that catches up delays the client's other streams only briefly.
const HEIGHTS_MAX: usize = 256;
/// Protobuf adds at most 4 bytes to an entry.
const FRAMING_BYTES: usize = 4;
/// A stream at the newest height gets one page in 100 ms, so that several blocks share one proof and one read.
/// A stream with commits records does not pause, because each record has its own proof anyway.
const PAGE_INTERVAL: Duration = Duration::from_millis(100);

/// The position at which the next page begins.
#[derive(Clone, Copy)]
struct Cursor {
    height: Height,
    /// The number of entries of this height on earlier pages. The leaves count first, and then the items.
    sent: usize,
}

/// Streams pages until the client disconnects or the node stops.
pub(crate) async fn stream(
    reads: &ReadPool,
    rights: &Rights,
    request: pb::HeightsRequest,
    answers: &mpsc::Sender<Result<pb::HeightsReply, Status>>,
    mut unread: Charge,
    mut shutdown: watch::Receiver<bool>,
) {
    let mut certified = reads.engine.certified.clone();
    let height = match Height::new(request.from_height) {
        Height::ZERO => certified.borrow().height.next(),
        height => height,
    };
    let mut cursor = Cursor { height, sent: 0 };
    let mut is_at_newest = false;
    // After an idle time the next tick is overdue, so the first page goes at once.
    let mut ticks = interval(PAGE_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    // The loop reads the next page only after the connection has consumed the previous page.
    while let Ok(slot) = answers.reserve().await {
        unread.set(0);
        let newest = certified.borrow_and_update().height;
        if cursor.height > newest {
            tokio::select! {
                changed = certified.changed() => if changed.is_err() { return },
                _ = shutdown.wait_for(|shutdown| *shutdown) => return,
            }
            continue;
        }
        if is_at_newest && !request.commits {
            ticks.tick().await;
        }
        match reads.run(rights, Cost::Block, move |view| read_page(view, cursor, request)).await {
            Ok((page, next, certified_height)) => {
                cursor = next;
                is_at_newest = next.height > certified_height;
                unread.set(page.encoded_len());
                slot.send(Ok(page));
            }
            Err(status) => {
                slot.send(Err(status));
                return;
            }
        }
    }
}

/// Returns the page at `cursor`, the cursor after it, and the newest certified height.
fn read_page(
    view: &CertifiedView,
    mut cursor: Cursor,
    request: pb::HeightsRequest,
) -> Result<(pb::HeightsReply, Cursor, Height), ReadError> {
    let mut parts = Vec::new();
    let mut bytes = 0;
    let mut last_begun = None;
    while cursor.height <= view.certified.height && bytes < HEIGHTS_PAGE_BYTES && parts.len() < HEIGHTS_MAX {
        if cursor.sent == 0 {
            last_begun = Some(cursor.height);
        }
        parts.push(read_part(view, &mut cursor, request, &mut bytes)?);
    }
    let proof = last_begun.map(|height| view.proven(height)).transpose()?;
    Ok((pb::HeightsReply { parts, proof }, cursor, view.certified.height))
}

/// Reads a height from the cursor until the height ends or the page is full. A part has at least one entry, unless
/// its height has none.
fn read_part(
    view: &CertifiedView,
    cursor: &mut Cursor,
    request: pb::HeightsRequest,
    bytes: &mut usize,
) -> Result<pb::HeightPart, ReadError> {
    let Cursor { height, sent } = *cursor;
    let state = &view.engine.state;
    let missing = |what: &str| missing_data(format!("{what} of height {height}"));
    let decision = state.decision(height)?.ok_or_else(|| missing("the decision"))?;
    let mut reader = BlockReader::new(view, height, decision.time_us.ms())?;
    let leaves = reader.leaf_count();
    if leaves as u64 != decision.outbox.count.get() {
        return Err(missing("the outbound records"));
    }
    let mut part = pb::HeightPart::default();
    if sent == 0 {
        part.decision = encode_canonical(&decision);
        part.header = encode_canonical(&state.header(height)?.ok_or_else(|| missing("the header"))?);
        if request.items
            && let Some(block) = view.engine.payload.block(&decision.block)?
        {
            part.qc = encode_canonical(&decode_stored::<Block>(&block)?.qc);
        }
        if request.commits && leaves > 0 {
            let (decision, decision_proof) = view.decision_proven_within_epoch(height)?;
            part.commit =
                encode_canonical(&CommitsRecord { decision, decision_proof, heads: state.heads(height)? });
        }
        *bytes += part.encoded_len();
    }
    let entries = leaves + if request.items { reader.transaction_count()? } else { 0 };
    for index in sent..entries {
        let (list, entry) = match index.checked_sub(leaves) {
            None => (&mut part.leaves, reader.leaf(index)?.0.encode_to_vec()),
            Some(item) => (&mut part.items, encode_canonical(&reader.transaction(item)?.leaf())),
        };
        *bytes += entry.len() + FRAMING_BYTES;
        list.push(entry);
        if *bytes >= HEIGHTS_PAGE_BYTES && index + 1 < entries {
            cursor.sent = index + 1;
            return Ok(part);
        }
    }
    *cursor = Cursor { height: height.next(), sent: 0 };
    Ok(part)
}
