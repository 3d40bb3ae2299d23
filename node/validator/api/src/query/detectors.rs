//! Adds the node's counts of events and verdicts to the list of detectors.

use std::collections::{BTreeMap, BTreeSet};

use cybermesh_answers::pb;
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
        let range = pb::Filter { since: request.since, until: request.until, tenant, ..Default::default() };

        let outcomes = [Code::EventApplied, Code::EventAppliedLate, Code::VerdictRecorded];
        let outcomes = outcomes.map(|code| code.name().into()).into();
        let types = VERDICTS.map(|(name, _)| name.into()).into();
        let filter = Some(pb::Filter { types, outcomes, ..range.clone() });
        let newest = pb::ListEventsRequest { filter, page_size: VERDICTS_MAX, ..Default::default() };
        let verdicts = self.list_events(rights, newest).await?;
        let (judged, is_complete) =
            self.reads.run(rights, Cost::Search, move |view| count_verdicts(view, &verdicts.events)).await?;

        let by = pb::Group::Producers.into();
        let all =
            pb::CountEventsRequest { filter: Some(range.clone()), by, limit: u32::MAX, ..Default::default() };
        let counts = self.count_events(rights, all).await?;
        let has_all_groups = counts.groups.iter().map(|group| group.events).sum::<u64>() == counts.events;

        // The state comes last, because a client may need further proofs while the node still has its height.
        let mut list = self.ask(rights, Space::Conduct, &request.tenant, &request).await?;
        let mut searches = 0..SILENT_MAX;
        for detector in &mut list.detectors {
            let group = counts.groups.iter().find(|group| group.key == detector.id);
            let [confirmed, refuted, false_positives] = VERDICTS
                .map(|(name, _)| judged.get(&(detector.id.clone(), name.into())).copied().unwrap_or(0));
            let events = group.map(|group| group.events).or(has_all_groups.then_some(0));
            let mut last_event_at = group.and_then(|group| group.newest.as_ref()?.time);
            if group.is_none() && range.since.is_some() && !detector.ended && searches.next().is_some() {
                let filter =
                    Some(pb::Filter { since: None, producers: vec![detector.id.clone()], ..range.clone() });
                let last = pb::ListEventsRequest { filter, page_size: 1, ..Default::default() };
                last_event_at =
                    self.list_events(rights, last).await?.events.first().and_then(|item| item.time);
            }
            detector.activity =
                Some(pb::Activity { events, last_event_at, confirmed, refuted, false_positives });
        }

        list.verdicts_complete = is_complete && verdicts.next_page_token.is_none();
        list.as_of.get_or_insert_default().complete_since =
            counts.as_of.and_then(|as_of| as_of.complete_since);
        Ok(list)
    }
}

/// Counts the newest verdict on each finding that the client may read, by the finding's key and the verdict's type. Also
/// returns whether the client's budget of lookups sufficed for all verdicts.
fn count_verdicts(view: &ClientView, newest_first: &[pb::Item]) -> Result<(Judged, bool), ReadError> {
    let mut counts = BTreeMap::new();
    let mut judged = BTreeSet::new();
    let mut lookup = view.lookup();
    for verdict in newest_first.iter().flat_map(|item| &item.event) {
        let Some(id) = verdict.resource().strip_prefix(FINDING_URN).and_then(Digest::from_hex) else {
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
            *counts.entry((finding.producer().to_string(), verdict.r#type.clone())).or_default() += 1;
        }
    }
    Ok((counts, true))
}
