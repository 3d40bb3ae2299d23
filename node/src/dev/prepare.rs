//! Prepares the cluster of `cybermesh dev`: short periods, policies, a service key, a ticket, and one enrolled agent.

use std::path::Path;

use cybermesh_agent::{Ticket, TicketInfo, enrol};
use cybermesh_client::Endpoint;
use cybermesh_keys::{KeyRole, Signer as _};
use cybermesh_local::{AGENT_HOME, AGENT_TICKET, SERVICE_KEY};
use cybermesh_proto::genesis::TrustedGenesis;
use cybermesh_proto::keys::Algorithm;
use cybermesh_proto::message::TICKET_AGENTS_MAX;
use cybermesh_proto::message::pb::control::v1::governance_transaction::Action;
use cybermesh_proto::message::pb::control::v1::{ChangeParameters, Parameter, RegisterKey, Role};
use cybermesh_proto::wire::encode_canonical;
use cybermesh_server::home::{Cluster, KeyProtection, new_keys};
use cybermesh_service::{Failure, files};

use crate::agent::ticket;
use crate::cluster::init::endpoint;
use crate::shared::first_changes;
use crate::shared::first_changes::{ALL_PRESETS, add_policies};

const TENANT: &str = "acme";
/// The periods of acknowledgements, in ms. A stopped agent is thus stale after 10 s.
const PERIODS: [(&str, u64); 2] = [("agent_ack_min_ms", 1000), ("agent_ack_quiet_ms", 5000)];
/// The ticket lasts 30 days.
const TICKET_TTL_MS: u64 = 30 * 86_400_000;

/// Saves a ticket for `acme` in `folder`, and returns the change that registers it on a new chain.
pub(crate) fn first_ticket(
    folder: &Path,
    genesis: &TrustedGenesis,
    nodes: &[Endpoint],
    authority: Option<String>,
) -> Result<Action, Failure> {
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
    Ok(ticket::action(&ticket, TICKET_AGENTS_MAX, TICKET_TTL_MS))
}

/// Writes the ticket, the service key and the first changes of a new cluster.
pub(crate) fn prepare(folder: &Path, cluster: &Cluster) -> Result<(), Failure> {
    let nodes = Vec::from_iter(cluster.nodes.iter().map(|created| endpoint(&created.node)));
    let issue = first_ticket(folder, &cluster.genesis, &nodes, None)?;
    let open = KeyProtection::Unencrypted;
    let (service, _) = new_keys(&folder.join(SERVICE_KEY), KeyRole::Service, Algorithm::MlDsa44, &open)?;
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
    first_changes::write(cluster, &open, actions)
}

/// Enrols the agent `acme/dev`. A repeated call completes an interrupted one.
pub(crate) async fn enrol_first(folder: &Path) -> Result<(), Failure> {
    let bytes = files::read(&folder.join(AGENT_TICKET), Ticket::BYTES_MAX)?;
    let ticket = String::from_utf8_lossy(&bytes).parse::<Ticket>();
    let ticket = ticket.map_err(|refusal| Failure::refused(format!("{AGENT_TICKET} is invalid"), refusal))?;
    enrol(&folder.join(AGENT_HOME), &ticket, "dev", &[]).await.map(drop)
}
