//! Builds the events of an operator, and refuses those that would fail or do harm.

use cybermesh_answers::pb;
use cybermesh_client::Client;
use cybermesh_model::protected::is_wider;
use cybermesh_model::rows::{RuleAction, keys};
use cybermesh_model::score::SubjectRow;
use cybermesh_model::subject::Subject;
use cybermesh_proto::access::ALL_TENANTS;
use cybermesh_proto::consensus::Item;
use cybermesh_proto::event::SignedEvent;
use cybermesh_proto::event_type::{FINDING_URN, is_exempt};
use cybermesh_proto::genesis::Reach;
use cybermesh_proto::message::pb::event::v1::{Event, RuleRequest};
use cybermesh_proto::message::{RULE_REQUEST_TYPE, rule_request};
use cybermesh_proto::scope::tenant_of;
use cybermesh_proto::{Code, Digest, ItemId, Outcome};
use cybermesh_service::time::format_duration;
use cybermesh_service::{Exit, Failure};
use prost::Message as _;

use super::lookups::{LiftTarget, Liftable, actions, finding_behind, scope_label};
use super::session::Session;

/// An operator's rule beats automatic ones, and leaves room above it.
pub const PRIORITY_DEFAULT: u32 = 500;

/// The description and the event of one command among several.
pub type Step = (String, Event);

/// An operator's judgement of a finding.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Verdict {
    action: &'static str,
    /// The end of the sentence "The finding is …".
    pub words: &'static str,
}

impl Verdict {
    /// The finding is true. The verdict is only recorded.
    pub const CONFIRM: Self = Self {
        action: "Confirm",
        words: "confirmed",
    };
    /// The finding is wrong. The rules that cite it end, and it leaves the score.
    pub const REFUTE: Self = Self {
        action: "Refute",
        words: "refuted",
    };
    /// The detector has mistaken harmless activity. The effect is that of [`Self::REFUTE`].
    pub const FALSE_POSITIVE: Self = Self {
        action: "FalsePositive",
        words: "a false positive",
    };

    /// Builds this verdict on a finding.
    pub fn event(self, subject: &Subject, finding: ItemId) -> Event {
        let event = event_about(subject, format!("Verdict.{}.v1", self.action));
        let title = format!("A finding is {}", self.words);
        naming(Event { title, ..event }, Some(finding))
    }
}

/// Names the finding that a command is about. The executor reads the name only in a verdict. In an
/// approval or a rejection, it lets the SDK label the finding.
fn naming(event: Event, finding: Option<ItemId>) -> Event {
    match finding {
        Some(id) => Event {
            resource: format!("{FINDING_URN}{id}"),
            ..event
        },
        None => event,
    }
}

impl Session {
    /// Sets the scope of the commands, or that of the key's tenant for `None`. The function refuses
    /// another tenant, because the viewers of the key's tenant would read the rejected command.
    pub fn set_scope(&mut self, scope: Option<&str>) -> Result<(), Failure> {
        let scope = scope.unwrap_or(&self.tenant).to_owned();
        let tenant = tenant_of(&scope);
        if !Reach::AllTenants.covers(&self.tenant, tenant) {
            let what = format!(
                "the key belongs to the tenant {}, and cannot act for {tenant}",
                self.tenant
            );
            return Err(Failure::usage(
                what,
                format!("use an operator's key of {tenant}; nothing was signed"),
            ));
        }
        self.scope = scope;
        Ok(())
    }

    /// Builds the request that ends a rule, a pending rule or the kill switch.
    pub fn lift(
        &self,
        action: RuleAction,
        subject: &Subject,
        reason: &str,
    ) -> Result<Event, Failure> {
        rule_event(
            None,
            subject,
            &RuleRequest {
                action: u8::from(action).into(),
                ..self.terms(reason)
            },
        )
    }

