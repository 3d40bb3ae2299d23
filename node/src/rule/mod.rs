//! `cybermesh rule`: lists the active and the pending rules, and explains whether and why a subject is blocked.

pub(crate) mod approve;
pub(crate) mod coverage;
pub(crate) mod history;
pub(crate) mod lift;
pub(crate) mod request;
pub(crate) mod sync;

use clap::{Args, Subcommand};
use cybermesh_answers::{format_bp, pb, plural};
use cybermesh_client::Client;
use cybermesh_model::rows::RuleAction;
use cybermesh_proto::Code;
use cybermesh_proto::access::ALL_TENANTS;
use cybermesh_proto::scope::binds;
use cybermesh_service::process::block_on;
use cybermesh_service::{Exit, Failure};
use cybermesh_terminal::answer::{severity_name, shown};
use cybermesh_terminal::{Answer, Format};

use crate::shared::agent_rows::{sensor, title};
use crate::shared::nodes::{NodeArgs, with_proof};
use crate::shared::rule_rows::{
    COLUMNS, Target, about, creator, describe_switch, line, parse_scope, scope_label, summary, until,
};
use crate::shared::{outcome, pending};

#[derive(Subcommand)]
pub(crate) enum Command {
    /// List the active rules, with the proof that none is missing.
    List(List),
    /// Explain whether and why a subject is blocked, with the rule, its policy, its events and their sensors, the
    /// agents, and the proven height.
    Explain(Explain),
    /// Tell a subject's story: who has made, renewed, approved and lifted its rules, when and why.
    ///
    /// The list includes pending rules, and the rules about prefixes that contain the subject. It is only the node's word,
    /// and reaches as far back as the node keeps events.
    History(history::History),
    /// Show which agents enforce the rule about a subject, and since when.
    ///
    /// The command proves what each agent has signed, and not what its host does. `cybermesh receipt save ID` saves
    /// the receipt of an acknowledgement.
    Coverage(coverage::Arguments),
    /// Block a subject: sign the request with an operator's key, send it, and wait for its outcome.
    Deny(request::Create),
    /// Allow a subject, overriding all rules of lower priority.
    ///
    /// An allow needs a higher --priority than the deny, even inside a wider prefix, because deny wins a tie.
    Allow(request::Create),
    /// Put a subject in quarantine.
    Quarantine(request::Create),
    /// Make the rules of a named list equal to a file, such as a threat feed or the ranges of a CDN.
    ///
    /// The command sends only differences and renewals. `rule sync NAME /dev/null --yes` deletes a list.
    Sync(sync::Arguments),
    /// Turn a pending rule into a real one, whose lifetime begins now.
    ///
    /// An operator's pending rule needs the key of another owner. `rule list --pending` shows what is pending, and why.
    Approve(approve::Approve),
    /// Remove a rule or a pending rule, whether an operator or a policy made it.
    ///
    /// After the lift of a deny or a quarantine for a whole tenant, earlier events no longer count against the subject.
    /// The lift of a deny also withdraws its offer to partners. A lift changes no list.
    Lift(lift::Lift),
    /// Set the kill switch: the agents of a scope ignore all automatic rules and deny lists.
    ///
    /// The rules of operators stay in force, and policies go on making automatic rules. These rules apply
    /// again when the switch ends. The switch never needs an approval.
    Suspend(request::Suspend),
    /// Lift the kill switch of a scope.
    Resume(request::Switch),
}

#[derive(Args)]
pub(crate) struct List {
    /// List only the rules that bind this scope or a path below it, or with `*` the rules for all tenants. By default,
    /// the command lists all rules that you may read.
    #[arg(long, alias = "tenant", value_parser = parse_scope)]
    scope: Option<String>,
    /// List the pending rules instead, which bind no agent until `rule approve`.
    #[arg(long)]
    pending: bool,
    #[command(flatten)]
    nodes: NodeArgs,
}

#[derive(Args)]
pub(crate) struct Explain {
    #[command(flatten)]
    target: Target,
    /// Answer for this scope, such as a tenant or the path of an agent.
    #[arg(long, alias = "tenant", value_parser = parse_scope)]
    scope: Option<String>,
    #[command(flatten)]
    nodes: NodeArgs,
}

pub(crate) fn run(command: &Command, format: Format) -> Result<Answer, Failure> {
    match command {
        Command::List(list) if list.pending => list_pending_rules(list),
        Command::List(list) => list_rules(list),
        Command::Explain(explain) => explain_subject(explain, format),
        Command::History(arguments) => history::run(arguments, format),
        Command::Deny(create) => request::create(create, RuleAction::Deny),
        Command::Allow(create) => request::create(create, RuleAction::Allow),
        Command::Quarantine(create) => request::create(create, RuleAction::Quarantine),
        Command::Sync(arguments) => sync::run(arguments),
        Command::Approve(arguments) => approve::run(arguments),
        Command::Lift(arguments) => lift::run(arguments),
        Command::Suspend(suspend) => request::suspend(suspend),
        Command::Resume(switch) => request::resume(switch),
        Command::Coverage(arguments) => coverage::run(arguments),
    }
}

