//! One `Attach` call, which takes the bridge's bundles and reports, and tells the bridge about admission and blocks.
//!
//! If the bridge stops reading replies, the node stops reading its requests. The engine never waits for the call.

use std::convert::Infallible;
use std::time::Duration;

use cybermesh_api::{pb, status};
use cybermesh_engine::{Admitted, AppliedBlock, Dropped, NodeState, PendingAdmission, Submitter};
use cybermesh_proto::consensus::ItemKind;
use cybermesh_proto::wire::encode_canonical;
use cybermesh_proto::{Code, Height, Refusal};
use futures::stream::FuturesOrdered;
use futures::{FutureExt as _, StreamExt as _};
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior, interval};
use tonic::{Status, Streaming};

use super::reads::Reads;
use super::standing::Membership;
use super::state::BridgeState;
use crate::access::NodeName;

/// A message has at most 8,192 bundles, and the node reads no message while as many wait for admission. The bridge's
/// queue in the engine limits their bytes.
const BUNDLES_MAX: usize = 8 * 1024;
/// An idle node ticks 4 times a second, so that a takeover is at most 250 ms late.
const TICK_INTERVAL: Duration = Duration::from_millis(250);
/// After a full block, the chain counts as idle only after 2 s without a block, because a busy chain is slow, too.
const QUIET_AFTER_FULL: Duration = Duration::from_secs(2);

/// The progress of one call.
pub(super) struct Session {
    reads: Reads,
    state: BridgeState,
    membership: Membership,
    /// The last standing that the bridge has got.
    standing: pb::Standing,
    /// The number of bundles that admission has answered.
    answered: u64,
    /// The time from which the chain counts as idle, unless another block comes.
    idle_from: Instant,
}

impl Session {
    /// Begins a call. The previous session must have been dropped.
    pub(super) fn new(reads: Reads, name: &NodeName, state: BridgeState) -> Self {
        reads.engine.bus_feed.subscribe();
        state.on_attached();
        let membership = Membership::new(&reads.engine, &name.key);
        let standing = pb::Standing::default();
        Self { reads, state, membership, standing, answered: 0, idle_from: Instant::now() }
    }

