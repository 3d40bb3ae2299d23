//! One `Heights` call. A task connects and verifies the pages, so a hanging node blocks no other
//! stream, and a cancelled read loses no page.

use std::sync::Arc;

use cybermesh_api::pb::node_client::NodeClient;
use cybermesh_api::{HEIGHTS_REPLY_BYTES_MAX, pb};
use cybermesh_keys::Fast;
use cybermesh_proto::consensus::ValidatorSet;
use cybermesh_proto::{Epoch, Height, Refusal};
use cybermesh_verify::LightClient;
use cybermesh_verify::heights::{Detail, HeightPart, HeightsVerifier, VerifiedHeight};
use cybermesh_verify::replies::{ClaimedDecision, follow_epochs};
use tokio::sync::mpsc;
use tokio::task::{JoinSet, spawn_blocking};

use super::queries::{Queries, unreachable, within};
use crate::error::{Result, reply_of};
use crate::{ClientError, Contents, Endpoint, ProvenHeight};

/// A task verifies one page ahead of its reader. A waiting page shows that the sink is slow, and
/// not the node.
const PAGES_MAX: usize = 1;

/// The verified heights of one node. Dropping the subscription ends the call.
pub(super) struct Subscription {
    node: Endpoint,
    pages: mpsc::Receiver<Vec<ProvenHeight>>,
    task: JoinSet<Result<()>>,
}

impl Subscription {
    pub(super) fn open(
        queries: &Arc<Queries>,
        node: Endpoint,
        from: Height,
        detail: Detail,
    ) -> Self {
        let (sender, pages) = mpsc::channel(PAGES_MAX);
        let mut task = JoinSet::new();
        task.spawn(
            SubscriptionTask {
                queries: Arc::clone(queries),
                node: node.clone(),
                detail,
            }
            .run(from, sender),
        );
        Self { node, pages, task }
    }

    /// Returns one or more heights, starting at `from`. Another stream has delivered the lower
    /// heights.
    pub(super) async fn read(&mut self, from: Height) -> Result<Vec<ProvenHeight>> {
        while let Some(mut heights) = self.pages.recv().await {
            heights.retain(|height| height.decision.height >= from);
            if !heights.is_empty() {
                return Ok(heights);
            }
        }

        // The channel closes only when the task ends, and the task knows why.
        match self.task.join_next().await {
            Some(Ok(Err(error))) => Err(error),
            _ => Err(unreachable(&self.node, "it has ended the stream")),
        }
    }
}

/// The task behind a subscription.
struct SubscriptionTask {
    queries: Arc<Queries>,
    node: Endpoint,
    detail: Detail,
}

impl SubscriptionTask {
    /// Opens the call, and passes on the verified heights of each page, until the node or the
    /// reader ends the stream.
    async fn run(self, from: Height, verified: mpsc::Sender<Vec<ProvenHeight>>) -> Result<()> {
        let node = &self.node;
        let items = self.detail == Detail::Items;
        let commits = self.detail == Detail::Commits;
        let request = pb::HeightsRequest {
            from_height: from.get(),
            items,
            since_ms: 0,
            commits,
        };

        let mut epochs = self.queries.epochs(node).await?;
        // The stream has its own connection, because unread pages would block the replies to other
        // calls.
        let channel = within(node, self.queries.cluster.channels().open(node)).await?;
        let mut connection =
            NodeClient::new(channel).max_decoding_message_size(HEIGHTS_REPLY_BYTES_MAX);
        let call = async { reply_of(&node.name, connection.heights(request).await) };
        let mut pages = within(node, call).await?;

        let mut verifier = HeightsVerifier::new(from, self.detail);
        // The next page is read only when there is room for it, so a slow reader slows the node.
        while let Ok(slot) = verified.reserve().await {
            let message = pages.message().await;
            let message =
                message.map_err(|status| ClientError::from_status(&node.name, &status))?;
            let Some(page) = message else { break };

            let proof = self.decode_proof(&page)?;
            if let Some(proof) = &proof {
                epochs = within(node, self.follow_to(proof.epoch(), epochs)).await?;
            }

            // The verifier demands consecutive certified heights with complete lists, so a node can
            // neither skip a height, nor forge or drop a record. The verifier and the epochs move
            // to the blocking thread, and come back with the result.
            let parts = page.parts.into_iter().map(unverified_part).collect();
            let check = self.check(move || {
                let heights = verifier.accept(parts, proof, &mut epochs, &Fast)?;
                Ok((with_validators(heights, &epochs, items)?, verifier, epochs))
            });
            let heights;
            (heights, verifier, epochs) = check.await?;

            self.queries.remember(&epochs);
            slot.send(heights);
        }
        Ok(())
    }

