//! Pages through the events that a node has found.

use cybermesh_answers::{optional, pb};
use cybermesh_client::{Client, Cluster};
use cybermesh_service::Failure;

use crate::shared::filter::{Paging, Sources, cover};

/// A search for events.
pub(super) struct Search<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) filter: &'a pb::Filter,
    pub(super) paging: &'a Paging,
    pub(super) oldest_first: bool,
    /// Whether each event is checked against its block.
    pub(super) verifies: bool,
}

/// The height of an event, and its index in the block.
type Place = (u64, u64);

impl Search<'_> {
    /// Passes each page to `take`. Returns the number of events, and the list without them.
    pub(super) async fn run(
        &self,
        sources: &mut Sources,
        mut take: impl FnMut(Vec<pb::Item>) -> Result<(), Failure>,
    ) -> Result<(usize, pb::EventList), Failure> {
        let mut as_of = None;
        let mut last = None;
        let page = async |page_token, page_size| {
            let request = pb::ListEventsRequest {
                filter: Some(self.filter.clone()),
                oldest_first: self.oldest_first,
                page_token,
                page_size,
            };
            let page = sources
                .read(self.cluster, |client| {
                    self.page(client, request.clone(), last)
                })
                .await?;

            last = page.events.last().map(place).or(last);
            cover(&mut as_of, page.as_of);
            let count = page.events.len();
            take(page.events)?;
            Ok((count, page.next_page_token.unwrap_or_default()))
        };

        let (count, next) = self.paging.read(page).await?;
        Ok((
            count,
            pb::EventList {
                events: Vec::new(),
                next_page_token: optional(&next),
                as_of,
            },
        ))
    }

    /// Reads and checks the page that follows the event at `last`.
    async fn page(
        &self,
        mut client: Client,
        request: pb::ListEventsRequest,
        last: Option<Place>,
    ) -> Result<pb::EventList, Failure> {
        let page = client.list_events(request).await?;
        let places = last.into_iter().chain(page.events.iter().map(place));
        if !places.is_sorted_by(|a, b| if self.oldest_first { a < b } else { a > b }) {
            return Err(client
                .mismatch("a listed event is repeated or out of order")
                .into());
        }
        if !self.verifies {
            return Ok(page);
        }

        client.verify_listed(&page.events).await?;
        let case = self.filter.correlation_id.as_str();
        let mut events = page.events.iter().filter_map(|item| item.event.as_ref());
        if !case.is_empty() && !events.all(|event| event.correlation_id() == case) {
            return Err(client
                .mismatch("a listed event belongs to another case")
                .into());
        }
        Ok(page)
    }
}

const fn place(item: &pb::Item) -> Place {
    (item.height, item.index)
}