    /// Builds the approval of exactly this pending rule.
    pub fn approval(&self, pending: &pb::PendingRule, reason: &str) -> Result<Event, Failure> {
        let (Some(rule), Some(id)) = (&pending.rule, Digest::from_hex(&pending.id)) else {
            return Err(malformed_pending_rule());
        };
        let Some(subject) = Subject::parse(&rule.kind, &rule.value) else {
            return Err(malformed_pending_rule());
        };

        // The request names the id, so it cannot approve a rule that has replaced this one
        // meanwhile.
        let pending = id.as_bytes().to_vec();
        let request = RuleRequest {
            action: rule.action,
            pending,
            ..self.terms(reason)
        };
        let event = rule_event(None, &subject, &request)?;
        Ok(naming(event, finding_behind(rule)))
    }

    /// Builds the lift of a target. It rejects the target's proposal, if there is one.
    pub fn lift_of(&self, target: &LiftTarget, reason: &str) -> Result<Event, Failure> {
        let event = self.lift(target.action, &target.subject, reason)?;
        Ok(naming(event, target.proposal))
    }

    /// Returns a request that has only the session's scope and a reason.
    pub fn terms(&self, reason: &str) -> RuleRequest {
        RuleRequest {
            scope: self.scope.clone(),
            reason: reason.into(),
            ..RuleRequest::default()
        }
    }

    /// Refuses a lifetime that the chain would refuse. `option` names the input that has set it.
    pub fn check_ttl(&self, option: &str, ttl_ms: u64) -> Result<(), Failure> {
        let ttl_max = self.parameters.requested_ttl_max_ms;
        if ttl_ms > ttl_max {
            let what = format!(
                "a rule on this chain can last at most {}",
                format_duration(ttl_max)
            );
            return Err(Failure::usage(what, format!("choose a shorter {option}")));
        }
        Ok(())
    }

    /// Says why a block may lock out the operator's own users. The words follow the subject in a
    /// sentence.
    pub async fn risk_of_block(
        &mut self,
        subject: &Subject,
    ) -> Result<Option<&'static str>, Failure> {
        let tenant = tenant_of(&self.scope);
        let policies = self
            .cluster
            .state(|state| state.active_policies(tenant))
            .await?;
        // The chain refuses to block a protected subject, so that needs no warning. `spares` is
        // also true for such a subject.
        if policies.protects(subject) {
            return Ok(None);
        }

