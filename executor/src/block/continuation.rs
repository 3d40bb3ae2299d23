//! Converts the rows of an old chain to the first rows of the chain that continues it. See
//! `docs/spec/state.md`.
//!
//! The new chain begins at height 0, and at the time of its genesis. That time is earlier than the
//! old chain's if the clocks have leapt. Past times are then clamped, and expiries keep their
//! remaining lifetime. The result depends only on the genesis and the snapshot, so all homes
//! compute one root.

use cybermesh_model::rows::{
    AgentClock, AgentRow, Budget, Chunk, Conduct, Due, Key, KeyPart, KeyRow, Meter, Offer,
    PendingRule, Policies, PrincipalRow, Revision, Row, RuleRow, SourceRow, Space, Stream, Terms,
    Usage, decode, keys,
};
use cybermesh_model::score::SubjectRow;
use cybermesh_model::view::{RawRow, Result, ViewError};
use cybermesh_proto::consensus::Decision;
use cybermesh_proto::wire::{Blob, List};
use cybermesh_proto::{Height, TimeUs};

use crate::rules::offer;

const NS_PER_MS: u64 = 1_000_000;

/// The step from the last decision of an old chain to the genesis of the new one.
#[derive(Clone, Copy, Debug)]
pub struct Continuation {
    /// The time of the last decision, in ms.
    old_ms: u64,
    /// The time of the new genesis, in ms.
    new_ms: u64,
}

impl Continuation {
    /// Creates the step to a genesis with the time `begin`.
    #[must_use]
    pub fn new(last: &Decision, begin: TimeUs) -> Self {
        Self {
            old_ms: last.time_us.ms(),
            new_ms: begin.ms(),
        }
    }

    /// Returns by how much the time goes back, in ms.
    const fn set_back_ms(self) -> u64 {
        self.old_ms.saturating_sub(self.new_ms)
    }

    /// Returns the rows that replace one row of the old chain. A row that ends with the old chain
    /// gives none.
    pub fn carry_over(self, (key, value): RawRow) -> Result<Vec<RawRow>> {
        let Some(space) = Space::of(&key) else {
            return Ok(Vec::new());
        };
        let old = OldRow {
            key: &key,
            value: &value,
        };
        let value = match space {
            Space::Due => return self.due(old.decode()?),
            Space::Budgets => return self.budget(old.decode()?, key),
            Space::Offers => return self.offer(old.decode()?, key),

            Space::Keys => old.changed(|row| self.key(row))?,
            Space::KeyParts => KeyPart {
                since: Height::ZERO,
            }
            .to_bytes(),
            Space::Rules => old.changed(|row: &mut RuleRow| {
                row.height = Height::ZERO;
                self.rule(row);
            })?,
            Space::Pending => old.changed(|row| self.pending(row))?,
            Space::Subjects => old.changed(|row| self.subject(row))?,
            Space::Conduct => old.changed(|row: &mut Conduct| {
                row.rules.clamp_to(self.new_ms);
                row.refuted.clamp_to(self.new_ms);
            })?,
            Space::Usage => old.changed(|row: &mut Usage| {
                if let Some(meter) = &mut row.events {
                    self.meter(meter);
                }
                if let Some(meter) = &mut row.bytes {
                    self.meter(meter);
                }
            })?,
            Space::Agents => old.changed(|row: &mut AgentRow| {
                row.last = None;
                row.steps = List::default();
                self.shift(&mut row.enrolled_ms);
            })?,
            Space::Sources => old.changed(|row: &mut SourceRow| {
                self.shift(&mut row.signed_ms);
                self.shift(&mut row.at_ms);
            })?,
            Space::Policies => old.changed(|row: &mut Policies| {
                for revision in &mut row.current {
                    self.shift(&mut revision.at_ms);
                }
            })?,
            Space::Revisions => old.changed(|row: &mut Revision| self.shift(&mut row.at_ms))?,
            Space::Streams => old.changed(|row: &mut Stream| self.shift(&mut row.passed_ms))?,
            Space::Chunks => old.changed(|row: &mut Chunk| self.shift(&mut row.since_ms))?,
            Space::Principals => {
                old.changed(|row: &mut PrincipalRow| self.shift(&mut row.issued_after_ms))?
            }
            Space::AgentClock => old.changed(|row: &mut AgentClock| self.shift(&mut row.set_ms))?,

            // A marker must outlast the commands that it has overtaken, and these keep their signed
            // dates.
            Space::Markers => value,
            // These rows have no height and no block time. The dates of tickets, grants and readers
            // are those that the administrators have signed, by their own clocks.
            Space::Parameters
            | Space::KeyLists
            | Space::Marks
            | Space::Redriven
            | Space::Roles
            | Space::RightsRevision
            | Space::Tenants
            | Space::RuleCounts
            | Space::Secret
            | Space::Scopes
            | Space::Tickets
            | Space::Peers
            | Space::SourceCounts
            | Space::AgentDue
            | Space::Activity
            | Space::Hosts
            | Space::HostRules
            | Space::BlockingHosts
            | Space::Review
            | Space::Readers => value,

            Space::Epochs
            | Space::Administrators
            | Space::Quarantines
            | Space::Offenses
            | Space::Seen
            | Space::Heads
            | Space::Logs
            | Space::Recent
            | Space::Reported => return Ok(Vec::new()),
        };
        Ok(vec![(key, value)])
    }

