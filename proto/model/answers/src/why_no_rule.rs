//! Says what the present policies make of a finding, for a person who expected a block.
//!
//! The chain stores no reason for a rule that it has not made. This module therefore tests the
//! clauses again, on the proven event and the proven policies. If a policy has changed since the
//! event, the answer is about its new revision.

use cybermesh_model::active_policies::{ActivePolicies, Running};
use cybermesh_model::condition::{Facts, Node, trees};
use cybermesh_model::policy::{Action, Clause, Trigger};
use cybermesh_model::rows::{KeyRow, Space, keys};
use cybermesh_model::subject::Subject;
use cybermesh_proto::access::ALL_TENANTS;
use cybermesh_proto::consensus::Decision;
use cybermesh_proto::event_type::{PROPOSAL, is_exempt};
use cybermesh_proto::genesis::Role;
use cybermesh_proto::receipt::TxLeaf;

use crate::policy_text::{duration, print_condition, tree};
use crate::{Error, State, utc_from_ms};

/// A clause that fails more than two of its tests is about other events.
const FAILED_TESTS_MAX: usize = 2;

/// A clause of an enabled policy.
#[derive(Clone, Copy)]
struct Enabled<'a> {
    running: &'a Running,
    clause: &'a Clause,
}

impl Enabled<'_> {
    fn name(self) -> String {
        format!(
            "clause {} of policy {}",
            self.clause.name,
            self.running.policy().id
        )
    }
}

/// The times of a finding, in ms.
#[derive(Clone, Copy)]
struct Times {
    happened_ms: u64,
    decided_ms: u64,
}

impl State<'_> {
    /// Explains why a finding blocks nothing. Returns `None` for any other item, and if the client
    /// may not read the rows.
    pub fn why_no_rule(
        &mut self,
        leaf: &TxLeaf,
        decision: &Decision,
    ) -> Result<Option<String>, Error> {
        let Some(signed) = leaf.item.event() else {
            return Ok(None);
        };
        let event = signed.event();
        let Some(subject) = Subject::parse(&event.entity_kind, &event.entity_value) else {
            return Ok(None);
        };
        let needed = [
            (Space::Keys, ALL_TENANTS),
            (Space::Policies, ALL_TENANTS),
            (Space::Policies, &event.tenant),
        ];
        if is_exempt(&event.r#type)
            || !needed
                .into_iter()
                .all(|(space, scope)| self.may_read(space, scope))
        {
            return Ok(None);
        }

        let outcome = crate::pb::Outcome::new(leaf.outcome.into());
        if !outcome.applied {
            return Ok(Some(format!(
                "the chain has rejected it as {}",
                outcome.code
            )));
        }

        let Some(key) = self.row::<KeyRow>(&keys::by_kid(Space::Keys, &signed.producer()))? else {
            return Ok(None);
        };
        let terms = key
            .terms
            .iter()
            .rfind(|terms| terms.from <= decision.height)
            .or(key.terms.first());
        let Some(terms) = terms else { return Ok(None) };
        if terms.standing_bp == 0 {
            return Ok(Some(format!(
                "the key of {} has no standing, so no clause counts its events",
                key.subject
            )));
        }

        let policies = self.active_policies(&event.tenant)?;
        let facts = Facts::new(
            event,
            Some(&subject),
            key.subject.as_str(),
            &terms.groups,
            terms.standing_bp,
        );
        let decided_ms = decision.time_us.ms();
        let times = Times {
            happened_ms: event.created_at_ms.min(decided_ms),
            decided_ms,
        };
        Ok(Some(explain(
            &policies,
            &subject,
            &facts,
            event.r#type == PROPOSAL,
            times,
            key.role == Role::Host,
        )))
    }
}

