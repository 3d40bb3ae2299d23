//! Finds and counts the kept events, for gRPC and HTTP.
//!
//! **Guarantees.** An answer equals a filter over the certified events that the client may read. A
//! cursor is the position of such an event or the edge of a block. If an answer lacks the older
//! part of its range, it says since when it is complete. No proof covers the completeness or a
//! count.
//!
//! **Limits.** A page reads one slice of the index, and then returns a cursor. A count reads slice
//! after slice, and gives up its place in the [queues](crate::reads::queues) between them. A client
//! that disconnects ends its count. Searches by title or target have [lower limits](titles).

pub(crate) mod filter;
pub(crate) mod rules;
pub(crate) mod titles;

use std::num::NonZeroU64;

use cybermesh_answers::{COUNTRY_LABEL, NETWORK_LABEL, TARGET_LABEL, argument, at, page_size};
use cybermesh_api::pb;
use cybermesh_model::rows::{HostRow, KeyRow, Space, keys, read};
use cybermesh_proto::genesis::Role;
use cybermesh_proto::{Height, Refusal};
use cybermesh_state::search::{
    Counted, GroupBy, HITS_MAX, Order, Paging, Query, SLICE_BYTES, events,
};
use cybermesh_state::store::Transaction;
use cybermesh_state::{ItemPosition, StateError};
use prost::Message as _;
use tonic::Status;

use crate::access::Rights;
use crate::chain::{ReadError, missing_data, pruned};
use crate::reads::visibility::Audience;
use crate::reads::{ClientView, Cost, ReadPool};
use crate::runtime::refused;
use filter::{describe, format_cursor, parse_cursor};
use titles::Key;

/// An answer has at most 1,000 events or groups.
const LIMIT_MAX: usize = 1000;
const GROUPS_DEFAULT: usize = 10;
/// An answer's events end with the one that reaches 3 MiB, so it fits the default limit of gRPC
/// clients.
const EVENTS_BYTES: usize = 3 * 1024 * 1024;

/// Returns a page of the events that match.
pub(crate) async fn find(
    reads: &ReadPool,
    rights: &Rights,
    request: pb::ListEventsRequest,
) -> Result<pb::EventList, Status> {
    let filter = request.filter.unwrap_or_default();
    rights.set_object(describe(&filter));
    let from = parse_cursor(&request.page_token).map_err(refused)?;
    let limit = page_size(request.page_size);

    let tenant = filter.tenant.clone();
    let case = filter.correlation_id.clone();
    let only_case = pb::Filter {
        tenant: tenant.clone(),
        correlation_id: case.clone(),
        ..pb::Filter::default()
    };
    if request.oldest_first && !case.is_empty() && filter == only_case {
        let read = move |view: &ClientView| view.timeline(&tenant, &case, from, limit);
        if let Some(page) = reads.run(rights, Cost::Rows, read).await? {
            return Ok(page);
        }
    }

    let order = if request.oldest_first {
        Order::OldestFirst
    } else {
        Order::NewestFirst
    };
    let paging = Paging {
        order,
        from,
        limit,
        budget: SLICE_BYTES,
        columns: &[],
    };
    reads
        .run(rights, Cost::Search, move |view| {
            view.scan_events(&filter, &paging)
        })
        .await
}

/// Counts the rows that `query_of` selects. Only events have titles, `newest`, and other groups
/// than intervals.
pub(crate) async fn count(
    reads: &ReadPool,
    rights: &Rights,
    request: pb::CountEventsRequest,
    query_of: fn(&ClientView, &pb::Filter) -> Result<Query, ReadError>,
) -> Result<pb::Counts, Status> {
    let (name, by, limit) = grouping(&request).map_err(refused)?;
    let filter = request.filter.unwrap_or_default();
    rights.set_object(
        format!("by {name} {}", describe(&filter))
            .trim_end()
            .to_owned(),
    );

    let covers_all = request.newest == 0 && filter.title.is_empty();
    let (Key::Indexed(indexed), true) = (by, covers_all) else {
        let read = move |view: &ClientView| view.count_newest(&filter, by, limit, request.newest);
        return reads.run(rights, Cost::Search, read).await;
    };

    let turn = reads.search_turn(rights).await?;
    let begin = move |view: &ClientView| {
        Ok((
            view.engine
                .state
                .count(&query_of(view, &filter)?, indexed, limit)?,
            view.searched(None),
        ))
    };
    let (mut count, searched) = reads.run_slice(rights, &turn, begin).await?;

    loop {
        let searched = searched.clone();
        let step = move |view: &ClientView| match count.step(SLICE_BYTES)? {
            Some(counted) => Ok((Some(view.top(searched, by, counted)?), count)),
            None => Ok((None, count)),
        };
        match reads.run_slice(rights, &turn, step).await? {
            (Some(top), _) => return Ok(top),
            (None, unfinished) => count = unfinished,
        }
    }
}

