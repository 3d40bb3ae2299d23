//! The calls to one node. Each call has a deadline, and verifies the reply by the node's own epoch
//! changes, because a reply that contradicts the directory is evidence.

use std::collections::BTreeMap;
use std::time::Duration;

use cybermesh_api::pb::node_client::NodeClient;
use cybermesh_api::pb::query_client::QueryClient;
use cybermesh_api::{ANSWER_BYTES_MAX, pb};
use cybermesh_client::{ClientError, Cluster, Endpoint, NodeChannel};
use cybermesh_keys::Fast;
use cybermesh_proto::consensus::{Decision, EpochChange};
use cybermesh_proto::genesis::{Genesis, GenesisHead};
use cybermesh_proto::limits::EPOCH_CHANGES_MAX;
use cybermesh_proto::merkle::Tiled as _;
use cybermesh_proto::message::{check_record, record_from_bytes};
use cybermesh_proto::snapshot::TiledLog;
use cybermesh_proto::wire::{List, decode_canonical};
use cybermesh_proto::{Code, Digest, Refusal};
use cybermesh_service::Failure;
use cybermesh_verify::replies::{ClaimedDecision, mismatch};
use cybermesh_verify::{Branch, EpochMemory};

use crate::directory::AuditorDirectory;
use crate::records::RecordBytes;
use crate::tiles::Tiles;

/// A node has 10 s for a short answer.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// A node has 120 s for a run of records, which covers the largest block.
const RECORDS_TIMEOUT: Duration = Duration::from_secs(120);