fn explain(
    policies: &ActivePolicies,
    subject: &Subject,
    facts: &Facts<'_>,
    is_proposal: bool,
    times: Times,
    is_host: bool,
) -> String {
    let enabled = || {
        policies
            .policies
            .iter()
            .filter(|running| running.is_enabled())
    };
    if policies.protects(subject) {
        return "its subject is protected".into();
    }
    if let Some(running) = enabled().find(|running| running.spares(subject)) {
        return format!(
            "the never_block of policy {} spares its subject",
            running.policy().id
        );
    }

    let mut acting = Vec::new();
    let mut ignoring = None;
    for running in enabled() {
        for clause in &running.policy().clauses {
            // One event cannot explain a clause that reads the score, or that counts the offers of
            // partners.
            let counts_events =
                clause.action.has_trigger() && !clause.reads_score() && !clause.counts_offers();
            if counts_events && (!is_proposal || clause.action == Action::Propose) {
                acting.push(Enabled { running, clause });
            } else if clause.action == Action::Ignore && clause.matches(facts) {
                ignoring.get_or_insert(Enabled { running, clause });
            }
        }
    }

    // The clause that needs the fewest events is the one that the person expected to act.
    let matching = acting.iter().filter(|found| found.clause.matches(facts));
    let triggers = matching.filter_map(|found| Some((*found, found.clause.trigger.as_ref()?)));
    if let Some((found, trigger)) = triggers.min_by_key(|(_, trigger)| trigger.count) {
        return describe_match(found, trigger, times, is_host);
    }

    let start = match ignoring {
        Some(found) => {
            // The policy that ignores an event is the one that is about such events, if it makes
            // rules at all.
            let is_own =
                |other: &Enabled<'_>| other.running.policy().id == found.running.policy().id;
            if acting.iter().any(is_own) {
                acting.retain(is_own);
            }
            format!("{} ignores it", found.name())
        }
        None => "no clause makes a rule for it".into(),
    };
    match nearest_miss(&acting, facts) {
        Some(miss) => format!("{start}; {miss}"),
        None => start,
    }
}

fn describe_match(found: Enabled<'_>, trigger: &Trigger, times: Times, is_host: bool) -> String {
    let name = found.name();
    let ends_ms = times
        .happened_ms
        .saturating_add(trigger.for_ms.first().copied().unwrap_or(0));
    if ends_ms <= times.decided_ms {
        let (ended, arrived) = (utc_from_ms(ends_ms), utc_from_ms(times.decided_ms));
        return format!(
            "{name} matches it, but a block counts from the event's own time: it would have ended at {ended}, before \
             the event arrived at {arrived}"
        );
    }

    match (trigger.count, found.clause.action) {
        (1, Action::Propose) => format!("{name} only proposes a rule for it"),
        (1, _) => {
            format!(
                "{name} matches it, so its rule has ended or waits for approval, or the clause is newer"
            )
        }
        (count, _) => {
            let unit = if trigger.distinct.is_some() {
                "different values"
            } else {
                "such events"
            };
            let place = if is_host {
                ", on one host or with any one host left out"
            } else {
                ""
            };
            format!(
                "{name} counts it, but needs {count} {unit} within {}{place}",
                duration(trigger.within_ms)
            )
        }
    }
}

/// Names the clause that comes closest to matching, and what keeps it from doing so.
fn nearest_miss(acting: &[Enabled<'_>], facts: &Facts<'_>) -> Option<String> {
    if let Some(found) = acting
        .iter()
        .find(|found| found.clause.condition.holds(facts))
        && let Some(require) = &found.clause.require
    {
        return Some(format!(
            "{} spares it, because {}",
            found.name(),
            print_condition(require)
        ));
    }

    let mut misses = Vec::new();
    for found in acting {
        let tests = match trees(&found.clause.condition.0).next() {
            Some((Node::All(_), below)) => trees(below).collect::<Vec<_>>(),
            root => Vec::from_iter(root),
        };
        let failed: Vec<_> = tests
            .iter()
            .filter(|test| !facts.meet(**test))
            .map(|test| tree(*test))
            .collect();
        let passed = tests.len() - failed.len();
        // A clause of one test has nothing else by which it could be near.
        if failed.len() <= FAILED_TESTS_MAX && (passed > failed.len() || failed.len() == 1) {
            misses.push((failed.len(), std::cmp::Reverse(passed), found, failed));
        }
    }

    let (.., found, failed) = misses
        .into_iter()
        .min_by_key(|(failed, passed, ..)| (*failed, *passed))?;
    Some(format!(
        "{} would need {}",
        found.name(),
        failed.join(", and ")
    ))
}
