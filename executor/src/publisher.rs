//! Rotates the publisher and tracks which outbound records have reached the bus.
//!
//! Validators report how far they have verified each partition. The confirmed cursor is the highest sequence
//! number that f+1 validators have reached. A chain without a bus has no publisher, and accepts only the reports
//! of validators about their own audit logs. See `docs/reference/governance.md`, sections 7 and 12.

use cybermesh_proto::audit::{AuditEntry, NodeLog, SourceGap, Term};
use cybermesh_proto::consensus::{LogState, OutboxHeads, RunEnd, RunReport, Validator, ValidatorSet};
use cybermesh_proto::genesis::Bus;
use cybermesh_proto::wire::Text;
use cybermesh_proto::{Code, Count, ValidatorIndex};

use crate::chain::{COMMITS, Chain, EPOCHS, TOPICS, source};
use crate::context::{BlockContext, ItemResult};
use crate::members::{is_quarantined, member, newest_set, set_of};
use crate::outbound::{self, by_partition};
use crate::rows::{Confirmed, ConfirmedEnd, Heads, Logs, Publisher, Reported, Runs, Space, keys};
use crate::view::{View, ViewError};

/// The minimum block time between two log reports of a validator, in ms. Each report adds an audit leaf for ever,
/// and an honest validator reports once a minute.
pub const LOG_REPORT_INTERVAL_MIN_MS: u64 = 30_000;

/// The newest sequence numbers, by topic and partition.
pub(crate) type Seqs = Vec<(u16, Vec<u64>)>;

/// Validates and stores a validator's report.
pub(crate) fn apply_report(ctx: &mut BlockContext<'_>, report: &RunReport) -> ItemResult {
    let statement = &report.statement;
    if ctx.chain.bus == Bus::None && statement.audit_log.is_none() {
        return Ok(Code::ReportNoBus);
    }
    let author = member(ctx, report.author)?;
    let Some(author) = author.filter(|_| statement.epoch == ctx.epoch) else { return Ok(Code::ReportStale) };
    if let Some(log) = statement.audit_log {
        return apply_log_report(ctx, &author, statement.report_seq.get(), log);
    }
    let key = keys::by_validator(Space::Reported, &author);
    let newest: Reported = ctx.state.get_or_default(&key)?;
    if statement.report_seq.get() <= newest.seq {
        return Ok(Code::ReportStale);
    }
    for end in statement.ends.iter() {
        if head(ctx, end)?.is_none_or(|head| end.seq.get() > head) {
            return Ok(Code::ReportAhead);
        }
    }
    ctx.state.put(key, Reported { seq: statement.report_seq.get(), ..newest })?;
    for of_topic in statement.ends.chunk_by(|one, next| one.topic == next.topic) {
        let moved = store_ends(ctx, &author, of_topic)?;
        let Some(topic) = of_topic.first().map(|end| end.topic) else { continue };
        match source(topic) {
            Some(name) => find_gaps(ctx, topic, name, &moved)?,
            None => ctx.reported.extend(moved.into_iter().map(|partition| (topic, partition))),
        }
    }
    Ok(Code::ReportApplied)
}

/// Records a validator's claim about its own audit log. A log that has shrunk is recorded too, because an auditor
/// must see it.
fn apply_log_report(ctx: &mut BlockContext<'_>, author: &Validator, seq: u64, log: LogState) -> ItemResult {
    let key = keys::by_validator(Space::Reported, author);
    let newest: Reported = ctx.state.get_or_default(&key)?;
    let is_early =
        newest.log_seq != 0 && ctx.now_ms.saturating_sub(newest.log_at_ms) < LOG_REPORT_INTERVAL_MIN_MS;
    if seq <= newest.log_seq || is_early {
        return Ok(Code::ReportStale);
    }
    ctx.state.put(key, Reported { log_seq: seq, log_at_ms: ctx.now_ms, ..newest })?;
    let LogState { size, root } = log;
    ctx.audit.push(AuditEntry::NodeLog(NodeLog { validator: author.name.clone(), size, root }));
    Ok(Code::ReportApplied)
}

/// Returns the newest sequence number of a partition before this block, or `None` if the partition does not
/// exist.
fn head(ctx: &mut BlockContext<'_>, end: &RunEnd) -> Result<Option<u64>, ViewError> {
    // The chain does not know the offsets of inbound topics, so any offset is accepted.
    if source(end.topic).is_some() {
        return Ok(Some(u64::MAX));
    }
    if end.partition >= ctx.chain.partitions(end.topic) {
        return Ok(None);
    }
    match end.topic {
        COMMITS => Ok(Some(ctx.state.get_required::<Logs>(&keys::single(Space::Logs))?.commits)),
        EPOCHS => Ok(Some(ctx.epoch.get())),
        topic if usize::from(topic) < TOPICS.len() => {
            let row = ctx.state.get::<Heads>(&keys::by_topic(Space::Heads, topic))?;
            let index = usize::try_from(end.partition).unwrap_or(usize::MAX);
            Ok(Some(row.and_then(|row| row.seqs.get(index).copied()).unwrap_or(0)))
        }
        _ => Ok(None),
    }
}

