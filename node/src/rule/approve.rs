//! `cybermesh rule approve`: approves one pending rule, or all that a policy's budget has held back.

use clap::Args;
use clap::builder::ArgPredicate;
use cybermesh_answers::plural;
use cybermesh_api::pb;
use cybermesh_model::rows::Held;
use cybermesh_proto::message::pb::event::v1::RuleRequest;
use cybermesh_proto::{Code, Outcome};
use cybermesh_service::process::block_on;
use cybermesh_service::{Exit, Failure};
use cybermesh_terminal::Answer;

use super::request::ScopeArg;
use crate::shared::operator_session::{Operator, rule_event};
use crate::shared::rule_rows::{Target, parse_subject, scope_label};
use crate::shared::{outcome, pending};

#[derive(Args)]
#[command(mut_arg("subject", |subject| subject.required(false).required_unless_present("policy").default_value_if("policy", ArgPredicate::IsPresent, "")))]
pub(crate) struct Approve {
    #[command(flatten)]
    target: Target,
    /// Instead of one subject's rule, show and approve all rules of this policy that only its max_blocks has held back.
    /// A whole /48 is never among them.
    #[arg(long, value_name = "NAME", conflicts_with_all = ["subject", "kind", "id", "action"])]
    policy: Option<String>,
    /// Only show the rules that the command would approve.
    #[arg(long)]
    dry_run: bool,
    /// The id that `rule list --pending` shows. With it, the command fails if the pending rule has changed since.
    #[arg(long)]
    id: Option<String>,
    /// Approve only a pending rule to do this.
    #[arg(long, value_parser = ["deny", "allow", "quarantine", "lift"])]
    action: Option<String>,
    #[command(flatten)]
    scope: ScopeArg,
    #[command(flatten)]
    operator: Operator,
}

/// Runs `cybermesh rule approve`.
pub(crate) fn run(arguments: &Approve) -> Result<Answer, Failure> {
    if let Some(policy) = &arguments.policy {
        return block_on(approve_held_back(arguments, policy));
    }
    let Approve { target, id, action, scope, operator, .. } = arguments;
    let subject = target.read()?;
    block_on(async {
        let mut sender = operator.connect().await?;
        let payload = scope.payload("approved", &sender);
        let mut subject = target.persons.subject(subject, Some(&payload.scope), None)?;
        let mut found = sender.pending_rules(&subject, &payload.scope).await?.pending_rules;
        if found.is_empty() {
            subject = subject.of_attacker();
            found = sender.pending_rules(&subject, &payload.scope).await?.pending_rules;
        }
        found.retain(|pending| {
            id.as_ref().is_none_or(|id| *id == pending::short_id(pending) || *id == pending.id)
        });
        found.retain(|pending| action.as_ref().is_none_or(|action| action == pending::action(pending)));
        let [pending] = found.as_slice() else {
            let name = format!("{} for {}", subject.value, scope_label(&payload.scope));
            let remedy = "take --scope and --id from `cybermesh rule list --pending`";
            return Err(match found.len() {
                0 => Failure::not_found(format!("{name} has no such pending rule")).with_remedy(remedy),
                count => Failure::usage(format!("{name} has {count} pending rules"), remedy),
            });
        };
        if arguments.dry_run {
            return Ok(pending::with_table(
                Answer::new(format!("would approve: {}", pending::effect(pending))),
                &found,
            ));
        }
        let done = format!("approved: {}", pending::effect(pending));
        let event = rule_event(None, &subject, &approval(pending, &payload)?)?;
        let answer = sender.request(event, &subject, &payload.scope, done).await?;
        Ok(pending::with_table(answer, &found))
    })
}

fn approval(pending: &pb::PendingRule, payload: &RuleRequest) -> Result<RuleRequest, Failure> {
    let id = outcome::identity(&pending.id)?;
    Ok(RuleRequest {
        action: pending::rule(pending).action,
        pending: id.0.as_bytes().to_vec(),
        ..payload.clone()
    })
}

/// Approves the listed rules by their ids, so that a rule which appears meanwhile stays pending.
async fn approve_held_back(arguments: &Approve, policy: &str) -> Result<Answer, Failure> {
    let mut sender = arguments.operator.connect().await?;
    let payload = arguments.scope.payload("approved beyond max_blocks", &sender);
    let question = pb::ListPendingRulesRequest { tenant: payload.scope.clone(), ..Default::default() };
    let mut found = sender.client.ask_all(question).await?.pending_rules;
    let ids = [policy.to_owned(), format!("*/{policy}"), format!("{}/{policy}", payload.scope)];
    let question = pb::ListPoliciesRequest { tenant: payload.scope.clone(), ..Default::default() };
    if sender.client.ask_all(question).await?.policies.iter().all(|known| !ids.contains(&known.policy)) {
        return Err(Failure::not_found(format!("found no policy {policy}"))
            .with_remedy("see `cybermesh policy list`"));
    }
    found.retain(|pending| {
        let rule = pending::rule(pending);
        rule.scope == payload.scope && rule.cause.is_some_and(|cause| ids.contains(&cause.policy))
    });
    let (held_back, others): (Vec<_>, Vec<_>) =
        found.into_iter().partition(|pending| pending.held == Held::TooMany.name());

    let count = plural(held_back.len(), "rule");
    let mut answer = pending::with_table(
        Answer::new(format!("max_blocks holds back {count} of the policy {policy}")),
        &held_back,
    );
    if !others.is_empty() {
        answer = answer.field(
            "left pending",
            format!(
                "{} with other reasons; see `cybermesh rule list --pending`",
                plural(others.len(), "rule")
            ),
        );
    }
    if arguments.dry_run || held_back.is_empty() {
        return Ok(answer);
    }

    let mut events = Vec::new();
    for pending in &held_back {
        let rule = pending::rule(pending);
        events.push(rule_event(
            None,
            &parse_subject(&rule.value, Some(&rule.kind))?,
            &approval(pending, &payload)?,
        )?);
    }
    let mut outcomes = vec![Outcome::of(Code::EventSeqUsed); events.len()];
    for (outcome, id) in outcomes.iter_mut().zip(sender.decide_all(&events).await?) {
        *outcome = sender.outcome_at_own_node(id).await?;
    }
    let approved = outcomes.iter().filter(|code| code.is_applied()).count();
    let answer = answer.with_headline(format!("approved {approved} of {count} of the policy {policy}"));
    Ok(match outcomes.iter().find(|code| !code.is_applied()) {
        Some(code) => {
            answer.field("first failure", format!("{code}: {}", code.meaning())).with_exit(Exit::Error)
        }
        None => answer,
    })
}