/// Returns the name of the groups, their kind, and their greatest number.
fn grouping(request: &pb::CountEventsRequest) -> Result<(&'static str, Key, usize), Refusal> {
    let column = |column| Key::Indexed(GroupBy::Column(column));
    let (name, by, default) = match (request.by(), NonZeroU64::new(request.step_ms)) {
        (pb::Group::Subjects, _) => ("subject", column(events::SUBJECT), GROUPS_DEFAULT),
        (pb::Group::Types, _) => ("type", column(events::TYPE), GROUPS_DEFAULT),
        (pb::Group::Producers, _) => ("producer", column(events::PRODUCER), GROUPS_DEFAULT),
        (pb::Group::Titles, _) => ("title", Key::Title, GROUPS_DEFAULT),
        (pb::Group::Targets, _) => ("target", Key::Label(TARGET_LABEL), GROUPS_DEFAULT),
        (pb::Group::Countries, _) => ("country", Key::Label(COUNTRY_LABEL), GROUPS_DEFAULT),
        (pb::Group::Networks, _) => ("network", Key::Label(NETWORK_LABEL), GROUPS_DEFAULT),
        (pb::Group::Time, Some(step_ms)) => {
            ("time", Key::Indexed(GroupBy::Time(step_ms)), LIMIT_MAX)
        }
        (pb::Group::Time, None) => {
            return Err(argument("step_ms: specify the length of an interval"));
        }
        (pb::Group::Unspecified, _) => {
            return Err(argument(
                "by: specify subjects, titles, targets, countries, networks, types, producers or time",
            ));
        }
    };
    Ok((
        name,
        by,
        if request.limit == 0 {
            default
        } else {
            page_size(request.limit)
        },
    ))
}

/// Returns the height at which a stream starts for a time. A stream has no gap, so a pruned time is
/// refused.
pub(crate) async fn first_height(
    reads: &ReadPool,
    rights: &Rights,
    since_ms: u64,
) -> Result<Height, Status> {
    let read = move |view: &ClientView| {
        let state = &view.engine.state;
        let height = state.first_height_at(since_ms)?;
        if state.complete_since_ms(since_ms)?.is_some() {
            return Err(pruned(
                &view.engine,
                "the time to start from was pruned",
                state.oldest_journal(),
            )
            .into());
        }
        Ok(height.min(view.certified.height.next()))
    };
    reads.run(rights, Cost::Rows, read).await
}

impl ClientView {
    /// Describes the part of the chain that a search covers. No field of its answer has a proof.
    pub(crate) fn searched(&self, complete_since_ms: Option<u64>) -> pb::AsOf {
        pb::AsOf {
            height: self.certified.height.get(),
            time: at(self.certified.time_us.ms()),
            unproven: vec!["all".into()],
            complete_since: complete_since_ms.and_then(at),
            ..Default::default()
        }
    }

    fn scan_events(
        &self,
        filter: &pb::Filter,
        paging: &Paging<'_>,
    ) -> Result<pb::EventList, ReadError> {
        let found = if filter.title.is_empty() {
            self.engine
                .state
                .find(&self.query_of_events(filter)?, paging)?
        } else {
            let mut room = 0..paging.limit;
            self.take_matches(
                filter,
                Paging {
                    limit: HITS_MAX,
                    ..*paging
                },
                |_, _| room.next().is_some(),
            )?
        };
        let oldest = self.engine.state.oldest_journal();
        // Events between the pages would be missing. In the other order, the list only ends
        // earlier.
        if let (Order::OldestFirst, Some(from)) = (paging.order, paging.from)
            && from.height < oldest
        {
            return Err(StateError::Pruned {
                height: from.height,
                oldest,
            }
            .into());
        }

        let positions = found.hits.iter().map(|hit| hit.stamp.position);
        let (events, next) = self.visible(positions, paging.limit)?;
        let next_page_token = next.or(found.next).map(format_cursor);
        Ok(pb::EventList {
            as_of: Some(self.searched(found.complete_since_ms)),
            events,
            next_page_token,
        })
    }

