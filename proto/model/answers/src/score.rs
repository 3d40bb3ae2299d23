//! The score of a subject, with its findings, its counts and its course over time.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::fmt;

use cybermesh_model::parameters::Parameters;
use cybermesh_model::rows::{Space, keys};
use cybermesh_model::score::{ScoreRow, decayed};
use cybermesh_model::subject::Subject;
use cybermesh_proto::access::ALL_TENANTS;

use crate::{Error, State, at, pb, plural};

/// An answer has at most 100 scores, which take about 2 MiB at worst.
const SCORES_MAX: usize = 100;
/// The curve covers 12 h on each side of the block's time.
const SPAN_MS: u64 = 12 * 3_600_000;
/// The curve has a point every 5 minutes.
const STEP_MS: usize = 300_000;
/// Every score is 0 after 14 half-lives.
const HALF_LIVES_MAX: u64 = 14;

/// The row of a subject in a tenant, or in `*` for the joint score.
pub(crate) struct Scored {
    pub(crate) tenant: String,
    pub(crate) row: ScoreRow,
}

impl State<'_> {
    /// Returns the rows of a subject. The scores that get new findings come first, and among them the highest.
    pub(crate) fn scores(&mut self, tenants: &[String], subject: &Subject) -> Result<Vec<Scored>, Error> {
        let Parameters { shared_findings, half_life_ms, .. } = self.parameters()?;
        let mut scopes = tenants.to_vec();
        if (shared_findings != 0 || tenants.is_empty()) && self.may_read(Space::Subjects, ALL_TENANTS) {
            scopes.push(ALL_TENANTS.into());
        }

        let mut scores = Vec::new();
        for tenant in scopes {
            scores.extend(self.row(&keys::score(&tenant, subject))?.map(|row| Scored { tenant, row }));
        }
        scores.sort_by_key(|scored| {
            (scored.tenant != ALL_TENANTS, Reverse(scored.row.score(self.now_ms, half_life_ms)))
        });
        scores.truncate(SCORES_MAX);
        Ok(scores)
    }
}

impl Scored {
    pub(crate) fn describe(&self, state: &mut State<'_>, with_curve: bool) -> Result<pb::Score, Error> {
        let Self { tenant, row } = self;
        let now_ms = state.now_ms;
        let Parameters { half_life_ms, deny_score, lift_score, corroboration, corroboration_floor, .. } =
            state.parameters()?;
        let agreed = row.corroboration(now_ms, half_life_ms, corroboration_floor);
        let curve = if with_curve { curve(row, now_ms, half_life_ms) } else { Vec::new() };

        Ok(pb::Score {
            tenant: tenant.clone(),
            score_bp: row.score(now_ms, half_life_ms).into(),
            deny_bp: deny_score,
            lift_bp: lift_score,
            half_life_ms,
            below_deny_at: falls_below(row, deny_score, now_ms, half_life_ms).and_then(at),
            below_lift_at: falls_below(row, lift_score, now_ms, half_life_ms).and_then(at),
            corroboration: Some(pb::Corroboration {
                points: agreed.points,
                needed: corroboration,
                producers: agreed.counting.len() as u32,
                tenants: agreed.tenants.len() as u32,
                alone: agreed.alone,
            }),
            findings: findings(row, now_ms, half_life_ms, |kid| state.owner(kid))?,
            folded: row.folded,
            counts_from: at(row.counts_from_ms),
            counts: self.counts(state)?,
            curve: curve
                .into_iter()
                .map(|(ms, score)| pb::ScorePoint { time: at(ms), score_bp: score.into() })
                .collect(),
        })
    }

    /// Lists how close the subject is to each clause that has counted it.
    fn counts(&self, state: &mut State<'_>) -> Result<Vec<pb::ClauseCount>, Error> {
        let mut counts = Vec::new();
        for running in state.in_force(&self.tenant)?.policies {
            for counter in
                self.row.counters.iter().filter(|counter| counter.id == running.counter_id(counter.id.rule))
            {
                let Some(clause) = running.policy().rules.get(usize::from(counter.id.rule)) else { continue };
                let Some(trigger) = &clause.trigger else { continue };
                let since_ms = state.now_ms.saturating_sub(trigger.within_ms);
                counts.push(pb::ClauseCount {
                    policy: running.policy().id.to_string(),
                    clause: clause.name.to_string(),
                    counted: counter.events.iter().filter(|(at_ms, _)| *at_ms >= since_ms).count() as u32,
                    needed: trigger.count.into(),
                    within_ms: trigger.within_ms,
                    last_rule_ended_at: if counter.until_ms <= state.now_ms {
                        at(counter.until_ms)
                    } else {
                        None
                    },
                });
            }
        }
        Ok(counts)
    }
}

fn findings(
    row: &ScoreRow,
    now_ms: u64,
    half_life_ms: u64,
    mut owner: impl FnMut(cybermesh_proto::Kid) -> Result<Option<String>, Error>,
) -> Result<Vec<pb::Finding>, Error> {
    // With a floor of 0, the list has the finding that counts for each producer.
    let counting = row.corroboration(now_ms, half_life_ms, 0).counting;
    let mut findings = Vec::new();
    for (position, finding) in row.contributions.iter().enumerate().rev() {
        let Some(producer) = row.contributor_of(position) else { continue };
        let weight = if finding.verdict.refutes() { 0 } else { finding.weight };
        findings.push(pb::Finding {
            event: finding.event.to_string(),
            at: at(finding.at_ms),
            producer: producer.kid.to_string(),
            producer_name: owner(producer.kid)?,
            tenant: producer.tenant.to_string(),
            weight_bp: finding.weight.into(),
            current_bp: decayed(weight, now_ms.saturating_sub(finding.at_ms), half_life_ms).into(),
            verdict: finding.verdict as i32,
            counted: counting.iter().any(|(_, event, _)| *event == finding.event),
        });
    }
    Ok(findings)
}

