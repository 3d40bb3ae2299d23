//! `cybermesh rule deny|allow|quarantine|approve|lift|suspend|resume` and `cybermesh event judge`: each command builds
//! one event of an operator.

use std::time::Duration;

use clap::{Args, ValueEnum};
use cybermesh_client::Client;
use cybermesh_model::policy::DAY_MS;
use cybermesh_model::rows::{Origin, RuleAction, RuleRow, keys};
use cybermesh_model::subject::Subject;
use cybermesh_model::winner::overrides;
use cybermesh_proto::Code;
use cybermesh_proto::access::ALL_TENANTS;
use cybermesh_proto::event_type::FINDING_URN;
use cybermesh_proto::message::pb::event::v1::{Event, RuleRequest};
use cybermesh_service::process::block_on;
use cybermesh_service::time::format_duration;
use cybermesh_service::{Exit, Failure};

use super::operator_session::{Operator, OperatorSession, rule_event};
use super::output::Answer;
use super::rows::read;
use super::rule_rows::{
    Target, binds_no_agent, describe_rule, parse_scope, scope_label, strongest, wider_switch,
};
use super::{outcome, proposals};

/// The highest priority of a rule is 1000.
const PRIORITY_MAX: u32 = 1000;

#[derive(Args)]
pub(super) struct Create {
    #[command(flatten)]
    request: Request,
    /// Lifetime of the rule, such as 90s, 30m, 12h or 7d.
    #[arg(long, default_value = "1h", value_parser = cybermesh_service::time::duration_ms)]
    ttl: u64,
    /// Priority from 0 to 1000. The higher priority wins, and deny wins a tie. Automatic rules have priority
    /// 100 by default.
    #[arg(long, default_value_t = 500, value_parser = clap::value_parser!(u32).range(..=i64::from(PRIORITY_MAX)))]
    priority: u32,
    #[command(flatten)]
    operator: Operator,
}

#[derive(Args)]
pub(super) struct Lift {
    #[command(flatten)]
    request: Request,
    /// The rule to lift, if the subject has several.
    #[arg(long, value_enum)]
    action: Option<ActionArg>,
    #[command(flatten)]
    operator: Operator,
}

#[derive(Args)]
pub(super) struct Approve {
    #[command(flatten)]
    target: Target,
    /// The id that `rule list --proposed` shows. With it, the command fails if the proposal has changed since.
    #[arg(long)]
    id: Option<String>,
    /// Approve only a proposal to do this.
    #[arg(long, value_parser = ["deny", "allow", "quarantine", "lift"])]
    action: Option<String>,
    #[command(flatten)]
    scope: ScopeArg,
    #[command(flatten)]
    operator: Operator,
}

#[derive(Args)]
pub(super) struct Suspend {
    /// Lifetime of the switch, such as 30m or 12h.
    #[arg(long, default_value = "1h", value_parser = cybermesh_service::time::duration_ms)]
    ttl: u64,
    #[command(flatten)]
    switch: Switch,
}

#[derive(Args)]
pub(super) struct Switch {
    /// Human-readable reason, up to 256 bytes.
    #[arg(long, default_value = "not given")]
    reason: String,
    #[command(flatten)]
    scope: ScopeArg,
    #[command(flatten)]
    operator: Operator,
}

#[derive(Args)]
pub(super) struct Judge {
    /// The id of the finding (64 hex digits), or the file of the signed event.
    event: String,
    /// The verdict.
    #[arg(value_enum)]
    verdict: VerdictArg,
    #[command(flatten)]
    operator: Operator,
}

#[derive(Args)]
struct Request {
    #[command(flatten)]
    target: Target,
    /// Human-readable reason, up to 256 bytes.
    #[arg(long)]
    reason: String,
    #[command(flatten)]
    scope: ScopeArg,
}

#[derive(Args)]
struct ScopeArg {
    /// The scope that the rule binds: a tenant, a path such as acme/edge, or `*` for all tenants. The default is the
    /// tenant of the key.
    #[arg(long, alias = "tenant", value_parser = parse_scope)]
    scope: Option<String>,
}

#[derive(Clone, Copy, ValueEnum)]
enum ActionArg {
    Deny,
    Allow,
    Quarantine,
}

#[derive(Clone, Copy, ValueEnum)]
enum VerdictArg {
    /// The finding is true.
    Confirm,
    /// The finding is wrong and no longer counts towards the score.
    Refute,
    /// The finding is wrong, and its producer loses more weight than with `refute`.
    FalsePositive,
}