    /// Moves a time to the new chain. The order of times stays, but past times can become equal.
    fn shift(self, ms: &mut u64) {
        if *ms > self.old_ms {
            // An expiry keeps its remaining lifetime.
            *ms = ms.saturating_sub(self.set_back_ms());
        } else {
            // A past time must not lie in the future of the new chain.
            *ms = self.new_ms.min(*ms);
        }
    }

    /// Converts an entry of the expiry queue. Its time is part of its key, so the key changes too.
    fn due(self, mut due: Due) -> Result<Vec<RawRow>> {
        match Space::of(due.key.as_slice()) {
            // These expiries follow from past times, so `budget` and `offer` compute them again.
            Some(Space::Budgets | Space::Offers) => return Ok(Vec::new()),
            // A marker's row is not shifted, and its entry must agree with it.
            Some(Space::Markers) => {}
            _ => self.shift(&mut due.at_ms),
        }
        Ok(vec![due_row(due.at_ms, due.key.as_slice())?])
    }

    fn budget(self, mut budget: Budget, key: Key) -> Result<Vec<RawRow>> {
        budget.clamp_to(self.new_ms);

        let mut rows = Vec::new();
        if let Some(end_ms) = budget.end_ms() {
            rows.push(due_row(end_ms, &key)?);
        }
        rows.push((key, budget.to_bytes()));
        Ok(rows)
    }

    fn offer(self, mut offer: Offer, key: Key) -> Result<Vec<RawRow>> {
        self.rule(&mut offer.rule);
        let due = due_row(offer.rule.made_ms.saturating_add(offer::LIFETIME_MS), &key)?;
        Ok(vec![due, (key, offer.to_bytes())])
    }

    /// An ended key stays ended, and a replaced key keeps the rest of its overlap.
    fn key(self, row: &mut KeyRow) {
        // The heights of the old chain mean nothing in the new one, so only the newest terms stay.
        let newest_terms = row.terms.last().map(|terms| Terms {
            from: Height::ZERO,
            ..terms.clone()
        });
        row.terms = List::truncated(newest_terms);

        if row.end.is_some() {
            row.end = Some(Height::ZERO);
        }
        if let Some(ends_ms) = &mut row.overlap_ends_ms {
            self.shift(ends_ms);
        }
    }

    fn rule(self, rule: &mut RuleRow) {
        self.shift(&mut rule.made_ms);
        self.shift(&mut rule.expires_ms);
    }

    /// An approval gives a rule the length that was proposed, so that length stays.
    fn pending(
        self,
        PendingRule {
            rule, expires_ms, ..
        }: &mut PendingRule,
    ) {
        let length_ms = rule.expires_ms.saturating_sub(rule.made_ms);
        self.shift(&mut rule.made_ms);
        rule.expires_ms = rule.made_ms.saturating_add(length_ms);
        self.shift(expires_ms);
    }

    fn subject(self, row: &mut SubjectRow) {
        self.shift(&mut row.ages_from_ms);
        self.shift(&mut row.counts_from_ms);
        self.shift(&mut row.published.at_ms);
        for entry in &mut row.entries {
            self.shift(&mut entry.at_ms);
        }
        for counter in &mut row.counters {
            self.shift(&mut counter.until_ms);
            // Later counts are dropped. If they were clamped, counts that were days apart would
            // share one time, and fire the counter.
            counter.counts.retain(|count| count.at_ms <= self.new_ms);
        }
    }

    fn meter(self, meter: &mut Meter) {
        // A meter keeps its time in ns, so it takes the same step in that unit.
        let in_ns = Self {
            old_ms: self.old_ms.saturating_mul(NS_PER_MS),
            new_ms: self.new_ms.saturating_mul(NS_PER_MS),
        };
        in_ns.shift(&mut meter.free_at_ns);

        let period_of_genesis = self.new_ms.checked_div(meter.rate.period_ms).unwrap_or(0);
        meter.period = meter.period.min(period_of_genesis);
    }
}

/// A row of the old chain.
#[derive(Clone, Copy)]
struct OldRow<'a> {
    key: &'a [u8],
    value: &'a [u8],
}

impl OldRow<'_> {
    fn decode<R: Row>(self) -> Result<R> {
        decode(self.key, self.value)
    }

    /// Returns the encoded value after a change.
    fn changed<R: Row>(self, change: impl FnOnce(&mut R)) -> Result<Vec<u8>> {
        let mut row = self.decode::<R>()?;
        change(&mut row);
        Ok(row.to_bytes())
    }
}

fn due_row(at_ms: u64, key: &[u8]) -> Result<RawRow> {
    let due = Due {
        at_ms,
        key: Blob::new(key.to_vec()).ok_or(ViewError::Bound("an expiring key"))?,
    };
    Ok((keys::due(at_ms, key), due.to_bytes()))
}
