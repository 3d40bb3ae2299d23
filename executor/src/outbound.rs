//! Builds the outbound records of a block and assigns their partitions and gapless sequence numbers.
//!
//! Each record is a leaf of the block's outbox tree. A record about an item is stored as a reference, and
//! [`leaf_of_item`] rebuilds it from the item and its outcome. An event's bytes are therefore stored only
//! once.

use cybermesh_proto::audit::Reachability;
use cybermesh_proto::consensus::{Item, Outbox, OutboxHeads, TopicHeads};
use cybermesh_proto::hash::sha256;
use cybermesh_proto::merkle::{leaf_hash, root_of};
use cybermesh_proto::message::pb::control::v1 as pb;
use cybermesh_proto::scope::tenant_of;
use cybermesh_proto::state_proof::DELETED;
use cybermesh_proto::wire::{List, encode_canonical};
use cybermesh_proto::{Code, Count, DecisionHash, Epoch, Height, ItemId};

use crate::applied::{OutboundBody, OutboundRow};
use crate::chain::{COMMITS, Chain, EPOCHS, TOPICS, Topic};
use crate::context::{BlockContext, PendingRecord};
use crate::decoded::DecodedEvent;
use crate::rows::{AgentRow, Heads, Logs, RuleRow, Space, keys};
use crate::score::ScoreRow;
use crate::secret::{Purpose, Secret};
use crate::state::State;
use crate::subject::Subject;
use crate::view::{View, ViewError};

use prost::Message as _;

/// The topic's name.
#[must_use]
pub fn name(topic: u16) -> &'static str {
    TOPICS.get(usize::from(topic)).copied().unwrap_or_default()
}

/// The partition of a key.
#[must_use]
pub fn partition(key: &[u8], partitions: u32) -> u32 {
    // This shortcut saves a hash for each event.
    if partitions <= 1 {
        return 0;
    }
    let hash = sha256(&[key]);
    let head = hash.as_bytes().iter().take(8).fold(0_u64, |sum, byte| (sum << 8) | u64::from(*byte));
    head.checked_rem(partitions.into()).and_then(|rest| u32::try_from(rest).ok()).unwrap_or_default()
}

/// Returns the key and value of the record about an event or a redrive.
#[must_use]
pub fn leaf_of_item(topic: u16, item: &Item, outcome: u16, decided_at_ms: u64) -> Option<(Vec<u8>, Vec<u8>)> {
    leaf_of_event(topic, &DecodedEvent::new(item.event()?), outcome, decided_at_ms)
}

/// Returns the key and value of the record about an event.
pub(crate) fn leaf_of_event(
    topic: u16,
    decoded: &DecodedEvent,
    outcome: u16,
    decided_at_ms: u64,
) -> Option<(Vec<u8>, Vec<u8>)> {
    let DecodedEvent { signed, id, subject } = decoded;
    let event = signed.event();
    let entity = subject.as_ref().map_or(event.entity_value.as_str(), |subject| subject.value.as_str());
    let key = key(&event.tenant, entity);
    let event_id = id.0.as_bytes().to_vec();
    let outcome_number = u32::from(outcome);
    let applied = is_applied(Code::from_number(outcome)?);
    let value = if topic == Topic::Events as u16 {
        let signed_event = if applied { signed.received().to_vec() } else { Vec::new() };
        let subject = subject.as_ref().filter(|_| applied).map(subject_message);
        let mut nonce = Vec::new();
        if !applied {
            nonce.extend(Secret::of_signature(signed.signature()).nonce(Purpose::Record, Height::ZERO, 0).0);
        }
        let mark = signed.migrated().filter(|_| applied);
        pb::EventRecord {
            event_id,
            outcome: outcome_number,
            decided_at_ms,
            signed_event,
            subject,
            nonce,
            migration: mark.map(|_| pb::Migration {
                schema_version: event.schema_version,
                labels: event.labels.clone(),
                payload: event.payload.to_vec(),
            }),
            migrated_by: mark.map(|mark| mark.operator.0.as_bytes().to_vec()).unwrap_or_default(),
        }
        .encode_to_vec()
    } else if topic == Topic::Dlq as u16 {
        let original = signed.received().to_vec();
        pb::DeadLetter { event_id, outcome: outcome_number, decided_at_ms, original, message: String::new() }
            .encode_to_vec()
    } else {
        let item_id = event_id;
        let item = signed.received().to_vec();
        let validator = String::new();
        pb::EvidenceRecord { item_id, outcome: outcome_number, item, validator }.encode_to_vec()
    };
    Some((key, value))
}

