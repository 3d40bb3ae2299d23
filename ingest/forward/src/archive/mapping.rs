//! Maps a verified height to the rows of the archive.
//!
//! The mapping cannot fail, so no item can stop the archive. Text columns receive only validated
//! ASCII, and a value that does not decode or does not fit its column becomes NULL.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use cybermesh_client::{Contents, ProvenHeight};
use cybermesh_executor::context::outbound;
use cybermesh_model::chain::Topic;
use cybermesh_model::rows::keys;
use cybermesh_model::subject::Subject;
use cybermesh_proto::consensus::{Decision, Evidence, Item, LogReport, ValidatorSet};
use cybermesh_proto::event::SignedEvent;
use cybermesh_proto::message::SignedRedrive;
use cybermesh_proto::message::pb::control::v1::{
    AgentRecord, EvidenceRecord, Leaf, Reputation, RuleRecord,
};
use cybermesh_proto::message::pb::event::v1 as pb;
use cybermesh_proto::receipt::TxLeaf;
use cybermesh_proto::state_proof::{DELETED, key_hash};
use cybermesh_proto::wire::{decode_canonical, encode_canonical};
use cybermesh_proto::{Code, Digest, Outcome, ValidatorIndex};
use cybermesh_service::Failure;
use prost::Message as _;
use serde_json::{Value, json};

use super::head::Meta;
use super::tables::{BlockRow, EvidenceRow, SnapshotRow, StateRow, TransactionRow, ValidatorRow};
use crate::decrypt::{Decryptor, Payload};

/// The start of the year 10000 in seconds since 1970, where SQL's timestamps end.
const TIME_END_S: u64 = 253_402_300_800;

/// The rows of one height that come from its block.
#[derive(Debug)]
pub(crate) struct HeightRows {
    pub(crate) block: BlockRow,
    pub(crate) transactions: Vec<TransactionRow>,
    pub(crate) evidence: Vec<EvidenceRow>,
    pub(crate) state: Vec<StateRow>,
}

/// Returns the rows of a block. An item that the block repeats has one row, at its first index.
pub(crate) fn height_rows(proven: &ProvenHeight, contents: &Contents) -> HeightRows {
    let decision = &proven.decision;
    let block = BlockRow {
        height: number(decision.height.get()),
        hash: bytes(decision.block.0),
        parent_hash: bytes(proven.header.parent.0),
        proposer_id: validator_id(&contents.validators, proven.header.proposer),
        tx_count: number(decision.tx.size.get()),
        tx_root: bytes(decision.tx.root),
        state_root: bytes(decision.state_root),
        qc: contents.qc.clone(),
        committed_at: block_time(decision),
    };

    let mut transactions: Vec<_> = contents
        .items
        .iter()
        .map(|leaf| transaction(decision, &contents.validators, leaf))
        .collect();
    let mut seen = BTreeSet::new();
    transactions.retain(|row| row.tx_id.as_ref().is_none_or(|id| seen.insert(id.clone())));

    let topic = outbound::name(Topic::Evidence as u16);
    let records = proven.leaves.iter().filter(|leaf| leaf.topic == topic);
    let records = records.filter_map(|leaf| EvidenceRecord::decode(&leaf.value[..]).ok());
    let mut evidence: Vec<_> = records
        .map(|record| evidence_row(decision, contents, record))
        .collect();
    let mut seen = BTreeSet::new();
    evidence.retain(|row| seen.insert(row.evidence_id.clone()));

    // A block may change a rule several times, and its last record counts.
    let mut state = BTreeMap::new();
    for row in proven
        .leaves
        .iter()
        .filter_map(|leaf| state_row(decision, leaf))
    {
        state.insert(row.key_hash.clone(), row);
    }

    HeightRows {
        block,
        transactions,
        evidence,
        state: state.into_values().collect(),
    }
}

