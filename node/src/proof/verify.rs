//! `cybermesh verify`: verifies proofs offline. Verification needs no network or clock, and trusts only the
//! genesis hash.

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use cybermesh_answers::json::names::ruleaction;
use cybermesh_answers::{pb, plural};
use cybermesh_auditor::{Log, POLICY_BYTES_MAX, Policy, Totals, Witnessed};
use cybermesh_keys::read_public_file;
use cybermesh_model::subject::Subject;
use cybermesh_node_api::console::verify_page;
use cybermesh_proto::consensus::Decision;
use cybermesh_proto::hash::sha256;
use cybermesh_proto::limits::RECEIPT_BYTES_MAX;
use cybermesh_proto::wire::{Wire as _, decode_canonical};
use cybermesh_proto::{ChainId, Code, Refusal};
use cybermesh_service::time::utc_from_ms;
use cybermesh_service::{Exit, Failure, files};
use cybermesh_terminal::Answer;
use cybermesh_terminal::answer::shown;
use cybermesh_terminal::table::write_out;
use cybermesh_verify::{
    Assurance, EpochMemory, Fork, ProducerCheck, PureRust, Trust, VerifiedReceipt, verify_receipt,
};

use crate::shared::agent_rows::with_content;
use crate::shared::nodes::{GenesisArg, as_of};
use crate::shared::rule_rows::parse_subject;

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Verify a receipt (.cmr).
    ///
    /// The exit code is 0 only for a verified receipt. A receipt that is certified by the keys of a past
    /// validator set gives exit code 6, unless --log proves it anew or --accept-retired-keys is set.
    Receipt(Receipt),
    /// Verify that the records in an auditor's folder are authentic and complete.
    Records(Records),
    /// Verify the evidence of a fork (.cmf), which `audit follow` has kept.
    Fork {
        /// The evidence.
        file: PathBuf,
        /// Trust the epoch changes in this file of `verify receipt --memory`.
        #[arg(long, value_name = "FILE")]
        memory: Option<PathBuf>,
        #[command(flatten)]
        genesis: GenesisArg,
    },
    /// Write verify.html, which verifies receipts in a browser without a network, and print its SHA-256.
    Page {
        /// The HTML file to create.
        #[arg(long, value_name = "FILE")]
        out: PathBuf,
    },
}

#[derive(Args)]
pub(crate) struct Receipt {
    /// The receipt; `-` is standard input.
    receipt: PathBuf,
    #[command(flatten)]
    genesis: GenesisArg,
    /// Record the epoch changes in this file, and refuse receipts that contradict the file.
    #[arg(long)]
    memory: Option<PathBuf>,
    /// The producer's public keys (.pub), to check its own signatures as well.
    #[arg(long)]
    producer: Option<PathBuf>,
    /// Accept a certificate of past validators.
    #[arg(long)]
    accept_retired_keys: bool,
    /// Demand the receipt's decision in this folder of `audit follow`. With --witnesses, its public part suffices.
    #[arg(long, value_name = "DIR")]
    log: Option<PathBuf>,
    /// Also demand the cosignatures that this file names (C2SP tlog-policy).
    #[arg(long, value_name = "POLICY", requires = "log")]
    witnesses: Option<PathBuf>,
}

#[derive(Args)]
pub(crate) struct Records {
    /// The folder of `cybermesh audit follow --records`.
    dir: PathBuf,
    #[command(flatten)]
    genesis: GenesisArg,
    /// Also demand the cosignatures that this file names (C2SP tlog-policy).
    #[arg(long, value_name = "POLICY")]
    witnesses: Option<PathBuf>,
    /// Trust the epoch changes in this file of `verify receipt --memory`.
    #[arg(long, value_name = "FILE")]
    memory: Option<PathBuf>,
    /// Accept a folder whose client may read only some records. The chain cannot prove such a part complete.
    #[arg(long)]
    part: bool,
    /// Accept records that begin as late as this height.
    #[arg(long, value_name = "HEIGHT", default_value_t = 1)]
    from: u64,
    /// Also list the rules about this subject that were made and lifted. Write it as `rule list` shows it.
    #[arg(long, value_name = "VALUE", value_parser = parse_listed_subject)]
    subject: Option<Subject>,
    /// Print only the records, as JSON lines. The exit code tells whether any is missing.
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
        _ => Err("write an address, a prefix, a host name, or a kind and a value such as 'user alice'"),
    }
}

