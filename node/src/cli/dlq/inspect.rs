//! `cybermesh dlq inspect`: one letter, and what a node proves about its event.

use std::path::PathBuf;

use clap::Args;
use cybermesh_ingest::kafka::{TopicPartition, read_at};
use cybermesh_proto::Code;

use super::entry::{DlqEntry, Source};
use crate::cli::failure::Failure;
use crate::cli::files;
use crate::cli::nodes::{BrokerArgs, Cluster, NodeArgs, block_on};
use crate::cli::output::Answer;
use crate::time::utc_from_ms;

#[derive(Args)]
pub(in crate::cli) struct Inspect {
    /// Its name, as `list` has it: topic/partition@offset.
    dead_letter: String,
    /// Keep what was refused in this file, as it was.
    #[arg(long)]
    out: Option<PathBuf>,
    #[command(flatten)]
    brokers: BrokerArgs,
    #[command(flatten)]
    nodes: NodeArgs,
}

pub(super) fn inspect(arguments: &Inspect) -> Result<Answer, Failure> {
    let cluster = arguments.nodes.find()?;
    let entry = read_by_name(&arguments.dead_letter, &arguments.brokers, &cluster)?;
    let answer = describe(
        Answer::new(format!("dead letter {}, as the broker has it (not proven)", entry.name())),
        &entry,
    );
    let answer = match &entry.event {
        Some(event) => {
            let id = event.id();
            let fields = event.event();
            let now = block_on(async { Ok(cluster.client().await?.item(id, 0).await?) })?;
            let now = now.map_or_else(
                || "no block has an outcome of it".to_owned(),
                |proven| format!("{} at height {}, proven", proven.verdict.outcome, proven.verdict.height),
            );
            answer
                .field("event", id.to_string())
                .json_field("event_id", id.to_string())
                .field("type", fields.r#type.clone())
                .field("subject", format!("{} {}", fields.entity_kind, fields.entity_value))
                .field("producer", event.producer().to_string())
                .field("by now", now)
        }
        None => answer.field("event", "none that can be read"),
    };
    let Some(path) = &arguments.out else { return Ok(answer) };
    files::create(
        path,
        match &entry.source {
            Source::Record { record, .. } => record.value.as_deref().unwrap_or_default(),
            Source::Rejected(original) => original,
        },
    )?;
    Ok(answer.field("kept in", path.display().to_string()))
}

/// What a letter says of itself.
pub(in crate::cli) fn describe(answer: Answer, entry: &DlqEntry) -> Answer {
    let code = Code::ALL.iter().copied().find(|code| code.name() == entry.code);
    let answer = answer
        .field("code", entry.code.clone())
        .field("meaning", code.map_or("a code of a later version", Code::meaning))
        .field("because", entry.note.clone())
        .field("do", code.map_or("ask with a newer program", Code::remedy))
        .field_as("time", utc_from_ms(entry.time_ms), entry.time_ms);
    match &entry.source {
        Source::Record { origin, record, full_length } => {
            let answer =
                answer.field("stood at", format!("{}/{}@{}", origin.topic, origin.partition, record.offset));
            match full_length {
                Some(bytes) => answer.field("kept", format!("the beginning of {bytes} bytes")),
                None => answer,
            }
        }
        Source::Rejected(_) => answer.field("stood in", "a block, which rejected it"),
    }
}

/// The letter of a name.
pub(super) fn read_by_name(name: &str, brokers: &BrokerArgs, cluster: &Cluster) -> Result<DlqEntry, Failure> {
    let parts = name.rsplit_once('@').and_then(|(topic_partition, offset)| {
        let (topic, partition) = topic_partition.rsplit_once('/')?;
        Some((
            TopicPartition { topic: topic.to_owned(), partition: partition.parse().ok()? },
            offset.parse().ok()?,
        ))
    });
    let unknown =
        || Failure::usage(format!("{name} names no letter"), "`cybermesh dlq list` has their names");
    let (topic_partition, offset) = parts.ok_or_else(unknown)?;
    let record = read_at(&brokers.find(cluster)?, &topic_partition, offset)?;
    record.and_then(|record| DlqEntry::read(&topic_partition, record)).ok_or_else(unknown)
}
