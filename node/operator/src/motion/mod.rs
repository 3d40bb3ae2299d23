//! Builds, signs and submits motions: the changes that k of n administrators sign.
//!
//! A motion's file is an encoded `SignedGovernance`. Administrators sign it in any order, and need
//! no node for that. [`Motion::advance`] counts the signatures against the proven administrators,
//! and submits the motion when they suffice. A motion is never sent to another chain than its own.

mod headline;
mod upgrade;

use std::path::Path;
use std::time::Duration;

use cybermesh_client::{Client, Cluster, Sent};
use cybermesh_keys::{KeySet, Signer as _};
use cybermesh_model::rows::{Administrators, SeenTransaction, Space, keys};
use cybermesh_proto::consensus::{Decision, ItemKind};
use cybermesh_proto::limits::GOVERNANCE_BYTES_MAX;
use cybermesh_proto::message::SignedGovernance;
use cybermesh_proto::message::pb::control::v1::governance_transaction::Action;
use cybermesh_proto::message::pb::control::v1::{
    GovernanceTransaction, SignedGovernance as Message,
};
use cybermesh_proto::protocol::Protocol;
use cybermesh_proto::{ChainId, Code, Digest, ItemId, Refusal};
use cybermesh_service::{Exit, Failure, files};
pub use headline::{PolicyChangeError, checked_policy, headline, parameters};
use prost::Message as _;
pub use upgrade::check_upgrade;

/// A motion is valid for at most 89 days. The chain allows one more, so the signer's clock need not
/// be exact.
pub const VALID_MS_MAX: u64 = Protocol::RELEASED.valid_ms_max - 86_400_000;
/// A client waits 60 s for the outcome by default.
pub const WITHIN_S: u32 = 60;

/// A change with the signatures that it has so far.
#[derive(Clone)]
pub struct Motion {
    /// The content of the motion's file.
    pub bytes: Vec<u8>,
    /// The decoded bytes.
    pub signed: SignedGovernance,
}

/// The stage that a motion has reached.
pub enum Stage {
    /// The motion was not submitted, because it needs this number of signatures in total.
    NeedsSignatures(usize),
    /// The motion has no proven outcome, and may still be applied.
    Undecided(Failure),
    /// The chain has applied or rejected the motion. With 0 attempts, it had done so before.
    Decided(Box<Sent>),
    /// The chain has decided the motion at this height, but no node shows the outcome to this
    /// client.
    Unreadable(u64),
}

/// What the state says about a motion.
enum Reading {
    /// The motion is undecided, and these administrators may sign it.
    Open(Administrators),
    /// The chain has decided the motion at this height.
    Closed(u64),
}

impl Motion {
    /// Builds a motion without any signature, and checks its shape as the nodes do.
    pub fn new(
        chain: ChainId,
        until_ms: u64,
        reason: &str,
        action: Action,
    ) -> Result<Self, Failure> {
        let mut nonce = vec![0; 16];
        getrandom::fill(&mut nonce).map_err(|error| {
            Failure::usage(
                format!("cannot read random bytes from the system: {error}"),
                "try again",
            )
        })?;

        let transaction = GovernanceTransaction {
            chain: chain.0.as_bytes().to_vec(),
            valid_until_ms: until_ms,
            nonce,
            reason: reason.to_owned(),
            action: Some(action),
        };
        let message = Message {
            transaction: transaction.encode_to_vec(),
            signatures: Vec::new(),
        };
        Self::decode(
            message.encode_to_vec(),
            "the motion is invalid and was not written",
        )
    }

    /// Reads a motion's file; `-` is standard input.
    pub fn read(file: &Path) -> Result<Self, Failure> {
        Self::decode(
            files::read(file, GOVERNANCE_BYTES_MAX)?,
            &format!("cannot decode {}", file.display()),
        )
    }

    fn decode(bytes: Vec<u8>, what: &str) -> Result<Self, Failure> {
        let signed = SignedGovernance::decode_proposed(&bytes)
            .map_err(|why| Failure::failed_check(what, why))?;
        Ok(Self { bytes, signed })
    }

