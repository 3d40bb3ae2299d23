//! Builds the outbound records of a block and assigns their partitions and gapless sequence
//! numbers.
//!
//! Each record is a leaf of the block's outbox tree. A record about an event is stored as a
//! reference, and [`OutboundRow::leaf`] rebuilds it from the event and its outcome. An event's
//! bytes and its bundle's signatures are therefore stored only once.

use cybermesh_model::chain::{Chain, TOPICS, Topic};
use cybermesh_model::parallel;
use cybermesh_model::parameters::Parameters;
use cybermesh_model::rows::{AgentRow, Origin, RuleRow, ValidatorQuarantine, Watch, keys};
use cybermesh_model::score::SubjectRow;
use cybermesh_model::subject::Subject;
use cybermesh_model::view::{Result, ViewError};
use cybermesh_proto::audit::{AuditLeaf, Reachability};
use cybermesh_proto::consensus::{Outbox, OutboxHeads};
use cybermesh_proto::event::SignedEvent;
use cybermesh_proto::hash::sha256;
use cybermesh_proto::merkle::{leaf_hash, root_of};
use cybermesh_proto::message::pb::control::v1 as pb;
use cybermesh_proto::scope::tenant_of;
use cybermesh_proto::state_proof::DELETED;
use cybermesh_proto::wire::encode_canonical;
use cybermesh_proto::{Code, Count, DecisionHash, Digest, ItemId};
use prost::Message as _;

use super::applied::{OutboundBody, OutboundRow};
use super::decoded::{DecodedEvent, subject_of};
use super::heads::{RecordSeqs, advance_commits};
pub use super::heads::{commits, heads};
use super::{BlockContext, PendingRecord, RecordKey};

/// The protobuf header of a leaf's last field, `event`, with the 32 bytes of an id.
const EVENT_ID_HEADER: [u8; 2] = [(6 << 3) | 2, 32];

/// The topic's name.
#[must_use]
pub fn name(topic: u16) -> &'static str {
    TOPICS.get(usize::from(topic)).copied().unwrap_or_default()
}

/// Returns the partition of a key: the first 8 bytes of its SHA-256, modulo the number of
/// partitions.
#[must_use]
pub fn partition(key: &[u8], partitions: u32) -> u32 {
    // This shortcut saves a hash for each event.
    if partitions <= 1 {
        return 0;
    }
    let hash = sha256(&[key]);
    let prefix = hash
        .as_bytes()
        .first_chunk()
        .map_or(0, |bytes| u64::from_be_bytes(*bytes));
    let remainder = prefix.checked_rem(partitions.into()).unwrap_or_default();
    u32::try_from(remainder).unwrap_or_default()
}

impl OutboundRow {
    /// Rebuilds the leaf from the event of the transaction to which the row refers. Returns `None`
    /// for an inline row.
    #[must_use]
    pub fn leaf(&self, signed: &SignedEvent, outcome: u16, decided_at_ms: u64) -> Option<pb::Leaf> {
        let OutboundBody::Item { message, .. } = &self.body else {
            return None;
        };
        let subject = subject_of(signed);
        let code = Code::from_number(outcome)?;
        let mut writer = LeafWriter::default();
        writer.write(
            self,
            DecodedEvent {
                signed,
                subject: subject.as_ref(),
            },
            code,
            decided_at_ms,
            message,
        );
        if has_event(self, code) {
            writer.leaf.event = signed.event_bytes().to_vec().into();
        }
        Some(writer.leaf)
    }
}

/// Returns whether a row's leaf has the field `event`.
fn has_event(row: &OutboundRow, code: Code) -> bool {
    row.topic == Topic::Events as u16 && code.is_applied()
}

/// Builds leaves about events. Each leaf reuses the buffers of the previous one.
#[derive(Default)]
struct LeafWriter {
    leaf: pb::Leaf,
    record: pb::EventRecord,
    encoded: Vec<u8>,
}

impl LeafWriter {
    /// Fills all fields of the leaf but `event`.
    fn write(
        &mut self,
        row: &OutboundRow,
        event: DecodedEvent<'_>,
        code: Code,
        at_ms: u64,
        message: &str,
    ) {
        let Self { leaf, record, .. } = self;
        name(row.topic).clone_into(&mut leaf.topic);
        leaf.partition = row.partition;
        leaf.seq = row.seq;
        key_of_event(event).as_slice().clone_into(&mut leaf.key);
        leaf.value.clear();

        let id = event.signed.id();
        let outcome = code.number().into();
        if row.topic == Topic::Events as u16 {
            fill_event_record(record, event, code, at_ms);
            record.encode_raw(&mut leaf.value);
        } else if row.topic == Topic::Dlq as u16 {
            let letter = pb::DeadLetter {
                event_id: id.0.as_bytes().to_vec(),
                outcome,
                decided_at_ms: at_ms,
                original: event.signed.encode(),
                message: message.into(),
            };
            letter.encode_raw(&mut leaf.value);
        } else {
            let evidence = pb::EvidenceRecord {
                item_id: id.0.as_bytes().to_vec(),
                outcome,
                event: event.signed.encode(),
                ..Default::default()
            };
            evidence.encode_raw(&mut leaf.value);
        }
    }

