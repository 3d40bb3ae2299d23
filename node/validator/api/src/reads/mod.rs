//! Runs store reads on blocking threads with bounded concurrency. Each read sees one certified
//! height, and runs only for a client whose rights are valid at that height.

pub(crate) mod admitted;
pub(crate) mod items;
pub(crate) mod needs;
pub(crate) mod queues;
pub(crate) mod rows;
pub(crate) mod visibility;

use std::collections::BTreeSet;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use admitted::RecentlyAdmitted;
use cybermesh_engine::{EngineHandle, ItemSender, NodeState};
use cybermesh_executor::tree::Tree;
use cybermesh_proto::access::{Label, Permission};
use cybermesh_proto::{Code, Height, Refusal};
use cybermesh_state::{Lookup, StateError};
use queues::{Queues, Searches, Turn, at_low_priority};
use tokio::sync::{AcquireError, OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::timeout;
use tonic::Status;
use visibility::Audience;

use crate::access::{Checked, Rights};
use crate::chain::{CertifiedView, ReadError};
use crate::runtime::{blocking, refused, stopping};

/// At most 16 row reads run at once. Point reads are short, and more concurrency would not make the
/// disk faster.
pub(crate) const READS_MAX: usize = 16;
/// At most 2 reads rebuild a block's Merkle tree at once. Each rebuild takes tens of milliseconds
/// and loads the whole block.
const TREES_MAX: usize = 2;
/// A client has at most 16 answers that are partly built. Each takes up to a few MiB, which its
/// memory budget does not count.
const PARTIAL_ANSWERS_MAX: usize = 16;
/// A read waits 5 s for the first certificate of a new chain, which comes about a second after the
/// node is ready.
const FIRST_CERTIFICATE: Duration = Duration::from_secs(5);

/// The cost class of a read, which selects its concurrency limit.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Cost {
    /// The read fetches a few rows.
    Rows,
    /// The read loads all items of a block.
    Block,
    /// The read scans the search index, in the [queues of searches](queues).
    Search,
}

/// The chain at one certified height, with the rights of the client that reads it.
pub(crate) struct ClientView {
    chain: CertifiedView,
    pub(crate) rights: Rights,
    pub(crate) checked: Checked,
}

impl Deref for ClientView {
    type Target = CertifiedView;

    fn deref(&self) -> &CertifiedView {
        &self.chain
    }
}

impl ClientView {
    /// Begins lookups by ID or by case, within the client's budget.
    pub(crate) fn lookup(&self) -> Lookup<'_> {
        self.engine
            .state
            .lookup_for(self.rights.identity().principal.as_bytes())
    }

    /// Returns whether the client may see an element of a list. The log has one line for the whole
    /// list.
    pub(crate) fn sees(&self, audience: &Audience) -> bool {
        audience.includes(&self.checked.grants)
    }

    /// Decides whether the client may see the one object that it has named, and records the
    /// decision.
    pub(crate) fn decide(&self, audience: &Audience) -> Result<(), Refusal> {
        let (permission, label) = audience.right(&self.checked.grants);
        self.rights.decide(&self.checked, permission, label)
    }

    /// Returns the scopes for which the client has a permission. The work for a client of some
    /// tenants does not depend on the other tenants.
    pub(crate) fn scopes(&self, permission: Permission, tree: &Tree) -> BTreeSet<String> {
        let grants = &self.checked.grants;
        if grants.allow(permission, Label::Mixed) {
            return tree.tenants().map(str::to_owned).collect();
        }
        let granted = grants
            .0
            .iter()
            .filter(|active| active.permissions.contains(permission));
        granted
            .map(|active| active.grant.tenant.to_string())
            .collect()
    }
}

/// A service's concurrency-limited access to the stores.
pub(crate) struct ReadPool {
    pub(crate) engine: EngineHandle,
    /// The canonical bytes of the genesis.
    pub(crate) genesis: Arc<[u8]>,
    admitted: RecentlyAdmitted,
    /// The acknowledgements of agents, which would soon displace the items of all other clients.
    acknowledgements: RecentlyAdmitted,
    rows: Arc<Semaphore>,
    trees: Arc<Semaphore>,
    searches: Arc<Searches>,
    /// Each client may use a part of the permits of a class, and its further reads wait in its own
    /// queue.
    shares: Queues<(ItemSender, Cost)>,
    partial_answers: Queues<ItemSender>,
    /// Publishes the first fatal store error, which stops the server.
    fatal_error: watch::Sender<Option<StateError>>,
}

