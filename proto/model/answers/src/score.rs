//! The score of a subject, with its findings, its counts and its course over time.

use std::collections::BTreeSet;

use cybermesh_model::active_policies::ActivePolicies;
use cybermesh_model::condition::NumberField;
use cybermesh_model::parameters::Parameters;
use cybermesh_model::policy::{Clause, Policy};
use cybermesh_model::rows::{KeyRow, Space, keys};
use cybermesh_model::score::SubjectRow;
use cybermesh_model::subject::Subject;
use cybermesh_proto::access::ALL_TENANTS;

use crate::page::sort_descending;
use crate::{Error, State, at, pb};

/// An answer has at most 100 scores.
const SCORES_MAX: usize = 100;
/// The curve covers 12 h on each side of the block's time.
const SPAN_MS: u64 = 12 * 3_600_000;
/// The curve has a point every 5 minutes.
const STEP_MS: usize = 300_000;

/// The row of a subject in a tenant.
pub(crate) struct Scored {
    pub(crate) tenant: String,
    pub(crate) row: SubjectRow,
}

impl State<'_> {
    /// Returns the subject whose row has the score of `subject`: the /64, if only that has a row in
    /// this tenant.
    pub(crate) fn scored_as(&mut self, tenant: &str, subject: &Subject) -> Result<Subject, Error> {
        let attacker = subject.of_attacker();
        let is_wider = attacker != *subject
            && self.value(&keys::score(tenant, subject))?.is_none()
            && self.value(&keys::score(tenant, &attacker))?.is_some();
        Ok(if is_wider { attacker } else { subject.clone() })
    }

    /// Returns the rows of a subject. The highest score comes first.
    pub(crate) fn scores(
        &mut self,
        tenants: &[String],
        subject: &Subject,
    ) -> Result<Vec<Scored>, Error> {
        let parameters = self.parameters()?;
        let mut scores = Vec::new();
        for tenant in tenants.iter().cloned() {
            let key = keys::score(&tenant, &self.scored_as(&tenant, subject)?);
            scores.extend(self.row(&key)?.map(|row| Scored { tenant, row }));
        }
        sort_descending(&mut scores, |scored| {
            scored.row.score(self.now_ms, &parameters).bp.into()
        });
        scores.truncate(SCORES_MAX);
        Ok(scores)
    }
}

impl Scored {
    pub(crate) fn describe(
        &self,
        state: &mut State<'_>,
        with_curve: bool,
    ) -> Result<pb::Score, Error> {
        let row = self.without_stolen_keys(state)?;
        let now_ms = state.now_ms;
        let parameters = state.parameters()?;

        let mut findings = Vec::new();
        for entry in &row.entries {
            findings.push(pb::Finding {
                event: entry.event.to_string(),
                at: at(entry.at_ms),
                producer: entry.kid.to_string(),
                producer_name: state.owner(entry.kid)?,
                weight_bp: entry.weight.into(),
                current_bp: entry.weight_at(now_ms, &parameters).into(),
                counted: entry.counts(now_ms, &parameters),
            });
        }
        sort_descending(&mut findings, |finding| finding.current_bp.into());

        let active = state.active_policies(&self.tenant)?;
        let score = row.score(now_ms, &parameters);
        let curve = if with_curve {
            curve(&row, now_ms, &parameters)
        } else {
            Vec::new()
        };
        Ok(pb::Score {
            tenant: self.tenant.clone(),
            score_bp: score.bp.into(),
            producers: score.producers.into(),
            half_life_ms: parameters.half_life_ms,
            findings,
            counts_from: at(row.counts_from_ms),
            counts: counts(&row, &active, now_ms),
            is_read: active
                .policies
                .iter()
                .any(|running| reads_score(running.policy())),
            curve: curve
                .into_iter()
                .map(|(ms, score)| pb::ScorePoint {
                    time: at(ms),
                    score_bp: score.into(),
                })
                .collect(),
        })
    }

    /// Returns the row as the next event will see it.
    fn without_stolen_keys(&self, state: &mut State<'_>) -> Result<SubjectRow, Error> {
        let mut row = self.row.clone();
        if !state.may_read(Space::Keys, ALL_TENANTS) {
            return Ok(row);
        }
        let counted = row
            .counters
            .iter()
            .flat_map(|counter| &counter.counts)
            .map(|count| count.kid);
        for kid in row
            .entries
            .iter()
            .map(|entry| entry.kid)
            .chain(counted)
            .collect::<BTreeSet<_>>()
        {
            if state
                .row::<KeyRow>(&keys::by_kid(Space::Keys, &kid))?
                .is_some_and(|key| key.stolen)
            {
                row.entries.retain(|entry| entry.kid != kid);
                for counter in &mut row.counters {
                    counter.counts.retain(|count| count.kid != kid);
                }
            }
        }
        Ok(row)
    }
}

