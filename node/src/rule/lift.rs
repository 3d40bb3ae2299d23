//! `cybermesh rule lift`: ends a rule, and with `--false-positive` also refutes the events behind it.

use std::time::Duration;

use clap::{Args, ValueEnum};
use cybermesh_api::pb;
use cybermesh_model::protected::is_wider;
use cybermesh_model::rows::{Origin, RuleAction, RuleRow, keys};
use cybermesh_model::score::SubjectRow;
use cybermesh_model::subject::Subject;
use cybermesh_proto::Code;
use cybermesh_proto::message::pb::event::v1::{Event, RuleRequest};
use cybermesh_service::process::block_on;
use cybermesh_service::time::format_duration;
use cybermesh_service::{Exit, Failure};
use cybermesh_terminal::Answer;

use super::request::{PRIORITY_DEFAULT, ScopeArg, VerdictArg, check_verdict_scope, describe};
use crate::shared::operator_session::{Operator, OperatorSession, rule_event};
use crate::shared::rule_rows::{Target, describe_rule, scope_label, strongest};
use crate::shared::{outcome, pending};

#[derive(Args)]
pub(crate) struct Lift {
    #[command(flatten)]
    target: Target,
    /// Human-readable reason, up to 256 bytes.
    #[arg(long, required_unless_present_any = ["false_positive", "allow"])]
    reason: Option<String>,
    #[command(flatten)]
    scope: ScopeArg,
    /// The rule to lift, if the subject has several.
    #[arg(long, value_enum)]
    action: Option<ActionArg>,
    /// Judge the events that the subject's rules and score cite as false positives. That takes the offence back, and counts
    /// against the detector. All its denies and quarantines end, also pending ones.
    #[arg(long, conflicts_with = "action")]
    false_positive: bool,
    /// Also allow the subject for this time, such as 24h, so that the same mistake cannot block it again. An IPv6 address
    /// that is blocked by its /64 is allowed with that /64.
    #[arg(long, value_name = "TIME", requires = "false_positive", value_parser = cybermesh_service::time::duration_ms)]
    allow: Option<u64>,
    #[command(flatten)]
    operator: Operator,
}

#[derive(Clone, Copy, ValueEnum)]
enum ActionArg {
    Deny,
    Allow,
    Quarantine,
}

pub(crate) fn run(arguments: &Lift) -> Result<Answer, Failure> {
    let subject = arguments.target.read()?;
    block_on(async {
        let mut sender = arguments.operator.connect().await?;
        let mut payload =
            arguments.scope.payload(arguments.reason.as_deref().unwrap_or("false positive"), &sender);
        let keep = arguments.allow.map(Duration::from_millis);
        let named = arguments.target.persons.subject(subject, Some(&payload.scope), keep)?;
        if arguments.false_positive {
            return false_positive(&mut sender, &named, &payload, arguments.allow).await;
        }

        let chosen = arguments.action.map(|action| match action {
            ActionArg::Deny => RuleAction::Deny,
            ActionArg::Allow => RuleAction::Allow,
            ActionArg::Quarantine => RuleAction::Quarantine,
        });
        let (subject, action) = find_target(&mut sender, &named, &payload.scope, chosen).await?;
        payload.action = u8::from(action).into();
        let done = format!("rule lifted: {}", describe(action, &subject, &payload.scope));
        let remaining = strongest(&mut sender.client, &named, &payload.scope, |rule| {
            let is_target = rule.subject == subject && rule.scope.as_str() == payload.scope;
            !is_target || rule.action != action || rule.list.is_some()
        })
        .await;
        let answer =
            sender.request(rule_event(None, &subject, &payload)?, &subject, &payload.scope, done).await?;
        let Some(rule) = remaining else { return Ok(answer) };
        Ok(answer
            .field("still in force", describe_rule(&(&rule).into()))
            .optional("advice", list_advice(&rule)))
    })
}

/// Says how to undo a rule, if it is the entry of a list.
fn list_advice(rule: &RuleRow) -> Option<String> {
    let opposite = if rule.action.blocks() { "allow" } else { "deny" };
    Some(format!(
        "list {} has {}, and a lift changes no list; use `cybermesh rule {opposite}` with a long --ttl, or sync a file without that entry",
        rule.list.as_ref()?,
        rule.subject.value
    ))
}

/// Allows the subject, refutes the cited events, and lifts what no verdict ends. Each step waits for the one before: the
/// `allow` ends the harm at once, and after a lift no rule would cite the events any more.
async fn false_positive(
    sender: &mut OperatorSession,
    named: &Subject,
    payload: &RuleRequest,
    allow_ms: Option<u64>,
) -> Result<Answer, Failure> {
    let scope = &payload.scope;
    check_verdict_scope(sender, scope)?;
    let mut steps = steps_for(sender, named, payload).await?;
    let mut subject = named.clone();
    let network = named.of_attacker();
    if network != *named {
        let of_network = steps_for(sender, &network, payload).await?;
        if !of_network.is_empty() {
            subject = network;
        }
        steps.extend(of_network);
    }
    // A mistyped address must not get an `allow`.
    if let Some(ttl_ms) = allow_ms
        && !steps.is_empty()
    {
        sender.check_ttl("--allow", ttl_ms).await?;
        let request = RuleRequest { ttl_ms, priority: PRIORITY_DEFAULT, ..payload.clone() };
        let allow = rule_event(Some(RuleAction::Allow), &subject, &request)?;
        steps.insert(0, (format!("allow for {}", format_duration(ttl_ms)), allow));
    }

    let mut answer = Answer::new(format!(
        "false positive: {} {}, for {}",
        subject.kind,
        subject.value,
        scope_label(scope)
    ));
    let mut rows = Vec::new();
    let mut last = None;
    for (step, event) in steps {
        let may_be_pending = allow_ms.is_some() && rows.is_empty() && is_wider(&subject, 16, 48);
        let proven = sender.decide(event).await?;
        let outcome = proven.verified.outcome;
        let result = match outcome.code() {
            Some(Code::RuleUnknown) => "none was left".into(),
            Some(Code::VerdictRecorded) => "recorded; nothing else changed".into(),
            _ if !outcome.is_applied() => {
                answer = answer.with_headline(format!("a step ended with {outcome}")).with_exit(Exit::Error);
                format!("{} {}", outcome.meaning(), outcome.remedy())
            }
            _ if may_be_pending && sender.proposed_by(&proven, &subject, scope).await?.is_some() => {
                "pending; it needs a second operator".into()
            }
            _ => "done".into(),
        };
        rows.push(vec![step, result]);
        last = Some(proven);
    }
    let Some(last) = last else { return Err(no_rule(sender, named, scope).await) };
    let now = sender.summary_after(&last, named, scope).await;
    Ok(answer.optional("now", now).table("steps", &["step", "result"], rows))
}

