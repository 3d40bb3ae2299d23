//! `cybermesh gateway check`: maps whole logs, and replays their events with policies. See `docs/reference/presets.md`.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, IsTerminal as _, Read};
use std::path::{Path, PathBuf};

use clap::Args;
use cybermesh_answers::{format_bp, optional, plural};
use cybermesh_gateway::{CONFIG_REMEDY, Mapping, Settings, Survey, Transport};
use cybermesh_model::chain::Chain;
use cybermesh_model::policy::{Action, Policy};
use cybermesh_model::rows::Groups;
use cybermesh_policy::rehearsal::{Rehearsal, producer_key};
use cybermesh_policy::whatif::WhatIfError;
use cybermesh_proto::access::ALL_TENANTS;
use cybermesh_proto::message::pb::event::v1::Event;
use cybermesh_proto::wire::Text;
use cybermesh_service::process::block_on;
use cybermesh_service::time::{now_ms, utc_from_ms};
use cybermesh_service::{Exit, Failure};
use cybermesh_terminal::answer::severity_name;
use cybermesh_terminal::{Answer, progress};

use super::sources::SourceArgs;
use crate::shared::first_changes::named_policies;
use crate::shared::nodes::NodeArgs;

/// The progress is told after every 1,000 records, because a text for each would slow the replay.
const PROGRESS_RECORDS: u64 = 1000;
/// The table of skipped records shows 100 characters of a sample.
const SAMPLE_CHARS_MAX: usize = 100;

const INPUT_REMEDY: &str = "name a file, or pipe records in, such as those of `journalctl -o json`";

#[derive(Args)]
pub(super) struct Check {
    /// Read this file; `-` is stdin. The default is the source's file, or else stdin.
    log: Option<PathBuf>,
    #[command(flatten)]
    sources: SourceArgs,
    /// Check only the source with this file, topic, Redis stream or HTTP path.
    #[arg(long, value_name = "NAME", hide_short_help = true)]
    source: Option<String>,
    /// Replay these policy files or presets.
    #[arg(long, value_name = "FILE", num_args = 1.., default_value = cybermesh_local::presets::ALL)]
    policy: Vec<String>,
    /// Replay the cluster's enabled policies of this tenant.
    #[arg(long, value_name = "TENANT", conflicts_with = "policy")]
    policies_of: Option<String>,
    /// Replay as a key with these groups, beside those of its presets.
    #[arg(long = "group", value_name = "GROUP", value_delimiter = ',', hide_short_help = true)]
    groups: Vec<String>,
    /// Leave out every `never_block`, also that of private ranges.
    #[arg(long)]
    without_never_block: bool,
    /// List at most this many subjects.
    #[arg(long, default_value_t = 50, hide_short_help = true)]
    limit: usize,
    #[command(flatten)]
    nodes: NodeArgs,
}

pub(super) fn run(arguments: &Check) -> Result<Answer, Failure> {
    let mut policies = match &arguments.policies_of {
        Some(tenant) => {
            block_on(arguments.nodes.find()?.read(|state| state.all_policies(Some(tenant))))?.enabled()
        }
        None => [vec![Policy::defaults()], named_policies(&arguments.policy)?].concat(),
    };
    if arguments.without_never_block {
        policies.iter_mut().for_each(|policy| policy.never_block.clear());
    }

    // The short options name no tenant, so the events belong to that of the policies.
    let own = policies.iter().map(|policy| policy.id.tenant.as_str()).find(|tenant| *tenant != ALL_TENANTS);
    let settings = arguments.sources.settings("cybermesh", own.unwrap_or("test"))?;
    if settings.sources.is_empty() && settings.direct.is_empty() {
        return Ok(Answer::new("the file is valid; it has only sockets, which map no record"));
    }
    let mut survey = open_logs(arguments, &settings)?;

    let names = Vec::from_iter(policies.iter().map(|policy| policy.id.name.to_string())).join(", ");
    let tenant =
        Text::new(&settings.tenant).ok_or_else(|| Failure::usage("`tenant` is invalid", CONFIG_REMEDY))?;
    let chain = Chain::without_genesis();
    let presets = settings.presets.iter().filter_map(|(preset, _)| preset.as_ref());
    let groups = BTreeSet::from_iter(presets.chain(&arguments.groups).filter_map(|group| Text::new(group)));
    let key = producer_key(tenant, Text::of_bytes(b"sensor"), Groups::truncated(groups), 10_000);
    let failure =
        |error: WhatIfError| Failure::usage(error.to_string(), "check fewer policies, or a shorter log");
    let mut rehearsal = Rehearsal::new(&chain, policies, vec![key]).map_err(failure)?;

    let started_ms = now_ms();
    while !survey.is_finished() {
        if let Some(event) = survey.step(started_ms)? {
            rehearsal.event(event).map_err(failure)?;
        }
        if survey.records.is_multiple_of(PROGRESS_RECORDS) {
            progress::say(format!("{} records read, {} events replayed", survey.records, rehearsal.events));
        }
    }

    let mut answer = counts(&survey).field("policies", names);
    if survey.records == 0 {
        answer = answer.field("note", INPUT_REMEDY);
    }
    if rehearsal.events > 0 && rehearsal.rulings.is_empty() && !arguments.without_never_block {
        answer =
            answer.field("note", "policies spare private addresses; --without-never-block includes them");
    }
    Ok(with_rulings(answer, &rehearsal, arguments.limit))
}

