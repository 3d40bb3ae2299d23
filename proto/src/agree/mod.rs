//! Agreement: what validators say to each other, and what q of them together prove.
//!
//! A **statement** is what a validator signs; [`Signed`] puts author and signature beside it; a certificate is a
//! statement with the signatures of exactly q validators. Every statement names its chain and epoch, and is
//! signed in the domain of its kind, so none can be taken for another. Checks come in one order: shape, who,
//! how many, how long, and only then arithmetic.

mod attestation;
mod batch;
mod catch_up;
mod certificate;
mod committee;
mod decision;
mod epoch_change;
mod evidence;
mod header;
mod heads;
mod heartbeat;
mod index_set;
mod item;
mod proposal;
mod quorum;
#[cfg(test)]
mod quorum_tests;
mod recovery;
mod report;
mod statement;
mod timeout;
mod validator_set;
mod vote;

pub use attestation::{Attestation, AttestationStatement, DecisionCertificate};
pub use batch::{Batch, BatchHeader, BatchRef};
pub use catch_up::{Block, BlocksResponse, Branch, CatchUpResponse, Position, SyncRequest};
pub use certificate::QuorumSignatures;
pub use committee::{Committee, EpochRoot};
pub use decision::{Decision, LogState, Outbox};
pub use epoch_change::EpochChange;
pub use evidence::{Evidence, Pair};
pub use header::{Anchor, Header};
pub use heads::{OutboxHeads, TopicHeads};
pub use heartbeat::{Heartbeat, HeartbeatStatement};
pub use index_set::IndexSet;
pub use item::{Item, ItemKind};
pub use proposal::{Proposal, ProposalStatement};
pub use quorum::{check_quorum, faults, quorum};
pub use recovery::{
    Entry, OwnStatements, OwnStatementsRequest, RecoveryReport, RecoveryReportStatement, RecoveryRequest,
};
pub use report::{RunEnd, RunReport, RunReportStatement};
pub use statement::{Signed, Slotted, Statement};
pub use timeout::{Claim, Tc, Timeout, TimeoutStatement};
pub use validator_set::{Validator, ValidatorSet};
pub use vote::{Qc, Vote, VoteStatement};
