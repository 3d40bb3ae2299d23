//! `cybermesh verify records`: verifies saved `control.*` topics offline.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use cybermesh_answers::json::names::ruleaction;
use cybermesh_keys::Fast;
use cybermesh_model::subject::Subject;
use cybermesh_proto::message::pb::control::v1::{EventRecord, RuleRecord};
use cybermesh_proto::message::record_from_bytes;
use cybermesh_proto::{ChainId, Code, Digest, Height, ItemId};
use cybermesh_service::{Exit, Failure};
use cybermesh_verify::{Defect, Pass, Report, SavedCheck, Scope};
use prost::Message as _;

use super::{GENESIS_FILE, for_each_record, open_genesis, segments, show_progress};
use crate::cli::nodes::GenesisArg;
use crate::cli::outcome::identity;
use crate::cli::output::{Answer, plural};

#[derive(Args)]
pub(in crate::cli) struct Records {
    /// The folder of `cybermesh records save`, or files of saved records plus a file with the genesis:
    /// `genesis.cbor` of any node, or any receipt.
    #[arg(required = true)]
    files: Vec<PathBuf>,
    #[command(flatten)]
    pub(in crate::cli) genesis: GenesisArg,
    /// Also print the outcome of this event, given by its id or as the file of the signed event.
    #[arg(long, value_name = "ID")]
    event: Option<String>,
    /// Also list the rules about this subject that were made and lifted, with the policy and revision behind each.
    /// Write the subject as `rule list` shows it.
    #[arg(long, value_name = "VALUE")]
    subject: Option<String>,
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
    /// Accept a newest certificate that belongs to a past epoch.
    #[arg(long)]
    accept_retired_keys: bool,
}

pub(in crate::cli) fn check(arguments: &Records, chain: ChainId) -> Result<Answer, Failure> {
    let event = arguments.event.as_deref().map(identity).transpose()?;
    let mut proofs = Vec::new();
    let mut groups = Vec::new();
    let mut loose = Vec::new();
    for path in &arguments.files {
        if path.is_dir() {
            proofs.push(path.join(GENESIS_FILE));
            groups.extend(segments(path)?.into_iter().map(|segment| vec![segment]));
        } else if is_text(path)? {
            loose.push(path.clone());
        } else {
            proofs.push(path.clone());
        }
    }
    // Files outside a folder of `records save` may divide the records in any way, so they count as one segment.
    groups.push(loose);
    let Some(genesis) = proofs.first() else {
        let remedy = "add `genesis.cbor` from the home of a node, or any receipt of this chain";
        return Err(Failure::usage("the genesis is not among the files", remedy));
    };
    let (trusted, topics) = open_genesis(genesis, chain)?;
    let index = |name: &String| {
        let unknown =
            || Failure::usage(format!("the chain has no topic {name}"), "use one of the `control.*` topics");
        topics.index_of(name).ok_or_else(unknown)
    };
    let named = arguments.topics.iter().map(index).collect::<Result<_, _>>()?;
    let mut check = SavedCheck::new(trusted, topics, Scope { topics: named, partial: arguments.part });
    let (mut found, mut rules) = (None, BTreeMap::new());
    for files in groups {
        check_segment(&mut check, &files, |topic, height, value| match (topic, event, &arguments.subject) {
            // A redrive follows the rejection in the same partition, so the last outcome counts.
            ("control.events.v1", Some(wanted), _) => {
                found =
                    outcome(value).filter(|(id, _)| *id == wanted).map(|(_, code)| (code, height)).or(found);
            }
            ("control.policy.v1", _, Some(subject)) => {
                rules.extend(rule_row(value, subject, height).map(|row| ((height, value.to_vec()), row)));
            }
            _ => {}
        })?;
    }
    let report = check.finish();
    if let Some(first) = report.defects.first() {
        let is_only_too_new = report.defects.iter().all(|defect| defect.refusal.code == Code::ProtocolTooNew);
        if report.too_new.is_some() || is_only_too_new {
            let what = format!("some of the records; {} are valid", report.records);
            return Err(Failure::refused(what, report.too_new.unwrap_or_else(|| first.refusal.clone())));
        }
    }
    let mut answer = answer(&report, arguments);
    if arguments.subject.is_some() && report.defects.is_empty() {
        let columns = ["height", "change", "rule", "scope", "until", "reason"];
        answer = answer.table("rules", &columns, rules.into_values().collect());
    }
    Ok(match event {
        Some(id) if report.defects.is_empty() => with_outcome(answer, id, found),
        _ => answer,
    })
}

