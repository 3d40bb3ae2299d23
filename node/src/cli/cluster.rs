//! `cybermesh status`, `peers`, `validators` and `block`: queries about the cluster and its decided blocks.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::{Args, Subcommand};
use cybermesh_api::pb;
use cybermesh_client::{Client, ClientError, Cluster, Endpoint};
use cybermesh_executor::rows::{Space, ValidatorQuarantine, decode, keys};
use cybermesh_proto::consensus::{Decision, ItemKind};
use cybermesh_proto::event::SignedEvent;
use cybermesh_proto::protocol::Supported;
use cybermesh_proto::receipt::TxLeaf;
use cybermesh_proto::{Code, Height, ValidatorIndex};
use cybermesh_service::process::block_on;
use cybermesh_service::time::{format_duration, now_ms, utc_from_ms};
use cybermesh_service::{Exit, Failure};
use futures::StreamExt as _;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use tokio::time::{Instant, timeout_at};

use super::nodes::{NodeArgs, as_of};
use super::output::{Answer, plural};

#[derive(Args)]
pub(super) struct Block {
    /// Height of the block; 0 means the newest certified block.
    #[arg(default_value_t = 0)]
    height: u64,
    /// Number of items to list, at most 100.
    #[arg(long, default_value_t = 20)]
    limit: u32,
    /// Position of the first item to list.
    #[arg(long, default_value_t = 0)]
    from: u32,
    #[command(flatten)]
    nodes: NodeArgs,
}

/// `status` waits 20 s for the first node's answer.
const FIRST_ANSWER_MAX: Duration = Duration::from_secs(20);
/// The other nodes then have 3 s. A frozen node accepts connections, and would hold back the whole report.
const LATER_ANSWERS_MAX: Duration = Duration::from_secs(3);

/// A node's own status, its newest proven decision, and each validator's name with a flag for an open link.
type NodeStatus = (pb::StatusReply, Option<Decision>, Vec<(String, bool)>);

/// The result of a status query to one node.
struct NodeReport {
    node: String,
    answer: Result<NodeStatus, ClientError>,
}

async fn query_all(cluster: &Cluster) -> Vec<NodeReport> {
    let ask = async |node| {
        let mut client = Client::connect(&cluster.channels, node, cluster.chain).await?;
        let (status, newest) = client.status().await?;
        if let Some(newest) = &newest {
            client.follow_past(newest).await?;
        }
        let members = client.light_client().committee().set.iter();
        let linked = |key: &[u8]| status.linked.iter().any(|linked| linked == key);
        let links = members
            .map(|validator| (validator.name.as_str().to_owned(), linked(&validator.libp2p.0)))
            .collect();
        Ok((status, newest, links))
    };
    let mut reports: Vec<_> = cluster.nodes.iter().map(without_answer).collect();
    let mut asked: FuturesUnordered<_> =
        cluster.nodes.iter().enumerate().map(async |(index, node)| (index, ask(node).await)).collect();
    let mut deadline = Instant::now() + FIRST_ANSWER_MAX;
    while let Ok(Some((index, answer))) = timeout_at(deadline, asked.next()).await {
        if answer.is_ok() {
            deadline = deadline.min(Instant::now() + LATER_ANSWERS_MAX);
        }
        if let Some(report) = reports.get_mut(index) {
            report.answer = answer;
        }
    }
    reports
}

fn without_answer(node: &Endpoint) -> NodeReport {
    let silence =
        ClientError::Unreachable { node: node.name.clone(), cause: "no answer came in time".into() };
    NodeReport { node: node.name.clone(), answer: Err(silence) }
}

/// Runs `cybermesh status`.
pub(super) fn status(nodes: &NodeArgs) -> Result<Answer, Failure> {
    let cluster = nodes.find()?;
    let reports = block_on(async { Ok(query_all(&cluster).await) })?;
    let decided = reports.iter().filter_map(|report| report.answer.as_ref().ok()?.1.as_ref());
    let newest = decided.clone().max_by_key(|decision| decision.height);
    let mut by_height: BTreeMap<Height, Vec<&Decision>> = BTreeMap::new();
    decided.clone().for_each(|decision| by_height.entry(decision.height).or_default().push(decision));
    let conflict = by_height.values().any(|same| same.iter().any(|decision| Some(decision) != same.first()));
    let ready = reports.iter().filter(|report| is_ready(report)).count();
    let unlisted = if nodes.is_single() { Vec::new() } else { unlisted(&reports) };
    let all = reports.len() + unlisted.len();
    let is_too_old = reports.iter().any(|report| matches!(report.answer, Err(ClientError::TooNew { .. })));
    let headline = match newest {
        _ if conflict => {
            "SAFETY VIOLATION: two decisions are certified at one height; more validators are faulty than the cluster tolerates".into()
        }
        _ if is_too_old && ready == 0 => "this program is too old for the chain; install a newer release".into(),
        Some(newest) => {
            format!("{ready} of {all} nodes ready; certified up to height {}", newest.height)
        }
        None => format!("{ready} of {all} nodes ready; nothing is certified yet"),
    };
    let mut answer = Answer::new(headline).field("chain", cluster.chain.0.to_string());
    if let Some(newest) = newest {
        let version = newest.next_protocol_version;
        answer = answer.field("proven", as_of(newest)).field_as("protocol", version.to_string(), version);
    }
    let columns = [
        "node",
        "state",
        "certified",
        "applied",
        "epoch",
        "view",
        "waiting",
        "links",
        "build",
        "supports",
        "note",
    ];
    let answer = answer.table("nodes", &columns, reports.iter().map(line).chain(unlisted).collect());
    if !conflict && reports.iter().any(|report| report.answer.as_ref().is_err_and(ClientError::is_denial)) {
        return Ok(answer.with_exit(Exit::Access));
    }
    if conflict || ready < all { Ok(answer.with_exit(Exit::Unhealthy)) } else { Ok(answer) }
}

