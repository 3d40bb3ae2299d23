//! The governance transactions with which a new chain begins: its policies, and a ticket for agents.
//!
//! A genesis contains neither. The administrators' keys are at hand when the chain is created, so they sign these
//! changes at once, and the first node submits them when the cluster is ready.

use std::path::{Path, PathBuf};

use cybermesh_keys::KeySet;
use cybermesh_local::presets::POLICIES;
use cybermesh_model::policy::Policy;
use cybermesh_model::rows::{Mode, Policies};
use cybermesh_proto::access::ALL_TENANTS;
use cybermesh_proto::message::pb::control::v1::SetPolicy;
use cybermesh_proto::message::pb::control::v1::governance_transaction::Action;
use cybermesh_proto::wire::encode_canonical;
use cybermesh_server::home::{Cluster, FIRST_CHANGES, KeyProtection, make_folder, open_keys};
use cybermesh_service::{Failure, files};

use super::person::PersonsArg;
use crate::gov::sign_early;
use crate::policy::{parse_policy, tested_policy};

/// The name that stands for all ready policies.
pub(crate) const ALL_PRESETS: &str = "all";

/// Returns the policies of these presets or files.
pub(crate) fn named_policies(names: &[String]) -> Result<Vec<Policy>, Failure> {
    let mut policies = Vec::new();
    for name in names {
        let presets = POLICIES.iter().filter(|(preset, _)| name == preset || name == ALL_PRESETS);
        let before = policies.len();
        for (preset, text) in presets {
            policies.push(parse_policy(Path::new(preset), text)?.policy);
        }
        if policies.len() == before {
            let presets: Vec<_> = POLICIES.iter().map(|(preset, _)| *preset).collect();
            if !Path::new(name).exists() {
                let remedy = format!("name a policy file, `{ALL_PRESETS}`, or one of {}", presets.join(", "));
                return Err(Failure::usage(format!("{name} is neither a preset nor a file"), remedy));
            }
            policies.push(tested_policy(Path::new(name), &PersonsArg::default(), None)?);
        }
    }
    Ok(policies)
}

/// Returns the changes that add policies, each named by a preset or a file. `tenant` is the new chain's only tenant.
pub(crate) fn add_policies(names: &[String], tenant: Option<&str>) -> Result<Vec<Action>, Failure> {
    let policies = named_policies(names)?;
    // The chain would refuse these mistakes only later, where nobody reads the answer.
    let enable = |row: &Policies, policy: &Policy| row.with(row.next(policy.clone(), Mode::Enabled));
    let mut of_all = enable(&Policies::default(), &Policy::defaults()).unwrap_or_default();
    let mut of_tenant = Policies::default();
    for policy in &policies {
        let refused = |why: &str| {
            let remedy =
                "correct --policy, or add the policy to the running chain with `cybermesh policy add`";
            Failure::usage(format!("cannot add the policy {}: {why}", policy.id), remedy)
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
    let mode = u8::from(Mode::Enabled).into();
    let add = |policy| Action::SetPolicy(SetPolicy { policy: encode_canonical(policy), revision: 0, mode });
    Ok(policies.iter().map(add).collect())
}

/// Opens the keys of new administrators.
pub(crate) fn open_all(files: &[PathBuf], protection: &KeyProtection) -> Result<Vec<KeySet>, Failure> {
    let passphrase = || match protection {
        KeyProtection::Passphrase { text, .. } => Ok(text.clone()),
        KeyProtection::Unencrypted => Err(Failure::usage("a new key is encrypted", "use a new folder")),
    };
    files.iter().map(|file| open_keys(file, passphrase)).collect()
}

/// Returns whether a node's home still has changes that the chain has not applied.
pub(crate) fn are_undecided(home: &Path) -> bool {
    std::fs::read_dir(home.join(FIRST_CHANGES)).is_ok_and(|mut files| files.next().is_some())
}

/// Returns the file of a change that the node has marked as failed.
pub(crate) fn failed_change(home: &Path) -> Option<PathBuf> {
    let mut files = std::fs::read_dir(home.join(FIRST_CHANGES)).ok()?.flatten().map(|entry| entry.path());
    files.find(|file| file.extension().is_some_and(|extension| extension == "failed"))
}

/// Signs the changes, and leaves them in the home of the first node.
pub(crate) fn write(
    cluster: &Cluster,
    protection: &KeyProtection,
    actions: Vec<Action>,
) -> Result<(), Failure> {
    let (Some(first), false) = (cluster.nodes.first(), actions.is_empty()) else { return Ok(()) };
    let threshold = usize::from(cluster.genesis.genesis().administrators.threshold);
    let administrators = open_all(cluster.administrators.get(..threshold).unwrap_or_default(), protection)?;
    let folder = first.home.join(FIRST_CHANGES);
    make_folder(&folder)?;
    for (number, action) in actions.into_iter().enumerate() {
        let (bytes, _) = sign_early(cluster.genesis.chain(), &administrators, "cybermesh init", action)?;
        files::create_private(&folder.join(format!("{number:02}.gov")), &bytes)?;
    }
    Ok(())
}
