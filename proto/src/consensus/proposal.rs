//! A leader's proposal: a header, the certificates that justify it, and the batches it orders.
//!
//! The leader signs both the block id and a hash of the certificates and batch references. A peer
//! that forwards a proposal therefore cannot replace or remove any part without invalidating the
//! signature.

use std::collections::BTreeSet;

use serde_tuple::{Deserialize_tuple, Serialize_tuple};

use super::{BatchRef, Checked, Committee, Header, Qc, Signed, Slotted, Tc, impl_statement};
use crate::domain::Domain;
use crate::hash::tagged;
use crate::keys::{SignatureCheck, ValidatorSignature};
use crate::limits::{BLOCK_BATCHES_MAX, GOSSIP_BYTES_MAX};
use crate::merkle::BlockTree;
use crate::refusal::ensure;
use crate::wire::{List, Wire, encode_canonical};
use crate::{BlockId, ChainId, Code, Count, Digest, Epoch, Height, Refusal, View};

/// The statement that a leader signs.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize_tuple, Deserialize_tuple)]
pub struct ProposalStatement {
    /// The chain.
    pub chain: ChainId,
    /// The epoch.
    pub epoch: Epoch,
    /// The view of the proposal.
    pub view: View,
    /// The block's height.
    pub height: Height,
    /// The block id.
    pub block: BlockId,
    /// The hash of QC, TC and batch references.
    pub carried: Digest,
}

/// A proposal as it is sent.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize_tuple, Deserialize_tuple)]
pub struct Proposal {
    /// The header; its proposer is the author.
    pub header: Header,
    /// The certificate of the parent.
    pub qc: Qc,
    /// The TC of the previous view, unless the QC is from that view.
    pub tc: Option<Tc>,
    /// The batches, in execution order.
    pub batches: List<BatchRef, BLOCK_BATCHES_MAX>,
    /// The leader's signature.
    pub signature: ValidatorSignature,
}

impl Proposal {
    /// Hashes the certificates and batch references that accompany a header.
    #[must_use]
    pub fn carried(qc: &Qc, tc: Option<&Tc>, batches: &[BatchRef]) -> Digest {
        tagged(Domain::CARRIED, &encode_canonical(&(qc, tc, batches)))
    }

    /// Computes the value of [`Header::payload_root`] for these references.
    #[must_use]
    pub fn payload_root(batches: &[BatchRef]) -> Digest {
        let encoded: Vec<_> = batches.iter().map(encode_canonical).collect();
        BlockTree::new(encoded.iter().map(Vec::as_slice)).root()
    }

    /// Returns the signed statement without the certificates, as used in evidence.
    #[must_use]
    pub fn signed(&self) -> Signed<ProposalStatement> {
        let header = &self.header;
        let statement = ProposalStatement {
            chain: header.chain,
            epoch: header.epoch,
            view: header.view,
            height: header.height,
            block: header.id(),
            carried: Self::carried(&self.qc, self.tc.as_ref(), &self.batches),
        };
        Signed {
            statement,
            author: header.proposer,
            signature: self.signature.clone(),
        }
    }
}

impl_statement!(
    ProposalStatement,
    Domain::PROPOSAL,
    "signed proposal statement"
);

impl Slotted for ProposalStatement {
    fn slot(&self) -> u64 {
        self.view.get()
    }

    /// Two proposals of the same block are not an equivocation, even if their certificates differ.
    fn content(&self) -> Vec<u8> {
        self.block.0.as_bytes().to_vec()
    }
}

impl Wire for ProposalStatement {
    const NAME: &'static str = "proposal statement";
    /// The limit covers six fields, three of them hashes.
    const BYTES_MAX: usize = 256;

    fn check_shape(&self) -> Result<(), Refusal> {
        ensure(
            self.view > View::ZERO,
            Code::WireView,
            "view 0 has no leader",
        )
    }
}

impl Wire for Proposal {
    const NAME: &'static str = "proposal";
    const BYTES_MAX: usize = GOSSIP_BYTES_MAX;

    fn check_shape(&self) -> Result<(), Refusal> {
        let header = &self.header;
        header.check_shape()?;
        self.qc.check_shape()?;
        self.tc.as_ref().map_or(Ok(()), Wire::check_shape)?;
        check_block(header, &self.qc, &self.batches)?;
        self.check_entry()
    }
}

impl Proposal {
    /// Checks that the proposal has a TC if and only if its QC is not from the previous view.
    fn check_entry(&self) -> Result<(), Refusal> {
        let header = &self.header;
        let follows = self.qc.view.next() == self.header.view;
        let enters = match &self.tc {
            None => follows,
            Some(tc) => !follows && tc.epoch == header.epoch && tc.view.next() == header.view,
        };
        ensure(
            enters,
            Code::WireView,
            "the certificates do not justify the view of the proposal",
        )
    }
}

/// Checks that the QC certifies the header's parent, and that the batches match the header and are
/// distinct.
pub(super) fn check_block(header: &Header, qc: &Qc, batches: &[BatchRef]) -> Result<(), Refusal> {
    ensure(
        header.view > View::ZERO,
        Code::WireView,
        "view 0 has no leader",
    )?;
    let certified = qc.epoch == header.epoch
        && qc.view < header.view
        && qc.block == header.parent
        && qc.height.next() == header.height
        && qc.hash(header.chain) == header.qc_hash;
    ensure(
        certified,
        Code::ProposalParent,
        "the QC does not certify the parent",
    )?;

    let count = u64::try_from(batches.len()).ok().map(Count::new);
    let payload =
        count == Some(header.batch_count) && Proposal::payload_root(batches) == header.payload_root;
    ensure(
        payload,
        Code::ProposalPayload,
        "the batches do not match the header",
    )?;

    let mut seen = BTreeSet::new();
    let once = batches.iter().all(|batch| seen.insert(batch.id));
    ensure(
        once,
        Code::ProposalPayload,
        "the block contains a batch twice",
    )
}

impl Checked for Proposal {
    fn check_form(&self, committee: &Committee) -> Result<(), Refusal> {
        self.signed().check_form(committee)?;
        self.qc.check_form(committee)?;
        self.tc
            .as_ref()
            .map_or(Ok(()), |tc| tc.check_form(committee))
    }

    fn check(&self, committee: &Committee, signatures: &dyn SignatureCheck) -> Result<(), Refusal> {
        self.signed().check(committee, signatures)?;
        self.qc.check(committee, signatures)?;
        self.tc
            .as_ref()
            .map_or(Ok(()), |tc| tc.check(committee, signatures))
    }
}
