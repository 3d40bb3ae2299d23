//! The context for verifying consensus messages: the chain, the epoch, its validators and its root
//! block.

use super::{Decision, ValidatorSet, quorum};
use crate::keys::{Scheme, SignatureCheck};
use crate::refusal::ensure_with;
use crate::wire::{Decoded, Verified, Wire};
use crate::{BlockId, ChainId, Code, Digest, Epoch, Height, Refusal};

/// The block that an epoch starts from. The root counts as certified in view 0.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct EpochRoot {
    /// The height.
    pub height: Height,
    /// The block id.
    pub block: BlockId,
}

/// The validators of one epoch, with the context that is needed to verify their statements and
/// certificates.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Committee {
    /// The chain, by its genesis hash.
    pub chain: ChainId,
    /// The epoch.
    pub epoch: Epoch,
    /// The signature scheme of the validators.
    pub scheme: Scheme,
    /// The validators.
    pub set: ValidatorSet,
    /// The block that the epoch starts from.
    pub root: EpochRoot,
    /// The protocol version of the epoch.
    pub protocol: u32,
    /// The hash of the set, computed once: every check of a decision certificate compares it.
    set_hash: Digest,
}

impl Committee {
    /// The committee of an epoch.
    #[must_use]
    pub fn new(
        chain: ChainId,
        epoch: Epoch,
        scheme: Scheme,
        set: ValidatorSet,
        root: EpochRoot,
        protocol: u32,
    ) -> Self {
        let set_hash = set.hash();
        Self {
            chain,
            epoch,
            scheme,
            set,
            root,
            protocol,
            set_hash,
        }
    }

    /// Returns the hash of the validator set.
    #[must_use]
    pub const fn set_hash(&self) -> Digest {
        self.set_hash
    }

    /// The number of signatures of a certificate.
    #[must_use]
    pub fn quorum(&self) -> usize {
        quorum(self.set.n())
    }

    /// Returns the committee of the next epoch, given the decision that ends this epoch.
    #[must_use]
    pub fn after(&self, last: &Decision, next: ValidatorSet) -> Self {
        let root = EpochRoot {
            height: last.height,
            block: last.block,
        };
        Self::new(
            self.chain,
            self.epoch.next(),
            self.scheme,
            next,
            root,
            last.next_protocol_version,
        )
    }

    /// Refuses a message of another chain or epoch, before any key is looked up.
    pub(crate) fn check_chain_and_epoch(
        &self,
        chain: ChainId,
        epoch: Epoch,
    ) -> Result<(), Refusal> {
        ensure_with(chain == self.chain, Code::ChainOther, || {
            format!(
                "the message belongs to chain {chain:?}, not {:?}",
                self.chain
            )
        })?;
        self.check_epoch(epoch)
    }

    pub(crate) fn check_epoch(&self, epoch: Epoch) -> Result<(), Refusal> {
        ensure_with(epoch == self.epoch, Code::EpochOther, || {
            format!("the message belongs to epoch {epoch}, not {}", self.epoch)
        })
    }
}

/// A message that can be verified with the keys of its epoch.
pub trait Checked: Wire {
    /// Runs the cheap checks on all nested certificates: the signers, their number and the
    /// signature lengths.
    fn check_form(&self, _committee: &Committee) -> Result<(), Refusal> {
        Ok(())
    }

    /// Checks every signature.
    fn check(&self, committee: &Committee, signatures: &dyn SignatureCheck) -> Result<(), Refusal>;
}

impl<T: Checked> Decoded<T> {
    /// Checks all counts and lengths, and then verifies every signature.
    pub fn verify(
        self,
        committee: &Committee,
        signatures: &dyn SignatureCheck,
    ) -> Result<Verified<T>, Refusal> {
        self.untrusted().check_form(committee)?;
        self.untrusted().check(committee, signatures)?;
        Ok(self.assume_verified())
    }
}
