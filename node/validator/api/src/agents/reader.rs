//! Sends the rounds of one agent to one client, in any format.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Bytes;
use cybermesh_answers::argument;
use cybermesh_api::pb;
use cybermesh_executor::tree::{Tree, TreeView as _};
use cybermesh_model::parameters::Parameters;
use cybermesh_model::rows::{AgentRow, Key, Space, TicketRow, keys, read};
use cybermesh_proto::access::{Label, Permission};
use cybermesh_proto::scope::{is_agent_path, tenant_of};
use cybermesh_proto::{Code, Digest, Height, Kid, Refusal};
use cybermesh_service::time::now_ms;
use cybermesh_state::store::Version;
use futures::stream::{BoxStream, StreamExt as _};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, timeout, timeout_at};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::feed::{AgentFeed, Changed, Subscription};
use super::parts::{Encoded, FullPage, PAGE_BYTES, read_page};
use crate::access::{Rights, unknown_agent};
use crate::chain::ReadError;
use crate::reads::{ClientView, Cost, ReadPool};
use crate::runtime::{refused, stopping, ticker};
use crate::transport::budget::{Account, Charge};

/// A stream begins a round 14 s after the last one, so that a fresh proof arrives every 15 s.
const FRESH_INTERVAL: Duration = Duration::from_secs(14);
/// Once the last proof is 9 s old, a stream sends the next one as soon as it exists. An agent
/// suspects its node after 15 s, and an idle chain makes a block every 10 s.
const PROOF_AGE_MS: u64 = 9000;
/// A stream with an old proof looks for a newer one twice a second.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A stream has one round in 100 ms, so that a burst of changes shares one proof. A single change
/// does not wait.
const ROUND_INTERVAL: Duration = Duration::from_millis(100);
/// A client has 5 minutes for a round, which is enough for a tenant's 425,000 rules at 4 Mbit/s.
const ROUND_TIMEOUT: Duration = Duration::from_secs(300);
/// A reader that is ahead of the node waits 5 s for it.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);
/// A reader gets all rows if the changes have 4,096 rows more than the subtree.
const SURPLUS_ROWS_MAX: usize = 4096;
/// Subtrees with more than 256 rows may need several pages, so their version is pinned.
const UNPINNED_ROWS_MAX: u64 = 256;

/// The number of rounds that a client wants.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    Once,
    Follow,
}

