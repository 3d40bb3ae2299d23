//! Prepares the cluster of `cybermesh dev` for agents: short periods, a ticket, and one enrolled home.

use cybermesh_agent::{TicketInfo, enrol};
use cybermesh_client::Cluster;
use cybermesh_proto::message::TICKET_AGENTS_MAX;
use cybermesh_proto::message::pb::control::v1::governance_transaction::Action;
use cybermesh_proto::message::pb::control::v1::{ChangeParameters, Parameter};
use cybermesh_server::home::open_keys;
use cybermesh_service::Failure;

use super::ticket;
use crate::cli::gov::apply_early;
use crate::local::{AGENT_HOME, AGENT_TICKET, LocalCluster};

/// The periods of acknowledgements, in ms. A stopped agent is thus stale after 10 s.
const PERIODS: [(&str, u64); 2] = [("agent_ack_min_ms", 1000), ("agent_ack_quiet_ms", 5000)];
/// The ticket lasts 30 days, which is longer than a development cluster runs.
const TICKET_TTL_MS: u64 = 30 * 86_400_000;

/// Leaves a ticket for `acme` and the home of the agent `acme/dev` in the folder of a new cluster.
pub(in crate::cli) async fn prepare(local: &LocalCluster) -> Result<(), Failure> {
    let nodes = local.endpoints().nodes;
    let ticket = ticket::new_ticket(TicketInfo {
        scope: "acme".into(),
        peers: false,
        genesis: local.chain,
        network: local.genesis.genesis().network.to_string(),
        epoch_ends: Vec::new(),
        nodes: ticket::nodes(&nodes, &[])?,
        authority: None,
    })?;
    let cluster = Cluster {
        chain: local.chain,
        folder: local.folder.clone(),
        nodes,
        brokers: Vec::new(),
        channels: local.channels.clone(),
    };
    let mut administrators = Vec::new();
    for file in &local.administrators {
        let no_passphrase = || Err(Failure::usage("an administrator's key is encrypted", "use a new folder"));
        administrators.push(open_keys(file, no_passphrase)?);
    }
    let parameters = PERIODS.map(|(name, value)| Parameter { name: name.into(), value }).into();
    let apply = async |action| apply_early(&cluster, &administrators, "cybermesh dev", action).await;
    tokio::try_join!(
        apply(Action::ChangeParameters(ChangeParameters { parameters })),
        apply(ticket::action(&ticket, TICKET_AGENTS_MAX, TICKET_TTL_MS)),
    )?;
    ticket::save(&local.folder.join(AGENT_TICKET), &ticket)?;
    enrol(&local.folder.join(AGENT_HOME), &ticket, "dev", &[]).await.map(drop)
}
