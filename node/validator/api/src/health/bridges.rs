//! Decides from the bridges' own reports whether any of them reaches Kafka. The module is pure, and
//! all times are in ms since the node's start.
//!
//! The chain has bridges if a principal has the role `bridge`. Nothing here is chain state, so a
//! restarted node begins without evidence.

use std::collections::{BTreeMap, BTreeSet};

use super::checks::{Check, Concern, Severity, first_names};

/// A bridge has to reach Kafka once a minute, which outlasts a restart of it or of a broker.
const SILENCE_MS_MAX: u64 = 60_000;
/// A bridge that hasn't reported for 15 s no longer runs, whatever its last problem was.
const RUNNING_MS: u64 = 15_000;
/// The node keeps 200 characters of a bridge's problem.
const PROBLEM_CHARS_MAX: usize = 200;
const CHECK: &str = "bridges";
const REMEDY: &str = "start Kafka and the bridges, or revoke the role bridge of one that is gone for good; \
                      see docs/operating/runbooks.md#bridgedown";

struct Bridge {
    /// The time at which the bridge last reached Kafka, or else at which the node first expected it.
    worked_ms: u64,
    /// The time and the text of its last problem.
    problem: Option<(u64, String)>,
}

/// The bridges, by principal. Several processes may share one.
#[derive(Default)]
pub(crate) struct Bridges(BTreeMap<String, Bridge>);

impl Bridges {
    /// Takes the principals that have the role.
    pub(crate) fn expect(&mut self, names: &BTreeSet<String>, now_ms: u64) {
        self.0.retain(|name, _| names.contains(name));
        for name in names {
            self.0.entry(name.clone()).or_insert(Bridge {
                worked_ms: now_ms,
                problem: None,
            });
        }
    }

    /// Takes a report, whose problem is empty while the bridge reaches Kafka.
    pub(crate) fn on_report(&mut self, name: &str, problem: &str, now_ms: u64) {
        let Some(bridge) = self.0.get_mut(name) else {
            return;
        };
        if problem.is_empty() {
            bridge.worked_ms = now_ms;
        } else {
            let shown = problem.chars().filter(|next| matches!(next, ' '..='~'));
            bridge.problem = Some((now_ms, shown.take(PROBLEM_CHARS_MAX).collect()));
        }
    }

    /// Returns the check, unless the chain has no bridge.
    pub(crate) fn check(&self, now_ms: u64) -> Option<Check> {
        let age_ms = |time_ms| now_ms.saturating_sub(time_ms);
        let mut lost = Vec::new();
        let mut problem = None;
        for (name, bridge) in &self.0 {
            if age_ms(bridge.worked_ms) > SILENCE_MS_MAX {
                lost.push(name.as_str());
                let recent = bridge.problem.as_ref();
                problem = problem.or(recent.filter(|(at_ms, _)| age_ms(*at_ms) <= RUNNING_MS));
            }
        }
        if lost.is_empty() {
            let seen = "no bridge has been without Kafka for a minute";
            return (!self.0.is_empty()).then(|| Check::passed(CHECK, seen));
        }

        let cause = match problem {
            Some((_, text)) => format!("one says \"{text}\""),
            None => "none of them runs, or reaches this node".to_owned(),
        };
        let names = first_names(&lost);
        let warning = |seen| Check::warning(CHECK, seen, REMEDY, "cybermesh auth list");
        Some(if lost.len() < self.0.len() {
            warning(format!(
                "some bridges haven't reached Kafka for a minute ({names}); {cause}"
            ))
        } else {
            let seen = format!(
                "no bridge has reached Kafka for a minute, so the events in ai.* wait ({names}); {cause}"
            );
            Check {
                state: Severity::Failed,
                ..warning(seen).concerning(Concern::Protection)
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn two_bridges() -> Bridges {
        let mut bridges = Bridges::default();
        bridges.expect(&["a", "b"].map(String::from).into(), 0);
        bridges
    }

    #[test]
    fn one_lost_bridge_warns_and_the_last_one_fails() {
        assert_eq!(Bridges::default().check(600_000), None);

        let mut bridges = two_bridges();
        bridges.on_report("a", "", 30_000);
        let states = [60_000, 60_001, 90_001].map(|ms| bridges.check(ms).unwrap().state);
        assert_eq!(states, [Severity::Ok, Severity::Warning, Severity::Failed]);

        bridges.expect(&BTreeSet::new(), 90_001);
        assert_eq!(bridges.check(90_001), None);
    }

    #[test]
    fn bridge_that_runs_without_kafka_is_quoted_and_a_stranger_is_ignored() {
        let mut bridges = two_bridges();
        bridges.on_report("a", "no\nbroker", 70_000);
        bridges.on_report("stranger", "", 70_000);
        assert_eq!(
            bridges.check(70_000).unwrap().seen,
            "no bridge has reached Kafka for a minute, so the events in ai.* wait (a, b); one says \"nobroker\""
        );
        assert!(
            bridges
                .check(90_000)
                .unwrap()
                .seen
                .ends_with("none of them runs, or reaches this node")
        );
    }
}
