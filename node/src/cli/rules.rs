//! `cybermesh rule`: which rules stand, and why a subject is blocked.

use clap::{Args, Subcommand};
use cybermesh_executor::protected::Protected;
use cybermesh_executor::rows::{Origin, RuleAction, RuleRow, Space, keys};
use cybermesh_executor::score::Corroboration;
use cybermesh_executor::subject::Subject;
use cybermesh_proto::agree::Decision;
use cybermesh_proto::{Code, ItemId, Refusal};

use super::failure::Failure;
use super::nodes::{NodeArgs, as_of, block_on};
use super::operator;
use super::outcome::event_of;
use super::output::Answer;
use super::rows::{Score, points, score, verdict_label};
use super::rule_rows::{Target, creator, line, precedence, reason, rule, scope_label, subject_label, until};
use crate::client::{Client, ClientError};
use crate::time::utc_from_ms;

/// 10,000 rules in a list: more are for programs, which page by themselves.
const RULES_MAX: usize = 10_000;

#[derive(Subcommand)]
pub(super) enum Command {
    /// List the rules that stand.
    List(List),
    /// Say why a subject is blocked, or that it is not: the rule, the events it rests on, the proof.
    Explain(Explain),
    /// Block a subject: sign the request with an operator's key, send it, and wait for its outcome.
    Deny(operator::Create),
    /// Let a subject through, against all rules of lower priority.
    Allow(operator::Create),
    /// Put a subject in quarantine.
    Quarantine(operator::Create),
    /// End a rule that an operator made.
    ///
    /// An automatic rule cannot be lifted: override it with `rule allow`, or take its findings back with `event judge`.
    Lift(operator::Lift),
}

#[derive(Args)]
pub(super) struct List {
    #[command(flatten)]
    nodes: NodeArgs,
}

#[derive(Args)]
pub(super) struct Explain {
    #[command(flatten)]
    target: Target,
    /// Only rules that bind this tenant.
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
        let mut client = cluster.client().await?;
        let (mut from, below) = keys::below(Space::Rules, None);
        let mut rules = Vec::new();
        let mut height = 0;
        let mut decision = None;
        while rules.len() < RULES_MAX {
            let (at, rows, next) = client.rows((from, below.clone()), height).await?;
            rules.extend(rows.iter().map(rule).collect::<Result<Vec<_>, _>>()?);
            // All pages are of the height of the first one.
            height = at.height.get();
            decision.get_or_insert(at);
            let Some(next) = next else { break };
            from = next;
        }
        let lines = rules.iter().map(line).collect();
        let mut answer = Answer::new(format!("{} rules stand", rules.len()));
        if let Some(decision) = &decision {
            answer = answer.field("proven", as_of(decision));
        }
        let answer =
            answer.field("not proven", format!("that the list is complete: so says {}", client.name()));
        Ok(answer.table(
            "rules",
            &["subject", "says", "for", "priority", "made by", "until", "reason"],
            lines,
        ))
    })
}

fn explain_subject(explain: &Explain) -> Result<Answer, Failure> {
    let subject = explain.target.read()?;
    let kind = subject.kind.as_str();
    let value = subject.value.as_str();
    let cluster = explain.nodes.find()?;
    block_on(async {
        let mut client = cluster.client().await?;
        let (decision, rows) = client.rules(&subject).await?;
        let mut rules = rows.iter().map(rule).collect::<Result<Vec<_>, _>>()?;
        rules.retain(|rule| binds(rule, explain));
        rules.sort_by_key(|rule| std::cmp::Reverse((rule.priority, precedence(rule.action))));
        // All that is said is of one height.
        let score = score(&mut client, &subject, decision.height.get()).await?;
        let named = format!("{kind} {value}");
        let Some(first) = rules.first() else {
            return explain_no_rule(&mut client, explain, &subject, &decision, &score).await;
        };
        let effect = match first.action {
            RuleAction::Deny => "is blocked",
            RuleAction::Allow => "is let through",
            RuleAction::Quarantine => "is in quarantine",
        };
        let mut result = format!("{named} {effect}");
        let differs = |rule: &RuleRow| rule.scope != first.scope && rule.action != first.action;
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
            .field_as("until", until(first, decision.time_us.get() / 1000), first.expires_ms)
            .field("score", points(score.points()));
        if first.origin == Origin::Automatic {
            // The reason dates from when the rule was made; verdicts may have come since.
            answer = answer.field("support now", support(&score));
        }
        let events = events(&mut client, first, &score).await?;
        let columns = ["event", "type", "severity", "producer", "decided at", "verdict"];
        let answer = answer.field("proven", as_of(&decision)).table("rests on", &columns, events);
        let others = rules.iter().skip(1).map(line).collect();
        Ok(answer.table(
            "weaker rules",
            &["subject", "says", "for", "priority", "made by", "until", "reason"],
            others,
        ))
    })
}