fn is_applied(code: Code) -> bool {
    matches!(code, Code::EventApplied | Code::EventAppliedLate | Code::RedriveApplied)
}

fn key(tenant: &str, entity: &str) -> Vec<u8> {
    [tenant.as_bytes(), &[0], entity.as_bytes()].concat()
}

fn subject_message(subject: &Subject) -> pb::Subject {
    pb::Subject { kind: subject.kind.as_str().into(), value: subject.value.as_str().into() }
}

/// Queues the dead letter of an event that a policy denies.
pub(crate) fn emit_denial(ctx: &mut BlockContext<'_>, decoded: &DecodedEvent, message: String) {
    let DecodedEvent { signed, id, subject } = decoded;
    let record = pb::DeadLetter {
        event_id: id.0.as_bytes().to_vec(),
        outcome: Code::PolicyDenied.number().into(),
        decided_at_ms: ctx.now_ms,
        original: signed.received().to_vec(),
        message,
    };
    let key = key(&signed.event().tenant, subject.as_ref().map_or("", |subject| subject.value.as_str()));
    ctx.records.push(PendingRecord::Inline { topic: Topic::Dlq, key, value: record.encode_to_vec() });
}

/// Queues the record of a validator's proven offense.
pub(crate) fn emit_offense(ctx: &mut BlockContext<'_>, id: &ItemId, item: &[u8], validator: &str) {
    let record = pb::EvidenceRecord {
        item_id: id.0.as_bytes().to_vec(),
        outcome: Code::EvidenceApplied.number().into(),
        item: item.to_vec(),
        validator: validator.into(),
    };
    let key = key("", validator);
    let value = record.encode_to_vec();
    ctx.records.push(PendingRecord::Inline { topic: Topic::Evidence, key, value });
}

/// Queues the record of a created or lifted rule.
pub(crate) fn emit_rule(ctx: &mut BlockContext<'_>, row: &RuleRow, lifted: Option<&str>) {
    let reason = String::from_utf8_lossy(row.reason.as_slice()).into_owned();
    let record = pb::PolicyRule {
        subject: Some(subject_message(&row.subject)),
        action: u8::from(row.action).into(),
        scope: row.scope.as_str().into(),
        origin: u8::from(row.origin).into(),
        lifted: lifted.is_some(),
        priority: row.priority.into(),
        made_at_ms: row.made_ms,
        expires_at_ms: row.expires_ms,
        reason: lifted.map_or(reason, str::to_owned),
        rests_on: row.rests_on.iter().map(|event| event.0.as_bytes().to_vec()).collect(),
        row_key: row.key(),
        row_value: if lifted.is_some() { DELETED.to_vec() } else { encode_canonical(row) },
        nonce: ctx.record_nonce(),
    };
    let key = key(row.scope.as_str(), row.subject.value.as_str());
    let value = record.encode_to_vec();
    ctx.records.push(PendingRecord::Inline { topic: Topic::Policy, key, value });
}

