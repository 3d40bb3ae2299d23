//! `cybermesh rule`: lists the active rules, and explains why a subject is blocked.

use clap::{Args, Subcommand};
use cybermesh_client::{Client, ProvenRules};
use cybermesh_executor::protected::Protected;
use cybermesh_executor::rows::{Origin, RuleAction, RuleRow};
use cybermesh_executor::score::Corroboration;
use cybermesh_executor::subject::Subject;
use cybermesh_executor::winner::ranked;
use cybermesh_proto::ItemId;
use cybermesh_proto::access::ALL_TENANTS;
use cybermesh_service::Failure;
use cybermesh_service::process::block_on;
use cybermesh_service::time::utc_from_ms;

use super::nodes::{NodeArgs, as_of};
use super::operator;
use super::outcome::event_of;
use super::output::{Answer, plural};
use super::rows::{Score, format_bp, scores, verdict_label};
use super::rule_rows::{Target, complete_for, creator, line, reason, scope_label, subject_label, until};

#[derive(Subcommand)]
pub(super) enum Command {
    /// List the active rules, with the proof that none is missing.
    List(List),
    /// Explain whether and why a subject is blocked, with the rule, its supporting events and the proven
    /// height.
    Explain(Explain),
    /// Block a subject: sign the request with an operator's key, send it, and wait for its outcome.
    Deny(operator::Create),
    /// Allow a subject, overriding all rules of lower priority.
    Allow(operator::Create),
    /// Put a subject in quarantine.
    Quarantine(operator::Create),
    /// Remove a rule that an operator created.
    ///
    /// An automatic rule cannot be lifted: override it with `rule allow`, or refute its findings with `event
    /// judge`.
    Lift(operator::Lift),
}

#[derive(Args)]
pub(super) struct List {
    /// List only the rules that bind this tenant. By default, the command lists all rules that you may read.
    #[arg(long)]
    tenant: Option<String>,
    #[command(flatten)]
    nodes: NodeArgs,
}

#[derive(Args)]
pub(super) struct Explain {
    #[command(flatten)]
    target: Target,
    /// Consider only the rules and the score that apply to this tenant.
    #[arg(long)]
    tenant: Option<String>,
    #[command(flatten)]
    nodes: NodeArgs,
}

pub(super) fn run(command: &Command) -> Result<Answer, Failure> {
    match command {
        Command::List(list) => list_rules(list),
        Command::Explain(explain) => explain_subject(explain),
        Command::Deny(create) => operator::create(create, RuleAction::Deny),
        Command::Allow(create) => operator::create(create, RuleAction::Allow),
        Command::Quarantine(create) => operator::create(create, RuleAction::Quarantine),
        Command::Lift(lift) => operator::lift(lift),
    }
}

fn list_rules(list: &List) -> Result<Answer, Failure> {
    let cluster = list.nodes.find()?;
    block_on(async {
        let proven = cluster.client().await?.rules(list.tenant.as_deref()).await?;
        let lines = proven.rules.iter().map(line).collect();
        let answer = with_proof(Answer::new(plural(proven.rules.len(), "active rule")), &proven);
        Ok(answer.table(
            "rules",
            &["subject", "action", "for", "priority", "made by", "until", "reason"],
            lines,
        ))
    })
}

fn with_proof(answer: Answer, list: &ProvenRules) -> Answer {
    answer.field("proven", as_of(&list.decision)).field("complete for", complete_for(list))
}

fn explain_subject(explain: &Explain) -> Result<Answer, Failure> {
    let subject = explain.target.read()?;
    let kind = subject.kind.as_str();
    let value = subject.value.as_str();
    let cluster = explain.nodes.find()?;
    block_on(async {
        let mut client = cluster.client().await?;
        let tenant = explain.tenant.as_deref();
        let read = async |client: &mut Client| {
            let list = client.rules_once(tenant).await?;
            let scores = scores(client, &subject, tenant, list.decision.height.get()).await?;
            Ok((list, scores))
        };
        let (list, scores) = client.at_one_height(read).await?;
        let now_ms = list.decision.time_us.get() / 1000;
        let rules = ranked(list.matching(&subject), tenant, now_ms);
        let named = format!("{kind} {value}");
        let Some(&first) = rules.first() else {
            return Ok(with_proof(explain_no_rule(&client, tenant, &subject, &scores), &list));
        };
        let effect = match first.action {
            RuleAction::Deny => "is blocked",
            RuleAction::Allow => "is allowed",
            RuleAction::Quarantine => "is in quarantine",
        };
        let mut result = format!("{named} {effect}");
        let differs = |rule: &&RuleRow| rule.scope != first.scope && rule.action != first.action;
        if explain.tenant.is_none() && first.scope.as_str() != "*" && rules.iter().any(differs) {
            let tenant = first.scope.as_str();
            result = format!("{result} for tenant {tenant}; ask about another tenant with --tenant");
        }
        let mut answer = Answer::new(result)
            .field(
                "rule",
                format!(
                    "{} {}, for {}",
                    first.action.name(),
                    subject_label(first),
                    scope_label(first.scope.as_str())
                ),
            )
            .field("made by", creator(first))
            .field("reason", reason(first))
            .field_as("since", utc_from_ms(first.made_ms), first.made_ms)
            .field_as("until", until(first, now_ms), first.expires_ms);
        let score = score_behind(first, &scores);
        if let Some(score) = score {
            answer = with_score(answer, score);
            if first.origin == Origin::Automatic {
                // The reason dates from when the rule was made; verdicts may have come since.
                answer = answer.field("support now", support(score));
            }
        }
        let events = events(&mut client, first, score).await?;
        let columns = ["event", "type", "severity", "producer", "decided at", "verdict"];
        let answer = with_proof(answer, &list).table("rests on", &columns, events);
        let others = rules.into_iter().skip(1).map(line).collect();
        Ok(answer.table(
            "weaker rules",
            &["subject", "action", "for", "priority", "made by", "until", "reason"],
            others,
        ))
    })
}