/// Stores the positions that a validator reports for one topic. Returns the partitions that advanced.
fn store_ends(
    ctx: &mut BlockContext<'_>,
    author: &Validator,
    reported: &[RunEnd],
) -> Result<Vec<u32>, ViewError> {
    let mut moved = Vec::new();
    let Some(topic) = reported.first().map(|end| end.topic) else { return Ok(moved) };
    let key = keys::runs(author, topic);
    let mut ends = ctx.state.get_or_default::<Runs>(&key)?.ends.into_vec();
    for end in reported {
        let index = ensure_slot(&mut ends, end.partition);
        if let Some(known) = ends.get_mut(index).filter(|known| **known < end.seq.get()) {
            *known = end.seq.get();
            moved.push(end.partition);
        }
    }
    ctx.state.put(key, Runs { ends: by_partition(ends)? })?;
    Ok(moved)
}

/// Logs the inbound records that f+1 validators, and thus one honest validator, found expired. A source gap
/// closes no sequence numbers of any producer.
fn find_gaps(ctx: &mut BlockContext<'_>, topic: u16, name: &str, moved: &[u32]) -> Result<(), ViewError> {
    let set = newest_set(ctx)?;
    for (partition, until) in advance(ctx, &set, topic, moved)? {
        let topic = Text::new(name).ok_or(ViewError::Bound("a topic's name"))?;
        ctx.audit.push(AuditEntry::SourceGap(SourceGap { topic, partition, until: Count::new(until) }));
    }
    Ok(())
}

/// Advances the confirmed cursors once for all reports of this block.
fn confirm_all(ctx: &mut BlockContext<'_>) -> Result<(), ViewError> {
    let moved: Vec<_> = std::mem::take(&mut ctx.reported).into_iter().collect();
    if moved.is_empty() {
        return Ok(());
    }
    let set = newest_set(ctx)?;
    let mut advanced = false;
    for of_topic in moved.chunk_by(|(one, _), (next, _)| one == next) {
        let Some((topic, _)) = of_topic.first() else { continue };
        let partitions: Vec<_> = of_topic.iter().map(|(_, partition)| *partition).collect();
        advanced |= !advance(ctx, &set, *topic, &partitions)?.is_empty();
    }
    let single = keys::single(Space::Publisher);
    if let Some(term) = ctx.state.get::<Publisher>(&single)?.copied().filter(|_| advanced) {
        ctx.state.put(single, Publisher { progressed: 1, stall_ms: ctx.parameters.stall_ms, ..term })?;
    }
    Ok(())
}

/// Advances a topic's cursors to the positions that f+1 validators have reached. Returns the advanced
/// partitions with their new positions.
fn advance(
    ctx: &mut BlockContext<'_>,
    set: &ValidatorSet,
    topic: u16,
    moved: &[u32],
) -> Result<Vec<(u32, u64)>, ViewError> {
    let key = keys::by_topic(Space::Confirmed, topic);
    let mut ends = ctx.state.get_or_default::<Confirmed>(&key)?.ends.into_vec();
    let mut advanced = Vec::new();
    for partition in moved {
        let reached = confirmed_end(ctx, set, topic, *partition)?;
        let index = ensure_slot(&mut ends, *partition);
        if let Some(known) = ends.get_mut(index).filter(|known| known.seq < reached) {
            *known = ConfirmedEnd { seq: reached, since_ms: ctx.now_ms };
            advanced.push((*partition, reached));
        }
    }
    if !advanced.is_empty() {
        ctx.state.put(key, Confirmed { ends: by_partition(ends)? })?;
    }
    Ok(advanced)
}

/// Returns the highest position that f+1 validators, and thus one honest validator, have reached.
fn confirmed_end(
    ctx: &mut BlockContext<'_>,
    set: &ValidatorSet,
    topic: u16,
    partition: u32,
) -> Result<u64, ViewError> {
    let index = usize::try_from(partition).unwrap_or(usize::MAX);
    let mut seen = Vec::with_capacity(set.n());
    for validator in set.iter() {
        let runs = ctx.state.get::<Runs>(&keys::runs(validator, topic))?;
        seen.push(runs.and_then(|runs| runs.ends.get(index).copied()).unwrap_or(0));
    }
    seen.sort_unstable_by(|a, b| b.cmp(a));
    Ok(seen.get(set.f()).copied().unwrap_or(0))
}

