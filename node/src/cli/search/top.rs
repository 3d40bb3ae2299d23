//! `cybermesh top`: the subjects, types and producers with the most events.

use clap::{Args, Subcommand};
use cybermesh_api::pb;
use cybermesh_proto::{Digest, Kid};
use cybermesh_service::Failure;
use cybermesh_service::persons::Names;
use cybermesh_service::process::block_on;
use cybermesh_service::time::utc_from_ms;
use serde_json::{Value, json};

use super::filter::{Filter, PAGE_MAX, with_completeness, with_kind};
use super::found::Found;
use crate::cli::nodes::NodeArgs;
use crate::cli::output::{Answer, plural};
use crate::cli::rows::Owners;
use crate::cli::table::Table;

#[derive(Subcommand)]
pub(in crate::cli) enum Command {
    /// List the addresses, users and other subjects with the most events.
    ///
    /// Subjects include victims. For the worst attackers, add --kind ip, and --severity 1 to omit requests and verdicts.
    /// `cybermesh rule history SUBJECT` then tells the story of a subject.
    Subjects(Top),
    /// List the most frequent types of events.
    Types(Top),
    /// List the producers, such as detectors, that have sent the most events.
    Producers(Top),
}

#[derive(Args)]
pub(in crate::cli) struct Top {
    #[command(flatten)]
    filter: Filter,
    /// The most rows to list, up to 1000.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=i64::from(PAGE_MAX)))]
    limit: u32,
    #[command(flatten)]
    nodes: NodeArgs,
}

pub(in crate::cli) fn run(command: &Command) -> Result<Answer, Failure> {
    let (Top { filter, limit, nodes }, by, noun) = match command {
        Command::Subjects(top) => (top, pb::Group::Subjects, "subject"),
        Command::Types(top) => (top, pb::Group::Types, "type"),
        Command::Producers(top) => (top, pb::Group::Producers, "producer"),
    };
    let store = filter.persons.open()?;
    let filter = filter.read()?;
    let request = pb::TopRequest { filter: Some(filter.clone()), by: by.into(), limit: *limit, step_ms: 0 };
    let cluster = nodes.find()?;
    block_on(async {
        let mut client = cluster.client().await?;
        let pb::TopReply { searched, groups, events } = client.top(request).await?;
        // An answer has room for 3 MiB of events, so its last groups may have none.
        let newest = Vec::from_iter(groups.iter().map_while(|group| group.newest.clone()));
        let mut newest = Found::verified(&mut client, &newest).await?.into_iter();
        let mut owners = Owners::default();
        let mut rows = Vec::new();
        for group in &groups {
            let Some(newest) = newest.next() else {
                let name = match Digest::from_hex(&group.key).filter(|_| by == pb::Group::Producers) {
                    Some(kid) => owners.read(&mut client, Kid(kid)).await?,
                    None => group.key.clone(),
                };
                let mut row = vec![json!(format!("(unproven) {name}")), json!(group.events)];
                row.resize(7, Value::Null);
                rows.push(row);
                continue;
            };
            let event = newest.signed.event();
            // The name comes from the proven event, so a node cannot accuse a subject that no event names.
            let name = match by {
                pb::Group::Subjects => format!("{} {}", event.entity_kind, event.entity_value),
                pb::Group::Types => event.r#type.clone(),
                _ => newest.producer.clone(),
            };
            let mut row = vec![
                json!(name),
                json!(group.events),
                json!(utc_from_ms(newest.time_ms)),
                json!(newest.severity()),
                json!(newest.title()),
                json!(event.tenant),
                json!(newest.signed.id().to_string()),
            ];
            let mut names = Names::new(store.as_ref());
            row.iter_mut().try_for_each(|cell| names.restore(&event.tenant, cell))?;
            rows.push(row);
        }
        let headline = format!("the top {} in {}", plural(rows.len(), noun), plural(events, "event"));
        let answer = Answer::new(if rows.is_empty() { "no event matches".into() } else { headline })
            .json_field("events", events)
            .field("proven", "the last event of each row; the counts are the node's word");
        let answer = with_kind(answer, &filter.kind, rows.len());
        let shown = [noun, "events", "last event", "its severity", "its title"];
        let table = Table::new("groups", &shown, &["tenant", "event"], rows);
        Ok(with_completeness(answer, client.name(), searched).list(table))
    })
}
