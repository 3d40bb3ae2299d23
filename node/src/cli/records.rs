//! `cybermesh verify records`: verifies saved `control.*` topics offline.

use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use clap::Args;
use cybermesh_keys::Fast;
use cybermesh_proto::genesis::TrustedGenesis;
use cybermesh_proto::limits::RECEIPT_BYTES_MAX;
use cybermesh_proto::receipt::Receipt;
use cybermesh_proto::wire::decode_canonical;
use cybermesh_proto::{ChainId, Code, Refusal};
use cybermesh_verify::{Audit, Defect, Pass, Report, SavedRecord, Scope, Topics};

use super::failure::{Exit, Failure};
use super::files;
use super::output::{Answer, plural};

/// Size of one read from a file.
const READ_BYTES: u64 = 1024 * 1024;

#[derive(Args)]
pub(super) struct Records {
    /// Files of saved records, plus a file with the genesis: `genesis.cbor` of any node, or any receipt.
    #[arg(required = true)]
    files: Vec<PathBuf>,
    /// The genesis hash you trust: 64 hex digits.
    #[arg(long, env = "CYBERMESH_GENESIS")]
    pub(super) genesis: String,
    /// Require only this topic to be complete (repeatable).
    #[arg(long = "topic", value_name = "TOPIC")]
    topics: Vec<String>,
    /// Allow each partition to start and end at any offset. Gaps within a partition still fail.
    #[arg(long)]
    part: bool,
    /// Exit with 0 even if some records are older than every commits record. Such records are not verified
    /// and could be forged.
    #[arg(long, requires = "part")]
    accept_unchecked: bool,
    /// Accept certificates of past epochs.
    #[arg(long)]
    accept_retired_keys: bool,
}

pub(super) fn check(arguments: &Records, chain: ChainId) -> Result<Answer, Failure> {
    let mut proofs = Vec::new();
    let mut saved = Vec::new();
    for path in &arguments.files {
        if is_text(path)? { saved.push(path) } else { proofs.push(path) }
    }
    let Some(genesis) = proofs.first() else {
        let remedy = "add `genesis.cbor` from the home of a node, or any receipt of this chain";
        return Err(Failure::usage("the genesis is not among the files", remedy));
    };
    let refused = |path: &Path| {
        let what = format!("refused: {}", path.display());
        move |refusal: Refusal| Failure::refused(what, refusal)
    };
    let bytes = files::read(genesis, RECEIPT_BYTES_MAX)?;
    let inner = decode_canonical::<Receipt>(&bytes).map(|receipt| receipt.genesis.as_slice().to_vec());
    let trusted = TrustedGenesis::open(&inner.unwrap_or(bytes), chain, &Fast).map_err(refused(genesis))?;
    let topics = Topics::new(&trusted).ok_or_else(|| {
        Failure::usage(
            "this chain has no bus",
            "a chain without a bus publishes no records; use `cybermesh verify receipt`",
        )
    })?;
    let index = |name: &String| {
        let unknown =
            || Failure::usage(format!("the chain has no topic {name}"), "use one of the `control.*` topics");
        topics.index_of(name).ok_or_else(unknown)
    };
    let named = arguments.topics.iter().map(index).collect::<Result<_, _>>()?;
    let mut audit = Audit::new(trusted, topics, Scope { topics: named, partial: arguments.part });
    for pass in Pass::ALL {
        for path in &saved {
            for_each_record(path, |record| audit.push(pass, record, &Fast))?.map_err(refused(path))?;
        }
    }
    Ok(answer(&audit.finish(), arguments))
}

/// Returns whether a file contains saved records. Such a file starts with a topic name, while a genesis or
/// receipt never starts with an ASCII byte.
fn is_text(path: &Path) -> Result<bool, Failure> {
    let mut first = [b'c'];
    let read = File::open(path).and_then(|mut file| file.read(&mut first));
    read.map_err(|error| Failure::file(path, &error))?;
    Ok(first[0].is_ascii())
}

/// Streams a file of any size, and calls `take` for each record.
fn for_each_record(path: &Path, mut take: impl FnMut(SavedRecord)) -> Result<Result<(), Refusal>, Failure> {
    let failed = |error| Failure::file(path, &error);
    let mut file = File::open(path).map_err(failed)?;
    let mut bytes = Vec::new();
    while file.by_ref().take(READ_BYTES).read_to_end(&mut bytes).map_err(failed)? > 0 {
        let mut rest = bytes.as_slice();
        loop {
            match SavedRecord::next(&mut rest) {
                Ok(Some(record)) => take(record),
                Ok(None) => break,
                Err(refusal) => return Ok(Err(refusal)),
            }
        }
        bytes = rest.to_vec();
    }
    let complete = bytes.is_empty();
    Ok(if complete {
        Ok(())
    } else {
        Err(Refusal::new(Code::WireMalformed, "the file ends in the middle of a record"))
    })
}

fn answer(report: &Report, arguments: &Records) -> Answer {
    let found = report.defects.len();
    let what = format!("{} up to height {}", plural(report.records, "record"), report.height);
    let unchecked: u64 = report.unchecked.values().sum();
    let summary = match report.retired {
        _ if found > 0 => format!("refused: {}; valid: {what}", plural(found, "finding")),
        Some(epoch) => format!("rests on retired keys of epoch {epoch}: {what}"),
        None if unchecked > 0 => format!("valid: {what}"),
        None => format!("verified: {what}"),
    };
    let mut answer = Answer::new(if found == 0 && unchecked > 0 {
        format!("partly checked: {} older than every commits record; {summary}", plural(unchecked, "record"))
    } else {
        summary
    });
    if unchecked > 0 {
        let rows = report
            .unchecked
            .iter()
            .map(|((topic, partition), count)| vec![topic.clone(), partition.to_string(), count.to_string()]);
        answer = answer.table("unchecked", &["topic", "partition", "unchecked"], rows.collect());
    }
    let retired = report.retired.is_some() && !arguments.accept_retired_keys;
    if found > 0 || retired || (unchecked > 0 && !arguments.accept_unchecked) {
        answer = answer.with_exit(Exit::VerificationFailed);
    }
    let columns = ["topic", "partition", "offset", "record", "code", "because"];
    answer
        .field_as("records", report.records.to_string(), report.records)
        .field_as("height", report.height.to_string(), report.height.get())
        .table("findings", &columns, report.defects.iter().map(row).collect())
}

fn row(finding: &Defect) -> Vec<String> {
    let Defect { topic, partition, offset, number, refusal } = finding;
    let or_dash = |number: &Option<u64>| number.map_or_else(|| "-".into(), |number| number.to_string());
    let code = refusal.code.name().into();
    let note = refusal.note.to_string();
    vec![topic.clone(), partition.to_string(), or_dash(offset), or_dash(number), code, note]
}
