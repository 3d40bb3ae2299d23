//! `cybermesh agent list|remove`: the proven rows of agents and tickets.

use clap::Args;
use cybermesh_agent::{AFTER_REMOVAL, END_BLOCKS};
use cybermesh_answers::json::names::reachability;
use cybermesh_answers::{Error, State, Timestamp, ms, pb, plural};
use cybermesh_client::Cluster;
use cybermesh_client::prefix::Prefix;
use cybermesh_model::rows::TicketRow;
use cybermesh_model::rows::{AgentRow, HostRow};
use cybermesh_operator::lookup;
use cybermesh_proto::Digest;
use cybermesh_proto::Kid;
use cybermesh_proto::access::ALL_TENANTS;
use cybermesh_proto::message::pb::control::v1::governance_transaction::Action;
use cybermesh_proto::message::pb::control::v1::{RemoveAgent, WithdrawTicket};
use cybermesh_proto::scope::is_agent_path;
use cybermesh_service::Failure;
use cybermesh_service::time::{format_duration, utc_from_ms};

use crate::shared::agent_rows::{joined, with_attributes, with_enforcement};
use crate::shared::motion::Signing;
use crate::shared::nodes::{NodeArgs, as_of, with_proof};
use crate::shared::rule_rows::parse_scope;
use crate::terminal::Answer;
use crate::terminal::answer::shown;

const AGENT_COLUMNS: [&str; 8] = [
    "agent",
    "reachability",
    "last heard",
    "enforced height",
    "outputs",
    "failed",
    "dropped packets",
    "paused until",
];

#[derive(Args)]
pub(super) struct List {
    /// Show details for one agent, such as acme/edge/fra-7.
    #[arg(value_parser = parse_path, conflicts_with_all = ["scope", "tickets"])]
    path: Option<String>,
    /// List tickets instead of agents.
    #[arg(long)]
    tickets: bool,
    /// Filter by scope. Defaults to all scopes you can read.
    #[arg(long, value_parser = parse_scope)]
    scope: Option<String>,
    #[command(flatten)]
    nodes: NodeArgs,
}

#[derive(Args)]
pub(super) struct Remove {
    /// The agent's path, such as acme/edge/fra-7.
    #[arg(value_parser = parse_path, required_unless_present = "ticket")]
    path: Option<String>,
    /// Revoke the ticket with this file or ID instead.
    ///
    /// No more agents can enroll with it. Use `agent list --tickets` to find the ID.
    #[arg(long, conflicts_with = "path")]
    ticket: Option<String>,
    /// Also remove all agents that enrolled with the ticket.
    #[arg(long, conflicts_with = "path")]
    with_agents: bool,
    #[command(flatten)]
    signing: Signing,
}

fn parse_path(text: &str) -> Result<String, &'static str> {
    if is_agent_path(text) {
        Ok(text.to_owned())
    } else {
        Err("write the whole path, as `cybermesh agent list` shows it")
    }
}

pub(super) async fn list(
    List {
        path,
        tickets,
        scope,
        nodes,
    }: &List,
) -> Result<Answer, Failure> {
    let cluster = nodes.find()?;
    match path {
        Some(path) => show(&cluster, path).await,
        None if *tickets => {
            cluster
                .state(|state| list_tickets(state, scope.as_deref()))
                .await
        }
        None => list_agents(&cluster, scope.as_deref()).await,
    }
}

async fn list_agents(cluster: &Cluster, scope: Option<&str>) -> Result<Answer, Failure> {
    let tenant = scope.unwrap_or_default().to_owned();
    let list = cluster
        .ask(pb::ListAgentsRequest {
            tenant,
            ..Default::default()
        })
        .await?;

    let mut headline = plural(list.agents.len(), "agent");
    for state in [pb::Reachability::Stale, pb::Reachability::Unreachable] {
        let count = list
            .agents
            .iter()
            .filter(|agent| agent.reachability() == state)
            .count();
        if count > 0 {
            headline.push_str(&format!("; {count} {}", reachability::of(state.into())));
        }
    }

    // Ages are measured against the time of the answer's block, and not against the local clock.
    let now = list.as_of.as_ref().and_then(|as_of| as_of.time);
    let answer = Answer::new(headline).entries("agents", &AGENT_COLUMNS, &list.agents, |agent| {
        agent_line(agent, now)
    });
    let mut answer = with_proof(answer, list.as_of.as_ref(), scope);

    let mut reports = list.agents.iter().filter_map(|agent| agent.last.as_ref());
    if reports.any(|report| report.dropped_packets.is_some()) {
        answer = answer.field(
            "note",
            "each agent reports its own dropped packets; nothing verifies them",
        );
    }
    Ok(answer.of(&list))
}

/// Returns the cells for [`AGENT_COLUMNS`]. Most come from the agent's last acknowledgement.
fn agent_line(agent: &pb::Agent, now: Option<Timestamp>) -> Vec<String> {
    let last = agent.last.as_ref();
    let last_heard = match last {
        Some(last) => format!(
            "{} ago",
            format_duration(ms(now).saturating_sub(ms(last.at)))
        ),
        None => "never".into(),
    };

    // A pause that has ended since the acknowledgement is not shown.
    let reported_pause = last.and_then(|last| last.paused_until);
    let paused_until = if reported_pause > now {
        reported_pause
    } else {
        None
    };

    vec![
        agent.path.clone(),
        reachability::of(agent.reachability).into(),
        last_heard,
        shown(last.map(|last| last.height)),
        shown(last.map(|last| joined(&last.outputs))),
        shown(last.map(|last| last.failed)),
        shown(last.and_then(|last| last.dropped_packets)),
        shown(paused_until),
    ]
}

