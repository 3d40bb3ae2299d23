//! Submits single items and looks up their outcomes.
//!
//! An item that the client may not see answers like an unknown one. A client that could have submitted an item learns
//! its outcome, but gets its content only after it has submitted that very item. An agent submits and sees
//! only its own acknowledgements.

use std::time::Duration;

use cybermesh_api::{pb, status};
use cybermesh_engine::{Admitted, Dropped};
use cybermesh_proto::access::{Label, Permission};
use cybermesh_proto::consensus::ItemKind;
use cybermesh_proto::event::SignedEvent;
use cybermesh_proto::event_type::AGENT_ENFORCED;
use cybermesh_proto::{Code, Digest, Height, ItemId, Refusal};
use cybermesh_state::{ItemPosition, is_final};
use tokio::sync::broadcast::{self, error::RecvError};
use tokio::time::{Instant, timeout_at};
use tonic::Status;

use super::reads::{ClientView, Cost, ReadPool};
use super::visibility::Audience;
use crate::access::{AgentKey, Rights};
use crate::chain::ReadError;

/// One call waits at most 30 s, which is below common proxy timeouts. A client can repeat the call to wait
/// longer.
pub(super) const WAIT_MS_MAX: u32 = 30_000;

pub(super) async fn submit(
    reads: &ReadPool,
    rights: &Rights,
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
        admit(reads, rights, kind, bytes).await.map_err(|refusal| status::from_refusal(&refusal))?;
    Ok(pb::SubmitReply { id: received.id.0.as_bytes().to_vec(), known: received.known })
}

/// Submits an item that lies within the client's grants, and remembers it for [`find`].
pub(super) async fn admit(
    reads: &ReadPool,
    rights: &Rights,
    kind: ItemKind,
    bytes: Vec<u8>,
) -> Result<Admitted, Refusal> {
    if let Some(id) = kind.item(bytes.clone()).and_then(|item| item.identity().ok()) {
        rights.set_object(format!("{} {id}", kind.name()));
    }
    let checked = rights.check().await?;
    match rights.identity().agent() {
        None => rights.decide(&checked, Permission::Submit, Audience::of_submission(kind, &bytes).label())?,
        Some(agent) if is_acknowledgement_of(agent, kind, &bytes) => rights.record_call(&checked)?,
        Some(_) => {
            let note = "an agent may submit only its own acknowledgements";
            return Err(rights.refuse(checked.height, Refusal::new(Code::AuthzDenyPermission, note)));
        }
    }
    let certified = reads.engine.certified.borrow().height;
    let admitted = reads.engine.submit(rights.client(), kind, bytes).await?;
    reads.admitted(rights).insert(admitted, &rights.identity().principal, certified);
    Ok(admitted)
}

fn is_acknowledgement_of(agent: &AgentKey, kind: ItemKind, bytes: &[u8]) -> bool {
    let is_own =
        |signed: SignedEvent| signed.producer() == agent.kid && signed.event().r#type == AGENT_ENFORCED;
    kind == ItemKind::Event && SignedEvent::decode(bytes).is_ok_and(is_own)
}

/// The certified outcome of an item that the client may know.
#[derive(Clone, Copy)]
struct Outcome {
    position: ItemPosition,
    code: u16,
    /// Whether the client may also see the item.
    shows_item: bool,
}

impl ClientView {
    /// Returns the outcome of an item, or `None` if the item has none or the client may not know it.
    fn outcome(&self, id: &ItemId, is_own: bool) -> Result<Option<Outcome>, ReadError> {
        let Some((position, code)) = self.certified_outcome(id)? else { return Ok(None) };
        let item = self.item_at(position)?.item;
        if let Some(agent) = self.rights.identity().agent() {
            let is_visible = is_acknowledgement_of(agent, item.kind(), item.bytes());
            return Ok(is_visible.then_some(Outcome { position, code, shows_item: true }));
        }
        let (readers, submitters) =
            (Audience::of_item(&item), Audience::of_submission(item.kind(), item.bytes()));
        let is_reader = self.sees(&readers);
        match self.decide(if is_reader || !self.sees(&submitters) { &readers } else { &submitters }) {
            Ok(()) => Ok(Some(Outcome { position, code, shows_item: is_reader || is_own })),
            Err(refusal) if matches!(refusal.code, Code::AuthzDenyPermission | Code::AuthzDenyLimits) => {
                Ok(None)
            }
            Err(refusal) => Err(refusal.into()),
        }
    }
}

