//! Fetches the proofs that blocks have rejected events.

use std::collections::{BTreeMap, BTreeSet};

use cybermesh_answers::VerifiedBlock;
use cybermesh_api::pb;
use cybermesh_client::{Client, ClientError, Cluster};
use cybermesh_model::redrive::is_rejection;
use cybermesh_proto::message::pb::control::v1::RejectionProof;
use cybermesh_proto::receipt::{DecisionProof, Receipt, TxLeaf};
use cybermesh_proto::wire::{decode_canonical, encode_canonical};
use cybermesh_proto::{Code, ItemId, Refusal};
use cybermesh_service::{Exit, Failure};

use super::steps;

/// An event as a block rejected it.
pub(super) struct Rejection {
    pub(super) outcome: u16,
    /// The signed event, as the block has it.
    pub(super) event: Vec<u8>,
    pub(super) proof: RejectionProof,
}

/// The rejection of each event, or the error that kept the client from fetching it.
type Rejections = BTreeMap<ItemId, Result<Rejection, Failure>>;

/// Fetches the proofs of those events that a block has rejected. The other events are omitted.
pub(super) async fn fetch_rejections(cluster: &Cluster, events: Vec<ItemId>) -> Rejections {
    let mut wanted: BTreeSet<_> = events.iter().copied().collect();
    let mut found = BTreeMap::new();
    for id in events {
        // The block of an earlier event may have had this one, too.
        if !wanted.contains(&id) {
            continue;
        }
        let query =
            async |mut client: Client| Ok(read_from(&mut client, id, wanted.clone()).await?);
        match cluster.read(query).await {
            Ok(rejections) => found.extend(rejections),
            Err(failure) if failure.refusal_code() == Some(Code::ApiNotFound) => {}
            // An outage would make each further event wait as long, so they all fail now.
            Err(failure) if failure.exit == Exit::Unhealthy => {
                found.extend(wanted.into_iter().map(|id| (id, Err(failure.clone()))));
                break;
            }
            Err(failure) => found.extend([(id, Err(failure))]),
        }
        wanted.retain(|other| *other != id && !found.contains_key(other));
    }
    found
}

/// Reads the rejection of the event `id`, and those of the wanted events that follow it in its
/// block. The receipt of the first event proves the decision for all of them.
async fn read_from(
    client: &mut Client,
    id: ItemId,
    mut wanted: BTreeSet<ItemId>,
) -> Result<Rejections, ClientError> {
    let request = pb::ItemRequest {
        id: id.0.as_bytes().to_vec(),
        receipt: true,
        by_newest: true,
        ..Default::default()
    };
    let reply = client.raw().item(request).await;
    let decided = client
        .reply_of(reply)?
        .decided
        .ok_or_else(|| client.no_outcome(id))?;
    let (_, receipt) = client.check_receipt(decided.receipt, id)?;
    if !is_rejection(receipt.leaf.outcome) {
        return Ok(Rejections::new());
    }
    let block_proof = proof_of_block(client, &receipt)?;
    let mut found = Rejections::new();

    // The receipt serves as the first page, with a single item.
    let mut page = vec![pb::ProvenItem {
        leaf: encode_canonical(&receipt.leaf),
        path: steps(&receipt.path),
    }];
    loop {
        let wanted_before = wanted.len();
        let mut next_index = 0;
        for pb::ProvenItem {
            leaf,
            path: tx_path,
        } in page
        {
            let TxLeaf {
                index,
                outcome,
                item,
                ..
            } = client.check(decode_canonical(&leaf))?;
            next_index = index.get().saturating_add(1);
            if !is_rejection(outcome) {
                continue;
            }
            let Ok(id) = item.transaction_id() else {
                continue;
            };
            if !wanted.remove(&id) {
                continue;
            }

            let proof = RejectionProof {
                leaf,
                tx_path,
                ..block_proof.clone()
            };
            let event = item.bytes().to_vec();
            found.insert(
                id,
                Ok(Rejection {
                    outcome,
                    event,
                    proof,
                }),
            );
        }

        // Each page must have a wanted event, so a node cannot keep the client paging for ever.
        let found_nothing = wanted.len() == wanted_before;
        let is_end_of_block = next_index >= receipt.decision.tx.size.get();
        if found_nothing || wanted.is_empty() || is_end_of_block {
            return Ok(found);
        }

        let height = receipt.decision.height.get();
        let proof = client
            .unverified_height(height, next_index, u32::MAX)
            .await?;
        let block = proof.block.unwrap_or_default();
        let first = u32::try_from(next_index).unwrap_or(u32::MAX);
        client.check(VerifiedBlock::new(receipt.decision.clone(), &block, first))?;
        page = block.items;
    }
}

/// Returns the part of a proof that all events of the receipt's block share. A redrive must prove
/// that block through the history of a newer decision, so one must exist.
fn proof_of_block(client: &Client, receipt: &Receipt) -> Result<RejectionProof, ClientError> {
    let DecisionProof::History(newer) = &receipt.decision_proof else {
        let note = "no height above the rejection is certified; check `cybermesh status`";
        return Err(ClientError::refused(
            client.name(),
            Refusal::new(Code::NodeNotReady, note),
        ));
    };
    Ok(RejectionProof {
        decision: encode_canonical(&receipt.decision),
        history_size: newer.decision.height.get(),
        history_path: steps(&newer.path),
        ..RejectionProof::default()
    })
}