pub(crate) fn run(command: Command) -> Result<Answer, Failure> {
    match command {
        Command::Receipt(receipt) => check(&receipt),
        Command::Records(records) => check_records(&records),
        Command::Fork { file, memory, genesis } => check_fork(&file, memory.as_deref(), genesis.trusted()?),
        Command::Page { out } => write_page(&out),
    }
}

fn write_page(out: &Path) -> Result<Answer, Failure> {
    let page = verify_page().ok_or_else(|| {
        Failure::not_found("this program was built without the verifier for browsers")
            .with_remedy("run `rustup target add wasm32-unknown-unknown`, and then `make install`")
    })?;
    files::create(out, page.as_bytes())?;
    if out == Path::new("-") {
        return Ok(Answer::empty());
    }
    Ok(Answer::new(format!("wrote {}", out.display()))
        .field("sha256", sha256(&[page.as_bytes()]).to_string()))
}

fn check(arguments: &Receipt) -> Result<Answer, Failure> {
    let chain = arguments.genesis.trusted()?;
    let stored = arguments.memory.as_ref().filter(|path| path.exists());
    let memory = stored.map(|path| read_memory(path, chain)).transpose()?;
    let mut known = memory.clone().unwrap_or_else(|| EpochMemory::new(chain));
    let mut log = arguments.log.as_ref().map(|path| Log::open(path, &mut known)).transpose()?;
    let producer = arguments.producer.as_ref().map(|path| read_public_file(path)?.key_list()).transpose()?;
    let trust = Trust { chain, memory: Some(&known), producer: producer.as_ref() };

    let bytes = files::read(&arguments.receipt, RECEIPT_BYTES_MAX)?;
    let refused = |refusal| unproven(&arguments.receipt, refusal);
    let (mut verified, learned) = verify_receipt(&bytes, trust, &PureRust).map_err(refused)?;
    let receipt: cybermesh_proto::receipt::Receipt = decode_canonical(&bytes).map_err(refused)?;
    if log.as_ref().is_some_and(|log| log.is_current(&learned)) {
        verified.assurance = Assurance::Verified;
    }
    let mut answer = answer(&verified, arguments.accept_retired_keys);
    if let Some(log) = &mut log {
        answer = demand(answer, log, arguments.witnesses.as_deref(), &receipt.decision)?;
    }
    if let Some(signed) = receipt.leaf.item.event().filter(|event| event.migrated().is_some()) {
        let event = pb::Event::from(&*signed);
        answer = with_content(answer.field("event", &event.id), &event, &pb::EventDetails::new(&signed, 0));
    }

    let Some(path) = &arguments.memory else {
        return Ok(answer);
    };
    if memory.as_ref() != Some(&learned) {
        files::replace(path, &learned.to_bytes())?;
    }
    let status = if memory.is_some() { "updated" } else { "created" };
    Ok(answer.field("memory", format!("{status}; ended epochs: {}", learned.ends.len())))
}

/// Demands a decision in the log, and describes the log.
fn demand(
    mut answer: Answer,
    log: &mut Log,
    policy: Option<&Path>,
    decision: &Decision,
) -> Result<Answer, Failure> {
    if let Some(policy) = policy {
        let policy = read_policy(policy)?;
        if policy.has_disjoint_quorums() {
            let warning = "two quorums of this policy could cosign two histories; demand a majority";
            answer = answer.field("warning", warning);
        }
        let Witnessed { checkpoint, cosigned } = log.demand_witnesses(&policy, decision)?;
        let rows =
            cosigned.into_iter().map(|(name, time)| vec![name, utc_from_ms(time.saturating_mul(1000))]);
        answer = answer.field("origin", checkpoint.origin);
        answer = answer.table("witnesses", &["witness", "cosigned"], rows.collect());
    }
    log.demand(decision)?;
    Ok(answer
        .optional("log", log.top().ok().map(as_of))
        .optional("fork", log.fork().as_deref().map(Path::display)))
}