/// Opens the log of each chosen source. A source that is no file reads standard input.
fn open_logs<'a>(arguments: &Check, settings: &'a Settings) -> Result<Survey<'a>, Failure> {
    let folder = arguments.sources.config.as_deref().and_then(Path::parent).unwrap_or(Path::new(""));
    let mut sources: Vec<(&str, &Mapping, Option<PathBuf>)> = Vec::new();
    sources.extend(settings.sources.iter().map(|source| (source.topic.as_str(), &source.mapping, None)));
    for source in &settings.direct {
        let is_own = matches!(source.transport, Transport::File) && arguments.log.is_none();
        sources.push((&source.name, &source.mapping, is_own.then(|| folder.join(&source.name))));
    }

    let names = Vec::from_iter(sources.iter().map(|(name, ..)| *name)).join(", ");
    let ambiguous = |what| Failure::usage(what, format!("pass --source with one of: {names}"));
    sources.retain(|(name, ..)| arguments.source.as_deref().is_none_or(|wanted| wanted == *name));
    if sources.is_empty() {
        return Err(ambiguous("no source has this name"));
    }
    if sources.len() > 1 && sources.iter().any(|(.., file)| file.is_none()) {
        return Err(ambiguous("the log could belong to several sources"));
    }

    let mut survey = Survey::default();
    for (_, mapping, file) in sources {
        let path = file.or_else(|| arguments.log.clone()).unwrap_or_else(|| "-".into());
        let input: Box<dyn Read> = if path != Path::new("-") {
            Box::new(File::open(&path).map_err(|error| Failure::file(&path, &error))?)
        } else if io::stdin().is_terminal() {
            return Err(Failure::usage("the source has no log to read", INPUT_REMEDY));
        } else {
            Box::new(io::stdin())
        };
        survey.add(path, mapping, input)?;
    }
    Ok(survey)
}

fn counts(survey: &Survey<'_>) -> Answer {
    let mut answer = Answer::new(format!("read {}", plural(survey.records, "record")))
        .json_field("records", survey.records)
        .field_as("events", survey.events.to_string(), survey.events);
    let mut rows = Vec::new();
    for (outcome, reasons) in [("filtered", &survey.filtered), ("refused", &survey.refused)] {
        let records: u64 = reasons.values().map(|skipped| skipped.records).sum();
        answer = answer.field_as(outcome, records.to_string(), records);
        for skipped in reasons.values() {
            let sample = format!("{}: {:.SAMPLE_CHARS_MAX$}", skipped.place, skipped.sample);
            rows.push(vec![outcome.into(), skipped.records.to_string(), skipped.reason.clone(), sample]);
        }
    }

    let mut warnings = survey.unseen.clone();
    if !survey.named.is_empty() {
        let fields =
            survey.named.iter().map(|(field, events)| format!("{field} ({})", plural(*events, "event")));
        let fields = Vec::from_iter(fields).join(", ");
        warnings
            .push(format!("the person's name still stands in {fields}; list its other paths in `person`"));
    }
    answer = answer.optional("warning", optional(&warnings.join("; ")));

    if let (1, Some(event)) = (survey.records, &survey.first) {
        answer = with_event(answer, event.clone());
    }
    answer = answer.table("skipped", &["outcome", "records", "reason", "sample"], rows);
    if survey.refused.is_empty() { answer } else { answer.with_exit(Exit::Error) }
}

fn with_event(answer: Answer, event: Event) -> Answer {
    let labels = Vec::from_iter(event.labels.iter().map(|label| format!("{}={:?}", label.name, label.value)));
    answer
        .field("type", event.r#type)
        .field("subject", format!("{} {}", event.entity_kind, event.entity_value))
        .field("title", event.title)
        .field("labels", labels.join(" "))
        .field("device", event.device_id)
        .field_as("severity", severity_name(event.severity_id), event.severity_id)
        .field_as("confidence", format_bp(event.confidence_bp), event.confidence_bp)
        .field_as("layer", event.layer.to_string(), event.layer)
        .field_as("clearance", event.clearance.to_string(), event.clearance)
        .field_as("created at", utc_from_ms(event.created_at_ms), event.created_at_ms)
        .field_as("payload", format!("{} bytes", event.payload.len()), event.payload.len())
}

fn with_rulings(mut answer: Answer, rehearsal: &Rehearsal<'_>, limit: usize) -> Answer {
    for (name, events) in [("denied", rehearsal.denied), ("late", rehearsal.late)] {
        if events > 0 {
            answer = answer.field_as(name, plural(events, "event"), events);
        }
    }
    let mut rows = Vec::new();
    for ((action, subject), ruling) in rehearsal.rulings.iter().take(limit) {
        let times = ruling.times.to_string();
        let first = utc_from_ms(ruling.first_ms);
        let cells: [&str; 6] = [action, subject, &times, &first, &ruling.reason, &ruling.title];
        rows.push(cells.map(str::to_owned).to_vec());
    }

    let proposed = rehearsal.rulings.keys().filter(|(action, _)| *action == Action::Propose.name()).count();
    let blocked = plural(rehearsal.rulings.len() - proposed, "subject");
    let cut = if rehearsal.rulings.len() > limit { "; a higher --limit lists all" } else { "" };
    answer
        .table("subjects", &["action", "subject", "times", "first", "reason", "title"], rows)
        .with_summary(format!("the policies would block {blocked}, and propose {proposed}{cut}"))
}
