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
    /// List active rules, with a proof that the list is complete.
    List(List),
    /// Explain whether and why a subject is blocked, and which agents enforce the ban.
    ///
    /// Shows the rule, its policy, the events and detectors behind it, the agents and the proven
    /// height. If there is no rule, shows how the policies evaluate the most severe recent finding.
    Explain(Explain),
    /// Show who created, renewed, approved or lifted rules, and when and why.
    ///
    /// Includes pending rules and rules for prefixes that contain the subject. The history is
    /// reported by the node without verification, and goes back as far as the node's event
    /// retention.
    History(history::History),
    /// Block a subject, using an operator key.
    Deny {
        #[command(flatten)]
        create: request::Create,
        /// Quarantine the subject instead.
        #[arg(long)]
        quarantine: bool,
    },
    /// Allow a subject, overriding all lower-priority rules.
    ///
    /// Deny wins ties, so an allow needs a higher --priority than the deny, even if the deny covers
    /// a wider prefix.
    Allow(request::Create),
    /// Sync a named rule list with a file, such as a threat feed.
    ///
    /// Only differences and renewals are sent. To delete a list, run
    /// `rule sync NAME /dev/null --yes`.
    Sync(sync::Arguments),
    /// Approve a pending rule, starting its lifetime now.
    ///
    /// An operator's pending rule must be approved with a different owner's key. Use
    /// `rule list --pending` to see what is pending and why.
    Approve(approve::Approve),
    /// Unblock a subject by removing an active or pending operator or policy rule.
    ///
    /// After you lift a tenant-wide deny or quarantine, earlier events no longer count against the
    /// subject. Lifting a deny also stops sharing it with partners. Lists are not affected.
    Lift(lift::Lift),
    /// Turn on the kill switch, so agents ignore all automatic rules and deny lists.
    ///
    /// Operator rules stay active. Policies keep creating automatic rules, which are enforced again
    /// when the suspension ends. The kill switch never requires approval.
    Suspend(request::Suspend),
    /// Turn off the kill switch for a scope.
    Resume(request::Switch),
}

#[derive(Args)]
struct List {
    /// Only list rules for this scope and the paths under it.
    ///
    /// `*` selects the rules that apply to all tenants. Defaults to all rules you can read.
    #[arg(long, value_parser = parse_scope)]
    scope: Option<String>,
    /// List the rules awaiting `rule approve` instead.
    #[arg(long)]
    pending: bool,
    /// Only list rules that match this text or address.
    ///
    /// Searches the subject, reason, scope and list name. An address also matches prefixes that
    /// contain it.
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
    /// This proves what each agent has signed, which doesn't guarantee what its host actually does.
    /// Use `cybermesh proof save ID` to save the receipt for an acknowledgment.
    #[arg(long)]
    coverage: bool,
    /// Wait up to this long, such as 90s, for all agents to enforce the rule.
    ///
    /// Exits with code 3 unless the rule applies to at least one agent and all such agents enforce
    /// it. Agents exempted by an `allow` or a kill switch don't count.
    #[arg(long, value_name = "TIME", requires = "coverage", value_parser = cybermesh_service::time::duration_ms)]
    wait: Option<u64>,
    /// Tenant or path to check, such as acme/edge.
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