/// Returns the score in use for the tenant of a rule. For a rule for all tenants, that score is the highest one.
fn score_behind<'a>(rule: &RuleRow, scores: &'a [Score]) -> Option<&'a Score> {
    let scope = rule.scope.as_str();
    let applies = |score: &Score| scope == ALL_TENANTS || score.scope == score.parameters.score_scope(scope);
    scores.iter().find(|score| score.is_in_use() && applies(score))
}

fn with_score(answer: Answer, score: &Score) -> Answer {
    let answer = answer.field("score", format_bp(score.basis_points()));
    if score.exists() { answer.field("score of", scope_label(&score.scope)) } else { answer }
}

/// Explains why no rule applies.
fn explain_no_rule(client: &Client, tenant: Option<&str>, subject: &Subject, scores: &[Score]) -> Answer {
    let score = scores.iter().find(|score| score.is_in_use());
    // The rule of the joint score can bind a single tenant.
    let bound = score.and_then(|score| score.record.rule.as_ref()).map(|scope| scope.as_str());
    let binds_another =
        bound.zip(tenant).is_some_and(|(bound, tenant)| bound != tenant && bound != ALL_TENANTS);
    let because = if binds_another {
        "the automatic rule applies to another tenant".to_owned()
    } else if Protected::new(&client.light_client().genesis().genesis().protected).covers(subject) {
        "the subject is protected".to_owned()
    } else {
        score.map_or_else(|| "this client can read no score of the subject".to_owned(), missing_condition)
    };
    let mut answer =
        Answer::new(format!("no rule about {} {}", subject.kind.as_str(), subject.value.as_str()));
    if let Some(score) = score {
        answer = with_score(answer, score);
    }
    answer.field("because", because)
}

/// Names the first condition of an automatic rule that a score does not meet.
fn missing_condition(score: &Score) -> String {
    let found = corroboration(score);
    if u64::from(score.basis_points()) < score.parameters.deny_score {
        let needed = format_bp(u16::try_from(score.parameters.deny_score).unwrap_or(u16::MAX));
        format!("an automatic rule needs a score of {needed}")
    } else if !found.alone && u64::from(found.points) < score.parameters.corroboration {
        format!("too few producers agree: {}", support(score))
    } else {
        format!(
            "only a new finding or verdict creates an automatic rule or renews an expired rule, and only while \
             its scope has fewer than {} automatic rules (rules_max)",
            score.parameters.rules_max
        )
    }
}

fn corroboration(score: &Score) -> Corroboration {
    score.record.corroboration(
        score.now_ms,
        score.parameters.half_life_ms,
        score.parameters.corroboration_floor,
    )
}

/// Describes how many producers currently support a rule, and their corroboration points.
fn support(score: &Score) -> String {
    let found = corroboration(score);
    let producers = plural(found.counting.len(), "producer");
    if found.alone {
        format!("{producers}; at least one needs no corroboration")
    } else if u64::from(found.points) < score.parameters.corroboration {
        format!("{producers}, {} of {} points of corroboration", found.points, score.parameters.corroboration)
    } else {
        producers
    }
}

/// Returns a table row for each supporting event of a rule, after verifying the event's receipt.
async fn events(
    client: &mut Client,
    rule: &RuleRow,
    score: Option<&Score>,
) -> Result<Vec<Vec<String>>, Failure> {
    let mut rows = Vec::new();
    for id in rule.rests_on.iter() {
        rows.push(event(client, *id, score).await?);
    }
    Ok(rows)
}

async fn event(client: &mut Client, id: ItemId, score: Option<&Score>) -> Result<Vec<String>, Failure> {
    let found = match client.item(id, 0).await {
        Ok(Some(found)) => found,
        Ok(None) => return Ok(vec![id.to_string(), "no longer stored on this node, or not visible".into()]),
        // A client may read rules without the right to read events.
        Err(error) if error.is_denial() => return Ok(vec![id.to_string(), "not visible".into()]),
        Err(error) => return Err(error.into()),
    };
    let Some(event) = event_of(&found)? else { return Ok(vec![id.to_string(), "not an event".into()]) };
    let finding = score.and_then(|score| score.record.contributions.iter().find(|one| one.event == id));
    let height = found.verified.height;
    let producer = event.producer().to_string();
    let short = producer.chars().take(16).collect();
    let event = event.event();
    Ok(vec![
        id.to_string(),
        event.r#type.clone(),
        event.severity_id.to_string(),
        short,
        format!("height {height}"),
        finding.map_or("–", |finding| verdict_label(finding.verdict)).to_owned(),
    ])
}
