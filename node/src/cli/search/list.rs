//! `cybermesh event list`: the kept events that match a filter.

use clap::Args;
use cybermesh_api::pb;
use cybermesh_service::Failure;
use cybermesh_service::persons::Names;
use cybermesh_service::process::block_on;

use super::filter::{Filter, Paging, with_completeness, with_kind, with_next};
use super::found::{Found, Sequence};
use crate::cli::nodes::NodeArgs;
use crate::cli::output::{Answer, Format, plural};

#[derive(Args)]
pub(in crate::cli) struct List {
    #[command(flatten)]
    filter: Filter,
    #[command(flatten)]
    paging: Paging,
    /// List the oldest events first.
    #[arg(long)]
    oldest_first: bool,
    /// Take the node's word for the events, which makes a large export much faster.
    #[arg(long)]
    no_verify: bool,
    #[command(flatten)]
    nodes: NodeArgs,
}

pub(in crate::cli) fn run(arguments: &List, format: Format) -> Result<Answer, Failure> {
    let List { filter, paging, oldest_first, no_verify, nodes } = arguments;
    let store = filter.persons.open()?;
    let filter = filter.read()?;
    let cluster = nodes.find()?;
    block_on(async {
        let mut client = cluster.client().await?;
        let mut table = Found::table("events");
        let mut searched: Option<pb::Searched> = None;
        let mut sequence = Sequence::new(*oldest_first);
        let page = async |from, limit| {
            let request =
                pb::SearchRequest { filter: Some(filter.clone()), from, limit, oldest_first: *oldest_first };
            let reply = client.search(request).await?;
            sequence.extend(&client, &reply.events)?;
            let events = if *no_verify {
                reply
                    .events
                    .iter()
                    .map(|found| Found::unverified(&client, found))
                    .collect::<Result<_, _>>()?
            } else {
                Found::verified(&mut client, &reply.events).await?
            };
            // A list from the newest event covers no height after its first page, and pruning goes on meanwhile.
            let covered = reply.searched.unwrap_or_default();
            let all = searched.get_or_insert(covered);
            all.complete_since_ms = all.complete_since_ms.max(covered.complete_since_ms);
            let mut names = Names::new(store.as_ref());
            let mut rows = Vec::from_iter(events.iter().map(|found| found.row(format)));
            for (row, found) in rows.iter_mut().zip(&events) {
                row.iter_mut().try_for_each(|cell| names.restore(&found.signed.event().tenant, cell))?;
            }
            table.add_page(rows, format)?;
            Ok((events.len(), reply.next))
        };
        let (count, next) = paging.read(page).await?;
        let order = if *oldest_first { "oldest" } else { "newest" };
        let proven = if *no_verify {
            "nothing; `cybermesh event why EVENT` proves an event"
        } else {
            "each event, with its time, producer and outcome"
        };
        let answer = Answer::new(format!("{}, {order} first", plural(count, "event"))).field_as(
            "proven",
            proven,
            !*no_verify,
        );
        let answer = with_kind(answer, &filter.kind, count);
        Ok(with_next(with_completeness(answer, client.name(), searched), &next).list(table))
    })
}