/// Extends `list` to cover `partition` and returns the partition's index.
fn ensure_slot<T: Clone + Default>(list: &mut Vec<T>, partition: u32) -> usize {
    let index = usize::try_from(partition).unwrap_or(usize::MAX);
    if index >= list.len() && index < usize::MAX {
        list.resize(index.saturating_add(1), T::default());
    }
    index
}

/// Starts the next term if the current term has expired, a partition has stalled or the epoch has changed.
///
/// An expired term is renewed instead while no record waits. A new term is itself a record, so an idle chain
/// would never come to rest. The renewal also spares the next event a change of publisher.
pub(crate) fn rotate_term(ctx: &mut BlockContext<'_>) -> Result<(), ViewError> {
    if ctx.chain.bus == Bus::None {
        return Ok(());
    }
    let term = ctx.state.get::<Publisher>(&keys::single(Space::Publisher))?.copied();
    let Some(term) = term else { return begin_term(ctx, 1, ctx.parameters.stall_ms) };
    let over = ctx.now_ms >= term.began_ms.saturating_add(ctx.parameters.term_ms);
    let heads = seqs_of(ctx)?;
    let deadline = stall_deadline(ctx, &term, &heads)?;
    let ends = deadline.is_some_and(|at| over || ctx.now_ms >= at);
    if !ends && term.epoch == ctx.epoch {
        if over {
            ctx.state.put(keys::single(Space::Publisher), Publisher { began_ms: ctx.now_ms, ..term })?;
        }
        return Ok(());
    }
    let longer =
        term.stall_ms.saturating_mul(2).min(ctx.parameters.stall_cap_ms.max(ctx.parameters.stall_ms));
    let stall_ms = if term.progressed != 0 { ctx.parameters.stall_ms } else { longer };
    begin_term(ctx, term.term.saturating_add(1), stall_ms)
}

fn begin_term(ctx: &mut BlockContext<'_>, term: u64, stall_ms: u64) -> Result<(), ViewError> {
    let epoch = ctx.epoch;
    let missing = || ViewError::Fault(format!("the state has no validators of epoch {epoch}"));
    let set = set_of(ctx, epoch)?.ok_or_else(missing)?.set;
    let mut eligible = Vec::with_capacity(set.n());
    for (index, validator) in set.iter().enumerate() {
        if !is_quarantined(ctx, validator)? {
            eligible.push(index);
        }
    }
    if eligible.is_empty() {
        eligible = (0..set.n()).collect();
    }
    let count = u64::try_from(eligible.len()).unwrap_or(1);
    let index = term.checked_rem(count).and_then(|at| usize::try_from(at).ok()).unwrap_or(0);
    let holder = eligible.get(index).copied().and_then(ValidatorIndex::new).ok_or_else(missing)?;
    let name = set.get(holder).map_err(|_| missing())?.name.clone();
    let began_ms = ctx.now_ms;
    let row = Publisher { term, epoch, holder, began_ms, stall_ms, progressed: 0 };
    ctx.state.put(keys::single(Space::Publisher), row)?;
    ctx.audit.push(AuditEntry::Term(Term { term: Count::new(term), publisher: name }));
    Ok(())
}

/// Returns the earliest time at which a partition with unconfirmed records exceeds the stall timeout.
fn stall_deadline(
    ctx: &mut BlockContext<'_>,
    term: &Publisher,
    heads: &Seqs,
) -> Result<Option<u64>, ViewError> {
    let mut earliest: Option<u64> = None;
    for (topic, seqs) in heads {
        let ends = ctx.state.get_or_default::<Confirmed>(&keys::by_topic(Space::Confirmed, *topic))?.ends;
        for (index, head) in seqs.iter().enumerate() {
            let end = ends.get(index).copied().unwrap_or_default();
            if *head > end.seq {
                let at = term.began_ms.max(end.since_ms).saturating_add(term.stall_ms);
                earliest = Some(earliest.map_or(at, |known| known.min(at)));
            }
        }
    }
    Ok(earliest)
}