fn transaction(decision: &Decision, validators: &ValidatorSet, leaf: &TxLeaf) -> TransactionRow {
    let item = leaf.item.bytes();
    let mut row = TransactionRow {
        block_height: number(decision.height.get()),
        idx: number(leaf.index.get()),
        r#type: leaf.item.kind().name().to_owned(),
        outcome: outcome(leaf.outcome.into()),
        ..TransactionRow::default()
    };

    if let Item::Event(_) = &leaf.item
        && let Some(signed) = leaf.item.event()
    {
        let event = signed.event();
        row.tx_id = Some(bytes(signed.id().0));
        row.r#type = event.r#type.clone();
        row.content_hash = Some(event.content_sha256.to_vec());
        row.producer_id = Some(signed.producer().to_string());
        row.created_at = time(Duration::from_millis(event.created_at_ms));
        row.title = Some(event.title.clone().into_bytes());
        let labels: BTreeMap<_, _> = event
            .labels
            .iter()
            .map(|label| (&label.name, &label.value))
            .collect();
        row.labels = serde_json::to_vec(&labels).ok();
    } else {
        row.tx_id = leaf.item.transaction_id().ok().map(|id| bytes(id.0));
    }

    let mut parts = None;
    match &leaf.item {
        _ if row.tx_id.is_none() => {}
        Item::Event(_) | Item::Governance(_) => parts = split_signatures(item),
        Item::Redrive(_) => {
            parts = split_signatures(item);
            if let Ok(signed) = SignedRedrive::decode(item) {
                row.producer_id =
                    Digest::from_slice(&signed.redrive().operator).map(|kid| kid.to_string());
            }
        }
        Item::Report(_) => {
            if let Ok(report) = decode_canonical::<LogReport>(item) {
                parts = Some((
                    encode_canonical(&report.statement),
                    report.signature.0.as_slice().to_vec(),
                ));
                // An index identifies a validator only within its epoch.
                if report.statement.epoch == decision.epoch {
                    row.producer_id = validators
                        .get(report.author)
                        .ok()
                        .map(|member| member.ed25519.to_string());
                }
            }
        }
        Item::Evidence(_) => {}
    }

    (row.payload, row.signature) = match parts {
        Some((signed, signature)) => (signed, Some(signature)),
        None => (item.to_vec(), None),
    };
    row
}

/// Adds clear payloads and names to the rows of events, whose signed bytes stay. Fails if the store
/// does not answer.
pub(crate) fn decrypt(rows: &mut [TransactionRow], decryptor: &Decryptor) -> Result<(), Failure> {
    let mut events = Vec::new();
    for row in rows {
        if decryptor.is_active()
            && row.title.is_some()
            && let Ok(event) = pb::Event::decode(row.payload.as_slice())
        {
            events.push((row, event));
        }
    }

    // A height is never divided, so a request for each event could exceed the time limit for good.
    let mut names = decryptor.names();
    names.read_ahead(events.iter().flat_map(|(_, event)| personal_texts(event)))?;

    for (row, event) in events {
        (row.decryption, row.plaintext) = match decryptor.payload(&event, &mut names)? {
            Payload::Unchanged => (None, None),
            Payload::Clear(clear) => (Some("decrypted".to_owned()), Some(clear)),
            Payload::Erased => (Some(Code::PayloadErased.name().to_owned()), None),
            Payload::Unreadable(refusal) => (Some(refusal.code.name().to_owned()), None),
        };

        if let Some(encryption) = event
            .encryption
            .as_ref()
            .filter(|encryption| !encryption.person.is_empty())
        {
            let person = names.person(&event.tenant, &encryption.person)?;
            row.person = person.map(|person| person.name.clone().into_bytes());
        }

        let labels: Value = event
            .labels
            .iter()
            .map(|label| (&label.name, label.value.as_str()))
            .collect();
        let mut texts = json!([event.title, labels]);
        names.restore(&event.tenant, &mut texts)?;
        row.title = texts[0].as_str().map(Vec::from);
        row.labels = Some(texts[1].to_string().into_bytes());
    }
    Ok(())
}

/// Lists the texts of an event that can name a person, each with the event's tenant.
fn personal_texts(event: &pb::Event) -> impl Iterator<Item = (&str, &str)> {
    let labels = event.labels.iter().map(|label| &label.value);
    let person = event.encryption.iter().map(|encryption| &encryption.person);
    let texts = labels.chain(person).chain([&event.title]);
    texts.map(|text| (event.tenant.as_str(), text.as_str()))
}

/// Splits an event, a governance transaction or a redrive into its content and the rest of its
/// wrapper: the signatures, and for an event also its nonce and path. The three wrappers begin with
/// the same two fields.
fn split_signatures(item: &[u8]) -> Option<(Vec<u8>, Vec<u8>)> {
    let mut wrapper = pb::SignedEvent::decode(item).ok()?;
    let content = std::mem::take(&mut wrapper.event);
    Some((content.to_vec(), wrapper.encode_to_vec()))
}

