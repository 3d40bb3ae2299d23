//! `cybermesh rule`: lists the active and the pending rules, and explains whether and why a subject
//! is blocked.

mod approve;
mod coverage;
mod history;
mod lift;
mod request;
mod sync;

use clap::{Args, Subcommand};
use cybermesh_answers::{format_bp, pb, plural};
use cybermesh_client::Client;
use cybermesh_model::rows::RuleAction;
use cybermesh_operator::{about, scope_label};
use cybermesh_proto::Code;
use cybermesh_proto::access::ALL_TENANTS;
use cybermesh_proto::scope::binds;
use cybermesh_service::process::block_on;
use cybermesh_service::{Exit, Failure};

use crate::shared::agent_rows::{detector, title};
use crate::shared::nodes::{NodeArgs, with_proof};
use crate::shared::rule_rows::{
    COLUMNS, Target, creator, describe_switch, line, parse_scope, summary, until,
};
use crate::shared::{finding, outcome, pending};
use crate::terminal::answer::{severity_name, shown};
use crate::terminal::{Answer, Format};

/// Block, unblock and allow subjects, and explain the active rules.
#[derive(Args)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// List the active rules, with the proof that none is missing.
    List(List),
    /// Explain whether and why a subject is blocked, and which agents enforce it.
    ///
    /// The answer has the rule, its policy, its events and their detectors, the agents, and the
    /// proven height. Without a rule, the text says what the policies make of the most severe
    /// recent finding.
    Explain(Explain),
    /// Show who has made, renewed, approved and lifted rules, when and why.
    ///
    /// The list includes pending rules, and the rules about prefixes that contain the subject. It
    /// is reported by the node and not verified, and it reaches as far back as the node keeps
    /// events.
    History(history::History),
    /// Block a subject, with an operator's key.
    Deny {
        #[command(flatten)]
        create: request::Create,
        /// Put the subject in quarantine instead.
        #[arg(long)]
        quarantine: bool,
    },
    /// Allow a subject, overriding all rules of lower priority.
    ///
    /// An allow needs a higher --priority than the deny, even inside a wider prefix, because deny
    /// wins a tie.
    Allow(request::Create),
    /// Make the rules of a named list equal to a file, such as a threat feed.
    ///
    /// The command sends only differences and renewals. `rule sync NAME /dev/null --yes` deletes a
    /// list.
    Sync(sync::Arguments),
    /// Turn a pending rule into a real one, whose lifetime begins now.
    ///
    /// An operator's pending rule needs the key of another owner. `rule list --pending` shows what
    /// is pending, and why.
    Approve(approve::Approve),
    /// Unblock a subject: remove a rule or pending rule of an operator or a policy.
    ///
    /// After the lift of a deny or a quarantine for a whole tenant, earlier events no longer count
    /// against the subject. The lift of a deny also withdraws its offer to partners. A lift changes
    /// no list.
    Lift(lift::Lift),
    /// Set the kill switch: agents ignore all automatic rules and deny lists.
    ///
    /// The rules of operators stay active, and policies go on making automatic rules. These rules
    /// apply again when the switch ends. The switch never needs an approval.
    Suspend(request::Suspend),
    /// Lift the kill switch of a scope.
    Resume(request::Switch),
}

#[derive(Args)]
struct List {
    /// List only the rules for this scope and the paths below it.
    ///
    /// `*` selects the rules for all tenants. By default, the command lists all rules that you may
    /// read.
    #[arg(long, value_parser = parse_scope)]
    scope: Option<String>,
    /// List the rules that wait for `rule approve` instead.
    #[arg(long)]
    pending: bool,
    /// List only the rules with this text or address.
    ///
    /// The text may stand in the subject, the reason, the scope or the list. An address also finds
    /// its prefixes.
    #[arg(long, value_name = "TEXT", conflicts_with = "pending")]
    search: Option<String>,
    #[command(flatten)]
    nodes: NodeArgs,
}

#[derive(Args)]
struct Explain {
    #[command(flatten)]
    target: Target,
    /// Show which agents enforce the rule, and since when.
    ///
    /// The command proves what each agent has signed, and not what its host does.
    /// `cybermesh proof save ID` saves the receipt of an acknowledgement.
    #[arg(long)]
    coverage: bool,
    /// Wait this long, such as 90s, until all agents enforce it.
    ///
    /// The exit code is 3 unless the rule then binds an agent and all bound agents enforce it. An
    /// agent that an `allow` or a kill switch exempts is not bound.
    #[arg(long, value_name = "TIME", requires = "coverage", value_parser = cybermesh_service::time::duration_ms)]
    wait: Option<u64>,
    /// Answer for this tenant or path, such as acme/edge.
    #[arg(long, value_parser = parse_scope)]
    scope: Option<String>,
    #[command(flatten)]
    nodes: NodeArgs,
}