/// Applies this block's reports to the cursors. Starts the stall timer of each partition whose head has just
/// passed its cursor.
pub(crate) fn update_cursors(
    ctx: &mut BlockContext<'_>,
    before: &Seqs,
    after: &Seqs,
) -> Result<(), ViewError> {
    if ctx.chain.bus == Bus::None {
        return Ok(());
    }
    confirm_all(ctx)?;
    for ((topic, old), (_, new)) in before.iter().zip(after) {
        let key = keys::by_topic(Space::Confirmed, *topic);
        let mut ends = ctx.state.get_or_default::<Confirmed>(&key)?.ends.into_vec();
        let mut moved = false;
        for (index, (old, new)) in old.iter().zip(new).enumerate() {
            let index = ensure_slot(&mut ends, u32::try_from(index).unwrap_or(u32::MAX));
            if let Some(end) = ends.get_mut(index).filter(|end| *old <= end.seq && *new > end.seq) {
                end.since_ms = ctx.now_ms;
                moved = true;
            }
        }
        if moved {
            ctx.state.put(key, Confirmed { ends: by_partition(ends)? })?;
        }
    }
    Ok(())
}

/// Returns the time in ms at which the term expires or stalls, or `None` if no record waits.
pub(crate) fn next_due(ctx: &mut BlockContext<'_>, heads: &Seqs) -> Result<Option<u64>, ViewError> {
    if ctx.chain.bus == Bus::None {
        return Ok(None);
    }
    let Some(term) = ctx.state.get::<Publisher>(&keys::single(Space::Publisher))?.copied() else {
        return Ok(None);
    };
    let end = term.began_ms.saturating_add(ctx.parameters.term_ms);
    Ok(stall_deadline(ctx, &term, heads)?.map(|at| at.min(end)))
}

/// Returns the number of unconfirmed records. The backlog is 0 on a chain without a bus.
pub fn backlog(chain: &Chain, view: &dyn View, epoch: cybermesh_proto::Epoch) -> Result<u64, ViewError> {
    let mut waiting = 0_u64;
    if chain.bus == Bus::None {
        return Ok(waiting);
    }
    for (topic, seqs) in to_seqs(&outbound::heads(chain, view, epoch)?) {
        let row = crate::rows::read::<Confirmed>(view, &keys::by_topic(Space::Confirmed, topic))?
            .unwrap_or_default();
        for (index, head) in seqs.iter().enumerate() {
            let end = row.ends.get(index).copied().unwrap_or_default();
            waiting = waiting.saturating_add(head.saturating_sub(end.seq));
        }
    }
    Ok(waiting)
}

/// Reads the heads of all topics as integers.
pub(crate) fn seqs_of(ctx: &mut BlockContext<'_>) -> Result<Seqs, ViewError> {
    Ok(to_seqs(&outbound::buffered_heads(ctx.chain, &mut ctx.state, ctx.epoch)?))
}

/// Converts heads to integers.
pub(crate) fn to_seqs(heads: &OutboxHeads) -> Seqs {
    let to_seqs = |one: &cybermesh_proto::consensus::TopicHeads| {
        (one.topic, one.seqs.iter().map(|seq| seq.get()).collect())
    };
    heads.0.iter().map(to_seqs).collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use cybermesh_fixtures::fake::{AcceptAll, validator};
    use cybermesh_fixtures::scenario::Scenario;
    use cybermesh_proto::Height;
    use cybermesh_proto::keys::Scheme;
    use cybermesh_proto::limits::PARTITIONS_MAX;

    use super::*;
    use crate::genesis::GenesisState;
    use crate::memory::MemoryStore;

    /// No decoded report has such a partition, so the test calls `store_ends` directly.
    #[test]
    fn overfilled_list_is_a_fault_that_rolls_back_only_its_item() {
        let fixture = Scenario::new(Scheme::Hybrid, 4, 0).chain;
        let initial = GenesisState::new(&fixture.genesis).unwrap();
        let mut store = MemoryStore::default();
        store.apply(Height::ZERO, &initial.writes, &initial.tree).unwrap();
        let chain = Chain::new(&fixture.genesis);
        let mut ctx = BlockContext::new(&chain, &AcceptAll, &store, &fixture.header()).unwrap();
        let author = validator("node-1");
        let report = |ctx: &mut BlockContext<'_>, partition| {
            store_ends(ctx, &author, &[RunEnd { topic: 0, partition, seq: Count::new(7) }])
        };

        assert_eq!(report(&mut ctx, PARTITIONS_MAX), Err(ViewError::Bound("a topic's partitions")));
        assert_eq!(ctx.run_atomically(|ctx| report(ctx, 0)), Ok(Some(vec![0])));
        let overfilling = ctx.run_atomically(|ctx| {
            report(ctx, PARTITIONS_MAX - 1)?;
            report(ctx, PARTITIONS_MAX)
        });
        assert_eq!(overfilling, Ok(None));
        assert_eq!(*ctx.state.get_required::<Runs>(&keys::runs(&author, 0)).unwrap().ends, [7]);
    }
}
