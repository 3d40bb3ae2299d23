//! Executes the transactions of a block in order: each event of each bundle, and each other item.
//!
//! Every transaction gets an outcome, a journal entry and a leaf in the block's tree. A transaction
//! that fails affects no other, not even a neighbour in its bundle.

use cybermesh_model::parallel;
use cybermesh_model::view::{Result, ViewError};
use cybermesh_proto::audit::AuditEntry;
use cybermesh_proto::consensus::LogState;
use cybermesh_proto::event_type::is_unnumbered;
use cybermesh_proto::merkle::{leaf_hash_of, root_of};
use cybermesh_proto::receipt::TxLeaf;
use cybermesh_proto::{Class, Code, Count, Digest, ItemId, ValidatorIndex};

use crate::context::applied::{DecidedItem, SearchKeys, SmolStr};
use crate::context::decoded::{Content, DecodedBatch, DecodedEvent, Transaction};
use crate::context::{BlockContext, ItemResult, PendingRecord, code_of};
use crate::events::event::Sender;
use crate::events::{event, redrive};
use crate::governance;
use crate::governance::{log_report, members};
use crate::rules::subject;
use crate::tree::Tree;

/// An executed transaction.
pub(crate) struct ExecutedTransaction<'a> {
    pub(crate) transaction: Transaction<'a>,
    pub(crate) code: Code,
    index: u32,
    author: ValidatorIndex,
}

/// Executes all transactions, and returns the journal entry and the outcome of each. `tree` is that
/// of the state before the block.
pub(crate) fn execute_all<'b>(
    ctx: &mut BlockContext<'_>,
    tree: &Tree,
    batches: &'b [DecodedBatch],
) -> Result<(Vec<DecidedItem>, Vec<ExecutedTransaction<'b>>)> {
    let count = batches
        .iter()
        .flat_map(|batch| &batch.items)
        .map(|item| item.raw.transaction_count())
        .sum();
    let mut decided = Vec::with_capacity(count);
    let mut outcomes = Vec::with_capacity(count);
    subject::load_all(ctx, tree, batches)?;
    ctx.records.reserve(count);

    for (batch, batch_index) in batches.iter().zip(0..) {
        let batch_start = ctx.index;
        for item in &batch.items {
            // All events of a bundle have one key and one stream, so they share one lookup.
            let sender = match &item.content {
                Content::Bundle(bundle) => Sender::look_up(ctx, bundle.first())?,
                _ => None,
            };
            for transaction in item.transactions() {
                let code = execute(ctx, tree, sender.as_ref(), transaction)?;
                decided.push(DecidedItem {
                    id: transaction.id(),
                    outcome: code.number(),
                    batch: batch_index,
                    position: ctx.index.saturating_sub(batch_start),
                    search_keys: search_keys(transaction, code),
                });
                outcomes.push(ExecutedTransaction {
                    transaction,
                    code,
                    index: ctx.index,
                    author: batch.author,
                });
                ctx.index = ctx.index.saturating_add(1);
            }
        }
    }
    Ok((decided, outcomes))
}

