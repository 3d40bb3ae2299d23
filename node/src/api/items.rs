//! Submits single items and looks up their outcomes.

use std::time::Duration;

use cybermesh_engine::{Admitted, Dropped, Submitter};
use cybermesh_proto::consensus::ItemKind;
use cybermesh_proto::{Code, Digest, Height, ItemId, Refusal};
use cybermesh_state::is_final;
use tokio::sync::broadcast::{self, error::RecvError};
use tokio::time::{Instant, timeout_at};
use tonic::Status;

use super::reads::{Cost, ReadPool};
use super::{pb, status};

/// One call waits at most 30 s, which is below common proxy timeouts. A client can repeat the call to wait
/// longer.
pub(super) const WAIT_MS_MAX: u32 = 30_000;

pub(super) async fn submit(
    reads: &ReadPool,
    client: Submitter,
    request: pb::SubmitRequest,
) -> Result<pb::SubmitReply, Status> {
    use pb::submit_request::Item;
    let (kind, bytes) = match request.item {
        Some(Item::Event(bytes)) => (ItemKind::Event, bytes),
        Some(Item::Governance(bytes)) => (ItemKind::Governance, bytes),
        Some(Item::Redrive(bytes)) => (ItemKind::Redrive, bytes),
        None => {
            return Err(status::from_refusal(&Refusal::new(
                Code::ApiArgument,
                "the request contains no item",
            )));
        }
    };
    let received =
        admit(reads, client, kind, bytes).await.map_err(|refusal| status::from_refusal(&refusal))?;
    Ok(pb::SubmitReply { id: received.id.0.as_bytes().to_vec(), known: received.known })
}

/// Submits an item to the engine, and remembers a new item for [`find`].
pub(super) async fn admit(
    reads: &ReadPool,
    client: Submitter,
    kind: ItemKind,
    bytes: Vec<u8>,
) -> Result<Admitted, Refusal> {
    let certified = reads.engine.certified.borrow().height;
    let admitted = reads.engine.submit(client, kind, bytes).await?;
    if !admitted.known {
        reads.admitted.insert(admitted.id, certified);
    }
    Ok(admitted)
}

/// Looks up an item, and retries after each certified decision until the outcome is final or the wait
/// expires.
pub(super) async fn find(reads: &ReadPool, request: &pb::ItemRequest) -> Result<pb::ItemReply, Status> {
    let id = Digest::from_slice(&request.id).map(ItemId);
    let id =
        id.ok_or_else(|| status::from_refusal(&Refusal::new(Code::ApiArgument, "id: expected 32 bytes")))?;
    let wait = Duration::from_millis(request.wait_ms.min(WAIT_MS_MAX).into());
    let until = Instant::now() + wait;
    let mut certified = reads.engine.certified.clone();
    let mut dropped = reads.engine.dropped();
    loop {
        certified.borrow_and_update();
        let found =
            reads.run(Cost::Rows, move |view| Ok((view.certified_outcome(&id)?, view.certified.height)));
        let (found, newest) = found.await?;
        let finished = found.is_some_and(|(_, outcome)| is_final(outcome)) || Instant::now() >= until;
        if !finished {
            tokio::select! {
                changed = timeout_at(until, certified.changed()) => if matches!(changed, Ok(Ok(()))) { continue },
                why = wait_dropped(&mut dropped, id) => return Err(status::from_refusal(&why)),
            }
        }
        // A pruned id leaves no trace, so the node cannot tell it from an unknown id. A client that waits
        // expects a new outcome, which pruning does not concern.
        let oldest = reads.engine.state.oldest_journal();
        if found.is_none()
            && wait.is_zero()
            && oldest > Height::new(1)
            && !reads.admitted.is_newer_than(id, oldest)
        {
            let what = "the item is pruned, unknown or not decided yet (ask again for a new item)";
            return Err(status::from_refusal(&reads.pruned(what, oldest)));
        }
        let mut reply = pb::ItemReply { certified: newest.get(), decided: None };
        if let Some((position, outcome)) = found {
            let receipt = if request.receipt {
                let by_newest = request.by_newest;
                reads.run(Cost::Block, move |view| view.receipt(position, by_newest)).await?
            } else {
                Vec::new()
            };
            let height = position.height.get();
            let index = position.index;
            let outcome = outcome.into();
            reply.decided = Some(pb::ItemOutcome { height, index, outcome, receipt });
        }
        return Ok(reply);
    }
}

/// Waits until this node drops the item, and returns the reason.
async fn wait_dropped(dropped: &mut broadcast::Receiver<Dropped>, id: ItemId) -> Refusal {
    loop {
        match dropped.recv().await {
            Ok(dropped) if dropped.id == id => return dropped.reason,
            // If the notification was missed, the call returns no outcome and the client resubmits the item.
            Ok(_) | Err(RecvError::Lagged(_)) => {}
            Err(RecvError::Closed) => std::future::pending().await,
        }
    }
}
