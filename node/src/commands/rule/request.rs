//! `cybermesh rule deny|allow|suspend|resume`: each command sends one event of an operator.

use std::time::Duration;

use clap::Args;
use cybermesh_answers::pb;
use cybermesh_model::policy::DAY_MS;
use cybermesh_model::rows::{RuleAction, RuleRow};
use cybermesh_model::subject::Subject;
use cybermesh_model::winner::overrides;
use cybermesh_operator::{PRIORITY_DEFAULT, Session, Urgency, hint, rule_event, scope_label};
use cybermesh_producer::marking;
use cybermesh_proto::Code;
use cybermesh_proto::access::ALL_TENANTS;
use cybermesh_proto::message::pb::event::v1::{Event, RuleRequest, Tlp};
use cybermesh_proto::reader::is_pseudonym;
use cybermesh_service::Failure;
use cybermesh_service::time::format_duration;

use crate::shared::operator_session::{Operator, report};
use crate::shared::pending;
use crate::shared::person::UNENFORCED;
use crate::shared::rule_rows::{Target, describe_rule, describe_switch, parse_scope};
use crate::terminal::Answer;

/// The highest priority of a rule is 1000.
const PRIORITY_MAX: u32 = 1000;

#[derive(Args)]
pub(super) struct Create {
    #[command(flatten)]
    target: Target,
    /// Human-readable reason, up to 256 bytes.
    #[arg(long)]
    reason: String,
    /// Lifetime of the rule, such as 30m or 7d.
    #[arg(long, default_value = "1h", value_parser = cybermesh_service::time::duration_ms)]
    ttl: u64,
    /// Priority from 0 to 1000, where higher wins.
    ///
    /// Deny wins ties. Automatic rules have priority 100 by default.
    #[arg(long, default_value_t = PRIORITY_DEFAULT, value_parser = clap::value_parser!(u32).range(..=i64::from(PRIORITY_MAX)))]
    priority: u32,
    /// TLP marking: clear, green, amber, amber_strict or red.
    ///
    /// Deny rules above green aren't shared with partners.
    #[arg(long)]
    tlp: Option<String>,
    /// Confirm a ban that could lock out your own users.
    ///
    /// Required if the subject overlaps never_block or is a prefix wider than /16 (IPv6: /48).
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    operator: Scoped,
}

#[derive(Args)]
pub(super) struct Suspend {
    /// How long the kill switch stays on, such as 30m or 12h.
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
    operator: Scoped,
}

#[derive(Args)]
pub(super) struct Scoped {
    /// Tenant or path the rule applies to, such as acme/edge.
    ///
    /// Use `*` for all tenants (not supported for lists). Defaults to the key's tenant.
    #[arg(long, value_parser = parse_scope)]
    pub(super) scope: Option<String>,
    #[command(flatten)]
    operator: Operator,
}

impl Scoped {
    pub(super) async fn connect(&self, urgency: Urgency) -> Result<Session, Failure> {
        let mut session = self.operator.connect(urgency).await?;
        session.set_scope(self.scope.as_deref())?;
        Ok(session)
    }

    /// Warns if the user has named a scope without agents, because the chain also accepts a
    /// misspelt path.
    async fn warning(&self, session: &Session) -> Option<String> {
        let scope = self
            .scope
            .as_deref()
            .filter(|scope| *scope != ALL_TENANTS)?;
        let first = pb::ListAgentsRequest {
            tenant: scope.into(),
            page_size: 1,
            ..Default::default()
        };
        let page = session
            .cluster
            .read(async |mut client| client.ask(first.clone()).await);
        let is_empty = hint(page).await?.agents.is_empty();
        is_empty.then(|| {
            format!("the scope {scope} binds no agent; compare it with `cybermesh agent list`")
        })
    }
}