fn check_records(arguments: &Records) -> Result<Answer, Failure> {
    let chain = arguments.genesis.trusted()?;
    let memory = arguments.memory.as_ref().map(|path| read_memory(path, chain)).transpose()?;
    let mut known = memory.unwrap_or_else(|| EpochMemory::new(chain));
    let mut log = Log::open(&arguments.dir, &mut known)?;
    let top = log.top()?.clone();
    let answer = demand(Answer::empty(), &mut log, arguments.witnesses.as_deref(), &top)?;
    if !log.is_current(&known) {
        return Err(unproven(
            &arguments.dir,
            Refusal::new(Code::LogUnproven, "the log rests on retired keys"),
        ));
    }

    let mut rules = Vec::new();
    let mut events = 0_u64;
    let Totals { first, kept, made } = log.records(|decision, proven| {
        let Some(leaf) = &proven.leaf else { return Ok(()) };
        let record = pb::Record::new(decision.height, decision.time_us.ms(), proven.index as u32, leaf);
        if arguments.print {
            write_out(&format!("{}\n", record.to_json()))?;
        }
        events += u64::from(record.event.is_some());
        rules.extend(arguments.subject.as_ref().and_then(|subject| rule_row(record, subject)));
        Ok(())
    })?;

    let what = format!("{kept} of {} from height {first} to {}", plural(made, "record"), top.height);
    let missing = |note: String| unproven(&arguments.dir, Refusal::new(Code::RecordMissing, note));
    if first.get() > arguments.from {
        let remedy = format!("pass --from {first} to accept that, or fill a new folder with --records");
        return Err(missing(format!("its records begin only at height {first}")).with_remedy(remedy));
    }
    if kept < made && !arguments.part {
        return Err(missing(format!("it has only {what}")));
    }
    if arguments.print {
        return Ok(Answer::empty());
    }

    let verdict = if kept < made { "verified, but not proven complete" } else { "verified" };
    let found = arguments.subject.as_ref().map(|Subject { kind, value }| {
        format!("{kind} {value}: {} of rules in these records", plural(rules.len(), "change"))
    });
    Ok(answer
        .with_headline(format!("{verdict}: {what}"))
        .field_as("applied events", events.to_string(), events)
        .optional("subject", found)
        .json_field("records", kept)
        .json_field("first", first.get())
        .json_field("height", top.height.get())
        .table("rules", &["height", "time", "change", "rule", "scope", "until", "reason"], rules))
}

/// Describes the record of a rule, if the rule covers this subject.
fn rule_row(record: pb::Record, subject: &Subject) -> Option<Vec<String>> {
    let rule = record.rule?;
    if !Subject::parse(&rule.kind, &rule.value)?.encloses(subject) {
        return None;
    }
    let what = format!("{} {} {}", ruleaction::of(rule.action), rule.kind, rule.value);
    let (how, until) = if rule.lifted { ("lifted", None) } else { ("made", rule.expires_at) };
    let time = utc_from_ms(record.time_ms);
    Some(vec![record.height.to_string(), time, how.into(), what, rule.scope, shown(until), rule.reason])
}

