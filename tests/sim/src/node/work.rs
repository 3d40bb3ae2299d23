//! What the shell has under way, and what it brings the core when it is finished.

use std::sync::Arc;

use cybermesh_consensus::{Build, Failure, Input, SignedStatement};
use cybermesh_proto::BlockId;
use cybermesh_proto::agree::{Batch, Item};
use cybermesh_proto::wire::Verified;

use super::Node;
use crate::disk::{PayloadWrite, StateWrite};
use crate::world::Env;

/// Something finished.
pub enum Work {
    /// A signature.
    Signed(Box<SignedStatement>),
    /// A sync of the safety file.
    SafetySynced,
    /// The oldest write of the payload store.
    PayloadSynced,
    /// The oldest write of the state store.
    StateSynced,
    /// A block that was on disk already.
    Stored(BlockId),
    /// Batches that were on disk already.
    Held(BlockId),
    /// The block at the head of the executor's queue.
    Executed,
    /// The choice of payload.
    Build(Box<Build>),
    /// The check of an item that was handed in.
    Submitted(Box<Item>),
    /// The check of a batch.
    Checked(Arc<Verified<Batch>>),
    /// The desk's next turn.
    Turn,
    /// Time to look at what is overdue.
    Tick,
}

impl Work {
    /// A number for the trace.
    #[must_use]
    pub fn tag(&self) -> u64 {
        match self {
            Self::Signed(_) => 1,
            Self::SafetySynced => 2,
            Self::PayloadSynced => 3,
            Self::StateSynced => 4,
            Self::Stored(_) => 5,
            Self::Held(_) => 6,
            Self::Executed => 7,
            Self::Build(_) => 8,
            Self::Submitted(_) => 9,
            Self::Checked(_) => 10,
            Self::Turn => 11,
            Self::Tick => 12,
        }
    }

    fn is_sync(&self) -> bool {
        matches!(self, Self::SafetySynced | Self::PayloadSynced | Self::StateSynced)
    }
}

impl Node {
    /// Something is finished.
    pub fn finish(&mut self, env: &mut Env, work: Work) {
        if work.is_sync() && self.fail_next_sync.is_some() {
            env.inject("storage-error");
            env.checker.storage_failed(self.number);
            return self.feed(env, Input::Failed(Failure::Storage));
        }
        match work {
            Work::Signed(statement) => self.feed(env, Input::Signed(statement)),
            Work::SafetySynced => self.safety_synced(env),
            Work::PayloadSynced => self.payload_synced(env),
            Work::StateSynced => self.state_synced(env),
            Work::Stored(id) => self.feed(env, Input::Stored(id)),
            Work::Held(id) => self.feed(env, Input::BatchesAvailable(id)),
            Work::Executed => self.executed(env),
            Work::Build(build) => self.build(env, &build),
            Work::Submitted(item) => self.admit(env, *item),
            Work::Checked(batch) => self.judged(env, batch),
            Work::Turn => self.turn(env),
            Work::Tick => self.tick(env),
        }
    }

    fn safety_synced(&mut self, env: &mut Env) {
        let Some((generation, more)) = self.disks.safety.sync() else {
            return;
        };
        if more {
            self.sync_safety(env);
        }
        self.feed(env, Input::Persisted(generation));
    }

    fn payload_synced(&mut self, env: &mut Env) {
        match self.disks.payload.sync() {
            Some(PayloadWrite::Block(id, _)) => self.feed(env, Input::Stored(id)),
            Some(PayloadWrite::Batch(id, packet)) => self.stored(env, id, &packet),
            None => {}
        }
    }

    fn state_synced(&mut self, env: &mut Env) {
        match self.disks.state.sync() {
            Some(StateWrite::Applied(applied)) => self.applied(env, &applied),
            Some(StateWrite::StoredCertificate(certified)) => {
                self.feed(env, Input::CertificateStored(certified.decision.height));
            }
            None => {}
        }
    }
}
