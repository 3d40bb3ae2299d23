//! `cybermesh status`: says whether the cluster can block attackers, and shows its nodes, their
//! links, or the validators.

mod capacity;
mod hello;
mod verdict;

use std::path::PathBuf;

use cybermesh_api::pb;
use cybermesh_client::{ClientError, Cluster, Endpoint, NodeStatus};
use cybermesh_proto::consensus::Decision;
use cybermesh_proto::protocol::Supported;
use cybermesh_service::process::block_on;
use cybermesh_service::time::{format_duration, now_ms};
use cybermesh_service::{Exit, Failure, certificates};
use serde_json::{Value, json};

use self::verdict::{StatusFacts, Trouble};
use crate::shared::nodes::{NodeArgs, as_of, with_height};
use crate::terminal::{Answer, Format};

const COLUMNS: [&str; 11] = [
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
const UNLISTED: &str = "this validator is missing in endpoints.json";
const CONFLICT: &str = "SAFETY VIOLATION: two decisions are certified at one height; \
                        more validators are faulty than the cluster tolerates";
const UNCHECKED: &str =
    "disks, sources, agents and budgets; these checks need the permission `node` for all tenants";

#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// List the current validators.
    #[arg(long)]
    validators: bool,
    /// List each node's peer connections.
    #[arg(long, conflicts_with = "validators")]
    peers: bool,
    /// Print the addresses and credentials of the compose.yaml cluster.
    ///
    /// Run it as `docker compose run --rm cli status --hello`. DIRECTORY is where the `cli` volume
    /// is mounted, and defaults to `.`.
    #[arg(long, value_name = "DIRECTORY", num_args = 0..=1, default_missing_value = ".")]
    #[arg(conflicts_with_all = ["validators", "peers"])]
    hello: Option<PathBuf>,
    #[command(flatten)]
    nodes: NodeArgs,
}

/// One node in the table.
#[derive(serde::Serialize)]
#[serde(transparent)]
struct Line {
    json: Value,
    #[serde(skip)]
    cells: Vec<String>,
}

pub(crate) fn run(arguments: Arguments, _format: Format) -> Result<Answer, Failure> {
    match &arguments.hello {
        Some(directory) => hello::introduce(directory),
        None if arguments.validators => validators(&arguments.nodes),
        None if arguments.peers => peers(&arguments.nodes),
        None => status(&arguments.nodes),
    }
}

/// The replies of all listed nodes, compared with the proven set of validators.
struct Overview<'a> {
    cluster: &'a Cluster,
    /// One reply for each node of the cluster, in the same order.
    replies: &'a [Result<NodeStatus, ClientError>],
    /// The node that proves the highest decision. Its validators count as the current ones.
    furthest: Option<&'a NodeStatus>,
    /// The current validators that endpoints.json lacks.
    unlisted: Vec<&'a str>,
    /// The nodes in endpoints.json that are no longer validators.
    removed: Vec<String>,
}

impl<'a> Overview<'a> {
    fn new(
        cluster: &'a Cluster,
        replies: &'a [Result<NodeStatus, ClientError>],
        nodes: &NodeArgs,
    ) -> Self {
        let answered = replies.iter().flatten();
        let furthest =
            answered.max_by_key(|node| node.newest.as_ref().map(|decision| decision.height));

        // With --node, the user has left out the other validators on purpose.
        let mut unlisted = Vec::new();
        let mut removed = Vec::new();
        if !nodes.is_single()
            && let Some(furthest) = furthest
        {
            for validator in furthest.validators.iter() {
                let name = validator.name.as_str();
                if cluster.nodes().iter().all(|node| node.name != name) {
                    unlisted.push(name);
                }
            }
            for node in cluster.nodes() {
                if furthest.removed.contains(&node.name) {
                    removed.push(node.name.clone());
                }
            }
        }
        Self {
            cluster,
            replies,
            furthest,
            unlisted,
            removed,
        }
    }

