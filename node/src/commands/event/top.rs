//! `cybermesh event top`: the subjects, titles, targets, types and producers with the most events.

use clap::Args;
use cybermesh_answers::{COUNTRY_LABEL, NETWORK_LABEL, TARGET_LABEL, pb, plural};
use cybermesh_service::Failure;
use cybermesh_stores::persons::Names;
use serde_json::{Value, json};

use crate::shared::agent_rows::{subject, title};
use crate::shared::filter::{
    Filter, PAGE_MAX, Sources, cover, with_completeness, with_kind, with_whole_ids,
};
use crate::shared::nodes::NodeArgs;
use crate::terminal::Answer;
use crate::terminal::answer::severity_name;
use crate::terminal::table::{Format, Table};

#[derive(Args)]
pub(super) struct Top {
    /// What to count.
    ///
    /// Counts of titles, targets, countries or networks, and any count with --title, cover at most
    /// the latest 10000 events.
    #[arg(default_value = "subjects", hide_possible_values = true)]
    #[arg(value_parser = ["subjects", "titles", "targets", "countries", "networks", "types", "producers"])]
    what: String,
    #[command(flatten)]
    filter: Filter,
    /// Maximum number of rows, up to 1000.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=i64::from(PAGE_MAX)))]
    limit: u32,
    #[command(flatten)]
    nodes: NodeArgs,
}

pub(super) async fn run(
    Top {
        what,
        filter,
        limit,
        nodes,
    }: &Top,
) -> Result<Answer, Failure> {
    let (by, noun) = match what.as_str() {
        "titles" => (pb::Group::Titles, "title"),
        "targets" => (pb::Group::Targets, "target"),
        "countries" => (pb::Group::Countries, "country"),
        "networks" => (pb::Group::Networks, "network"),
        "types" => (pb::Group::Types, "type"),
        "producers" => (pb::Group::Producers, "producer"),
        _ => (pb::Group::Subjects, "subject"),
    };
    let store = filter.persons.open()?;
    let cluster = nodes.find()?;
    let filter = with_whole_ids(filter.read()?, &cluster).await?;
    let request = pb::CountEventsRequest {
        filter: Some(filter.clone()),
        by: by.into(),
        limit: *limit,
        ..Default::default()
    };

    let mut sources = Sources::default();
    let read = sources.read(&cluster, async |mut client| {
        let counts = client.count_events(request.clone()).await?;
        let newest = counts
            .groups
            .iter()
            .filter_map(|group| group.newest.clone());
        client.verify_listed(&newest.collect::<Vec<_>>()).await?;
        Ok(counts)
    });
    let mut counts = read.await?;
    let claimed = counts.as_of.take();
    cover(&mut counts.as_of, claimed);

    let mut names = Names::new(store.as_ref());
    let mut page = Vec::new();
    for group in &counts.groups {
        let mut entry = json!(group);
        let mut cells = row(group, by);
        if let Some(event) = group.newest.as_ref().and_then(|item| item.event.as_ref()) {
            for cell in &mut cells {
                names.restore(&event.tenant, cell)?;
            }
            names.restore(&event.tenant, &mut entry)?;
        }
        page.push((entry, cells));
    }

    let headline = format!(
        "the top {} in {}",
        plural(page.len(), noun).replace("countrys", "countries"),
        plural(counts.events, "event")
    );
    let answer = Answer::new(if page.is_empty() {
        format!("no event with a {noun} matches")
    } else {
        headline
    })
    .field(
        "proven",
        "the last event of each row; the counts are reported by the node, and not verified",
    );
    let answer = with_kind(answer, &filter.kind, page.len());
    let answer = with_completeness(answer, &sources, counts.as_of.as_ref());
    let covers = counts
        .covers_since
        .map(|since| format!("only the newest events, since {since}"));

    let detail = if by == pb::Group::Titles {
        "its subject"
    } else {
        "its title"
    };
    let shown = [noun, "events", "last event", "its severity", detail];
    let mut table = Table::new("groups", &shown, &["tenant", "event"], Vec::new());
    table.add_page(page, Format::Table)?;
    Ok(answer.optional("covers", covers).list(table).of(&counts))
}

/// The name comes from the proven event, because the key that the node reports is not verified.
fn row(group: &pb::Counted, by: pb::Group) -> Vec<Value> {
    let Some(
        item @ pb::Item {
            event: Some(event), ..
        },
    ) = &group.newest
    else {
        return vec![
            json!(format!("(unproven) {}", group.key)),
            json!(group.events),
        ];
    };
    let name = match by {
        pb::Group::Subjects => subject(event),
        pb::Group::Titles => title(event).into(),
        pb::Group::Targets => event.labels.get(TARGET_LABEL).cloned().unwrap_or_default(),
        pb::Group::Countries => event.labels.get(COUNTRY_LABEL).cloned().unwrap_or_default(),
        pb::Group::Networks => {
            let [number, owner] = [NETWORK_LABEL, "geo_org"]
                .map(|name| event.labels.get(name).map_or("", String::as_str));
            format!("AS{number} {owner}").trim_end().to_owned()
        }
        pb::Group::Types => event.r#type.clone(),
        _ => item.producer_name().into(),
    };

    let severity = (event.severity_id != 0).then(|| severity_name(event.severity_id));
    vec![
        json!(name),
        json!(group.events),
        json!(item.time),
        json!(severity),
        if by == pb::Group::Titles {
            json!(subject(event))
        } else {
            json!(title(event))
        },
        json!(event.tenant),
        json!(event.id),
    ]
}