/// Returns a line for each validator of the newest proven epoch that `endpoints.json` does not name.
fn unlisted(reports: &[NodeReport]) -> Vec<Vec<String>> {
    let answers = reports.iter().filter_map(|report| report.answer.as_ref().ok());
    let newest = answers.max_by_key(|(_, decision, _)| decision.as_ref().map(|decision| decision.height));
    let Some((_, _, validators)) = newest else { return Vec::new() };
    let missing = validators.iter().filter(|(name, _)| reports.iter().all(|report| report.node != *name));
    let note = "this validator is missing in endpoints.json: add its `name` and its `grpc` address";
    missing.map(|(name, _)| line_without_answer(name.clone(), "not queried", note.into())).collect()
}

fn line_without_answer(node: String, state: &str, note: String) -> Vec<String> {
    let nothing = std::iter::repeat_n("–".to_owned(), 8);
    [node, state.into()].into_iter().chain(nothing).chain([note]).collect()
}

fn is_ready(report: &NodeReport) -> bool {
    report.answer.as_ref().is_ok_and(|(status, ..)| status.state() == pb::NodeState::Ready)
}

fn line(report: &NodeReport) -> Vec<String> {
    let node = report.node.clone();
    match &report.answer {
        Ok((status, _, links)) => {
            let state = match status.state() {
                pb::NodeState::Ready => "ready",
                pb::NodeState::Waiting => "waiting",
                pb::NodeState::Halted => "HALTED",
                pb::NodeState::Unspecified => "unknown",
            };
            let numbers = [status.certified, status.applied, status.epoch, status.view, status.waiting];
            let links = format!(
                "{} of {}",
                links.iter().filter(|link| link.1).count(),
                links.len().saturating_sub(1)
            );
            let numbers = numbers.iter().map(ToString::to_string);
            let supported = Supported { min: status.protocol_min, max: status.protocol_max };
            let note = match status.abstains {
                height @ 1.. if status.reason.is_empty() => {
                    format!("attests nothing from height {height} on, because it has attested another result")
                }
                _ => status.reason.clone(),
            };
            let texts = [links, status.build.clone(), supported.to_string(), note];
            [node, state.into()].into_iter().chain(numbers).chain(texts).collect()
        }
        Err(error) => {
            let state = match error {
                ClientError::Unreachable { .. } => "unreachable",
                ClientError::TooNew { .. } => "too new",
                _ => "REFUSED",
            };
            line_without_answer(node, state, error.to_string())
        }
    }
}

#[derive(Subcommand)]
pub(super) enum PeersCommand {
    /// List the peer links of each node.
    List(NodeArgs),
}

/// Runs `cybermesh peers list`.
pub(super) fn peers(nodes: &NodeArgs) -> Result<Answer, Failure> {
    let cluster = nodes.find()?;
    let ask =
        async |node: &Endpoint| Client::connect(&cluster.channels, node, cluster.chain).await?.peers().await;
    let replies = block_on(async { Ok(join_all(cluster.nodes.iter().map(ask)).await) })?;
    let mut rows = Vec::new();
    for (node, reply) in cluster.nodes.iter().zip(&replies) {
        match reply {
            Ok(peers) => rows.extend(peers.iter().map(|peer| link(&node.name, peer))),
            Err(error) => rows.push(vec![node.name.clone(), "–".into(), error.to_string()]),
        }
    }
    let columns = ["node", "peer", "role", "link", "round trip", "age", "build", "note"];
    let answer = Answer::new("peer links, as reported by each node").table("links", &columns, rows);
    let is_denied = replies.iter().any(|reply| reply.as_ref().is_err_and(ClientError::is_denial));
    Ok(if is_denied { answer.with_exit(Exit::Access) } else { answer })
}