    /// Returns the [`outbox_leaf_hash`](cybermesh_proto::message::outbox_leaf_hash) of a row's
    /// leaf, without a pass over the payload.
    fn hash(&mut self, row: &OutboundRow, events: &EventAt<'_, '_>, now_ms: u64) -> Option<Digest> {
        let (index, message) = match &row.body {
            OutboundBody::Inline(leaf) => return Some(leaf_hash(leaf)),
            OutboundBody::Item { index, message } => (*index, message),
        };
        let (event, code) = events(index)?;
        self.write(row, event, code, now_ms, message);

        self.encoded.clear();
        self.leaf.encode_raw(&mut self.encoded);
        if has_event(row, code) {
            // The hash covers the event's id in place of its bytes. `event` is the last field, so
            // the id can simply be appended.
            self.encoded.extend_from_slice(&EVENT_ID_HEADER);
            self.encoded
                .extend_from_slice(event.signed.id().0.as_bytes());
        }
        Some(leaf_hash(&self.encoded))
    }
}

fn fill_event_record(
    record: &mut pb::EventRecord,
    decoded: DecodedEvent<'_>,
    code: Code,
    at_ms: u64,
) {
    let DecodedEvent { signed, subject } = decoded;
    signed
        .id()
        .0
        .as_bytes()
        .as_slice()
        .clone_into(&mut record.event_id);
    signed.nonce().as_slice().clone_into(&mut record.nonce);
    record.outcome = code.number().into();
    record.decided_at_ms = at_ms;
    match subject {
        Some(Subject { kind, value }) if code.is_applied() => {
            fill_subject(&mut record.subject, kind.as_str(), value.as_str());
        }
        _ => record.subject = None,
    }

    // The record is reused for the next leaf, so the fields of a migration must also be cleared.
    match signed.migrated() {
        Some(migrated) if code.is_applied() => {
            let event = signed.event();
            record.migration = Some(pb::Migration {
                schema_version: event.schema_version,
                labels: event.labels.clone(),
                payload: event.payload.to_vec(),
            });
            record.migrated_by = migrated.operator.0.as_bytes().to_vec();
        }
        _ => {
            record.migration = None;
            record.migrated_by = Vec::new();
        }
    }
}

fn fill_subject(field: &mut Option<pb::Subject>, kind: &str, value: &str) {
    let subject = field.get_or_insert_default();
    kind.clone_into(&mut subject.kind);
    value.clone_into(&mut subject.value);
}

fn inline(topic: Topic, key: RecordKey, record: &impl prost::Message) -> PendingRecord {
    PendingRecord::Inline {
        topic,
        key,
        value: record.encode_to_vec(),
    }
}

/// Returns the key of a record, which determines its partition.
fn key(tenant: &str, entity: &str) -> RecordKey {
    let mut key = RecordKey::from_slice(tenant.as_bytes());
    key.push(0);
    key.extend_from_slice(entity.as_bytes());
    key
}

/// Returns the key of a record about an event. An invalid subject has no canonical form, so the key
/// then has the value as the producer wrote it.
fn key_of_event(DecodedEvent { signed, subject }: DecodedEvent<'_>) -> RecordKey {
    let event = signed.event();
    key(
        &event.tenant,
        subject.map_or(event.entity_value.as_str(), |subject| {
            subject.value.as_str()
        }),
    )
}

/// Queues the record of a validator's proven offense.
pub(crate) fn emit_offense(ctx: &mut BlockContext<'_>, id: &ItemId, item: &[u8], validator: &str) {
    let record = pb::EvidenceRecord {
        item_id: id.0.as_bytes().to_vec(),
        outcome: Code::EvidenceApplied.number().into(),
        event: Vec::new(),
        offense: item.to_vec(),
        validator: validator.into(),
    };
    ctx.records
        .push(inline(Topic::Evidence, key("", validator), &record));
}

