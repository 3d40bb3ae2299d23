//! `cybermesh event show`: an event with its proven outcome or its dead letter, or offline the
//! content of its file.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use cybermesh_answers::evidence::{TYPE_PREFIX, applied, is_finding};
use cybermesh_answers::{format_bp, pb, plural};
use cybermesh_client::Client;
use cybermesh_client::prefix::Prefix;
use cybermesh_kafka::dlq_entry::{DlqEntry, INBOUND_DLQ_TOPICS, REJECTED_TOPIC};
use cybermesh_kafka::{Connection, scan};
use cybermesh_keys::{Fast, read_public_file};
use cybermesh_model::subject::Subject;
use cybermesh_operator::about;
use cybermesh_proto::event::{Demand, SignedEvent, Signer};
use cybermesh_proto::event_type::VERDICTS;
use cybermesh_proto::limits::BUNDLE_BYTES_MAX;
use cybermesh_proto::{Code, Digest};
use cybermesh_service::process::block_on;
use cybermesh_service::{Exit, Failure, files};

use super::decrypt::Decryption;
use crate::shared::agent_rows::{subject, with_content};
use crate::shared::finding::with_standing;
use crate::shared::nodes::{BrokerArgs, NodeArgs, with_height};
use crate::shared::{dead_letter, outcome};
use crate::terminal::answer::{Answer, severity_name, shown};

#[derive(clap::Args)]
pub(super) struct Show {
    /// The event's ID (at least 8 digits) or signed file.
    ///
    /// Use `-` for stdin.
    event: String,
    /// Show the file's events without verifying them or contacting a node.
    #[arg(long, conflicts_with_all = ["reader_key", "broker"])]
    offline: bool,
    /// Verify the file offline with the producer's keys (.pub).
    #[arg(long, conflicts_with_all = ["reader_key", "broker"])]
    key: Option<PathBuf>,
    /// With --key, require only the Ed25519 signature.
    ///
    /// This matches how the chain treats keys registered with --ed25519-only.
    #[arg(long, requires = "key", conflicts_with_all = ["reader_key", "broker"])]
    ed25519_only: bool,
    #[command(flatten)]
    decryption: Decryption,
    #[command(flatten)]
    brokers: BrokerArgs,
    #[command(flatten)]
    nodes: NodeArgs,
}

pub(super) fn run(arguments: &Show) -> Result<Answer, Failure> {
    let Show {
        event,
        offline,
        key,
        decryption,
        brokers,
        nodes,
        ..
    } = arguments;
    if *offline || key.is_some() {
        return show_file(arguments);
    }

    let cluster = nodes.find()?;
    let prefix = outcome::identity(event)?;
    let found = block_on(cluster.read(async |mut client| {
        let id = prefix.item(&mut client).await?;
        let (mut item, proven) = client.event(id).await?;
        let answer = decided(&mut client, outcome::describe(&proven), &item).await?;
        let answer = match client.add_links(&mut item).await {
            Ok(()) => with_links(answer, &item).of(&item),
            Err(failure) if failure.exit == Exit::VerificationFailed => return Err(failure),
            // The event is proven, also if the node is too busy to search.
            Err(failure) => answer.of(&item).field("links unknown", failure.what),
        };
        let answer = match client.verdict_on(&item).await {
            Ok(verdict) => answer.optional("verdict", verdict.as_ref().and_then(describe_verdict)),
            Err(failure) if failure.exit == Exit::VerificationFailed => return Err(failure),
            // A producer may read the event that it has submitted, and no other.
            Err(failure) if failure.exit == Exit::Access => answer,
            Err(failure) => answer.field("verdict unknown", failure.what),
        };
        Ok((answer, proven))
    }));
    let (mut answer, proven) = match found {
        Err(failure) if failure.exit == Exit::NotFound && brokers.are_known(&cluster) => {
            return refused(&brokers.find(&cluster)?, &prefix, failure);
        }
        found => found?,
    };

    // The proven outcome does not depend on a broker.
    if proven.verified.outcome == Code::PolicyDenied {
        let letters = brokers
            .find(&cluster)
            .and_then(|kafka| letters(&kafka, &[REJECTED_TOPIC], &prefix));
        let letter = letters.unwrap_or_default().remove(&proven.id.0);
        let note = letter.map(|letter| format!("{} (from the broker, not proven)", letter.note));
        let lost = "no broker has the dead letter; the event's page in `cybermesh console` shows its message";
        answer = answer.field("because", note.as_deref().unwrap_or(lost));
    }
    decryption.add_to(answer, &proven)
}