fn list_rules(List { scope, nodes, .. }: &List) -> Result<Answer, Failure> {
    let tenant = scope.clone().unwrap_or_default();
    let list = block_on(nodes.find()?.ask(pb::ListRulesRequest { tenant, ..Default::default() }))?;
    let answer = with_proof(
        Answer::new(plural(list.rules.len(), "active rule")),
        list.as_of.as_ref(),
        scope.as_deref(),
    );
    Ok(answer.entries("rules", &COLUMNS, &list.rules, line).of(&list))
}

fn list_pending_rules(List { scope, nodes, .. }: &List) -> Result<Answer, Failure> {
    let tenant = scope.clone().unwrap_or_default();
    let list = block_on(nodes.find()?.ask(pb::ListPendingRulesRequest { tenant, ..Default::default() }))?;
    let answer = Answer::new(plural(list.pending_rules.len(), "pending rule"));
    let answer = with_proof(answer, list.as_of.as_ref(), scope.as_deref());
    Ok(pending::with_table(answer, &list.pending_rules).of(&list))
}

fn explain_subject(Explain { target, scope, nodes }: &Explain, format: Format) -> Result<Answer, Failure> {
    let scope = scope.as_deref();
    let question = about(&target.find(scope)?, scope);
    block_on(nodes.find()?.query(async |mut client| {
        let subject = client.ask(question.clone()).await?;
        let answer = describe(&subject);
        // The text also has the answers to the questions that a person would ask next.
        let answer = match &subject.rule {
            _ if matches!(format, Format::Json | Format::Jsonl) => answer,
            Some(rule) => {
                let mut lines = Vec::new();
                for id in &rule.rests_on {
                    lines.push(event(&mut client, id).await?);
                }
                let columns = ["event", "title", "sensor", "severity", "decided at"];
                answer
                    .field("agents", coverage::summary(&mut client, &question).await?)
                    .table("rests on", &columns, lines)
            }
            None => answer.optional("last rule", history::last_ending(&client, &subject, scope).await),
        };
        Ok(with_proof(with_other_rules(answer, &subject), subject.as_of.as_ref(), scope).of(&subject))
    }))
}

/// Describes the winning rule, or how close the subject is to a rule.
fn describe(subject: &pb::Subject) -> Answer {
    let answer = Answer::new(&subject.summary);
    let Some(rule) = &subject.rule else {
        let score = subject.scores.first();
        let lifted = score
            .and_then(|score| score.counts_from)
            .map(|time| format!("{time}; a lift has made earlier events void"));
        let counts = subject.scores.iter().flat_map(|score| &score.counts).map(|count| {
            let counted = format!("{} of {}", count.counted, count.needed);
            let within =
                if count.needed > 1 { cybermesh_policy::duration(count.within_ms) } else { String::new() };
            vec![count.policy.clone(), count.clause.clone(), counted, within, shown(count.last_rule_ended_at)]
        });
        let answer = with_score(answer.field("because", &subject.why), score).optional("counts from", lifted);
        return answer.table(
            "counters",
            &["policy", "clause", "counted", "within", "last rule ended"],
            counts.collect(),
        );
    };

    let score =
        subject.scores.iter().find(|score| rule.scope == ALL_TENANTS || binds(&score.tenant, &rule.scope));
    let answer = answer
        .field("rule", summary(rule))
        .field("made by", creator(rule))
        .field("reason", &subject.why)
        .optional("since", rule.made_at)
        .field("until", until(rule, subject.as_of.as_ref()));
    with_score(answer, score)
}

fn with_score(answer: Answer, score: Option<&pb::Score>) -> Answer {
    let Some(score) = score else { return answer };
    answer
        .field("score", format_bp(score.score_bp))
        .field("producers", score.producers.to_string())
        .field("score of", scope_label(&score.tenant))
}

fn with_other_rules(answer: Answer, subject: &pb::Subject) -> Answer {
    let mut columns = COLUMNS;
    columns[0] = "other rule";
    let switches = subject.kill_switches.iter().filter(|switch| switch.suspends > 0);
    let switches =
        switches.map(|switch| vec![describe_switch(switch, subject.as_of.as_ref()), switch.reason.clone()]);
    let answer = answer.table("other rules", &columns, subject.other_rules.iter().map(line).collect());
    pending::with_table(
        answer.table("switches", &["suspended by", "reason"], switches.collect()),
        &subject.pending_rules,
    )
}

/// Returns the line of an event on which a rule rests, after verifying its receipt.
async fn event(client: &mut Client, id: &str) -> Result<Vec<String>, Failure> {
    let item = match client.event(outcome::identity(id)?).await {
        // A client may read rules without the right to read events.
        Err(failure) if failure.exit == Exit::Access => return Ok(vec![id.into(), "not visible".into()]),
        Err(failure) if matches!(failure.refusal_code(), Some(Code::ApiNotFound | Code::ApiPruned)) => {
            return Ok(vec![id.into(), "no longer stored on this node, or not visible".into()]);
        }
        found => found?.0,
    };
    let Some(event) = &item.event else { return Ok(vec![id.into(), "not an event".into()]) };
    let severity = severity_name(event.severity_id).into();
    Ok(vec![id.into(), title(event).into(), sensor(event, item.producer_name()), severity, shown(item.time)])
}
