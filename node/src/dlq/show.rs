//! `cybermesh dlq show`: shows one dead letter with the proven outcome of its event, or with the events of its bundle.

use std::path::PathBuf;

use clap::Args;
use cybermesh_kafka::dlq_entry::{DlqEntry, Source};
use cybermesh_proto::Code;
use cybermesh_service::process::block_on;
use cybermesh_service::time::utc_from_ms;
use cybermesh_service::{Failure, files};
use cybermesh_terminal::{Answer, printable};

use super::entry::Places;

/// The command prints 1,000 characters of a record, and `--out` saves all of it.
const SHOWN_CHARS_MAX: usize = 1000;

#[derive(Args)]
pub(crate) struct Show {
    /// Name of the dead letter, as `dlq list` prints it.
    dead_letter: String,
    /// Write the original bytes to this file.
    #[arg(long)]
    out: Option<PathBuf>,
    #[command(flatten)]
    places: Places,
}

pub(crate) fn show(arguments: &Show) -> Result<Answer, Failure> {
    let queues = arguments.places.open()?;
    let entry = queues.read_by_name(&arguments.dead_letter)?;
    let answer = describe(Answer::new(format!("dead letter {} (not proven)", entry.name)), &entry);
    let is_in_file = matches!(entry.source, Source::File { .. });
    let answer = match entry.events.as_slice() {
        [event] => {
            let cluster = queues.cluster()?;
            let id = event.id();
            let fields = event.event();
            let now = match block_on(cluster.query(async |mut client| Ok(client.past_item(id).await?))) {
                Ok(Some(proven)) => {
                    format!("{} at height {}, proven", proven.verified.outcome, proven.verified.height)
                }
                Ok(None) => "the event is in no block".to_owned(),
                Err(failure) if failure.refusal_code() == Some(Code::ApiPruned) => {
                    "the event is in no block that the nodes keep".to_owned()
                }
                Err(failure) => return Err(failure),
            };
            answer
                .field("event", id.to_string())
                .json_field("event_id", id.to_string())
                .field("type", fields.r#type.clone())
                .field("subject", format!("{} {}", fields.entity_kind, fields.entity_value))
                .field("producer", event.producer().to_string())
                .field("current outcome", now)
        }
        [] if is_in_file && entry.content().is_empty() => {
            answer.field("record", "empty, or left out because the source encrypts")
        }
        [] if is_in_file => {
            let start: String =
                String::from_utf8_lossy(entry.content()).chars().take(SHOWN_CHARS_MAX).collect();
            answer.field("record", printable(&start))
        }
        [] => answer.field("event", "cannot be decoded"),
        events @ [first, ..] => {
            let known = queues.outcomes(entry.ids());
            let outcome = |id| match &known {
                Ok(known) => known.get(&id).map_or("none known".into(), ToString::to_string),
                Err(_) => "unknown: no node answers".to_owned(),
            };
            let rows = events.iter().map(|event| {
                let fields = event.event();
                vec![
                    fields.seq.to_string(),
                    fields.r#type.clone(),
                    format!("{} {}", fields.entity_kind, fields.entity_value),
                    outcome(event.id()),
                    event.id().to_string(),
                ]
            });
            let columns = ["seq", "type", "subject", "outcome", "event"];
            answer.field("producer", first.producer().to_string()).table("events", &columns, rows.collect())
        }
    };
    let Some(path) = &arguments.out else { return Ok(answer) };
    files::create(path, entry.content())?;
    Ok(answer.field("file", path.display().to_string()))
}

/// Adds the fields of a dead letter to `answer`.
pub(crate) fn describe(answer: Answer, entry: &DlqEntry) -> Answer {
    let code = Code::ALL.iter().copied().find(|code| code.name() == entry.code);
    let (meaning, remedy) = match code {
        Some(Code::EventMalformed) if matches!(entry.source, Source::File { .. }) => {
            ("the source cannot parse the record", "check the program that wrote the record")
        }
        Some(code) => (code.meaning(), code.remedy()),
        None if entry.code.is_empty() => {
            ("the record was not delivered", "remove the cause, and run `cybermesh dlq retry`")
        }
        None => ("this version of cybermesh does not know the code", "use a newer version of cybermesh"),
    };
    let answer = answer
        .field("code", printable(&entry.code))
        .field("meaning", meaning)
        .field("because", printable(&entry.note))
        .field("do", remedy)
        .field_as("time", utc_from_ms(entry.time_ms), entry.time_ms);
    match &entry.source {
        Source::Record { origin, record, full_length } => {
            let answer =
                answer.field("origin", format!("{}/{}@{}", origin.topic, origin.partition, record.offset));
            match full_length {
                Some(bytes) => answer.field("truncated", format!("the original had {bytes} bytes")),
                None => answer,
            }
        }
        Source::Rejected(_) => answer.field("origin", "a block that rejected the event"),
        Source::File { place, .. } => answer.field("place", printable(place)),
    }
}
