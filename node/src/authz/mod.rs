//! `cybermesh authz`: roles and grants.

pub(crate) mod apply;
pub(crate) mod check;

use apply::{Apply, Wanted, role_row};
use check::Check;
use clap::{Args, Subcommand};
use cybermesh_answers::plural;
use cybermesh_model::rows::{PrincipalRow, RoleRow, Space, effective_permissions};
use cybermesh_proto::access::{Grant, Permission, Permissions};
use cybermesh_service::Failure;
use cybermesh_service::process::block_on;
use cybermesh_terminal::Answer;

use crate::gov::Signing;
use crate::shared::grant::{GrantArgs, parse_name, parse_permission, parse_tenant};
use crate::shared::nodes::NodeArgs;
use crate::shared::rights::{ProvenRights, limited, parents, parse_principal, set_principal};

#[derive(Subcommand)]
pub(crate) enum Command {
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
    /// Set roles and grants from a YAML file, in one transaction.
    ///
    /// Each role and principal of the file gets exactly the file's permissions or grants. Other roles and principals,
    /// API keys and suspensions stay as they are. Without --key, the command shows the changes and writes a proposal.
    Apply(Box<Apply>),
    /// Name the grant that allows a request, or the missing grant. The exit code is 4 if nodes deny the request.
    ///
    /// The command assumes a valid credential that is newer than any revocation.
    Check(Box<Check>),
}

#[derive(Subcommand)]
pub(crate) enum RoleCommand {
    /// Create a role from permissions and other roles.
    Create(Box<CreateRole>),
    /// List the roles with their permissions.
    List(Box<NodeArgs>),
}

#[derive(Args)]
pub(crate) struct CreateRole {
    /// Name of the role.
    #[arg(value_parser = parse_name)]
    name: String,
    /// Permissions, separated by commas: chain, events, rules, submit, node, audit, records. Nearly every command
    /// needs `chain`.
    #[arg(long, required_unless_present = "inherits", value_delimiter = ',', value_parser = parse_permission)]
    permissions: Vec<Permission>,
    /// Roles whose permissions this role also has, now and after their changes, separated by commas.
    #[arg(long, value_name = "ROLES", value_delimiter = ',', value_parser = parse_name)]
    inherits: Vec<String>,
    /// Change the role if it exists, for all its principals.
    #[arg(long)]
    replace: bool,
    #[command(flatten)]
    signing: Signing,
}

#[derive(Args)]
pub(crate) struct AddGrant {
    /// The principal, such as key:ci, cert:alice or group:corp/soc.
    #[arg(value_parser = parse_principal)]
    principal: String,
    #[command(flatten)]
    grant: GrantArgs,
    #[command(flatten)]
    signing: Signing,
}

#[derive(Args)]
pub(crate) struct RemoveGrant {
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

pub(crate) fn run(command: &Command) -> Result<Answer, Failure> {
    match command {
        Command::Role(command) => match command.as_ref() {
            RoleCommand::Create(arguments) => block_on(create_role(arguments)),
            RoleCommand::List(nodes) => block_on(list_roles(nodes)),
        },
        Command::Grant(arguments) => block_on(add_grant(arguments)),
        Command::Revoke(arguments) => block_on(remove_grant(arguments)),
        Command::Apply(apply) => apply.run(),
        Command::Check(check) => check.run(),
    }
}

async fn create_role(arguments: &CreateRole) -> Result<Answer, Failure> {
    let CreateRole { name, permissions, inherits, replace, signing } = arguments;
    let cluster = signing.nodes.find()?;
    let mut rights = ProvenRights::open(&cluster).await?;
    if rights.role(name).await?.is_some() && !replace {
        return Err(Failure::usage(
            format!("the role {name} exists"),
            "choose another name, or pass --replace",
        ));
    }
    let roles = [(name.clone(), role_row(name, permissions, inherits)?)].into();
    Wanted { roles, ..Wanted::default() }.submit(&cluster, &mut rights, signing).await
}

async fn list_roles(nodes: &NodeArgs) -> Result<Answer, Failure> {
    let mut rights = ProvenRights::open(&nodes.find()?).await?;
    let mut roles = rights.list::<RoleRow>(Space::Roles).await?.into_iter().collect();
    // A node could leave a role out of the list, and thereby hide the permissions of its heirs.
    rights.add_roles(&mut roles, Vec::new()).await?;
    let effective = effective_permissions(&roles);
    let line = |(name, role): (&String, &RoleRow)| {
        let permissions = effective.get(name).copied().into_iter().flat_map(Permissions::iter);
        let permissions: Vec<_> = permissions.map(Permission::name).collect();
        vec![name.clone(), permissions.join(", "), parents(role).join(", ")]
    };
    let lines = roles.iter().map(line).collect();
    let columns = ["role", "permissions", "inherits"];
    Ok(rights.list_answer(plural(roles.len(), "role")).table("roles", &columns, lines))
}

async fn add_grant(arguments: &AddGrant) -> Result<Answer, Failure> {
    let AddGrant { principal, grant, signing } = arguments;
    let cluster = signing.nodes.find()?;
    let mut rights = ProvenRights::open(&cluster).await?;
    let new = grant.read(&mut rights).await?;
    let row = rights.principal_to_change(principal).await?;
    let mut grants = row.grants.to_vec();
    grants.retain(|old| old.role != new.role || old.tenant != new.tenant || old.device != new.device);
    grants.push(new);
    let action =
        set_principal(principal, &PrincipalRow { grants: limited(principal, "grants", grants)?, ..row });
    signing.approve(&cluster, &mut rights.client, action).await
}

async fn remove_grant(arguments: &RemoveGrant) -> Result<Answer, Failure> {
    let RemoveGrant { principal, role, signing, .. } = arguments;
    let cluster = signing.nodes.find()?;
    let mut rights = ProvenRights::open(&cluster).await?;
    let row = rights.principal(principal).await?.unwrap_or_default();
    let kept: Vec<_> = row.grants.iter().filter(|grant| !arguments.names(grant)).cloned().collect();
    if kept.len() == row.grants.len() {
        let failure = Failure::not_found(format!("{principal} has no such grant of the role {role}"));
        let remedy = "see `cybermesh auth list`; `cybermesh auth suspend` excludes one member of a group";
        return Err(failure.with_remedy(remedy));
    }
    let action =
        set_principal(principal, &PrincipalRow { grants: limited(principal, "grants", kept)?, ..row });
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
