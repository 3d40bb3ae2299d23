//! Builds a redrive: a request to execute an event again, signed by a service of the event's tenant.
//!
//! A redrive contains a proof that a block rejected the event, or that the stream skipped the event's
//! sequence number (a closed gap).

use cybermesh_executor::redrive::{ATTEMPTS_MAX, was_unused};
use cybermesh_executor::rows::{KeyRow, ProducerId, Redriven, Space, keys};
use cybermesh_keys::{KeySet, Signer as _};
use cybermesh_proto::audit::AuditEntry;
use cybermesh_proto::consensus::{Item, ItemKind};
use cybermesh_proto::event::SignedEvent;
use cybermesh_proto::message::pb::control::v1::{
    GapProof, Redrive, RejectionProof, SignedRedrive, redrive::Proof,
};
use cybermesh_proto::message::{redrive_signing_bytes, signature_list};
use cybermesh_proto::receipt::{DecisionProof, Receipt};
use cybermesh_proto::wire::{decode_canonical, encode_canonical};
use cybermesh_proto::{Code, Digest, Refusal};
use cybermesh_service::Failure;
use prost::Message as _;

use crate::stored::read_row;
use crate::{Backoff, Client, Cluster};

/// Number of polls for a certified height above the rejection. The polls take at least 20 s, and an idle
/// chain makes a block every 10 s.
const POLLS_MAX: u32 = 24;

/// An event that can take effect only through a redrive.
pub struct Candidate {
    /// The event of the dead letter.
    pub event: SignedEvent,
    /// The error code of the dead letter.
    pub code: String,
    /// The index of the audit leaf that closed the event's gap, if [`find_gaps`] found that leaf.
    pub gap: Option<u64>,
}

impl Candidate {
    /// Returns whether a gap proof is still missing. Nodes report the same code for a used and for a skipped
    /// sequence number.
    pub fn needs_gap(&self) -> bool {
        self.gap.is_none() && self.code == Code::EventSeqUsed.name()
    }
}

/// Searches the kept audit log, in one pass, for the leaves that closed the gaps of the candidates.
///
/// The search needs the permission `audit` for all tenants, so it runs only if a candidate needs it.
pub async fn find_gaps(client: &mut Client, candidates: &mut [Candidate]) -> Result<(), Failure> {
    if !candidates.iter().any(Candidate::needs_gap) {
        return Ok(());
    }
    let size = client.status().await?.1.map_or(0, |newest| newest.audit_log.size.get());
    let mut index = client.first_audit_leaf(size, 0).await?.index;
    while candidates.iter().any(Candidate::needs_gap) {
        let (decision, leaves, _) = client.audit_leaves(index, 0).await?;
        for leaf in leaves {
            if let AuditEntry::GapClosed(gap) = &leaf.entry {
                for candidate in candidates.iter_mut().filter(|candidate| was_unused(gap, &candidate.event)) {
                    candidate.gap = Some(index);
                }
            }
            index = index.saturating_add(1);
        }
        if index >= decision.audit_log.size.get() {
            break;
        }
    }
    Ok(())
}

