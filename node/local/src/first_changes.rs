//! The governance transactions with which a new chain begins: its policies, and a ticket for
//! agents.
//!
//! A genesis contains neither. The administrators' keys are at hand when the chain is created, so
//! they sign these changes at once, and the first node submits them when the cluster is ready.

use std::path::{Path, PathBuf};

use cybermesh_agent::{SecretKey, Ticket, TicketInfo, TicketNode};
use cybermesh_keys::{KeyRole, KeySet};
use cybermesh_model::policy::Policy;
use cybermesh_model::rows::{Mode, Policies};
use cybermesh_operator::motion::{Motion, VALID_MS_MAX};
use cybermesh_proto::access::ALL_TENANTS;
use cybermesh_proto::genesis::TrustedGenesis;
use cybermesh_proto::message::pb::control::v1::governance_transaction::Action;
use cybermesh_proto::message::pb::control::v1::{RegisterKey, Role, SetPolicy};
use cybermesh_proto::wire::encode_canonical;
use cybermesh_server::home::{self, Cluster, FIRST_CHANGES, KeyProtection, NodePlan};
use cybermesh_service::{Failure, files};

use crate::client_directory::endpoint;
use crate::cluster::{AGENT_TICKET, TENANT};

/// The first ticket lasts 30 days.
const TICKET_TTL_MS: u64 = 30 * 86_400_000;

/// Returns the changes that add policies. `tenant` is the new chain's only tenant.
pub fn add_policies(policies: &[Policy], tenant: Option<&str>) -> Result<Vec<Action>, Failure> {
    // The chain would refuse these mistakes only later, where nobody reads the answer.
    let enable =
        |row: &Policies, policy: &Policy| row.with(row.next(policy.clone(), Mode::Enabled));
    let mut of_all = enable(&Policies::default(), &Policy::defaults()).unwrap_or_default();
    let mut of_tenant = Policies::default();

    for policy in policies {
        let refused = |why: &str| {
            let remedy = "correct --policy, or add the policy to the running chain with `cybermesh policy add`";
            Failure::usage(
                format!("cannot add the policy {}: {why}", policy.id),
                remedy,
            )
        };
        let row = match policy.id.tenant.as_str() {
            ALL_TENANTS => &mut of_all,
            named if Some(named) == tenant => &mut of_tenant,
            _ => return Err(refused("the chain has no key of this tenant")),
        };
        if row.named(policy.id.name.as_str()).is_some() {
            return Err(refused("another policy has this name"));
        }
        *row = enable(row, policy).map_err(|invalid| refused(&invalid.to_string()))?;
    }

    Ok(policies
        .iter()
        .map(|policy| add_policy(policy, Mode::Enabled))
        .collect())
}

pub(crate) fn add_policy(policy: &Policy, mode: Mode) -> Action {
    let policy = encode_canonical(policy);
    Action::SetPolicy(SetPolicy {
        policy,
        revision: 0,
        mode: u8::from(mode).into(),
    })
}

/// Creates the unencrypted key file `NAME.key` of a producer or a service of `acme`, and returns
/// its registration.
pub(crate) fn new_key(directory: &Path, name: &str, role: KeyRole) -> Result<RegisterKey, Failure> {
    let keys = home::new_key_list(
        &directory.join(format!("{name}.key")),
        role,
        &KeyProtection::Unencrypted,
    )?;
    Ok(RegisterKey {
        role: if role == KeyRole::Service {
            Role::Service
        } else {
            Role::Producer
        }
        .into(),
        key_list: encode_canonical(&keys),
        tenant: TENANT.into(),
        subject: name.into(),
        ..RegisterKey::default()
    })
}

/// Saves a ticket for `count` agents of `acme` in `directory`, and returns the change that registers
/// it.
pub(crate) fn new_ticket(
    directory: &Path,
    genesis: &TrustedGenesis,
    nodes: &[NodePlan],
    authority: Option<String>,
    count: u32,
) -> Result<Action, Failure> {
    let nodes = nodes.iter().map(endpoint).map(|node| TicketNode {
        name: node.name,
        grpc: node.grpc,
        http: node.http.unwrap_or_default(),
    });
    let info = TicketInfo {
        scope: TENANT.into(),
        peers: false,
        detect: Vec::new(),
        genesis: genesis.chain(),
        network: genesis.genesis().network.to_string(),
        epoch_ends: Vec::new(),
        nodes: nodes.collect(),
        authority,
    };

    let ticket = Ticket::new(info, SecretKey::generate()?)
        .map_err(|refusal| Failure::caused("no agent could use the first ticket", refusal))?;
    ticket.save(&directory.join(AGENT_TICKET))?;
    Ok(ticket.action(count, TICKET_TTL_MS))
}

/// Opens new key files.
pub(crate) fn open_all(
    files: &[PathBuf],
    protection: &KeyProtection,
) -> Result<Vec<KeySet>, Failure> {
    files
        .iter()
        .map(|file| home::open_keys(file, || Ok(protection.passphrase().to_owned())))
        .collect()
}

/// Returns whether a node's home still has changes that the chain has not applied.
pub fn are_undecided(home: &Path) -> bool {
    std::fs::read_dir(home.join(FIRST_CHANGES)).is_ok_and(|mut files| files.next().is_some())
}

/// Returns the file of a change that the node has marked as failed.
pub(crate) fn failed_change(home: &Path) -> Option<PathBuf> {
    let mut files = std::fs::read_dir(home.join(FIRST_CHANGES))
        .ok()?
        .flatten()
        .map(|entry| entry.path());
    files.find(|file| {
        file.extension()
            .is_some_and(|extension| extension == "failed")
    })
}

/// Signs the changes, and leaves them in the home of the first node.
pub fn write(
    cluster: &Cluster,
    protection: &KeyProtection,
    reason: &str,
    actions: Vec<Action>,
) -> Result<(), Failure> {
    let (Some(first), false) = (cluster.nodes.first(), actions.is_empty()) else {
        return Ok(());
    };
    let threshold = usize::from(cluster.genesis.genesis().administrators.threshold);
    let administrators = open_all(
        cluster.administrators.get(..threshold).unwrap_or_default(),
        protection,
    )?;
    let directory = first.home.join(FIRST_CHANGES);
    home::make_directory(&directory)?;
    let until_ms = cluster
        .genesis
        .genesis()
        .time_us
        .ms()
        .saturating_add(VALID_MS_MAX);
    for (number, action) in actions.into_iter().enumerate() {
        let motion = Motion::new(cluster.genesis.chain(), until_ms, reason, action)?;
        let bytes = motion.signed_by(&administrators)?.bytes;
        files::create_private(&directory.join(format!("{number:02}.gov")), &bytes)?;
    }
    Ok(())
}
