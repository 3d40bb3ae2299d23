//! `cybermesh rule coverage`: shows which agents have acknowledged the rule about a subject.
//!
//! The rules and the agents belong to one proven height, so a node can hide neither a rule nor an agent.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use clap::Args;
use cybermesh_client::{Client, ProvenRules};
use cybermesh_executor::coverage::{Coverage, SubjectRules};
use cybermesh_executor::rows::{AgentRow, RuleRow};
use cybermesh_executor::subject::Subject;
use cybermesh_proto::access::ALL_TENANTS;
use cybermesh_proto::scope::binds;
use cybermesh_service::process::block_on;
use cybermesh_service::time::{duration_ms, utc_from_ms};
use cybermesh_service::{Exit, Failure};
use tokio::time::{MissedTickBehavior, interval};

use super::agent_rows::{failure_label, joined};
use super::nodes::NodeArgs;
use super::output::{Answer, plural};
use super::rule_rows::{Target, parse_scope, scope_label, subject_label, with_proof};

/// `--wait` reads all rules and agents again every 250 ms.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The line of `rule explain` names at most 4 agents.
const NAMED_MAX: usize = 4;

#[derive(Args)]
pub(super) struct Arguments {
    #[command(flatten)]
    target: Target,
    /// Show only the agents of this scope. By default, the command shows all agents that you may read.
    #[arg(long, alias = "tenant", value_parser = parse_scope)]
    scope: Option<String>,
    /// Wait this long, such as 90s, until the rule binds an agent and all bound agents enforce it. Otherwise, the exit code
    /// is 3. An agent that an `allow` or a kill switch exempts is not bound.
    #[arg(long, value_name = "DURATION", value_parser = duration_ms)]
    wait: Option<u64>,
    #[command(flatten)]
    nodes: NodeArgs,
}

pub(super) fn run(arguments: &Arguments) -> Result<Answer, Failure> {
    let subject = arguments.target.find(arguments.scope.as_deref())?;
    let scope = arguments.scope.as_deref().filter(|scope| *scope != ALL_TENANTS);
    let cluster = arguments.nodes.find()?;
    let begin = Instant::now();
    let query =
        async |mut client: Client| client.at_one_height(async |client| read(client, scope).await).await;
    block_on(async {
        let mut ticker = interval(POLL_INTERVAL);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let (list, agents) = cluster.query(&query).await?;
            let (answer, is_enforced) = report(&subject, &list, &agents);
            match arguments.wait.map(Duration::from_millis) {
                Some(wait) if !is_enforced && begin.elapsed() < wait => {
                    ticker.tick().await;
                }
                Some(_) if !is_enforced => return Ok(answer.with_exit(Exit::Unhealthy)),
                _ => return Ok(answer),
            }
        }
    })
}

async fn read(client: &mut Client, scope: Option<&str>) -> Result<(ProvenRules, Vec<AgentRow>), Failure> {
    let list = client.rules_once(scope).await?;
    let agents = agents(client, &list, scope).await?;
    Ok((list, agents))
}

async fn agents(
    client: &mut Client,
    list: &ProvenRules,
    scope: Option<&str>,
) -> Result<Vec<AgentRow>, Failure> {
    let mut agents = Vec::new();
    for tenant in &list.tenants {
        agents.extend(client.agents(tenant, &list.decision).await?);
    }
    agents.retain(|agent| scope.is_none_or(|scope| binds(scope, agent.peer.path.as_str())));
    Ok(agents)
}

