//! Reads the chain's audit log, and the logs of nodes from their API or from their files.
//!
//! Reading a node's log makes that log grow, so each read ends at the size that it saw first.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::Args;
use cybermesh_auditor::audit_log::{CHAIN, Node, Notes, read_chain};
use cybermesh_client::{AGE_MS_MAX, Client, ClientError, behind, require_audit};
use cybermesh_model::rows::{PrincipalRow, Space};
use cybermesh_node_api::access::LOCAL;
use cybermesh_node_api::audit::{AllLines, Checker, Filter, Line, Record, Summary};
use cybermesh_operator::hint;
use cybermesh_operator::rights::ProvenRights;
use cybermesh_proto::access::{BRIDGE_ROLE, is_principal};
use cybermesh_proto::audit::AuditLeaf;
use cybermesh_server::home::AUDIT;
use cybermesh_service::process::block_on;
use cybermesh_service::time::parse_time;
use cybermesh_service::{Exit, Failure};
use tokio::time::timeout;

use crate::shared::grant::parse_key_name;
use crate::shared::node_home::NodeHome;
use crate::shared::nodes::NodeArgs;
use crate::terminal::Answer;

/// A command waits 10 minutes in all for the pages of one node, because a lying node can invent
/// lines without end.
const WAIT_MAX: Duration = Duration::from_secs(600);
/// A node must serve 64 KiB for each page. An honest page has 256 KiB, unless it ends a file of at
/// least 1 MiB.
const PAGE_BYTES_MIN: usize = 64 * 1024;
/// A node may serve 16 pages beyond that rule, for the end of its log and for damaged files.
const SPARE_PAGES: usize = 16;

/// Options that select logs and their lines.
#[derive(Args)]
pub(super) struct Selection {
    /// Filter by principal, such as key:grafana.
    ///
    /// Includes changes to the principal's permissions.
    #[arg(long, value_parser = parse_principal, value_name = "NAME")]
    principal: Option<String>,
    /// Short for --principal key:NAME.
    #[arg(long, value_name = "NAME", value_parser = parse_key_name, conflicts_with = "principal")]
    agent: Option<String>,
    /// Start at this age or time, such as 2h or 2026-11-21T12:00:00Z.
    #[arg(long, value_name = "TIME", value_parser = parse_time, alias = "from")]
    since: Option<u64>,
    /// Only include entries before this time.
    #[arg(long, value_name = "TIME", value_parser = parse_time, alias = "to")]
    until: Option<u64>,
    /// Read the logs from this node home only, such as net/node-1.
    ///
    /// The node doesn't have to be running.
    #[arg(long)]
    home: Option<PathBuf>,
    #[command(flatten)]
    nodes: NodeArgs,
}

fn parse_principal(text: &str) -> Result<String, &'static str> {
    if text == LOCAL || is_principal(text) {
        return Ok(text.to_owned());
    }
    Err(
        "write key:NAME, cert:NAME, user:ISSUER/SUBJECT, group:ISSUER/NAME, a spiffe:// URI or local",
    )
}

impl Selection {
    /// Returns the principals whose only role is `bridge`, unless the options name a principal. The
    /// set is empty if no node proves the rights.
    pub(super) fn unnamed_bridges(&self) -> BTreeSet<String> {
        if self.principal.is_some() || self.agent.is_some() || self.home.is_some() {
            return BTreeSet::new();
        }
        let Ok(cluster) = self.nodes.find() else {
            return BTreeSet::new();
        };
        let list =
            async |mut rights: ProvenRights| rights.list::<PrincipalRow>(Space::Principals).await;
        let principals = block_on(async { Ok(hint(ProvenRights::read(&cluster, list)).await) });
        let mut principals = principals.ok().flatten().unwrap_or_default();
        principals.retain(|_, row| {
            let mut roles = row.grants.iter().map(|grant| grant.role.as_str());
            !row.grants.is_empty() && roles.all(|role| role == BRIDGE_ROLE)
        });
        principals.into_keys().collect()
    }

