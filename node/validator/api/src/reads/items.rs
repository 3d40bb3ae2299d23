//! Submits one bundle or another item, and looks up outcomes.
//!
//! An item that the client may not see answers like an unknown one. A client that could have
//! submitted an item learns its outcome, but gets its content only after it has submitted that very
//! item. An agent submits and sees only its own acknowledgements, and a host key only its own
//! events. A client may submit a bundle only if it may submit each of its events.

use std::time::Duration;

use cybermesh_answers::argument;
use cybermesh_api::pb;
use cybermesh_engine::{Admitted, Dropped};
use cybermesh_proto::access::{Label, Permission};
use cybermesh_proto::consensus::{Item, ItemKind};
use cybermesh_proto::event::{Bundle, event_id};
use cybermesh_proto::{Code, Digest, Height, ItemId, Refusal};
use cybermesh_state::{ItemPosition, is_final};
use tokio::sync::broadcast::{self, error::RecvError};
use tokio::time::{Instant, timeout_at};
use tonic::Status;

use super::visibility::{Audience, Submitted};
use super::{ClientView, Cost, ReadPool};
use crate::access::{ActiveGrant, AgentKey, Checked, Rights};
use crate::chain::ReadError;
use crate::runtime::refused;

/// One call waits at most 30 s, which is below common proxy timeouts. A client can repeat the call
/// to wait longer.
const WAIT_MS_MAX: u32 = 30_000;
/// A call of either API may take the longest wait for an outcome plus 10 s.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_millis(WAIT_MS_MAX as u64 + 10_000);

pub(crate) async fn submit(
    reads: &ReadPool,
    rights: &Rights,
    request: pb::SubmitRequest,
) -> Result<pb::SubmitReply, Status> {
    use pb::submit_request::Item as Sent;
    let (kind, bytes) = match request.item {
        Some(Sent::Bundle(bytes)) => (ItemKind::Event, bytes),
        Some(Sent::Governance(bytes)) => (ItemKind::Governance, bytes),
        Some(Sent::Redrive(bytes)) => (ItemKind::Redrive, bytes),
        None => return Err(refused(argument("the request contains no item"))),
    };

    let received = admit(reads, rights, kind, bytes).await.map_err(refused)?;
    let ids = received
        .ids
        .iter()
        .map(|id| id.0.as_bytes().to_vec())
        .collect();
    Ok(pb::SubmitReply {
        ids,
        known: received.known,
    })
}

/// Submits an item that lies within the client's grants, and remembers it for [`find`].
pub(crate) async fn admit(
    reads: &ReadPool,
    rights: &Rights,
    kind: ItemKind,
    bytes: Vec<u8>,
) -> Result<Admitted, Refusal> {
    let item = kind.item(bytes.clone());
    let bundle = item.as_ref().and_then(Item::bundle);
    if bundle.is_some_and(|bundle| bundle.events().len() > 1) {
        rights.set_object(describe_bundles(&[&bytes]));
    } else if let Some(id) = item.as_ref().and_then(|item| item.identity().ok()) {
        rights.set_object(format!("{} {id}", kind.name()));
    }

    let checked = rights.check().await?;

    match rights.identity().agent() {
        None => {
            let submitted = Submitted::of(item.as_ref(), &checked.grants);
            let decision = rights.decide(&checked, Permission::Submit, submitted.label());
            decision.map_err(|refusal| submitted.blame(refusal))?;
        }
        Some(key) if is_own(key, item.as_ref()) => rights.record_call(&checked)?,
        Some(key) => return Err(rights.refuse(checked.height, not_own(key))),
    }

    // Admission decodes the bundle again, and the memory budget does not cover this copy.
    drop(item);
    let certified = reads.engine.certified.borrow().height;
    let admitted = reads.engine.submit(rights.client(), kind, bytes).await?;
    reads
        .admitted(rights)
        .insert(&admitted, &rights.identity().principal, certified);
    Ok(admitted)
}

/// The bundles of a message that share a line of the audit log.
struct Line<'a> {
    /// The deciding grant, or `None` for the refused bundles.
    grant: Option<&'a ActiveGrant>,
    first: Submitted,
    bundles: Vec<&'a [u8]>,
}

