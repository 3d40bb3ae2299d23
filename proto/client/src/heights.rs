//! A verified stream of whole heights, which moves to another node if its node fails, lies or falls
//! behind.
//!
//! An idle chain and a silent node look alike, so a waiting source asks another node for its newest
//! height once a second. If the stream lacks that height, the source opens a second stream, the
//! rival. The first stream stays open until the rival overtakes it. A faulty node can thus delay a
//! sink by about a second, but can neither stop it nor cause a gap. No rule compares the local
//! clock with the time of a block.

mod pace;
mod queries;
mod subscription;

use std::sync::Arc;
use std::time::Duration;

use cybermesh_proto::consensus::Decision;
use cybermesh_proto::{Code, Height};
use cybermesh_service::{Exit, Failure};
use cybermesh_verify::heights::Detail;
use futures::future::OptionFuture;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use super::pruning::{Claim, HeightOffers};
use crate::{ClientError, Cluster, Endpoint, ProvenHeight, ReadHeights, SourceError};
use pace::{PERIOD, PaceAction, SourcePace};
use queries::{NodeFailure, Queries, unreachable};
use subscription::Subscription;

/// A stream has 500 ms for a height that another node has proven, which covers the pause between
/// pages.
const GRACE: Duration = Duration::from_millis(500);

/// A stream of verified heights from one of several nodes. The source connects when it is first
/// used.
pub struct HeightSource {
    queries: Arc<Queries>,
    detail: Detail,
    /// The nodes, beginning with the node of `stream`. The next rival comes from the second node.
    nodes: Vec<Endpoint>,
    /// The height with which the open streams continue.
    next: Height,
    stream: Option<Subscription>,
    rival: Option<Subscription>,
    /// The open questions for the newest height. Their deadlines limit them to about 20.
    probes: JoinSet<Option<Height>>,
    /// The index in the cluster of the node that got the last question, and the time of the next
    /// question.
    probed: usize,
    probe_at: Instant,
    pace: SourcePace,
    offers: HeightOffers,
}

impl Cluster {
    /// Streams verified heights, beginning at the node that has answered best. `sink_name` labels
    /// the log lines.
    #[must_use]
    pub fn follow(&self, sink_name: &str, detail: Detail) -> HeightSource {
        HeightSource::new(sink_name, self, detail)
    }
}

#[allow(
    clippy::disallowed_methods,
    reason = "the questions to other nodes have fixed times"
)]
impl HeightSource {
    fn new(sink_name: &str, cluster: &Cluster, detail: Detail) -> Self {
        // The probes compare nodes by their place in this list.
        let cluster = cluster.with_nodes(cluster.preferred_nodes());
        Self {
            nodes: cluster.nodes().to_vec(),
            queries: Arc::new(Queries::new(sink_name, cluster)),
            detail,
            next: Height::ZERO,
            stream: None,
            rival: None,
            probes: JoinSet::new(),
            probed: 0,
            probe_at: Instant::now() + GRACE,
            pace: SourcePace::new(Instant::now()),
            offers: HeightOffers::default(),
        }
    }

    /// Returns the next heights of the first node or of a rival, or the error of the first node.
    async fn race(&mut self) -> Result<Vec<ProvenHeight>, ClientError> {
        let from = self.next;
        loop {
            let stream = self.stream.get_or_insert_with(|| {
                Subscription::open(&self.queries, self.nodes[0].clone(), from, self.detail)
            });
            // The stream is polled first, so a rival wins only with heights that the stream lacks.
            tokio::select! {
                biased;
                result = stream.read(from) => return result,
                Some(result) = OptionFuture::from(self.rival.as_mut().map(|rival| rival.read(from))) => match result {
                    Ok(heights) => {
                        self.promote_rival();
                        return Ok(heights);
                    }
                    Err(error) => {
                        // A failed rival says nothing about the stream, which goes on.
                        self.queries.log_if_invalid(&error);
                        self.rival = None;
                    }
                },
                Some(answer) = self.probes.join_next() => {
                    if let Ok(Some(due)) = answer {
                        self.check_pace(due)?;
                    }
                }
                () = sleep_until(self.probe_at) => self.probe(),
            }
        }
    }

    /// Asks the next of the other nodes for its newest height, also while earlier questions are
    /// open.
    fn probe(&mut self) {
        let nodes = self.queries.cluster.nodes();
        self.probed = (self.probed + 1) % nodes.len();
        if nodes[self.probed].grpc == self.nodes[0].grpc {
            self.probed = (self.probed + 1) % nodes.len();
        }
        self.probe_at = Instant::now() + PERIOD;

        let node = nodes[self.probed].clone();
        let queries = Arc::clone(&self.queries);
        self.probes.spawn(async move {
            // The height is proven, so a liar cannot make an honest stream look slow. It becomes
            // due only after the grace period.
            let newest = queries.status(&node).await.ok()?.newest?;
            sleep(GRACE).await;
            Some(newest.height)
        });
    }

