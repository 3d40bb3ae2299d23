//! `cybermesh rule deny|allow|quarantine|suspend|resume` and `cybermesh event judge`: each command builds
//! one event of an operator.

use std::time::Duration;

use clap::{Args, ValueEnum};
use cybermesh_client::{Client, marking};
use cybermesh_model::policy::DAY_MS;
use cybermesh_model::protected::is_wider;
use cybermesh_model::rows::{RuleAction, RuleRow};
use cybermesh_model::subject::Subject;
use cybermesh_model::winner::overrides;
use cybermesh_proto::access::ALL_TENANTS;
use cybermesh_proto::event_type::FINDING_URN;
use cybermesh_proto::message::pb::event::v1::{Event, RuleRequest, Tlp};
use cybermesh_proto::reader::is_pseudonym;
use cybermesh_proto::scope::tenant_of;
use cybermesh_proto::{Code, ItemId};
use cybermesh_service::Failure;
use cybermesh_service::process::block_on;
use cybermesh_service::time::format_duration;
use cybermesh_terminal::Answer;

use crate::shared::operator_session::{Operator, OperatorSession, report, rule_event};
use crate::shared::outcome;
use crate::shared::person::UNENFORCED;
use crate::shared::rule_rows::{
    Target, binds_no_agent, describe_rule, parse_scope, scope_label, strongest, wider_switch,
};

/// The highest priority of a rule is 1000.
const PRIORITY_MAX: u32 = 1000;
/// An operator's rule beats automatic ones, and leaves room above it.
pub(crate) const PRIORITY_DEFAULT: u32 = 500;

#[derive(Args)]
pub(crate) struct Create {
    #[command(flatten)]
    target: Target,
    /// Human-readable reason, up to 256 bytes.
    #[arg(long)]
    reason: String,
    #[command(flatten)]
    scope: ScopeArg,
    /// Lifetime of the rule, such as 90s, 30m, 12h or 7d.
    #[arg(long, default_value = "1h", value_parser = cybermesh_service::time::duration_ms)]
    ttl: u64,
    /// Priority from 0 to 1000. The higher priority wins, and deny wins a tie. Automatic rules have priority
    /// 100 by default.
    #[arg(long, default_value_t = PRIORITY_DEFAULT, value_parser = clap::value_parser!(u32).range(..=i64::from(PRIORITY_MAX)))]
    priority: u32,
    /// The TLP marking: clear, green, amber, amber_strict or red. A deny above green makes no offer to partners.
    #[arg(long)]
    tlp: Option<String>,
    /// Block a subject that overlaps never_block, or a prefix wider than /16 (IPv6: /48).
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    operator: Operator,
}

#[derive(Args)]
pub(crate) struct Suspend {
    /// Lifetime of the switch, such as 30m or 12h.
    #[arg(long, default_value = "1h", value_parser = cybermesh_service::time::duration_ms)]
    ttl: u64,
    #[command(flatten)]
    switch: Switch,
}

#[derive(Args)]
pub(crate) struct Switch {
    /// Human-readable reason, up to 256 bytes.
    #[arg(long, default_value = "not given")]
    reason: String,
    #[command(flatten)]
    scope: ScopeArg,
    #[command(flatten)]
    operator: Operator,
}

#[derive(Args)]
pub(crate) struct Judge {
    /// The id of the finding (64 hex digits), or the file of the signed event.
    event: String,
    /// The verdict.
    #[arg(value_enum)]
    verdict: VerdictArg,
    #[command(flatten)]
    operator: Operator,
}

#[derive(Args)]
pub(crate) struct ScopeArg {
    /// The scope that the rule binds: a tenant, a path such as acme/edge, or `*` for all tenants. The default is the
    /// tenant of the key.
    #[arg(long, alias = "tenant", value_parser = parse_scope)]
    scope: Option<String>,
}

#[derive(Clone, Copy, ValueEnum)]
pub(crate) enum VerdictArg {
    /// The finding is true. The verdict is only recorded.
    Confirm,
    /// The finding is wrong. The rules that cite it end, and it leaves the score.
    Refute,
    /// The detector has mistaken harmless activity. The effect is that of `refute`.
    FalsePositive,
}

/// Runs `cybermesh rule deny|allow|quarantine`.
pub(crate) fn create(arguments: &Create, action: RuleAction) -> Result<Answer, Failure> {
    let Create { target, reason, scope, ttl, priority, tlp, yes, operator } = arguments;
    let tlp = tlp.as_deref().map_or(Ok(Tlp::Unspecified), marking)?;
    let subject = target.read()?;
    block_on(async {
        let mut sender = operator.connect().await?;
        sender.check_ttl("--ttl", *ttl).await?;
        let payload = RuleRequest { ttl_ms: *ttl, priority: *priority, ..scope.payload(reason, &sender) };
        // A pending rule may wait a day for its approval.
        let keep = Duration::from_millis(ttl.saturating_add(DAY_MS));
        let subject = target.persons.subject(subject, Some(&payload.scope), Some(keep))?;
        if action.blocks() && !*yes {
            refuse_risky_block(&mut sender.client, &subject, &payload.scope).await?;
        }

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
        let warning = scope.warning(&mut sender.client).await;
        let event = Event { tlp: tlp.into(), ..rule_event(Some(action), &subject, &payload)? };
        let mut answer = sender.request(event, &subject, &payload.scope, done).await?;
        if let Some(warning) = warning {
            answer = answer.field("warning", warning);
        }
        if action.blocks() && is_pseudonym(subject.value.as_str()) {
            answer = answer.field("unenforced", UNENFORCED);
        }
        let Some(rule) = stronger else { return Ok(answer) };
        Ok(answer.field("your rule", created).field("overridden by", describe_rule(&(&rule).into())))
    })
}