fn list_tickets(state: &mut State<'_>, scope: Option<&str>) -> Result<Answer, Error> {
    let scope = scope.filter(|scope| *scope != ALL_TENANTS);
    let tickets = lookup::tickets(state, scope)?;

    let lines = tickets
        .iter()
        .map(|ticket| ticket_line(ticket, state.now_ms))
        .collect();
    let answer = with_proof(
        Answer::new(plural(tickets.len(), "ticket")),
        state.as_of(&[]).as_ref(),
        scope,
    );
    Ok(answer.table(
        "tickets",
        &[
            "scope",
            "state",
            "used",
            "enrols until",
            "detects",
            "peers",
            "id",
        ],
        lines,
    ))
}

fn ticket_line(ticket: &TicketRow, now_ms: u64) -> Vec<String> {
    let state = if ticket.withdrawn {
        "withdrawn"
    } else if ticket.expires_ms <= now_ms {
        "expired"
    } else if ticket.used >= ticket.count {
        "used up"
    } else {
        "open"
    };
    vec![
        ticket.scope.to_string(),
        state.into(),
        format!("{} of {}", ticket.used, ticket.count),
        utc_from_ms(ticket.expires_ms),
        joined(
            &ticket
                .groups
                .iter()
                .map(ToString::to_string)
                .collect::<Vec<_>>(),
        ),
        if ticket.peers { "yes" } else { "no" }.into(),
        ticket.kid.to_string(),
    ]
}

async fn show(cluster: &Cluster, path: &str) -> Result<Answer, Failure> {
    let (decision, agent) = cluster
        .read(async |mut client| lookup::existing_agent(&mut client, path).await)
        .await?;
    let host_key = host_key_of(cluster, &agent).await?;
    let agent = pb::Agent::from(&agent);
    let last = agent.last.as_ref();
    let answer = Answer::new(format!(
        "agent {path} is {}",
        reachability::of(agent.reachability)
    ))
    .field("key", &agent.key)
    .optional("host key", host_key.map(|kid| kid.to_string()))
    .field("ticket id", &agent.ticket)
    .optional("enrolled", agent.enrolled_at)
    .optional("last heard", last.and_then(|last| last.at))
    .optional("acknowledgement", last.map(|last| &last.id));
    Ok(
        with_enforcement(with_attributes(answer, &agent.attributes), last)
            .field("proven", as_of(&decision))
            .of(&agent),
    )
}

async fn host_key_of(cluster: &Cluster, agent: &AgentRow) -> Result<Option<Kid>, Failure> {
    let host = cluster.get::<HostRow>(agent.host_row_key()).await?;
    Ok(host.map(|host| host.kid))
}

/// Returns the id of the ticket with this file, or with this start of its id.
async fn ticket_id(cluster: &Cluster, text: &str) -> Result<Digest, Failure> {
    if Prefix::parse(text).is_none() {
        return Ok(super::ticket::id_in_file(text)?.0);
    }

    let prefix = Prefix::parse_long(text)
        .map_err(|error| Failure::usage("the id is too short", error.to_string()))?;
    if let Some(id) = prefix.whole() {
        return Ok(id);
    }
    let tickets = cluster.state(|state| lookup::tickets(state, None)).await?;
    prefix.pick("ticket", tickets.iter().map(|ticket| ticket.kid.0))
}

pub(super) async fn remove(arguments: &Remove) -> Result<Answer, Failure> {
    let Remove {
        path,
        ticket,
        with_agents,
        signing,
    } = arguments;
    let cluster = signing.nodes.find()?;
    let mut host_key = None;
    let action = if let Some(path) = path {
        let (_, agent) = cluster
            .read(async |mut client| lookup::existing_agent(&mut client, path).await)
            .await?;
        host_key = host_key_of(&cluster, &agent).await?;
        Action::RemoveAgent(RemoveAgent {
            path: path.clone(),
            kid: agent.peer.kid.0.as_bytes().to_vec(),
        })
    } else {
        let kid = ticket_id(&cluster, ticket.as_deref().unwrap_or_default())
            .await?
            .as_bytes()
            .to_vec();
        Action::WithdrawTicket(WithdrawTicket {
            kid,
            with_agents: *with_agents,
        })
    };

    let answer = signing.approve(&cluster, action).await?;
    let advice = |kid| {
        format!(
            "end the rules that it has caused with `cybermesh key revoke {kid} --stolen --key FILE`, which further administrators may have to sign"
        )
    };
    let answer = answer.optional("if compromised", host_key.map(advice));
    let removes_agents = path.is_some() || *with_agents;
    Ok(answer.optional(
        "warning",
        removes_agents.then(|| format!("{AFTER_REMOVAL}; {END_BLOCKS}")),
    ))
}
