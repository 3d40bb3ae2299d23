//! Verifies the score row, the parameters and the rules of a subject at one height, and draws the score.

use std::collections::BinaryHeap;

use cybermesh_executor::parameters::Parameters;
use cybermesh_executor::rows::{RuleAction, Space, keys};
use cybermesh_executor::score::{ReviewStatus, ScoreRow, decayed};
use cybermesh_proto::Refusal;
use cybermesh_proto::state_proof::{StateProof, scope_of};
use cybermesh_proto::wire::decode_canonical;
use serde_json::Value;

use crate::follower::Follower;
use crate::object::object;
use crate::request::Fields;
use crate::{rules, views};

/// The curve covers 12 h on each side of the block's time.
const SPAN_MS: u64 = 12 * 3_600_000;
/// The curve has a point every 5 minutes.
const STEP_MS: usize = 300_000;
/// Every score is 0 after 14 half-lives.
const HALF_LIVES_MAX: u64 = 14;

/// `scope` in the request names the score that was requested. Without it, the node chooses the tenant.
pub(crate) fn subject(follower: &mut Follower, request: Fields<'_>) -> Result<Value, Refusal> {
    let subject = request.subject()?;
    let claimed: StateProof = decode_canonical(&request.get("score").get("proof").bytes("row")?)?;
    let scope = request.optional_text("scope").or(scope_of(claimed.key.as_slice())).unwrap_or_default();
    let (decision, row) = follower.row::<ScoreRow>(request.get("score"), &keys::score(scope, &subject), 0)?;
    let row = row.unwrap_or_default();
    let height = decision.height.get();
    let (_, parameters) =
        follower.row(request.get("parameters"), &keys::single(Space::Parameters), height)?;
    let parameters: Parameters = parameters.unwrap_or_default();
    let tenant = request.optional_text("tenant");
    let complete = rules::CompleteRules::verify(follower, request.get("lists"), tenant, height)?;
    let rules = complete.matching(&subject);

    let now_ms = views::time_ms(&decision);
    let half_life_ms = parameters.half_life_ms;
    let winners = rules::winners(&rules, tenant, now_ms);
    let corroboration = row.corroboration(now_ms, half_life_ms, parameters.corroboration_floor);
    let point = |(time_ms, score_bp)| object!({ "time_ms": time_ms, "score_bp": score_bp });
    let exception = |(scope, action): (&str, Option<RuleAction>)| object!({ "scope": scope, "action": action.map(RuleAction::name) });
    let value = object!({
        "kind": subject.kind.as_str(),
        "value": subject.value.as_str(),
        "tenant": scope,
        "tenants": Value::Array(Vec::new()),
        "shared": parameters.shared_findings != 0,
        "now_ms": now_ms,
        "score_bp": row.score(now_ms, half_life_ms),
        "deny_bp": parameters.deny_score,
        "lift_bp": parameters.lift_score,
        "half_life_ms": half_life_ms,
        "curve": curve(&row, now_ms, half_life_ms).into_iter().map(point).collect::<Value>(),
        "below_deny_ms": falls_below(&row, parameters.deny_score, now_ms, half_life_ms),
        "below_lift_ms": falls_below(&row, parameters.lift_score, now_ms, half_life_ms),
        "corroboration": object!({
            "points": corroboration.points,
            "needed": parameters.corroboration,
            "producers": corroboration.counting.len(),
            "tenants": corroboration.tenants.len(),
            "alone": corroboration.alone,
        }),
        "findings": findings(&row, now_ms, half_life_ms),
        "folded": row.folded,
        "rules": rules::most_specific_first(&rules, &subject, now_ms),
        "switches": rules::switches(&rules, now_ms),
        "extent": complete.extent.view(),
        "effective": winners.effective.map(rules::view),
        "exceptions": winners.exceptions.into_iter().map(exception).collect::<Value>(),
        "agreeing": winners.agreeing,
    });
    Ok(views::proven(&decision, value))
}

/// Renders the findings, the most recently applied first.
fn findings(row: &ScoreRow, now_ms: u64, half_life_ms: u64) -> Value {
    // With a floor of 0, the list has the finding that counts for each producer.
    let counting = row.corroboration(now_ms, half_life_ms, 0).counting;
    let views = row.contributions.iter().enumerate().rev().map(|(position, finding)| {
        let producer = row.contributor_of(position);
        let verdict = match finding.verdict {
            ReviewStatus::None => "none",
            ReviewStatus::Confirmed => "confirmed",
            ReviewStatus::Refuted => "refuted",
            ReviewStatus::FalsePositive => "false_positive",
        };
        let weight = if finding.verdict.refutes() { 0 } else { finding.weight };
        object!({
            "event": finding.event.to_string(),
            "at_ms": finding.at_ms,
            "producer": producer.map(|producer| producer.kid.to_string()),
            "producer_name": Value::Null,
            "tenant": producer.map(|producer| producer.tenant.as_str()),
            "type": Value::Null,
            "severity_id": Value::Null,
            "current_bp": decayed(weight, now_ms.saturating_sub(finding.at_ms), half_life_ms),
            "verdict": verdict,
            "counted": counting.iter().any(|(_, event, _)| *event == finding.event),
        })
    });
    views.collect()
}

/// Returns times and scores, with a point just before and at each finding. The past part uses the findings
/// that the row still has, with their present verdicts.
fn curve(row: &ScoreRow, now_ms: u64, half_life_ms: u64) -> Vec<(u64, u16)> {
    let span = now_ms.saturating_sub(SPAN_MS)..=now_ms.saturating_add(SPAN_MS);
    let jumps = row.contributions.iter().flat_map(|finding| [finding.at_ms.saturating_sub(1), finding.at_ms]);
    let times = span.clone().step_by(STEP_MS).chain(jumps).filter(|time_ms| span.contains(time_ms));
    // A heap needs much less code than a sort or a set.
    let mut times = BinaryHeap::from_iter(times).into_sorted_vec();
    times.dedup();
    let point = |time_ms: u64| {
        // `ScoreRow::score` gives a later finding its full weight.
        let mut past = row.clone();
        past.contributions.retain(|finding| finding.at_ms <= time_ms);
        if past.residue_at_ms > time_ms {
            past.residue = 0;
        }
        (time_ms, past.score(time_ms, half_life_ms))
    };
    times.into_iter().map(point).collect()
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
    use cybermesh_executor::score::Contributor;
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
        let findings = findings(&row(), NOW_MS, DAY_MS);
        assert_eq!([&findings[0]["counted"], &findings[1]["counted"]], [false, true]);
    }
}
