//! `cybermesh status`, `peers`, `validators` and `block`: queries about the cluster and its decided blocks.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::{Args, Subcommand};
use cybermesh_answers::plural;
use cybermesh_api::pb;
use cybermesh_client::{Client, ClientError, Cluster, Endpoint};
use cybermesh_proto::Height;
use cybermesh_proto::consensus::Decision;
use cybermesh_proto::protocol::Supported;
use cybermesh_service::process::block_on;
use cybermesh_service::time::{format_duration, now_ms};
use cybermesh_service::{Exit, Failure};
use cybermesh_terminal::Answer;
use cybermesh_terminal::answer::shown;
use cybermesh_terminal::table::{Format, Table};
use futures::StreamExt as _;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use serde_json::{Value, json};
use tokio::time::{Instant, timeout_at};

use crate::shared::agent_rows::subject;
use crate::shared::nodes::{NodeArgs, as_of, with_height};

#[derive(Args)]
pub(crate) struct Block {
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
type NodeStatus = (pb::Status, Option<Decision>, Vec<(String, bool)>);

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
        let linked = |key: &[u8]| status.linked.contains(&hex::encode(key));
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
pub(crate) fn status(nodes: &NodeArgs) -> Result<Answer, Failure> {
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
    let has_begun = reports.iter().flat_map(|report| &report.answer).any(|(status, ..)| status.certified > 0);
    let headline = match newest {
        _ if conflict => {
            "SAFETY VIOLATION: two decisions are certified at one height; more validators are faulty than the cluster tolerates".into()
        }
        Some(newest) => {
            format!("{ready} of {all} nodes ready; certified up to height {}", newest.height)
        }
        None if has_begun => format!("{ready} of {all} nodes ready; no node proves its certified height"),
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
    let mut table = Table::new("nodes", &columns, &[], Vec::new());
    let lines = reports.iter().map(line).chain(unlisted);
    table.add_page(
        lines.map(|(entry, cells)| (entry, cells.into_iter().map(Value::String).collect())).collect(),
        Format::Table,
    )?;
    let answer = answer.list(table);
    if !conflict && reports.iter().any(|report| report.answer.as_ref().is_err_and(ClientError::is_denial)) {
        return Ok(answer.with_exit(Exit::Access));
    }
    if conflict || ready < all { Ok(answer.with_exit(Exit::Unhealthy)) } else { Ok(answer) }
}

/// Returns a line for each validator of the newest proven epoch that `endpoints.json` does not name.
fn unlisted(reports: &[NodeReport]) -> Vec<(Value, Vec<String>)> {
    let answers = reports.iter().filter_map(|report| report.answer.as_ref().ok());
    let newest = answers.max_by_key(|(_, decision, _)| decision.as_ref().map(|decision| decision.height));
    let Some((_, _, validators)) = newest else { return Vec::new() };
    let missing = validators.iter().filter(|(name, _)| reports.iter().all(|report| report.node != *name));
    let note = "this validator is missing in endpoints.json: add its `name` and its `grpc` address";
    missing.map(|(name, _)| line_without_answer(name.clone(), "not queried", note.into())).collect()
}

fn line_without_answer(node: String, state: &str, note: String) -> (Value, Vec<String>) {
    let entry = json!({ "node": node, "state": state.to_lowercase(), "reason": note });
    let nothing = std::iter::repeat_n("–".to_owned(), 8);
    (entry, [node, state.into()].into_iter().chain(nothing).chain([note]).collect())
}

fn is_ready(report: &NodeReport) -> bool {
    report.answer.as_ref().is_ok_and(|(status, ..)| status.state() == pb::NodeState::Ready)
}

fn line(report: &NodeReport) -> (Value, Vec<String>) {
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
            let entry = json!(pb::Status { node: node.clone(), ..status.clone() });
            (entry, [node, state.into()].into_iter().chain(numbers).chain(texts).collect())
        }
        Err(error) => {
            let state = match error {
                ClientError::Unreachable { .. } => "unreachable",
                ClientError::InvalidReply { .. } => "UNPROVEN",
                _ => "REFUSED",
            };
            line_without_answer(node, state, error.to_string())
        }
    }
}

#[derive(Subcommand)]
pub(crate) enum PeersCommand {
    /// List the peer links of each node.
    List(NodeArgs),
}

/// Runs `cybermesh peers list`.
pub(crate) fn peers(nodes: &NodeArgs) -> Result<Answer, Failure> {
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
pub(crate) enum ValidatorsCommand {
    /// List the current validators.
    List(NodeArgs),
}

pub(crate) fn validators(nodes: &NodeArgs) -> Result<Answer, Failure> {
    let list = block_on(nodes.find()?.ask(pb::ListValidatorsRequest::default()))?;
    let headline = format!(
        "{} validators in epoch {}; the quorum is {}",
        list.validators.len(),
        list.epoch,
        list.quorum
    );
    let columns = ["index", "name", "leading", "key (Ed25519)"];
    let answer = Answer::new(headline).entries("validators", &columns, &list.validators, |member| {
        let state = member
            .quarantined_until
            .map_or("in rotation".into(), |end| format!("quarantined until height {end}"));
        vec![member.index.to_string(), member.name.clone(), state, member.ed25519.clone()]
    });
    Ok(with_height(answer, list.as_of.as_ref()).of(&list))
}

#[derive(Subcommand)]
pub(crate) enum BlockCommand {
    /// Show a block and the outcomes of its items.
    Show(Block),
}

/// Runs `cybermesh block show`.
pub(crate) fn block(Block { height, limit, from, nodes }: &Block) -> Result<Answer, Failure> {
    let found =
        block_on(nodes.find()?.query(async |mut client| client.height(*height, *from, *limit).await))?;
    let decision = found.decision.clone().unwrap_or_default();
    let answer =
        Answer::new(format!("block {} with {}, certified", decision.height, plural(decision.items, "item")))
            .optional("time", decision.time)
            .field("epoch", decision.epoch.to_string())
            .field("block", decision.block)
            .field("decision", decision.hash)
            .field("state root", decision.state_root);
    let answer = match &found.header {
        Some(header) => answer
            .field("view", header.view.to_string())
            .field("leader", header.proposer())
            .field("batches", header.batches.len().to_string()),
        None => answer.field("content", "no longer stored on the node"),
    };

    let answer = answer.entries(
        "items",
        &["position", "kind", "outcome", "about", "packed by", "id"],
        &found.items,
        |item| {
            let outcome = shown(item.outcome.as_ref().map(|outcome| &outcome.code));
            let about =
                shown(item.event.as_ref().map(|event| format!("{} {}", event.r#type, subject(event))));
            vec![
                item.index.to_string(),
                item.kind.clone(),
                outcome,
                about,
                item.author().into(),
                item.id.clone(),
            ]
        },
    );
    Ok(answer.of(&found))
}
