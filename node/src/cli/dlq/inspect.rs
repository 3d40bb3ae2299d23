//! `cybermesh dlq inspect`: one letter, and what a node proves about its event.

use std::path::PathBuf;

use clap::Args;
use cybermesh_ingest::kafka::{Place, read_at};
use cybermesh_proto::Code;

use super::Brokers;
use super::found::{About, Found};
use crate::cli::failure::Failure;
use crate::cli::files;
use crate::cli::nodes::{Cluster, Nodes, wait};
use crate::cli::output::{Answer, utc_from_ms};

#[derive(Args)]
pub(in crate::cli) struct Inspect {
    /// Its name, as `list` has it: topic/partition@offset.
    letter: String,
    /// Keep what was refused in this file, as it was.
    #[arg(long)]
    out: Option<PathBuf>,
    #[command(flatten)]
    brokers: Brokers,
    #[command(flatten)]
    nodes: Nodes,
}

pub(super) fn inspect(arguments: &Inspect) -> Result<Answer, Failure> {
    let cluster = arguments.nodes.find()?;
    let found = one(&arguments.letter, &arguments.brokers, &cluster)?;
    let answer = facts(
        Answer::new(format!("dead letter {}, as the broker has it (not proven)", found.name())),
        &found,
    );
    let answer = match &found.event {
        Some(event) => {
            let (id, told) = (event.id(), event.event());
            let now = wait(async { Ok(cluster.client().await?.item(id, 0).await?) })?;
            let now = now.map_or_else(
                || "no block has an outcome of it".to_owned(),
                |proven| format!("{} at height {}, proven", proven.verdict.outcome, proven.verdict.height),
            );
            answer
                .fact("event", id.to_string())
                .field("event_id", id.to_string())
                .fact("type", told.r#type.clone())
                .fact("subject", format!("{} {}", told.entity_kind, told.entity_value))
                .fact("producer", event.producer().to_string())
                .fact("by now", now)
        }
        None => answer.fact("event", "none that can be read"),
    };
    let Some(path) = &arguments.out else { return Ok(answer) };
    files::create(
        path,
        match &found.about {
            About::Record { record, .. } => record.value.as_deref().unwrap_or_default(),
            About::Rejected(original) => original,
        },
    )?;
    Ok(answer.fact("kept in", path.display().to_string()))
}

/// What a letter says of itself.
pub(in crate::cli) fn facts(answer: Answer, found: &Found) -> Answer {
    let code = Code::ALL.iter().copied().find(|code| code.name() == found.code);
    let answer = answer
        .fact("code", found.code.clone())
        .fact("meaning", code.map_or("a code of a later version", Code::meaning))
        .fact("because", found.note.clone())
        .fact("do", code.map_or("ask with a newer program", Code::remedy))
        .fact_as("time", utc_from_ms(found.time_ms), found.time_ms);
    match &found.about {
        About::Record { stood, record, whole } => {
            let answer =
                answer.fact("stood at", format!("{}/{}@{}", stood.topic, stood.partition, record.offset));
            match whole {
                Some(bytes) => answer.fact("kept", format!("the beginning of {bytes} bytes")),
                None => answer,
            }
        }
        About::Rejected(_) => answer.fact("stood in", "a block, which rejected it"),
    }
}

/// The letter of a name.
pub(super) fn one(name: &str, brokers: &Brokers, cluster: &Cluster) -> Result<Found, Failure> {
    let parts = name.rsplit_once('@').and_then(|(place, offset)| {
        let (topic, partition) = place.rsplit_once('/')?;
        Some((Place { topic: topic.to_owned(), partition: partition.parse().ok()? }, offset.parse().ok()?))
    });
    let unread = || Failure::usage(format!("{name} names no letter"), "`cybermesh dlq list` has their names");
    let (place, offset) = parts.ok_or_else(unread)?;
    let record = read_at(&brokers.find(cluster)?, &place, offset)?;
    record.and_then(|record| Found::read(&place, record)).ok_or_else(unread)
}
