//! Turns a typed request into the events that carry it out, and describes them from proven rows.
//!
//! A plan needs only the rows of its subject, the policies and the pending rules. Facts that need
//! all rules or all agents are hints: they have a time limit, and the preview says when one is
//! missing.

mod approvals;
mod verdicts;

use std::collections::BTreeSet;
use std::time::Duration;

use cybermesh_answers::{ms, parse_subject, pb};
use cybermesh_model::protected::is_wide;
use cybermesh_model::rows::{Origin, RuleAction, RuleRow, keys};
use cybermesh_model::subject::Subject;
use cybermesh_model::winner::overrides;
use cybermesh_operator::{
    LiftTarget, PRIORITY_DEFAULT, Session, Step, Urgency, address_count, creator, finding_behind,
    hint, malformed_pending_rule, rule_event, scope_label, summary, survives_lift,
};
use cybermesh_proto::ItemId;
use cybermesh_proto::message::pb::event::v1::RuleRequest;
use cybermesh_proto::scope::{is_scope, is_tenant};
use cybermesh_service::Failure;
use cybermesh_service::time::utc_from_ms;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::timeout;

use self::approvals::{Attack, Waiting};

/// The confirmation replaces this reason.
pub(crate) const NO_REASON: &str = "not given";
/// The risk of a subject that the executor would never block without an operator.
const WIDE: &str = "is a wildcard, or wider than /24 (IPv6: /64)";
/// A preview names 20 agents, which fit into a dialog.
const NAMES_MAX: usize = 20;
/// The comparison with all other rules gets 2 s, because an analyst waits for the dialog.
const COMPARISON_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, PartialEq, Default, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
enum Verb {
    #[default]
    Deny,
    Allow,
    Lift,
    FalsePositive,
    Approve,
    ApproveAll,
    RejectAll,
    Suspend,
    Resume,
    /// The verdict that one event is true.
    ConfirmEvent,
    /// The verdict that one event is a false positive.
    FalsePositiveEvent,
}

/// A page's request. Its values may come from a lying node, so only the preview says what the key
/// would sign.
#[derive(Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Request {
    action: Verb,
    kind: Option<String>,
    value: Option<String>,
    scope: Option<String>,
    #[serde(alias = "allow_ms")]
    ttl_ms: Option<u64>,
    priority: Option<u32>,
    /// The action of the rule to lift.
    rule: Option<String>,
    /// The whole id of the pending rule to approve, or of the event to judge.
    id: Option<String>,
    /// The whole ids of several pending rules to approve or to reject.
    #[serde(default)]
    ids: Vec<String>,
}

impl Request {
    pub(crate) const fn urgency(&self) -> Urgency {
        match self.action {
            Verb::Lift
            | Verb::FalsePositive
            | Verb::FalsePositiveEvent
            | Verb::Suspend
            | Verb::Resume => Urgency::Urgent,
            _ => Urgency::Normal,
        }
    }
}

#[derive(Clone, Default, Serialize)]
pub(crate) struct Preview {
    action: Verb,
    effect: &'static str,
    kind: String,
    value: String,
    scope: String,
    addresses: Option<String>,
    ttl_ms: Option<u64>,
    priority: Option<u32>,
    proposer: Option<String>,
    proposed_reason: Option<String>,
    /// The attack behind the pending rule, or the judged one.
    pub(crate) attack: Option<Attack>,
    /// The pending rules of a request about several.
    pub(crate) rules: Vec<Waiting>,
    /// The number of bound agents and their first names, or null if they could not be read.
    agents: Value,
    pub(crate) risk: Option<String>,
    /// The rules that a lift ends. The texts name no times, so a renewal does not change them.
    pub(crate) ends: BTreeSet<String>,
    warnings: Vec<String>,
    height: u64,
}

/// The unsigned events of a request, with their description.
#[derive(Clone)]
pub(crate) struct Plan {
    pub(crate) subject: Subject,
    pub(crate) steps: Vec<Step>,
    pub(crate) preview: Preview,
    /// Whether the first step may end as a pending rule.
    pub(crate) may_wait: bool,
    /// The subject and the action of each step, if the plan rejects several pending rules.
    pub(crate) rejected: Vec<(Subject, RuleAction)>,
    /// The action of the rule that the plan makes or lifts.
    action: RuleAction,
    /// The event behind the pending rule that the plan approves, or the one that it judges.
    cited: Option<ItemId>,
}

