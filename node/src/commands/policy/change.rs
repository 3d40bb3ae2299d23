//! `cybermesh policy add|enable|disable|remove`: changes one policy by a governance transaction.
//!
//! The command applies the executor's checks to the proven policies before any administrator signs.
//! The transaction names the revision that the command has read, so two concurrent changes never
//! overwrite each other.

use std::path::PathBuf;

use clap::Args;
use cybermesh_answers::ProvenPolicies;
use cybermesh_client::Cluster;
use cybermesh_model::policy::Policy;
use cybermesh_model::rows::{Mode, Space};
use cybermesh_proto::message::pb::control::v1::SetPolicy;
use cybermesh_proto::message::pb::control::v1::governance_transaction::Action;
use cybermesh_proto::wire::encode_canonical;
use cybermesh_service::Failure;

use super::show::Name;
use crate::shared::grant::{parse_tenant, text};
use crate::shared::motion::Signing;
use crate::shared::nodes::with_proof;
use crate::shared::person::PersonsArg;
use crate::shared::policy_file::tested_policy;
use crate::terminal::Answer;

#[derive(Args)]
pub(super) struct Add {
    /// The policy file, a preset such as sshd, or `-` for stdin.
    file: PathBuf,
    /// Only count matches and propose rules until you run `policy enable`.
    #[arg(long)]
    shadow: bool,
    /// Override the file's tenant with this tenant or `*`.
    #[arg(long, value_parser = parse_tenant)]
    tenant: Option<String>,
    #[command(flatten)]
    persons: PersonsArg,
    #[command(flatten)]
    signing: Signing,
}

#[derive(Args)]
pub(super) struct Switch {
    /// The policy, such as ssh or acme/ssh.
    #[arg(value_parser = Name::parse)]
    name: Name,
    #[command(flatten)]
    signing: Signing,
}

pub(super) async fn add(arguments: &Add) -> Result<Answer, Failure> {
    let Add {
        file,
        shadow,
        tenant,
        persons,
        signing,
    } = arguments;
    let mut policy = tested_policy(file, persons, tenant.as_deref())?;
    // The events of the tests belong to the file's tenant, so the tests run first.
    if let Some(tenant) = tenant {
        policy.id.tenant = text("--tenant", tenant)?;
    }

    let cluster = signing.nodes.find()?;
    let tenant = policy.id.tenant.as_str();
    let proven = cluster
        .state(|state| state.all_policies(Some(tenant)))
        .await?;
    // A tenant that later took a misspelt name would get the consent.
    for partner in policy
        .clauses
        .iter()
        .flat_map(|clause| &clause.partners)
        .chain(&policy.share_with)
    {
        cluster
            .state(|state| state.tenants(Space::Policies, Some(partner.as_str())))
            .await?;
    }

    let id = &policy.id;
    if *shadow
        && proven
            .current()
            .any(|old| old.policy.id == *id && old.mode == Mode::Enabled)
    {
        let what = format!(
            "{id} is enabled, and a shadow of the same name would stop it and lift its rules"
        );
        let remedy = "give the trial another name, or run `cybermesh policy disable` first";
        return Err(Failure::usage(what, remedy));
    }
    set(
        &cluster,
        signing,
        &proven,
        &policy,
        if *shadow { Mode::Shadow } else { Mode::Enabled },
    )
    .await
}

pub(super) async fn switch(
    Switch { name, signing }: &Switch,
    mode: Mode,
) -> Result<Answer, Failure> {
    let cluster = signing.nodes.find()?;
    let proven = cluster
        .state(|state| state.all_policies(name.tenant.as_deref()))
        .await?;
    let policy = &name.find("policy", proven.current())?.policy;
    // A refusal has no proof, so a node could hide one tenant to turn the change against another.
    if name.tenant.is_none() && !proven.as_of.all_tenants {
        let what =
            "the name may be ambiguous, because you may not read the policies of every tenant";
        return Err(Failure::usage(
            what,
            format!("write the name with its tenant, such as {}", policy.id),
        ));
    }
    set(&cluster, signing, &proven, policy, mode).await
}

async fn set(
    cluster: &Cluster,
    signing: &Signing,
    proven: &ProvenPolicies,
    policy: &Policy,
    mode: Mode,
) -> Result<Answer, Failure> {
    let before = proven
        .rows
        .get(policy.id.tenant.as_str())
        .cloned()
        .unwrap_or_default();
    let replaced = before.named(policy.id.name.as_str());
    // A needless revision would reset the policy's counters.
    if replaced.is_some_and(|old| old.mode == mode && *old.policy == *policy) {
        return Ok(with_proof(
            Answer::new("nothing to change"),
            Some(&proven.as_of),
            None,
        ));
    }

    before
        .with(before.next(policy.clone(), mode))
        .map_err(|invalid| {
            let field = if invalid.field.is_empty() {
                String::new()
            } else {
                format!(": `{}`", invalid.field)
            };
            let what = format!(
                "{} does not fit beside the tenant's other policies: {invalid}{field}",
                policy.id
            );
            Failure::usage(
                what,
                "change this policy, or another one that `cybermesh policy list` shows",
            )
        })?;

    let revision = replaced.map_or(0, |old| old.number);
    let change = SetPolicy {
        policy: encode_canonical(policy),
        revision,
        mode: u8::from(mode).into(),
    };
    signing.approve(cluster, Action::SetPolicy(change)).await
}