fn check_fork(file: &Path, memory: Option<&Path>, chain: ChainId) -> Result<Answer, Failure> {
    let refused = |refusal| unproven(file, refusal);
    let fork: Fork = decode_canonical(&files::read(file, Fork::BYTES_MAX)?).map_err(refused)?;
    fork.check(chain, &PureRust).map_err(refused)?;

    let mut memories = Vec::from_iter(memory.map(|path| read_memory(path, chain)).transpose()?);
    let sides = [&fork.first, &fork.second];
    for side in sides {
        memories.push(side.check(&EpochMemory::new(chain), &PureRust).map_err(refused)?);
    }
    let is_retired = memories.iter().any(|known| sides.iter().any(|side| side.rests_on_retired_keys(known)));
    let verdict = if is_retired { "rests on retired keys" } else { "verified" };
    let describe = |decision: &Decision| {
        format!("height {}, epoch {}, decision {}", decision.height, decision.epoch, decision.hash())
    };
    Ok(Answer::new(format!("{verdict}: a fork; keys of this chain's validators have signed two histories"))
        .field("first", describe(&fork.first.decision))
        .field("second", describe(&fork.second.decision)))
}

pub(crate) fn read_memory(path: &Path, chain: ChainId) -> Result<EpochMemory, Failure> {
    let memory = EpochMemory::from_bytes(&files::read(path, EpochMemory::BYTES_MAX)?, chain);
    memory.map_err(|refusal| Failure::refused(format!("refused: {}", path.display()), refusal))
}

pub(crate) fn read_policy(path: &Path) -> Result<Policy, Failure> {
    let policy = Policy::parse(&String::from_utf8_lossy(&files::read(path, POLICY_BYTES_MAX)?));
    policy
        .map_err(|error| Failure::usage(format!("{}: {error}", path.display()), "correct the witness policy"))
}

fn unproven(path: &Path, refusal: Refusal) -> Failure {
    Failure::refused(format!("unproven: {}", path.display()), refusal)
}

fn answer(verified: &VerifiedReceipt, accept_retired_keys: bool) -> Answer {
    let what = format!("{} {} ended with {}", verified.kind.name(), shown(verified.item), verified.outcome);
    let answer = match verified.assurance {
        Assurance::Verified => Answer::new(format!("verified: {what}")),
        Assurance::RetiredKeys(epoch) => {
            let answer = Answer::new(format!("rests on retired keys of epoch {epoch}: {what}"));
            if accept_retired_keys { answer } else { answer.with_exit(Exit::VerificationFailed) }
        }
    };
    let proven = format!(
        "the certificate of height {}, epoch {}",
        verified.certified_height, verified.certified_epoch
    );
    let producer = match verified.producer {
        ProducerCheck::NotChecked => "not checked",
        ProducerCheck::OtherKeys => "not checked: the given keys are not its producer's",
        ProducerCheck::Valid => "valid",
    };
    let answer = if verified.payload_left_out {
        answer.field("payload", "left out; the receipt proves only its hash")
    } else {
        answer
    };
    let answer = match verified.item {
        Some(id) => crate::shared::outcome::with_id(answer, verified.kind, id),
        None => answer,
    };
    answer
        .field("outcome", verified.outcome.to_string())
        .field("meaning", verified.outcome.meaning())
        .optional("item", verified.item)
        .field_as("height", verified.height.to_string(), verified.height.get())
        .field_as("position", format!("{} in its block", verified.index), verified.index.get())
        .field_as("time", utc_from_ms(verified.time_us.ms()), verified.time_us.get())
        .field_as("epoch", verified.epoch.to_string(), verified.epoch.get())
        .field("proven by", proven)
        .json_field("payload_left_out", verified.payload_left_out)
        .field("producer's own signature", producer)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_spelling_of_an_address_finds_its_lift_with_the_time() {
        let rule =
            pb::Rule { kind: "ip".into(), value: "203.0.113.66".into(), lifted: true, ..Default::default() };
        let record = pb::Record { rule: Some(rule), time_ms: 1000, ..Default::default() };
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
        let rule = pb::Rule { kind: "cidr".into(), value: "2001:db8:0:1::/64".into(), ..Default::default() };
        let record = pb::Record { rule: Some(rule), ..Default::default() };
        let finds = |text| rule_row(record.clone(), &parse_listed_subject(text).unwrap()).is_some();
        assert!(finds("2001:db8:0:1::/64"));
        assert!(finds("2001:db8:0:1::7"));
        assert!(!finds("2001:db8:0:2::7"));
    }
}
