//! `cybermesh rule`: lists the active and the proposed rules, and explains whether and why a subject is blocked.

use clap::{Args, Subcommand};
use cybermesh_client::{Client, ProvenRules};
use cybermesh_executor::in_force::InForce;
use cybermesh_executor::protected::Protected;
use cybermesh_executor::rows::{Origin, Policies, Proposal, RuleAction, RuleRow, Space, keys};
use cybermesh_executor::score::Corroboration;
use cybermesh_executor::subject::Subject;
use cybermesh_executor::winner::{matches, ranked};
use cybermesh_proto::ItemId;
use cybermesh_proto::access::ALL_TENANTS;
use cybermesh_proto::scope::{binds, tenant_of};
use cybermesh_service::process::block_on;
use cybermesh_service::time::utc_from_ms;
use cybermesh_service::{Exit, Failure};

use super::agent_rows::sensor;
use super::coverage;
use super::nodes::{NodeArgs, as_of};
use super::operator;
use super::outcome::event_of;
use super::output::{Answer, Format, plural, severity_name};
use super::proposals;
use super::rows::{Owners, Score, format_bp, parameters, read, scores, verdict_label};
use super::rule_rows::{
    COLUMNS, Target, creator, describe_switch, line, parse_scope, reason, scope_label, summary, suspending,
    switches, until, with_proof,
};
use super::search::history;

#[derive(Subcommand)]
pub(super) enum Command {
    /// List the active rules, with the proof that none is missing.
    List(List),
    /// Explain whether and why a subject is blocked, with the rule, its policy, its events and their sensors, the
    /// agents, and the proven height.
    Explain(Explain),
    /// Tell a subject's story: who has made, renewed, approved and lifted its rules, when and why.
    ///
    /// The list includes proposals, and the rules about prefixes that contain the subject. It is only the node's word,
    /// and reaches as far back as the node keeps events.
    History(history::History),
    /// Show which agents enforce the rule about a subject, and since when.
    ///
    /// The command proves what each agent has signed, and not what its host does. `cybermesh receipt save ID` saves
    /// the receipt of an acknowledgement.
    Coverage(coverage::Arguments),
    /// Block a subject: sign the request with an operator's key, send it, and wait for its outcome.
    Deny(operator::Create),
    /// Allow a subject, overriding all rules of lower priority.
    ///
    /// An allow needs a higher --priority than the deny, even inside a wider prefix, because deny wins a tie.
    Allow(operator::Create),
    /// Put a subject in quarantine.
    Quarantine(operator::Create),
    /// Turn a proposed rule into a real one, whose lifetime begins now.
    ///
    /// An operator's proposal needs the key of another owner. `rule list --proposed` shows what is proposed, and why.
    Approve(operator::Approve),
    /// Remove a rule or a proposal, whether an operator, a policy or the score made it.
    ///
    /// After the lift of a deny or a quarantine for a whole tenant, earlier events no longer count against the subject.
    Lift(operator::Lift),
    /// Set the kill switch: the agents of a scope ignore all automatic rules.
    ///
    /// The rules of operators stay in force, and scores and policies go on making automatic rules. These rules apply
    /// again when the switch ends. The switch never needs an approval.
    Suspend(operator::Suspend),
    /// Lift the kill switch of a scope.
    Resume(operator::Switch),
}

#[derive(Args)]
pub(super) struct List {
    /// List only the rules that bind this scope or a path below it, or with `*` the rules for all tenants. By default,
    /// the command lists all rules that you may read.
    #[arg(long, alias = "tenant", value_parser = parse_scope)]
    scope: Option<String>,
    /// List the proposed rules instead, which bind no agent until `rule approve`.
    #[arg(long)]
    proposed: bool,
    #[command(flatten)]
    nodes: NodeArgs,
}

#[derive(Args)]
pub(super) struct Explain {
    #[command(flatten)]
    target: Target,
    /// Answer for this scope, such as a tenant or the path of an agent.
    #[arg(long, alias = "tenant", value_parser = parse_scope)]
    scope: Option<String>,
    #[command(flatten)]
    nodes: NodeArgs,
}