/// Executes one transaction, and queues the records about its event.
fn execute(
    ctx: &mut BlockContext<'_>,
    tree: &Tree,
    sender: Option<&Sender>,
    transaction: Transaction<'_>,
) -> ItemResult {
    let item = transaction.item;
    let completed = ctx.run_atomically(|ctx| match (&item.content, transaction.event) {
        (Content::Bundle(_), Some(decoded)) => event::apply(ctx, sender, decoded),
        (Content::Bundle(_), None) => Err(ViewError::Fault("a bundle has no event".into())),
        (Content::Governance(signed), _) => code_of(governance::apply(ctx, tree, signed)),
        (Content::Evidence(evidence), _) => {
            members::apply_evidence(ctx, evidence, item.raw.bytes())
        }
        (Content::Report(report), _) => log_report::apply(ctx, report),
        (Content::Redrive(signed), _) => code_of(redrive::apply(ctx, tree, signed)),
    })?;

    let code = match completed {
        Some(code) => code,
        None => record_fault(ctx, sender, transaction)?,
    };

    // The events of agents and sources have no record of this kind, and a redrive queues its own.
    if let Some(decoded) = transaction.bundled_event()
        && !is_unnumbered(&decoded.signed.event().r#type)
    {
        for &topic in event::topics(code) {
            ctx.records.push(PendingRecord::Item {
                topic,
                index: ctx.index,
            });
        }
    }
    Ok(code)
}

/// Records that a transaction panicked or broke a bound. An event still consumes its sequence
/// number, because otherwise every redelivery would panic again.
fn record_fault(
    ctx: &mut BlockContext<'_>,
    sender: Option<&Sender>,
    transaction: Transaction<'_>,
) -> ItemResult {
    if let Some(decoded) = transaction.bundled_event() {
        ctx.run_atomically(|ctx| event::consume_seq(ctx, sender, decoded.signed))?;
    }
    ctx.audit.push(AuditEntry::Fault(transaction.id()));
    Ok(Code::ExecutorFault)
}

/// Returns the size and the root of the tree of transactions.
pub(crate) fn tree_of(threads: usize, outcomes: &[ExecutedTransaction<'_>]) -> LogState {
    let leaves = parallel::map(threads, outcomes, &|outcomes| {
        outcomes.iter().map(leaf_hash).collect()
    });
    LogState {
        size: Count::new(leaves.len() as u64),
        root: root_of(&leaves),
    }
}

fn leaf_hash(
    &ExecutedTransaction {
        transaction,
        code,
        index,
        author,
    }: &ExecutedTransaction<'_>,
) -> Digest {
    let index = Count::new(index.into());
    match transaction.bundled_event() {
        Some(decoded) => TxLeaf::hash_of_event(index, author, code.number(), decoded.signed),
        None => leaf_hash_of(&(index, author, code.number(), &transaction.item.raw)),
    }
}

/// Returns the values under which searches find a transaction, or `None` if they must not find it.
fn search_keys(transaction: Transaction<'_>, code: Code) -> Option<SearchKeys> {
    let decoded = transaction.event?;
    match &transaction.item.content {
        Content::Bundle(_) if is_unnumbered(&decoded.signed.event().r#type) => None,
        // Searches show final outcomes, but not the duplicates of an event.
        Content::Bundle(_) if code.class() == Class::Final && code != Code::EventSeqUsed => {
            Some(search_keys_of_event(decoded, None))
        }
        Content::Redrive(redrive) if code == Code::RedriveApplied => {
            // The keys are those of the event as its producer signed it, without a migration.
            let signed = redrive.origin();
            Some(search_keys_of_event(
                DecodedEvent { signed, ..decoded },
                Some(signed.id()),
            ))
        }
        _ => None,
    }
}

fn search_keys_of_event(decoded: DecodedEvent<'_>, redriven: Option<ItemId>) -> SearchKeys {
    let event = decoded.signed.event();
    // An invalid subject has no canonical form, so it is indexed as the producer wrote it.
    let subject = match decoded.subject {
        Some(subject) => [subject.kind.as_str(), " ", subject.value.as_str()],
        None => [event.entity_kind.as_str(), " ", event.entity_value.as_str()],
    };
    let labels = event
        .labels
        .iter()
        .map(|label| [label.name.as_str(), "=", label.value.as_str()]);
    let correlation = event
        .trace
        .as_ref()
        .map(|trace| SmolStr::new(&trace.correlation_id));

    SearchKeys {
        redriven,
        tenant: SmolStr::new(&event.tenant),
        correlation: correlation.unwrap_or_default(),
        subject: subject.into_iter().collect(),
        producer: decoded.signed.producer(),
        event_type: SmolStr::new(&event.r#type),
        severity: event.severity_id,
        resource: SmolStr::new(&event.resource),
        labels: labels.map(|parts| parts.into_iter().collect()).collect(),
        clearance: event.clearance,
        layer: event.layer,
        device: SmolStr::new(&event.device_id),
    }
}
