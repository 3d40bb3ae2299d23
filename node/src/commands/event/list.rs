//! `cybermesh event list`: the kept events that match a filter.

use clap::builder::{ArgPredicate, NonEmptyStringValueParser};
use cybermesh_answers::{TARGET_LABEL, pb, plural};
use cybermesh_service::Failure;
use cybermesh_stores::persons::Names;
use serde_json::{Value, json};

use super::found::Search;
use crate::shared::agent_rows::{detector, subject, title};
use crate::shared::filter::{
    Filter, Paging, Sources, with_completeness, with_kind, with_next, with_whole_ids,
};
use crate::shared::nodes::NodeArgs;
use crate::terminal::answer::severity_name;
use crate::terminal::table::Table;
use crate::terminal::{Answer, Format};

#[derive(clap::Args)]
#[command(mut_arg("limit", |limit| limit.default_value_if("timeline", ArgPredicate::IsPresent, "1000")))]
pub(super) struct List {
    #[command(flatten)]
    filter: Filter,
    #[command(flatten)]
    paging: Paging,
    /// Show a case's timeline and the status of its resources.
    ///
    /// A case is the set of events that share a correlation ID, shown in the `case` column. An
    /// event's status is its `status` label or, if it has none, the action in its type, such as
    /// Settled in Payment.Settled.v1. Only applied events set a status. The command reads the
    /// latest 1000 events, or up to 10000 with --limit, and ignores all filters except --tenant.
    #[arg(long, value_name = "CASE", value_parser = NonEmptyStringValueParser::new())]
    #[arg(conflicts_with_all = ["since", "until", "producer", "types", "severity", "outcome", "label", "resource"])]
    #[arg(conflicts_with_all = ["title", "target", "subject", "kind", "case", "from", "all", "oldest_first", "no_verify"])]
    timeline: Option<String>,
    /// List the oldest events first.
    #[arg(long, hide_short_help = true)]
    oldest_first: bool,
    /// Skip verifying the events that the node returns, which makes large exports much faster.
    #[arg(long, hide_short_help = true)]
    no_verify: bool,
    #[command(flatten)]
    nodes: NodeArgs,
}

pub(super) async fn run(arguments: &List, format: Format) -> Result<Answer, Failure> {
    let List {
        filter,
        paging,
        timeline,
        oldest_first,
        no_verify,
        nodes,
    } = arguments;
    if let Some(id) = timeline {
        let filter = pb::Filter {
            correlation_id: id.clone(),
            ..filter.read()?
        };
        return super::case::run(&nodes.find()?, &filter, paging).await;
    }

    let store = filter.persons.open()?;
    let cluster = nodes.find()?;
    let filter = with_whole_ids(filter.read()?, &cluster).await?;
    let shown = [
        "time", "producer", "subject", "severity", "title", "target", "outcome", "case", "event",
    ];
    let mut table = Table::new(
        "events",
        &shown,
        &["tenant", "type", "resource", "labels", "height"],
        Vec::new(),
    );

    let take = |items: Vec<pb::Item>| {
        let mut names = Names::new(store.as_ref());
        let mut page = Vec::new();
        for item in &items {
            let Some(event) = &item.event else { continue };
            let mut entry = json!(item);
            let mut cells = row(item, event, format);
            for cell in &mut cells {
                names.restore(&event.tenant, cell)?;
            }
            names.restore(&event.tenant, &mut entry)?;
            page.push((entry, cells));
        }
        table.add_page(page, format)
    };
    let search = Search {
        cluster: &cluster,
        filter: &filter,
        paging,
        oldest_first: *oldest_first,
        verifies: !no_verify,
    };
    let mut sources = Sources::default();
    let (count, list) = search.run(&mut sources, take).await?;

    let order = if *oldest_first { "oldest" } else { "newest" };
    let proven = if *no_verify {
        "nothing; `cybermesh event show EVENT` proves an event"
    } else {
        "each event, with its time, producer and outcome"
    };
    let answer =
        Answer::new(format!("{}, {order} first", plural(count, "event"))).field("proven", proven);
    let answer = with_completeness(
        with_kind(answer, &filter.kind, count),
        &sources,
        list.as_of.as_ref(),
    );
    Ok(with_next(answer, list.next_page_token.as_ref())
        .list(table)
        .of(&list))
}

fn row(item: &pb::Item, event: &pb::Event, format: Format) -> Vec<Value> {
    let is_text = format == Format::Table;
    vec![
        json!(item.time),
        if is_text {
            json!(detector(event, item.producer_name()))
        } else {
            json!(item.producer_name)
        },
        json!(subject(event)),
        if is_text && event.severity_id == 0 {
            Value::Null
        } else {
            json!(severity_name(event.severity_id))
        },
        json!(title(event)),
        json!(event.labels.get(TARGET_LABEL)),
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