impl Plan {
    /// Builds the events of a request, and sets the session's scope.
    pub(crate) async fn read(session: &mut Session, request: &Request) -> Result<Self, Failure> {
        if request
            .scope
            .as_deref()
            .is_some_and(|scope| !is_scope(scope))
        {
            return Err(Failure::usage(
                "the scope is invalid",
                "write `*`, a tenant, or a path below one",
            ));
        }
        session.set_scope(request.scope.as_deref())?;

        // The other requests name no subject, or name it through an id.
        let subject = match request.action {
            Verb::Deny | Verb::Allow | Verb::Lift | Verb::FalsePositive => subject_of(
                request.kind.as_deref().unwrap_or_default(),
                request.value.as_deref().unwrap_or_default(),
            )?,
            _ => Subject::automatic_rules(),
        };
        let Request { action, ttl_ms, .. } = *request;
        let preview = Preview {
            action,
            effect: "lift",
            height: session.height,
            ..Preview::default()
        };
        let mut plan = Self {
            subject,
            steps: vec![],
            preview,
            may_wait: false,
            rejected: vec![],
            action: RuleAction::Deny,
            cited: None,
        };

        match action {
            Verb::Deny => plan.make(session, RuleAction::Deny, request)?,
            Verb::Allow => plan.make(session, RuleAction::Allow, request)?,
            Verb::Suspend => plan.make(session, RuleAction::Suspend, request)?,
            Verb::Lift => plan.lift(session, request.rule.as_deref()).await?,
            Verb::FalsePositive => plan.false_positive(session, ttl_ms).await?,
            Verb::Approve => plan.approve(session, request.id.as_deref()).await?,
            Verb::Resume => plan.resume(session)?,
            Verb::ConfirmEvent | Verb::FalsePositiveEvent => {
                plan.judge(session, request.id.as_deref()).await?;
                plan.name_subject(session);
                return Ok(plan);
            }
            Verb::ApproveAll | Verb::RejectAll => {
                plan.preview.effect = "several";
                plan.preview.scope = session.scope.clone();
                plan.decide_several(session, &request.ids, action == Verb::ApproveAll)
                    .await?;
                return Ok(plan);
            }
        }

        let reach = session.far_reach(&plan.subject);
        let is_block = ["deny", "quarantine"].contains(&plan.preview.effect);
        let risk = if is_block {
            session.risk_of_block(&plan.subject).await?
        } else {
            None
        };
        // The approver didn't choose the subject, and may overlook how much it covers.
        let is_wide_proposal = action == Verb::Approve && is_block && is_wide(&plan.subject);
        plan.preview.risk = risk
            .or(reach)
            .or(is_wide_proposal.then_some(WIDE))
            .map(|risk| format!("{} {risk}", plan.subject.value));
        plan.may_wait &= reach.is_some() && session.parameters.approvals > 1;
        plan.name_subject(session);
        Ok(plan)
    }

    fn name_subject(&mut self, session: &Session) {
        self.preview.kind = self.subject.kind.to_string();
        self.preview.value = self.subject.value.to_string();
        self.preview.scope = session.scope.clone();
        self.preview.addresses = address_count(&self.subject);
    }

    pub(crate) fn is_kill_switch(&self) -> bool {
        self.preview.action == Verb::Suspend
    }

    pub(crate) fn is_about_several(&self) -> bool {
        !self.preview.rules.is_empty()
    }

    /// Returns whether this preview has shown all that a later plan of the same request would do.
    pub(crate) fn covers(&self, later: &Self) -> bool {
        let is_alike = self.subject == later.subject && self.preview.risk == later.preview.risk;
        is_alike && self.preview.ends.is_superset(&later.preview.ends)
    }

    fn make(
        &mut self,
        session: &Session,
        action: RuleAction,
        request: &Request,
    ) -> Result<(), Failure> {
        let ttl_ms = request.ttl_ms.unwrap_or_default();
        session.check_ttl("lifetime", ttl_ms)?;
        self.action = action;
        self.preview.effect = action.name();
        self.preview.ttl_ms = request.ttl_ms;

        let mut terms = RuleRequest {
            ttl_ms,
            ..session.terms(NO_REASON)
        };
        if action != RuleAction::Suspend {
            terms.priority = request.priority.unwrap_or(PRIORITY_DEFAULT);
            self.preview.priority = Some(terms.priority);
            self.may_wait = true;
        }
        self.steps.push((
            action.name().into(),
            rule_event(Some(action), &self.subject, &terms)?,
        ));
        Ok(())
    }