pub(super) fn run(command: &Command, format: Format) -> Result<Answer, Failure> {
    match command {
        Command::List(list) if list.proposed => list_proposals(list),
        Command::List(list) => list_rules(list),
        Command::Explain(explain) => explain_subject(explain),
        Command::History(arguments) => history::run(arguments, format),
        Command::Deny(create) => operator::create(create, RuleAction::Deny),
        Command::Allow(create) => operator::create(create, RuleAction::Allow),
        Command::Quarantine(create) => operator::create(create, RuleAction::Quarantine),
        Command::Approve(approve) => operator::approve(approve),
        Command::Lift(lift) => operator::lift(lift),
        Command::Suspend(suspend) => operator::suspend(suspend),
        Command::Resume(switch) => operator::resume(switch),
        Command::Coverage(arguments) => coverage::run(arguments),
    }
}

fn list_rules(list: &List) -> Result<Answer, Failure> {
    let cluster = list.nodes.find()?;
    block_on(async {
        let mut client = cluster.client().await?;
        let proven = client.rules(list.scope.as_deref()).await?;
        let owners = Owners::of(&mut client, &proven.rules).await?;
        let now_ms = proven.decision.time_us.get() / 1000;
        let switches = switches(&proven);
        let mut lines = Vec::new();
        for rule in &proven.rules {
            let switches = suspending(&switches, rule, now_ms);
            let scopes: Vec<_> = switches.iter().map(|switch| switch.scope.as_str()).collect();
            lines.push([line(rule, &owners), vec![scopes.join(", ")]].concat());
        }
        let answer = with_proof(Answer::new(plural(proven.rules.len(), "active rule")), &proven);
        Ok(answer.table("rules", &[&COLUMNS[..], &["suspended for"]].concat(), lines))
    })
}

fn list_proposals(list: &List) -> Result<Answer, Failure> {
    let cluster = list.nodes.find()?;
    block_on(async {
        let mut client = cluster.client().await?;
        let proven = client.proposals(list.scope.as_deref()).await?;
        let answer = Answer::new(plural(proven.proposals.len(), "proposed rule"))
            .field("proven", as_of(&proven.decision))
            .field("read from", proven.tenants.join(", "));
        proposals::with_table(&mut client, answer, &proven.proposals).await
    })
}