    fn answered(&self) -> impl Iterator<Item = &'a NodeStatus> {
        self.replies.iter().flatten()
    }

    /// Returns the highest decision that any node has proven.
    fn newest(&self) -> Option<&'a Decision> {
        self.furthest?.newest.as_ref()
    }

    /// Returns whether two nodes have proven different decisions of the same height.
    fn has_conflict(&self) -> bool {
        let decisions: Vec<_> = self
            .answered()
            .filter_map(|node| node.newest.as_ref())
            .collect();
        decisions.iter().any(|decision| {
            decisions
                .iter()
                .any(|other| other.height == decision.height && other != decision)
        })
    }

    fn facts(&self) -> StatusFacts<'a> {
        // A removed validator no longer votes, so its reply does not count in the verdict.
        let mut replies = Vec::new();
        for (node, reply) in self.cluster.nodes().iter().zip(self.replies) {
            if !self.removed.contains(&node.name) {
                let status = reply
                    .as_ref()
                    .map(|found| &found.status)
                    .map_err(ToString::to_string);
                replies.push((node.name.as_str(), status));
            }
        }

        let denials = self
            .replies
            .iter()
            .filter(|reply| reply.as_ref().is_err_and(ClientError::is_denial));
        StatusFacts {
            replies,
            denials: denials.count(),
            is_other_cluster: self
                .replies
                .iter()
                .all(|reply| reply.as_ref().is_err_and(ClientError::is_other_cluster)),
            unlisted: self.unlisted.clone(),
            validators: self
                .furthest
                .map_or(self.cluster.nodes().len(), |node| node.validators.n()),
            proven_ms: self.newest().map(|newest| newest.time_us.ms()),
            certificate: certificates::first_to_expire(),
            now_ms: now_ms(),
        }
    }

    /// Says how many nodes are ready, and how far the chain has come.
    fn progress(&self, facts: &StatusFacts<'_>) -> String {
        let statuses = facts
            .replies
            .iter()
            .filter_map(|(_, reply)| reply.as_ref().ok());
        let ready = statuses
            .filter(|status| status.state() == pb::NodeState::Ready)
            .count();
        let expected = self.cluster.nodes().len() + self.unlisted.len() - self.removed.len();
        let count = format!("{ready} of {expected} nodes ready");

        if let Some(newest) = self.newest() {
            format!("{count}; certified up to height {}", newest.height)
        } else if self.answered().next().is_none() {
            count
        } else if self.answered().any(|node| node.status.certified > 0) {
            format!("{count}; no node proves its certified height")
        } else {
            format!("{count}; nothing is certified yet")
        }
    }

    /// Returns a line for each listed node, and then for each unlisted validator.
    fn lines(&self) -> Vec<Line> {
        let mut lines = Vec::new();
        for (node, reply) in self.cluster.nodes().iter().zip(self.replies) {
            lines.push(line(node, reply));
        }
        for name in &self.unlisted {
            lines.push(without_answer(name, "not queried", UNLISTED));
        }
        lines
    }
}

fn status(nodes: &NodeArgs) -> Result<Answer, Failure> {
    let cluster = nodes.find()?;
    let replies = block_on(async { Ok(cluster.survey().await) })?;
    let overview = Overview::new(&cluster, &replies, nodes);
    let facts = overview.facts();
    let troubles = facts.troubles();

    // A conflict rests on proofs, so it overrides everything that the nodes merely report.
    let has_conflict = overview.has_conflict();
    let headline = if has_conflict {
        CONFLICT.to_owned()
    } else {
        format!(
            "{}: {}",
            facts.sentence(&troubles),
            overview.progress(&facts)
        )
    };
    let exit = if has_conflict {
        Some(Exit::Unhealthy)
    } else if facts.is_refused() {
        Some(Exit::Access)
    } else if troubles.iter().any(|trouble| trouble.stops_blocking) {
        Some(Exit::Unhealthy)
    } else {
        None
    };

    let mut answer = Answer::new(headline).json_field("can_block", exit.is_none());
    answer = with_troubles(answer, &troubles).field("chain", cluster.chain.0.to_string());
    if let Some(newest) = overview.newest() {
        let version = newest.next_protocol_version;
        answer = answer.field("proven", as_of(newest)).field_as(
            "protocol",
            version.to_string(),
            version,
        );
    }

    // The nodes withhold their disk capacity together with their checks.
    let has_answer = facts.replies.iter().any(|(_, reply)| reply.is_ok());
    if has_answer && !facts.is_partial() {
        answer = with_newest(answer, &facts).text_field("disk", capacity::sentence(&facts.replies));
    }
    let removed = &overview.removed;
    if !removed.is_empty() {
        answer = answer.field_as(
            "removed",
            format!("{} (not counted)", removed.join(", ")),
            removed.clone(),
        );
    }
    if facts.is_partial() {
        answer = answer.field("not checked", UNCHECKED);
    }

    answer = answer.entries("nodes", &COLUMNS, &overview.lines(), |line| {
        line.cells.clone()
    });
    if let Some(exit) = exit {
        answer = answer.with_exit(exit);
    }
    Ok(answer)
}

/// Adds the ages of the newest finding and the newest automatic ban.
fn with_newest(answer: Answer, facts: &StatusFacts<'_>) -> Answer {
    let finding_ms = facts.newest(|status| status.newest_finding_ms);
    let ban_ms = facts.newest(|status| status.newest_ban_ms);
    let [finding, ban] = [finding_ms, ban_ms].map(|time_ms| match time_ms {
        Some(time_ms) => format!(
            "{} ago",
            format_duration(facts.now_ms.saturating_sub(time_ms))
        ),
        None => "none seen".to_owned(),
    });
    answer
        .text_field(
            "newest",
            format!("finding: {finding}; automatic ban: {ban}"),
        )
        .json_field("newest_finding_ms", finding_ms)
        .json_field("newest_ban_ms", ban_ms)
}

/// Adds a line for each trouble. A table would cut the sentences.
fn with_troubles(mut answer: Answer, troubles: &[Trouble]) -> Answer {
    for trouble in troubles {
        let label = if trouble.stops_blocking {
            "FAILED"
        } else {
            "warning"
        };
        answer = answer.text_field(label, format!("{}: {}", trouble.check, trouble.said()));
        // A lying node could suggest any command.
        let source = if trouble.reported_by.is_empty() {
            ""
        } else {
            "as reported: "
        };
        answer = answer.text_field("do", format!("{source}{}", trouble.next));
    }
    answer.json_field("troubles", json!(troubles))
}

