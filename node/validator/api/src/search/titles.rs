//! Finds and counts events by title or by the value of a label. The index selects the candidates,
//! and their items supply these values.
//!
//! Each search is one slice, with limits on the candidates and on the bytes of their items. Only
//! events that the client may read are candidates, so no count or cursor tells whether a hidden
//! event matches.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use cybermesh_answers::at;
use cybermesh_api::pb;
use cybermesh_proto::message::pb::event::v1::Event;
use cybermesh_state::search::{
    Counted, Found, Group, GroupBy, HITS_MAX, Hit, Order, Paging, SLICE_BYTES,
};

use crate::chain::ReadError;
use crate::reads::ClientView;
use crate::reads::visibility::Audience;

/// A search ends after 16 MiB of items, because it decodes and hashes the whole bundle of each
/// candidate.
const ITEMS_BYTES_MAX: usize = 16 * 1024 * 1024;

/// The value by which a count groups events.
#[derive(Clone, Copy)]
pub(super) enum Key {
    Indexed(GroupBy),
    Title,
    /// The value of the label with this name.
    Label(&'static str),
}

impl Key {
    /// Returns the key of an event's group, which is empty if the event is in no group.
    fn of(self, hit: &Hit, event: &Event) -> Vec<u8> {
        let time_ms = hit.stamp.time_ms;
        match self {
            Self::Indexed(GroupBy::Column(_)) => hit.values.concat(),
            Self::Indexed(GroupBy::Time(step_ms)) => {
                (time_ms - time_ms % step_ms).to_be_bytes().into()
            }
            Self::Title => title_of(event).as_bytes().into(),
            Self::Label(name) => {
                let label = event.labels.iter().find(|label| label.name == name);
                label
                    .map(|label| label.value.as_bytes().to_vec())
                    .unwrap_or_default()
            }
        }
    }
}

/// Returns the title by which searches and rankings know an event. Many models send anomalies
/// without one, which go by their type.
pub(crate) fn title_of(event: &Event) -> &str {
    if event.title.is_empty() && event.r#type.starts_with("Anomaly.") {
        &event.r#type
    } else {
        &event.title
    }
}

impl ClientView {
    /// Counts the matches among the `newest` candidates.
    pub(super) fn count_newest(
        &self,
        filter: &pb::Filter,
        by: Key,
        groups_max: usize,
        newest: u32,
    ) -> Result<pb::Counts, ReadError> {
        let columns = if let Key::Indexed(GroupBy::Column(column)) = by {
            vec![column]
        } else {
            Vec::new()
        };
        let limit = if newest == 0 {
            HITS_MAX
        } else {
            HITS_MAX.min(newest as usize)
        };
        let paging = Paging {
            order: Order::NewestFirst,
            from: None,
            limit,
            budget: SLICE_BYTES,
            columns: &columns,
        };

        let is_by_time = matches!(by, Key::Indexed(GroupBy::Time(_)));
        let mut groups: BTreeMap<Vec<u8>, Group> = BTreeMap::new();
        let found = self.take_matches(filter, paging, |hit, event| {
            let key = by.of(hit, event);
            if is_by_time && groups.len() == groups_max && !groups.contains_key(&key) {
                return false;
            }
            groups
                .entry(key.clone())
                .or_insert(Group {
                    key,
                    rows: 0,
                    newest: hit.stamp.position,
                })
                .rows += 1;
            true
        })?;

        let mut groups: Vec<_> = groups
            .into_values()
            .filter(|group| !group.key.is_empty())
            .collect();
        let rows = groups.iter().map(|group| group.rows).sum();
        if !is_by_time {
            groups.sort_by_key(|group| Reverse(group.rows));
            groups.truncate(groups_max);
        }

        let left_out = found
            .next
            .map(|next| self.engine.state.time_of(next.height))
            .transpose()?;
        let counted = Counted {
            groups,
            rows,
            complete_since_ms: found.complete_since_ms,
        };
        let covers_since = left_out.and_then(|time| at(time.ms()));
        Ok(pb::Counts {
            covers_since,
            ..self.top(self.searched(None), by, counted)?
        })
    }

    /// Offers each match among `paging.limit` candidates to `take`, until it refuses one. Returns
    /// the taken matches.
    pub(super) fn take_matches(
        &self,
        filter: &pb::Filter,
        paging: Paging<'_>,
        mut take: impl FnMut(&Hit, &Event) -> bool,
    ) -> Result<Found, ReadError> {
        let wanted = filter.title.to_lowercase();
        let mut found = self
            .engine
            .state
            .find(&self.query_of_events(filter)?, &paging)?;
        let mut bytes = 0;
        let mut previous = None;

        for hit in std::mem::take(&mut found.hits) {
            let transaction = self.transaction_near(hit.stamp.position, previous.as_ref())?;
            bytes += transaction.bytes_beyond(previous.as_ref());
            let transaction = &*previous.insert(transaction);
            let Some(signed) = transaction.event() else {
                continue;
            };
            // The item decides once more, so a wrong index cannot disclose a title.
            if !self.sees(&Audience::of_transaction(transaction)) {
                continue;
            }

            let is_match = title_of(signed.event()).to_lowercase().contains(&wanted);
            if bytes > ITEMS_BYTES_MAX || is_match && !take(&hit, signed.event()) {
                found.next = Some(hit.stamp.position);
                break;
            }
            if is_match {
                found.hits.push(hit);
            }
        }
        Ok(found)
    }
}
