//! Reports on a receipt, and verifies the reply about an item with its outbound records.

use cybermesh_executor::chain::{TOPICS, Topic};
use cybermesh_proto::consensus::{Decision, Item, ValidatorSet};
use cybermesh_proto::event::SignedEvent;
use cybermesh_proto::genesis::Genesis;
use cybermesh_proto::keys::{KeyList, Scheme};
use cybermesh_proto::message::pb::control::v1::{DeadLetter, EventRecord, PolicyRule, Reputation};
use cybermesh_proto::message::{check_record, record_from_bytes};
use cybermesh_proto::receipt::{DecisionProof, Receipt};
use cybermesh_proto::wire::decode_canonical;
use cybermesh_proto::{ChainId, Code, Epoch, ItemId, Refusal};
use cybermesh_verify::replies::{CheckedItem, check_block, check_item, mismatch};
use cybermesh_verify::{
    Assurance, EpochMemory, LightClient, ProducerCheck, PureRust, Step, StepState, Steps, Trust,
    VerifiedReceipt, verify_receipt_with_steps,
};
use prost::Message;
use serde_json::Value;

use crate::object::object;
use crate::request::Fields;
use crate::{rules, views};

/// The stages that the pages show, each with its steps.
const STAGES: [(&str, &[Step]); 6] = [
    ("outcome", &[Step::Encoding, Step::Outcome, Step::Item, Step::Producer]),
    ("block", &[Step::Leaf]),
    ("decision", &[Step::History]),
    ("certificate", &[Step::Heights, Step::Certificate, Step::ProvenEnds]),
    ("validators", &[Step::MemoryChain, Step::RememberedEnds, Step::EpochChanges]),
    ("genesis", &[Step::Genesis]),
];

/// Returns the steps of a receipt, and its facts if it is valid.
pub(crate) fn report(request: Fields<'_>, bytes: &[u8]) -> Result<Value, Refusal> {
    let chain = ChainId(request.digest("genesis")?);
    let producer: Option<KeyList> =
        request.hex("producer")?.map(|bytes| decode_canonical(&bytes)).transpose()?;
    let memory = request.hex("memory")?.map(|bytes| EpochMemory::from_bytes(&bytes, chain)).transpose();
    let (result, steps) = match memory {
        Ok(memory) => {
            let trust = Trust { chain, memory: memory.as_ref(), producer: producer.as_ref() };
            verify_receipt_with_steps(bytes, trust, &PureRust)
        }
        Err(refusal) => {
            let failure = Some((Step::MemoryChain, refusal.code));
            (Err(refusal), Steps { failure })
        }
    };
    let mut report = match result {
        Ok((verified, memory)) => facts(bytes, &verified, &memory)?,
        Err(refusal) => {
            object!({ "ok": false, "code": refusal.code.name(), "failure": views::failure(&refusal) })
        }
    };
    let step = |step: Step| {
        let (state, code) = labels(steps.state(step));
        object!({ "step": step.number(), "name": step.name(), "state": state, "code": code })
    };
    let stage = |(name, members): (&str, &[Step])| {
        // The steps after a failed one are not reached, so the first step that did not pass decides.
        let open = members.iter().map(|step| steps.state(*step)).find(|state| *state != StepState::Passed);
        let (state, code) = labels(open.unwrap_or(StepState::Passed));
        object!({ "stage": name, "state": state, "code": code })
    };
    report["steps"] = Step::ALL.into_iter().map(step).collect();
    report["stages"] = STAGES.into_iter().map(stage).collect();
    Ok(report)
}

fn labels(state: StepState) -> (&'static str, Option<&'static str>) {
    match state {
        StepState::Passed => ("passed", None),
        StepState::Failed(code) => ("failed", Some(code.name())),
        StepState::NotReached => ("not_reached", None),
    }
}

fn facts(bytes: &[u8], verified: &VerifiedReceipt, memory: &EpochMemory) -> Result<Value, Refusal> {
    let receipt: Receipt = decode_canonical(bytes)?;
    let genesis: Genesis = decode_canonical(receipt.genesis.as_slice())?;
    let certificate = match &receipt.decision_proof {
        DecisionProof::Certificate(certificate) => certificate,
        DecisionProof::History(proof) => &proof.certificate,
    };
    let set = validators(&receipt, &genesis, verified.certified_epoch);
    let signers = set.iter().enumerate().map(|(index, validator)| {
        let signed = certificate.attestations.signers.iter().any(|signer| signer.as_usize() == index);
        object!({ "name": validator.name.as_str(), "signed": signed })
    });
    let event = match &receipt.leaf.item {
        Item::Event(bytes) => Some(SignedEvent::decode_in_leaf(&bytes.share())?),
        other => other.event(),
    };
    let item = receipt.leaf.item.bytes();
    let item_start = bytes.windows(item.len().max(1)).position(|window| window == item).unwrap_or_default();
    let retired_epoch = match verified.assurance {
        Assurance::Verified => None,
        Assurance::RetiredKeys(epoch) => Some(epoch.get()),
    };
    let producer_check = match verified.producer {
        ProducerCheck::NotChecked => "not checked",
        ProducerCheck::OtherKeys => "other keys",
        ProducerCheck::Valid => "holds",
    };
    let scheme = match genesis.scheme {
        Scheme::Ed25519 => "ed25519",
        Scheme::Hybrid => "hybrid",
    };
    Ok(object!({
        "ok": true,
        "code": Value::Null,
        "retired_epoch": retired_epoch,
        "kind": verified.kind.name(),
        "item": verified.item.to_string(),
        "item_offset": item_start + item.len() / 2,
        "outcome": views::outcome(verified.outcome),
        "event": event.as_ref().map(views::event),
        "payload_left_out": verified.payload_left_out,
        "index": verified.index.get(),
        "path_length": receipt.path.len(),
        "height": verified.height.get(),
        "epoch": verified.epoch.get(),
        "time_ms": views::time_ms(&receipt.decision),
        "time_us": verified.time_us.get(),
        "decision": views::decision(&receipt.decision),
        "certified_height": verified.certified_height.get(),
        "certified_epoch": verified.certified_epoch.get(),
        "signers": signers.collect::<Value>(),
        "quorum": set.q(),
        "scheme": scheme,
        "genesis": memory.chain.to_string(),
        "producer_check": producer_check,
        "memory_after": hex::encode(memory.to_bytes()),
    }))
}

