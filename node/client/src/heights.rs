//! The forwarder's source: a verified stream of whole heights, which moves to the next node if its node fails, lies
//! or falls behind.
//!
//! An idle chain and a silent node look alike, so the source asks the nodes in turn for their newest height while no
//! fresh height arrives. A faulty node can thus delay a sink by some seconds, but can neither stop it nor cause a gap.

mod pace;
mod queries;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use cybermesh_api::pb::node_client::NodeClient;
use cybermesh_api::{HEIGHTS_REPLY_BYTES_MAX, pb};
use cybermesh_keys::Fast;
use cybermesh_proto::consensus::{Decision, ValidatorSet};
use cybermesh_proto::{ChainId, Code, Epoch, Height, Refusal};
use cybermesh_service::time::now_ms;
use cybermesh_verify::LightClient;
use cybermesh_verify::heights::{HeightPart, HeightsVerifier, VerifiedHeight};
use cybermesh_verify::replies::{ClaimedDecision, follow_epochs};
use tokio::task::spawn_blocking;
use tonic::Streaming;

use super::pruning::{Claim, Offers};
use super::{Channels, ClientError, Endpoint, NodeChannel};
use crate::{Contents, ProvenHeight, Source, SourceError};
use pace::{Pace, Watcher};
use queries::{Queries, unreachable, within};

/// The source checks the pace of its node every 2 s, so it leaves a silent node after about 6 s.
const PERIOD_MIN: Duration = Duration::from_secs(2);
/// The period doubles after each slow node, up to 32 s, so that a large block also passes a slow link.
const PERIOD_MAX: Duration = Duration::from_secs(32);

/// The verified epochs. They outlive a stream, so the next node cannot use keys that are known to be retired.
type Epochs = Arc<Mutex<LightClient>>;

/// A stream of verified heights from one of several nodes. The source connects when it is first used.
pub struct HeightSource {
    queries: Queries,
    /// The index of the node that the source asks first.
    current: usize,
    with_items: bool,
    period: Duration,
    epochs: Option<Epochs>,
    watcher: Option<Watcher>,
    subscription: Option<Subscription>,
    offers: Offers,
}

/// An open `Heights` call.
struct Subscription {
    node: Endpoint,
    /// The stream has its own connection, because unread pages would block the replies to other calls.
    _connection: NodeClient<NodeChannel>,
    pages: Streaming<pb::HeightsReply>,
    epochs: Epochs,
    /// The verifier is absent while it works on a page, so a cancelled read cannot lose a page unnoticed.
    verifier: Option<HeightsVerifier>,
    pace: Pace,
}

impl HeightSource {
    /// Creates a source that starts at the first of `nodes`. With `items`, each height has its [`Contents`].
    #[must_use]
    pub fn new(
        sink_name: &str,
        channels: Channels,
        nodes: Vec<Endpoint>,
        chain: ChainId,
        items: bool,
    ) -> Self {
        Self {
            queries: Queries::new(sink_name, channels, nodes, chain),
            current: 0,
            with_items: items,
            period: PERIOD_MIN,
            epochs: None,
            watcher: None,
            subscription: None,
            offers: Offers::default(),
        }
    }

    /// Returns all nodes, beginning with the current node.
    fn round(&self) -> Vec<Endpoint> {
        let mut nodes = self.queries.nodes.clone();
        nodes.rotate_left(self.current);
        nodes
    }

    fn leave_node(&mut self, error: &ClientError) {
        self.queries.log_if_invalid(error);
        self.subscription = None;
        self.current = (self.current + 1) % self.queries.nodes.len();
    }

    async fn subscribe(&mut self, node: &Endpoint, from: Height) -> Result<Subscription, ClientError> {
        let epochs = match self.epochs.clone() {
            Some(epochs) => epochs,
            None => Arc::new(Mutex::new(LightClient::new(self.queries.genesis(node).await?))),
        };
        self.epochs = Some(Arc::clone(&epochs));
        let channel = within(node, self.queries.channels.open(node)).await?;
        let mut connection = NodeClient::new(channel).max_decoding_message_size(HEIGHTS_REPLY_BYTES_MAX);
        let request = pb::HeightsRequest { from_height: from.get(), items: self.with_items, since_ms: 0 };
        let call = async {
            connection.heights(request).await.map_err(|status| ClientError::from_status(&node.name, &status))
        };
        let pages = within(node, call).await?.into_inner();
        let verifier = Some(HeightsVerifier::new(from, self.with_items));
        let pace = Pace::new(self.period);
        Ok(Subscription { node: node.clone(), _connection: connection, pages, epochs, verifier, pace })
    }

