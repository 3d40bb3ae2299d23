//! Finds the proofs that a stream has skipped the sequence numbers of events, and closed that gap.

use std::sync::Arc;

use cybermesh_client::{Client, Cluster};
use cybermesh_model::redrive::was_unused;
use cybermesh_model::rows::{KeyListRow, KeyRow, Space, keys};
use cybermesh_proto::audit::AuditEntry;
use cybermesh_proto::event::SignedEvent;
use cybermesh_proto::event::{Demand, Signer};
use cybermesh_proto::message::pb::control::v1::GapProof;
use cybermesh_proto::wire::encode_canonical;
use cybermesh_proto::{Kid, Refusal};
use cybermesh_service::Failure;
use cybermesh_verify::PureRust;

use super::{Candidate, steps};

/// The reason why an event has no proof of a closed gap. The operator reads the message if no block
/// has rejected the event either.
#[derive(Debug, thiserror::Error)]
pub(super) enum NoGap {
    /// The code of the dead letter does not point to a gap.
    #[error("no block has rejected the event")]
    NotSearched,
    #[error("cannot search the audit log for a closed gap: {0}")]
    SearchFailed(Arc<Failure>),
    /// The kept audit log has no gap with the event's number.
    #[error("its sequence number was used: sign the event again with a new seq")]
    NumberUsed,
    #[error("its producer has not signed it: {}", .0.note)]
    Forged(Refusal),
}

/// Searches the kept audit log, in one pass, for the leaves that closed the gaps of the candidates.
///
/// The search needs the permission `audit` for all tenants, so it runs only if a candidate needs
/// it.
pub(super) async fn find_gaps(
    cluster: &Cluster,
    candidates: &mut [Candidate],
) -> Result<(), Failure> {
    let open: Vec<_> = candidates
        .iter_mut()
        .filter(|candidate| candidate.needs_gap())
        .collect();
    if open.is_empty() {
        return Ok(());
    }

    let events: Vec<_> = open.iter().map(|candidate| &candidate.event).collect();
    let gaps = cluster
        .read(async |mut client| search(&mut client, &events).await)
        .await?;
    for (candidate, gap) in open.into_iter().zip(gaps) {
        candidate.gap = gap;
    }
    Ok(())
}

async fn search(
    client: &mut Client,
    events: &[&SignedEvent],
) -> Result<Vec<Result<GapProof, NoGap>>, Failure> {
    // This reason stays with each event for which the search finds no gap.
    let mut gaps: Vec<_> = events.iter().map(|_| Err(NoGap::NumberUsed)).collect();
    let mut open: Vec<_> = events.iter().zip(&mut gaps).collect();

    let (_, newest) = client.status().await?;
    let size = newest.map_or(0, |newest| newest.audit_log.size.get());
    let mut index = client.first_audit_leaf(size, 0).await?.index;
    while !open.is_empty() {
        let (decision, leaves, _) = client.audit_leaves(index, 0).await?;
        for leaf in leaves {
            if let AuditEntry::GapClosed(range) = &leaf.entry
                && open.iter().any(|(event, _)| was_unused(range, event))
            {
                let proof = gap_proof(client, index).await?;
                let (key_list, demand) = producer(client, range.kid).await?;
                for (event, gap) in open.extract_if(.., |(event, _)| was_unused(range, event)) {
                    // No block has seen this event, which comes from the broker alone. A forged
                    // copy would use up one of the real event's attempts.
                    let signer = Signer {
                        key_list: &key_list.0,
                        demand,
                    };
                    *gap = match event.verify(signer, &PureRust) {
                        Ok(()) => Ok(proof.clone()),
                        Err(refusal) => Err(NoGap::Forged(refusal)),
                    };
                }
            }
            index = index.saturating_add(1);
        }

        if index >= decision.audit_log.size.get() {
            break;
        }
    }
    Ok(gaps)
}

/// Returns the proven public keys of a producer, and the signatures that the chain demands of it
/// now.
async fn producer(client: &mut Client, kid: Kid) -> Result<(KeyListRow, Demand), Failure> {
    let proven = client.key_row(kid).await?;
    let key_list: KeyListRow = client
        .get(keys::by_kid(Space::KeyLists, &kid))
        .await?
        .ok_or_else(|| unknown_key(kid))?;
    let row: KeyRow = proven.read()?.ok_or_else(|| unknown_key(kid))?;

    // A key that is no longer valid has no terms, and gets the strictest demand.
    let demand = row
        .at(proven.decision.height)
        .map_or(Demand::AllKeys, |terms| terms.demand);
    Ok((key_list, demand))
}

fn unknown_key(kid: Kid) -> Failure {
    Failure::not_found(format!("the registry has no key {kid}"))
}

/// Fetches one leaf again, because a page comes with the inclusion path of its last leaf only.
async fn gap_proof(client: &mut Client, index: u64) -> Result<GapProof, Failure> {
    let (decision, leaves, path) = client.audit_leaves(index, 1).await?;
    let [leaf] = leaves.as_slice() else {
        return Err(Failure::not_found(format!(
            "{} has no audit leaf {index}: try again",
            client.name()
        )));
    };
    Ok(GapProof {
        leaf: encode_canonical(leaf),
        index,
        height: decision.height.get(),
        path: steps(&path),
    })
}
