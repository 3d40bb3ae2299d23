//! Changes the rows of subjects, and publishes their scores. See `docs/spec/effects.md`, section 4.
//!
//! Most events only read their subject's row. [`change`] is the only way to write one.

use cybermesh_model::rows::keys;
use cybermesh_model::score::{ENTRIES_MAX, Entry, PublishedScore, SubjectRow, weight};
use cybermesh_model::subject::Subject;
use cybermesh_model::view::Result;
use cybermesh_proto::message::pb::control::v1::Reputation;
use smallvec::SmallVec;

use crate::context::decoded::{DecodedBatch, DecodedEvent, DecodedItem};
use crate::context::secret::Purpose;
use crate::context::state::SlotIndex;
use crate::context::{BlockContext, EventContext, outbound};
use crate::registry;
use crate::tree::Tree;

/// Loads a subject's row.
pub(crate) fn locate(
    ctx: &mut BlockContext<'_>,
    scope: &str,
    subject: &Subject,
) -> Result<SlotIndex> {
    ctx.state
        .locate::<SubjectRow>(&keys::inline_score(scope, subject))
}

/// Loads the subjects of all bundled events of a block together, which costs far fewer cache misses
/// than one by one.
pub(crate) fn load_all(
    ctx: &mut BlockContext<'_>,
    tree: &Tree,
    batches: &[DecodedBatch],
) -> Result<()> {
    let transactions = batches
        .iter()
        .flat_map(|batch| &batch.items)
        .flat_map(DecodedItem::transactions);
    let keys: Vec<_> = transactions
        .map(|transaction| {
            // The tenant is not checked yet. An event that names another tenant than its key's is
            // refused before it needs its subject.
            let DecodedEvent { signed, subject } = transaction.bundled_event()?;
            Some(keys::inline_score(&signed.event().tenant, subject?))
        })
        .collect();

    // Many events can have one subject. Sorting groups them, so that each row is loaded once.
    let mut lookups = Vec::new();
    for (transaction_index, key) in keys.iter().enumerate() {
        if let Some(key) = key {
            lookups.push(SubjectLookup {
                key,
                transaction_index,
            });
        }
    }
    lookups.sort_unstable_by_key(|lookup| lookup.key);
    let distinct_keys: Vec<_> = by_subject(&lookups)
        .filter_map(|group| Some(group.first()?.key))
        .collect();
    let slots = ctx
        .state
        .subjects
        .load_all(&distinct_keys, tree.rows(&distinct_keys))?;

    ctx.subject_slots = vec![None; keys.len()];
    for (group, slot) in by_subject(&lookups).zip(slots) {
        for lookup in group {
            if let Some(subject_slot) = ctx.subject_slots.get_mut(lookup.transaction_index) {
                *subject_slot = Some(slot);
            }
        }
    }
    ctx.begin_subject_memos(ctx.state.subjects.len());
    Ok(())
}

/// The key of the subject's row that a transaction of the block needs.
struct SubjectLookup<'k> {
    key: &'k [u8],
    transaction_index: usize,
}

/// Splits sorted lookups into the groups that have one key.
fn by_subject<'a, 'k>(
    lookups: &'a [SubjectLookup<'k>],
) -> impl Iterator<Item = &'a [SubjectLookup<'k>]> {
    lookups.chunk_by(|lookup, next| lookup.key == next.key)
}

/// Returns the row of the subject of the event that is being executed.
pub(crate) fn locate_for_event(
    ctx: &mut BlockContext<'_>,
    input: &EventContext<'_>,
) -> Result<SlotIndex> {
    match ctx.subject_slots.get(ctx.index as usize) {
        Some(Some(slot)) => Ok(*slot),
        // The subjects of redrives and of a replay are not loaded in advance.
        _ => locate(ctx, input.producer.tenant.as_str(), input.subject),
    }
}

/// Returns the entries of a loaded row.
pub(crate) fn entries<'c>(ctx: &'c BlockContext<'_>, slot: SlotIndex) -> &'c [Entry] {
    ctx.state.subjects.at(slot).map_or(&[], |row| &row.entries)
}

/// Returns the time before which a loaded row ignores events.
pub(crate) fn counts_from_ms(ctx: &BlockContext<'_>, slot: SlotIndex) -> u64 {
    let row = ctx.state.subjects.at(slot);
    row.map_or(0, |row| row.counts_from_ms)
}