/// The reason why a call has failed.
#[derive(Debug, thiserror::Error)]
enum Fault {
    #[error(transparent)]
    Call(#[from] tonic::Status),
    #[error(transparent)]
    Reply(#[from] Refusal),
}

/// A connection to a node of the trusted chain.
pub(crate) struct Node {
    pub(crate) name: String,
    channel: NodeChannel,
    head: GenesisHead,
    /// The epoch changes of its first proof.
    changes: Vec<EpochChange>,
}

impl Node {
    /// Connects, and returns the node with its newest decision.
    pub(crate) async fn connect(
        cluster: &Cluster,
        endpoint: &Endpoint,
        directory: &AuditorDirectory,
    ) -> Result<(Self, Branch), Failure> {
        let name = endpoint.name.clone();
        let channel = within(&name, CALL_TIMEOUT, async {
            Ok(cluster.channels().open(endpoint).await)
        })
        .await??;
        let call = async {
            let reply = calls(&channel)
                .genesis(pb::GenesisRequest::default())
                .await?
                .into_inner();
            Ok(decode_canonical::<Genesis>(&reply.genesis)?)
        };
        let genesis = within(&name, CALL_TIMEOUT, call).await?;

        let head = genesis.head();
        if head.chain() != cluster.chain {
            let note = match genesis.continues.filter(|last| last.chain == cluster.chain) {
                Some(last) if directory.contains(&last) => {
                    let dropped = directory.height() - last.height.get();
                    format!(
                        "it claims a recovery from height {}; dropped heights: {dropped}",
                        last.height
                    )
                }
                Some(last) => {
                    format!(
                        "it claims a recovery from a height {} that the log lacks",
                        last.height
                    )
                }
                None => format!("the trusted chain is {}", cluster.chain),
            };
            let what = format!("{name} serves chain {}", head.chain());
            return Err(Failure::failed_check(
                what,
                Refusal::new(Code::LogOtherChain, note),
            ));
        }

        let mut node = Self {
            name,
            channel,
            head,
            changes: Vec::new(),
        };
        let newest = node.branch(0).await?;
        node.changes.extend(newest.epoch_changes.iter().cloned());
        Ok((node, newest))
    }

    /// Returns the proven decision of a height, where 0 means the newest.
    pub(crate) async fn branch(&self, height: u64) -> Result<Branch, Failure> {
        let call = async {
            let request = pb::GetHeightRequest {
                height,
                page_size: Some(0),
                proof: true,
                ..Default::default()
            };
            let reply = QueryClient::new(self.channel.clone())
                .get_height(request)
                .await?
                .into_inner();
            let proven = reply
                .proof
                .and_then(|proof| proof.block?.decision)
                .unwrap_or_default();
            let claimed = ClaimedDecision::decode(
                &proven.decision,
                &proven.certificate,
                &proven.newer,
                &proven.path,
            )?;

            let count = claimed.epoch().get().min(EPOCH_CHANGES_MAX as u64) as usize;
            let changes = self.epoch_changes(count).await?;
            let branch = claimed.into_branch(self.head.clone(), List::truncated(changes));
            branch.check(&EpochMemory::new(self.head.chain()), &Fast)?;
            expect(
                height == 0 || branch.decision.height.get() == height,
                "the decision has another height",
            )?;
            Ok(branch)
        };
        within(&self.name, CALL_TIMEOUT, call).await
    }

    /// Returns the first `count` epoch changes. The node has only claimed that count, so each change
    /// is verified before the next is kept.
    async fn epoch_changes(&self, count: usize) -> Result<Vec<EpochChange>, Fault> {
        let mut changes: Vec<_> = self.changes.iter().take(count).cloned().collect();
        let mut committee = self.head.committee();
        for change in &changes {
            committee = committee.after(&change.decision, change.next.clone());
        }

        while changes.len() < count {
            let request = pb::EpochChangesRequest {
                from_epoch: changes.len() as u64,
            };
            let page = calls(&self.channel)
                .epoch_changes(request)
                .await?
                .into_inner()
                .epoch_changes;
            expect(!page.is_empty(), "an epoch change is missing")?;
            for bytes in page.iter().take(count - changes.len()) {
                let change: EpochChange = decode_canonical(bytes)?;
                committee = change.follow(&committee, &Fast)?;
                changes.push(change);
            }
        }
        Ok(changes)
    }

    /// Returns the decisions from a height up to the proven decision `last`.
    pub(crate) async fn decisions(
        &self,
        from_height: u64,
        last: &Decision,
    ) -> Result<Vec<Decision>, Failure> {
        let count = (last.height.get() + 1 - from_height) as usize;
        let call = async {
            let request = pb::DecisionsRequest {
                from_height,
                since_ms: 0,
            };
            let mut pages = calls(&self.channel).decisions(request).await?.into_inner();
            let mut decisions: Vec<Decision> = Vec::new();
            while decisions.len() < count {
                let ended = || tonic::Status::unavailable("the stream has ended");
                let page = pages.message().await?.ok_or_else(ended)?;
                for bytes in page.decisions.iter().take(count - decisions.len()) {
                    decisions.push(decode_canonical(bytes)?);
                }
            }
            let is_linked =
                decisions.is_sorted_by(|earlier, later| later.previous == earlier.hash());
            let is_proven = is_linked && decisions.last() == Some(last);
            expect(is_proven, "the decisions do not lead to the proven one")?;
            Ok(decisions)
        };
        within(&self.name, CALL_TIMEOUT, call).await
    }

    /// Fills `tiles` with the open tiles of a proven decision's history.
    pub(crate) async fn seed(&self, decision: &Decision, tiles: &mut Tiles) -> Result<(), Failure> {
        let height = decision.height.get();
        let call = async {
            let reply = calls(&self.channel)
                .tiles(pb::TilesRequest { height })
                .await?
                .into_inner();
            let mut hashes = reply
                .hashes
                .iter()
                .filter_map(|hash| Digest::from_slice(hash));
            for span in TiledLog::History.spans(decision) {
                let tile: Vec<_> = hashes.by_ref().take(span.count as usize).collect();
                expect(tile.len() as u64 == span.count, "a tile is incomplete")?;
                tiles.seed(span, tile);
            }
            let is_rooted = tiles
                .frontier(height)
                .is_ok_and(|tree| tree.root() == decision.history_root);
            Ok(expect(is_rooted, "the tiles lead to another root")?)
        };
        within(&self.name, CALL_TIMEOUT, call).await
    }

    /// Adds the records of consecutive proven decisions to `found`, which has one map by index for
    /// each decision.
    pub(crate) async fn records(
        &self,
        decisions: &[Decision],
        found: &mut [BTreeMap<u64, RecordBytes>],
    ) -> Result<(), Failure> {
        let first = decisions[0].height.get();
        let to_height = first + decisions.len() as u64 - 1;
        let call = async {
            let mut request = pb::RecordsRequest {
                from_height: first,
                from_index: 0,
                to_height,
            };
            while request.from_height <= to_height {
                let reply = calls(&self.channel).records(request).await?.into_inner();
                for bytes in reply.records {
                    let record = record_from_bytes(&bytes)?;
                    expect(
                        (first..=to_height).contains(&record.height),
                        "a record has another height",
                    )?;
                    let place = (record.height - first) as usize;
                    check_record(&record, &decisions[place])?;
                    found[place].insert(
                        record.index,
                        RecordBytes::new(bytes).ok_or(mismatch("a record is too large"))?,
                    );
                }
                let next = (reply.next_height, reply.next_index);
                expect(
                    next > (request.from_height, request.from_index),
                    "the pages do not advance",
                )?;
                (request.from_height, request.from_index) = next;
            }
            Ok(())
        };
        within(&self.name, RECORDS_TIMEOUT, call).await
    }
}

fn calls(channel: &NodeChannel) -> NodeClient<NodeChannel> {
    NodeClient::new(channel.clone()).max_decoding_message_size(ANSWER_BYTES_MAX)
}

fn expect(holds: bool, otherwise: &'static str) -> Result<(), Refusal> {
    if holds {
        Ok(())
    } else {
        Err(mismatch(otherwise))
    }
}

async fn within<T>(
    node: &str,
    limit: Duration,
    call: impl Future<Output = Result<T, Fault>>,
) -> Result<T, Failure> {
    let error = match tokio::time::timeout(limit, call).await {
        Ok(Ok(reply)) => return Ok(reply),
        Ok(Err(Fault::Call(status))) => ClientError::from_status(node, &status),
        Ok(Err(Fault::Reply(refusal))) => ClientError::invalid_reply(node, refusal),
        Err(_) => ClientError::unreachable(node, "the call has timed out"),
    };
    Err(error.into())
}