/// Decides about each bundle of a `Load` message. The audit log gets one line for each deciding
/// grant, and one for all refused bundles. A line has the number of its events, the IDs of the
/// first and the last one, and the tenant of the first.
///
/// The later messages of a long call under a grant without limits name no events, so they share one
/// line in each second.
pub(crate) fn decide_all(
    rights: &Rights,
    checked: &Checked,
    bundles: &[Vec<u8>],
    is_long_call: bool,
) -> Result<Vec<Result<(), Refusal>>, Refusal> {
    // A grant without limits covers every event, so the node need not decode them here.
    let is_unlimited = checked.grants.allow(Permission::Submit, Label::Everything);
    let mut decisions = Vec::new();
    let mut lines: Vec<Line<'_>> = Vec::new();

    for bundle in bundles {
        let submitted = if is_unlimited {
            Submitted::ANY
        } else {
            let item = ItemKind::Event.item(bundle.clone());
            // No gateway sends the events of another key, so the whole call ends.
            if let Some(key) = rights.identity().agent()
                && !is_own(key, item.as_ref())
            {
                return Err(rights.refuse(checked.height, not_own(key)));
            }
            Submitted::of(item.as_ref(), &checked.grants)
        };
        let decision = checked.grants.decide(Permission::Submit, submitted.label());
        let grant = decision.as_ref().ok().copied();
        decisions.push(
            decision
                .map(drop)
                .map_err(|refusal| submitted.blame(refusal)),
        );
        match lines.iter_mut().find(|line| line.grant == grant) {
            Some(line) => line.bundles.push(bundle),
            None => lines.push(Line {
                grant,
                first: submitted,
                bundles: vec![bundle],
            }),
        }
    }

    for line in lines {
        if is_unlimited && is_long_call {
            rights.set_object("further events".to_owned());
        } else {
            rights.set_object(describe_bundles(&line.bundles));
        }
        let recorded = rights.decide(checked, Permission::Submit, line.first.label());
        // A refused bundle reports its own refusal, and does not end the call.
        if line.grant.is_some() {
            recorded?;
        }
    }
    Ok(decisions)
}

/// Names the events of encoded bundles for the audit log. The function hashes only two events, and
/// no payload.
fn describe_bundles(bundles: &[&[u8]]) -> String {
    let count: usize = bundles
        .iter()
        .map(|bundle| Bundle::count_events(bundle))
        .sum();
    let first = bundles
        .first()
        .and_then(|bundle| Bundle::unchecked_events(bundle).next());
    let last = bundles
        .last()
        .and_then(|bundle| Bundle::unchecked_events(bundle).last());
    let [first, last] = [first, last].map(|event| {
        event.map_or_else(|| "invalid".to_owned(), |event| event_id(event).to_string())
    });
    format!("events: {count}, first {first}, last {last}")
}

/// Returns whether an agent or a host key may submit an item.
fn is_own(key: &AgentKey, item: Option<&Item>) -> bool {
    let bundle = item.and_then(Item::bundle);
    bundle.is_some_and(|bundle| bundle.events().iter().all(|event| key.owns(event)))
}

fn not_own(key: &AgentKey) -> Refusal {
    let note = if key.is_host {
        "a host key may submit only its own events"
    } else {
        "an agent may submit only its own acknowledgements"
    };
    Refusal::new(Code::AuthzDenyPermission, note)
}

/// The certified outcome of an item that the client may know.
#[derive(Clone, Copy)]
struct VisibleOutcome {
    position: ItemPosition,
    code: u16,
    /// Whether the client may also see the item.
    shows_item: bool,
}

impl ClientView {
    /// Returns the outcome of an item, or `None` if the item has none or the client may not know
    /// it. The heights below `since` may be skipped.
    fn outcome(
        &self,
        id: &ItemId,
        since: Height,
        is_own: bool,
    ) -> Result<Option<VisibleOutcome>, ReadError> {
        let positions = self.lookup().positions_of(id, since)?;
        let Some((position, code)) = self.certified_outcome(id, positions)? else {
            return Ok(None);
        };
        let transaction = self.transaction(position)?;
        if let Some(agent) = self.rights.identity().agent() {
            let is_visible = transaction.kind() == ItemKind::Event
                && transaction.event().is_some_and(|event| agent.owns(&event));
            return Ok(is_visible.then_some(VisibleOutcome {
                position,
                code,
                shows_item: true,
            }));
        }

        let readers = Audience::of_transaction(&transaction);
        let submitters = readers.submitters();
        let is_reader = self.sees(&readers);
        match self.decide(if is_reader || !self.sees(&submitters) {
            &readers
        } else {
            &submitters
        }) {
            Ok(()) => Ok(Some(VisibleOutcome {
                position,
                code,
                shows_item: is_reader || is_own,
            })),
            Err(refusal)
                if matches!(
                    refusal.code,
                    Code::AuthzDenyPermission | Code::AuthzDenyLimits
                ) =>
            {
                Ok(None)
            }
            Err(refusal) => Err(refusal.into()),
        }
    }
}

