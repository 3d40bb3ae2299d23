//! `cybermesh agent ticket`.
//!
//! The names, addresses and CA in a ticket come from the administrator's own settings, and never
//! from a node. An agent signs a node's name into its login, so a node that could choose its name
//! could use that login at another node.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use clap::Args;
use cybermesh_agent::{SecretKey, Ticket, TicketInfo, TicketNode};
use cybermesh_answers::policy_text::print_condition;
use cybermesh_answers::{Error, State};
use cybermesh_client::{Endpoint, is_loopback};
use cybermesh_gateway::HOST_LOGS;
use cybermesh_model::rows::Space;
use cybermesh_proto::Kid;
use cybermesh_proto::access::ALL_TENANTS;
use cybermesh_proto::message::TICKET_AGENTS_MAX;
use cybermesh_proto::scope::{is_agent_path, is_short_name, tenant_of};
use cybermesh_server::config::{Host, Setting as _};
use cybermesh_service::time::duration_ms;
use cybermesh_service::{Failure, files};

use crate::shared::motion::Signing;
use crate::shared::rule_rows::parse_scope;
use crate::terminal::Answer;

/// The file of the CA may have 64 KiB, which fit dozens of certificates.
const AUTHORITY_BYTES_MAX: usize = 64 * 1024;

#[derive(Args)]
pub(crate) struct Issue {
    /// Tenant or path for the agents, such as acme/edge.
    #[arg(long, value_parser = parse_ticket_scope)]
    scope: String,
    /// Number of agents that can enroll (at most 4096).
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=i64::from(TICKET_AGENTS_MAX)))]
    count: u32,
    /// How long the ticket is valid, such as 12h or 7d.
    ///
    /// Agents stay enrolled after it expires.
    #[arg(long, value_parser = duration_ms)]
    ttl: u64,
    /// Give each agent a host key in these groups, such as sshd,fail2ban.
    ///
    /// The host then reports attacks from the logs of these presets. A host's own evidence only
    /// triggers bans on that host; a tenant-wide ban requires a second host. Don't use this option
    /// for an agent on a shared firewall.
    #[arg(long, value_name = "GROUP", value_delimiter = ',', value_parser = parse_group)]
    detect: Vec<String>,
    /// Let the ticket's agents read each other's paths, public keys and attributes.
    #[arg(long, hide_short_help = true)]
    peers: bool,
    /// Override the addresses that hosts use to reach a node (repeatable).
    ///
    /// Without endpoints.json, this option defines the list of nodes.
    #[arg(long, value_name = "NAME=GRPC,HTTP", value_parser = parse_node, hide_short_help = true)]
    node_address: Vec<TicketNode>,
    /// Write the ticket to this new file (mode 0600).
    ///
    /// By default, the ticket is printed once.
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    #[command(flatten)]
    signing: Signing,
}

fn parse_ticket_scope(text: &str) -> Result<String, &'static str> {
    let scope = parse_scope(text)?;
    if scope == ALL_TENANTS {
        return Err("a ticket is for one tenant; its agents also obey the rules of `*`");
    }
    if !is_agent_path(&format!("{scope}/a")) {
        return Err("the scope leaves no room for an agent's name");
    }
    Ok(scope)
}

fn parse_group(text: &str) -> Result<String, &'static str> {
    if is_short_name(text) {
        Ok(text.into())
    } else {
        Err("write the name of a preset or of another group, such as sshd")
    }
}

fn parse_node(text: &str) -> Result<TicketNode, &'static str> {
    let form = "write a node's name and its two addresses, such as node-1=n1.example.org:7401,n1.example.org:7402";
    let (name, addresses) = text.split_once('=').ok_or(form)?;
    let (grpc, http) = addresses.split_once(',').ok_or(form)?;
    if name.is_empty() || Host::parse(grpc).is_none() || Host::parse(http).is_none() {
        return Err(form);
    }
    Ok(TicketNode {
        name: name.into(),
        grpc: grpc.into(),
        http: http.into(),
    })
}