/// Queues the record of a validator's new quarantine.
pub(crate) fn emit_quarantine(ctx: &mut BlockContext<'_>, row: &ValidatorQuarantine) {
    let record = pb::Reputation {
        subject: Some(pb::Subject {
            kind: "validator".into(),
            value: row.name.as_str().into(),
        }),
        at_ms: ctx.now_ms,
        quarantine: Some(pb::Quarantine {
            first_height: row.begin.get(),
            last_height: row.end.get().saturating_sub(1),
            offense: row.offense.0.as_bytes().to_vec(),
        }),
        ..pb::Reputation::default()
    };
    ctx.records.push(inline(
        Topic::Reputation,
        key("", row.name.as_str()),
        &record,
    ));
}

/// Queues the record of a created or lifted rule. A created rule has the ending `Unspecified`.
pub(crate) fn emit_rule(ctx: &mut BlockContext<'_>, row: &RuleRow, ending: pb::RuleEnding) {
    let lifted = ending != pb::RuleEnding::Unspecified;
    let record = pb::RuleRecord {
        subject: Some(pb::Subject {
            kind: row.subject.kind.as_str().into(),
            value: row.subject.value.as_str().into(),
        }),
        action: u8::from(row.action).into(),
        scope: row.scope.as_str().into(),
        origin: u8::from(row.origin).into(),
        lifted,
        ending: ending.into(),
        priority: row.priority.into(),
        made_at_ms: row.made_ms,
        expires_at_ms: row.expires_ms,
        reason: String::from_utf8_lossy(row.reason.as_slice()).into_owned(),
        cause: row.cause.as_ref().map(Into::into),
        rests_on: row
            .rests_on
            .iter()
            .map(|event| event.0.as_bytes().to_vec())
            .collect(),
        list: row
            .list
            .as_ref()
            .map(ToString::to_string)
            .unwrap_or_default(),
        row_key: row.key(),
        row_value: if lifted {
            DELETED.to_vec()
        } else {
            encode_canonical(row)
        },
        nonce: ctx.record_nonce(),
    };

    // Every tenant sees which partitions grow. If the key of a shared rule named its subject, the
    // partitions of up to 16 receivers would together give that subject away.
    let subject = if row.origin == Origin::Shared {
        ""
    } else {
        row.subject.value.as_str()
    };
    ctx.records.push(inline(
        Topic::Policy,
        key(row.scope.as_str(), subject),
        &record,
    ));
}

/// Queues the record of an agent whose reachability has changed from `from`, or that of a source if
/// `agent` is `None`.
pub(crate) fn emit_agent(
    ctx: &mut BlockContext<'_>,
    watch: &Watch,
    from: Reachability,
    agent: Option<&AgentRow>,
) {
    let path = watch.path.as_str();

    // Only an enrolment and a removal change the agent's row among its peers, so only their records
    // carry that row.
    let (row_key, row_value) = match (agent, from, watch.reachability) {
        (Some(agent), Reachability::Absent, _) => (
            keys::peer(&agent.ticket, path),
            encode_canonical(&agent.peer),
        ),
        (Some(agent), _, Reachability::Absent) => {
            (keys::peer(&agent.ticket, path), DELETED.to_vec())
        }
        _ => Default::default(),
    };

    let record = pb::AgentRecord {
        agent: path.into(),
        from: u8::from(from).into(),
        to: u8::from(watch.reachability).into(),
        is_source: agent.is_none(),
        at_ms: ctx.now_ms,
        row_key,
        row_value,
        nonce: ctx.record_nonce(),
    };
    ctx.records
        .push(inline(Topic::Agents, key(tenant_of(path), path), &record));
}

/// Returns the record with a newly published score and its projected decay. `message` is scratch
/// space, whose buffers are reused from one record to the next.
pub(crate) fn reputation_record(
    message: &mut pb::Reputation,
    row_key: &[u8],
    row: &SubjectRow,
    parameters: &Parameters,
    nonce: &[u8],
) -> Option<PendingRecord> {
    let [scope, kind, value] = keys::parts_of_score(row_key)?;
    let score = row.score(row.published.at_ms, parameters);

    fill_subject(&mut message.subject, kind, value);
    message.score_bp = score.bp.into();
    message.at_ms = row.published.at_ms;
    message.producers = score.producers.into();
    message.half_life_ms = parameters.half_life_ms;
    // The first published score is the present one, which `score_bp` already has.
    message.fading_bp.clear();
    message.fading_bp.extend(
        row.published
            .scores
            .iter()
            .skip(1)
            .map(|score| u32::from(*score)),
    );
    scope.clone_into(&mut message.scope);
    nonce.clone_into(&mut message.nonce);
    Some(inline(Topic::Reputation, key(scope, value), &*message))
}

