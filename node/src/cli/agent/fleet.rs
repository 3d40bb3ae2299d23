//! `cybermesh agent list|show|remove|tickets`: the proven rows of agents and tickets.

use clap::Args;
use cybermesh_client::{Client, read_row};
use cybermesh_executor::rows::{AgentRow, TicketRow, keys};
use cybermesh_proto::access::ALL_TENANTS;
use cybermesh_proto::audit::Reachability;
use cybermesh_proto::consensus::Decision;
use cybermesh_proto::message::pb::control::v1::RemoveAgent;
use cybermesh_proto::message::pb::control::v1::governance_transaction::Action;
use cybermesh_proto::scope::{binds, is_agent_path, tenant_of};
use cybermesh_service::time::{format_duration, utc_from_ms};
use cybermesh_service::{Exit, Failure};

use crate::cli::agent_rows::{joined, with_attributes, with_enforcement};
use crate::cli::gov::Signing;
use crate::cli::nodes::{NodeArgs, as_of};
use crate::cli::output::{Answer, plural};
use crate::cli::rule_rows::{complete_for, parse_scope, scope_label};

#[derive(Args)]
pub(super) struct List {
    /// List only this scope. By default, the list has every tenant that you may read.
    #[arg(long, value_parser = parse_scope)]
    scope: Option<String>,
    #[command(flatten)]
    nodes: NodeArgs,
}

#[derive(Args)]
pub(super) struct Show {
    /// The agent's path, such as acme/edge/fra-7.
    #[arg(value_parser = parse_path)]
    path: String,
    #[command(flatten)]
    nodes: NodeArgs,
}

#[derive(Args)]
pub(super) struct Remove {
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

/// The rows of all tenants that a list covers.
struct Listed<R> {
    decision: Decision,
    complete_for: String,
    rows: Vec<R>,
}

impl List {
    /// Reads the rows of each tenant at one height, and keeps those whose `path` lies in the scope.
    async fn read<R>(
        &self,
        of_tenant: impl AsyncFn(&mut Client, &str, &Decision) -> Result<Vec<R>, Failure>,
        path: fn(&R) -> &str,
    ) -> Result<Listed<R>, Failure> {
        let scope = self.scope.as_deref().filter(|scope| *scope != ALL_TENANTS);
        let read = async |client: &mut Client| {
            let (decision, known) = client.tenants_with(scope).await?;
            let (mut rows, mut tenants, mut denial) = (Vec::new(), Vec::new(), None);
            for tenant in known.iter().filter(|tenant| scope.is_none_or(|scope| tenant_of(scope) == *tenant))
            {
                match of_tenant(client, tenant, &decision).await {
                    Err(failure) if failure.exit == Exit::Access => denial = Some(failure),
                    found => {
                        rows.extend(found?);
                        tenants.push(tenant.clone());
                    }
                }
            }
            if let Some(denial) = denial
                && tenants.is_empty()
            {
                return Err(denial);
            }
            rows.retain(|row| scope.is_none_or(|scope| binds(scope, path(row))));
            let complete_for =
                scope.map_or_else(|| complete_for(&tenants, tenants.len() == known.len()), scope_label);
            Ok(Listed { decision, complete_for, rows })
        };
        self.nodes.find()?.query(async |mut client| client.at_one_height(&read).await).await
    }
}

impl<R> Listed<R> {
    fn answer(&self, headline: String) -> Answer {
        with_height(Answer::new(headline), &self.decision).field("complete for", self.complete_for.as_str())
    }
}

fn with_height(answer: Answer, decision: &Decision) -> Answer {
    answer.field("proven", as_of(decision)).json_field("height", decision.height.get())
}

pub(super) async fn agents(list: &List) -> Result<Answer, Failure> {
    let listed = list.read(Client::agents, |agent| agent.peer.path.as_str()).await?;
    let now_ms = listed.decision.time_us.get() / 1000;
    let mut headline = plural(listed.rows.len(), "agent");
    for state in [Reachability::Stale, Reachability::Unreachable] {
        let count = listed.rows.iter().filter(|agent| agent.reachability == state).count();
        if count > 0 {
            headline.push_str(&format!("; {count} {}", state.name()));
        }
    }
    let lines = listed.rows.iter().map(|agent| agent_line(agent, now_ms)).collect();
    let columns =
        ["agent", "reachability", "last heard", "enforced height", "outputs", "failed", "paused until"];
    Ok(listed.answer(headline).table("agents", &columns, lines))
}

fn agent_line(agent: &AgentRow, now_ms: u64) -> Vec<String> {
    let mut line = vec![agent.peer.path.to_string(), agent.reachability.name().to_owned()];
    let Some(last) = &agent.last else {
        line.extend(["never", "–", "–", "–", "–"].map(str::to_owned));
        return line;
    };
    let signed = &last.enforcement;
    line.extend([
        format!("{} ago", format_duration(now_ms.saturating_sub(last.at_ms))),
        signed.height.to_string(),
        joined(&signed.outputs),
        signed.failed.to_string(),
        if signed.paused_until_ms > now_ms { utc_from_ms(signed.paused_until_ms) } else { "–".into() },
    ]);
    line
}

pub(super) async fn tickets(list: &List) -> Result<Answer, Failure> {
    let mut listed = list.read(Client::tickets, |ticket| ticket.scope.as_str()).await?;
    listed.rows.sort_by_key(|ticket| (ticket.scope.clone(), ticket.expires_ms));
    let now_ms = listed.decision.time_us.get() / 1000;
    let lines = listed.rows.iter().map(|ticket| ticket_line(ticket, now_ms)).collect();
    let columns = ["scope", "state", "used", "enrols until", "peers", "id"];
    Ok(listed.answer(plural(listed.rows.len(), "ticket")).table("tickets", &columns, lines))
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

pub(super) async fn show(Show { path, nodes }: &Show) -> Result<Answer, Failure> {
    let (decision, agent) = nodes.find()?.query(async |mut client| find(&mut client, path).await).await?;
    let answer = Answer::new(format!("agent {path} is {}", agent.reachability.name()))
        .json_field("reachability", agent.reachability.name())
        .field("key", agent.peer.kid.to_string())
        .field("ticket id", agent.ticket.to_string())
        .field_as("enrolled", utc_from_ms(agent.enrolled_ms), agent.enrolled_ms);
    let mut answer = with_attributes(answer, &agent.peer.attributes);
    if let Some(last) = &agent.last {
        answer = answer.field_as("last heard", utc_from_ms(last.at_ms), last.at_ms);
        answer = with_enforcement(answer.field("acknowledgement", last.id.to_string()), &last.enforcement);
    }
    Ok(with_height(answer, &decision))
}

pub(super) async fn remove(Remove { path, signing }: &Remove) -> Result<Answer, Failure> {
    let cluster = signing.nodes.find()?;
    let mut client = cluster.client().await?;
    let (_, agent) = find(&mut client, path).await?;
    let request = RemoveAgent { path: path.clone(), kid: agent.peer.kid.0.as_bytes().to_vec() };
    signing
        .approve(&cluster, &mut client, Action::RemoveAgent(request))
        .await
        .map(super::with_remaining_blocks)
}