pub(crate) async fn issue(arguments: &Issue) -> Result<Answer, Failure> {
    let Issue {
        scope,
        count,
        ttl,
        detect,
        peers,
        node_address,
        out,
        signing,
    } = arguments;
    let detect: BTreeSet<_> = detect.iter().cloned().collect();
    if !detect.is_empty() && !HOST_LOGS.iter().any(|(preset, _)| detect.contains(*preset)) {
        let presets = HOST_LOGS.map(|(preset, _)| preset).join(", ");
        return Err(Failure::usage(
            "--detect names no preset, so the hosts would read no log",
            format!("name at least one of {presets}"),
        ));
    }
    let cluster = signing.nodes.find()?;
    let (listed, authority) = signing.nodes.listed(&cluster)?;
    let nodes = nodes(&listed, node_address)?;
    let authority = authority.as_deref().map(read_authority).transpose()?;

    // The ticket lists the ended epochs, so that its agents refuse their keys from the start.
    let read = cluster.read_newest(async |mut client| {
        let decision = client
            .read(|state| {
                state
                    .tenants(Space::Tickets, Some(scope))
                    .map(|_| state.decision.clone())
            })
            .await?;
        client.follow_past(&decision).await?;
        Ok((
            client.genesis().network.to_string(),
            client.light_client().memory(),
        ))
    });
    let (network, epochs) = read.await?;
    let warning = if detect.is_empty() {
        None
    } else {
        cluster
            .state(|state| unused_groups(state, scope, &detect))
            .await?
    };
    let ticket = new_ticket(TicketInfo {
        scope: scope.clone(),
        peers: *peers,
        detect: detect.into_iter().collect(),
        genesis: cluster.chain,
        network,
        epoch_ends: epochs.ends.into_vec(),
        nodes,
        authority,
    })?;

    // The file exists before the change is submitted, so that an interrupted command loses no
    // ticket that the chain accepts.
    if let Some(file) = out {
        ticket.save(file)?;
    }
    let change = signing.approve(&cluster, ticket.action(*count, *ttl)).await;
    if change.is_err()
        && let Some(file) = out
        && let Err(error) = std::fs::remove_file(file)
    {
        eprintln!("warning: cannot remove {}: {error}", file.display());
    }
    Ok(describe(change?, &ticket, out.as_deref()).optional("warning", warning))
}

/// Returns a warning about the groups that no enabled policy names.
fn unused_groups(
    state: &mut State<'_>,
    scope: &str,
    groups: &BTreeSet<String>,
) -> Result<Option<String>, Error> {
    let tenant = tenant_of(scope);
    if ![ALL_TENANTS, tenant]
        .iter()
        .all(|tenant| state.may_read(Space::Policies, tenant))
    {
        return Ok(None);
    }
    let active = state.active_policies(tenant)?;
    let enabled = active
        .policies
        .iter()
        .filter(|running| running.is_enabled());
    let conditions: String = enabled
        .flat_map(|running| running.policy().clauses.iter())
        .map(|clause| print_condition(&clause.condition))
        .collect();

    let is_unused =
        |group: &&String| !conditions.contains(&format!("{group:?} in producer.groups"));
    let unused: Vec<_> = groups.iter().filter(is_unused).cloned().collect();
    Ok((!unused.is_empty()).then(|| {
        format!(
            "no enabled policy names the group {}; check the spelling, or run `cybermesh policy add`",
            unused.join(" or ")
        )
    }))
}

fn describe(answer: Answer, ticket: &Ticket, file: Option<&Path>) -> Answer {
    let nodes = &ticket.info.nodes;
    let join = |file: &Path| format!("sudo cybermesh-agent enrol {}", file.display());
    let mut answer = match file {
        Some(file) => answer
            .field("ticket file", file.to_string_lossy())
            .field("on each host", join(file)),
        None => answer.field("ticket", ticket.to_string()).field(
            "on each host",
            format!(
                "store the ticket in a FILE, and run {}",
                join("FILE".as_ref())
            ),
        ),
    };

    if nodes.iter().all(|node| is_loopback(&node.grpc)) {
        answer = answer.field(
            "note",
            "all nodes are on loopback, so other hosts need a ticket with --node-address",
        );
    }
    let lines = nodes
        .iter()
        .map(|node| vec![node.name.clone(), node.grpc.clone(), node.http.clone()]);
    answer.table("nodes", &["node", "gRPC", "HTTP"], lines.collect())
}