/// Queues the record of an agent whose reachability has changed from `from`.
pub(crate) fn emit_agent(ctx: &mut BlockContext<'_>, agent: &AgentRow, from: Reachability) {
    let path = agent.peer.path.as_str();
    let (row_key, row_value) = match (from, agent.reachability) {
        (Reachability::Absent, _) => (keys::peer(&agent.ticket, path), encode_canonical(&agent.peer)),
        (_, Reachability::Absent) => (keys::peer(&agent.ticket, path), DELETED.to_vec()),
        _ => Default::default(),
    };
    let record = pb::AgentRecord {
        agent: path.into(),
        from: u8::from(from).into(),
        to: u8::from(agent.reachability).into(),
        at_ms: ctx.now_ms,
        row_key,
        row_value,
        nonce: ctx.record_nonce(),
    };
    let key = key(tenant_of(path), path);
    ctx.records.push(PendingRecord::Inline { topic: Topic::Agents, key, value: record.encode_to_vec() });
}

/// Queues a record with a subject's current score and its projected decay.
pub(crate) fn emit_reputation(ctx: &mut BlockContext<'_>, scope: &str, subject: &Subject, record: &ScoreRow) {
    let now = ctx.now_ms;
    let half_life = ctx.parameters.half_life_ms;
    let record = pb::Reputation {
        subject: Some(subject_message(subject)),
        score_bp: record.score(now, half_life).into(),
        at_ms: now,
        corroboration: record.corroboration(now, half_life, ctx.parameters.corroboration_floor).points,
        contributions: u32::try_from(record.contributions.len()).unwrap_or(u32::MAX),
        half_life_ms: half_life,
        fading_bp: record.published.scores.iter().skip(1).map(|score| u32::from(*score)).collect(),
        scope: scope.into(),
        nonce: ctx.record_nonce(),
    };
    let key = key(scope, subject.value.as_str());
    let value = record.encode_to_vec();
    ctx.records.push(PendingRecord::Inline { topic: Topic::Reputation, key, value });
}

/// Returns the outbound record for an audit leaf.
pub(crate) fn audit_record(index: u64, leaf: &[u8]) -> PendingRecord {
    let value = pb::AuditRecord { index, leaf: leaf.to_vec() }.encode_to_vec();
    PendingRecord::Inline { topic: Topic::Audit, key: vec![0], value }
}

/// The outbound leaves of a block, numbered.
pub(crate) struct NumberedLeaves {
    pub(crate) rows: Vec<OutboundRow>,
    pub(crate) outbox: Outbox,
    pub(crate) heads: OutboxHeads,
}

/// Assigns each record its partition and sequence number, and computes the outbox root.
pub(crate) fn number_leaves(
    chain: &Chain,
    state: &mut State<'_>,
    epoch: Epoch,
    parent: DecisionHash,
    records: Vec<PendingRecord>,
    item_leaf: impl Fn(Topic, u32) -> Option<(Vec<u8>, Vec<u8>)>,
) -> Result<NumberedLeaves, ViewError> {
    let mut heads = read_heads(chain, state)?;
    let mut rows = Vec::with_capacity(records.len());
    for one in records {
        let lost = || ViewError::Fault("an outbound record refers to an unknown item or partition".into());
        let (topic, key, value, body) = match one {
            PendingRecord::Inline { topic, key, value } => (topic, key, value, None),
            PendingRecord::Item { topic, index } => {
                let (key, value) = item_leaf(topic, index).ok_or_else(lost)?;
                (topic, key, value, Some(OutboundBody::Item { index }))
            }
        };
        let topic = topic as u16;
        let partition = partition(&key, chain.partitions(topic));
        let seq = next_seq(&mut heads, topic, partition).ok_or_else(lost)?;
        let leaf = pb::Leaf { topic: name(topic).into(), partition, seq, key, value }.encode_to_vec();
        let leaf_hash = leaf_hash(&leaf);
        let body = body.unwrap_or(OutboundBody::Inline(leaf));
        rows.push(OutboundRow { topic, partition, seq, leaf_hash, body });
    }
    write_heads(state, &heads)?;
    let (commits, previous) = advance_commits(state, parent, !rows.is_empty())?;
    let hashes: Vec<_> = rows.iter().map(|row| row.leaf_hash).collect();
    let count = Count::new(u64::try_from(rows.len()).unwrap_or(u64::MAX));
    let heads = all_heads(&heads, commits, epoch)?;
    let outbox = Outbox { count, root: root_of(&hashes), heads_hash: heads.hash(), previous };
    Ok(NumberedLeaves { rows, outbox, heads })
}