impl fmt::Display for pb::Corroboration {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&plural(self.producers, "producer"))?;
        if self.alone {
            out.write_str("; at least one needs no corroboration")?;
        } else if u64::from(self.points) < self.needed {
            write!(out, ", {} of {} points of corroboration", self.points, self.needed)?;
        }
        Ok(())
    }
}

/// Formats basis points as the console does: `96.3 %`, `45 %`. The function rounds down, so that a score below a
/// threshold never looks equal to it.
pub fn format_bp(basis_points: impl Into<u64>) -> String {
    let permille = basis_points.into() / 10;
    match permille % 10 {
        0 => format!("{} %", permille / 10),
        tenths => format!("{}.{tenths} %", permille / 10),
    }
}

/// Returns times and scores, with a point just before and at each finding. The past part uses the findings
/// that the row still has, with their present verdicts.
fn curve(row: &ScoreRow, now_ms: u64, half_life_ms: u64) -> Vec<(u64, u16)> {
    let span = now_ms.saturating_sub(SPAN_MS)..=now_ms.saturating_add(SPAN_MS);
    let jumps = row.contributions.iter().flat_map(|finding| [finding.at_ms.saturating_sub(1), finding.at_ms]);
    let times = span.clone().step_by(STEP_MS).chain(jumps).filter(|time_ms| span.contains(time_ms));
    let point = |time_ms: u64| {
        // `ScoreRow::score` gives a later finding its full weight.
        let mut past = row.clone();
        past.contributions.retain(|finding| finding.at_ms <= time_ms);
        if past.residue_at_ms > time_ms {
            past.residue = 0;
        }
        (time_ms, past.score(time_ms, half_life_ms))
    };
    BTreeSet::from_iter(times).into_iter().map(point).collect()
}

/// Returns the first time at which the score is below `threshold`, or `None` if it is below now or never.
fn falls_below(row: &ScoreRow, threshold: u64, now_ms: u64, half_life_ms: u64) -> Option<u64> {
    let is_below = |time_ms| u64::from(row.score(time_ms, half_life_ms)) < threshold;
    let mut above = now_ms;
    let mut below = now_ms.saturating_add(half_life_ms.saturating_mul(HALF_LIVES_MAX));
    if is_below(above) || !is_below(below) {
        return None;
    }
    while below - above > 1 {
        let middle = above.midpoint(below);
        if is_below(middle) {
            below = middle;
        } else {
            above = middle;
        }
    }
    Some(below)
}

#[cfg(test)]
mod tests {
    use cybermesh_model::score::Contributor;
    use cybermesh_proto::wire::Text;
    use cybermesh_proto::{Digest, ItemId, Kid};

    use super::*;

    const DAY_MS: u64 = 86_400_000;
    const NOW_MS: u64 = 100 * DAY_MS;

    /// One producer reports 8,000 an hour ago, and 2,000 now.
    fn row() -> ScoreRow {
        let producer =
            Contributor { kid: Kid(Digest::ZERO), tenant: Text::new("acme").unwrap(), denies_alone: false };
        let mut row = ScoreRow::default();
        for (id, weight, at_ms) in [(1, 8000, NOW_MS - 3_600_000), (2, 2000, NOW_MS)] {
            row.add(producer.clone(), ItemId(Digest::new([id; 32])), weight, at_ms, at_ms, DAY_MS);
        }
        row
    }

    #[test]
    fn curve_is_zero_before_the_first_finding_and_then_decays() {
        let curve = curve(&row(), NOW_MS, DAY_MS);
        let jump = curve.iter().position(|(_, score)| *score > 0).unwrap();
        assert_eq!(curve[jump - 1..=jump], [(NOW_MS - 3_600_001, 0), (NOW_MS - 3_600_000, 8000)]);
        assert!(curve.contains(&(NOW_MS, row().score(NOW_MS, DAY_MS))));
        assert_eq!(curve.last(), Some(&(NOW_MS + SPAN_MS, 5834)));
    }

    #[test]
    fn score_falls_below_half_its_weight_just_after_one_half_life() {
        assert_eq!(falls_below(&row(), 4001, NOW_MS, DAY_MS), Some(NOW_MS - 3_600_000 + DAY_MS));
        assert_eq!(falls_below(&row(), 8000, NOW_MS, DAY_MS), None);
        assert_eq!(falls_below(&row(), 0, NOW_MS, DAY_MS), None);
    }

    #[test]
    fn only_the_strongest_finding_of_a_producer_counts() {
        let findings = findings(&row(), NOW_MS, DAY_MS, |_| Ok(None)).unwrap();
        assert_eq!([findings[0].counted, findings[1].counted], [false, true]);
    }

    #[test]
    fn scores_round_down_to_one_decimal() {
        assert_eq!(
            [0_u16, 4500, 7999, 9639, 10_000].map(format_bp),
            ["0 %", "45 %", "79.9 %", "96.3 %", "100 %"]
        );
    }
}
