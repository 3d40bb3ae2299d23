//! `cybermesh dlq show`: shows one dead letter with the proven outcome of its event, or with the
//! events of its bundle.

use std::path::PathBuf;

use clap::Args;
use cybermesh_bridge::dlq::{Outcomes, Queues};
use cybermesh_proto::Code;
use cybermesh_proto::event::SignedEvent;
use cybermesh_service::process::block_on;
use cybermesh_service::{Failure, files};

use super::entry::Places;
use crate::shared::dead_letter::describe;
use crate::terminal::{Answer, printable};

/// The command prints 1,000 characters of a record, and `--out` saves all of it.
const SHOWN_CHARS_MAX: usize = 1000;

#[derive(Args)]
pub(super) struct Show {
    /// The dead letter, as shown by `dlq list`.
    dead_letter: String,
    /// Write the original bytes to this file.
    #[arg(long)]
    out: Option<PathBuf>,
    #[command(flatten)]
    places: Places,
}

pub(super) fn show(arguments: &Show) -> Result<Answer, Failure> {
    let queues = arguments.places.open_to_read()?;
    let entry = queues.read_by_name(&arguments.dead_letter)?;
    let answer = describe(
        Answer::new(format!("dead letter {} (not proven)", entry.name)),
        &entry,
    );

    let answer = match entry.events.as_slice() {
        [event] => {
            let id = event.id();
            answer
                .field("event", id.to_string())
                .json_field("event_id", id.to_string())
                .field("type", &event.event().r#type)
                .field("subject", subject(event))
                .field("producer", event.producer().to_string())
                .field("current outcome", proven_outcome(&queues, event)?)
        }
        [] if entry.is_unsigned() && entry.content().is_empty() => {
            answer.field("record", "empty, or left out because the source encrypts")
        }
        [] if entry.is_unsigned() => {
            let record = String::from_utf8_lossy(entry.content());
            answer.field("record", printable(&format!("{record:.SHOWN_CHARS_MAX$}")))
        }
        [] => answer.field("event", "cannot be decoded"),
        events @ [first, ..] => {
            let known = queues.outcomes(entry.ids());
            let rows = events.iter().map(|event| {
                let fields = event.event();
                let now = known
                    .as_ref()
                    .map_or("unknown: too few nodes answer".into(), |all| {
                        outcome(event, all)
                    });
                let id = event.id().to_string();
                vec![
                    fields.seq.to_string(),
                    fields.r#type.clone(),
                    subject(event),
                    now,
                    id,
                ]
            });
            let columns = ["seq", "type", "subject", "outcome", "event"];
            answer
                .field("producer", first.producer().to_string())
                .table("events", &columns, rows.collect())
        }
    };

    let Some(path) = &arguments.out else {
        return Ok(answer);
    };
    files::create(path, entry.content())?;
    Ok(answer.field("file", path.display().to_string()))
}

fn proven_outcome(queues: &Queues, event: &SignedEvent) -> Result<String, Failure> {
    let found = block_on(queues.cluster()?.read(async |mut client| {
        let proven = client.past_item(event.id()).await?;
        Ok(proven.ok_or_else(|| client.no_outcome(event.id()))?)
    }));
    Ok(match found {
        Ok(item) => format!(
            "{} at height {}, proven",
            item.verified.outcome, item.verified.height
        ),
        Err(failure) if failure.refusal_code() == Some(Code::ApiNotFound) => {
            "the event is in no block".to_owned()
        }
        Err(failure) if failure.refusal_code() != Some(Code::ApiPruned) => return Err(failure),
        Err(_) => "the event is in no block that the nodes keep".to_owned(),
    })
}

pub(super) fn outcome(event: &SignedEvent, known: &Outcomes) -> String {
    known
        .get(&event.id())
        .map_or("none known".into(), ToString::to_string)
}

pub(super) fn subject(event: &SignedEvent) -> String {
    format!(
        "{} {}",
        event.event().entity_kind,
        event.event().entity_value
    )
}