/// Returns the outbound record for an audit leaf.
pub(crate) fn audit_record(index: u64, leaf: &AuditLeaf) -> PendingRecord {
    let (kind, facts) = leaf.entry.facts();
    let at_ms = leaf.time_us.ms();
    let record = pb::AuditRecord {
        index,
        leaf: encode_canonical(leaf),
        at_ms,
        kind: kind.into(),
        facts,
    };
    // All audit records have the same key, so they share one partition and keep the log's order.
    inline(Topic::Audit, key("", ""), &record)
}

/// The outbound leaves of a block, numbered.
pub(crate) struct NumberedLeaves {
    pub(crate) rows: Vec<OutboundRow>,
    pub(crate) outbox: Outbox,
    pub(crate) heads: OutboxHeads,
}

/// Returns the event and the outcome of the transaction at an index of the block.
pub(crate) type EventAt<'f, 'e> = dyn Fn(u32) -> Option<(DecodedEvent<'e>, Code)> + Sync + 'f;

/// Assigns each of the block's records its partition and sequence number, and computes the outbox
/// root.
pub(crate) fn number_leaves(
    ctx: &mut BlockContext<'_>,
    parent: DecisionHash,
    events: &EventAt<'_, '_>,
) -> Result<NumberedLeaves> {
    let chain = ctx.chain;
    let now_ms = ctx.now_ms;

    let mut seqs = RecordSeqs::read(chain, &mut ctx.state)?;
    let mut rows = Vec::with_capacity(ctx.records.len());
    let mut leaf = pb::Leaf::default();
    for record in std::mem::take(&mut ctx.records) {
        let row = number(chain, &mut seqs, record, events, &mut leaf);
        rows.push(row.ok_or_else(dangling_record)?);
    }

    // The numbers depend on the order of the records, but each hash depends only on its own row.
    let hashes = parallel::map(chain.threads, &rows, &|rows| {
        let mut writer = LeafWriter::default();
        rows.iter()
            .map(|row| writer.hash(row, events, now_ms))
            .collect()
    });
    let hashes: Vec<_> = hashes
        .into_iter()
        .collect::<Option<_>>()
        .ok_or_else(dangling_record)?;
    for (row, hash) in rows.iter_mut().zip(&hashes) {
        row.leaf_hash = *hash;
    }

    seqs.write(&mut ctx.state)?;
    let commits = advance_commits(&mut ctx.state, parent, !rows.is_empty())?;
    let heads = seqs.to_heads(commits.count, ctx.epoch)?;

    let count = Count::new(u64::try_from(rows.len()).unwrap_or(u64::MAX));
    let outbox = Outbox {
        count,
        root: root_of(&hashes),
        heads_hash: heads.hash(),
        previous: commits.previous,
    };
    Ok(NumberedLeaves {
        rows,
        outbox,
        heads,
    })
}

fn dangling_record() -> ViewError {
    ViewError::Fault("an outbound record refers to an unknown item or partition".into())
}

/// Returns the row of a record, still without its hash. `leaf` is scratch space, whose buffers are
/// reused from one record to the next.
fn number(
    chain: &Chain,
    seqs: &mut RecordSeqs,
    record: PendingRecord,
    events: &EventAt<'_, '_>,
    leaf: &mut pb::Leaf,
) -> Option<OutboundRow> {
    let (topic, index, message) = match record {
        PendingRecord::Item { topic, index } => (topic, index, String::new()),
        PendingRecord::Denial { index, message } => (Topic::Dlq, index, message),
        PendingRecord::Inline { topic, key, value } => {
            // The leaf contains its own partition and number, so the body is filled in afterwards.
            let row = next_row(chain, seqs, topic, &key, OutboundBody::Inline(Vec::new()))?;
            name(row.topic).clone_into(&mut leaf.topic);
            key.as_slice().clone_into(&mut leaf.key);
            leaf.partition = row.partition;
            leaf.seq = row.seq;
            leaf.value = value;
            return Some(OutboundRow {
                body: OutboundBody::Inline(leaf.encode_to_vec()),
                ..row
            });
        }
    };

    let (event, _) = events(index)?;
    next_row(
        chain,
        seqs,
        topic,
        &key_of_event(event),
        OutboundBody::Item { index, message },
    )
}

/// Returns a row with the next sequence number of its key's partition.
fn next_row(
    chain: &Chain,
    seqs: &mut RecordSeqs,
    topic: Topic,
    key: &[u8],
    body: OutboundBody,
) -> Option<OutboundRow> {
    let topic = topic as u16;
    let partition = partition(key, chain.partitions(topic));
    let seq = seqs.take_next(topic, partition)?;
    Some(OutboundRow {
        topic,
        partition,
        seq,
        leaf_hash: Digest::ZERO,
        body,
    })
}