    /// Adds signatures. An administrator who signs twice counts once.
    pub fn signed_by(mut self, administrators: &[KeySet]) -> Result<Self, Failure> {
        for keys in administrators {
            let signatures = keys.sign(&self.signed.signing_bytes())?;
            let bytes = self.signed.signed_by(keys.key_list().kid(), signatures);
            self = Self::decode(bytes, "cannot add the signature to the motion")?;
        }
        Ok(self)
    }

    /// Returns the chain that the motion names.
    pub fn chain(&self) -> ChainId {
        ChainId(Digest::from_slice(&self.signed.transaction().chain).unwrap_or(Digest::ZERO))
    }

    /// Refuses a motion of another chain.
    pub fn check_chain(&self, chain: ChainId) -> Result<(), Failure> {
        if self.chain() == chain {
            return Ok(());
        }
        let refusal = Refusal::new(
            Code::ChainOther,
            format!("it names {}, not {chain}", self.chain()),
        );
        let remedy = "check CYBERMESH_HOME, --genesis and the origin of the file";
        Err(Failure::failed_check("the motion is for another chain", refusal).with_remedy(remedy))
    }

    /// Submits the motion, unless it lacks signatures or is decided already. A signature of a key
    /// that is no current administrator ends with a failure that [`names_stranger`] recognises.
    pub async fn advance(&self, cluster: &Cluster, within_s: u32) -> Result<Stage, Failure> {
        self.check_chain(cluster.chain)?;
        // A single node could hide the current administrators or the outcome behind an old state.
        let reading = cluster.read_newest(async |mut client| {
            client
                .at_one_height(async |client| self.reading(client).await)
                .await
        });
        let administrators = match reading.await? {
            Reading::Open(administrators) => administrators,
            Reading::Closed(height) => return Ok(self.earlier_outcome(cluster, height).await),
        };

        let signers = self.signed.signers();
        for kid in signers.iter() {
            let is_administrator = administrators
                .keys
                .iter()
                .any(|key_list| key_list.kid() == *kid);
            if !is_administrator {
                let what = format!("the signing key {kid} is not an administrator of this chain");
                let remedy = "only current administrators may sign; `cybermesh key show FILE` prints a key's id";
                return Err(Failure::usage(what, remedy));
            }
        }

        let needed = self.signed.threshold(administrators.threshold.into());
        if signers.len() < needed {
            return Ok(Stage::NeedsSignatures(needed));
        }

        // A single administrator suffices only while the state has room for such changes.
        let result = self.submit(cluster, within_s).await;
        let has_no_room = match &result {
            Ok(Stage::Decided(sent)) => sent.proven.verified.outcome == Code::GovernanceQuorumLost,
            Ok(Stage::Undecided(failure)) | Err(failure) => {
                failure.refusal_code() == Some(Code::GovernanceQuorumLost)
            }
            Ok(_) => false,
        };
        let quorum = usize::from(administrators.threshold);
        if has_no_room && signers.len() < quorum {
            return Ok(Stage::NeedsSignatures(quorum));
        }
        result
    }

    /// Reads the receipt of a motion that the chain has decided at this height.
    async fn earlier_outcome(&self, cluster: &Cluster, height: u64) -> Stage {
        let id = self.signed.id();
        let read = cluster.read(async |mut client| {
            let proven = client.past_item(id).await?;
            Ok(Sent {
                proven: proven.ok_or_else(|| client.no_outcome(id))?,
                node: client.name().to_owned(),
                attempts: 0,
            })
        });
        match read.await {
            Ok(sent) => Stage::Decided(Box::new(sent)),
            Err(_) => Stage::Unreadable(height),
        }
    }