/// Returns the validators of an epoch to which a verified receipt leads.
fn validators<'a>(receipt: &'a Receipt, genesis: &'a Genesis, epoch: Epoch) -> &'a ValidatorSet {
    let start = receipt.epoch_changes.iter().find(|change| change.decision.epoch.next() == epoch);
    start.map_or(&genesis.validators, |change| &change.next)
}

/// Verifies a reply of `/v1/events/{id}`, and the optional reply about the item's block.
pub(crate) fn item(light_client: &LightClient, request: Fields<'_>) -> Result<Value, Refusal> {
    let reply = request.get("reply");
    let memory = light_client.memory();
    let trust = Trust { chain: memory.chain, memory: Some(&memory), producer: None };
    let CheckedItem { verified, receipt, .. } =
        check_item(&reply.bytes("receipt")?, ItemId(request.digest("id")?), trust, &PureRust)?;
    let decision = &receipt.decision;
    let set = validators(&receipt, light_client.genesis().genesis(), verified.epoch);
    let block = check_block(&request.get("block").bytes("block")?, decision)?;
    let event = receipt.leaf.item.event();
    let ids = [verified.item, event.as_ref().map_or(verified.item, |event| event.id())];
    let records = reply.list("records").map(|one| record(&one.bytes("record")?, &ids, decision));
    let value = object!({
        "id": verified.item.to_string(),
        "kind": verified.kind.name(),
        "outcome": views::outcome(verified.outcome),
        "event": event.as_ref().map(views::event),
        "height": verified.height.get(),
        "index": verified.index.get(),
        "time_ms": views::time_ms(decision),
        "view": decision.view.get(),
        "author": views::name(set, receipt.leaf.author),
        "proposer": block.and_then(|block| views::name(set, block.header.proposer)),
        "producer_name": Value::Null,
        "records": records.collect::<Result<Value, Refusal>>()?,
    });
    Ok(views::proven(decision, value))
}

/// Verifies that the decision emits a record. A record that names an event must name one of `ids`.
fn record(bytes: &[u8], ids: &[ItemId], decision: &Decision) -> Result<Value, Refusal> {
    let record = record_from_bytes(bytes)?;
    check_record(&record, decision)?;
    let leaf = record.leaf.unwrap_or_default();
    let mut view = object!({
        "topic": leaf.topic.as_str(),
        "partition": leaf.partition,
        "seq": leaf.seq,
        "score": Value::Null,
        "rule": Value::Null,
        "message": Value::Null,
    });
    let mut named = None;
    match Topic::ALL.into_iter().find(|topic| TOPICS.get(*topic as usize) == Some(&leaf.topic.as_str())) {
        Some(Topic::Events) => named = Some(content::<EventRecord>(&leaf.value)?.event_id),
        Some(Topic::Dlq) => {
            let DeadLetter { event_id, message, .. } = content(&leaf.value)?;
            (named, view["message"]) = (Some(event_id), message.into());
        }
        Some(Topic::Policy) => view["rule"] = rules::record_view(content::<PolicyRule>(&leaf.value)?),
        Some(Topic::Reputation) => {
            let score: Reputation = content(&leaf.value)?;
            let subject = score.subject.unwrap_or_default();
            view["score"] = object!({
                "kind": subject.kind,
                "value": subject.value,
                "scope": score.scope,
                "score_bp": score.score_bp,
                "corroboration": score.corroboration,
            });
        }
        _ => {}
    }
    if named.is_some_and(|named| ids.iter().all(|id| named != id.0.as_bytes())) {
        return Err(mismatch("a record belongs to another event"));
    }
    Ok(view)
}

fn content<M: Message + Default>(value: &[u8]) -> Result<M, Refusal> {
    M::decode(value).map_err(|_| Refusal::new(Code::RecordMalformed, "the content of a record is invalid"))
}