fn explain_subject(explain: &Explain) -> Result<Answer, Failure> {
    let subject = explain.target.find(explain.scope.as_deref())?;
    let named = format!("{} {}", subject.kind.as_str(), subject.value.as_str());
    let scope = explain.scope.as_deref();
    let cluster = explain.nodes.find()?;
    block_on(async {
        let mut client = cluster.client().await?;
        let read = async |client: &mut Client| {
            let list = client.rules_once(scope).await?;
            let height = list.decision.height.get();
            let scores = scores(client, &subject, scope.map(tenant_of), height).await?;
            let is_of_tenants =
                scope == Some(ALL_TENANTS) && parameters(client, height).await?.1.shared_findings == 0;
            let tenant = scope.map(tenant_of).or(scores.first().map(|score| score.scope.as_str()));
            let policies = policies(client, tenant.unwrap_or(ALL_TENANTS), height).await?;
            let has_rule = list.matching(&subject).next().is_some();
            let agents = if has_rule {
                coverage::summary(client, &subject, &list, scope).await?
            } else {
                String::new()
            };
            Ok((list, scores, policies, is_of_tenants, agents))
        };
        let (list, scores, policies, is_of_tenants, agents) = client.at_one_height(read).await?;
        let mut proposed = match client.proposals(scope).await {
            Err(failure) if failure.exit == Exit::Access => Vec::new(),
            proven => proven?.proposals,
        };
        proposed.retain(|proposal| matches(&proposal.rule, &subject));
        let now_ms = list.decision.time_us.get() / 1000;
        let rules = ranked(list.matching(&subject), scope, now_ms);
        let mut unsuspended =
            ranked(list.matching(&subject).filter(|rule| rule.action != RuleAction::Suspend), None, now_ms);
        let binds_scope = |rule: &RuleRow| scope.is_none_or(|scope| binds(rule.scope.as_str(), scope));
        let owners = Owners::of(&mut client, list.matching(&subject)).await?;
        let line = |rule| line(rule, &owners);
        let narrower: Vec<_> = unsuspended.extract_if(.., |rule| !binds_scope(rule)).map(line).collect();
        let answer = match rules.first() {
            Some(first) => {
                let answer = Answer::new(format!("{named} {}", effect(first, &rules, scope)));
                let weaker = rules.iter().copied().skip(1).map(line).collect();
                explain_rule(&mut client, answer, first, &owners, &scores, now_ms)
                    .await?
                    .field("agents", agents)
                    .table("weaker rules", &COLUMNS, weaker)
            }
            None if !unsuspended.is_empty() => Answer::new(format!(
                "{named} is not blocked, because a kill switch suspends its automatic rule"
            )),
            None => {
                let answer = Answer::new(format!("no rule about {named}"));
                let answer = match history::last_ending(&mut client, &subject, scope, &list.decision).await {
                    Some(ending) => answer.field("last rule", ending),
                    None => answer,
                };
                let because =
                    why_no_rule(&client, scope, &subject, &scores, &policies, &proposed, is_of_tenants);
                with_counts(answer.field("because", because), &scores, &policies)
            }
        };
        let answer = proposals::with_table(&mut client, answer, &proposed).await?;
        Ok(with_proof(with_suspensions(answer, &unsuspended, &list), &list).table(
            "narrower rules",
            &NARROWER,
            narrower,
        ))
    })
}

/// Reads the policies of `*` and of a tenant, in this order.
async fn policies(client: &mut Client, tenant: &str, height: u64) -> Result<Vec<Policies>, Failure> {
    let mut rows = Vec::new();
    for scope in [ALL_TENANTS, tenant] {
        let row = client.row(keys::subtree(Space::Policies, scope), height).await?.proof.value;
        rows.extend(row.map(|value| read(value.as_slice())).transpose()?);
    }
    Ok(rows)
}

/// The columns of the rules that bind only a part of the scope.
const NARROWER: [&str; 7] = ["narrower rule", "action", "for", "priority", "made by", "until", "reason"];

/// Describes the effect of the first of `rules`, and its scope unless the effect is the same everywhere.
fn effect(first: &RuleRow, rules: &[&RuleRow], scope: Option<&str>) -> String {
    let effect = match first.action {
        RuleAction::Deny => "is blocked",
        RuleAction::Allow | RuleAction::Suspend => "is allowed",
        RuleAction::Quarantine => "is in quarantine",
    };
    let bound = first.scope.as_str();
    let differs = |rule: &&RuleRow| rule.scope != first.scope && rule.action != first.action;
    let is_partial = bound != tenant_of(bound) || bound != ALL_TENANTS && rules.iter().any(differs);
    if scope.is_none() && is_partial {
        return format!("{effect} for {}; ask about another scope with --scope", scope_label(bound));
    }
    effect.to_owned()
}

/// Adds the winning rule, with its score and its events.
async fn explain_rule(
    client: &mut Client,
    answer: Answer,
    rule: &RuleRow,
    owners: &Owners,
    scores: &[Score],
    now_ms: u64,
) -> Result<Answer, Failure> {
    let mut answer = answer
        .field("rule", summary(rule))
        .field("made by", creator(rule, owners))
        .json_field("origin", rule.origin.name())
        .field("reason", reason(rule))
        .field_as("since", utc_from_ms(rule.made_ms), rule.made_ms)
        .field_as("until", until(rule, now_ms), rule.expires_ms);
    let score = score_behind(rule, scores);
    if let Some(score) = score {
        answer = with_score(answer, score);
        if rule.origin == Origin::Score {
            // The reason dates from when the rule was made; verdicts may have come since.
            answer = answer.field("support now", support(score));
        }
    }
    let columns = ["event", "title", "sensor", "severity", "decided at", "verdict"];
    Ok(answer.table("rests on", &columns, events(client, rule, score).await?))
}