    /// Decodes the proof of a page, if it has one. The proof is not verified yet.
    fn decode_proof(&self, page: &pb::HeightsReply) -> Result<Option<ClaimedDecision>> {
        let Some(proof) = &page.proof else {
            return Ok(None);
        };
        match ClaimedDecision::decode(
            &proof.decision,
            &proof.certificate,
            &proof.newer,
            &proof.path,
        ) {
            Ok(claimed) => Ok(Some(claimed)),
            Err(refusal) => Err(ClientError::invalid_reply(&self.node.name, refusal)),
        }
    }

    /// Enters the epochs up to `epoch`, but no later one, which would retire the keys of the pages
    /// that are under way.
    async fn follow_to(&self, epoch: Epoch, mut epochs: LightClient) -> Result<LightClient> {
        while epochs.epoch() < epoch {
            let known = epochs.epoch();
            let mut changes = self.queries.epoch_changes(&self.node, known).await?;
            changes.truncate(usize::try_from(epoch.get() - known.get()).unwrap_or(usize::MAX));

            // The validators of each epoch must have certified its change, so a node cannot bring
            // in validators of its own. An empty list is refused, which ends this loop.
            let check = self.check(move || {
                follow_epochs(&mut epochs, &changes, &Fast)?;
                Ok(epochs)
            });
            epochs = check.await?;
            self.queries.remember(&epochs);
        }
        Ok(epochs)
    }

    /// Runs a check of the node's reply on a blocking thread.
    async fn check<T: Send + 'static>(
        &self,
        check: impl FnOnce() -> Result<T, Refusal> + Send + 'static,
    ) -> Result<T> {
        let result = spawn_blocking(check).await;
        let result = result.map_err(|_| unreachable(&self.node, "this process is stopping"))?;
        result.map_err(|refusal| ClientError::invalid_reply(&self.node.name, refusal))
    }
}

fn unverified_part(part: pb::HeightPart) -> HeightPart {
    let pb::HeightPart {
        decision,
        header,
        qc,
        leaves,
        items,
        commit,
    } = part;
    HeightPart {
        decision,
        header,
        qc,
        leaves,
        items,
        commit,
    }
}

/// Converts verified heights for the reader. With items, each height also gets the validators of
/// its epoch.
fn with_validators(
    heights: Vec<VerifiedHeight>,
    light_client: &LightClient,
    with_items: bool,
) -> Result<Vec<ProvenHeight>, Refusal> {
    let mut proven = Vec::with_capacity(heights.len());
    // The heights of an epoch share one copy of its validators.
    let mut shared: Option<(Epoch, Arc<ValidatorSet>)> = None;
    for VerifiedHeight {
        decision,
        header,
        qc,
        leaves,
        items,
        commit,
    } in heights
    {
        if with_items
            && shared
                .as_ref()
                .is_none_or(|(epoch, _)| *epoch != decision.epoch)
        {
            shared = Some((
                decision.epoch,
                Arc::new(light_client.committee_of(decision.epoch)?.set.clone()),
            ));
        }

        // Without items, `shared` stays empty, and the height has no contents.
        let contents = shared.as_ref().map(|(_, set)| Contents {
            items,
            qc,
            validators: Arc::clone(set),
            is_continued: light_client.genesis().genesis().continues.is_some(),
        });
        proven.push(ProvenHeight {
            decision,
            header,
            leaves,
            contents,
            commit,
        });
    }
    Ok(proven)
}
