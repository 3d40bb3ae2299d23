//! `cybermesh rule approve`: approves one pending rule, or all that a policy's budget has held
//! back.

use clap::Args;
use clap::builder::ArgPredicate;
use cybermesh_answers::{pb, plural};
use cybermesh_client::prefix::Prefix;
use cybermesh_model::rows::Held;
use cybermesh_operator::Urgency;
use cybermesh_operator::{address_count, creator, scope_label};
use cybermesh_proto::{Code, Outcome};
use cybermesh_service::{Exit, Failure};

use super::request::{Scoped, send};
use crate::shared::pending::{self, ID_DIGITS};
use crate::shared::rule_rows::Target;
use crate::terminal::Answer;

#[derive(Args)]
#[command(mut_arg("subject", |subject| subject.required(false).required_unless_present("policy").default_value_if("policy", ArgPredicate::IsPresent, "")))]
pub(super) struct Approve {
    #[command(flatten)]
    target: Target,
    /// Approve all rules held back only by this policy's max_blocks.
    ///
    /// Use this instead of a subject. Rules for an entire /48 are never included.
    #[arg(long, value_name = "NAME", conflicts_with_all = ["subject", "kind", "id", "action"])]
    policy: Option<String>,
    /// Show the rules that would be approved, without approving them.
    #[arg(long)]
    dry_run: bool,
    /// The ID from `rule list --pending` (at least 32 digits).
    ///
    /// If omitted, the command shows the subject's pending rule and fails. A rule's ID changes
    /// whenever the rule does.
    #[arg(long, value_parser = parse_id)]
    id: Option<Prefix>,
    /// Only approve pending rules with this action.
    #[arg(long, value_parser = ["deny", "allow", "quarantine", "lift"], hide_possible_values = true)]
    action: Option<String>,
    #[command(flatten)]
    operator: Scoped,
}

fn parse_id(text: &str) -> Result<Prefix, String> {
    match Prefix::parse(text) {
        Some(id) if text.len() >= ID_DIGITS => Ok(id),
        _ => Err(format!(
            "write at least the first {ID_DIGITS} hex digits of the id"
        )),
    }
}

/// Runs `cybermesh rule approve`.
pub(super) async fn run(arguments: &Approve) -> Result<Answer, Failure> {
    let Approve {
        target,
        policy,
        dry_run,
        id,
        action,
        operator,
    } = arguments;
    if let Some(policy) = policy {
        return approve_held_back(arguments, policy).await;
    }

    let subject = target.read()?;
    let mut session = operator.connect(Urgency::Normal).await?;
    let mut subject = target
        .persons
        .subject(subject, Some(&session.scope), None)?;
    let mut found = session.pending_rules(Some(&subject)).await?.pending_rules;
    if found.is_empty() {
        subject = subject.of_attacker();
        found = session.pending_rules(Some(&subject)).await?.pending_rules;
    }

    found.retain(|pending| {
        id.as_ref()
            .is_none_or(|id| pending.id.starts_with(&id.to_string()))
    });
    found.retain(|pending| {
        action
            .as_ref()
            .is_none_or(|action| action == pending::action(pending))
    });
    let [pending] = found.as_slice() else {
        let name = format!("{} for {}", subject.value, scope_label(&session.scope));
        let remedy = "take --scope and --id from `cybermesh rule list --pending`";
        return Err(match found.len() {
            0 => Failure::not_found(format!("{name} has no such pending rule")).with_remedy(remedy),
            count => Failure::usage(format!("{name} has {count} pending rules"), remedy),
        });
    };

    let effect = pending::effect(pending);
    if *dry_run || id.is_none() {
        let start = if *dry_run {
            "would approve"
        } else {
            "not approved without --id"
        };
        let rule = pending::rule(pending);
        let answer = Answer::new(format!("{start}: {effect}"))
            .optional(
                "attack",
                rule.attack()
                    .map(|attack| format!("{attack} (reported by the node, and not verified)")),
            )
            .optional("addresses", address_count(&subject))
            .field("proposed by", creator(&rule))
            .field("reason", rule.reason)
            .field("pending because", &pending.held)
            .optional("open until", pending.expires_at)
            .field("id", pending::short_id(pending))
            .field("next", pending::approve_command(pending));
        return Ok(if *dry_run {
            answer
        } else {
            answer.with_exit(Exit::Usage)
        });
    }

    let event = session.approval(pending, "approved")?;
    Ok(pending::with_table(
        send(&mut session, event, &subject, format!("approved: {effect}")).await?,
        &found,
    ))
}

/// Approves the listed rules by their ids, so that a rule which appears meanwhile stays pending.
async fn approve_held_back(arguments: &Approve, policy: &str) -> Result<Answer, Failure> {
    let mut session = arguments.operator.connect(Urgency::Normal).await?;
    let mut found = session.pending_rules(None).await?.pending_rules;
    let ids = [
        policy.to_owned(),
        format!("*/{policy}"),
        format!("{}/{policy}", session.scope),
    ];
    let question = pb::ListPoliciesRequest {
        tenant: session.scope.clone(),
        ..Default::default()
    };
    if session
        .cluster
        .ask(question)
        .await?
        .policies
        .iter()
        .all(|known| !ids.contains(&known.policy))
    {
        return Err(Failure::not_found(format!("found no policy {policy}"))
            .with_remedy("see `cybermesh policy list`"));
    }

    found.retain(|pending| {
        pending::rule(pending)
            .cause
            .is_some_and(|cause| ids.contains(&cause.policy))
    });
    let held_back: Vec<_> = found
        .extract_if(.., |pending| pending.held == Held::TooMany.name())
        .collect();
    let count = plural(held_back.len(), "rule");
    let others = format!(
        "{} with other reasons; see `cybermesh rule list --pending`",
        plural(found.len(), "rule")
    );
    let answer = Answer::new(format!(
        "max_blocks holds back {count} of the policy {policy}"
    ))
    .optional("left pending", (!found.is_empty()).then_some(others));
    let answer = pending::with_table(answer, &held_back);
    if arguments.dry_run || held_back.is_empty() {
        return Ok(answer);
    }

    let events = held_back
        .iter()
        .map(|pending| session.approval(pending, "approved beyond max_blocks"));
    let events = events.collect::<Result<Vec<_>, _>>()?;
    let decided = session.decide_all(&events).await?;
    let mut outcomes = session.outcomes(&decided).await?;
    outcomes.resize(events.len(), Outcome::of(Code::EventSeqUsed));

    let approved = outcomes.iter().filter(|code| code.is_applied()).count();
    let answer = answer.with_headline(format!(
        "approved {approved} of {count} of the policy {policy}"
    ));
    let Some(code) = outcomes.iter().find(|code| !code.is_applied()) else {
        return Ok(answer);
    };
    Ok(answer
        .field("first failure", format!("{code}: {}", code.meaning()))
        .with_exit(Exit::Error))
}
