//! Verifies the events that a node has found, and formats them as rows.

use cybermesh_answers::optional;
use cybermesh_api::pb;
use cybermesh_client::{Client, ClientError};
use cybermesh_service::Failure;
use cybermesh_verify::replies::mismatch;

use crate::shared::filter::{Paging, cover};

/// One request proves up to 16 neighbours in a block. So many events fit into a reply, whatever their size.
const NEIGHBOURS_MAX: u32 = 16;

/// Passes each page of a search to `take`, and returns the number of events with the rest of the answer.
pub(crate) async fn search(
    client: &mut Client,
    request: pb::ListEventsRequest,
    paging: &Paging,
    mut take: impl AsyncFnMut(&mut Client, Vec<pb::Item>) -> Result<(), Failure>,
) -> Result<(usize, pb::EventList), Failure> {
    let mut as_of = None;
    let mut last = None;
    let page = async |page_token, page_size| {
        let page =
            client.list_events(pb::ListEventsRequest { page_token, page_size, ..request.clone() }).await?;
        for place in page.events.iter().map(|item| (item.height, item.index)) {
            if last
                .replace(place)
                .is_some_and(|last| if request.oldest_first { place <= last } else { place >= last })
            {
                return Err(invalid(client, "a listed event is repeated or out of order"));
            }
        }
        cover(&mut as_of, page.as_of);
        let count = page.events.len();
        take(client, page.events).await?;
        Ok((count, page.next_page_token.unwrap_or_default()))
    };
    let (count, next) = paging.read(page).await?;
    Ok((count, pb::EventList { events: Vec::new(), next_page_token: optional(&next), as_of }))
}

/// Rebuilds each listed event from its proven block, and refuses a list that differs in any field.
pub(crate) async fn verify(client: &mut Client, listed: &[pb::Item]) -> Result<(), Failure> {
    let place = |item: &pb::Item| (item.height, item.index as u32 / NEIGHBOURS_MAX);
    for neighbours in listed.chunk_by(|a, b| place(a) == place(b)) {
        let Some((height, part)) = neighbours.first().map(place) else { continue };
        let mut proven = client.height(height, part * NEIGHBOURS_MAX, NEIGHBOURS_MAX).await?.items;
        proven.iter_mut().for_each(|item| item.author = None);
        if !neighbours.iter().all(|item| item.event.is_some() && proven.contains(item)) {
            return Err(invalid(client, "a listed event differs from the one in its block"));
        }
    }
    Ok(())
}

pub(crate) fn invalid(client: &Client, note: &'static str) -> Failure {
    ClientError::InvalidReply { node: client.name().to_owned(), refusal: mismatch(note) }.into()
}