fn evidence_row(decision: &Decision, contents: &Contents, record: EvidenceRecord) -> EvidenceRow {
    let mut row = EvidenceRow {
        evidence_id: record.item_id,
        r#type: "unknown".to_owned(),
        height: number(decision.height.get()),
        proof: if record.event.is_empty() {
            record.offense
        } else {
            record.event
        },
        status: outcome(record.outcome),
        ..EvidenceRow::default()
    };

    if let Ok(signed) = SignedEvent::read(&row.proof) {
        row.r#type = signed.event().r#type.clone();
        row.reporter_id = Some(bytes(signed.producer().0));
        row.created_at = time(Duration::from_millis(signed.event().created_at_ms));
        row.signature = split_signatures(&row.proof).map(|(_, signatures)| signatures);
    } else if let Ok(evidence) = decode_canonical::<Evidence>(&row.proof) {
        let (kind, view) = match &evidence {
            Evidence::Proposals(pair) => ("proposals", Some(pair.first.statement.view)),
            Evidence::Votes(pair) => ("votes", Some(pair.first.statement.view)),
            Evidence::Timeouts(pair) => ("timeouts", Some(pair.first.statement.view)),
            Evidence::Batches(_) => ("batches", None),
        };
        row.r#type = format!("equivocation.{kind}");
        row.view = view.map(|view| number(view.get()));
        row.created_at = block_time(decision);

        // The index in the evidence may belong to an earlier epoch, but the offender is still a
        // member.
        let offender = contents
            .validators
            .iter()
            .find(|member| member.name.as_str() == record.validator);
        row.offender_id = offender.map(|member| member.ed25519.0.to_vec());

        let applied = Code::EvidenceApplied.number();
        let leaf = contents
            .items
            .iter()
            .find(|leaf| leaf.outcome == applied && leaf.item.bytes() == row.proof);
        row.reporter_id = leaf.and_then(|leaf| validator_id(&contents.validators, leaf.author));
    }
    row
}

/// Returns the row that names a height's state root.
pub(crate) fn snapshot_row(decision: &Decision, has_rows: bool) -> SnapshotRow {
    SnapshotRow {
        state_root: bytes(decision.state_root),
        version_height: number(decision.height.get()),
        created_at: block_time(decision),
        // A flag, a number and a text always have a JSON form.
        meta: serde_json::to_string(&Meta::new(decision, has_rows)).unwrap_or_default(),
    }
}

/// Returns the version of a rule, a score or an agent that a record announces, or `None` for any
/// other record.
fn state_row(decision: &Decision, leaf: &Leaf) -> Option<StateRow> {
    let (namespace, key, value) = if leaf.topic == outbound::name(Topic::Policy as u16) {
        let rule = RuleRecord::decode(&leaf.value[..]).ok()?;
        (
            "rules",
            rule.row_key,
            (!rule.lifted).then_some(rule.row_value),
        )
    } else if leaf.topic == outbound::name(Topic::Reputation as u16) {
        let score = Reputation::decode(&leaf.value[..])
            .ok()
            .filter(|score| score.quarantine.is_none())?;
        let subject = score
            .subject
            .and_then(|subject| Subject::parse(&subject.kind, &subject.value))?;
        (
            "scores",
            keys::score(&score.scope, &subject),
            Some(leaf.value.clone()),
        )
    } else if leaf.topic == outbound::name(Topic::Agents as u16) {
        let agent = AgentRecord::decode(&leaf.value[..])
            .ok()
            .filter(|agent| !agent.row_key.is_empty())?;
        (
            "agents",
            agent.row_key,
            (agent.row_value != DELETED).then_some(agent.row_value),
        )
    } else {
        return None;
    };

    Some(StateRow {
        namespace: namespace.to_owned(),
        key_hash: bytes(key_hash(&key)),
        version: number(decision.height.get()),
        key,
        value,
        created_at: block_time(decision),
    })
}

/// Returns the rows of the validators that decide a height.
pub(crate) fn validator_rows(decision: &Decision, validators: &ValidatorSet) -> Vec<ValidatorRow> {
    let rows = validators.iter().map(|member| ValidatorRow {
        validator_id: member.ed25519.0.to_vec(),
        pubkey: encode_canonical(member),
        active: true,
        updated_at: block_time(decision),
    });
    rows.collect()
}

/// Returns the Ed25519 key, by which the executor also identifies a validator. A name can pass to
/// another validator.
fn validator_id(validators: &ValidatorSet, index: ValidatorIndex) -> Option<Vec<u8>> {
    validators
        .get(index)
        .ok()
        .map(|member| member.ed25519.0.to_vec())
}

/// Returns the name of a code, or its number if this binary is older than the code.
fn outcome(code: u32) -> String {
    u16::try_from(code).map_or_else(|_| code.to_string(), |code| Outcome(code).to_string())
}

/// Converts a height, view or count. The wire format limits them to 2^63 − 1.
pub(crate) fn number(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}

fn bytes(digest: Digest) -> Vec<u8> {
    digest.as_bytes().to_vec()
}

fn block_time(decision: &Decision) -> Option<SystemTime> {
    time(Duration::from_micros(decision.time_us.get()))
}

fn time(since_1970: Duration) -> Option<SystemTime> {
    if since_1970.as_secs() < TIME_END_S {
        SystemTime::UNIX_EPOCH.checked_add(since_1970)
    } else {
        None
    }
}