        // `never_block` does not bind an operator, so the chain would accept this block.
        Ok(if policies.spares(subject) {
            Some("overlaps a policy's never_block")
        } else {
            width(subject)
        })
    }

    /// Says why a rule about a subject reaches so far that a chain may demand a second operator.
    pub fn far_reach(&self, subject: &Subject) -> Option<&'static str> {
        if self.scope == ALL_TENANTS {
            Some("is affected in all tenants")
        } else {
            width(subject)
        }
    }

    /// Returns the proven subject of a finding that the key may judge.
    pub async fn subject_of_finding(&mut self, id: ItemId) -> Result<Subject, Failure> {
        // The subject comes from the receipt, so a node cannot steer the verdict to another one.
        let query = async |mut client: Client| {
            let proven = client.past_item(id).await?;
            Ok(proven.ok_or_else(|| client.no_outcome(id))?)
        };
        let proven = self.cluster.read(query).await?;
        let signed = match &proven.item {
            Item::Event(bytes) => SignedEvent::read(bytes.as_slice()).ok(),
            _ => proven.redriven.clone(),
        };

        let finding = signed.as_ref().ok_or_else(|| not_a_finding(id))?.event();
        let subject = Subject::parse(&finding.entity_kind, &finding.entity_value)
            .filter(|_| !is_exempt(&finding.r#type))
            .ok_or_else(|| not_a_finding(id))?;
        self.check_verdict_scope(&finding.tenant)?;
        Ok(subject)
    }

    /// Refuses a verdict that could reach nothing, because it acts only in its key's tenant.
    fn check_verdict_scope(&self, scope: &str) -> Result<(), Failure> {
        if scope == self.tenant {
            return Ok(());
        }
        let what = format!(
            "the key judges only for tenant {}, not for {}",
            self.tenant,
            scope_label(scope)
        );
        Err(Failure::usage(
            what,
            "pass a key of the finding's tenant with --key, and name no path",
        ))
    }

    /// Returns the blocked subject, and the steps that allow it, refute the cited events, and lift
    /// what no verdict ends. Each step must wait for the one before: the `allow` ends the harm at
    /// once, and after a lift no rule would cite the events any more. A subject without a block is
    /// an error.
    pub async fn false_positive(
        &mut self,
        named: &Subject,
        reason: &str,
        allow_ms: Option<u64>,
    ) -> Result<(Subject, Vec<Step>), Failure> {
        self.check_verdict_scope(&self.scope)?;
        let mut steps = self.steps_for(named, reason).await?;

        // Findings about an IPv6 address count for its /64, so the block may be on that prefix.
        let mut subject = named.clone();
        let network = named.of_attacker();
        if network != *named {
            let network_steps = self.steps_for(&network, reason).await?;
            if !network_steps.is_empty() {
                subject = network;
                steps.extend(network_steps);
            }
        }

        // A mistyped address must not get an `allow`.
        if steps.is_empty() {
            return Err(self.no_rule(named).await);
        }
        if let Some(ttl_ms) = allow_ms {
            self.check_ttl("--allow", ttl_ms)?;
            let terms = RuleRequest {
                ttl_ms,
                priority: PRIORITY_DEFAULT,
                ..self.terms(reason)
            };
            let allow = rule_event(Some(RuleAction::Allow), &subject, &terms)?;
            steps.insert(0, (format!("allow for {}", format_duration(ttl_ms)), allow));
        }
        Ok((subject, steps))
    }

    /// Returns whether a step is a lift for which the earlier steps have provably left nothing to
    /// end. The chain would reject that lift, and keep it as a dead letter.
    pub async fn is_needless_lift(&mut self, step: &Event) -> bool {
        let Some(subject) = Subject::parse(&step.entity_kind, &step.entity_value) else {
            return false;
        };
        if step.r#type != "Rule.Lift.v1" {
            return false;
        }

        let Ok(left) = self.rules_of(&subject).await else {
            return false;
        };

        // A denial has no proof, and could hide a pending rule or an offer that the lift must end.
        if self.was_denied {
            return false;
        }
        let lifted = RuleRequest::decode(&step.payload[..]).map(|request| request.action);
        left.iter()
            .all(|Liftable { rule, .. }| Ok(rule.action) != lifted)
    }

    /// Returns the verdicts and the lifts that free a subject.
    async fn steps_for(&mut self, subject: &Subject, reason: &str) -> Result<Vec<Step>, Failure> {
        let mut blocks = self.rules_of(subject).await?;
        blocks.retain(|block| block.rule.action() != pb::RuleAction::Allow);

        let mut findings = Vec::new();
        for Liftable { rule, .. } in &blocks {
            // Only a rule with a cause rests on findings.
            if rule.cause.is_none() {
                continue;
            }
            // An approved rule cites its approval last, which is no finding.
            let approvals = usize::from(rule.by.is_some());
            let cited = rule.rests_on.len().saturating_sub(approvals);
            let ids = rule
                .rests_on
                .iter()
                .take(cited)
                .filter_map(|id| Digest::from_hex(id));
            findings.extend(ids.map(ItemId));
        }

        // With these entries left, the next event would block the subject again by its score.
        if let Some(score) = self
            .cluster
            .get::<SubjectRow>(keys::score(&self.scope, subject))
            .await?
            && !blocks.is_empty()
        {
            findings.extend(score.entries.iter().map(|entry| entry.event));
        }

        let mut steps = Vec::new();
        for id in findings {
            let step = (
                format!("refute {id}"),
                Verdict::FALSE_POSITIVE.event(subject, id),
            );
            if !steps.contains(&step) {
                steps.push(step);
            }
        }
        for action in actions(&blocks) {
            steps.push((
                format!("lift any other {}", action.name()),
                self.lift(action, subject, reason)?,
            ));
        }
        Ok(steps)
    }
}