/// Adds each of `rules` that a kill switch suspends for any path, with that switch.
fn with_suspensions(answer: Answer, rules: &[&RuleRow], list: &ProvenRules) -> Answer {
    let switches = switches(list);
    let mut lines = Vec::new();
    for rule in rules {
        for switch in suspending(&switches, rule, list.decision.time_us.get() / 1000) {
            lines.push(vec![summary(rule), describe_switch(switch, list), reason(switch)]);
        }
    }
    answer.table("suspensions", &["suspended rule", "by", "reason"], lines)
}

/// Returns the score in use for the tenant of a rule. For a rule for all tenants, that score is the highest one.
fn score_behind<'a>(rule: &RuleRow, scores: &'a [Score]) -> Option<&'a Score> {
    let scope = tenant_of(rule.scope.as_str());
    let applies = |score: &Score| scope == ALL_TENANTS || score.scope == score.parameters.score_scope(scope);
    scores.iter().find(|score| score.is_in_use() && applies(score))
}

fn with_score(answer: Answer, score: &Score) -> Answer {
    let answer = answer.field("score", format_bp(score.basis_points()));
    if score.exists() { answer.field("score of", scope_label(&score.scope)) } else { answer }
}

/// Explains why no rule applies. `is_of_tenants` says that the scope is `*`, for which this chain makes no automatic rule.
fn why_no_rule(
    client: &Client,
    scope: Option<&str>,
    subject: &Subject,
    scores: &[Score],
    policies: &[Policies],
    proposed: &[Proposal],
    is_of_tenants: bool,
) -> String {
    let tenant = scope.map(tenant_of);
    let score = scores.iter().find(|score| score.is_in_use());
    // The rule of the joint score can bind a single tenant.
    let bound = score.and_then(|score| score.record.rule.as_ref()).map(|scope| scope.as_str());
    let binds_another =
        bound.zip(tenant).is_some_and(|(bound, tenant)| bound != tenant && bound != ALL_TENANTS);
    let sparing = policies.iter().flat_map(|row| &row.current).find(|revision| {
        InForce::new([Policies { changes: 0, current: vec![(*revision).clone()] }]).spares(subject)
    });
    if let Some(proposal) = proposed.iter().find(|proposal| proposal.rule.subject == *subject) {
        format!("its rule is only proposed ({}); see `cybermesh rule approve`", proposal.held.name())
    } else if binds_another && tenant == Some(ALL_TENANTS) {
        "the automatic rule applies to only one tenant".to_owned()
    } else if binds_another {
        "the automatic rule applies to another tenant".to_owned()
    } else if Protected::new(&client.light_client().genesis().genesis().protected).covers(subject) {
        "the subject is protected".to_owned()
    } else if let Some(revision) = sparing {
        format!("policy {} revision {} has the subject in never_block", revision.policy.id, revision.number)
    } else if is_of_tenants {
        "only an operator makes a rule for all tenants, because each tenant has its own score (shared_findings is 0)".to_owned()
    } else {
        let missing = |score| missing_condition(score, &InForce::new(policies.to_vec()), subject);
        let missing = score.map_or_else(|| "this client can read no score of it".to_owned(), missing);
        format!("no operator and no policy rule blocks the subject now, and {missing}")
    }
}

/// Adds how close a subject is to a rule of the score and of each policy.
fn with_counts(mut answer: Answer, scores: &[Score], policies: &[Policies]) -> Answer {
    if let Some(score) = scores.iter().find(|score| score.is_in_use()) {
        answer = with_score(answer, score);
        let lifted_ms = score.record.counts_from_ms;
        if lifted_ms > 0 {
            let text = format!("{}; a lift has made earlier events void", utc_from_ms(lifted_ms));
            answer = answer.field_as("counts from", text, lifted_ms);
        }
    }
    let counted = Vec::from_iter(scores.iter().flat_map(|score| counters(score, policies)));
    if counted.is_empty() {
        return answer;
    }
    answer.table("counters", &["policy", "policy rule", "counted", "within", "last rule ended"], counted)
}

