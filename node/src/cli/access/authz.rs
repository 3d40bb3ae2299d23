//! `cybermesh authz`: roles and grants.

use clap::{Args, Subcommand};
use cybermesh_executor::rows::{RoleRow, Space};
use cybermesh_proto::access::{GRANTS_MAX, Grant, Permission, Permissions};
use cybermesh_proto::message::pb::control::v1::SetRole;
use cybermesh_proto::message::pb::control::v1::governance_transaction::Action;

use super::check::Check;
use super::grant::{GrantArgs, parse_name, parse_permission, parse_tenant};
use super::rights::{ProvenRights, parse_principal, set_principal};
use crate::cli::failure::Failure;
use crate::cli::gov::Signing;
use crate::cli::nodes::{NodeArgs, block_on};
use crate::cli::output::{Answer, plural};

#[derive(Subcommand)]
pub(in crate::cli) enum Command {
    /// Create and list roles.
    #[command(subcommand)]
    Role(Box<RoleCommand>),
    /// Give a principal a role within limits.
    ///
    /// The grant replaces the principal's grant with the same role, tenant and device. Users and groups need no
    /// `auth register`.
    Grant(Box<AddGrant>),
    /// Take a role from a principal.
    Revoke(Box<RemoveGrant>),
    /// Name the grant that allows a request, or the missing grant. The exit code is 4 if nodes deny the request.
    ///
    /// The command assumes a valid credential that is newer than any revocation.
    Check(Box<Check>),
}

#[derive(Subcommand)]
pub(in crate::cli) enum RoleCommand {
    /// Create a role from a list of permissions.
    Create(Box<CreateRole>),
    /// List the roles with their permissions.
    List(Box<NodeArgs>),
}

#[derive(Args)]
pub(in crate::cli) struct CreateRole {
    /// Name of the role.
    #[arg(value_parser = parse_name)]
    name: String,
    /// Permissions, separated by commas: chain, events, rules, submit, node, audit. Nearly every command needs
    /// `chain`.
    #[arg(long, required = true, value_delimiter = ',', value_parser = parse_permission)]
    permissions: Vec<Permission>,
    /// Change the role if it exists, for all its principals.
    #[arg(long)]
    replace: bool,
    #[command(flatten)]
    signing: Signing,
}

#[derive(Args)]
pub(in crate::cli) struct AddGrant {
    /// The principal, such as key:ci, cert:alice or group:corp/soc.
    #[arg(value_parser = parse_principal)]
    principal: String,
    #[command(flatten)]
    grant: GrantArgs,
    #[command(flatten)]
    signing: Signing,
}

#[derive(Args)]
pub(in crate::cli) struct RemoveGrant {
    /// The principal, such as key:ci, cert:alice or group:corp/soc.
    #[arg(value_parser = parse_principal)]
    principal: String,
    /// The role whose grants end.
    #[arg(long, value_parser = parse_name)]
    role: String,
    /// End only the grants that name this tenant, or `*`.
    #[arg(long, value_parser = parse_tenant)]
    tenant: Option<String>,
    /// End only the grants that name this device.
    #[arg(long)]
    device: Option<String>,
    #[command(flatten)]
    signing: Signing,
}

pub(in crate::cli) fn run(command: &Command) -> Result<Answer, Failure> {
    match command {
        Command::Role(command) => match command.as_ref() {
            RoleCommand::Create(arguments) => block_on(create_role(arguments)),
            RoleCommand::List(nodes) => block_on(list_roles(nodes)),
        },
        Command::Grant(arguments) => block_on(add_grant(arguments)),
        Command::Revoke(arguments) => block_on(remove_grant(arguments)),
        Command::Check(check) => check.run(),
    }
}

async fn create_role(arguments: &CreateRole) -> Result<Answer, Failure> {
    let CreateRole { name, permissions, replace, signing } = arguments;
    let cluster = signing.nodes.find()?;
    let mut rights = ProvenRights::open(&cluster).await?;
    let existing = rights.role(name).await?;
    if existing.is_some() && !replace {
        return Err(Failure::usage(
            format!("the role {name} exists"),
            "choose another name, or pass --replace",
        ));
    }
    let action = Action::SetRole(SetRole {
        name: name.clone(),
        revision: existing.unwrap_or_default().revision,
        permissions: u8::from(Permissions::of(permissions)).into(),
    });
    signing.approve(&cluster, &mut rights.client, action).await
}

async fn list_roles(nodes: &NodeArgs) -> Result<Answer, Failure> {
    let mut rights = ProvenRights::open(&nodes.find()?).await?;
    let roles: Vec<(String, RoleRow)> = rights.list(Space::Roles).await?;
    let line = |(name, role): &(String, RoleRow)| {
        let permissions: Vec<_> = role.permissions.iter().map(Permission::name).collect();
        vec![name.clone(), permissions.join(", ")]
    };
    let lines = roles.iter().map(line).collect();
    Ok(rights.list_answer(plural(roles.len(), "role")).table("roles", &["role", "permissions"], lines))
}

async fn add_grant(arguments: &AddGrant) -> Result<Answer, Failure> {
    let AddGrant { principal, grant, signing } = arguments;
    let cluster = signing.nodes.find()?;
    let mut rights = ProvenRights::open(&cluster).await?;
    let new = grant.read(&mut rights).await?;
    // Only `auth register` makes the first API key, so an unknown name of this kind is a mistake.
    let row = if principal.starts_with("key:") {
        rights.existing_principal(principal).await?
    } else {
        rights.principal(principal).await?.unwrap_or_default()
    };
    let mut grants = row.grants.into_vec();
    grants.retain(|old| old.role != new.role || old.tenant != new.tenant || old.device != new.device);
    if grants.len() >= GRANTS_MAX {
        let what = format!("{principal} has {GRANTS_MAX} grants, which is the limit");
        return Err(Failure::usage(what, "remove a grant with `cybermesh authz revoke`"));
    }
    grants.push(new);
    let action = set_principal(principal, row.revision, &grants, &row.api_keys);
    signing.approve(&cluster, &mut rights.client, action).await
}

async fn remove_grant(arguments: &RemoveGrant) -> Result<Answer, Failure> {
    let RemoveGrant { principal, role, signing, .. } = arguments;
    let cluster = signing.nodes.find()?;
    let mut rights = ProvenRights::open(&cluster).await?;
    let row = rights.existing_principal(principal).await?;
    let kept: Vec<_> = row.grants.iter().filter(|grant| !arguments.names(grant)).cloned().collect();
    if kept.len() == row.grants.len() {
        let failure = Failure::not_found(format!("{principal} has no such grant of the role {role}"));
        return Err(failure.with_remedy("see `cybermesh auth list`"));
    }
    let action = set_principal(principal, row.revision, &kept, &row.api_keys);
    signing.approve(&cluster, &mut rights.client, action).await
}

impl RemoveGrant {
    fn names(&self, grant: &Grant) -> bool {
        let device = grant.device.as_ref().map(|device| device.as_str());
        grant.role.as_str() == self.role
            && self.tenant.as_deref().is_none_or(|tenant| tenant == grant.tenant.as_str())
            && (self.device.is_none() || self.device.as_deref() == device)
    }
}
