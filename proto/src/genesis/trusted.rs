//! Authenticates a genesis against a trusted hash.

use super::Genesis;
use crate::consensus::{Committee, EpochRoot};
use crate::keys::SignatureCheck;
use crate::refusal::ensure;
use crate::wire::{decode_canonical, encode_canonical};
use crate::{ChainId, Code, Epoch, Refusal};

/// A valid genesis that matches the trusted hash.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TrustedGenesis {
    genesis: Genesis,
    chain: ChainId,
}

impl TrustedGenesis {
    /// Decodes and validates a genesis. The hash is compared first, so untrusted bytes are never parsed.
    pub fn open(bytes: &[u8], trusted: ChainId, signatures: &dyn SignatureCheck) -> Result<Self, Refusal> {
        use crate::wire::Wire as _;
        let fits = bytes.len() <= Genesis::BYTES_MAX;
        ensure(fits, Code::WireTooLarge, || {
            format!("the genesis is too large: {} bytes", bytes.len()).into()
        })?;
        let found = ChainId(crate::hash::tagged(crate::domain::Domain::GENESIS, bytes));
        ensure(found == trusted, Code::GenesisOther, || {
            format!("the genesis hash is {found}, but the trusted hash is {trusted}").into()
        })?;
        let genesis: Genesis = decode_canonical(bytes)?;
        genesis.check(signatures)?;
        Ok(Self { genesis, chain: found })
    }

    /// Validates a locally created genesis.
    pub fn from_local(genesis: Genesis, signatures: &dyn SignatureCheck) -> Result<Self, Refusal> {
        let chain = genesis.chain();
        Self::open(&encode_canonical(&genesis), chain, signatures)
    }

    /// The content.
    #[must_use]
    pub fn genesis(&self) -> &Genesis {
        &self.genesis
    }

    /// Returns the chain id.
    #[must_use]
    pub fn chain(&self) -> ChainId {
        self.chain
    }

    /// The committee of epoch 0.
    #[must_use]
    pub fn committee(&self) -> Committee {
        let first = self.genesis.first_header();
        let root = EpochRoot { height: first.height, block: first.id() };
        let (scheme, set) = (self.genesis.scheme, self.genesis.validators.clone());
        Committee::new(self.chain, Epoch::ZERO, scheme, set, root, self.genesis.protocol_version)
    }
}