/// Says in one line which agents enforce the rules about a subject.
pub(super) async fn summary(
    client: &mut Client,
    subject: &Subject,
    list: &ProvenRules,
    scope: Option<&str>,
) -> Result<String, Failure> {
    let agents = match agents(client, list, scope.filter(|scope| *scope != ALL_TENANTS)).await {
        Err(failure) if failure.exit == Exit::Access => return Ok("not visible".into()),
        agents => agents?,
    };
    let (rules, now_ms) = (SubjectRules::new(subject, &list.rules), list.decision.time_us.get() / 1000);
    let state =
        |agent: &AgentRow| Some(format!("{} ({})", agent.peer.path, rules.coverage(agent, now_ms)?.1.name()));
    let states: Vec<_> = agents.iter().filter_map(state).collect();
    Ok(match states.split_at_checked(NAMED_MAX) {
        _ if states.is_empty() => "none is bound".into(),
        Some((named, more @ [_, ..])) => {
            format!("{}, and {} more; see `cybermesh rule coverage`", named.join(", "), more.len())
        }
        _ => states.join(", "),
    })
}

/// Returns the answer, and whether there are bound agents and all of them enforce the rule.
fn report(subject: &Subject, list: &ProvenRules, agents: &[AgentRow]) -> (Answer, bool) {
    let now_ms = list.decision.time_us.get() / 1000;
    let rules = SubjectRules::new(subject, &list.rules);
    let (mut bound, mut enforcing) = (0_u64, 0_u64);
    let mut others = BTreeMap::<&str, u64>::new();
    let mut lines = Vec::new();
    for agent in agents {
        let Some((rule, state)) = rules.coverage(agent, now_ms) else { continue };
        bound += u64::from(!matches!(state, Coverage::Allowed | Coverage::Suspended));
        match state {
            Coverage::Enforcing(_) => enforcing += 1,
            _ => *others.entry(state.name()).or_default() += 1,
        }
        lines.push(line(agent, subject, rule, &state));
    }
    let named = format!("{} {}", subject.kind.as_str(), subject.value.as_str());
    let mut headline = format!("{named} is blocked by {enforcing} of {}", plural(bound, "bound agent"));
    for (state, count) in others {
        headline.push_str(&format!("; {count} {state}"));
    }
    let answer = if lines.is_empty() {
        Answer::new(format!("no rule about {named} binds an agent"))
            .field("do", "`cybermesh rule explain` shows the rules, and `cybermesh agent list` the agents")
    } else {
        Answer::new(headline)
    };
    let columns = ["agent", "state", "since", "outputs", "cause", "acknowledgement"];
    let answer = with_proof(answer, list).json_field("bound", bound).json_field("enforcing", enforcing);
    (answer.table("agents", &columns, lines), bound > 0 && enforcing == bound)
}

fn line(agent: &AgentRow, subject: &Subject, rule: &RuleRow, state: &Coverage<'_>) -> Vec<String> {
    let named =
        format!("{} {}, for {}", rule.action.name(), subject_label(rule), scope_label(rule.scope.as_str()));
    let (since, cause) = match state {
        Coverage::Enforcing(since_ms) => (Some(*since_ms), named),
        Coverage::Allowed => (Some(rule.made_ms), named),
        Coverage::Pending => (None, format!("no acknowledgement covers the present rules yet: {named}")),
        Coverage::Failed(failure) => (None, failure_label(failure)),
        Coverage::Uncertain(failed) => (None, format!("the agent has named only some of {failed} failures")),
        Coverage::NoOutput => (None, format!("no output takes the kind {}", subject.kind.as_str())),
        Coverage::Paused(until_ms) => (None, format!("the host has paused until {}", utc_from_ms(*until_ms))),
        Coverage::Silent(since_ms) => {
            (Some(*since_ms), format!("the agent is {}", agent.reachability.name()))
        }
        Coverage::Suspended => (None, format!("a kill switch suspends {named}")),
    };
    let last = agent.last.as_ref();
    vec![
        agent.peer.path.to_string(),
        state.name().into(),
        since.map_or_else(|| "–".into(), utc_from_ms),
        last.map_or_else(|| "–".into(), |last| joined(&last.enforcement.outputs)),
        cause,
        last.map_or_else(|| "–".into(), |last| last.id.to_string()),
    ]
}