/// Returns the listed nodes with their `given` addresses, or the given nodes if none is listed.
fn nodes(listed: &[Endpoint], given: &[TicketNode]) -> Result<Vec<TicketNode>, Failure> {
    if let Some(name) = repeated(listed.iter().map(|node| &node.name)) {
        return Err(Failure::usage(
            format!("endpoints.json lists {name} twice"),
            "give each node its own name",
        ));
    }
    if let Some(name) = repeated(given.iter().map(|node| &node.name)) {
        return Err(Failure::usage(
            format!("--node-address names {name} twice"),
            "name each node once",
        ));
    }

    if listed.is_empty() {
        let remedy = "set CYBERMESH_HOME to the directory of endpoints.json, or give --node-address for each node";
        return if given.is_empty() {
            Err(Failure::usage("the ticket would name no node", remedy))
        } else {
            Ok(given.to_vec())
        };
    }
    if let Some(unknown) = given
        .iter()
        .find(|node| listed.iter().all(|known| known.name != node.name))
    {
        let names: Vec<_> = listed.iter().map(|node| node.name.as_str()).collect();
        let remedy = format!(
            "use one of {}, or add the node to that file",
            names.join(", ")
        );
        return Err(Failure::usage(
            format!("endpoints.json has no node {}", unknown.name),
            remedy,
        ));
    }

    let mut nodes = Vec::new();
    for Endpoint {
        name, grpc, http, ..
    } in listed
    {
        nodes.push(match (given.iter().find(|node| node.name == *name), http) {
            (Some(node), _) => node.clone(),
            (None, Some(http)) => TicketNode {
                name: name.clone(),
                grpc: grpc.clone(),
                http: http.clone(),
            },
            (None, None) => {
                let remedy =
                    format!("add `http` to its entry, or give --node-address {name}=GRPC,HTTP");
                return Err(Failure::usage(
                    format!("endpoints.json has no HTTP address of {name}"),
                    remedy,
                ));
            }
        });
    }
    Ok(nodes)
}

fn repeated<'a>(mut names: impl Iterator<Item = &'a String>) -> Option<&'a String> {
    let mut seen = BTreeSet::new();
    names.find(|name| !seen.insert(*name))
}

/// Reads the CA certificates. Every host gets the whole text, so it must contain no key.
fn read_authority(file: &Path) -> Result<String, Failure> {
    let text = String::from_utf8_lossy(&files::read(file, AUTHORITY_BYTES_MAX)?).into_owned();
    if text.contains("PRIVATE KEY") {
        let what = format!("{} contains a private key", file.display());
        return Err(Failure::usage(
            what,
            "name a file with only the CA certificates as --tls-authority",
        ));
    }
    Ok(text)
}

fn new_ticket(info: TicketInfo) -> Result<Ticket, Failure> {
    Ticket::new(info, SecretKey::generate()?).map_err(|refusal| {
        let remedy = "correct endpoints.json or --node-address; nodes on other machines need TLS, and their CA as --tls-authority";
        Failure::usage(format!("no agent could use this ticket: {}", refusal.note), remedy)
    })
}

/// Reads a ticket's id from the ticket's file.
pub(super) fn id_in_file(text: &str) -> Result<Kid, Failure> {
    let remedy = "name the ticket's file, or give its id from `cybermesh agent list --tickets`";
    // The error for a missing file would quote the secret.
    if text.parse::<Ticket>().is_ok() {
        return Err(Failure::usage(
            "a ticket is a secret, and other users can read a command line",
            remedy,
        ));
    }
    let bytes = files::read(Path::new(text), Ticket::BYTES_MAX)
        .map_err(|failure| failure.with_remedy(remedy))?;
    match String::from_utf8_lossy(&bytes).parse::<Ticket>() {
        Ok(ticket) => Ok(ticket.key.kid()),
        Err(refusal) => Err(Failure::usage(
            format!("{text} is no ticket: {}", refusal.note),
            remedy,
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listed(name: &str, http: Option<&str>) -> Endpoint {
        let http = http.map(str::to_owned);
        Endpoint {
            name: name.into(),
            grpc: "inner:1".into(),
            http,
            admin: None,
            p2p: None,
            pid: None,
        }
    }

    #[test]
    fn given_addresses_replace_only_those_of_their_node() {
        let given = [parse_node("b=outer:1,[::1]:2").unwrap()];
        let found = nodes(&[listed("a", Some("inner:2")), listed("b", None)], &given).unwrap();
        assert_eq!(
            found,
            [parse_node("a=inner:1,inner:2").unwrap(), given[0].clone()]
        );
        assert_eq!(nodes(&[], &given).unwrap(), given);
    }

    #[test]
    fn repeated_unknown_and_incomplete_nodes_are_refused() {
        let (a, given) = (listed("a", Some("inner:2")), |name| {
            parse_node(&format!("{name}=h:1,h:2")).unwrap()
        });
        for (listed, given, what) in [
            (
                vec![a.clone(), a.clone()],
                vec![],
                "endpoints.json lists a twice",
            ),
            (
                vec![a.clone()],
                vec![given("a"), given("a")],
                "--node-address names a twice",
            ),
            (vec![a], vec![given("b")], "endpoints.json has no node b"),
            (
                vec![listed("a", None)],
                vec![],
                "endpoints.json has no HTTP address of a",
            ),
            (vec![], vec![], "the ticket would name no node"),
        ] {
            assert_eq!(nodes(&listed, &given).unwrap_err().what, what);
        }
    }
}