fn is_denied<T>(replies: &[Result<T, ClientError>]) -> bool {
    replies
        .iter()
        .any(|reply| reply.as_ref().is_err_and(ClientError::is_denial))
}

fn without_answer(node: &str, state: &str, note: impl ToString) -> Line {
    let note = note.to_string();
    let cells = [node, state]
        .into_iter()
        .chain(["–"; 8])
        .chain([note.as_str()])
        .map(String::from)
        .collect();
    Line {
        json: json!({ "node": node, "state": state.to_lowercase(), "reason": note }),
        cells,
    }
}

fn line(Endpoint { name, .. }: &Endpoint, reply: &Result<NodeStatus, ClientError>) -> Line {
    let NodeStatus {
        status, validators, ..
    } = match reply {
        Ok(found) => found,
        Err(error @ ClientError::Unreachable { .. }) => {
            return without_answer(name, "unreachable", error);
        }
        Err(error @ ClientError::InvalidReply { .. }) => {
            return without_answer(name, "UNPROVEN", error);
        }
        Err(error) => return without_answer(name, "REFUSED", error),
    };

    let state = match status.state() {
        pb::NodeState::Ready => "ready",
        pb::NodeState::Waiting => "waiting",
        pb::NodeState::Halted => "HALTED",
        pb::NodeState::Unspecified => "unknown",
    };
    let numbers = [
        status.certified,
        status.applied,
        status.epoch,
        status.view,
        status.waiting,
    ];
    let linked = validators
        .iter()
        .filter(|peer| status.linked.contains(&hex::encode(peer.libp2p.0)));
    let links = format!("{} of {}", linked.count(), validators.n().saturating_sub(1));
    let supported = Supported {
        min: status.protocol_min,
        max: status.protocol_max,
    };
    let note = match status.abstains {
        height @ 1.. if status.reason.is_empty() => {
            format!(
                "attests nothing from height {height} on, because it has attested another result"
            )
        }
        _ => status.reason.clone(),
    };

    let mut cells = vec![name.clone(), state.into()];
    cells.extend(numbers.iter().map(ToString::to_string));
    cells.extend([links, status.build.clone(), supported.to_string(), note]);
    Line {
        json: json!(pb::Status {
            node: name.clone(),
            ..status.clone()
        }),
        cells,
    }
}

fn peers(nodes: &NodeArgs) -> Result<Answer, Failure> {
    let cluster = nodes.find()?;
    let asked = cluster.ask_each(async |mut client| client.peers().await);
    let replies = block_on(async { Ok(asked.await) })?;
    let mut rows = Vec::new();
    for (node, reply) in cluster.nodes().iter().zip(&replies) {
        match reply {
            Ok(peers) => rows.extend(peers.iter().map(|peer| link(&node.name, peer))),
            Err(error) => rows.push(vec![node.name.clone(), "–".into(), error.to_string()]),
        }
    }
    let columns = [
        "node",
        "peer",
        "role",
        "link",
        "round trip",
        "age",
        "build",
        "note",
    ];
    let answer = Answer::new("peer links, as reported by each node").table("links", &columns, rows);
    Ok(if is_denied(&replies) {
        answer.with_exit(Exit::Access)
    } else {
        answer
    })
}

fn link(
    node: &str,
    pb::Peer {
        name,
        role,
        link,
        last_error,
        ..
    }: &pb::Peer,
) -> Vec<String> {
    let cells = match link {
        Some(link) => {
            let us = link.round_trip_us;
            let trip = if us == 0 {
                "–".into()
            } else {
                format!("{}.{:02} ms", us / 1000, us % 1000 / 10)
            };
            let age = format_duration(now_ms().saturating_sub(link.since_ms));
            [link.key_exchange.clone(), trip, age, link.build.clone()]
        }
        None => ["none", "–", "–", "–"].map(String::from),
    };
    [node.to_owned(), name.clone(), role.clone()]
        .into_iter()
        .chain(cells)
        .chain([last_error.clone()])
        .collect()
}

fn validators(nodes: &NodeArgs) -> Result<Answer, Failure> {
    let list = block_on(nodes.find()?.ask(pb::ListValidatorsRequest::default()))?;

    let count = list.validators.len();
    let headline = format!(
        "{count} validators in epoch {}; the quorum is {}",
        list.epoch, list.quorum
    );
    let columns = ["index", "name", "leading", "key (Ed25519)"];
    let answer =
        Answer::new(headline).entries("validators", &columns, &list.validators, |member| {
            let state = member
                .quarantined_until
                .map_or("in rotation".into(), |end| {
                    format!("quarantined until height {end}")
                });
            vec![
                member.index.to_string(),
                member.name.clone(),
                state,
                member.ed25519.clone(),
            ]
        });
    Ok(with_height(answer, list.as_of.as_ref()).of(&list))
}