    /// Opens or closes a rival, given that the height `due` should have arrived. Fails if the
    /// stream has stalled for too long.
    fn check_pace(&mut self, due: Height) -> Result<(), ClientError> {
        match self.pace.check(self.next, due, Instant::now()) {
            PaceAction::Wait => {}
            PaceAction::CloseRival => self.rival = None,
            PaceAction::OpenRival => {
                // A lone node is its own rival, because only its connection may be broken.
                let node = self.nodes.remove(1 % self.nodes.len());
                self.nodes.push(node.clone());
                self.rival = Some(Subscription::open(
                    &self.queries,
                    node,
                    self.next,
                    self.detail,
                ));
            }
            PaceAction::GiveUp => {
                let cause = "it does not send heights that are already certified";
                return Err(unreachable(&self.nodes[0], cause));
            }
        }
        Ok(())
    }

    /// Continues with the rival, whose node is the last. The slow node takes that place.
    fn promote_rival(&mut self) {
        let slow = &self.nodes[0].name;
        let why = Failure::new(
            Exit::Unhealthy,
            format!("{slow} is slow to send heights to {}", self.queries.sink),
        );
        self.queries.cluster.skip(slow, why);
        let last = self.nodes.len() - 1;
        self.nodes.swap(0, last);
        self.stream = self.rival.take();
    }

    fn close_streams(&mut self) {
        self.stream = None;
        self.rival = None;
        self.pace = SourcePace::new(Instant::now());
    }

    /// Asks the nodes that have refused `from` as pruned for their oldest height, and weighs their
    /// claims.
    async fn agreed_gap(&mut self, from: Height, failures: &[NodeFailure]) -> Option<SourceError> {
        let mut claims = Vec::new();
        for (node, error) in failures {
            if error.refusal_code() != Some(Code::ApiPruned) {
                continue;
            }
            let Ok(status) = self.queries.status(node).await else {
                continue;
            };

            // A node whose status says that it keeps `from` contradicts its own refusal.
            let has_pruned = status.oldest > from;
            // A liar must not send the sink to a height that the chain has not reached.
            let is_plausible = status
                .newest
                .as_ref()
                .is_some_and(|newest| status.oldest <= newest.height.next());
            if has_pruned && is_plausible {
                claims.push(Claim {
                    node: node.clone(),
                    oldest: status.oldest,
                    faults: status.faults,
                });
            }
        }
        self.offers.weigh(
            &self.queries.sink,
            from,
            claims,
            self.queries.cluster.nodes(),
        )
    }
}

impl ReadHeights for HeightSource {
    async fn read(&mut self, from: Height) -> Result<Vec<ProvenHeight>, SourceError> {
        // Height 0 has no block, and a node would take it for the newest height.
        let from = from.max(Height::new(1));
        if from != self.next {
            self.close_streams();
            self.next = from;
        }

        let mut failures: Vec<NodeFailure> = Vec::new();
        while let Some(untried) = self
            .nodes
            .iter()
            .position(|node| !has_failed(node, &failures))
        {
            self.nodes.rotate_left(untried);
            // Every stream ends some time, so the end of an old stream does not count as this
            // round's attempt.
            let is_attempt = self.stream.is_none();
            match self.race().await {
                Ok(heights) => {
                    if let Some(last) = heights.last() {
                        self.next = last.decision.height.next();
                        self.pace.advance(last.decision.time_us);
                    }
                    for (node, error) in failures {
                        self.queries.cluster.skip(&node.name, error.into());
                    }
                    self.offers.clear();
                    return Ok(heights);
                }
                Err(error) => {
                    self.queries.log_if_invalid(&error);
                    if is_attempt {
                        failures.push((self.nodes[0].clone(), error));
                    }
                    self.close_streams();
                    self.nodes.rotate_left(1);
                }
            }
        }

        // Every node has failed. That is a gap only if enough of them claim to have pruned the
        // height.
        let gap = self.agreed_gap(from, &failures).await;
        Err(gap.unwrap_or_else(|| unavailable(&format!("height {from}"), &failures)))
    }

    async fn newest(&mut self) -> Result<Decision, SourceError> {
        let newest = self.queries.cluster.newest_decision().await;
        newest.map_err(|failure| {
            let advice = advice(failure.exit == Exit::Access);
            SourceError::Unavailable(format!(
                "no node has sent its newest decision{advice}: {failure}"
            ))
        })
    }
}

fn has_failed(node: &Endpoint, failures: &[NodeFailure]) -> bool {
    failures.iter().any(|(failed, _)| failed.grpc == node.grpc)
}

/// The advice comes first in a message, because the log cuts long texts.
const fn advice(is_denied: bool) -> &'static str {
    if is_denied {
        " (heights need the role auditor for tenant `*`, without limits; a bridge needs the role bridge)"
    } else {
        ""
    }
}

fn unavailable(wanted: &str, failures: &[NodeFailure]) -> SourceError {
    let advice = advice(failures.iter().any(|(_, error)| error.is_denial()));
    let causes: Vec<_> = failures
        .iter()
        .map(|(_, error)| error.to_string())
        .collect();
    SourceError::Unavailable(format!(
        "no node has sent {wanted}{advice}: {}",
        causes.join("; ")
    ))
}
