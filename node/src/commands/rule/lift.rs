//! `cybermesh rule lift`: ends a rule, and with `--false-positive` also refutes the events behind
//! it.

use std::time::Duration;

use clap::Args;
use cybermesh_model::rows::RuleRow;
use cybermesh_model::subject::Subject;
use cybermesh_operator::{
    LiftTarget, Session, Urgency, hint, list_advice, scope_label, step_result, survives_lift,
};
use cybermesh_service::{Exit, Failure};

use super::request::{Scoped, send};
use crate::shared::rule_rows::{Target, describe_rule};
use crate::terminal::Answer;

#[derive(Args)]
pub(super) struct Lift {
    #[command(flatten)]
    target: Target,
    /// Human-readable reason, up to 256 bytes.
    #[arg(long, required_unless_present_any = ["false_positive", "allow"])]
    reason: Option<String>,
    /// Which rule to lift if there are several.
    #[arg(long, value_parser = ["deny", "allow", "quarantine"], hide_possible_values = true)]
    action: Option<String>,
    /// Also mark the events behind the ban as false positives.
    ///
    /// This covers the events cited by the subject's rules and score. The offense no longer counts
    /// against the subject, and counts against the detector instead. All of the subject's deny and
    /// quarantine rules are lifted, including pending ones.
    #[arg(long, conflicts_with = "action")]
    false_positive: bool,
    /// Also allow the subject for this long, such as 24h.
    ///
    /// This keeps the same mistake from blocking it again. If an IPv6 address is blocked as part of
    /// its /64, the whole /64 is allowed.
    #[arg(long, value_name = "TIME", requires = "false_positive", value_parser = cybermesh_service::time::duration_ms)]
    #[arg(conflicts_with = "action")]
    allow: Option<u64>,
    #[command(flatten)]
    operator: Scoped,
}

pub(super) async fn run(arguments: &Lift) -> Result<Answer, Failure> {
    let Lift {
        target,
        reason,
        action,
        allow,
        operator,
        ..
    } = arguments;
    let subject = target.read()?;
    let mut session = operator.connect(Urgency::Urgent).await?;
    let scope = session.scope.clone();
    let reason = reason.as_deref().unwrap_or("false positive");
    let named = target
        .persons
        .subject(subject, Some(&scope), allow.map(Duration::from_millis))?;
    if arguments.false_positive {
        return false_positive(&mut session, &named, reason, *allow).await;
    }

    let target = session.find_target(&named, action.as_deref()).await?;
    let event = session.lift_of(&target, reason)?;
    let LiftTarget {
        subject, action, ..
    } = target;
    let done = format!(
        "rule lifted: {} {subject}, for {}",
        action.name(),
        scope_label(&scope)
    );
    let answer = send(&mut session, event, &subject, done).await?;

    // The hint reads all rules, so it comes second.
    let stays = |rule: &RuleRow| survives_lift(rule, action, &subject, &scope);
    let Some(rule) = hint(session.strongest(&named, stays)).await.flatten() else {
        return Ok(answer);
    };
    let answer = answer.labelled_field(
        "still active",
        "still_in_force",
        describe_rule(&(&rule).into()),
    );
    Ok(answer.optional("advice", list_advice(&rule)))
}

async fn false_positive(
    session: &mut Session,
    named: &Subject,
    reason: &str,
    allow_ms: Option<u64>,
) -> Result<Answer, Failure> {
    let (subject, steps) = session.false_positive(named, reason, allow_ms).await?;

    let mut answer = Answer::new(format!(
        "false positive: {subject}, for {}",
        scope_label(&session.scope)
    ));
    let mut rows = Vec::new();
    let mut has_sent = false;
    for (step, event) in steps {
        let may_be_pending =
            allow_ms.is_some() && rows.is_empty() && session.far_reach(&subject).is_some();
        if has_sent && session.is_needless_lift(&event).await {
            rows.push(vec![step, "none was left".into()]);
            continue;
        }

        let proven = session.decide(event).await?;
        let outcome = proven.verified.outcome;
        let result = match step_result(outcome) {
            None => {
                answer = answer
                    .with_headline(format!("a step ended with {outcome}"))
                    .with_exit(Exit::Error);
                format!("{} {}", outcome.meaning(), outcome.remedy())
            }
            Some(words) if may_be_pending => {
                match hint(session.proposed_by(&proven, &subject)).await {
                    Some(Some(_)) => "pending; it needs a second operator".into(),
                    Some(None) => words.into(),
                    None => "active or pending; see `cybermesh rule list --pending`".into(),
                }
            }
            Some(words) => words.into(),
        };
        rows.push(vec![step, result]);
        has_sent = true;
    }

    let now = session.summary_after(named).await;
    Ok(answer
        .optional("now", now)
        .table("steps", &["step", "result"], rows))
}