    /// Reads from the open stream if it stands at `from`, and otherwise from a new stream.
    async fn read_from(&mut self, node: &Endpoint, from: Height) -> Result<Vec<ProvenHeight>, ClientError> {
        let subscription = match self.subscription.take() {
            Some(subscription) if subscription.is_at(from) => subscription,
            _ => self.subscribe(node, from).await?,
        };
        let subscription = self.subscription.insert(subscription);
        let watcher = self.watcher.get_or_insert_with(|| Watcher::start(self.queries.unconnected()));
        loop {
            let page = tokio::select! {
                // A waiting page shows that the sink is slow, and not the node.
                biased;
                page = subscription.pages.message() => page,
                () = subscription.pace.tick() => {
                    if !subscription.pace.is_live(now_ms()) {
                        watcher.ask_next_node();
                    }
                    if subscription.pace.is_too_slow(from, watcher.newest()) {
                        self.period = PERIOD_MAX.min(self.period * 2);
                        tracing::warn!(event = "node_too_slow", sink = %self.queries.sink, node = %node.name);
                        return Err(unreachable(node, "it does not send heights that are already certified"));
                    }
                    continue;
                }
            };
            let page = page.map_err(|status| ClientError::from_status(&node.name, &status))?;
            let page = page.ok_or_else(|| unreachable(node, "it has ended the stream"))?;
            let heights = subscription.verify(page, &mut self.queries, self.with_items).await?;
            if let Some(last) = heights.last() {
                subscription.pace.advance(last.decision.time_us);
                self.period = PERIOD_MIN;
                self.offers.clear();
                return Ok(heights);
            }
        }
    }

    /// Asks the nodes that have refused `from` as pruned for their oldest height, and weighs their claims.
    async fn agreed_gap(
        &mut self,
        from: Height,
        failures: &[(Endpoint, ClientError)],
    ) -> Option<SourceError> {
        let mut claims = Vec::new();
        for (node, error) in failures {
            if matches!(error, ClientError::Refused { refusal, .. } if refusal.code == Code::ApiPruned)
                && let Ok(status) = self.queries.status(node).await
                && status.oldest > from
                && status.newest.as_ref().is_some_and(|newest| status.oldest <= newest.height.next())
            {
                claims.push(Claim { node: node.clone(), oldest: status.oldest, faults: status.faults });
            }
        }
        self.offers.weigh(&self.queries.sink, from, claims, &self.queries.nodes)
    }
}

impl Source for HeightSource {
    async fn read(&mut self, from: Height) -> Result<Vec<ProvenHeight>, SourceError> {
        // Height 0 has no block, and a node would take it for the newest height.
        let from = from.max(Height::new(1));
        // Every stream ends some time, so the end of an old stream does not count as this round's attempt.
        let open = self.subscription.as_ref().filter(|open| open.is_at(from)).map(|open| open.node.clone());
        if let Some(node) = open {
            match self.read_from(&node, from).await {
                Ok(heights) => return Ok(heights),
                Err(error) => self.leave_node(&error),
            }
        }
        let mut failures = Vec::new();
        for node in self.round() {
            match self.read_from(&node, from).await {
                Ok(heights) => return Ok(heights),
                Err(error) => {
                    self.leave_node(&error);
                    failures.push((node, error));
                }
            }
        }
        let gap = self.agreed_gap(from, &failures).await;
        Err(gap.unwrap_or_else(|| unavailable(&format!("height {from}"), &failures)))
    }

    async fn newest(&mut self) -> Result<Decision, SourceError> {
        self.queries.newest().await.map_err(|failures| unavailable("its newest decision", &failures))
    }
}

fn unavailable(wanted: &str, failures: &[(Endpoint, ClientError)]) -> SourceError {
    let is_denied = failures.iter().any(|(_, error)| error.is_denial());
    // The advice comes first, because the log cuts long texts.
    let advice = if is_denied {
        " (whole heights need a valid credential with the role auditor for tenant `*`, without limits)"
    } else if failures.iter().any(|(_, error)| matches!(error, ClientError::TooNew { .. })) {
        " (protocol.too_new: upgrade this program)"
    } else {
        ""
    };
    let causes: Vec<_> = failures.iter().map(|(_, error)| error.to_string()).collect();
    SourceError::Unavailable(format!("no node has sent {wanted}{advice}: {}", causes.join("; ")))
}