/// Describes the dead letter of an event that the nodes do not know.
fn refused(kafka: &Connection, prefix: &Prefix, unknown: Failure) -> Result<Answer, Failure> {
    let letters = letters(kafka, &INBOUND_DLQ_TOPICS, prefix)?;
    let letter = match letters.values().next() {
        Some(letter) => letter,
        None if unknown.refusal_code() == Some(Code::ApiPruned) => return Err(unknown),
        None => {
            return Err(Failure::not_found(format!(
                "no block and no dead letter contains event {prefix}"
            )));
        }
    };

    let id = prefix.pick("event", letters.keys().copied())?;
    let answer = Answer::new(format!("event {id} was refused before it reached a block"));
    let answer = answer
        .json_field("event_id", id.to_string())
        .field("dead letter", &letter.name);
    Ok(dead_letter::describe(answer, letter).with_exit(Exit::Error))
}

/// Returns the newest dead letter on these topics for each event with this prefix.
fn letters(
    kafka: &Connection,
    topics: &[&str],
    id: &Prefix,
) -> Result<BTreeMap<Digest, DlqEntry>, Failure> {
    let mut newest = BTreeMap::<Digest, DlqEntry>::new();
    scan(
        kafka,
        &topics
            .iter()
            .copied()
            .map(str::to_owned)
            .collect::<Vec<_>>(),
        |partition, record| {
            let Some(letter) = DlqEntry::read(partition, record) else {
                return;
            };
            let Some(event) = letter.ids().find(|event| id.matches(&event.0)) else {
                return;
            };
            if newest
                .get(&event.0)
                .is_none_or(|known| known.time_ms <= letter.time_ms)
            {
                newest.insert(event.0, letter);
            }
        },
    )?;
    Ok(newest)
}

/// Adds the content of an event, and its weight in the score of its subject.
async fn decided(client: &mut Client, answer: Answer, item: &pb::Item) -> Result<Answer, Failure> {
    let Some((event, details)) = item.event.as_ref().zip(item.details.as_ref()) else {
        return Ok(answer);
    };
    let producer = format!("{} ({})", item.producer_name(), event.producer);
    let answer = answer
        .field("type", &event.r#type)
        .field("subject", subject(event))
        .field("producer", producer);
    let answer = with_content(answer, event, details).optional(
        "claims",
        event.r#type.starts_with("Anomaly.").then(|| {
            let confidence = format_bp(event.confidence_bp);
            format!(
                "the severity {}, with a confidence of {confidence}",
                severity_name(event.severity_id)
            )
        }),
    );

    let is_final = item
        .outcome
        .as_ref()
        .is_some_and(|outcome| outcome.is_final);
    let scored = Subject::parse(&event.entity_kind, &event.entity_value)
        .filter(|subject| is_final && subject.kind().has_score());
    let Some(scored) = scored else {
        return Ok(answer);
    };
    match client.ask(about(&scored, Some(&event.tenant))).await {
        Err(failure) if matches!(failure.exit, Exit::Access | Exit::NotFound) => Ok(answer),
        Err(failure) => Err(failure),
        Ok(subject) if applied(item).is_some_and(is_finding) => {
            let answer = with_standing(answer, client, item, &subject).await;
            Ok(with_weight(answer, &subject, &event.id))
        }
        Ok(subject) => Ok(with_weight(answer, &subject, &event.id)),
    }
}

