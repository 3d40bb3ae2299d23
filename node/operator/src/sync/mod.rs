//! Makes the entries of a list equal to a file.
//!
//! A sync keeps no state, so the next one completes an interrupted one. It succeeds only when
//! proven rows show every change, which costs far less than a receipt for each command.

pub mod file;
pub mod plan;

use cybermesh_answers::{Error, State, plural};
use cybermesh_client::check_recent;
use cybermesh_model::rows::{PendingRule, RuleAction, RuleCounts, RuleRow, Space, keys};
use cybermesh_model::subject::Subject;
use cybermesh_proto::message::pb::event::v1::RuleRequest;
use cybermesh_proto::scope::tenant_of;
use cybermesh_proto::{Code, ItemId, Outcome};
use cybermesh_service::{Exit, Failure};

use self::plan::Plan;
use super::{Session, rule_event};

/// A change is sent at most 3 times. The last bundles of an interrupted run can take the numbers of
/// the first round.
const ROUNDS_MAX: usize = 3;

/// The list as it should be.
pub struct Goal {
    /// The wanted subjects.
    pub file: file::ListFile,
    /// The action of all entries.
    pub action: RuleAction,
    /// The request that sets an entry.
    pub request: RuleRequest,
    /// Entries that expire until this time are renewed.
    pub renew_until_ms: u64,
    /// Whether new entries may be wider than /12 (IPv6: /28), or wildcards such as `*.co.uk`.
    pub accepts_wide: bool,
}

/// The difference between a goal and one proven state.
pub struct Comparison {
    /// The commands that are still needed.
    pub plan: Plan,
    /// The subjects of the file that no list may block.
    pub spared: Vec<String>,
    /// The subjects whose change waits for a second operator.
    pub pending: Vec<String>,
    /// The number of new entries that fit after the removals.
    pub room: u64,
}

impl Goal {
    /// Returns whether a rule is an entry of this list.
    fn owns(&self, rule: &RuleRow) -> bool {
        rule.scope.as_str() == self.request.scope
            && rule
                .list
                .as_ref()
                .is_some_and(|list| list.as_str() == self.request.list)
    }

    /// Compares the goal with the chain. The function refuses an old state,
    /// in which a lagging or lying node could show that nothing is to do.
    pub async fn compare_recent(&self, session: &mut Session) -> Result<Comparison, Failure> {
        let (recency, found) = session
            .cluster
            .state(|state| Ok((check_recent(state.decision), self.compare(state)?)))
            .await?;
        recency?;
        Ok(found)
    }

    fn compare(&self, state: &mut State<'_>) -> Result<Comparison, Error> {
        let tenant = tenant_of(&self.request.scope);
        let parameters = state.parameters()?;
        let rules = state.rules(Some(self.request.scope.as_str()), &|rule| self.owns(rule))?;
        let mut pending = Vec::new();
        // Without approvals, a feed's credential needs no right to read pending rules.
        if parameters.approvals > 1 {
            pending = state.rows::<PendingRule>(tenant)?;
            pending.retain(|row| self.owns(&row.rule) && row.expires_ms > state.now_ms);
        }

        let policies = state.active_policies(tenant)?;
        let (spared, wanted): (Vec<&Subject>, Vec<&Subject>) = self
            .file
            .subjects
            .iter()
            .partition(|subject| self.action.blocks() && policies.spares(subject));
        let wanted = wanted
            .into_iter()
            .map(|subject| (self.action, subject.clone()))
            .collect();
        let plan = Plan::new(
            &wanted,
            &rules,
            &pending,
            self.renew_until_ms,
            self.accepts_wide,
        );

        let counts = state
            .row::<RuleCounts>(&keys::subtree(Space::RuleCounts, tenant))?
            .unwrap_or_default();
        let pool = if self.action.blocks() {
            counts.denied
        } else {
            counts.allowed
        };
        let freed = plan
            .remove
            .iter()
            .filter(|(action, _)| *action == self.action)
            .count() as u64;
        Ok(Comparison {
            plan,
            spared: spared
                .iter()
                .map(|subject| subject.value.to_string())
                .collect(),
            pending: pending
                .iter()
                .map(|row| row.rule.subject.value.to_string())
                .collect(),
            room: pool.room_for(
                &self.request.list,
                self.action.blocks(),
                parameters.rules_max,
            ) + freed,
        })
    }

    /// Sends commands until a comparison finds no difference, and returns that comparison.
    pub async fn reach(
        &self,
        session: &mut Session,
        mut found: Comparison,
    ) -> Result<Comparison, Failure> {
        // A request without a lifetime removes its entry.
        let removal = RuleRequest {
            ttl_ms: 0,
            ..self.request.clone()
        };
        let mut sample = None;
        for _ in 0..ROUNDS_MAX {
            if found.plan.commands() == 0 {
                break;
            }

            // The removals are decided first, because they make room.
            let Plan {
                remove, add, renew, ..
            } = found.plan;
            let first_removal = send_entries(session, &remove, &removal).await?;
            let first_setting =
                send_entries(session, &[add, renew].concat(), &self.request).await?;
            sample = first_setting.or(first_removal).or(sample);

            found = self.compare_recent(session).await?;
        }

        if found.plan.commands() == 0 {
            return Ok(found);
        }

        // The last round has sent only changes that had failed before, so any of its outcomes tells
        // why.
        let code = match sample {
            Some(id) => session.outcomes(&[id]).await?[0],
            // `decide_all` returns no id for a bundle that was refused for its used numbers.
            None => Outcome::of(Code::EventSeqUsed),
        };
        let missing = plural(found.plan.commands(), "change");
        let what = format!(
            "list {} lacks {missing}; one ended with {code}",
            self.request.list
        );
        Err(Failure {
            exit: Exit::Error,
            ..Failure::usage(what, code.remedy())
        })
    }
}

/// Sends `request` for each entry, and returns the id of one decided command, if there is any.
async fn send_entries(
    session: &mut Session,
    entries: &[(RuleAction, Subject)],
    request: &RuleRequest,
) -> Result<Option<ItemId>, Failure> {
    let mut events = Vec::new();
    for (action, subject) in entries {
        events.push(rule_event(Some(*action), subject, request)?);
    }
    let decided = session.decide_all(&events).await?;
    Ok(decided.first().copied())
}