/// Looks up an item, and retries after each certified decision until the outcome is final or the wait
/// expires. The function also returns whether the client may see the item itself.
pub(super) async fn find(
    reads: &ReadPool,
    rights: &Rights,
    request: &pb::ItemRequest,
) -> Result<(pb::ItemReply, bool), Status> {
    let id = Digest::from_slice(&request.id).map(ItemId);
    let id =
        id.ok_or_else(|| status::from_refusal(&Refusal::new(Code::ApiArgument, "id: expected 32 bytes")))?;
    rights.set_object(format!("item {id}"));
    let is_own = reads.admitted(rights).is_from(id, &rights.identity().principal);
    let wait = Duration::from_millis(request.wait_ms.min(WAIT_MS_MAX).into());
    let until = Instant::now() + wait;
    let mut certified = reads.engine.certified.clone();
    let mut dropped = reads.engine.dropped();
    loop {
        certified.borrow_and_update();
        let read = move |view: &ClientView| {
            // The tenant of an undecided item is unknown, so other clients learn nothing about it.
            let may_follow = is_own || view.checked.grants.allow(Permission::Events, Label::Everything);
            Ok((view.outcome(&id, is_own)?, view.certified.height, may_follow))
        };
        let (found, newest, may_follow) = reads.run(rights, Cost::Rows, read).await?;
        let finished = found.is_some_and(|outcome| is_final(outcome.code)) || Instant::now() >= until;
        if !finished {
            tokio::select! {
                changed = timeout_at(until, certified.changed()) => if matches!(changed, Ok(Ok(()))) { continue },
                why = wait_dropped(&mut dropped, id), if may_follow => return Err(status::from_refusal(&why)),
            }
        }
        if let Some(outcome) = found {
            let decided = Some(describe(reads, rights, request, outcome).await?);
            return Ok((pb::ItemReply { certified: newest.get(), decided }, outcome.shows_item));
        }
        // A pruned id leaves no trace, so the node cannot tell it from an unknown id. A client that waits
        // expects a new outcome, which pruning does not concern.
        let oldest = reads.engine.state.oldest_journal();
        let is_waiting = may_follow && reads.admitted(rights).is_newer_than(id, oldest);
        if wait.is_zero() && oldest > Height::new(1) && !is_waiting {
            let what = "the item is pruned, unknown or not decided yet (ask again for a new item)";
            return Err(status::from_refusal(&reads.pruned(what, oldest)));
        }
        return Ok((pb::ItemReply { certified: newest.get(), decided: None }, false));
    }
}

async fn describe(
    reads: &ReadPool,
    rights: &Rights,
    request: &pb::ItemRequest,
    Outcome { position, code, shows_item }: Outcome,
) -> Result<pb::ItemOutcome, Status> {
    let by_newest = request.by_newest;
    let read = move |view: &ClientView| {
        if !shows_item {
            view.decide(&Audience::of_item(&view.item_at(position)?.item))?;
        }
        view.receipt(position, by_newest)
    };
    let receipt = if request.receipt { reads.run(rights, Cost::Block, read).await? } else { Vec::new() };
    Ok(pb::ItemOutcome {
        height: position.height.get(),
        index: position.index,
        outcome: code.into(),
        receipt,
    })
}

/// Waits until this node drops the item, and returns the reason.
pub(super) async fn wait_dropped(dropped: &mut broadcast::Receiver<Dropped>, id: ItemId) -> Refusal {
    loop {
        match dropped.recv().await {
            Ok(dropped) if dropped.id == id => return dropped.reason,
            // If the notification was missed, the call returns no outcome and the client resubmits the item.
            Ok(_) | Err(RecvError::Lagged(_)) => {}
            Err(RecvError::Closed) => std::future::pending().await,
        }
    }
}
