//! `cybermesh rule coverage`: shows which agents have acknowledged the rule about a subject.
//!
//! The rules and the agents belong to one proven height, so a node can hide neither a rule nor an agent.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use clap::Args;
use cybermesh_answers::json::names::{coveragestate, reachability};
use cybermesh_answers::pb::{self, CoverageState};
use cybermesh_answers::plural;
use cybermesh_client::Client;
use cybermesh_proto::access::ALL_TENANTS;
use cybermesh_proto::reader::is_pseudonym;
use cybermesh_service::process::block_on;
use cybermesh_service::time::duration_ms;
use cybermesh_service::{Exit, Failure};
use cybermesh_terminal::Answer;
use cybermesh_terminal::answer::shown;
use tokio::time::{MissedTickBehavior, interval};

use crate::shared::agent_rows::{failure_label, joined};
use crate::shared::nodes::{NodeArgs, with_proof};
use crate::shared::person::UNENFORCED;
use crate::shared::rule_rows;
use crate::shared::rule_rows::{Target, about, parse_scope};

/// `--wait` reads all rules and agents again every 250 ms.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The line of `rule explain` names at most 4 agents.
const NAMED_MAX: usize = 4;

#[derive(Args)]
pub(crate) struct Arguments {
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

pub(crate) fn run(arguments: &Arguments) -> Result<Answer, Failure> {
    let subject = arguments.target.find(arguments.scope.as_deref())?;
    let scope = arguments.scope.as_deref().filter(|scope| *scope != ALL_TENANTS);
    let cluster = arguments.nodes.find()?;
    let begin = Instant::now();
    block_on(async {
        let mut ticker = interval(POLL_INTERVAL);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let (answer, is_enforced) = report(&cluster.ask(agents(about(&subject, scope))).await?, scope);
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

fn agents(
    pb::GetSubjectRequest { tenant, subject, kind, .. }: pb::GetSubjectRequest,
) -> pb::ListAgentsRequest {
    pb::ListAgentsRequest { tenant, subject, kind, ..Default::default() }
}

fn covered(list: &pb::AgentList) -> impl Iterator<Item = (&pb::Agent, &pb::Coverage)> {
    list.agents.iter().filter_map(|agent| Some((agent, agent.coverage.as_ref()?)))
}

fn state_name(coverage: &pb::Coverage) -> String {
    coveragestate::of(coverage.state).replace('_', " ")
}

/// Says in one line which agents enforce the rules about a subject.
pub(crate) async fn summary(
    client: &mut Client,
    question: &pb::GetSubjectRequest,
) -> Result<String, Failure> {
    let list = client.ask_all(agents(question.clone())).await?;
    let states = Vec::from_iter(
        covered(&list).map(|(agent, coverage)| format!("{} ({})", agent.path, state_name(coverage))),
    );
    Ok(match states.split_at_checked(NAMED_MAX) {
        _ if states.is_empty() => "none is bound".into(),
        Some((named, more @ [_, ..])) => {
            format!("{}, and {} more; see `cybermesh rule coverage`", named.join(", "), more.len())
        }
        _ => states.join(", "),
    })
}

/// Returns the answer, and whether there are bound agents and all of them enforce the rule.
fn report(list: &pb::AgentList, scope: Option<&str>) -> (Answer, bool) {
    let pb::SubjectName { kind, value } = list.subject.clone().unwrap_or_default();
    let mut bound = 0;
    let mut states = BTreeMap::<_, u64>::new();
    for (_, coverage) in covered(list) {
        bound += u64::from(!matches!(coverage.state(), CoverageState::Allowed | CoverageState::Suspended));
        *states.entry(state_name(coverage)).or_default() += 1;
    }
    let enforcing = states.remove("enforcing").unwrap_or(0);
    let others = String::from_iter(states.iter().map(|(state, count)| format!("; {count} {state}")));

    let lines = Vec::from_iter(covered(list).map(|(agent, coverage)| line(agent, coverage, &kind, &value)));
    let answer = if lines.is_empty() {
        Answer::new(format!("no rule about {kind} {value} binds an agent"))
            .field("do", "`cybermesh rule explain` shows the rules, and `cybermesh agent list` the agents")
    } else {
        Answer::new(format!(
            "{kind} {value} is blocked by {enforcing} of {}{others}",
            plural(bound, "bound agent")
        ))
    };
    let answer =
        answer.table("agents", &["agent", "state", "since", "outputs", "cause", "acknowledgement"], lines);
    (with_proof(answer, list.as_of.as_ref(), scope).of(list), bound > 0 && enforcing == bound)
}

fn line(agent: &pb::Agent, coverage: &pb::Coverage, kind: &str, value: &str) -> Vec<String> {
    let rule = shown(coverage.rule.as_ref().map(rule_rows::summary));
    let last = agent.last.as_ref();
    let cause = match coverage.state() {
        CoverageState::Enforcing | CoverageState::Allowed | CoverageState::Unspecified => rule,
        CoverageState::Pending => format!("no acknowledgement covers the present rules yet: {rule}"),
        CoverageState::Failed => shown(coverage.failure.as_ref().map(failure_label)),
        CoverageState::Uncertain => {
            format!("the agent has named only some of {} failures", last.map_or(0, |last| last.failed))
        }
        CoverageState::NoOutput if is_pseudonym(value) => UNENFORCED.into(),
        CoverageState::NoOutput => format!("no output takes the kind {kind}"),
        CoverageState::Paused => format!("the host has paused until {}", shown(coverage.at)),
        CoverageState::Silent => format!("the agent is {}", reachability::of(agent.reachability)),
        CoverageState::Suspended => format!("a kill switch suspends {rule}"),
    };
    let since = shown(coverage.at.filter(|_| coverage.state() != CoverageState::Paused));
    let outputs = shown(last.map(|last| joined(&last.outputs)));
    vec![agent.path.clone(), state_name(coverage), since, outputs, cause, shown(last.map(|last| &last.id))]
}
