//! Adds the node's counts of events and verdicts to the list of detectors.

use std::collections::{BTreeMap, BTreeSet};

use cybermesh_answers::{Timestamp, pb};
use cybermesh_model::rows::Space;
use cybermesh_proto::event_type::{FINDING_URN, VERDICTS};
use cybermesh_proto::{Code, Digest, Height, ItemId};
use cybermesh_state::StateError;
use tonic::Status;

use super::Queries;
use crate::access::Rights;
use crate::chain::ReadError;
use crate::reads::visibility::Audience;
use crate::reads::{ClientView, Cost};

/// A list counts the newest 200 verdicts, because each takes a read of its finding.
const VERDICTS_MAX: u32 = 200;
/// A page looks for the last event of 20 silent detectors, because each takes a search.
const SILENT_MAX: usize = 20;

/// The number of verdicts for each key and type of verdict.
type Judged = BTreeMap<(String, String), u32>;

impl Queries {
    pub(crate) async fn list_detectors(
        &self,
        rights: &Rights,
        request: pb::ListDetectorsRequest,
    ) -> Result<pb::DetectorList, Status> {
        let tenant = request.tenant.clone();
        let range = pb::Filter {
            since: request.since,
            until: request.until,
            tenant,
            ..Default::default()
        };

        let _answer = self.reads.begin_answer(rights).await?;
        let verdicts = self.list_events(rights, newest_verdicts(&range)).await?;
        let has_more_verdicts = verdicts.next_page_token.is_some();
        let (judged, has_counted_all) = self
            .reads
            .run(rights, Cost::Search, move |view| {
                count_verdicts(view, &verdicts.events)
            })
            .await?;

        // The node returns only the largest groups. If they add up to the total, none is missing.
        let counts = self
            .count_events(rights, events_by_producer(&range))
            .await?;
        let has_all_groups =
            counts.groups.iter().map(|group| group.events).sum::<u64>() == counts.events;

        // The state comes last, because a client may need further proofs while the node still has
        // its height.
        let mut list = self
            .ask(rights, Space::Conduct, &request.tenant, &request)
            .await?;

        let mut searches_left = SILENT_MAX;
        for detector in &mut list.detectors {
            let [confirmed, refuted, false_positives] = VERDICTS.map(|(name, _)| {
                judged
                    .get(&(detector.id.clone(), name.into()))
                    .copied()
                    .unwrap_or(0)
            });
            let mut activity = pb::Activity {
                events: None,
                last_event_at: None,
                confirmed,
                refuted,
                false_positives,
            };

            if let Some(group) = counts.groups.iter().find(|group| group.key == detector.id) {
                activity.events = Some(group.events);
                activity.last_event_at = group.newest.as_ref().and_then(|item| item.time);
            } else {
                // If any group is missing, it may be this detector's, so the count is unknown.
                if has_all_groups {
                    activity.events = Some(0);
                }
                // The last event of a silent detector may be older than the range.
                if range.since.is_some() && !detector.ended && searches_left > 0 {
                    searches_left -= 1;
                    activity.last_event_at =
                        self.last_event_time(rights, &detector.id, &range).await?;
                }
            }
            detector.activity = Some(activity);
        }

        list.verdicts_complete = has_counted_all && !has_more_verdicts;
        list.as_of.get_or_insert_default().complete_since =
            counts.as_of.and_then(|as_of| as_of.complete_since);
        Ok(list)
    }

    /// Returns the time of a producer's last event up to the end of `range`, however old it is.
    async fn last_event_time(
        &self,
        rights: &Rights,
        producer: &str,
        range: &pb::Filter,
    ) -> Result<Option<Timestamp>, Status> {
        let filter = pb::Filter {
            since: None,
            producers: vec![producer.to_owned()],
            ..range.clone()
        };
        let request = pb::ListEventsRequest {
            filter: Some(filter),
            page_size: 1,
            ..Default::default()
        };
        let list = self.list_events(rights, request).await?;
        Ok(list.events.first().and_then(|item| item.time))
    }
}

/// Returns the request for the newest verdicts in `range` that the chain has accepted.
fn newest_verdicts(range: &pb::Filter) -> pb::ListEventsRequest {
    let outcomes = [
        Code::EventApplied,
        Code::EventAppliedLate,
        Code::VerdictRecorded,
    ];
    let filter = pb::Filter {
        types: VERDICTS.map(|(name, _)| name.into()).into(),
        outcomes: outcomes.map(|code| code.name().into()).into(),
        ..range.clone()
    };
    pb::ListEventsRequest {
        filter: Some(filter),
        page_size: VERDICTS_MAX,
        ..Default::default()
    }
}

/// Returns the request that counts the events in `range`, for as many producers as the node allows.
fn events_by_producer(range: &pb::Filter) -> pb::CountEventsRequest {
    let by = pb::Group::Producers.into();
    pb::CountEventsRequest {
        filter: Some(range.clone()),
        by,
        limit: u32::MAX,
        ..Default::default()
    }
}

/// Counts the newest verdict on each finding that the client may read, by the finding's key and the
/// verdict's type. Also returns whether the client's budget of lookups sufficed for all verdicts.
fn count_verdicts(
    view: &ClientView,
    newest_first: &[pb::Item],
) -> Result<(Judged, bool), ReadError> {
    let mut counts = BTreeMap::new();
    let mut judged = BTreeSet::new();
    let mut lookup = view.lookup();
    for verdict in newest_first.iter().flat_map(|item| &item.event) {
        let Some(id) = verdict
            .resource()
            .strip_prefix(FINDING_URN)
            .and_then(Digest::from_hex)
        else {
            continue;
        };
        let position = match lookup.first_final(&ItemId(id), Height::ZERO) {
            Ok(Some(position)) => position,
            Ok(None) => continue,
            // A retry would spend its budget on the same verdicts.
            Err(StateError::Busy { .. }) => return Ok((counts, false)),
            Err(error) => return Err(error.into()),
        };
        let item = view.transaction(position)?;
        if let Some(finding) = item.event()
            && finding.event().tenant == verdict.tenant
            && judged.insert(id)
            && view.sees(&Audience::of_transaction(&item))
        {
            *counts
                .entry((finding.producer().to_string(), verdict.r#type.clone()))
                .or_default() += 1;
        }
    }
    Ok((counts, true))
}