/// Returns the newest sequence number of every partition. A decision's `heads_hash` covers these heads.
pub fn heads(chain: &Chain, view: &dyn View, epoch: Epoch) -> Result<OutboxHeads, ViewError> {
    let state = &mut State::new(view);
    let heads = read_heads(chain, state)?;
    let commits = state.get_required::<Logs>(&keys::single(Space::Logs))?.commits;
    all_heads(&heads, commits, epoch)
}

/// Returns the number of commits records up to the decision with these heads.
#[must_use]
pub fn commits(heads: &OutboxHeads) -> u64 {
    let commits = heads.0.iter().find(|heads| heads.topic == COMMITS);
    commits.and_then(|heads| heads.seqs.first()).map_or(0, |seq| seq.get())
}

type TopicSeqs = Vec<(u16, Vec<u64>)>;

fn read_heads(chain: &Chain, state: &mut State<'_>) -> Result<TopicSeqs, ViewError> {
    let mut heads = Vec::with_capacity(Topic::ALL.len());
    for topic in Topic::ALL.map(|topic| topic as u16) {
        let row: Heads = state.get_or_default(&keys::by_topic(Space::Heads, topic))?;
        let mut seqs = row.seqs.into_vec();
        seqs.resize(usize::try_from(chain.partitions(topic)).unwrap_or(1), 0);
        heads.push((topic, seqs));
    }
    Ok(heads)
}

fn next_seq(heads: &mut TopicSeqs, topic: u16, partition: u32) -> Option<u64> {
    let (_, seqs) = heads.iter_mut().find(|(one, _)| *one == topic)?;
    let seq = seqs.get_mut(usize::try_from(partition).ok()?)?;
    *seq = seq.saturating_add(1);
    Some(*seq)
}

fn write_heads(state: &mut State<'_>, heads: &TopicSeqs) -> Result<(), ViewError> {
    for (topic, seqs) in heads {
        let seqs = by_partition(seqs.clone())?;
        state.put(keys::by_topic(Space::Heads, *topic), Heads { seqs })?;
    }
    Ok(())
}

/// Advances `control.commits.v1` if the block has any record. Returns the head of that topic, and the hash of
/// the newest earlier decision with records.
fn advance_commits(
    state: &mut State<'_>,
    parent: DecisionHash,
    sends: bool,
) -> Result<(u64, DecisionHash), ViewError> {
    let key = keys::single(Space::Logs);
    let mut logs: Logs = state.get_or_default(&key)?;
    logs.commits = logs.commits.saturating_add(sends.into());
    let commits = logs.commits;
    let previous = logs.last_commit.unwrap_or(parent);
    logs.last_commit = if sends { None } else { Some(previous) };
    state.put(key, logs)?;
    Ok((commits, previous))
}

fn all_heads(heads: &TopicSeqs, commits: u64, epoch: Epoch) -> Result<OutboxHeads, ViewError> {
    let mut all = vec![
        TopicHeads { topic: COMMITS, seqs: List::from([Count::new(commits)]) },
        TopicHeads { topic: EPOCHS, seqs: List::from([Count::new(epoch.get())]) },
    ];
    for (topic, seqs) in heads {
        let seqs = by_partition(seqs.iter().copied().map(Count::new).collect())?;
        all.push(TopicHeads { topic: *topic, seqs });
    }
    all.sort_by_key(|heads| heads.topic);
    List::new(all).map(OutboxHeads).ok_or(ViewError::Bound("the outbound topics"))
}

/// Wraps a topic's values, one for each partition.
fn by_partition<T, const MAX: usize>(values: Vec<T>) -> Result<List<T, MAX>, ViewError> {
    List::new(values).ok_or(ViewError::Bound("a topic's partitions"))
}