/// That there is no rule by the score is proven; that nobody asked for one is what the node says.
async fn explain_no_rule(
    client: &mut Client,
    explain: &Explain,
    subject: &Subject,
    decision: &Decision,
    score: &Score,
) -> Result<Answer, Failure> {
    let automatic = client.row(keys::rule(subject, None), decision.height.get()).await?;
    if automatic.proof.value.is_some() && binds(&rule(&automatic.proof)?, explain) {
        let refusal = Refusal::new(Code::ApiArgument, "rules without the one by the score");
        return Err(ClientError::InvalidReply { node: client.name().to_owned(), refusal }.into());
    }
    let found = corroboration(score);
    let because = if automatic.proof.value.is_some() {
        "its automatic rule binds another tenant".to_owned()
    } else if Protected::new(&client.followed().genesis().genesis().protected).covers(subject) {
        "the subject is protected".to_owned()
    } else if u64::from(score.points()) < score.parameters.deny_score {
        let needed = points(u16::try_from(score.parameters.deny_score).unwrap_or(u16::MAX));
        format!("an automatic rule needs a score of {needed}")
    } else if !found.alone && u64::from(found.points) < score.parameters.corroboration {
        format!("too few producers agree: {}", support(score))
    } else {
        "only a new finding or verdict makes an automatic rule, also after one has expired".to_owned()
    };
    Ok(Answer::new(format!("no rule about {} {}", subject.kind.as_str(), subject.value.as_str()))
        .field("score", points(score.points()))
        .field("because", because)
        .field("proven", format!("no rule by its score; {}", as_of(decision)))
        .field(
            "not proven",
            format!("that no operator's rule or prefix covers it: so says {}", client.name()),
        ))
}

fn corroboration(score: &Score) -> Corroboration {
    score.record.corroboration(
        score.now_ms,
        score.parameters.half_life_ms,
        score.parameters.corroboration_floor,
    )
}

/// The producers whose findings count now, and their points of corroboration.
fn support(score: &Score) -> String {
    let found = corroboration(score);
    let count = found.counting.len();
    let producers = format!("{count} {}", if count == 1 { "producer" } else { "producers" });
    if found.alone {
        format!("{producers}; one may deny alone")
    } else if u64::from(found.points) < score.parameters.corroboration {
        format!("{producers}, {} of {} points of corroboration", found.points, score.parameters.corroboration)
    } else {
        producers
    }
}

/// Whether a rule binds whom it is asked for.
fn binds(rule: &RuleRow, explain: &Explain) -> bool {
    let scope = rule.scope.as_str();
    scope == "*" || explain.tenant.as_ref().is_none_or(|tenant| tenant == scope)
}

/// The events that a rule names, each with its receipt checked.
async fn events(client: &mut Client, rule: &RuleRow, score: &Score) -> Result<Vec<Vec<String>>, Failure> {
    let mut rows = Vec::new();
    for id in rule.rests_on.iter() {
        rows.push(event(client, *id, score).await?);
    }
    Ok(rows)
}

async fn event(client: &mut Client, id: ItemId, score: &Score) -> Result<Vec<String>, Failure> {
    let Some(found) = client.item(id, 0).await? else {
        return Ok(vec![id.to_string(), "no longer kept here".into()]);
    };
    let Some(event) = event_of(&found)? else { return Ok(vec![id.to_string(), "not an event".into()]) };
    let finding = score.record.contributions.iter().find(|one| one.event == id);
    let height = found.verdict.height;
    let producer = event.producer().to_string();
    let short = producer.chars().take(16).collect();
    let event = event.event();
    Ok(vec![
        id.to_string(),
        event.r#type.clone(),
        event.severity_id.to_string(),
        short,
        format!("height {height}"),
        finding.map_or("–", |one| verdict_label(one.verdict)).to_owned(),
    ])
}