/// Builds the request for a rule with this action, or with `None` the request to lift or approve a
/// rule. The kill switch is the action `Suspend` on [`Subject::automatic_rules`].
pub fn rule_event(
    action: Option<RuleAction>,
    subject: &Subject,
    request: &RuleRequest,
) -> Result<Event, Failure> {
    let event_type = match action {
        Some(RuleAction::Deny) if !request.list.is_empty() => "Rule.DenyList.v1",
        Some(RuleAction::Allow) if !request.list.is_empty() => "Rule.AllowList.v1",
        Some(RuleAction::Deny) => "Rule.Deny.v1",
        Some(RuleAction::Allow) => "Rule.Allow.v1",
        Some(RuleAction::Quarantine) => "Rule.Quarantine.v1",
        Some(RuleAction::Suspend) => "Rule.Suspend.v1",
        None if request.pending.is_empty() => "Rule.Lift.v1",
        None => "Rule.Approve.v1",
    };

    let payload = request.encode_to_vec();
    // The chain would also reject an invalid request, but without naming the field.
    rule_request(&payload, action.is_none()).map_err(|refusal| {
        let remedy = "give a --reason of one line and 1 to 256 bytes, and a --ttl above 0";
        Failure::usage(format!("invalid rule request: {}", refusal.note), remedy)
    })?;
    let event = event_about(subject, event_type.into());
    Ok(Event {
        content_type: RULE_REQUEST_TYPE.into(),
        payload: payload.into(),
        ..event
    })
}

/// Returns a command with another reason. A verdict has none.
pub fn with_reason(event: &Event, reason: &str) -> Result<Event, Failure> {
    if event.content_type != RULE_REQUEST_TYPE {
        return Ok(event.clone());
    }
    let mut request = RuleRequest::decode(&event.payload[..]).map_err(|_| invalid_reason())?;
    request.reason = reason.into();

    let payload = request.encode_to_vec();
    // A lift or an approval has no lifetime.
    let is_lift = request.ttl_ms == 0;
    rule_request(&payload, is_lift).map_err(|_| invalid_reason())?;
    Ok(Event {
        payload: payload.into(),
        ..event.clone()
    })
}

/// Describes the outcome of a step that has reached its goal, and returns `None` for any other.
pub fn step_result(outcome: Outcome) -> Option<&'static str> {
    match outcome.code() {
        Some(Code::RuleUnknown) => Some("none was left"),
        Some(Code::VerdictRecorded) => Some("recorded; nothing else changed"),
        _ if outcome.is_applied() => Some("done"),
        _ => None,
    }
}

/// Says that a subject is a very wide prefix, in words that follow the subject in a sentence.
fn width(subject: &Subject) -> Option<&'static str> {
    if is_wider(subject, 16, 48) {
        Some("is wider than /16 (IPv6: /48)")
    } else {
        None
    }
}

/// Returns the error for a proven pending rule that this binary cannot interpret.
pub fn malformed_pending_rule() -> Failure {
    Failure::new(Exit::TooNew, "a pending rule has an unknown form")
        .with_remedy("use the binary that the nodes run")
}

fn not_a_finding(id: ItemId) -> Failure {
    Failure::usage(
        format!("{id} is not a detector's event with a valid subject"),
        "pass the id of a finding",
    )
}

fn invalid_reason() -> Failure {
    Failure::usage("the reason is invalid", "write one line of 1 to 256 bytes")
}

fn event_about(Subject { kind, value }: &Subject, r#type: String) -> Event {
    Event {
        r#type,
        entity_kind: kind.to_string(),
        entity_value: value.to_string(),
        ..Event::default()
    }
}
