//! `cybermesh agent list|show|remove|tickets`: the proven rows of agents and tickets.

use clap::Args;
use cybermesh_answers::json::names::reachability;
use cybermesh_answers::{ms, pb, plural};
use cybermesh_client::{Client, read_row};
use cybermesh_model::rows::{AgentRow, Space, TicketRow, keys};
use cybermesh_proto::access::ALL_TENANTS;
use cybermesh_proto::consensus::Decision;
use cybermesh_proto::message::pb::control::v1::RemoveAgent;
use cybermesh_proto::message::pb::control::v1::governance_transaction::Action;
use cybermesh_proto::scope::{binds, is_agent_path};
use cybermesh_service::Failure;
use cybermesh_service::time::{format_duration, utc_from_ms};
use cybermesh_terminal::Answer;
use cybermesh_terminal::answer::shown;

use crate::gov::Signing;
use crate::shared::agent_rows::{joined, with_attributes, with_enforcement};
use crate::shared::nodes::{NodeArgs, as_of, with_proof};
use crate::shared::rule_rows::parse_scope;

#[derive(Args)]
pub(crate) struct List {
    /// List only this scope. By default, the list has every tenant that you may read.
    #[arg(long, value_parser = parse_scope)]
    scope: Option<String>,
    #[command(flatten)]
    nodes: NodeArgs,
}

#[derive(Args)]
pub(crate) struct Show {
    /// The agent's path, such as acme/edge/fra-7.
    #[arg(value_parser = parse_path)]
    path: String,
    #[command(flatten)]
    nodes: NodeArgs,
}

#[derive(Args)]
pub(crate) struct Remove {
    /// The agent's path, such as acme/edge/fra-7.
    #[arg(value_parser = parse_path)]
    path: String,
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

pub(crate) async fn agents(List { scope, nodes }: &List) -> Result<Answer, Failure> {
    let tenant = scope.clone().unwrap_or_default();
    let list = nodes.find()?.ask(pb::ListAgentsRequest { tenant, ..Default::default() }).await?;
    let mut headline = plural(list.agents.len(), "agent");
    for state in [pb::Reachability::Stale, pb::Reachability::Unreachable] {
        let count = list.agents.iter().filter(|agent| agent.reachability() == state).count();
        if count > 0 {
            headline.push_str(&format!("; {count} {}", reachability::of(state.into())));
        }
    }

    let now = list.as_of.as_ref().and_then(|as_of| as_of.time);
    let columns =
        ["agent", "reachability", "last heard", "enforced height", "outputs", "failed", "paused until"];
    let answer = Answer::new(headline).entries("agents", &columns, &list.agents, |agent| {
        let last = agent.last.as_ref();
        vec![
            agent.path.clone(),
            reachability::of(agent.reachability).into(),
            last.map_or("never".into(), |last| {
                format!("{} ago", format_duration(ms(now).saturating_sub(ms(last.at))))
            }),
            shown(last.map(|last| last.height)),
            shown(last.map(|last| joined(&last.outputs))),
            shown(last.map(|last| last.failed)),
            shown(last.and_then(|last| last.paused_until).filter(|until| Some(*until) > now)),
        ]
    });
    Ok(with_proof(answer, list.as_of.as_ref(), scope.as_deref()).of(&list))
}

pub(crate) async fn tickets(List { scope, nodes }: &List) -> Result<Answer, Failure> {
    let scope = scope.as_deref().filter(|scope| *scope != ALL_TENANTS);
    let read = |state: &mut cybermesh_answers::State<'_>| {
        let mut tickets = Vec::<TicketRow>::new();
        for tenant in state.tenants(Space::Tickets, scope)? {
            tickets.extend(state.rows(&tenant)?);
        }
        tickets.retain(|ticket| scope.is_none_or(|scope| binds(scope, ticket.scope.as_str())));
        tickets.sort_by_key(|ticket| (ticket.scope.clone(), ticket.expires_ms));

        let lines = tickets.iter().map(|ticket| ticket_line(ticket, state.now_ms)).collect();
        let answer =
            with_proof(Answer::new(plural(tickets.len(), "ticket")), state.as_of(&[]).as_ref(), scope);
        Ok(answer.table("tickets", &["scope", "state", "used", "enrols until", "peers", "id"], lines))
    };
    nodes.find()?.read(read).await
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
        if ticket.peers { "yes" } else { "no" }.into(),
        ticket.kid.to_string(),
    ]
}

async fn find(client: &mut Client, path: &str) -> Result<(Decision, AgentRow), Failure> {
    let row = client.row(keys::agent(path), 0).await?;
    let Some(value) = row.proof.value else {
        let what = format!("no agent has the path {path} at height {}", row.decision.height);
        return Err(Failure::not_found(what).with_remedy("`cybermesh agent list` shows all paths"));
    };
    Ok((row.decision, read_row(value.as_slice())?))
}

pub(crate) async fn show(Show { path, nodes }: &Show) -> Result<Answer, Failure> {
    let (decision, agent) = nodes.find()?.query(async |mut client| find(&mut client, path).await).await?;
    let agent = pb::Agent::from(&agent);
    let last = agent.last.as_ref();
    let answer = Answer::new(format!("agent {path} is {}", reachability::of(agent.reachability)))
        .field("key", &agent.key)
        .field("ticket id", &agent.ticket)
        .optional("enrolled", agent.enrolled_at)
        .optional("last heard", last.and_then(|last| last.at))
        .optional("acknowledgement", last.map(|last| &last.id));
    Ok(with_enforcement(with_attributes(answer, &agent.attributes), last)
        .field("proven", as_of(&decision))
        .of(&agent))
}

pub(crate) async fn remove(Remove { path, signing }: &Remove) -> Result<Answer, Failure> {
    let cluster = signing.nodes.find()?;
    let mut client = cluster.client().await?;
    let (_, agent) = find(&mut client, path).await?;
    let request = RemoveAgent { path: path.clone(), kid: agent.peer.kid.0.as_bytes().to_vec() };
    signing
        .approve(&cluster, &mut client, Action::RemoveAgent(request))
        .await
        .map(super::with_remaining_blocks)
}
