//! A chain that is followed from its genesis: what a client keeps between the answers of a node it does not trust.

use cybermesh_proto::agree::{Committee, Decision, EpochChange};
use cybermesh_proto::genesis::TrustedGenesis;
use cybermesh_proto::keys::SignatureCheck;
use cybermesh_proto::receipt::Grounds;
use cybermesh_proto::{Epoch, Refusal};

use crate::Standing;
use crate::epochs::KnownEpochs;
use crate::ground::top;

/// The epochs of a chain as far as they were shown, and how each one ended.
///
/// **Promise**: what [`Self::prove`] accepts was decided by a quorum of a committee to which epoch changes lead from the genesis,
/// and contradicts nothing that was accepted before. A refusal changes nothing.
pub struct Followed {
    genesis: TrustedGenesis,
    known: KnownEpochs,
    /// The lowest epoch with whose keys anything was proven.
    rests_on: Option<Epoch>,
}

impl Followed {
    /// The chain of a genesis, at its first epoch.
    #[must_use]
    pub fn new(genesis: TrustedGenesis) -> Self {
        Self { known: KnownEpochs::begin(&genesis), genesis, rests_on: None }
    }

    /// Where it begins.
    #[must_use]
    pub const fn genesis(&self) -> &TrustedGenesis {
        &self.genesis
    }

    /// The newest epoch whose validators are known.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        self.known.newest().epoch
    }

    /// Its validators.
    #[must_use]
    pub fn committee(&self) -> &Committee {
        self.known.newest()
    }

    /// The validators of an epoch that was followed.
    pub fn committee_of(&self, epoch: Epoch) -> Result<&Committee, Refusal> {
        self.known.committee(epoch)
    }

    /// An epoch that has ended and whose keys something proven rests on, the lowest one: who stole them could have made it since.
    #[must_use]
    pub fn retired(&self) -> Option<Epoch> {
        self.rests_on.filter(|epoch| self.known.has_ended(*epoch))
    }

    /// Goes on to the next epoch by the epoch change out of the newest one.
    pub fn enter(
        &mut self,
        epoch_change: &EpochChange,
        signatures: &dyn SignatureCheck,
    ) -> Result<(), Refusal> {
        self.known.extend(epoch_change, signatures)
    }

    /// Proves a decision.
    pub fn prove(
        &mut self,
        decision: &Decision,
        grounds: &Grounds,
        signatures: &dyn SignatureCheck,
    ) -> Result<Standing, Refusal> {
        let top = top(decision, grounds, self.genesis.chain())?;
        let standing = self.known.prove(decision, top, signatures)?;
        self.rests_on = Some(self.rests_on.map_or(top.0.epoch, |lowest| lowest.min(top.0.epoch)));
        Ok(standing)
    }
}