/// Lets a subject start afresh, so that neither its old events nor those that are still on their
/// way bring a lifted block back.
pub(crate) fn reset(ctx: &mut BlockContext<'_>, scope: &str, subject: &Subject) -> Result<()> {
    let slot = locate(ctx, scope, subject)?;
    let now_ms = ctx.now_ms;
    change(ctx, slot, |row| {
        row.entries.clear();
        row.counters.clear();
        row.is_restricted = false;
        row.counts_from_ms = now_ms;
    });
    Ok(())
}

/// Returns whether a rule that this event causes may be offered to partners.
pub(crate) fn is_shareable(
    ctx: &BlockContext<'_>,
    slot: SlotIndex,
    input: &EventContext<'_>,
) -> bool {
    !input.is_restricted()
        && ctx
            .state
            .subjects
            .at(slot)
            .is_none_or(|row| !row.is_restricted)
}

/// Changes a row, and creates it if it is missing. Every change makes the row young again.
pub(crate) fn change(
    ctx: &mut BlockContext<'_>,
    slot: SlotIndex,
    change: impl FnOnce(&mut SubjectRow),
) {
    ctx.state.subjects.update(slot, |row| {
        row.ages_from_ms = row.ages_from_ms.max(ctx.now_ms);
        change(row);
    });
}

/// Removes the entries of stolen keys, and returns the remaining entry of this owner. All keys of
/// an owner share one entry, so that a renewed key does not agree with its predecessor.
pub(crate) fn sift(
    ctx: &mut BlockContext<'_>,
    slot: SlotIndex,
    owner: &str,
) -> Result<Option<Entry>> {
    let mut owners_entry = None;
    for entry in SmallVec::<[Entry; ENTRIES_MAX]>::from_slice(entries(ctx, slot)) {
        let key = registry::row(ctx, &entry.kid)?;
        if key.stolen {
            change(ctx, slot, |row| row.entries.retain(|other| *other != entry));
        } else if key.subject.as_str() == owner {
            owners_entry = Some(entry);
        }
    }
    Ok(owners_entry)
}

/// Makes a finding the entry of its producer, if the finding is strong enough. `owners_entry` is
/// the entry that it would replace.
pub(crate) fn add(
    ctx: &mut BlockContext<'_>,
    slot: SlotIndex,
    input: &EventContext<'_>,
    owners_entry: Option<&Entry>,
    conduct_bp: u64,
) {
    let event = input.signed.event();
    let severity = ctx.parameters.severity(event.severity_id);
    let weight = weight(
        severity,
        event.confidence_bp.into(),
        input.producer.standing_bp.into(),
        conduct_bp,
    );
    let finding = Entry {
        kid: input.producer.kid,
        event: input.id,
        weight,
        at_ms: input.at_ms,
    };

    let empty = SubjectRow::default();
    let row = ctx.state.subjects.at(slot).unwrap_or(&empty);
    if let Some(entries) = row.entries_with(finding, owners_entry, ctx.now_ms, &ctx.parameters) {
        change(ctx, slot, |row| {
            row.entries = entries;
            row.is_restricted |= input.is_restricted();
        });
    }
}

/// Publishes the changed scores that have left the band that consumers extrapolate.
pub(crate) fn publish(ctx: &mut BlockContext<'_>) {
    let BlockContext {
        state,
        records,
        secret,
        parameters,
        height,
        now_ms,
        ..
    } = ctx;
    let now_ms = *now_ms;
    let half_life_ms = parameters.half_life_ms;
    let mut message = Reputation::default();
    state.subjects.for_each_changed(|key, row| {
        if !row
            .published
            .is_outdated(row.score(now_ms, parameters).bp, now_ms, half_life_ms)
        {
            return;
        }
        row.published = PublishedScore::new(now_ms, half_life_ms, |at_ms| {
            row.score(at_ms, parameters).bp
        });
        let nonce = secret.nonce(Purpose::Record, *height, records.len() as u64);
        if let Some(record) =
            outbound::reputation_record(&mut message, key, row, parameters, &nonce.0)
        {
            records.push(record);
        }
    });
}