    /// Serves the bridge until the call fails.
    pub(super) async fn run(
        &mut self,
        name: &NodeName,
        mut requests: Streaming<pb::AttachRequest>,
        replies: &mpsc::Sender<Result<pb::AttachReply, Status>>,
    ) -> Result<Infallible, Status> {
        let mut certified = self.reads.engine.certified.clone();
        let mut dropped = self.reads.engine.dropped();
        let mut admissions = FuturesOrdered::new();
        let mut ticks = interval(TICK_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut reply = pb::AttachReply { welcome: Some(self.welcome(name)), ..pb::AttachReply::default() };
        self.on_certified(&mut reply).await?;
        loop {
            if reply != pb::AttachReply::default() {
                reply.answered = self.answered;
                replies.send(Ok(std::mem::take(&mut reply))).await.map_err(|_| ended())?;
            }
            tokio::select! {
                // A tick must not overtake the block that has decided an event, and requests must not starve replies.
                biased;
                Ok(()) = certified.changed() => self.on_certified(&mut reply).await?,
                _ = ticks.tick() => self.on_tick(&mut reply)?,
                Some(first) = admissions.next() => {
                    let ready = std::iter::from_fn(|| admissions.next().now_or_never().flatten());
                    std::iter::once(first).chain(ready).for_each(|answer| self.on_answer(answer, &mut reply));
                }
                // The bridge's timer submits a bundle again whose drop the call has missed.
                Ok(first) = dropped.recv() => {
                    let ready = std::iter::from_fn(|| dropped.try_recv().ok()).take(BUNDLES_MAX);
                    reply.dropped = std::iter::once(first).chain(ready).map(dropped_bundle).collect();
                }
                request = requests.message(), if admissions.len() < BUNDLES_MAX => {
                    admissions.extend(self.on_request(request?.ok_or_else(ended)?)?.into_iter().map(admission));
                }
            }
        }
    }

    fn welcome(&self, name: &NodeName) -> pb::Welcome {
        let (positions, duty_since_ms) = self.state.welcome();
        let genesis = encode_canonical(self.reads.engine.genesis.genesis());
        pb::Welcome { genesis, node: name.name.clone(), positions, duty_since_ms }
    }

    /// Hands over the report, and queues the bundles for admission.
    fn on_request(
        &self,
        request: pb::AttachRequest,
    ) -> Result<Vec<Result<PendingAdmission, Refusal>>, Status> {
        if request.bundles.len() > BUNDLES_MAX {
            let note = format!("bundles: a message may contain at most {BUNDLES_MAX}");
            return Err(status::from_refusal(&Refusal::new(Code::ApiArgument, note)));
        }
        if request.report.is_some_and(|report| !self.state.on_report(report)) {
            return Err(Status::aborted("Kafka may lack older records, so the bridge must start again"));
        }
        let enqueue = |bundle| self.reads.engine.enqueue(Submitter::Bus, ItemKind::Event, bundle);
        Ok(request.bundles.into_iter().map(enqueue).collect())
    }

    fn on_answer(&mut self, answer: Result<Admitted, Refusal>, reply: &mut pb::AttachReply) {
        let number = self.answered;
        self.answered = number.saturating_add(1);
        reply.answered = self.answered;
        match answer {
            Ok(Admitted { known: false, .. }) => {}
            Ok(Admitted { known: true, .. }) => reply.known.push(number),
            // A node that is not ready may lack the newest keys, so its refusal must not make a dead letter.
            Err(refusal) if refusal.code == Code::AuthnDenyUnknownKey && !self.is_ready() => {
                let refusal = Refusal::new(Code::NodeNotReady, "this node may not know that key yet");
                reply.refused.push(status::refused(number, refusal));
            }
            Err(refusal) => reply.refused.push(status::refused(number, refusal)),
        }
    }

    /// Adds the standing, and the blocks up to its height.
    async fn on_certified(&mut self, reply: &mut pb::AttachReply) -> Result<(), Status> {
        let membership = self.membership.clone();
        (self.membership, self.standing) = self.reads.run(move |view| membership.advance(view)).await?;
        self.standing.ready = self.reads.engine.status.borrow().has_caught_up;
        reply.standing = Some(self.standing.clone());
        let blocks = self.reads.engine.bus_feed.take_certified(Height::new(self.standing.certified));
        if let Some(newest) = blocks.last() {
            self.idle_from =
                Instant::now() + if newest.had_capacity { TICK_INTERVAL } else { QUIET_AFTER_FULL };
        }
        reply.blocks = blocks.into_iter().map(certified_block).collect();
        Ok(())
    }

    /// Says whether the chain is idle, and notices that the node has caught up.
    fn on_tick(&mut self, reply: &mut pb::AttachReply) -> Result<(), Status> {
        let status = self.reads.engine.status.borrow();
        if let Some(refusal) = status.refusal() {
            return Err(status::from_refusal(&refusal));
        }
        let ready = status.state == NodeState::Ready;
        if std::mem::replace(&mut self.standing.ready, status.has_caught_up) != status.has_caught_up {
            reply.standing = Some(self.standing.clone());
        }
        let is_settled = status.waiting == 0 && status.applied.get() <= self.standing.certified;
        reply.idle = ready && is_settled && Instant::now() >= self.idle_from;
        Ok(())
    }

    fn is_ready(&self) -> bool {
        self.reads.engine.status.borrow().state == NodeState::Ready
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.reads.engine.bus_feed.unsubscribe();
        self.state.on_detached();
    }
}

async fn admission(pending: Result<PendingAdmission, Refusal>) -> Result<Admitted, Refusal> {
    cybermesh_engine::answer(pending?).await
}

fn ended() -> Status {
    Status::cancelled("the bridge has ended the call")
}

fn dropped_bundle(Dropped { id, reason, .. }: Dropped) -> pb::DroppedBundle {
    let (code, note) = (reason.code.number().into(), reason.note.into_owned());
    pb::DroppedBundle { id: id.0.as_bytes().to_vec(), code, note }
}

fn certified_block(block: AppliedBlock) -> pb::CertifiedBlock {
    pb::CertifiedBlock {
        height: block.height.get(),
        time_us: block.time_us.get(),
        had_capacity: block.had_capacity,
        final_ids: block.finalized.iter().flat_map(|id| *id.0.as_bytes()).collect(),
    }
}