/// A step of a stream.
pub(crate) enum Piece<'a> {
    /// The status of the agent. It comes before the first round, and again after each change.
    Status(&'a pb::AgentStatus),
    /// The height of a round, and its decision as an `AgentUpdate`.
    Begin(Height, &'a Arc<Encoded>),
    Page(Page<'a>),
    End,
}

/// A page of one subtree's update.
pub(crate) struct Page<'a> {
    pub(crate) subtree: &'a [u8],
    pub(crate) entry: &'a Arc<Encoded>,
    pub(crate) full: bool,
    pub(crate) rows: &'a [Arc<Encoded>],
    pub(crate) more: bool,
}

/// Turns pieces into the bytes of a protocol.
pub(crate) trait Format: Send + 'static {
    /// Whether the peers come before the rules.
    const PEERS_FIRST: bool = false;

    /// Appends a piece. The reader sends the bytes once they reach [`PAGE_BYTES`], and after a
    /// round.
    fn write(&mut self, piece: Piece<'_>, out: &mut Vec<u8>);
}

/// One client's view of one agent.
pub(crate) struct AgentReader {
    reads: Arc<ReadPool>,
    rights: Rights,
    account: Arc<Account>,
    subscription: Subscription,
    agent: Arc<Followed>,
    mode: Mode,
    /// The round that is prepared but not sent.
    round: Option<PreparedRound>,
}

struct Followed {
    path: String,
    kid: Kid,
    subtrees: Vec<Key>,
}

/// All of a round that needs the head, so that a slow client keeps no head in memory.
struct PreparedRound {
    height: Height,
    /// The time of that height.
    time_ms: u64,
    status: pb::AgentStatus,
    decision: Arc<Encoded>,
    updates: Vec<Update>,
    pin: Option<Arc<Tree>>,
}

struct Update {
    subtree: Key,
    entry: Arc<Encoded>,
    /// The root of the subtree, unless it is empty.
    root: Option<Digest>,
    changed: Changed,
}

/// The bytes for the connection, which count against the budget while they wait in the channel.
type Sent = Result<(Bytes, Charge), Status>;

/// A buffer that reports when the connection has written it.
struct Unwritten(
    Vec<u8>,
    #[expect(dead_code, reason = "dropping it is the report")] oneshot::Sender<()>,
);

impl AsRef<[u8]> for Unwritten {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

struct Output<F> {
    format: F,
    buffer: Vec<u8>,
    connection: mpsc::Sender<Sent>,
    status: Option<pb::AgentStatus>,
}

fn not_ready(note: String) -> Status {
    refused(Refusal::new(Code::NodeNotReady, note))
}

/// Reads an agent's row. With `kid`, a successor on the same path counts as unknown.
fn agent_row(
    view: &ClientView,
    version: &Version,
    path: &str,
    kid: Option<Kid>,
) -> Result<AgentRow, ReadError> {
    match read::<AgentRow>(version, &keys::agent(path))? {
        Some(agent) if kid.is_none_or(|kid| kid == agent.peer.kid) => Ok(agent),
        _ if view.rights.identity().agent().is_some() => Err(unknown_agent().into()),
        _ => Err(Refusal::new(Code::ApiNotFound, format!("no agent has the path {path}")).into()),
    }
}

/// Decides whether the client may read the rows of `path`, and returns them with the certified
/// height.
fn find(view: &ClientView, path: String) -> Result<(Followed, Height), ReadError> {
    let own = view.rights.identity().agent();
    match own {
        Some(own) if own.path == path => {}
        Some(_) => {
            return Err(view
                .rights
                .refuse(view.checked.height, unknown_agent())
                .into());
        }
        None if !is_agent_path(&path) => {
            return Err(argument("expected the path of an agent, such as acme/edge/fra-7").into());
        }
        None => view.rights.decide(
            &view.checked,
            Permission::Rules,
            Label::Tenant(tenant_of(&path)),
        )?,
    }

    let version = view.version(0)?;
    let agent = agent_row(view, &version, &path, own.map(|own| own.kid))?;
    let ticket = read::<TicketRow>(&version, &keys::ticket(tenant_of(&path), &agent.ticket))?;
    let subtrees = keys::read_by_agent(
        &path,
        ticket
            .is_some_and(|ticket| ticket.peers)
            .then_some(&agent.ticket),
    );
    Ok((
        Followed {
            path,
            kid: agent.peer.kid,
            subtrees,
        },
        version.height(),
    ))
}

impl AgentReader {
    /// Checks the request and prepares the first round, so that a refusal comes before the response
    /// begins.
    pub(crate) async fn open(
        feed: &Arc<AgentFeed>,
        reads: &Arc<ReadPool>,
        rights: Rights,
        account: Arc<Account>,
        pb::AgentRequest {
            agent: path,
            since_height,
        }: pb::AgentRequest,
        mode: Mode,
    ) -> Result<Self, Status> {
        rights.set_object(format!("since {since_height} {path}"));
        let (agent, certified) = reads
            .run(&rights, Cost::Rows, move |view| find(view, path))
            .await?;
        let others = [keys::agent(&agent.path), keys::single(Space::Parameters)];
        let subscription = feed.subscribe(agent.subtrees.iter().cloned().chain(others).collect());

        let since = Height::new(since_height);
        let wanted = certified.max(since);
        let mut height = feed.height.subscribe();
        if timeout(
            CATCH_UP_TIMEOUT,
            height.wait_for(|height| *height >= wanted),
        )
        .await
        .is_err()
        {
            return Err(not_ready(format!(
                "the node has not reached height {wanted}"
            )));
        }

        let reads = Arc::clone(reads);
        let agent = Arc::new(agent);
        let mut reader = Self {
            reads,
            rights,
            account,
            subscription,
            agent,
            mode,
            round: None,
        };
        reader.round = Some(
            reader
                .prepare(if since > certified {
                    Height::ZERO
                } else {
                    since
                })
                .await?,
        );
        Ok(reader)
    }

    /// Starts the task that sends the rounds. It ends with the client's stream, its rights or the
    /// server.
    pub(crate) fn spawn(
        self,
        format: impl Format,
        mut shutdown: watch::Receiver<bool>,
    ) -> BoxStream<'static, Result<Bytes, Status>> {
        let (connection, sent) = mpsc::channel(1);
        let mut output = Output {
            format,
            buffer: Vec::new(),
            connection: connection.clone(),
            status: None,
        };
        tokio::spawn(async move {
            let rights = self.rights.clone();
            let ended = tokio::select! {
                ended = self.run(&mut output) => ended,
                () = connection.closed() => Ok(()),
                refusal = rights.ended() => Err(refused(refusal)),
                _ = shutdown.wait_for(|shutdown| *shutdown) => Err(refused(stopping())),
            };
            drop(output);
            if let Err(status) = ended {
                // The client may have disconnected.
                drop(connection.send(Err(status)).await);
            }
        });
        ReceiverStream::new(sent)
            .map(|sent| sent.map(|(bytes, _charge)| bytes))
            .boxed()
    }

    async fn run(mut self, output: &mut Output<impl Format>) -> Result<(), Status> {
        // After an idle time the next tick is overdue, so a change goes at once.
        let mut ticks = ticker(ROUND_INTERVAL);
        while let Some(round) = self.round.take() {
            let began = Instant::now();
            let (height, time_ms) = (round.height, round.time_ms);
            let late = |_| {
                not_ready(format!(
                    "the client has not read the round of height {height} in time"
                ))
            };
            timeout(ROUND_TIMEOUT, self.send_round(round, output))
                .await
                .map_err(late)??;
            if self.mode == Mode::Once || self.subscription.feed.is_closed() {
                break;
            }

            if self.wait_for_round(began, height, time_ms).await {
                ticks.tick().await;
            }
            self.round = Some(self.prepare(height).await?);
        }
        Ok(())
    }

    /// Waits until the round after the one of `height` is due. Returns whether rows have changed.
    async fn wait_for_round(&self, began: Instant, height: Height, time_ms: u64) -> bool {
        let latest = began + FRESH_INTERVAL;
        let old_in_ms = time_ms
            .saturating_add(PROOF_AGE_MS)
            .saturating_sub(now_ms());
        let mut pause = Duration::from_millis(old_in_ms).clamp(POLL_INTERVAL, FRESH_INTERVAL);
        loop {
            let until = latest.min(Instant::now() + pause);
            if timeout_at(until, self.subscription.wake.notified())
                .await
                .is_ok()
            {
                return true;
            }
            if until == latest || self.subscription.feed.height() > Some(height) {
                return false;
            }
            pause = POLL_INTERVAL;
        }
    }

    /// Prepares a round at the head of the feed.
    async fn prepare(&self, since: Height) -> Result<PreparedRound, Status> {
        let feed = Arc::clone(&self.subscription.feed);
        let agent = Arc::clone(&self.agent);
        let found = feed.changes(&agent.subtrees, since);
        let (head, changes) =
            found.ok_or_else(|| not_ready("no decision is certified yet".into()))?;

        let prepare = move |view: &ClientView| {
            let version = &head.version;
            let row = agent_row(view, version, &agent.path, Some(agent.kid))?;
            let parameters: Parameters =
                read(version, &keys::single(Space::Parameters))?.unwrap_or_default();
            let status = pb::AgentStatus {
                agent: agent.path.clone(),
                reachability: row.reachability.name().into(),
                ack_min_ms: parameters.agent_ack_min_ms,
                ack_quiet_ms: parameters.agent_ack_quiet_ms,
            };

            let mut updates = Vec::new();
            let mut pin = None;
            for (subtree, changed) in agent.subtrees.iter().cloned().zip(changes) {
                let (root, rows) = version
                    .tree()
                    .entry(&subtree)
                    .map_or((None, 0), |entry| (Some(entry.root), entry.rows));
                let most = SURPLUS_ROWS_MAX + rows as usize;
                let changed = changed
                    .filter(|pages| pages.iter().map(|page| page.rows).sum::<usize>() <= most);
                if changed.is_none() && rows > UNPINNED_ROWS_MAX && pin.is_none() {
                    pin = feed.pin(
                        &view.rights.identity().principal,
                        tenant_of(&agent.path),
                        &head,
                    );
                }
                updates.push(Update {
                    entry: feed.entry(&head, &subtree)?,
                    subtree,
                    root,
                    changed,
                });
            }

            let decision = feed.decision(&head, view)?;
            Ok(PreparedRound {
                height: version.height(),
                time_ms: view.decision(version.height())?.time_us.ms(),
                status,
                decision,
                updates,
                pin,
            })
        };
        self.reads.run(&self.rights, Cost::Rows, prepare).await
    }

    async fn send_round<F: Format>(
        &self,
        mut round: PreparedRound,
        output: &mut Output<F>,
    ) -> Result<(), Status> {
        if F::PEERS_FIRST {
            round
                .updates
                .sort_by_key(|update| Space::of(&update.subtree) != Some(Space::Peers));
        }
        if output.status.replace(round.status.clone()).as_ref() != Some(&round.status) {
            self.write(Piece::Status(&round.status), output).await?;
        }
        self.write(Piece::Begin(round.height, &round.decision), output)
            .await?;
        for update in &round.updates {
            self.send_update(&round, update, output).await?;
        }
        self.write(Piece::End, output).await
    }

    async fn send_update(
        &self,
        round: &PreparedRound,
        update: &Update,
        output: &mut Output<impl Format>,
    ) -> Result<(), Status> {
        let Update {
            subtree,
            entry,
            root,
            changed,
        } = update;
        let full = changed.is_none();
        if let (true, Some(root)) = (full, *root) {
            let mut next = Some(Digest::ZERO);
            while let Some(from) = next {
                let (rows, after) = self.full_page(round, subtree, root, from).await?;
                next = after;
                let page = Page {
                    subtree,
                    entry,
                    full,
                    rows: &[rows],
                    more: next.is_some(),
                };
                self.write(Piece::Page(page), output).await?;
            }
            return Ok(());
        }

        let mut rest = changed.as_deref().unwrap_or_default();
        loop {
            // The changes of several heights share a page.
            let mut bytes = 0;
            let fitting = rest.iter().take_while(|rows| {
                bytes += rows.protobuf.len();
                bytes <= PAGE_BYTES
            });
            let (rows, after) = rest.split_at(fitting.count().max(1).min(rest.len()));
            rest = after;
            self.write(
                Piece::Page(Page {
                    subtree,
                    entry,
                    full,
                    rows,
                    more: !rest.is_empty(),
                }),
                output,
            )
            .await?;
            if rest.is_empty() {
                return Ok(());
            }
        }
    }

    async fn full_page(
        &self,
        round: &PreparedRound,
        subtree: &Key,
        root: Digest,
        from: Digest,
    ) -> Result<FullPage, Status> {
        let feed = &self.subscription.feed;
        let build = || async {
            let subtree = subtree.clone();
            let height = round.height;
            let pin = round.pin.clone();
            let read = move |view: &ClientView| {
                let tree = match pin {
                    Some(pin) => pin,
                    None => Arc::new(view.version(height.get())?.tree().clone()),
                };
                Ok(read_page(&tree, &subtree, from))
            };
            self.reads
                .run(&self.rights, Cost::Rows, read)
                .await
                .inspect(|_| feed.count("page"))
        };
        feed.pages
            .cell((subtree.clone(), root, from))
            .get_or_try_init(build)
            .await
            .cloned()
    }

    /// Appends a piece. A full buffer and the end of a round are sent, and the call waits until
    /// they are written.
    async fn write(
        &self,
        piece: Piece<'_>,
        output: &mut Output<impl Format>,
    ) -> Result<(), Status> {
        let is_last = matches!(piece, Piece::End);
        output.format.write(piece, &mut output.buffer);
        if output.buffer.is_empty() || (output.buffer.len() < PAGE_BYTES && !is_last) {
            return Ok(());
        }

        self.check_rights().await.map_err(refused)?;
        let charge = self.account.charge(output.buffer.len());
        let (report, written) = oneshot::channel();
        let bytes = Bytes::from_owner(Unwritten(std::mem::take(&mut output.buffer), report));
        let sent = output.connection.send(Ok((bytes, charge))).await;
        sent.map_err(|_| Status::cancelled("the client has left"))?;
        drop(written.await);
        Ok(())
    }

    async fn check_rights(&self) -> Result<(), Refusal> {
        let checked = self.rights.check().await?;
        let label = Label::Tenant(tenant_of(&self.agent.path));
        if self.rights.identity().agent().is_some()
            || checked.grants.allow(Permission::Rules, label)
        {
            return Ok(());
        }
        self.rights.decide(&checked, Permission::Rules, label)
    }
}
