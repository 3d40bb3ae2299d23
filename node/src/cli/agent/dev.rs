//! Prepares the cluster of `cybermesh dev`: short periods, policies, a service key, a ticket, and one enrolled agent.

use std::path::Path;

use cybermesh_agent::{Ticket, TicketInfo, enrol};
use cybermesh_client::Endpoint;
use cybermesh_keys::{KeyRole, Signer as _};
use cybermesh_proto::genesis::TrustedGenesis;
use cybermesh_proto::keys::Algorithm;
use cybermesh_proto::message::TICKET_AGENTS_MAX;
use cybermesh_proto::message::pb::control::v1::governance_transaction::Action;
use cybermesh_proto::message::pb::control::v1::{ChangeParameters, Parameter, RegisterKey, Role};
use cybermesh_proto::wire::encode_canonical;
use cybermesh_server::home::{KeyProtection, new_keys};
use cybermesh_service::Failure;
use futures::future::try_join_all;

use super::ticket;
use crate::cli::first_changes::{ALL_PRESETS, add_policies, open_all};
use crate::cli::gov::apply_early;
use crate::local::{AGENT_HOME, AGENT_TICKET, LocalCluster, SERVICE_KEY};

const TENANT: &str = "acme";
/// The periods of acknowledgements, in ms. A stopped agent is thus stale after 10 s.
const PERIODS: [(&str, u64); 2] = [("agent_ack_min_ms", 1000), ("agent_ack_quiet_ms", 5000)];
/// The ticket lasts 30 days.
const TICKET_TTL_MS: u64 = 30 * 86_400_000;

/// Saves a ticket for `acme` in `folder`, and returns it with the change that registers it on a new chain.
pub(in crate::cli) fn first_ticket(
    folder: &Path,
    genesis: &TrustedGenesis,
    nodes: &[Endpoint],
    authority: Option<String>,
) -> Result<(Ticket, Action), Failure> {
    let ticket = ticket::new_ticket(TicketInfo {
        scope: TENANT.into(),
        peers: false,
        genesis: genesis.chain(),
        network: genesis.genesis().network.to_string(),
        epoch_ends: Vec::new(),
        nodes: ticket::nodes(nodes, &[])?,
        authority,
    })?;
    ticket::save(&folder.join(AGENT_TICKET), &ticket)?;
    let action = ticket::action(&ticket, TICKET_AGENTS_MAX, TICKET_TTL_MS);
    Ok((ticket, action))
}

/// Applies the first changes of a running cluster, and enrols the agent `acme/dev`.
pub(in crate::cli) async fn prepare(local: &LocalCluster) -> Result<(), Failure> {
    let cluster = local.to_cluster();
    let (ticket, issue) = first_ticket(&local.folder, &local.genesis, &cluster.nodes, None)?;
    let open = KeyProtection::Unencrypted;
    let administrators = open_all(&local.administrators, &open)?;
    let (service, _) =
        new_keys(&local.folder.join(SERVICE_KEY), KeyRole::Service, Algorithm::MlDsa44, &open)?;
    let register = Action::RegisterKey(RegisterKey {
        role: Role::Service.into(),
        key_list: encode_canonical(service.key_list()),
        tenant: TENANT.into(),
        subject: "service".into(),
        ..RegisterKey::default()
    });
    let parameters = PERIODS.map(|(name, value)| Parameter { name: name.into(), value }).into();
    let mut actions = add_policies(&[ALL_PRESETS.into()], None)?;
    actions.extend([Action::ChangeParameters(ChangeParameters { parameters }), issue, register]);
    let apply = |action| apply_early(&cluster, &administrators, "cybermesh dev", action);
    try_join_all(actions.into_iter().map(apply)).await?;
    enrol(&local.folder.join(AGENT_HOME), &ticket, "dev", &[]).await.map(drop)
}
