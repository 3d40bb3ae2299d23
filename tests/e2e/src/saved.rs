//! Verifies saved topics offline, with only the genesis hash and without nodes or a broker.
//!
//! **Checks**: the Rust and Python verifiers accept the intact file with its repeats, and both report a record
//! that was removed, altered or moved. Saved records verify after all validators were replaced twice.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{BufWriter, Write as _};
use std::path::Path;
use std::process::Output;

use cybermesh_ingest::kafka::{TopicPartition, scan};
use cybermesh_ingest::source::Record;
use cybermesh_proto::event::SignedEvent;
use cybermesh_proto::message::pb::event::v1::Event;
use cybermesh_verify::Topics;
use tokio::process::Command;

use crate::bridges::{await_bus, await_ready};
use crate::error::ensure;
use crate::load::finding;
use crate::operator::{path, run_cli};
use crate::{TestCluster, TestError, broker};

/// The exit code of a failed verification.
const VERIFICATION_FAILED: i32 = 6;
/// The topic in which one record is tampered with.
const TAMPERED_TOPIC: &str = "control.events.v1";
/// The topic of the events that accompany the replacements.
const SOURCE: &str = "ai.anomalies.v1";

/// A record with its partition.
type Saved = (TopicPartition, Record);
/// A name, a change to the record at an index, and the expected error code. An altered record can fail with
/// various codes.
type Tampering = (&'static str, fn(&mut Vec<Saved>, usize), &'static str);

const TAMPERINGS: [Tampering; 3] = [
    ("removed", |all, one| drop(all.remove(one)), "record.missing"),
    ("altered", |all, one| alter(all, one), ""),
    ("moved", |all, one| all.swap(one, one + 1), "record.order"),
];

fn alter(all: &mut [Saved], one: usize) {
    let value = all.get_mut(one).into_iter().flat_map(|(_, record)| &mut record.value);
    value.flat_map(|value| value.last_mut()).for_each(|byte| *byte ^= 1);
}

/// Saves all outbound topics, stops the broker, and runs the checks. The function returns the number of
/// records.
pub(crate) async fn check(cluster: &TestCluster) -> Result<usize, TestError> {
    let connection = cluster.brokers.clone().ok_or_else(broker::missing)?;
    let topics = Topics::new(&cluster.local.genesis);
    let names: BTreeSet<_> = topics.partitions().map(|one| topics.name(one.topic).to_owned()).collect();
    let mut saved = Vec::new();
    let take = |tp: &TopicPartition, record| saved.push((tp.clone(), record));
    scan(&connection, &Vec::from_iter(names), take).map_err(std::io::Error::other)?;
    broker::set_state("down")?;
    saved.sort_by(|(one, before), (other, after)| (one, before.offset).cmp(&(other, after.offset)));

    let file = cluster.local.folder.join("saved.records");
    save(&file, &saved)?;
    for (verifier, output) in run_verifiers(cluster, &file).await? {
        ensure(output.status.success(), || {
            format!("{verifier} refuses the intact records: {}", text(&output))
        })?;
    }
    // A repeat would make up for a tampered record.
    let mut seen = BTreeSet::new();
    saved.retain(|(tp, record)| tp.topic != TAMPERED_TOPIC || seen.insert(record.value.clone()));
    let alike =
        |pair: &[Saved]| matches!(pair, [(one, _), (next, _)] if one == next && one.topic == TAMPERED_TOPIC);
    let tampered: Vec<_> =
        (0..).zip(saved.windows(2)).filter(|(_, pair)| alike(pair)).map(|(one, _)| one).collect();
    let one = tampered.get(tampered.len() / 2).copied();
    let one = one.ok_or_else(|| TestError::Violation(format!("{TAMPERED_TOPIC} has too few records")))?;
    for (what, tamper, code) in TAMPERINGS {
        let mut tampered = saved.clone();
        tamper(&mut tampered, one);
        save(&file, &tampered)?;
        for (verifier, output) in run_verifiers(cluster, &file).await? {
            let text = text(&output);
            let ended = output.status.code();
            let reported = text.contains(code) && text.contains(TAMPERED_TOPIC);
            ensure(reported && ended == Some(VERIFICATION_FAILED), || {
                format!("{verifier}, record {what}: {ended:?}, {text}")
            })?;
        }
    }
    Ok(saved.len())
}