fn reads_score(policy: &Policy) -> bool {
    policy.clauses.iter().any(Clause::reads_score)
        || policy
            .propose_if
            .iter()
            .any(|doubt| doubt.reads(&[NumberField::Score, NumberField::Producers]))
}

/// Lists how close the subject is to each clause that has counted it.
fn counts(row: &SubjectRow, active: &ActivePolicies, now_ms: u64) -> Vec<pb::ClauseCount> {
    let mut counts = Vec::new();
    for counter in &row.counters {
        let Some((
            policy,
            Clause {
                name,
                trigger: Some(trigger),
                ..
            },
        )) = active.counted_by(counter.id)
        else {
            continue;
        };
        let since_ms = now_ms.saturating_sub(trigger.within_ms);
        counts.push(pb::ClauseCount {
            policy: policy.to_string(),
            clause: name.to_string(),
            counted: counter
                .counts
                .iter()
                .filter(|count| count.at_ms >= since_ms)
                .count() as u32,
            needed: trigger.count.into(),
            within_ms: trigger.within_ms,
            last_rule_ended_at: if counter.until_ms <= now_ms {
                at(counter.until_ms)
            } else {
                None
            },
        });
    }
    counts
}

/// Formats basis points as the console does: `96.3 %`, `45 %`. The function rounds down, so that a
/// score below a threshold never looks equal to it.
pub fn format_bp(basis_points: impl Into<u64>) -> String {
    let permille = basis_points.into() / 10;
    match permille % 10 {
        0 => format!("{} %", permille / 10),
        tenths => format!("{}.{tenths} %", permille / 10),
    }
}

/// Returns times and scores, with a point just before and at each finding. The past part uses the
/// findings that the row still has.
fn curve(row: &SubjectRow, now_ms: u64, parameters: &Parameters) -> Vec<(u64, u16)> {
    let span = now_ms.saturating_sub(SPAN_MS)..=now_ms.saturating_add(SPAN_MS);
    let jumps = row
        .entries
        .iter()
        .flat_map(|finding| [finding.at_ms.saturating_sub(1), finding.at_ms]);
    let times = span
        .clone()
        .step_by(STEP_MS)
        .chain(jumps)
        .filter(|time_ms| span.contains(time_ms));
    let point = |time_ms: u64| {
        // `SubjectRow::score` gives a later finding its full weight.
        let mut past = SubjectRow {
            entries: row.entries.clone(),
            ..SubjectRow::default()
        };
        past.entries.retain(|finding| finding.at_ms <= time_ms);

        (time_ms, past.score(time_ms, parameters).bp)
    };
    times
        .collect::<BTreeSet<_>>()
        .into_iter()
        .map(point)
        .collect()
}

#[cfg(test)]
mod tests {
    use cybermesh_model::score::Entry;
    use cybermesh_proto::{Digest, ItemId, Kid};

    use super::*;

    const DAY_MS: u64 = 86_400_000;
    const NOW_MS: u64 = 100 * DAY_MS;

    /// One producer reports 8,000 an hour ago.
    fn row() -> SubjectRow {
        let entry = Entry {
            kid: Kid(Digest::ZERO),
            event: ItemId(Digest::ZERO),
            weight: 8000,
            at_ms: NOW_MS - 3_600_000,
        };
        SubjectRow {
            entries: vec![entry],
            ..SubjectRow::default()
        }
    }

    #[test]
    fn curve_is_zero_before_the_first_finding_and_then_decays() {
        let curve = curve(&row(), NOW_MS, &Parameters::default());
        let jump = curve.iter().position(|(_, score)| *score > 0).unwrap();
        assert_eq!(
            curve[jump - 1..=jump],
            [(NOW_MS - 3_600_001, 0), (NOW_MS - 3_600_000, 8000)]
        );
        assert!(curve.contains(&(NOW_MS, row().score(NOW_MS, &Parameters::default()).bp)));
        assert_eq!(curve.last(), Some(&(NOW_MS + SPAN_MS, 5834)));
    }

    #[test]
    fn scores_round_down_to_one_decimal() {
        assert_eq!(
            [0_u16, 4500, 7999, 9639, 10_000].map(format_bp),
            ["0 %", "45 %", "79.9 %", "96.3 %", "100 %"]
        );
    }
}