fn describe_verdict(verdict: &pb::Item) -> Option<String> {
    let event = verdict.event.as_ref()?;
    let (_, name) = VERDICTS.iter().find(|(known, _)| *known == event.r#type)?;
    Some(format!(
        "{}, by {} at {} (event {:.16}, the newest that the node reports)",
        name.replace('_', " "),
        verdict.producer_name(),
        shown(verdict.time),
        verdict.id
    ))
}

/// Adds the linked events: the findings that a piece of evidence supports, or a finding's evidence.
fn with_links(mut answer: Answer, item: &pb::Item) -> Answer {
    let is_evidence = item
        .event
        .as_ref()
        .is_some_and(|event| event.r#type.starts_with(TYPE_PREFIX));
    if is_evidence && item.links.is_empty() {
        let hint = "no finding that you may read; both need the same tenant and subject, and `evidence.supports` or the \
                    same `trace.correlation_id`";
        answer = answer.field("linked with", hint);
    }
    if item.has_more_links {
        answer = answer.field(
            "left out",
            "further links may exist; see `event list --subject`",
        );
    }

    let title_column = if is_evidence {
        "supported finding"
    } else {
        "evidence"
    };
    let columns = ["time", "producer", "type", title_column, "event"];
    answer.table(
        "links",
        &columns,
        item.links.iter().map(link_line).collect(),
    )
}

fn link_line(link: &pb::EventLink) -> Vec<String> {
    let time = link.time.map(|time| time.to_string()).unwrap_or_default();
    vec![
        time,
        link.producer_name().into(),
        link.r#type.clone(),
        link.title().into(),
        link.id.clone(),
    ]
}

fn with_weight(answer: Answer, subject: &pb::Subject, id: &str) -> Answer {
    let answer = with_height(answer, subject.as_of.as_ref());
    let score = subject.scores.first().cloned().unwrap_or_default();
    let Some(found) = score.findings.iter().find(|finding| finding.event == id) else {
        let nothing =
            "nothing in its subject's score, which has each producer's strongest unrefuted finding";
        return answer.field("weighs", nothing);
    };
    let left = format_bp(found.current_bp);
    answer.field(
        "weighs",
        format!(
            "{left} in its subject's score of {}",
            format_bp(score.score_bp)
        ),
    )
}

fn show_file(
    Show {
        event: file,
        key,
        ed25519_only,
        ..
    }: &Show,
) -> Result<Answer, Failure> {
    let record =
        files::read(Path::new(file), BUNDLE_BYTES_MAX).map_err(|error| {
            match Prefix::parse(file) {
                Some(id) => error.with_remedy(format!(
                    "an id needs a node; run `cybermesh event show {id}`"
                )),
                None => error,
            }
        })?;
    let what = if key.is_some() {
        "refused:"
    } else {
        "cannot decode"
    };
    let refused = |refusal| Failure::failed_check(format!("{what} {file}"), refusal);
    let events = outcome::decode_events(&record).map_err(refused)?;
    let Some(key) = key else {
        return Ok(describe(&events, |name| format!("not verified: {name}")));
    };

    let key_list = read_public_file(key)?.key_list()?;
    let demand = if *ed25519_only {
        Demand::Ed25519
    } else {
        Demand::AllKeys
    };
    let signer = Signer {
        key_list: &key_list,
        demand,
    };
    // All events have the same seal, and decoding has checked their places under its root.
    if let Some(first) = events.first() {
        first.verify(signer, &Fast).map_err(refused)?;
    }
    Ok(describe(&events, |name| {
        format!("verified: {name} is signed by its producer")
    }))
}

/// Describes one event in full, or several in a table. `headline` gets the words that name them.
pub(super) fn describe(signed: &[SignedEvent], headline: impl Fn(String) -> String) -> Answer {
    let events: Vec<_> = signed
        .iter()
        .map(|event| pb::Event::from(&**event))
        .collect();
    let details = signed
        .first()
        .map(|first| pb::EventDetails::new(first, 0))
        .unwrap_or_default();

    if let [event] = events.as_slice() {
        let answer = Answer::new(headline(format!("event {}", event.id)));
        let answer = with_content(with_own_fields(answer, event, &details), event, &details);
        return with_signer(answer, event, &details).of(event);
    }

    // The events of a bundle share their producer, stream and signatures, so the first suffices.
    let first = events.first().cloned().unwrap_or_default();
    let answer = Answer::new(headline(format!("a bundle of {} events", events.len())));
    with_signer(answer, &first, &details).entries(
        "events",
        &["seq", "type", "subject", "event"],
        &events,
        bundle_line,
    )
}

fn bundle_line(event: &pb::Event) -> Vec<String> {
    vec![
        event.seq.to_string(),
        event.r#type.clone(),
        subject(event),
        event.id.clone(),
    ]
}

/// Adds the fields that differ between the events of a bundle.
fn with_own_fields(answer: Answer, event: &pb::Event, details: &pb::EventDetails) -> Answer {
    let marking = match &event.tlp {
        Some(tlp) => format!("TLP:{tlp}"),
        None => "none".into(),
    };
    let encrypted = if event.encrypted { ", encrypted" } else { "" };
    let payload = format!(
        "{} bytes {}{encrypted}",
        event.payload.len(),
        event.content_type()
    );

    let answer = answer
        .field("type", &event.r#type)
        .field("subject", subject(event))
        .field("severity", severity_name(event.severity_id))
        .field("confidence", format_bp(event.confidence_bp))
        .field("seq", event.seq.to_string())
        .optional("created at", event.created_at)
        .field("marking", marking)
        .field("payload", payload.trim_end());
    match details.custody.len() {
        0 => answer,
        hops => answer.field("custody", format!("{}, not checked", plural(hops, "hop"))),
    }
}

/// Adds the fields that all events of a bundle share.
fn with_signer(answer: Answer, event: &pb::Event, details: &pb::EventDetails) -> Answer {
    answer
        .field("network", &event.network)
        .field("tenant", &event.tenant)
        .field("producer", &event.producer)
        .field_as("stream", event.stream.to_string(), event.stream)
        .field("signatures", details.algorithms.join(" and "))
}