pub(crate) fn run(arguments: Arguments, format: Format) -> Result<Answer, Failure> {
    match &arguments.command {
        Command::List(list) => list_rules(list),
        Command::Explain(explain) => explain_subject(explain, format),
        Command::History(arguments) => block_on(history::run(arguments, format)),
        Command::Deny {
            create,
            quarantine: true,
        } => block_on(request::create(create, RuleAction::Quarantine)),
        Command::Deny { create, .. } => block_on(request::create(create, RuleAction::Deny)),
        Command::Allow(create) => block_on(request::create(create, RuleAction::Allow)),
        Command::Sync(arguments) => block_on(sync::run(arguments)),
        Command::Approve(arguments) => block_on(approve::run(arguments)),
        Command::Lift(arguments) => block_on(lift::run(arguments)),
        Command::Suspend(suspend) => block_on(request::suspend(suspend)),
        Command::Resume(switch) => block_on(request::resume(switch)),
    }
}

fn list_rules(
    List {
        scope,
        pending,
        search,
        nodes,
    }: &List,
) -> Result<Answer, Failure> {
    let tenant = scope.clone().unwrap_or_default();
    let cluster = nodes.find()?;
    if *pending {
        let list = block_on(cluster.ask(pb::ListPendingRulesRequest {
            tenant,
            ..Default::default()
        }))?;
        let answer = Answer::new(plural(list.pending_rules.len(), "pending rule"));
        let answer = with_proof(answer, list.as_of.as_ref(), scope.as_deref());
        return Ok(pending::with_table(answer, &list.pending_rules).of(&list));
    }

    let search = search.clone().unwrap_or_default();
    let list = block_on(cluster.ask(pb::ListRulesRequest {
        tenant,
        search,
        ..Default::default()
    }))?;
    let answer = Answer::new(plural(list.rules.len(), "active rule"));
    let answer = with_proof(answer, list.as_of.as_ref(), scope.as_deref());
    Ok(answer
        .entries("rules", &COLUMNS, &list.rules, line)
        .of(&list))
}

fn explain_subject(arguments: &Explain, format: Format) -> Result<Answer, Failure> {
    let Explain {
        target,
        coverage,
        wait,
        scope,
        nodes,
    } = arguments;
    let scope = scope.as_deref();
    let question = about(&target.persons.subject(target.read()?, scope, None)?, scope);
    if *coverage {
        return block_on(coverage::run(&nodes.find()?, &question, *wait));
    }

    block_on(nodes.find()?.read(async |mut client| {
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
                let columns = ["event", "title", "detector", "severity", "decided at"];
                let agents = client.ask_all(coverage::agents(&question)).await?;
                answer
                    .field("agents", coverage::summary(&agents))
                    .table("rests on", &columns, lines)
            }
            None => {
                let answer = finding::with_finding(answer, &mut client, &subject, scope).await;
                answer.optional(
                    "last rule",
                    history::last_ending(&client, &subject, scope).await,
                )
            }
        };
        Ok(with_proof(
            with_other_rules(answer, &subject),
            subject.as_of.as_ref(),
            scope,
        )
        .of(&subject))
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
        let counts = subject
            .scores
            .iter()
            .flat_map(|score| &score.counts)
            .map(|count| {
                let counted = format!("{} of {}", count.counted, count.needed);
                let within = if count.needed > 1 {
                    cybermesh_policy::duration(count.within_ms)
                } else {
                    String::new()
                };
                vec![
                    count.policy.clone(),
                    count.clause.clone(),
                    counted,
                    within,
                    shown(count.last_rule_ended_at),
                ]
            });
        let answer = with_score(answer.field("because", &subject.why), score)
            .optional("counts from", lifted);
        let columns = ["policy", "clause", "counted", "within", "last rule ended"];
        return answer.table("counters", &columns, counts.collect());
    };

    let score = subject
        .scores
        .iter()
        .find(|score| rule.scope == ALL_TENANTS || binds(&score.tenant, &rule.scope));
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
    let switches = subject
        .kill_switches
        .iter()
        .filter(|switch| switch.suspends > 0);
    let switches = switches.map(|switch| {
        vec![
            describe_switch(switch, subject.as_of.as_ref()),
            switch.reason.clone(),
        ]
    });
    let answer = answer.table(
        "other rules",
        &columns,
        subject.other_rules.iter().map(line).collect(),
    );
    let answer = answer.table("switches", &["suspended by", "reason"], switches.collect());
    let title = subject
        .pending_rules
        .iter()
        .find_map(|pending| pending.rule.as_ref()?.attack());
    let answer = answer.optional(
        "pending for",
        title.map(|title| format!("{title} (reported by the node, and not verified)")),
    );
    pending::with_table(answer, &subject.pending_rules)
}

/// Returns the line of an event on which a rule rests, after verifying its receipt.
async fn event(client: &mut Client, id: &str) -> Result<Vec<String>, Failure> {
    let whole = outcome::identity(id)?.item(client).await?;
    let item = match client.event(whole).await {
        // A client may read rules without the right to read events.
        Err(failure) if failure.exit == Exit::Access => {
            return Ok(vec![id.into(), "not visible".into()]);
        }
        Err(failure)
            if matches!(
                failure.refusal_code(),
                Some(Code::ApiNotFound | Code::ApiPruned)
            ) =>
        {
            return Ok(vec![
                id.into(),
                "no longer stored on this node, or not visible".into(),
            ]);
        }
        found => found?.0,
    };
    let Some(event) = &item.event else {
        return Ok(vec![id.into(), "not an event".into()]);
    };
    let severity = severity_name(event.severity_id).into();
    Ok(vec![
        id.into(),
        title(event).into(),
        detector(event, item.producer_name()),
        severity,
        shown(item.time),
    ])
}
