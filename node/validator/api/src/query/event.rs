//! Returns one event with its outcome, its records and its receipt.

use cybermesh_answers::State;
use cybermesh_api::pb;
use cybermesh_executor::context::applied::OutboundBody;
use cybermesh_model::chain::Topic;
use cybermesh_proto::message::pb::control::v1::RuleRecord;
use cybermesh_proto::{Code, Digest, Height, Refusal};
use cybermesh_state::ItemPosition;
use prost::Message as _;
use tonic::Status;

use super::Queries;
use crate::access::Rights;
use crate::chain::{BlockReader, ReadError};
use crate::reads::{ClientView, Cost, items};
use crate::runtime::refused;

/// A decided item.
struct Found {
    id: Digest,
    position: ItemPosition,
    /// Whether the client may see more of the item than its outcome.
    shows_item: bool,
}

impl Queries {
    pub(crate) async fn get_event(
        &self,
        rights: &Rights,
        request: pb::GetEventRequest,
    ) -> Result<pb::Item, Status> {
        // The wait for an outcome takes no memory, so it does not count as a partial answer.
        let found = self.find_item(rights, &request).await?;
        let _answer = self.reads.begin_answer(rights).await?;
        let mut item = self.describe_item(rights, &request, found).await?;
        if request.links {
            self.add_links(rights, &mut item).await?;
        }
        Ok(item)
    }

    pub(super) async fn get_item(
        &self,
        rights: &Rights,
        request: pb::GetEventRequest,
    ) -> Result<pb::Item, Status> {
        let found = self.find_item(rights, &request).await?;
        self.describe_item(rights, &request, found).await
    }

    async fn find_item(
        &self,
        rights: &Rights,
        request: &pb::GetEventRequest,
    ) -> Result<Found, Status> {
        let id = request.item_id().map_err(refused)?.0;
        let wanted = pb::ItemRequest {
            id: id.as_bytes().to_vec(),
            wait_ms: request.wait_ms,
            ..Default::default()
        };
        let (reply, shows_item) = items::find(&self.reads, rights, &wanted).await?;
        let Some(pb::ItemOutcome { height, index, .. }) = reply.decided else {
            let oldest = self.reads.engine.state.oldest_journal();
            let note = format!(
                "no certified outcome in the kept heights {oldest} to {}",
                reply.certified
            );
            return Err(refused(Refusal::new(Code::ApiNotFound, note)));
        };

        let position = ItemPosition {
            height: Height::new(height),
            index,
        };
        Ok(Found {
            id,
            position,
            shows_item,
        })
    }

    async fn describe_item(
        &self,
        rights: &Rights,
        request: &pb::GetEventRequest,
        Found {
            id,
            position,
            shows_item,
        }: Found,
    ) -> Result<pb::Item, Status> {
        let &pb::GetEventRequest {
            records,
            proof,
            explain,
            ..
        } = request;
        let receipt = if proof {
            items::receipt(&self.reads, rights, position, shows_item, false).await?
        } else {
            Vec::new()
        };

        let read = move |view: &ClientView| {
            let records = if records {
                records_of(view, position, &id)?
            } else {
                Vec::new()
            };
            Ok((
                view.transaction(position)?.leaf(),
                view.decision_with_proof(position.height)?.0,
                records,
            ))
        };
        let (leaf, decision, records) = self
            .reads
            .run(rights, if records { Cost::Block } else { Cost::Rows }, read)
            .await?;
        let shown = records.clone();
        let build = move |_: &ClientView, state: &mut State<'_>| {
            let mut item = state.event(&leaf, &decision, &shown)?;
            if explain && shows_item {
                item.why_no_rule = state.why_no_rule(&leaf, &decision)?;
            }
            Ok(item)
        };
        let (item, proof) = self.reads.state(rights, 0, proof, build).await?;

        if !shows_item {
            return Ok(pb::Item {
                event: None,
                producer_name: None,
                details: None,
                ..item
            });
        }
        Ok(pb::Item {
            proof: proof.map(|proof| pb::Proof {
                receipt,
                records,
                ..proof
            }),
            ..item
        })
    }
}

/// Returns the records about an item, and the rules of its block that rest on it. The client gets
/// only the records that its streams would carry.
fn records_of(
    view: &ClientView,
    position: ItemPosition,
    id: &Digest,
) -> Result<Vec<Vec<u8>>, ReadError> {
    let time_ms = view.engine.state.time_of(position.height)?.ms();
    let mut reader = BlockReader::new(view, position.height, time_ms)?;
    let records = reader.records(0, usize::MAX, |row| match row.body {
        OutboundBody::Item { index, .. } => index == position.index,
        OutboundBody::Inline(_) => row.topic == Topic::Policy as u16,
    })?;

    let rests_on_item = |rule: RuleRecord| {
        rule.rests_on
            .iter()
            .any(|event| event.as_slice() == id.as_bytes())
    };
    let mut found = Vec::new();
    for sent in records {
        let is_caused = match sent.topic {
            Some(Topic::Policy) => {
                RuleRecord::decode(sent.leaf.value.as_slice()).is_ok_and(rests_on_item)
            }
            _ => sent.item.is_some(),
        };
        if is_caused && view.sees_record(&sent) {
            found.push(sent.record);
        }
    }
    Ok(found)
}