    /// Reads a page of a case from its keys, which needs no scan. Returns `None` if the keys that
    /// one read may take do not fill the page, because a cursor among them could point to a hidden
    /// event.
    fn timeline(
        &self,
        tenant: &str,
        case: &str,
        from: Option<ItemPosition>,
        limit: usize,
    ) -> Result<Option<pb::EventList>, ReadError> {
        let state = &self.engine.state;
        let mut positions = Vec::new();
        let mut unread = None;
        for tenant in self.searched_tenants(tenant)? {
            let page = match self
                .lookup()
                .by_correlation_id(&tenant, case, from, LIMIT_MAX)
            {
                // Many tenants can need more than a full budget. A scan has no such limit, because
                // it has pages.
                Err(StateError::Busy { .. }) => return Ok(None),
                page => page?,
            };
            positions.extend(page.positions);
            unread = unread.into_iter().chain(page.next).min();
        }

        positions.retain(|position| position.height <= self.certified.height);
        positions.sort_unstable();
        if let Some(beyond) = positions.get(LIMIT_MAX) {
            unread = unread.into_iter().chain([*beyond]).min();
        }
        positions.retain(|position| unread.is_none_or(|unread| *position < unread));

        let (events, next) = self.visible(positions.into_iter(), limit)?;
        if next.is_none() && unread.is_some() {
            return Ok(None);
        }
        let as_of = Some(self.searched(state.complete_since_ms(0)?));
        Ok(Some(pb::EventList {
            as_of,
            events,
            next_page_token: next.map(format_cursor),
        }))
    }

    /// Returns a page of the events that the client may see, and the position of the next such
    /// event. The item decides here once more, so a wrong index cannot disclose an event.
    fn visible(
        &self,
        positions: impl Iterator<Item = ItemPosition>,
        limit: usize,
    ) -> Result<(Vec<pb::Item>, Option<ItemPosition>), ReadError> {
        let mut events = Vec::new();
        let mut bytes = 0;
        let mut previous = None;
        for position in positions {
            let transaction = self.transaction_near(position, previous.as_ref())?;
            let Some(event) = self.listed(position, previous.insert(transaction))? else {
                continue;
            };
            if events.len() == limit || bytes >= EVENTS_BYTES {
                return Ok((events, Some(position)));
            }
            bytes += event.encoded_len();
            events.push(event);
        }
        Ok((events, None))
    }

    /// Returns the event at a position, or `None` if the client may not see it.
    fn listed(
        &self,
        position: ItemPosition,
        transaction: &Transaction,
    ) -> Result<Option<pb::Item>, ReadError> {
        let state = &self.engine.state;
        let height = position.height;
        if !self.sees(&Audience::of_transaction(transaction)) {
            return Ok(None);
        }
        let signed = transaction
            .event()
            .ok_or_else(|| missing_data(format!("event {}", format_cursor(position))))?;
        let key: Option<KeyRow> = read(
            &state.current(),
            &keys::by_kid(Space::Keys, &signed.producer()),
        )?;
        let producer_name = key.map(|key| self.owner_of(&key)).transpose()?;
        let time_ms = state.time_of(height)?.ms();
        Ok(Some(pb::Item {
            producer_name,
            ..pb::Item::new(&transaction.leaf(), height.get(), time_ms)
        }))
    }

    /// Names a key's owner as `State::owner_of` does, with which the client checks the name.
    fn owner_of(&self, key: &KeyRow) -> Result<String, ReadError> {
        let (tenant, owner) = (key.tenant.as_str(), key.subject.as_str());
        if key.role == Role::Host
            && self.sees(&Audience::of_subtree(&keys::subtree(Space::Hosts, tenant)))
            && let Some(HostRow { path, .. }) =
                read(&self.engine.state.current(), &keys::host(tenant, owner))?
        {
            return Ok(path.to_string());
        }
        Ok(owner.into())
    }

    fn top(&self, searched: pb::AsOf, by: Key, counted: Counted) -> Result<pb::Counts, ReadError> {
        let mut groups = Vec::new();
        let mut bytes = 0;
        for group in counted.groups {
            let key = match (by, group.key.first_chunk()) {
                (Key::Indexed(GroupBy::Time(_)), Some(start_ms)) => {
                    u64::from_be_bytes(*start_ms).to_string()
                }
                (Key::Indexed(GroupBy::Column(events::PRODUCER)), _) => hex::encode(&group.key),
                _ => String::from_utf8_lossy(&group.key).into_owned(),
            };
            let has_event = !matches!(by, Key::Indexed(GroupBy::Time(_))) && bytes < EVENTS_BYTES;
            let newest = if has_event {
                self.listed(group.newest, &self.transaction(group.newest)?)?
            } else {
                None
            };
            bytes += key.len() + newest.as_ref().map_or(0, pb::Item::encoded_len);
            groups.push(pb::Counted {
                key,
                events: group.rows,
                newest,
            });
        }

        let as_of = Some(pb::AsOf {
            complete_since: counted.complete_since_ms.and_then(at),
            ..searched
        });
        Ok(pb::Counts {
            as_of,
            groups,
            events: counted.rows,
            covers_since: None,
        })
    }
}