/// Runs all passes over the files of one segment, and visits the topic, height and bytes of each proven record.
fn check_segment(
    check: &mut SavedCheck,
    files: &[PathBuf],
    mut visit: impl FnMut(&str, Height, &[u8]),
) -> Result<(), Failure> {
    files.iter().for_each(|path| show_progress("verifying", path));
    for pass in Pass::ALL {
        for path in files {
            for_each_record(path, |record| {
                let topic = record.topic.clone();
                if let Some(proven) = check.push(pass, record, &Fast) {
                    visit(&topic, proven.height, &proven.value);
                }
            })?;
        }
    }
    check.end_segment();
    Ok(())
}

/// Describes a record of `control.policy.v1`, if it is about this subject.
fn rule_row(value: &[u8], subject: &str, height: Height) -> Option<Vec<String>> {
    let leaf = record_from_bytes(value).ok()?.leaf?;
    let rule = cybermesh_api::pb::Rule::from(RuleRecord::decode(leaf.value.as_slice()).ok()?);

    let attacker = Subject::parse("ip", subject).map(|address| address.of_attacker());
    if rule.value != subject && attacker.is_none_or(|attacker| attacker.value.as_str() != rule.value) {
        return None;
    }
    let what = format!("{} {} {}", ruleaction::of(rule.action), rule.kind, rule.value);
    let how = if rule.lifted { "lifted" } else { "made" };

    Some(vec![height.to_string(), how.into(), what, rule.scope, rule.expires_at?.to_string(), rule.reason])
}

fn with_outcome(answer: Answer, id: ItemId, found: Option<(Code, Height)>) -> Answer {
    let answer = answer.field("event", id.to_string());
    let Some((code, height)) = found else {
        let answer = answer.field_as("outcome", "none in these records", serde_json::Value::Null);
        // A failed verification keeps its own exit code.
        return if answer.exit() == ExitCode::SUCCESS { answer.with_exit(Exit::NotFound) } else { answer };
    };
    answer.field("outcome", code.name()).field("meaning", code.meaning()).field_as(
        "event height",
        height.to_string(),
        height.get(),
    )
}

/// Returns whether a file contains saved records. Such a file starts with a topic name, while a genesis or
/// receipt never starts with an ASCII byte.
fn is_text(path: &Path) -> Result<bool, Failure> {
    let mut first = [b'c'];
    let read = File::open(path).and_then(|mut file| file.read(&mut first));
    read.map_err(|error| Failure::file(path, &error))?;
    Ok(first[0].is_ascii())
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
        .field_as("repeated", report.repeated.to_string(), report.repeated)
        .field_as("height", report.height.to_string(), report.height.get())
        .table("findings", &columns, report.defects.iter().map(row).collect())
}

fn row(finding: &Defect) -> Vec<String> {
    let Defect { topic, partition, offset, number, refusal } = finding;
    let or_dash = |number: &Option<u64>| number.map_or_else(|| "–".into(), |number| number.to_string());
    let code = refusal.code.name().into();
    let note = refusal.note.to_string();
    vec![topic.clone(), partition.to_string(), or_dash(offset), or_dash(number), code, note]
}

/// Extracts the event ID and the outcome from a record of `control.events.v1`.
fn outcome(record: &[u8]) -> Option<(ItemId, Code)> {
    let leaf = record_from_bytes(record).ok()?.leaf?;
    let event = EventRecord::decode(leaf.value.as_slice()).ok()?;
    let code = u16::try_from(event.outcome).ok().and_then(Code::from_number)?;
    Some((Digest::from_slice(&event.event_id).map(ItemId)?, code))
}

#[cfg(test)]
mod tests {
    use cybermesh_proto::message::pb::control::v1::{self as control, ControlRecord, Leaf};

    use super::*;

    #[test]
    fn ipv6_address_finds_the_rule_of_its_64() {
        let subject = control::Subject { kind: "cidr".into(), value: "2001:db8:0:1::/64".into() };
        let rule = RuleRecord { subject: Some(subject), expires_at_ms: 1, ..RuleRecord::default() };
        let value = rule.encode_to_vec();
        let leaf = Leaf { topic: "control.policy.v1".into(), seq: 1, value, ..Leaf::default() };
        let record = ControlRecord { leaf: Some(leaf), ..ControlRecord::default() }.encode_to_vec();

        let finds = |subject| rule_row(&record, subject, Height::new(1)).is_some();
        assert!(finds("2001:db8:0:1::/64"));
        assert!(finds("2001:db8:0:1::7"));
        assert!(!finds("2001:db8:0:2::7"));
    }
}
