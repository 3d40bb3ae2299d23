//! Reads of the stores: beside the tasks that serve sockets, few at once, each as of one certified height.

use std::sync::Arc;

use cybermesh_engine::{EngineHandle, NodeState};
use cybermesh_proto::{Code, Refusal};
use cybermesh_state::StateError;
use tokio::sync::{Semaphore, watch};
use tonic::Status;

use super::status;
use crate::chain::{CertifiedView, ReadError};

/// 16 reads at once: point reads are short, and the disk answers no faster to more.
pub(super) const READS_MAX: usize = 16;
/// 2 reads at once that make the tree of a block anew: some ten milliseconds and the bytes of the block each.
const TREES_MAX: usize = 2;

/// What a read takes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Cost {
    /// Some rows.
    Rows,
    /// The items of a whole block.
    Block,
}

/// The way to the stores.
pub(super) struct ReadPool {
    pub(super) engine: EngineHandle,
    /// The canonical bytes of the genesis.
    pub(super) genesis: Arc<[u8]>,
    rows: Arc<Semaphore>,
    trees: Arc<Semaphore>,
    /// The first fatal error of a store: who serves ends by it.
    fatal_error: watch::Sender<Option<StateError>>,
}

impl ReadPool {
    pub(super) fn new(engine: EngineHandle, fatal_error: watch::Sender<Option<StateError>>) -> Self {
        let genesis = cybermesh_proto::wire::encode_canonical(engine.genesis.genesis()).into();
        let rows = Arc::new(Semaphore::new(READS_MAX));
        let trees = Arc::new(Semaphore::new(TREES_MAX));
        Self { engine, genesis, rows, trees, fatal_error }
    }

    /// Runs a read on a thread that may wait for the disk. Dropping the future gives up the answer, not the read.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        cost: Cost,
        read: impl FnOnce(&CertifiedView) -> Result<T, ReadError> + Send + 'static,
    ) -> Result<T, Status> {
        let semaphore = match cost {
            Cost::Rows => &self.rows,
            Cost::Block => &self.trees,
        };
        let permit = Arc::clone(semaphore).acquire_owned().await.map_err(|_| stopping())?;
        if let NodeState::Halted(why) = &self.engine.status.borrow().state {
            return Err(status::from_refusal(&Refusal::new(Code::NodeHalted, why.clone())));
        }
        let view = self.view();
        let done = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            read(&view)
        });
        done.await.map_err(|_| stopping())?.map_err(|error| self.error_status(error))
    }

    fn view(&self) -> CertifiedView {
        let certified = *self.engine.certified.borrow();
        CertifiedView { engine: self.engine.clone(), genesis: Arc::clone(&self.genesis), certified }
    }

    /// The status of a node that has halted; nothing is read for it.
    pub(super) fn local_status(&self) -> super::pb::StatusReply {
        self.view().local_status()
    }

    /// What was changed behind the store's back ends the node; everything else is the asker's affair.
    fn error_status(&self, error: ReadError) -> Status {
        let refusal = match error {
            ReadError::Refused(refusal) => refusal,
            ReadError::State(error) => match &error {
                StateError::Pruned { .. } | StateError::Missing { .. } => {
                    Refusal::new(Code::ApiPruned, error.to_string())
                }
                StateError::Ahead { .. } => Refusal::new(Code::ApiNotFound, error.to_string()),
                StateError::TooLarge { .. } => Refusal::new(Code::ApiArgument, error.to_string()),
                StateError::Poisoned { .. }
                | StateError::Disk { .. }
                | StateError::Damaged { .. }
                | StateError::Mismatch { .. }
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
        status::from_refusal(&refusal)
    }
}

fn stopping() -> Status {
    status::from_refusal(&Refusal::new(Code::NodeStopping, "the node is stopping"))
}