/// Runs `cybermesh rule deny|allow|quarantine`.
pub(super) fn create(arguments: &Create, action: RuleAction) -> Result<Answer, Failure> {
    let Create { request, ttl, priority, operator } = arguments;
    let subject = request.target.read()?;
    block_on(async {
        let mut sender = operator.connect().await?;
        sender.check_ttl(*ttl).await?;
        let payload = RuleRequest {
            ttl_ms: *ttl,
            priority: *priority,
            ..request.scope.payload(&request.reason, &sender)
        };
        // A proposal may wait a day for its approval.
        let keep = Duration::from_millis(ttl.saturating_add(DAY_MS));
        let subject = request.target.persons.subject(subject, Some(&payload.scope), Some(keep))?;
        let created =
            format!("{}, expires in {}", describe(action, &subject, &payload.scope), format_duration(*ttl));
        let stronger = strongest(&mut sender.client, &subject, &payload.scope, |rule| {
            overrides(rule, *priority, action)
        })
        .await;
        let done = match &stronger {
            None => format!("rule created: {created}"),
            Some(rule) => format!("warning: rule created, but overridden; {}", way_to_win(rule, action)),
        };
        let warning = request.scope.warning(&mut sender.client).await;
        let mut answer = sender.request(Some(action), &subject, &payload, done).await?;
        if let Some(warning) = warning {
            answer = answer.field("warning", warning);
        }
        let Some(rule) = stronger else { return Ok(answer) };
        Ok(answer.field("your rule", created).field("overridden by", describe_rule(&(&rule).into())))
    })
}

/// Says how a rule with this action wins against a stronger rule.
fn way_to_win(stronger: &RuleRow, action: RuleAction) -> String {
    match (0..=PRIORITY_MAX).find(|priority| !overrides(stronger, *priority, action)) {
        Some(priority) => format!("to make it win, repeat the command with --priority {priority}"),
        None => "no priority is higher, so lift the stronger rule".into(),
    }
}

/// Runs `cybermesh rule approve`.
pub(super) fn approve(Approve { target, id, action, scope, operator }: &Approve) -> Result<Answer, Failure> {
    let subject = target.read()?;
    block_on(async {
        let mut sender = operator.connect().await?;
        let mut payload = scope.payload("approved", &sender);
        let subject = target.persons.subject(subject, Some(&payload.scope), None)?;
        let mut found = sender.proposals(&subject, &payload.scope).await?.pending_rules;
        found.retain(|proposal| {
            id.as_ref().is_none_or(|id| *id == proposals::short_id(proposal) || *id == proposal.id)
        });
        found.retain(|proposal| action.as_ref().is_none_or(|action| action == proposals::action(proposal)));
        let [proposal] = found.as_slice() else {
            let name = format!("{} for {}", subject.value, scope_label(&payload.scope));
            let remedy = "take --scope and --id from `cybermesh rule list --proposed`";
            return Err(match found.len() {
                0 => Failure::not_found(format!("{name} has no such proposal")).with_remedy(remedy),
                count => Failure::usage(format!("{name} has {count} proposals"), remedy),
            });
        };
        payload.action = proposals::rule(proposal).action;
        payload.proposal = outcome::identity(&proposal.id)?.0.as_bytes().to_vec();
        let done = format!("approved: {}", proposals::effect(proposal));
        let answer = sender.request(None, &subject, &payload, done).await?;
        Ok(proposals::with_table(answer, &found))
    })
}

/// Runs `cybermesh rule lift`.
pub(super) fn lift(arguments: &Lift) -> Result<Answer, Failure> {
    let subject = arguments.request.target.read()?;
    block_on(async {
        let mut sender = arguments.operator.connect().await?;
        let mut payload = arguments.request.scope.payload(&arguments.request.reason, &sender);
        let subject = arguments.request.target.persons.subject(subject, Some(&payload.scope), None)?;
        let action = match arguments.action {
            Some(ActionArg::Deny) => RuleAction::Deny,
            Some(ActionArg::Allow) => RuleAction::Allow,
            Some(ActionArg::Quarantine) => RuleAction::Quarantine,
            None => only_rule(&mut sender, &subject, &payload.scope).await?,
        };
        payload.action = u8::from(action).into();
        let done = format!("rule lifted: {}", describe(action, &subject, &payload.scope));
        let remaining = strongest(&mut sender.client, &subject, &payload.scope, |rule| {
            rule.subject != subject || rule.scope.as_str() != payload.scope || rule.action != action
        })
        .await;
        let answer = sender.request(None, &subject, &payload, done).await?;
        let Some(rule) = remaining else { return Ok(answer) };
        Ok(answer.field("still in force", describe_rule(&(&rule).into())))
    })
}

/// Runs `cybermesh rule suspend`.
pub(super) fn suspend(Suspend { ttl, switch }: &Suspend) -> Result<Answer, Failure> {
    block_on(async {
        let mut sender = switch.operator.connect().await?;
        sender.check_ttl(*ttl).await?;
        let payload = RuleRequest { ttl_ms: *ttl, ..switch.scope.payload(&switch.reason, &sender) };
        let done = format!(
            "automatic rules are suspended for {}, for {}",
            scope_label(&payload.scope),
            format_duration(*ttl)
        );
        let event = rule_event(Some(RuleAction::Suspend), &Subject::automatic_rules(), &payload)?;
        // The hint comes second, so that it cannot delay the switch.
        let answer = sender.send(event, done).await?;
        let Some(warning) = switch.scope.warning(&mut sender.client).await else { return Ok(answer) };
        Ok(answer.field("warning", warning))
    })
}