    /// Passes each selected record to `visit`, with the name of its log. The chain comes first,
    /// then each node.
    pub(super) fn read(
        &self,
        mut visit: impl FnMut(&str, Record) -> Result<(), Failure>,
    ) -> Result<Notes, Failure> {
        let principal = self.principal.as_ref().or(self.agent.as_ref()).cloned();
        let filter = Filter {
            principal,
            since_ms: self.since,
            until_ms: self.until,
        };
        let mut visit = |log: &str, record: Record| {
            if filter.matches(&record) {
                visit(log, record)
            } else {
                Ok(())
            }
        };

        block_on(async {
            let mut notes = Notes::default();
            let logs = match &self.home {
                Some(home) => vec![NodeLog::in_home(home)?],
                None => {
                    let mut nodes = connect(&self.nodes, &mut notes).await?;
                    let leaf =
                        |index: u64, leaf: &AuditLeaf| visit(CHAIN, Record::of_leaf(index, leaf));
                    read_chain(&mut nodes, self.since, &mut notes, leaf).await?;
                    nodes.into_iter().map(NodeLog::of).collect()
                }
            };

            for mut log in logs {
                log.check(
                    Checker::new(&[], self.since),
                    Extent::AllLines,
                    &mut notes,
                    &mut visit,
                )
                .await?;
            }
            Ok(notes)
        })
    }
}

/// Connects to the selected nodes. The notes name the other nodes, and each validator without an
/// endpoint. The function fails if the client is denied and no node accepts it.
pub(super) async fn connect(arguments: &NodeArgs, notes: &mut Notes) -> Result<Vec<Node>, Failure> {
    let cluster = arguments.find()?;
    // Each node has a log of its own, so the command keeps a connection to each.
    let asked = cluster.ask_each(async |mut client| {
        require_audit(&mut client).await?;
        let (_, newest) = client.status().await?;
        Ok::<_, ClientError>(Node { client, newest })
    });
    let answers = asked.await;

    let denial = answers
        .iter()
        .filter_map(|answer| answer.as_ref().err())
        .find(|error| error.is_denial());
    if let Some(denial) = denial
        && answers.iter().all(Result::is_err)
    {
        return Err(denial.clone().into());
    }

    let mut nodes = Vec::new();
    for (endpoint, answer) in cluster.nodes().iter().zip(answers) {
        match answer {
            Ok(node) => nodes.push(node),
            Err(error) => notes.unread(&endpoint.name, &error.into()),
        }
    }

    // The log of a node that is cut off is still worth reading.
    let time_ms = |node: &Node| node.newest.as_ref().map(|newest| newest.time_us.ms());
    let newest_ms = nodes.iter().filter_map(time_ms).max().unwrap_or(0);
    for node in &nodes {
        let lag_ms = newest_ms.saturating_sub(time_ms(node).unwrap_or(newest_ms));
        if lag_ms > AGE_MS_MAX {
            let name = node.client.name();
            notes.fail(name, Exit::Unhealthy, &behind(name, lag_ms).to_string());
        }
    }

    let newest = nodes
        .iter()
        .map(|node| node.client.light_client())
        .max_by_key(|light| light.epoch());
    if let Some(light_client) = newest
        && !arguments.is_single()
    {
        for name in light_client
            .committee()
            .set
            .iter()
            .map(|validator| validator.name.as_str())
        {
            if cluster.nodes().iter().all(|endpoint| endpoint.name != name) {
                notes.fail(
                    name,
                    Exit::Unhealthy,
                    "not read: endpoints.json does not list this validator",
                );
            }
        }
    }
    Ok(nodes)
}

/// Adds the notes and their exit code to an answer.
pub(super) fn attach(Notes { notes, exit }: Notes, answer: Answer) -> Answer {
    let answer = answer.table(
        "notes",
        &["log", "note"],
        notes.into_iter().map(Vec::from).collect(),
    );
    exit.into_iter().fold(answer, Answer::with_exit)
}

/// The point at which the reading of a log ends.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Extent {
    FirstDefect,
    AllLines,
}

/// The work that one node has caused so far.
#[derive(Default)]
struct Effort {
    waited: Duration,
    pages: usize,
    bytes: usize,
}

impl Effort {
    /// Awaits a page, and fails if the node has exceeded a limit.
    async fn page(
        &mut self,
        page: impl Future<Output = Result<Vec<Vec<u8>>, Failure>>,
    ) -> Result<Vec<Vec<u8>>, Failure> {
        let give_up =
            |what: &str| Failure::unhealthy(format!("{what}; read its files with --home"), "");
        if self.pages > SPARE_PAGES + self.bytes / PAGE_BYTES_MIN {
            return Err(give_up("the node serves too many short pages"));
        }

        let begun = Instant::now();
        let lines = match WAIT_MAX.checked_sub(self.waited) {
            Some(left) => timeout(left, page).await.ok(),
            None => None,
        };
        let lines = lines.ok_or_else(|| give_up("the node takes too long to serve its log"))??;

        self.waited += begun.elapsed();
        self.pages += 1;
        self.bytes += lines.iter().map(Vec::len).sum::<usize>();
        Ok(lines)
    }
}

/// The log of one node.
pub(super) struct NodeLog {
    pub(super) name: String,
    source: LineSource,
}

