//! `cybermesh proof verify`: verifies proofs offline. Verification needs no network or clock, and
//! trusts only the genesis hash.

use std::path::{Path, PathBuf};

use clap::Args;
use cybermesh_answers::json::names::ruleaction;
use cybermesh_answers::{pb, plural};
use cybermesh_auditor::{Log, Totals, WitnessPolicy, Witnessed, read_memory};
use cybermesh_keys::read_public_file;
use cybermesh_model::subject::Subject;
use cybermesh_proto::consensus::Decision;
use cybermesh_proto::limits::RECEIPT_BYTES_MAX;
use cybermesh_proto::wire::{Wire as _, decode_canonical};
use cybermesh_proto::{ChainId, Code, Refusal};
use cybermesh_server::snapshot::SnapshotFile;
use cybermesh_service::time::utc_from_ms;
use cybermesh_service::{Exit, Failure, files};
use cybermesh_verify::{
    Assurance, EpochMemory, Fork, ProducerCheck, PureRust, Trust, VerifiedReceipt, verify_receipt,
};

use crate::shared::agent_rows::with_content;
use crate::shared::nodes::{GenesisArg, as_of};
use crate::shared::outcome::{with_id, with_outcome};
use crate::shared::rule_rows::parse_subject;
use crate::shared::snapshot;
use crate::terminal::Answer;
use crate::terminal::answer::shown;
use crate::terminal::table::write_out;

#[derive(Args)]
pub(super) struct Verify {
    /// A receipt (.cmr), unless an option selects another kind of proof.
    ///
    /// Use `-` for stdin.
    path: PathBuf,
    /// Treat PATH as a directory from `audit follow --records`.
    ///
    /// Its records must be authentic and complete.
    #[arg(long, group = "history", conflicts_with_all = ["fork", "snapshot"])]
    records: bool,
    /// Treat PATH as fork evidence (.cmf) from `audit follow`.
    #[arg(long, conflicts_with = "snapshot")]
    fork: bool,
    /// Treat PATH as a snapshot from `node backup`.
    #[arg(long)]
    snapshot: bool,
    #[command(flatten)]
    genesis: GenesisArg,
    /// Trust the epoch changes in this file.
    ///
    /// Proofs that contradict the file are refused. Verifying a receipt adds its epoch changes to
    /// the file, creating it if needed.
    #[arg(long, value_name = "FILE", conflicts_with = "snapshot")]
    memory: Option<PathBuf>,
    /// Require the cosignatures listed in this C2SP tlog-policy.
    #[arg(long, value_name = "POLICY", requires = "history", conflicts_with_all = ["fork", "snapshot"])]
    witnesses: Option<PathBuf>,
    #[command(flatten)]
    of_receipt: OfReceipt,
    #[command(flatten)]
    of_records: OfRecords,
}

#[derive(Args)]
#[group(conflicts_with_all = ["records", "fork", "snapshot"])]
struct OfReceipt {
    /// Require a signature from the producer with these keys (.pub).
    #[arg(long, value_name = "FILE")]
    producer: Option<PathBuf>,
    /// Accept a receipt certified by past validators.
    #[arg(long)]
    accept_retired_keys: bool,
    /// Require the receipt's decision to be in this auditor directory.
    ///
    /// The directory is written by `audit follow`. With --witnesses, only its public part is
    /// needed.
    #[arg(long, value_name = "DIR", group = "history")]
    log: Option<PathBuf>,
}

#[derive(Args)]
#[group(requires = "records", conflicts_with_all = ["fork", "snapshot", "OfReceipt"])]
struct OfRecords {
    /// Accept a directory from a client that can only read some records. Such a subset can't be
    /// proven complete.
    #[arg(long, hide_short_help = true)]
    part: bool,
    /// Accept records that start as late as this height.
    #[arg(
        long,
        hide_short_help = true,
        value_name = "HEIGHT",
        default_value_t = 1
    )]
    from: u64,
    /// Also list the rule changes for this subject in the records.
    ///
    /// Specify the subject as shown by `rule list`.
    #[arg(long, value_name = "VALUE", value_parser = parse_listed_subject)]
    subject: Option<Subject>,
    /// Print only the records, as JSON lines.
    ///
    /// The exit code indicates whether any are missing.
    #[arg(long, conflicts_with = "subject")]
    print: bool,
}

/// Parses a subject with or without its kind.
fn parse_listed_subject(text: &str) -> Result<Subject, &'static str> {
    let subject = match text.split_once(' ') {
        Some(("automatic", "rules")) => return Ok(Subject::automatic_rules()),
        Some((kind, value)) => parse_subject(value, Some(kind)),
        None => parse_subject(text, None),
    };
    match subject {
        Ok(subject) if subject.kind().has_score() => Ok(subject),
        _ => Err(
            "write an address, a prefix, a host name, or a kind and a value such as 'user alice'",
        ),
    }
}