/// Builds the signed redrive. The function returns `None` if an earlier redrive was applied.
pub async fn build(
    client: &mut Client,
    operator: &KeySet,
    candidate: &Candidate,
) -> Result<Option<Item>, Failure> {
    let refused = |refusal| Failure::refused("cannot redrive the event", refusal);
    let event = &candidate.event;
    if event.event().r#type.starts_with("Rule.") {
        let note = "the chain never retries a request about a rule: run the `cybermesh rule` command again";
        return Err(refused(Refusal::new(Code::RedriveRejected, note)));
    }
    let stream = event.event().stream;
    let seq = event.event().seq;
    let producer = ProducerId { tenant: &event.event().tenant, kid: event.producer() };
    let tried = client.row(keys::redriven(producer, stream, seq), 0).await?.proof.value;
    let tried: Redriven = tried.map(|row| read_row(row.as_slice())).transpose()?.unwrap_or_default();
    if tried.applied != 0 {
        return Ok(None);
    }
    if tried.attempts >= ATTEMPTS_MAX {
        let note = format!("all {ATTEMPTS_MAX} attempts are used: sign the event again with a new seq");
        return Err(refused(Refusal::new(Code::RedriveAttempt, note)));
    }
    let proof = match candidate.gap {
        Some(index) => Proof::Gap(gap(client, index).await?),
        None if candidate.needs_gap() => {
            return Err(refused(Refusal::new(
                Code::RedriveProof,
                "its sequence number was used: sign the event again with a new seq",
            )));
        }
        None => Proof::Rejection(rejection(client, event).await?),
    };
    let kid = operator.bundle().kid();
    let redrive = Redrive {
        chain: client.light_client().genesis().chain().0.as_bytes().to_vec(),
        operator: kid.0.as_bytes().to_vec(),
        origin: event.received().to_vec(),
        attempt: tried.attempts,
        transform: String::new(),
        proof: Some(proof),
    };
    let redrive = redrive.encode_to_vec();
    let signatures = signature_list(kid, operator.sign(&redrive_signing_bytes(&redrive))?);
    let item = ItemKind::Redrive.item(SignedRedrive { redrive, signatures }.encode_to_vec());
    item.map(Some).ok_or_else(|| refused(Refusal::new(Code::WireTooLarge, "the item exceeds the size limit")))
}

/// Returns the code with which the registry denies the event now. The key may have been revoked or amended
/// since the first rejection.
pub async fn denial(cluster: &Cluster, event: &SignedEvent) -> Result<Option<Code>, Failure> {
    let proven_row = cluster.client().await?.row(keys::by_kid(Space::Keys, &event.producer()), 0).await?;
    let Some(row) = proven_row.proof.value else { return Ok(Some(Code::AuthnDenyUnknownKey)) };
    let row: KeyRow = read_row(row.as_slice())?;
    Ok(match row.at(proven_row.decision.height) {
        None => Some(Code::AuthnDenyRevoked),
        Some(terms) if !terms.allows(&event.event().r#type) => Some(Code::AuthzDenyType),
        Some(_) => None,
    })
}

async fn gap(client: &mut Client, index: u64) -> Result<GapProof, Failure> {
    let (decision, leaves, path) = client.audit_leaves(index, 1).await?;
    let [leaf] = leaves.as_slice() else {
        return Err(Failure::not_found(format!("{} has no audit leaf {index}: try again", client.name())));
    };
    Ok(GapProof { leaf: encode_canonical(leaf), index, height: decision.height.get(), path: steps(&path) })
}

async fn rejection(client: &mut Client, event: &SignedEvent) -> Result<RejectionProof, Failure> {
    let refused = |note| Failure::refused("cannot redrive the event", Refusal::new(Code::RedriveProof, note));
    let mut backoff = Backoff::default();
    for _ in 0..POLLS_MAX {
        let proven = client.item_by_newest(event.id()).await?;
        let proven = proven.ok_or_else(|| refused("no block has rejected the event"))?;
        let receipt: Receipt = decode_canonical(&proven.receipt)
            .map_err(|refusal| Failure::refused("cannot decode a verified receipt", refusal))?;
        if let DecisionProof::History(newer) = &receipt.decision_proof {
            return Ok(RejectionProof {
                leaf: encode_canonical(&receipt.leaf),
                tx_path: steps(&receipt.path),
                decision: encode_canonical(&receipt.decision),
                history_size: newer.decision.height.get(),
                history_path: steps(&newer.path),
            });
        }
        // No height above the rejection is certified yet.
        backoff.wait().await;
    }
    Err(refused("no height above the rejection is certified; check `cybermesh status`"))
}

fn steps(path: &[Digest]) -> Vec<Vec<u8>> {
    path.iter().map(|step| step.as_bytes().to_vec()).collect()
}