/// Runs `cybermesh rule deny|allow`.
pub(super) async fn create(arguments: &Create, action: RuleAction) -> Result<Answer, Failure> {
    let Create {
        target,
        reason,
        ttl,
        priority,
        tlp,
        yes,
        operator,
    } = arguments;
    let tlp = tlp.as_deref().map_or(Ok(Tlp::Unspecified), marking)?;
    let subject = target.read()?;
    let mut session = operator.connect(Urgency::Normal).await?;
    session.check_ttl("--ttl", *ttl)?;

    // A pending rule may wait a day for its approval.
    let keep = Duration::from_millis(ttl.saturating_add(DAY_MS));
    let subject = target
        .persons
        .subject(subject, Some(&session.scope), Some(keep))?;
    if action.blocks()
        && !*yes
        && let Some(risk) = session.risk_of_block(&subject).await?
    {
        let what = format!("no rule was made, because {} {risk}", subject.value);
        return Err(Failure::usage(
            what,
            "to block it all the same, repeat the command with --yes",
        ));
    }

    let scope = scope_label(&session.scope);
    let created = format!(
        "{} {subject}, for {scope}, expires in {}",
        action.name(),
        format_duration(*ttl)
    );
    let stronger = hint(session.strongest(&subject, |rule| overrides(rule, *priority, action)))
        .await
        .flatten();
    let done = match &stronger {
        None => format!("rule created: {created}"),
        Some(rule) => format!(
            "warning: rule created, but overridden; {}",
            way_to_win(rule, action)
        ),
    };
    let warning = operator.warning(&session).await;

    let terms = RuleRequest {
        ttl_ms: *ttl,
        priority: *priority,
        ..session.terms(reason)
    };
    let event = Event {
        tlp: tlp.into(),
        ..rule_event(Some(action), &subject, &terms)?
    };
    let answer = send(&mut session, event, &subject, done).await?;

    let is_unenforced = action.blocks() && is_pseudonym(subject.value.as_str());
    let answer = answer
        .optional("warning", warning)
        .optional("unenforced", is_unenforced.then_some(UNENFORCED));
    let Some(rule) = stronger else {
        return Ok(answer);
    };
    Ok(answer
        .field("your rule", created)
        .field("overridden by", describe_rule(&(&rule).into())))
}

/// Sends a request about a rule. The answer begins with `done` only if the request needs no
/// approval.
pub(super) async fn send(
    session: &mut Session,
    event: Event,
    subject: &Subject,
    done: String,
) -> Result<Answer, Failure> {
    let proven = session.decide(event).await?;
    let offer = hint(session.offer(subject)).await.flatten();
    let partners = offer.map(|offer| {
        offer
            .receivers
            .iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>()
    });
    let answer =
        report(&proven, done).optional("offered to", partners.map(|names| names.join(", ")));
    if session.parameters.approvals <= 1 || !proven.verified.outcome.is_applied() {
        return Ok(answer);
    }

    Ok(match session.proposed_by(&proven, subject).await {
        Ok(None) => answer,
        Ok(Some(pending)) => answer
            .with_headline(format!(
                "pending, not active: {}",
                pending::effect(&pending)
            ))
            .field("pending rule", pending::short_id(&pending))
            .field("needs", "the approval of another owner's key, within a day")
            .field("next", pending::approve_command(&pending)),
        Err(failure) => answer
            .with_headline(
                "warning: the request was applied, but may be only a pending rule".into(),
            )
            .field(
                "because",
                format!("cannot read the pending rules: {failure}"),
            ),
    })
}

/// Says how a rule with this action wins against a stronger rule.
fn way_to_win(stronger: &RuleRow, action: RuleAction) -> String {
    match (0..=PRIORITY_MAX).find(|priority| !overrides(stronger, *priority, action)) {
        Some(priority) => format!("to make it win, repeat the command with --priority {priority}"),
        None => "no priority is higher, so lift the stronger rule".into(),
    }
}

/// Runs `cybermesh rule suspend`.
pub(super) async fn suspend(Suspend { ttl, switch }: &Suspend) -> Result<Answer, Failure> {
    let mut session = switch.operator.connect(Urgency::Urgent).await?;
    session.check_ttl("--ttl", *ttl)?;
    let terms = RuleRequest {
        ttl_ms: *ttl,
        ..session.terms(&switch.reason)
    };
    let event = rule_event(
        Some(RuleAction::Suspend),
        &Subject::automatic_rules(),
        &terms,
    )?;
    let proven = session.decide(event).await?;

    let scope = scope_label(&session.scope);
    let done = format!(
        "automatic rules and deny lists are suspended for {scope}, for {}",
        format_duration(*ttl)
    );
    // The hint comes second, so that it cannot delay the switch.
    Ok(report(&proven, done).optional("warning", switch.operator.warning(&session).await))
}

/// Runs `cybermesh rule resume`.
pub(super) async fn resume(switch: &Switch) -> Result<Answer, Failure> {
    let mut session = switch.operator.connect(Urgency::Urgent).await?;
    let remaining = session
        .wider_switch()
        .await
        .map(|(rule, as_of)| describe_switch(&rule, as_of.as_ref()));
    let event = session.lift(
        RuleAction::Suspend,
        &Subject::automatic_rules(),
        &switch.reason,
    )?;
    let proven = session.decide(event).await?;

    let scope = scope_label(&session.scope);
    let mut answer = report(&proven, format!("kill switch lifted for {scope}"));
    if proven.verified.outcome == Code::RuleUnknown {
        answer = answer.with_headline(format!("no kill switch stands for {scope}"));
    }
    let Some(remaining) = remaining else {
        return Ok(answer);
    };
    Ok(answer.labelled_field("still active", "still_in_force", remaining))
}