pub(super) fn run(arguments: &Verify) -> Result<Answer, Failure> {
    let chain = arguments.genesis.trusted()?;
    let path = &arguments.path;
    let memory = || {
        arguments
            .memory
            .as_ref()
            .map(|path| read_memory(path, chain))
            .transpose()
    };
    match arguments {
        Verify { records: true, .. } => {
            check_records(arguments, memory()?.unwrap_or(EpochMemory::new(chain)))
        }
        Verify { fork: true, .. } => check_fork(path, memory()?, chain),
        Verify { snapshot: true, .. } => {
            let mut file = SnapshotFile::read(path, snapshot::open(path)?, None, chain)?;
            let rows = file.for_each_part("verifying", &mut snapshot::say_rows, |_| Ok(()))?;
            Ok(snapshot::describe(
                format!("verified: {}", path.display()),
                file.head(),
                rows,
            ))
        }
        _ => check_receipt(arguments, chain)
            .map_err(|failure| other_kind(path, chain).unwrap_or(failure)),
    }
}

/// Names the option for a file that is no receipt. The content never selects the check, because its
/// author could then pass off one proof as another.
fn other_kind(path: &Path, chain: ChainId) -> Option<Failure> {
    let option = match path.extension() {
        _ if path.is_dir() => "--records",
        Some(extension) if extension == "cmf" => "--fork",
        _ if path.is_file() && SnapshotFile::open(path, chain).is_ok() => "--snapshot",
        _ => return None,
    };
    Some(Failure::usage(
        format!("{} is not a receipt", path.display()),
        format!("add {option}"),
    ))
}

fn check_receipt(arguments: &Verify, chain: ChainId) -> Result<Answer, Failure> {
    let OfReceipt {
        producer,
        accept_retired_keys,
        log,
    } = &arguments.of_receipt;

    // The file of --memory may be missing, because the first receipt creates it.
    let stored_memory = match &arguments.memory {
        Some(path) if path.exists() => Some(read_memory(path, chain)?),
        _ => None,
    };

    // The log adds its own epoch ends to the known ones, so the receipt must agree with both.
    let mut known = stored_memory
        .clone()
        .unwrap_or_else(|| EpochMemory::new(chain));
    let mut log = match log {
        Some(path) => Some(Log::open(path, &mut known)?),
        None => None,
    };
    let producer = match producer {
        Some(path) => Some(read_public_file(path)?.key_list()?),
        None => None,
    };
    let trust = Trust {
        chain,
        memory: Some(&known),
        producer: producer.as_ref(),
    };

    let bytes = files::read(&arguments.path, RECEIPT_BYTES_MAX)?;
    let refused = |refusal| unproven(&arguments.path, refusal);
    let (mut verified, learned) = verify_receipt(&bytes, trust, &PureRust).map_err(refused)?;
    let receipt: cybermesh_proto::receipt::Receipt = decode_canonical(&bytes).map_err(refused)?;
    if producer.is_some() {
        demand_producer(&arguments.path, &verified)?;
    }

    // A log that current keys have certified also confirms a receipt of retired keys. This holds
    // only because `demand` below fails unless the log contains the receipt's decision.
    if log.as_ref().is_some_and(|log| log.is_current(&learned)) {
        verified.assurance = Assurance::Verified;
    }
    let mut answer = answer(&verified, *accept_retired_keys);
    if let Some(log) = &mut log {
        answer = demand(
            answer,
            log,
            arguments.witnesses.as_deref(),
            &receipt.decision,
        )?;
    }

    // A migrated event has content that its producer has not signed, so the answer shows it.
    if let Some(signed) = receipt.leaf.item.event()
        && signed.migrated().is_some()
    {
        let event = pb::Event::from(&*signed);
        answer = with_content(
            answer.field("event", &event.id),
            &event,
            &pb::EventDetails::new(&signed, 0),
        );
    }

    if let Some(path) = &arguments.memory {
        if stored_memory.as_ref() != Some(&learned) {
            files::replace(path, &learned.to_bytes())?;
        }
        let status = if stored_memory.is_some() {
            "updated"
        } else {
            "created"
        };
        answer = answer.field(
            "memory",
            format!("{status}; ended epochs: {}", learned.ends.len()),
        );
    }
    Ok(answer)
}