    /// Reads from one node whether the motion is decided, and else who may sign it.
    async fn reading(&self, client: &mut Client) -> Result<Reading, Failure> {
        let (decision, administrators) = client.administrators().await?;
        let height = decision.height.get();

        // The state marks a decided motion until its last valid time. Within that time, a node
        // cannot call it open. Afterwards it reads as open, and the chain refuses it as expired.
        let id = self.signed.id();
        let marker = keys::seen(self.signed.transaction().valid_until_ms, &id);
        Ok(
            match client
                .row(marker, height)
                .await?
                .read::<SeenTransaction>()?
            {
                Some(seen) => Reading::Closed(seen.height.get()),
                None => Reading::Open(administrators),
            },
        )
    }

    /// Sends the motion until it has an outcome, and leaves it to the nodes to count the
    /// signatures. The stage is [`Stage::Decided`] or [`Stage::Undecided`].
    pub async fn submit(&self, cluster: &Cluster, within_s: u32) -> Result<Stage, Failure> {
        self.check_chain(cluster.chain)?;
        let within = Duration::from_secs(within_s.into());
        match cluster
            .submit(ItemKind::Governance, self.bytes.clone(), within)
            .await
        {
            Ok(sent) => Ok(Stage::Decided(Box::new(sent))),
            Err(failure) if failure.exit == Exit::OutcomeUnknown => Ok(Stage::Undecided(failure)),
            Err(failure) => Err(failure),
        }
    }

    /// Fails if the chain has provably rejected the motion. Every other stage passes, so `Ok` does
    /// not mean "applied".
    pub fn check_outcome(&self, stage: &Stage) -> Result<(), Failure> {
        let Stage::Decided(sent) = stage else {
            return Ok(());
        };
        let verified = &sent.proven.verified;
        if verified.outcome == Code::GovernanceApplied {
            return Ok(());
        }
        let item = format!(
            "the motion {} at height {}",
            self.signed.id(),
            verified.height
        );
        let what = format!("not applied: {}", headline(&self.signed));
        Err(rejected(what, verified.outcome.refusal(&item)))
    }
}

/// Describes a change that the chain's rules forbid. The rejection is proven, so the exit code is
/// not that of a failed verification.
fn rejected(what: impl Into<String>, refusal: Refusal) -> Failure {
    Failure {
        exit: Exit::Error,
        ..Failure::failed_check(what, refusal)
    }
}

/// Signs a change with unlocked keys, submits it, and fails unless the chain applies it.
///
/// The caller holds enough administrators' keys, as the demo does. The motion is new, so the checks
/// of [`Motion::advance`] are left to the nodes.
pub async fn apply_now(
    cluster: &Cluster,
    administrators: &[KeySet],
    reason: &str,
    action: Action,
) -> Result<(), Failure> {
    // The limit is a day below the chain's 90 days, so this clock may be ahead of the chain's.
    let until_ms = cluster.now_ms().saturating_add(VALID_MS_MAX);
    let motion = Motion::new(cluster.chain, until_ms, reason, action)?.signed_by(administrators)?;

    // `submit` returns only `Decided` or `Undecided`. An undecided motion may still be applied
    // until `until_ms`.
    match motion.submit(cluster, WITHIN_S).await? {
        Stage::Undecided(failure) => Err(failure),
        stage => motion.check_outcome(&stage),
    }
}

/// Returns whether [`Motion::advance`] has found a signer who is no administrator. A node's refusal
/// never counts.
pub fn names_stranger(failure: &Failure) -> bool {
    failure.exit == Exit::Usage && failure.because.is_none()
}

/// Returns the ids of the decided motions whose last valid time has not passed. Completeness is
/// not proven.
pub async fn recent_motions(
    client: &mut Client,
    decision: &Decision,
) -> Result<Vec<ItemId>, Failure> {
    let (_, seen) = client
        .all_rows(keys::below(Space::Seen, None), decision.height.get())
        .await?;
    // The name has 8 bytes for the last valid time, and then the id.
    let ids = seen.keys().filter_map(|key| keys::name_of(key).get(8..));
    Ok(ids.filter_map(Digest::from_slice).map(ItemId).collect())
}