/// The source of the lines. `size` is the size in the first reply.
enum LineSource {
    Api {
        client: Box<Client>,
        next: u64,
        size: Option<u64>,
    },
    Files {
        path: PathBuf,
        lines: AllLines,
    },
}

impl NodeLog {
    pub(super) fn of(node: Node) -> Self {
        let name = node.client.name().to_owned();
        Self {
            name,
            source: LineSource::Api {
                client: Box::new(node.client),
                next: 0,
                size: None,
            },
        }
    }

    pub(super) fn in_home(home: &Path) -> Result<Self, Failure> {
        let path = NodeHome::at(home).directory()?.join(AUDIT);
        let lines = AllLines::open(&path).map_err(|error| Failure::file(&path, &error))?;
        Ok(Self {
            name: home.display().to_string(),
            source: LineSource::Files { path, lines },
        })
    }

    /// Passes the lines to `checker` and `visit`, and notes the findings. The function returns
    /// `None` if the log could not be read in full. Only an error of `visit` fails the call.
    pub(super) async fn check(
        &mut self,
        mut checker: Checker,
        extent: Extent,
        notes: &mut Notes,
        mut visit: impl FnMut(&str, Record) -> Result<(), Failure>,
    ) -> Result<Option<Summary>, Failure> {
        let mut effort = Effort::default();
        while extent == Extent::AllLines || checker.defect().is_none() {
            let lines = if matches!(self.source, LineSource::Api { .. }) {
                effort.page(self.next_lines()).await
            } else {
                self.next_lines().await
            };
            let lines = match lines {
                Ok(lines) if lines.is_empty() => break,
                Ok(lines) => lines,
                Err(failure) => {
                    notes.unread(&self.name, &failure);
                    if let Some(defect) = checker.defect() {
                        notes.fail(&self.name, Exit::VerificationFailed, defect);
                    }
                    return Ok(None);
                }
            };

            for record in lines.iter().filter_map(|line| checker.push(line)) {
                visit(&self.name, record)?;
            }
        }

        let summary = checker.finish();
        if let Some(defect) = &summary.defect {
            notes.fail(&self.name, Exit::VerificationFailed, defect);
        }
        if summary.first > 0 {
            let Summary {
                first, first_at, ..
            } = &summary;
            let lines = format!("the lines before line {first} ({first_at})");
            notes.inform(
                &self.name,
                &format!("{lines} are deleted, and were not read or checked"),
            );
        }
        Ok(Some(summary))
    }

    /// Returns some further lines, or none at the end.
    async fn next_lines(&mut self) -> Result<Vec<Vec<u8>>, Failure> {
        match &mut self.source {
            LineSource::Files { path, lines } => Ok(lines
                .next_line()
                .map_err(|error| Failure::file(path, &error))?
                .into_iter()
                .collect()),
            LineSource::Api { next, size, .. } if size.is_some_and(|size| *next >= size) => {
                Ok(Vec::new())
            }
            LineSource::Api { client, next, size } => {
                let page = client.node_log(*next).await?;
                // A gap is no defect of the log if a rotation has overtaken this read.
                if size.is_some()
                    && first_index(&page.lines) > Some(*next)
                    && first_index(&client.node_log(0).await?.lines) > Some(*next)
                {
                    let what = "the node has deleted its oldest file meanwhile; try again".into();
                    return Err(Failure {
                        exit: Exit::Unhealthy,
                        what,
                        because: None,
                        remedy: None,
                    });
                }

                size.get_or_insert(page.size);
                *next = page.next_index.max(next.saturating_add(1));
                Ok(page.lines)
            }
        }
    }
}

fn first_index(lines: &[Vec<u8>]) -> Option<u64> {
    Line::parse(lines.first()?)
        .ok()
        .map(|line| line.record.index)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns how many of 100 pages of this size a node may serve.
    async fn pages_read(mut effort: Effort, bytes: usize) -> usize {
        while effort.pages < 100
            && effort
                .page(async { Ok(vec![vec![0; bytes]]) })
                .await
                .is_ok()
        {}
        effort.pages
    }

    #[tokio::test]
    async fn short_pages_and_a_long_wait_end_the_reading() {
        assert_eq!(pages_read(Effort::default(), PAGE_BYTES_MIN).await, 100);
        assert_eq!(pages_read(Effort::default(), 1).await, SPARE_PAGES + 1);
        assert_eq!(
            pages_read(
                Effort {
                    waited: 2 * WAIT_MAX,
                    ..Effort::default()
                },
                PAGE_BYTES_MIN
            )
            .await,
            0
        );
    }
}
