//! Timeouts, and the timeout certificate (TC) that a quorum of timeouts forms.

use serde_tuple::{Deserialize_tuple, Serialize_tuple};

use super::certificate::check_signer_count;
use super::{Checked, Committee, IndexSet, Qc, Signed, Slotted, Statement, impl_statement};
use crate::domain::Domain;
use crate::keys::{SignatureCheck, ValidatorSignature};
use crate::limits::{GOSSIP_BYTES_MAX, TC_BYTES_MAX, VALIDATORS_MAX};
use crate::refusal::ensure;
use crate::wire::{List, Wire};
use crate::{BlockId, ChainId, Code, Epoch, Refusal, ValidatorIndex, View};

/// The statement that a validator signs when it times out in a view.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize_tuple, Deserialize_tuple)]
pub struct TimeoutStatement {
    /// The chain.
    pub chain: ChainId,
    /// The epoch.
    pub epoch: Epoch,
    /// The view that timed out.
    pub view: View,
    /// The view of the author's highest QC. This view is the author's *claim*.
    pub hqc_view: View,
    /// The block of that QC.
    pub hqc_block: BlockId,
}

/// A timeout message: the signed statement, and the certificates that bring a lagging node to its
/// view.
///
/// The signature does not cover the certificates. The certificates are self-authenticating, and a
/// sender may replace them with newer certificates.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize_tuple, Deserialize_tuple)]
pub struct Timeout {
    /// The signed timeout.
    pub timeout: Signed<TimeoutStatement>,
    /// A QC of at least the claimed view.
    pub high_qc: Qc,
    /// The TC with which the author entered the view, unless the author entered with a QC.
    pub entry: Option<Tc>,
}

/// A validator's timeout inside a TC.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize_tuple, Deserialize_tuple)]
pub struct Claim {
    /// The validator that timed out.
    pub author: ValidatorIndex,
    /// The view of the author's highest QC.
    pub hqc_view: View,
    /// The block of that QC.
    pub hqc_block: BlockId,
    /// The author's signature over its timeout statement.
    pub signature: ValidatorSignature,
}

/// Proof that a quorum timed out in one view. A TC includes a QC that is at least as high as every
/// claim.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize_tuple, Deserialize_tuple)]
pub struct Tc {
    /// The epoch.
    pub epoch: Epoch,
    /// The view that timed out.
    pub view: View,
    /// The claims, ascending by author.
    pub claims: List<Claim, VALIDATORS_MAX>,
    /// A QC of a view at or above every claim.
    pub high_qc: Qc,
}

impl Tc {
    /// Returns the highest QC view that an author of this TC claimed.
    #[must_use]
    pub fn highest_claim(&self) -> View {
        self.claims
            .iter()
            .map(|claim| claim.hqc_view)
            .max()
            .unwrap_or_default()
    }

    /// Returns the statement that the author of a claim signed.
    #[must_use]
    pub fn statement(&self, chain: ChainId, claim: &Claim) -> TimeoutStatement {
        let Claim {
            hqc_view,
            hqc_block,
            ..
        } = *claim;
        TimeoutStatement {
            chain,
            epoch: self.epoch,
            view: self.view,
            hqc_view,
            hqc_block,
        }
    }
}

impl_statement!(
    TimeoutStatement,
    Domain::TIMEOUT,
    "signed timeout statement"
);

impl Slotted for TimeoutStatement {
    fn slot(&self) -> u64 {
        self.view.get()
    }
}

impl Wire for TimeoutStatement {
    const NAME: &'static str = "timeout statement";
    /// The limit covers five fields, two of them hashes.
    const BYTES_MAX: usize = 256;

    fn check_shape(&self) -> Result<(), Refusal> {
        let below = self.hqc_view < self.view;
        ensure(
            below,
            Code::CertificateClaim,
            "the claimed QC is not older than the view that timed out",
        )
    }
}

impl Wire for Timeout {
    const NAME: &'static str = "timeout";
    const BYTES_MAX: usize = GOSSIP_BYTES_MAX;

    fn check_shape(&self) -> Result<(), Refusal> {
        let timeout = &self.timeout.statement;
        timeout.check_shape()?;
        self.high_qc.check_shape()?;
        let newest = self.high_qc.view >= timeout.hqc_view;
        let proves = self.high_qc.epoch == timeout.epoch && newest;
        ensure(
            proves,
            Code::CertificateClaim,
            "the QC of the timeout does not support its claim",
        )?;

        let Some(entry) = &self.entry else {
            let enters = self.high_qc.view.next() >= timeout.view;
            return ensure(
                enters,
                Code::WireView,
                "no certificate justifies the view of the timeout",
            );
        };
        entry.check_shape()?;
        let enters = entry.epoch == timeout.epoch && entry.view.next() == timeout.view;
        ensure(
            enters,
            Code::WireView,
            "the TC of the timeout is not from the previous view",
        )
    }
}

impl Checked for Timeout {
    fn check_form(&self, committee: &Committee) -> Result<(), Refusal> {
        self.timeout.check_form(committee)?;
        self.high_qc.check_form(committee)?;
        self.entry
            .as_ref()
            .map_or(Ok(()), |entry| entry.check_form(committee))
    }

    fn check(&self, committee: &Committee, signatures: &dyn SignatureCheck) -> Result<(), Refusal> {
        self.timeout.check(committee, signatures)?;
        self.high_qc.check(committee, signatures)?;
        self.entry
            .as_ref()
            .map_or(Ok(()), |entry| entry.check(committee, signatures))
    }
}

impl Wire for Tc {
    const NAME: &'static str = "timeout certificate";
    const BYTES_MAX: usize = TC_BYTES_MAX;

    fn check_shape(&self) -> Result<(), Refusal> {
        self.high_qc.check_shape()?;
        let ascending = self.claims.is_sorted_by(|a, b| a.author < b.author);
        ensure(
            ascending,
            Code::CertificateSigners,
            "the claims are not strictly ascending by author",
        )?;

        let highest = self.highest_claim();
        let below = highest < self.view;
        ensure(
            below,
            Code::CertificateClaim,
            "a claimed QC is not older than the view that timed out",
        )?;
        let newest = self.high_qc.view >= highest;
        let proven = self.high_qc.epoch == self.epoch && newest;
        ensure(
            proven,
            Code::CertificateClaim,
            "the QC is older than the highest claim",
        )
    }
}

impl Checked for Tc {
    fn check_form(&self, committee: &Committee) -> Result<(), Refusal> {
        committee.check_epoch(self.epoch)?;
        let authors: IndexSet = self.claims.iter().map(|claim| claim.author).collect();
        check_signer_count(committee, authors)?;
        for claim in self.claims.iter() {
            claim.signature.check_length(committee.scheme)?;
        }
        self.high_qc.check_form(committee)
    }

    fn check(&self, committee: &Committee, signatures: &dyn SignatureCheck) -> Result<(), Refusal> {
        self.check_form(committee)?;
        for claim in self.claims.iter() {
            let message = self.statement(committee.chain, claim).signing_bytes();
            let validator = committee.set.get(claim.author)?;
            claim
                .signature
                .check(committee.scheme, validator, &message, signatures)?;
        }
        self.high_qc.check(committee, signatures)
    }
}