    fn resume(&mut self, session: &Session) -> Result<(), Failure> {
        self.action = RuleAction::Suspend;
        self.preview.effect = "resume";
        self.steps.push((
            "lift the kill switch".into(),
            session.lift(self.action, &self.subject, NO_REASON)?,
        ));
        Ok(())
    }

    async fn lift(&mut self, session: &mut Session, rule: Option<&str>) -> Result<(), Failure> {
        let target = session.find_target(&self.subject, rule).await?;
        let event = session.lift_of(&target, NO_REASON)?;
        let LiftTarget {
            subject, action, ..
        } = target;
        self.preview
            .ends
            .extend(session.ended_by_lift(&subject, &[action]).await?);
        if self.preview.ends.is_empty() {
            return Err(session.no_rule(&subject).await);
        }

        self.steps
            .push((format!("lift the {}", action.name()), event));
        self.may_wait = action == RuleAction::Allow;
        self.action = action;
        self.subject = subject;
        Ok(())
    }

    async fn false_positive(
        &mut self,
        session: &mut Session,
        allow_ms: Option<u64>,
    ) -> Result<(), Failure> {
        let named = self.subject.clone();
        (self.subject, self.steps) = session.false_positive(&named, NO_REASON, allow_ms).await?;

        for subject in BTreeSet::from([&named, &self.subject]) {
            let blocks = [RuleAction::Deny, RuleAction::Quarantine];
            self.preview
                .ends
                .extend(session.ended_by_lift(subject, &blocks).await?);
        }
        if named.net().is_some_and(|net| !net.is_ipv4()) {
            self.warn("A block of the whole /48 also ends, if it rests on one of these findings.");
        }
        self.preview.ttl_ms = allow_ms;
        self.preview.priority = allow_ms.and(Some(PRIORITY_DEFAULT));
        self.may_wait = allow_ms.is_some();
        Ok(())
    }

    async fn approve(&mut self, session: &mut Session, id: Option<&str>) -> Result<(), Failure> {
        let all = session.pending_rules(None).await?.pending_rules;
        let found = all.iter().find(|pending| Some(pending.id.as_str()) == id);
        let pending = found
            .ok_or_else(|| Failure::not_found("the pending rule has ended, or was replaced"))?;
        let rule = pending.rule.clone().unwrap_or_default();
        self.subject = subject_of(&rule.kind, &rule.value)?;
        let action = RuleAction::ALL
            .into_iter()
            .find(|known| *known as i32 == rule.action);
        self.action = action.ok_or_else(malformed_pending_rule)?;

        if pending.lifts {
            self.preview.ends.insert(summary(&rule));
        } else {
            self.preview.effect = self.action.name();
            let lifetime_ms = ms(rule.expires_at).saturating_sub(ms(rule.made_at));
            self.preview.ttl_ms = Some(lifetime_ms.min(session.parameters.requested_ttl_max_ms));
            self.preview.priority = Some(rule.priority);
        }
        // The first operator who approves a policy's rule counts as its proposer.
        self.may_wait = rule.by.is_none();
        self.cited = finding_behind(&rule);
        self.preview.proposer = Some(creator(&rule));
        self.preview.proposed_reason = Some(rule.reason);
        self.steps.push((
            format!("approve {}", pending.id),
            session.approval(pending, NO_REASON)?,
        ));
        Ok(())
    }