fn link(node: &str, peer: &pb::Peer) -> Vec<String> {
    let [key_exchange, round_trip, since] = match &peer.link {
        Some(link) => {
            let us = link.round_trip_us;
            let age = now_ms().saturating_sub(link.since_ms);
            let round_trip =
                if us == 0 { "–".into() } else { format!("{}.{:02} ms", us / 1000, us % 1000 / 10) };
            [link.key_exchange.clone(), round_trip, format_duration(age)]
        }
        None => ["none".into(), "–".into(), "–".into()],
    };
    let name = peer.name.clone();
    let state = peer.role.clone();
    let build = peer.link.as_ref().map_or_else(|| "–".into(), |link| link.build.clone());
    vec![node.to_owned(), name, state, key_exchange, round_trip, since, build, peer.last_error.clone()]
}

#[derive(Subcommand)]
pub(super) enum ValidatorsCommand {
    /// List the current validators.
    List(NodeArgs),
}

/// Runs `cybermesh validators list`.
pub(super) fn validators(nodes: &NodeArgs) -> Result<Answer, Failure> {
    let cluster = nodes.find()?;
    block_on(async {
        let mut client = cluster.client().await?;
        let (decision, rows) = client.all_rows(keys::below(Space::Quarantines, None), 0).await?;
        client.follow_past(&decision).await?;
        let committee = client.light_client().committee();
        let quarantines = rows.iter().filter_map(|row| {
            decode::<ValidatorQuarantine>(row.key.as_slice(), row.value.as_ref()?.as_slice()).ok()
        });
        let quarantines: Vec<_> = quarantines.filter(|row| row.end > decision.height).collect();
        let set = &committee.set;
        let rows = set.iter().enumerate().map(|(index, validator)| {
            let quarantine = quarantines.iter().find(|row| row.ed25519 == validator.ed25519);
            let state = quarantine
                .map_or("in rotation".into(), |row| format!("quarantined until height {}", row.end));
            let key = validator.ed25519.to_string();
            vec![index.to_string(), validator.name.as_str().to_owned(), state, key]
        });
        let headline =
            format!("{} validators in epoch {}; the quorum is {}", set.n(), committee.epoch, set.q());
        Ok(Answer::new(headline)
            .field("proven", as_of(&decision))
            .field("not proven", format!("{} claims that no other validator is quarantined", client.name()))
            .field("scheme", format!("{:?}", committee.scheme).to_lowercase())
            .table("validators", &["index", "name", "leading", "key (Ed25519)"], rows.collect()))
    })
}

#[derive(Subcommand)]
pub(super) enum BlockCommand {
    /// Show a block and the outcomes of its items.
    Show(Block),
}

/// Runs `cybermesh block show`.
pub(super) fn block(arguments: &Block) -> Result<Answer, Failure> {
    let cluster = arguments.nodes.find()?;
    block_on(cluster.query(async |mut client| {
        let found = client.block(arguments.height, arguments.from, arguments.limit.min(100)).await?;
        let decision = &found.decision;
        let count = decision.tx.size;
        let answer =
            Answer::new(format!("block {} with {}, certified", decision.height, plural(count, "item")))
                .field_as("time", utc_from_ms(decision.time_us.get() / 1000), decision.time_us.get())
                .field_as("epoch", decision.epoch.to_string(), decision.epoch.get())
                .field("block", decision.block.to_string())
                .field("decision", decision.hash().to_string())
                .field("state root", decision.state_root.to_string());
        let committee = client.light_client().committee_of(decision.epoch);
        let name = |index: ValidatorIndex| {
            let known = committee.as_ref().ok().and_then(|committee| committee.set.get(index).ok());
            known.map_or_else(|| index.to_string(), |validator| validator.name.as_str().to_owned())
        };
        let answer = match &found.block {
            Some(block) => {
                let batches: Vec<_> = block.batches.iter().map(|batch| batch.id.to_string()).collect();
                answer
                    .field_as("view", block.header.view.to_string(), block.header.view.get())
                    .field("leader", name(block.header.proposer))
                    .field_as("batches", batches.len().to_string(), batches)
            }
            None => answer.field("content", format!("no longer stored on {}", client.name())),
        };
        let columns = ["position", "kind", "outcome", "about", "packed by", "id"];
        let items = found.items.iter().map(|leaf| item(leaf, name(leaf.author))).collect();
        Ok(answer.table("items", &columns, items))
    }))
}

fn item(leaf: &TxLeaf, packed_by: String) -> Vec<String> {
    let bytes = leaf.item.bytes();
    let about = match leaf.item.kind() {
        ItemKind::Event => SignedEvent::decode(bytes).map(|event| {
            let event = event.event();
            format!("{} {} {}", event.r#type, event.entity_kind, event.entity_value)
        }),
        other => Ok(other.name().to_owned()),
    };
    vec![
        leaf.index.to_string(),
        leaf.item.kind().name().to_owned(),
        Code::from_number(leaf.outcome).map_or("unknown", Code::name).to_owned(),
        about.unwrap_or_default(),
        packed_by,
        leaf.item.identity().map(|id| id.to_string()).unwrap_or_default(),
    ]
}