impl Subscription {
    fn is_at(&self, from: Height) -> bool {
        self.verifier.as_ref().is_some_and(|verifier| verifier.next_height() == from)
    }

    /// Returns the heights that a page completes.
    async fn verify(
        &mut self,
        page: pb::HeightsReply,
        queries: &mut Queries,
        with_items: bool,
    ) -> Result<Vec<ProvenHeight>, ClientError> {
        let (node, epochs) = (&self.node, &self.epochs);
        let mut verifier = self.verifier.take().ok_or_else(|| unreachable(node, "a read was cancelled"))?;
        let decode = |proof: pb::Proven| {
            ClaimedDecision::decode(&proof.decision, &proof.certificate, &proof.newer, &proof.path)
        };
        let proof = page.proof.map(decode).transpose();
        let proof = proof.map_err(|refusal| ClientError::invalid_reply(&node.name, refusal))?;
        let epoch = proof.as_ref().map_or(Epoch::ZERO, ClaimedDecision::epoch);
        within(node, follow_to(epoch, node, epochs, queries)).await?;
        let parts = page.parts.into_iter().map(|pb::HeightPart { decision, header, qc, leaves, items }| {
            HeightPart { decision, header, qc, leaves, items }
        });
        let check = move |light_client: &mut LightClient| -> Result<_, Refusal> {
            let heights = verifier.accept(parts.collect(), proof, light_client, &Fast)?;
            Ok((verifier, with_validators(heights, light_client, with_items)?))
        };
        let (verifier, heights) = run_check(node, epochs, check).await?;
        self.verifier = Some(verifier);
        Ok(heights)
    }
}

/// Enters the epochs up to `epoch`, but no later one, which would retire the keys of the pages that are under way.
async fn follow_to(
    epoch: Epoch,
    node: &Endpoint,
    epochs: &Epochs,
    queries: &mut Queries,
) -> Result<(), ClientError> {
    loop {
        let known = lock(epochs).epoch();
        if known >= epoch {
            return Ok(());
        }
        let mut changes = queries.epoch_changes(node, known).await?;
        changes.truncate(usize::try_from(epoch.get() - known.get()).unwrap_or(usize::MAX));
        run_check(node, epochs, move |light_client| follow_epochs(light_client, &changes, &Fast)).await?;
    }
}

/// Runs a check of the node's reply on a blocking thread.
async fn run_check<T: Send + 'static>(
    node: &Endpoint,
    epochs: &Epochs,
    check: impl FnOnce(&mut LightClient) -> Result<T, Refusal> + Send + 'static,
) -> Result<T, ClientError> {
    let epochs = Arc::clone(epochs);
    let result = spawn_blocking(move || check(&mut lock(&epochs))).await;
    let result = result.map_err(|_| unreachable(node, "this program is stopping"))?;
    result.map_err(|refusal| ClientError::invalid_reply(&node.name, refusal))
}

fn lock(epochs: &Epochs) -> MutexGuard<'_, LightClient> {
    epochs.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Adds the validators.
fn with_validators(
    heights: Vec<VerifiedHeight>,
    light_client: &LightClient,
    with_items: bool,
) -> Result<Vec<ProvenHeight>, Refusal> {
    let mut proven = Vec::with_capacity(heights.len());
    // The heights of an epoch share one copy of its validators.
    let mut shared: Option<(Epoch, Arc<ValidatorSet>)> = None;
    for VerifiedHeight { decision, header, qc, leaves, items } in heights {
        if with_items && shared.as_ref().is_none_or(|(epoch, _)| *epoch != decision.epoch) {
            shared = Some((decision.epoch, Arc::new(light_client.committee_of(decision.epoch)?.set.clone())));
        }
        let contents = shared.as_ref().map(|(_, set)| Contents {
            items,
            qc,
            validators: Arc::clone(set),
            is_continued: light_client.genesis().genesis().continues.is_some(),
        });
        proven.push(ProvenHeight { decision, header, leaves, contents });
    }
    Ok(proven)
}