/// Fails unless the keys of `--producer` have signed the item, because a script that passes the
/// option asks exactly that.
fn demand_producer(path: &Path, verified: &VerifiedReceipt) -> Result<(), Failure> {
    let note = match verified.producer {
        ProducerCheck::Valid => return Ok(()),
        ProducerCheck::OtherKeys => "the event names another producer than the keys of --producer",
        ProducerCheck::NotChecked => "the item has no producer's signature that a receipt can show",
    };
    let what = format!(
        "{} is a valid receipt, but doesn't prove that this producer has signed it",
        path.display()
    );
    let remedy = "pass the .pub file of the event's producer, or leave out --producer to check only the receipt";
    Err(
        Failure::failed_check(what, Refusal::new(Code::AuthnDenyOtherKey, note))
            .with_remedy(remedy),
    )
}

/// Demands a decision in the log, and describes the log.
fn demand(
    mut answer: Answer,
    log: &mut Log,
    policy: Option<&Path>,
    decision: &Decision,
) -> Result<Answer, Failure> {
    if let Some(policy) = policy {
        let policy = WitnessPolicy::read(policy)?;
        if policy.has_disjoint_quorums() {
            let warning =
                "two quorums of this policy could cosign two histories; demand a majority";
            answer = answer.field("warning", warning);
        }
        let Witnessed {
            checkpoint,
            cosigned,
        } = log.demand_witnesses(&policy, decision)?;
        let rows = cosigned
            .into_iter()
            .map(|(name, time)| vec![name, utc_from_ms(time.saturating_mul(1000))]);
        answer = answer.field("origin", checkpoint.origin);
        answer = answer.table("witnesses", &["witness", "cosigned"], rows.collect());
    }

    log.demand(decision)?;
    let warning = |evidence: PathBuf| {
        format!(
            "warning: the auditor has also seen another history; the evidence is in {}",
            evidence.display()
        )
    };
    Ok(answer
        .optional("log", log.top().ok().map(as_of))
        .optional("fork", log.fork().map(warning)))
}

fn check_records(arguments: &Verify, mut known: EpochMemory) -> Result<Answer, Failure> {
    let Verify {
        path,
        of_records:
            OfRecords {
                part,
                from,
                subject,
                print,
            },
        ..
    } = arguments;
    let mut log = Log::open(path, &mut known)?;
    let top = log.top()?.clone();
    let answer = demand(
        Answer::empty(),
        &mut log,
        arguments.witnesses.as_deref(),
        &top,
    )?;
    if !log.is_current(&known) {
        return Err(unproven(
            path,
            Refusal::new(Code::LogUnproven, "the log rests on retired keys"),
        ));
    }

    let mut rules = Vec::new();
    let mut events = 0_u64;
    let Totals { first, kept, made } = log.records(|decision, proven| {
        let Some(leaf) = &proven.leaf else {
            return Ok(());
        };
        let record = pb::Record::new(
            decision.height,
            decision.time_us.ms(),
            proven.index as u32,
            leaf,
        );
        if *print {
            write_out(&format!("{}\n", record.to_json()))?;
        }
        events += u64::from(record.event.is_some());
        rules.extend(
            subject
                .as_ref()
                .and_then(|subject| rule_row(record, subject)),
        );
        Ok(())
    })?;

    let what = format!(
        "{kept} of {} from height {first} to {}",
        plural(made, "record"),
        top.height
    );
    let missing = |note: String| unproven(path, Refusal::new(Code::RecordMissing, note));
    if first.get() > *from {
        let remedy =
            format!("pass --from {first} to accept that, or fill a new directory with --records");
        return Err(
            missing(format!("its records begin only at height {first}")).with_remedy(remedy)
        );
    }
    if kept < made && !*part {
        return Err(missing(format!("it has only {what}")));
    }
    if *print {
        return Ok(Answer::empty());
    }

    let verdict = if kept < made {
        "verified, but not proven complete"
    } else {
        "verified"
    };
    let changes = plural(rules.len(), "change");
    let found = subject
        .as_ref()
        .map(|subject| format!("{subject}: {changes} of rules in these records"));
    Ok(answer
        .with_headline(format!("{verdict}: {what}"))
        .field_as("applied events", events.to_string(), events)
        .optional("subject", found)
        .json_field("records", kept)
        .json_field("first", first.get())
        .json_field("height", top.height.get())
        .table(
            "rules",
            &[
                "height", "time", "change", "rule", "scope", "until", "reason",
            ],
            rules,
        ))
}

/// Describes the record of a rule, if the rule covers this subject.
fn rule_row(record: pb::Record, subject: &Subject) -> Option<Vec<String>> {
    let rule = record.rule?;
    if !Subject::parse(&rule.kind, &rule.value)?.encloses(subject) {
        return None;
    }
    let what = format!(
        "{} {} {}",
        ruleaction::of(rule.action),
        rule.kind,
        rule.value
    );
    let (how, until) = if rule.lifted {
        ("lifted", None)
    } else {
        ("made", rule.expires_at)
    };
    let time = utc_from_ms(record.time_ms);
    Some(vec![
        record.height.to_string(),
        time,
        how.into(),
        what,
        rule.scope,
        shown(until),
        rule.reason,
    ])
}