/// Replaces all validators twice, and saves the records under each set. Each set decides one event from Kafka,
/// whose outcome its successors do not have. The folder must have the outcome of the event with the ID `pruned`, or
/// else of the first of these events.
pub(crate) async fn verify_after_replacements(
    cluster: &mut TestCluster,
    pruned: Option<&str>,
) -> Result<String, TestError> {
    let connection = cluster.brokers.clone().ok_or_else(broker::missing)?;
    let records_folder = path(cluster, "saved-records");
    let mut producer = cluster.producers()?.swap_remove(0);
    let mut first = pruned.map(str::to_owned);
    await_ready(cluster).await?;
    for successors in [Some("second"), Some("third"), None] {
        // The load has used stream 0.
        let event = producer.sign(Event { stream: 1, ..finding(1) }).map_err(std::io::Error::other)?;
        let id = SignedEvent::decode(&event).map_err(std::io::Error::other)?.id();
        first.get_or_insert(id.to_string());
        broker::write(&connection, vec![(TopicPartition { topic: SOURCE.into(), partition: 0 }, event)])?;
        await_bus(cluster).await?;
        run_cli(cluster, &["records", "save", &records_folder, "--broker", &connection.bootstrap]).await?;
        if let Some(prefix) = successors {
            let old = cluster.n();
            cluster.replace_validators(prefix).await?;
            await_bus(cluster).await?;
            cluster.retire(old)?;
            let by_snapshot =
                cluster.running().any(|index| cluster.count_log_lines(index, "snapshot_installed") > 0);
            ensure(by_snapshot, || format!("no node of the {prefix} set joined by snapshot"))?;
        }
    }
    let mut dead_letters = 0;
    scan(&connection, &[format!("{SOURCE}.dlq")], |_, _| dead_letters += 1).map_err(std::io::Error::other)?;
    ensure(dead_letters == 0, || format!("decided events have {dead_letters} dead letters"))?;

    for (verifier, output) in run_verifiers(cluster, Path::new(&records_folder)).await? {
        ensure(text(&output).starts_with("verified"), || format!("{verifier}: {}", text(&output)))?;
    }
    let (chain, first) = (cluster.local.chain.to_string(), first.unwrap_or_default());
    let answer =
        run_cli(cluster, &["verify", "records", &records_folder, "--genesis", &chain, "--event", &first])
            .await?;
    ensure(answer.contains("event.applied"), || format!("the first event has another outcome: {answer}"))?;
    Ok(answer.lines().next().unwrap_or_default().to_owned())
}

/// Writes the records in the file format that `docs/guides/saved-records.md` describes.
fn save(file: &Path, saved: &[Saved]) -> std::io::Result<()> {
    let mut file = BufWriter::new(File::create(file)?);
    for (TopicPartition { topic, partition }, record) in saved {
        let value = record.value.as_deref().unwrap_or_default();
        writeln!(file, "{topic} {partition} {} {}", record.offset, value.len())?;
        file.write_all(value)?;
        file.write_all(b"\n")?;
    }
    file.flush()
}

/// Runs the Rust and Python verifiers on `file`.
async fn run_verifiers(cluster: &TestCluster, file: &Path) -> Result<[(&'static str, Output); 2], TestError> {
    let python = std::env::var("KAFKA_PYTHON").map_err(|_| broker::missing())?;
    let genesis = cluster.local.nodes.first().map(|node| node.home.join("genesis.cbor")).unwrap_or_default();
    let chain = cluster.local.chain.to_string();
    let run = |mut command: Command, arguments: &[&str]| {
        command.args(arguments).arg(&genesis).arg(file).args(["--genesis", &chain]).output()
    };
    let program = run(Command::new(&cluster.program), &["verify", "records"]);
    let kit = run(Command::new(python), &["-m", "cybermesh", "verify-records"]);
    let (program, kit) = tokio::try_join!(program, kit)?;
    Ok([("cybermesh", program), ("Python", kit)])
}

fn text(output: &Output) -> String {
    [&output.stdout, &output.stderr].map(|output| String::from_utf8_lossy(output).into_owned()).concat()
}