/// Returns the verdicts and the lifts that free a subject, each with its description.
async fn steps_for(
    sender: &mut OperatorSession,
    subject: &Subject,
    payload: &RuleRequest,
) -> Result<Vec<(String, Event)>, Failure> {
    let mut blocks = rules_of(sender, subject, &payload.scope).await?;
    blocks.retain(|rule| rule.action() != pb::RuleAction::Allow);
    let mut findings = Vec::new();
    for rule in blocks.iter().filter(|rule| rule.cause.is_some()) {
        // An approved rule cites its approval last.
        let cited = rule.rests_on.len().saturating_sub(rule.by.is_some().into());
        for id in rule.rests_on.iter().take(cited) {
            findings.push(outcome::identity(id)?);
        }
    }
    // With these entries left, the next event would block the subject again by its score.
    let row = sender.client.row(keys::score(&payload.scope, subject), 0).await?;
    if let (Some(score), false) = (row.read::<SubjectRow>()?, blocks.is_empty()) {
        findings.extend(score.entries.iter().map(|entry| entry.event));
    }

    let mut steps = Vec::new();
    for id in findings {
        let step = (format!("refute {id}"), VerdictArg::FalsePositive.event(subject, id));
        if !steps.contains(&step) {
            steps.push(step);
        }
    }
    for action in actions(&blocks) {
        let request = RuleRequest { action: u8::from(action).into(), ..payload.clone() };
        steps.push((format!("lift any other {}", action.name()), rule_event(None, subject, &request)?));
    }
    Ok(steps)
}

/// Returns what a lift of exactly this subject and scope can end: rules, pending rules and the offer.
async fn rules_of(
    sender: &mut OperatorSession,
    subject: &Subject,
    scope: &str,
) -> Result<Vec<pb::Rule>, Failure> {
    let offer = sender.offer(subject, scope).await?;
    let mut found = Vec::from_iter(offer.map(|offer| pb::Rule::from(&offer.rule)));
    for action in [RuleAction::Deny, RuleAction::Allow, RuleAction::Quarantine] {
        for origin in [Origin::Requested, Origin::Policy, Origin::Shared] {
            let row = sender.client.row(keys::rule(subject, scope, origin, action.into()), 0).await?;
            found.extend(row.read::<RuleRow>()?.as_ref().map(pb::Rule::from));
        }
    }
    match sender.pending_rules(subject, scope).await {
        Err(failure) if failure.exit == Exit::Access => {}
        list => found.extend(list?.pending_rules.iter().map(pending::rule)),
    }
    found.retain(|rule| rule.list.is_none());
    Ok(found)
}

fn actions(rules: &[pb::Rule]) -> Vec<RuleAction> {
    let all = RuleAction::ALL.into_iter();
    all.filter(|action| rules.iter().any(|rule| rule.action == *action as i32)).collect()
}

/// Returns the subject and the action to lift. An IPv6 address without such a rule stands for its /64.
async fn find_target(
    sender: &mut OperatorSession,
    named: &Subject,
    scope: &str,
    chosen: Option<RuleAction>,
) -> Result<(Subject, RuleAction), Failure> {
    let mut subjects = vec![named.clone(), named.of_attacker()];
    subjects.dedup();
    for subject in subjects {
        let mut found = actions(&rules_of(sender, &subject, scope).await?);
        found.retain(|action| chosen.is_none_or(|chosen| chosen == *action));
        match found.as_slice() {
            [] => {}
            [action] => return Ok((subject, *action)),
            several => {
                let actions: Vec<_> = several.iter().map(|action| action.name()).collect();
                let what = format!("{} has several rules: {}", subject.value, actions.join(", "));
                return Err(Failure::usage(what, "choose one with --action"));
            }
        }
    }
    // The client may lack the right to read a pending rule or an offer.
    let Some(action) = chosen else { return Err(no_rule(sender, named, scope).await) };
    Ok((named.clone(), action))
}

async fn no_rule(sender: &mut OperatorSession, subject: &Subject, scope: &str) -> Failure {
    let winner = strongest(&mut sender.client, subject, scope, |_| true).await;
    let remedy = winner.as_ref().and_then(list_advice).unwrap_or_else(|| {
        "`cybermesh rule explain` shows the rules that cover it; name a rule's prefix instead, or its scope with --scope".into()
    });
    let what = format!("{} has no rule for {} that a lift ends", subject.value, scope_label(scope));
    Failure::not_found(what).with_remedy(remedy)
}
