//! `cybermesh event list`: the kept events that match a filter.

use clap::Args;
use cybermesh_answers::plural;
use cybermesh_api::pb;
use cybermesh_service::Failure;
use cybermesh_service::persons::Names;
use cybermesh_service::process::block_on;
use cybermesh_terminal::answer::severity_name;
use cybermesh_terminal::table::Table;
use cybermesh_terminal::{Answer, Format};
use serde_json::{Value, json};

use super::found::{search, verify};
use crate::shared::agent_rows::{sensor, subject, title};
use crate::shared::filter::{Filter, Paging, with_completeness, with_kind, with_next};
use crate::shared::nodes::NodeArgs;

#[derive(Args)]
pub(crate) struct List {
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

pub(crate) fn run(arguments: &List, format: Format) -> Result<Answer, Failure> {
    let List { filter, paging, oldest_first, no_verify, nodes } = arguments;
    let store = filter.persons.open()?;
    let filter = filter.read()?;
    let cluster = nodes.find()?;
    block_on(async {
        let mut client = cluster.client().await?;
        let shown = ["time", "producer", "subject", "severity", "title", "outcome", "case", "event"];
        let mut table =
            Table::new("events", &shown, &["tenant", "type", "resource", "labels", "height"], Vec::new());
        let take = async |client: &mut cybermesh_client::Client, items: Vec<pb::Item>| {
            if !*no_verify {
                verify(client, &items).await?;
            }
            let mut names = Names::new(store.as_ref());
            let mut page = Vec::new();
            for item in &items {
                let Some(event) = &item.event else { continue };
                let mut entry = json!(item);
                let mut cells = row(item, event, format);
                cells
                    .iter_mut()
                    .chain([&mut entry])
                    .try_for_each(|value| names.restore(&event.tenant, value))?;
                page.push((entry, cells));
            }
            table.add_page(page, format)
        };
        let request = pb::ListEventsRequest {
            filter: Some(filter.clone()),
            oldest_first: *oldest_first,
            ..Default::default()
        };
        let (count, list) = search(&mut client, request, paging, take).await?;

        let order = if *oldest_first { "oldest" } else { "newest" };
        let proven = if *no_verify {
            "nothing; `cybermesh event why EVENT` proves an event"
        } else {
            "each event, with its time, producer and outcome"
        };
        let answer =
            Answer::new(format!("{}, {order} first", plural(count, "event"))).field("proven", proven);
        let answer =
            with_completeness(with_kind(answer, &filter.kind, count), client.name(), list.as_of.as_ref());
        Ok(with_next(answer, list.next_page_token.as_ref()).list(table).of(&list))
    })
}

fn row(item: &pb::Item, event: &pb::Event, format: Format) -> Vec<Value> {
    let is_text = format == Format::Table;
    vec![
        json!(item.time),
        if is_text { json!(sensor(event, item.producer_name())) } else { json!(item.producer_name) },
        json!(subject(event)),
        if is_text && event.severity_id == 0 { Value::Null } else { json!(severity_name(event.severity_id)) },
        json!(title(event)),
        json!(item.outcome.as_ref().map(|outcome| &outcome.code)),
        json!(event.correlation_id),
        json!(event.id),
        json!(event.tenant),
        json!(event.r#type),
        json!(event.resource),
        json!(event.labels),
        json!(item.height),
    ]
}