/// Lists how close the subject is to each policy rule that has counted it.
fn counters<'a>(score: &'a Score, policies: &'a [Policies]) -> impl Iterator<Item = Vec<String>> + 'a {
    score.record.counters.iter().filter_map(|counter| {
        let tenant = if counter.id.is_own { score.scope.as_str() } else { ALL_TENANTS };
        let mut revisions = policies.iter().flat_map(|row| &row.current);
        let found = revisions
            .find(|found| found.number == counter.id.revision && found.policy.id.tenant.as_str() == tenant)?;
        let rule = found.policy.rules.get(usize::from(counter.id.rule))?;
        let trigger = rule.trigger.as_ref()?;
        let is_recent = |(at_ms, _): &&(u64, u32)| at_ms.saturating_add(trigger.within_ms) >= score.now_ms;
        let counted = format!("{} of {}", counter.events.iter().filter(is_recent).count(), trigger.count);
        let has_ended = (1..=score.now_ms).contains(&counter.until_ms);
        let ended = if has_ended { utc_from_ms(counter.until_ms) } else { "–".into() };
        let within = cybermesh_policy::duration(trigger.within_ms);
        Some(vec![found.policy.id.to_string(), rule.name.to_string(), counted, within, ended])
    })
}

/// Names the first condition of an automatic rule that a score does not meet.
fn missing_condition(score: &Score, policies: &InForce, subject: &Subject) -> String {
    let Some((thresholds, _)) = policies.score(&score.parameters, subject) else {
        return "a policy has turned the score off".into();
    };
    let found = corroboration(score);
    if u64::from(score.basis_points()) < thresholds.deny {
        let needed = format_bp(u16::try_from(thresholds.deny).unwrap_or(u16::MAX));
        format!("a rule from the score needs a score of {needed}")
    } else if !found.alone && u64::from(found.points) < score.parameters.corroboration {
        format!("too few producers agree: {}", support(score))
    } else {
        format!(
            "only a new finding or verdict creates a rule from the score, and only while \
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
    let mut owners = Owners::default();
    let mut rows = Vec::new();
    for id in rule.rests_on.iter() {
        rows.push(event(client, &mut owners, *id, score).await?);
    }
    Ok(rows)
}

async fn event(
    client: &mut Client,
    owners: &mut Owners,
    id: ItemId,
    score: Option<&Score>,
) -> Result<Vec<String>, Failure> {
    let found = match client.item(id, 0).await {
        Ok(Some(found)) => found,
        Ok(None) => return Ok(vec![id.to_string(), "no longer stored on this node, or not visible".into()]),
        // A client may read rules without the right to read events.
        Err(error) if error.is_denial() => return Ok(vec![id.to_string(), "not visible".into()]),
        Err(error) => return Err(error.into()),
    };
    let Some(event) = event_of(&found)? else { return Ok(vec![id.to_string(), "not an event".into()]) };
    let finding = score.and_then(|score| score.record.contributions.iter().find(|one| one.event == id));
    let key = owners.read(client, event.producer()).await?;
    let key = match event.migrated() {
        Some(mark) => format!("{key}, migrated by service key {:.16}", mark.operator.to_string()),
        None => key,
    };
    let event = event.event();
    Ok(vec![
        id.to_string(),
        if event.title.is_empty() { &event.r#type } else { &event.title }.clone(),
        sensor(event, &key),
        severity_name(event.severity_id).to_owned(),
        utc_from_ms(found.verified.time_us.get() / 1000),
        finding.map_or("–", |finding| verdict_label(finding.verdict)).to_owned(),
    ])
}