impl ReadPool {
    pub(crate) fn new(
        engine: EngineHandle,
        searches: Arc<Searches>,
        fatal_error: watch::Sender<Option<StateError>>,
    ) -> Self {
        let genesis = cybermesh_proto::wire::encode_canonical(engine.genesis.genesis()).into();
        let rows = Arc::new(Semaphore::new(READS_MAX));
        let trees = Arc::new(Semaphore::new(TREES_MAX));
        let (admitted, acknowledgements) = Default::default();
        let shares = Queues::new();
        Self {
            engine,
            genesis,
            admitted,
            acknowledgements,
            rows,
            trees,
            searches,
            shares,
            partial_answers: Queues::new(),
            fatal_error,
        }
    }

    /// Returns the list that remembers this client's submissions.
    pub(crate) fn admitted(&self, rights: &Rights) -> &RecentlyAdmitted {
        if rights.identity().agent().is_some() {
            &self.acknowledgements
        } else {
            &self.admitted
        }
    }

    /// Runs `read` on a blocking thread. Dropping the future discards the result but does not
    /// cancel a running read.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        rights: &Rights,
        cost: Cost,
        read: impl FnOnce(&ClientView) -> Result<T, ReadError> + Send + 'static,
    ) -> Result<T, Status> {
        if cost == Cost::Search {
            return self
                .run_slice(rights, &self.search_turn(rights).await?, read)
                .await;
        }
        let turn = self.turn(rights, cost).await?;
        self.run_for_all(rights, cost, move |view| {
            let _turn = turn;
            read(view)
        })
        .await
    }

    /// Waits until the client may begin a search.
    pub(crate) async fn search_turn(&self, rights: &Rights) -> Result<Turn, Status> {
        let own = self.turn(rights, Cost::Search).await?;
        let checked = rights.check().await.map_err(refused)?;
        self.searches
            .turn(own, &checked.grants)
            .await
            .map_err(closed)
    }

    /// Runs one slice of a search at a low priority.
    pub(crate) async fn run_slice<T: Send + 'static>(
        &self,
        rights: &Rights,
        turn: &Turn,
        read: impl FnOnce(&ClientView) -> Result<T, ReadError> + Send + 'static,
    ) -> Result<T, Status> {
        let turn = turn.clone();
        self.run_for_all(rights, Cost::Search, move |view| {
            let _turn = turn;
            at_low_priority(|| read(view))?
        })
        .await
    }

    /// Runs a read whose result other clients may be waiting for, so it does not wait in this
    /// client's queue.
    pub(crate) async fn run_for_all<T: Send + 'static>(
        &self,
        rights: &Rights,
        cost: Cost,
        read: impl FnOnce(&ClientView) -> Result<T, ReadError> + Send + 'static,
    ) -> Result<T, Status> {
        self.await_first_certificate().await;
        let permit = self.permit(cost).await?;
        // The check follows the view, so the rights are never older than the data.
        let chain = CertifiedView::now(&self.engine);
        let checked = rights.check().await.map_err(refused)?;
        let view = ClientView {
            chain,
            rights: rights.clone(),
            checked,
        };
        let done = blocking(permit, move || read(&view))
            .await
            .map_err(refused)?;
        done.map_err(|error| self.error_status(error))
    }

    /// Reads rows for a client that has shown a signature instead of rights.
    pub(crate) async fn run_signed<T: Send + 'static>(
        &self,
        client: ItemSender,
        read: impl FnOnce(&CertifiedView) -> Result<T, ReadError> + Send + 'static,
    ) -> Result<T, Status> {
        let turn = self
            .share(client, Cost::Rows)
            .acquire_owned()
            .await
            .map_err(closed)?;
        let permit = self.permit(Cost::Rows).await?;
        let view = CertifiedView::now(&self.engine);
        let done = blocking([turn, permit], move || read(&view))
            .await
            .map_err(refused)?;
        done.map_err(|error| self.error_status(error))
    }

    /// Delays a read between the first start of consensus and the chain's first certificate.
    async fn await_first_certificate(&self) {
        let is_voting = {
            let status = self.engine.status.borrow();
            status.state == NodeState::Ready && status.highest_qc.is_some()
        };
        if is_voting {
            let mut certified = self.engine.certified.clone();
            // Without a certificate, the read itself gives the refusal.
            drop(
                timeout(
                    FIRST_CERTIFICATE,
                    certified.wait_for(|head| head.height > Height::ZERO),
                )
                .await,
            );
        }
    }

    /// Waits until a read may run, and refuses it on a halted node.
    async fn permit(&self, cost: Cost) -> Result<OwnedSemaphorePermit, Status> {
        let semaphore = match cost {
            Cost::Rows => &self.rows,
            Cost::Block => &self.trees,
            Cost::Search => &self.searches.places,
        };
        let permit = Arc::clone(semaphore)
            .acquire_owned()
            .await
            .map_err(closed)?;
        match self.engine.status.borrow().refusal() {
            Some(refusal) => Err(refused(refusal)),
            None => Ok(permit),
        }
    }

    /// Waits in the client's own queue.
    pub(crate) async fn turn(
        &self,
        rights: &Rights,
        cost: Cost,
    ) -> Result<OwnedSemaphorePermit, Status> {
        self.share(rights.client(), cost)
            .acquire_owned()
            .await
            .map_err(closed)
    }

    /// Waits until the client may begin an answer that takes several reads. Its queue is first in,
    /// first out, so all its calls would otherwise finish their first read before any has its second.
    pub(crate) async fn begin_answer(
        &self,
        rights: &Rights,
    ) -> Result<OwnedSemaphorePermit, Status> {
        let queue = self
            .partial_answers
            .of(rights.client(), PARTIAL_ANSWERS_MAX);
        queue.acquire_owned().await.map_err(closed)
    }

    fn share(&self, client: ItemSender, cost: Cost) -> Arc<Semaphore> {
        let permits = match cost {
            Cost::Rows => READS_MAX / 2,
            Cost::Block => TREES_MAX / 2,
            Cost::Search => 1,
        };
        self.shares.of((client, cost), permits)
    }

    /// Returns `api.pruned` with the oldest kept height and its time.
    pub(crate) fn pruned(&self, what: &str, oldest: Height) -> Refusal {
        crate::chain::pruned(&self.engine, what, oldest)
    }

    /// Maps a read error to a gRPC status. A damaged store also stops the node, while other errors
    /// affect only the request.
    fn error_status(&self, error: ReadError) -> Status {
        let refusal = match error {
            ReadError::Refused(refusal) => refusal,
            ReadError::State(error) => match &error {
                StateError::Pruned { oldest, .. } => {
                    self.pruned("the requested data was pruned", *oldest)
                }
                StateError::Missing { .. } => {
                    self.pruned(&error.to_string(), self.engine.state.oldest_journal())
                }
                StateError::Ahead { .. } => Refusal::new(Code::ApiNotFound, error.to_string()),
                StateError::TooLarge { .. } => Refusal::new(Code::ApiArgument, error.to_string()),
                StateError::Busy { retry_after_ms } => Refusal {
                    retry_after_ms: Some(*retry_after_ms),
                    ..Refusal::new(Code::ApiRate, error.to_string())
                },
                StateError::Full { .. } => Refusal::new(Code::NodeDiskFull, error.to_string()),
                StateError::Poisoned { .. }
                | StateError::Disk { .. }
                | StateError::Damaged { .. }
                | StateError::Mismatch { .. }
                | StateError::TooNew { .. }
                | StateError::Unreleased { .. }
                | StateError::Tree(_) => {
                    let refusal = Refusal::new(Code::NodeHalted, "a store is damaged");
                    self.fatal_error.send_if_modified(|fatal_error| {
                        let first = fatal_error.is_none();
                        fatal_error.get_or_insert(error);
                        first
                    });
                    refusal
                }
            },
        };
        refused(refusal)
    }
}

fn closed(_: AcquireError) -> Status {
    refused(stopping())
}