    /// Adds the agents and the warnings.
    pub(crate) async fn add_hints(&mut self, session: &mut Session) {
        if self.may_wait && !self.only_rejects(session).await {
            self.warn("A change of this reach needs the approval of a second operator.");
        }
        if session.was_denied {
            self.warn(
                "The node has refused to show some pending rules or offers, which may also end.",
            );
        }

        self.preview.attack = hint(Attack::read(session, self.cited)).await.flatten();
        if self.preview.effect == verdicts::EFFECT {
            return self.add_hints_for_verdict(session).await;
        }

        let question = pb::ListAgentsRequest {
            tenant: session.scope.clone(),
            ..Default::default()
        };
        // A slow first node must not hold up the preview of the kill switch.
        let agents = session.read(async |mut client| client.ask_all(question.clone()).await);
        match hint(agents).await {
            Some(pb::AgentList { agents, .. }) => {
                let names: Vec<_> = agents
                    .iter()
                    .take(NAMES_MAX)
                    .map(|agent| &agent.path)
                    .collect();
                self.preview.agents = json!({ "count": agents.len(), "names": names });
                if agents.is_empty() {
                    self.warn("The scope binds no agent.");
                }
            }
            None => self.warn("The agents could not be read."),
        }

        if self.is_about_several() {
            return self
                .add_hints_for_several(session, self.preview.action == Verb::ApproveAll)
                .await;
        }
        if !matches!(
            timeout(COMPARISON_TIMEOUT, self.compare(session)).await,
            Ok(Ok(()))
        ) {
            self.warn("The other rules could not be read in time. One of them may still decide.");
        }
    }

    /// Returns whether a lift provably finds no active rule. One operator suffices to end a pending
    /// rule.
    async fn only_rejects(&self, session: &mut Session) -> bool {
        let key = keys::rule(
            &self.subject,
            &session.scope,
            Origin::Requested,
            self.action.into(),
        );
        self.preview.action == Verb::Lift
            && matches!(hint(session.cluster.get::<RuleRow>(key)).await, Some(None))
    }

    /// Warns of an offer, of a rule that the plan replaces, and of a rule that decides in spite of
    /// the plan.
    async fn compare(&mut self, session: &mut Session) -> Result<(), Failure> {
        let Preview {
            action: verb,
            priority,
            ttl_ms,
            ..
        } = self.preview;
        if verb == Verb::Resume
            && let Some((switch, _)) = session.wider_switch().await
        {
            self.warn(&format!(
                "The kill switch for {} stays active.",
                scope_label(&switch.scope)
            ));
        }

        if self.preview.effect == "deny" && self.subject.net().is_some() {
            self.warn_of_offers(session).await?;
        }

        let made = if verb == Verb::FalsePositive {
            RuleAction::Allow
        } else {
            self.action
        };
        let key = keys::rule(
            &self.subject,
            &session.scope,
            Origin::Requested,
            made.into(),
        );
        if ttl_ms.is_some()
            && let Some(RuleRow {
                priority,
                expires_ms,
                ..
            }) = session.cluster.get::<RuleRow>(key).await?
        {
            let until = utc_from_ms(expires_ms);
            self.warn(&format!(
                "This replaces an operator's rule of priority {priority}, until {until}."
            ));
        }
        if self.action == RuleAction::Suspend {
            return Ok(());
        }

        let decides = |rule: &RuleRow| match priority {
            Some(priority) if !overrides(rule, priority, made) => false,
            _ if self.preview.ends.is_empty() => true,
            _ => survives_lift(rule, self.action, &self.subject, &self.preview.scope),
        };
        let strongest = session.strongest(&self.subject, decides).await?;
        if let Some(rule) = strongest.as_ref().map(pb::Rule::from) {
            let start = if priority.is_some() {
                "Overridden by"
            } else {
                "Still active"
            };
            self.warn(&format!(
                "{start}: {}, from {}.",
                summary(&rule),
                creator(&rule)
            ));
        }
        Ok(())
    }

    pub(crate) async fn warn_of_offers(&mut self, session: &mut Session) -> Result<(), Failure> {
        if is_tenant(&session.scope) {
            let policies = session
                .cluster
                .state(|state| state.active_policies(&self.preview.scope))
                .await?;
            for partner in policies.receivers().collect::<BTreeSet<_>>() {
                self.warn(&format!(
                    "The block may be offered to the partner {partner}."
                ));
            }
        }
        Ok(())
    }

    pub(crate) fn warn(&mut self, sentence: &str) {
        self.preview.warnings.push(sentence.into());
    }
}

pub(crate) fn subject_of(kind: &str, value: &str) -> Result<Subject, Failure> {
    if value.trim_start().starts_with("person:") {
        return Err(Failure::usage(
            "a person's name would stay on the chain for good",
            "use the pseudonym",
        ));
    }
    parse_subject(value, kind)
        .map_err(|refusal| Failure::usage(refusal.note, "correct the subject"))
}