fn check_fork(file: &Path, memory: Option<EpochMemory>, chain: ChainId) -> Result<Answer, Failure> {
    let refused = |refusal| unproven(file, refusal);
    let fork: Fork = decode_canonical(&files::read(file, Fork::BYTES_MAX)?).map_err(refused)?;
    fork.check(chain, &PureRust).map_err(refused)?;

    let mut memories = Vec::from_iter(memory);
    let sides = [&fork.first, &fork.second];
    for side in sides {
        memories.push(
            side.check(&EpochMemory::new(chain), &PureRust)
                .map_err(refused)?,
        );
    }
    let is_retired = memories
        .iter()
        .any(|known| sides.iter().any(|side| side.rests_on_retired_keys(known)));

    let verdict = if is_retired {
        "rests on retired keys"
    } else {
        "verified"
    };
    let describe = |decision: &Decision| {
        format!(
            "height {}, epoch {}, decision {}",
            decision.height,
            decision.epoch,
            decision.hash()
        )
    };
    Ok(Answer::new(format!(
        "{verdict}: a fork; keys of this chain's validators have signed two histories"
    ))
    .field("first", describe(&fork.first.decision))
    .field("second", describe(&fork.second.decision)))
}

fn unproven(path: &Path, refusal: Refusal) -> Failure {
    Failure::failed_check(format!("unproven: {}", path.display()), refusal)
}

fn answer(verified: &VerifiedReceipt, accept_retired_keys: bool) -> Answer {
    let what = format!(
        "{} {} ended with {}",
        verified.kind.name(),
        shown(verified.item),
        verified.outcome
    );
    let answer = match verified.assurance {
        Assurance::Verified => Answer::new(format!("verified: {what}")),
        Assurance::RetiredKeys(epoch) => {
            let answer = Answer::new(format!("rests on retired keys of epoch {epoch}: {what}"));
            if accept_retired_keys {
                answer
            } else {
                answer.with_exit(Exit::VerificationFailed)
            }
        }
    };

    let VerifiedReceipt {
        certified_height,
        certified_epoch,
        ..
    } = verified;
    let producer = match verified.producer {
        ProducerCheck::NotChecked | ProducerCheck::OtherKeys => "not checked",
        ProducerCheck::Valid => "valid",
    };
    let left_out = verified
        .payload_left_out
        .then_some("left out; the receipt proves only its hash");
    let mut answer = answer.optional("payload", left_out);
    if let Some(id) = verified.item {
        answer = with_id(answer, verified.kind, id);
    }

    with_outcome(answer, verified)
        .optional("item", verified.item)
        .field_as("epoch", verified.epoch.to_string(), verified.epoch.get())
        .field(
            "proven by",
            format!("the certificate of height {certified_height}, epoch {certified_epoch}"),
        )
        .json_field("payload_left_out", verified.payload_left_out)
        .field("producer's own signature", producer)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_spelling_of_an_address_finds_its_lift_with_the_time() {
        let rule = pb::Rule {
            kind: "ip".into(),
            value: "203.0.113.66".into(),
            lifted: true,
            ..Default::default()
        };
        let record = pb::Record {
            rule: Some(rule),
            time_ms: 1000,
            ..Default::default()
        };
        for text in ["203.0.113.66", "ip 203.0.113.66", "203.0.113.66/32"] {
            let row = rule_row(record.clone(), &parse_listed_subject(text).unwrap()).unwrap();
            assert_eq!(row[1..3].join(" "), "1970-01-01T00:00:01.000Z lifted");
        }
    }

    #[test]
    fn mistyped_subject_is_refused() {
        for text in ["203.0.113.666", "ip 203.0.113.666", "deny ip 203.0.113.66"] {
            assert!(parse_listed_subject(text).is_err(), "{text}");
        }
    }

    #[test]
    fn ipv6_address_finds_the_rule_of_its_64() {
        let rule = pb::Rule {
            kind: "cidr".into(),
            value: "2001:db8:0:1::/64".into(),
            ..Default::default()
        };
        let record = pb::Record {
            rule: Some(rule),
            ..Default::default()
        };
        let finds = |text| rule_row(record.clone(), &parse_listed_subject(text).unwrap()).is_some();
        assert!(finds("2001:db8:0:1::/64"));
        assert!(finds("2001:db8:0:1::7"));
        assert!(!finds("2001:db8:0:2::7"));
    }
}