/// Looks up an item, and retries after each certified decision until the outcome is final or the
/// wait expires. The function also returns whether the client may see the item itself.
pub(crate) async fn find(
    reads: &ReadPool,
    rights: &Rights,
    request: &pb::ItemRequest,
) -> Result<(pb::ItemReply, bool), Status> {
    let Some(id) = Digest::from_slice(&request.id).map(ItemId) else {
        return Ok((complete(reads, rights, request.id.clone()).await?, false));
    };
    rights.set_object(format!("item {id}"));
    let is_own = reads
        .admitted(rights)
        .is_from(id, &rights.identity().principal);

    let wait = Duration::from_millis(request.wait_ms.min(WAIT_MS_MAX).into());
    let until = Instant::now() + wait;
    let mut certified = reads.engine.certified.clone();
    let mut dropped = reads.engine.dropped();
    // A search of all heights is slow in an old store. A client that waits for a new item needs
    // none, and others need one.
    let mut since = reads
        .admitted(rights)
        .admitted_at(id)
        .filter(|_| !wait.is_zero())
        .unwrap_or_default();
    loop {
        certified.borrow_and_update();
        let read = move |view: &ClientView| {
            // The tenant of an undecided item is unknown, so other clients learn nothing about it.
            let may_follow = is_own
                || view
                    .checked
                    .grants
                    .allow(Permission::Events, Label::Everything);
            Ok((
                view.outcome(&id, since, is_own)?,
                view.certified.height,
                may_follow,
            ))
        };
        let (found, newest, may_follow) = reads.run(rights, Cost::Rows, read).await?;
        since = found.map_or(newest, |outcome| outcome.position.height);
        let finished =
            found.is_some_and(|outcome| is_final(outcome.code)) || Instant::now() >= until;
        if !finished {
            tokio::select! {
                changed = timeout_at(until, certified.changed()) => if matches!(changed, Ok(Ok(()))) { continue },
                why = wait_dropped(&mut dropped, id), if may_follow => return Err(refused(why)),
            }
        }
        if let Some(outcome) = found {
            let decided = Some(describe(reads, rights, request, outcome).await?);
            return Ok((
                pb::ItemReply {
                    certified: newest.get(),
                    decided,
                    ids: vec![],
                },
                outcome.shows_item,
            ));
        }
        // A pruned id leaves no trace, so the node cannot tell it from an unknown id. A client that
        // waits expects a new outcome, which pruning does not concern.
        let oldest = reads.engine.state.oldest_journal();
        let is_waiting = may_follow && reads.admitted(rights).is_newer_than(id, oldest);
        if wait.is_zero() && oldest > Height::new(1) && !is_waiting {
            let what = "the item is pruned, unknown or not decided yet (ask again for a new item)";
            return Err(refused(reads.pruned(what, oldest)));
        }
        return Ok((
            pb::ItemReply {
                certified: newest.get(),
                ..Default::default()
            },
            false,
        ));
    }
}

/// Lists the items that the client may read, and whose IDs begin with these bytes.
async fn complete(
    reads: &ReadPool,
    rights: &Rights,
    prefix: Vec<u8>,
) -> Result<pb::ItemReply, Status> {
    if !(4..32).contains(&prefix.len()) {
        return Err(refused(argument("id: expected 4 to 32 bytes")));
    }
    rights.set_object(format!("item {}", hex::encode(&prefix)));

    let read = move |view: &ClientView| {
        let mut ids = Vec::new();
        for position in view.lookup().by_prefix(&prefix)? {
            if position.height > view.certified.height {
                continue;
            }
            for id in view
                .transaction(position)?
                .ids()
                .filter(|id| id.0.as_bytes().starts_with(&prefix))
            {
                if view
                    .outcome(&id, position.height, false)?
                    .is_some_and(|outcome| outcome.shows_item)
                {
                    ids.push(id.0.as_bytes().to_vec());
                }
            }
        }
        ids.sort_unstable();
        ids.dedup();
        Ok(pb::ItemReply {
            certified: view.certified.height.get(),
            decided: None,
            ids,
        })
    };
    let reply = reads.run(rights, Cost::Block, read).await?;

    let oldest = reads.engine.state.oldest_journal();
    if reply.ids.is_empty() && oldest > Height::new(1) {
        return Err(refused(
            reads.pruned("the item is pruned or unknown", oldest),
        ));
    }
    Ok(reply)
}

async fn describe(
    reads: &ReadPool,
    rights: &Rights,
    request: &pb::ItemRequest,
    VisibleOutcome {
        position,
        code,
        shows_item,
    }: VisibleOutcome,
) -> Result<pb::ItemOutcome, Status> {
    let receipt = if request.receipt {
        receipt(reads, rights, position, shows_item, request.by_newest).await?
    } else {
        Vec::new()
    };
    let ItemPosition { height, index } = position;
    Ok(pb::ItemOutcome {
        height: height.get(),
        index,
        outcome: code.into(),
        receipt,
    })
}

/// Returns the receipt of an item, or refuses a client that may see only its outcome.
pub(crate) async fn receipt(
    reads: &ReadPool,
    rights: &Rights,
    position: ItemPosition,
    shows_item: bool,
    by_newest: bool,
) -> Result<Vec<u8>, Status> {
    let read = move |view: &ClientView| {
        if !shows_item {
            view.decide(&Audience::of_transaction(&view.transaction(position)?))?;
        }
        view.receipt(position, by_newest)
    };
    reads.run(rights, Cost::Block, read).await
}

/// Waits until this node drops the item, or a bundle with this event, and returns the reason.
pub(crate) async fn wait_dropped(
    dropped: &mut broadcast::Receiver<Dropped>,
    id: ItemId,
) -> Refusal {
    loop {
        match dropped.recv().await {
            Ok(dropped) if dropped.ids.contains(&id) => return dropped.reason,
            // If the notification was missed, the call returns no outcome and the client resubmits
            // the item.
            Ok(_) | Err(RecvError::Lagged(_)) => {}
            Err(RecvError::Closed) => std::future::pending().await,
        }
    }
}