/// Refuses a block that may lock out the operator's own users.
async fn refuse_risky_block(client: &mut Client, subject: &Subject, scope: &str) -> Result<(), Failure> {
    let policies = client.read(|state| state.in_force(tenant_of(scope))).await?;
    let is_spared = policies.spares(subject);
    // The chain refuses a protected subject, with or without --yes.
    if policies.protects(subject) || !(is_spared || is_wider(subject, 16, 48)) {
        return Ok(());
    }
    let risk = if is_spared { "overlaps a policy's never_block" } else { "is wider than /16 (IPv6: /48)" };
    let what = format!("no rule was made, because {} {risk}", subject.value);
    Err(Failure::usage(what, "to block it all the same, repeat the command with --yes"))
}

/// Says how a rule with this action wins against a stronger rule.
fn way_to_win(stronger: &RuleRow, action: RuleAction) -> String {
    match (0..=PRIORITY_MAX).find(|priority| !overrides(stronger, *priority, action)) {
        Some(priority) => format!("to make it win, repeat the command with --priority {priority}"),
        None => "no priority is higher, so lift the stronger rule".into(),
    }
}

/// Runs `cybermesh rule suspend`.
pub(crate) fn suspend(Suspend { ttl, switch }: &Suspend) -> Result<Answer, Failure> {
    block_on(async {
        let mut sender = switch.operator.connect().await?;
        sender.check_ttl("--ttl", *ttl).await?;
        let payload = RuleRequest { ttl_ms: *ttl, ..switch.scope.payload(&switch.reason, &sender) };
        let done = format!(
            "automatic rules and deny lists are suspended for {}, for {}",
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
pub(crate) fn resume(switch: &Switch) -> Result<Answer, Failure> {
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
pub(crate) fn judge(arguments: &Judge) -> Result<Answer, Failure> {
    let id = outcome::identity(&arguments.event)?;
    block_on(async {
        let mut sender = arguments.operator.connect().await?;
        let found = outcome::event_of(&outcome::find(&mut sender.client, id).await?)?;
        let finding = found.as_ref().map(|signed| signed.event());
        let subject = finding.and_then(|event| Subject::parse(&event.entity_kind, &event.entity_value));
        let Some((finding, subject)) = finding.zip(subject) else {
            return Err(Failure::usage(
                format!("{id} is not an event with a valid subject"),
                "pass the id of a finding",
            ));
        };
        check_verdict_scope(&sender, &finding.tenant)?;

        let proven = sender.decide(arguments.verdict.event(&subject, id)).await?;
        let mut done = format!("finding {id} is {}", arguments.verdict.type_and_words().1);
        let mut next = None;
        if proven.verified.outcome == Code::VerdictRecorded {
            next = Some(Code::VerdictRecorded.remedy())
                .filter(|_| !matches!(arguments.verdict, VerdictArg::Confirm));
            done += "; nothing else changed";
        }
        Ok(report(&proven, done)
            .optional("now", sender.summary_after(&proven, &subject, &finding.tenant).await)
            .optional("next", next))
    })
}

/// Refuses a verdict that could reach nothing, because it acts only in its key's tenant.
pub(crate) fn check_verdict_scope(sender: &OperatorSession, scope: &str) -> Result<(), Failure> {
    if scope == sender.producer.tenant {
        return Ok(());
    }
    let what =
        format!("the key judges only for tenant {}, not for {}", sender.producer.tenant, scope_label(scope));
    Err(Failure::usage(what, "pass a key of the finding's tenant with --key, and name no path"))
}

impl VerdictArg {
    const fn type_and_words(self) -> (&'static str, &'static str) {
        match self {
            Self::Confirm => ("Verdict.Confirm.v1", "confirmed"),
            Self::Refute => ("Verdict.Refute.v1", "refuted"),
            Self::FalsePositive => ("Verdict.FalsePositive.v1", "a false positive"),
        }
    }

    /// Builds this verdict on a finding.
    pub(crate) fn event(self, subject: &Subject, finding: ItemId) -> Event {
        let (event_type, words) = self.type_and_words();
        Event {
            r#type: event_type.into(),
            entity_kind: subject.kind.to_string(),
            entity_value: subject.value.to_string(),
            resource: format!("{FINDING_URN}{finding}"),
            title: format!("A finding is {words}"),
            ..Event::default()
        }
    }
}

pub(crate) fn describe(action: RuleAction, subject: &Subject, scope: &str) -> String {
    let scope_label = scope_label(scope);
    format!("{} {} {}, for {scope_label}", action.name(), subject.kind.as_str(), subject.value.as_str())
}

impl ScopeArg {
    pub(crate) fn payload(&self, reason: &str, sender: &OperatorSession) -> RuleRequest {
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