/// Runs `cybermesh rule resume`.
pub(super) fn resume(switch: &Switch) -> Result<Answer, Failure> {
    block_on(async {
        let mut sender = switch.operator.connect().await?;
        let action = u8::from(RuleAction::Suspend).into();
        let payload = RuleRequest { action, ..switch.scope.payload(&switch.reason, &sender) };
        let done = format!("kill switch lifted for {}", scope_label(&payload.scope));
        let remaining = wider_switch(&mut sender.client, &payload.scope).await;
        let mut answer = sender.send(rule_event(None, &Subject::automatic_rules(), &payload)?, done).await?;
        if answer.to_json()["outcome"] == Code::RuleUnknown.name() {
            answer =
                answer.with_headline(format!("no kill switch stands for {}", scope_label(&payload.scope)));
        }
        let Some(remaining) = remaining else { return Ok(answer) };
        Ok(answer.field("still in force", remaining))
    })
}

/// Runs `cybermesh event judge`.
pub(super) fn judge(arguments: &Judge) -> Result<Answer, Failure> {
    let id = outcome::identity(&arguments.event)?;
    let (event_type, verdict) = match arguments.verdict {
        VerdictArg::Confirm => ("Verdict.Confirm.v1", "confirmed"),
        VerdictArg::Refute => ("Verdict.Refute.v1", "refuted"),
        VerdictArg::FalsePositive => ("Verdict.FalsePositive.v1", "a false positive"),
    };
    block_on(async {
        let mut sender = arguments.operator.connect().await?;
        let Some(finding) = outcome::event_of(&outcome::find(&mut sender.client, id).await?)? else {
            return Err(Failure::usage(format!("{id} is not an event"), "pass the id of a finding"));
        };
        let event = Event {
            r#type: event_type.into(),
            entity_kind: finding.event().entity_kind.clone(),
            entity_value: finding.event().entity_value.clone(),
            resource: format!("{FINDING_URN}{id}"),
            title: format!("A finding is {verdict}"),
            ..Event::default()
        };
        sender.send(event, format!("finding {id} is {verdict}")).await
    })
}

/// Returns the action of the subject's rules and proposals in `scope`. The function fails unless they have exactly one.
async fn only_rule(
    sender: &mut OperatorSession,
    subject: &Subject,
    scope: &str,
) -> Result<RuleAction, Failure> {
    let mut found = match sender.proposals(subject, scope).await {
        Err(failure) if failure.exit == Exit::Access => Vec::new(),
        list => list?
            .pending_rules
            .iter()
            .flat_map(|pending| RuleAction::try_from(proposals::rule(pending).action as u8))
            .collect(),
    };
    for action in [RuleAction::Deny, RuleAction::Allow, RuleAction::Quarantine] {
        for origin in Origin::ALL {
            let row = sender.client.row(keys::rule(subject, scope, origin, action.into()), 0).await?;
            if let Some(value) = row.proof.value {
                found.push(read::<RuleRow>(value.as_slice())?.action);
            }
        }
    }
    found.sort_unstable();
    found.dedup();
    let name = subject.value.as_str();
    match found.as_slice() {
        [action] => Ok(*action),
        [] => Err(Failure::not_found(format!("{name} has no rule for {}", scope_label(scope)))
            .with_remedy(
                "`cybermesh rule explain` shows the rules that cover it; name a rule's prefix instead, or its scope with --scope",
            )),
        several => {
            let actions: Vec<_> = several.iter().map(|action| action.name()).collect();
            let what = format!("{name} has several rules: {}", actions.join(", "));
            Err(Failure::usage(what, "choose one with --action"))
        }
    }
}

fn describe(action: RuleAction, subject: &Subject, scope: &str) -> String {
    let scope_label = scope_label(scope);
    format!("{} {} {}, for {scope_label}", action.name(), subject.kind.as_str(), subject.value.as_str())
}

impl ScopeArg {
    fn payload(&self, reason: &str, sender: &OperatorSession) -> RuleRequest {
        let scope = self.scope.as_ref().unwrap_or(&sender.producer.tenant).clone();
        RuleRequest { scope, reason: reason.to_owned(), ..RuleRequest::default() }
    }

    /// Warns if the user has named a scope without agents, because the chain also accepts a misspelt path.
    async fn warning(&self, client: &mut Client) -> Option<String> {
        let scope = self.scope.as_deref()?;
        if scope == ALL_TENANTS || !binds_no_agent(client, scope).await {
            return None;
        }
        Some(format!("the scope {scope} binds no agent; compare it with `cybermesh agent list`"))
    }
}
