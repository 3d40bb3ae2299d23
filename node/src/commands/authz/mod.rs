//! `cybermesh authz`: roles and grants.

mod apply;
mod check;

use std::path::PathBuf;

use clap::{Args, Subcommand};
use cybermesh_answers::plural;
use cybermesh_model::rows::{RoleRow, Space, effective_permissions};
use cybermesh_operator::rights::parse::{limited, parse_permission};
use cybermesh_operator::rights::{ProvenRights, Wanted, parents, role_row, set_principal};
use cybermesh_proto::access::{Grant, Permission, Permissions};
use cybermesh_service::Failure;
use cybermesh_service::process::block_on;

use crate::shared::grant::{GrantArgs, parse_key_name, parse_name, parse_tenant};
use crate::shared::motion::Signing;
use crate::shared::nodes::NodeArgs;
use crate::shared::rights::list_answer;
use crate::terminal::{Answer, Format};

/// Decide what clients may do, with roles and grants.
#[derive(Args)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Create and list roles.
    #[command(subcommand)]
    Role(RoleCommand),
    /// Grant a role to a principal, with optional restrictions.
    ///
    /// Replaces any grant the principal already has for the same role, tenant and device. Users and
    /// groups don't need `auth register` first.
    Grant(AddGrant),
    /// Revoke a principal's role.
    Revoke(RemoveGrant),
    /// Apply roles and grants from a YAML file in one transaction.
    ///
    /// Each role and principal in the file ends up with exactly the permissions or grants listed
    /// there. Other roles and principals, API keys and suspensions are left unchanged. Without
    /// --key, the command shows the changes and writes a motion for administrators to sign.
    Apply {
        /// YAML file with `roles` and `grants`, or `-` for stdin.
        file: PathBuf,
        #[command(flatten)]
        signing: Signing,
    },
    /// Show which grant allows a request, or which one is missing.
    ///
    /// Assumes a valid credential issued after any revocation. Exits with code 4 if nodes would
    /// deny the request.
    Check(check::Check),
}

#[derive(Subcommand)]
enum RoleCommand {
    /// Create a role from permissions and other roles.
    Create(Box<CreateRole>),
    /// List roles and their permissions.
    List(Box<NodeArgs>),
}

#[derive(Args)]
struct CreateRole {
    /// Name of the role.
    #[arg(value_parser = parse_name)]
    name: String,
    /// Any of chain,events,rules,submit,node,audit,records.
    ///
    /// Nearly every command requires `chain`.
    #[arg(long, value_name = "LIST", value_delimiter = ',', value_parser = parse_permission)]
    permissions: Vec<Permission>,
    /// Roles to inherit current and future permissions from.
    #[arg(long, value_name = "ROLES", value_delimiter = ',', value_parser = parse_name)]
    inherits: Vec<String>,
    /// Replace the role if it exists, affecting everyone who holds it.
    #[arg(long)]
    replace: bool,
    #[command(flatten)]
    signing: Signing,
}

/// A principal and one of its roles.
#[derive(Args)]
struct Holder {
    /// The principal, such as group:corp/soc; NAME means key:NAME.
    #[arg(value_parser = parse_key_name)]
    principal: String,
    /// The role, as shown by `authz role list`.
    #[arg(value_parser = parse_name, required_unless_present = "role_option")]
    role: Option<String>,
    /// The role, as an alternative to the positional argument.
    #[arg(long = "role", value_name = "ROLE", value_parser = parse_name)]
    #[arg(conflicts_with = "role", hide_short_help = true)]
    role_option: Option<String>,
}

#[derive(Args)]
struct AddGrant {
    #[command(flatten)]
    holder: Holder,
    #[command(flatten)]
    grant: GrantArgs,
    #[command(flatten)]
    signing: Signing,
}

#[derive(Args)]
struct RemoveGrant {
    #[command(flatten)]
    holder: Holder,
    /// Only revoke grants for this tenant, or `*`.
    #[arg(long, value_parser = parse_tenant)]
    tenant: Option<String>,
    /// Only revoke grants for this device.
    #[arg(long)]
    device: Option<String>,
    #[command(flatten)]
    signing: Signing,
}

pub(crate) fn run(arguments: Arguments, _format: Format) -> Result<Answer, Failure> {
    match arguments.command {
        Command::Role(RoleCommand::Create(arguments)) => block_on(create_role(&arguments)),
        Command::Role(RoleCommand::List(nodes)) => block_on(list_roles(&nodes)),
        Command::Grant(arguments) => block_on(add_grant(arguments)),
        Command::Revoke(arguments) => block_on(remove_grant(arguments)),
        Command::Apply { file, signing } => block_on(apply::run(&file, &signing)),
        Command::Check(check) => block_on(check.run()),
    }
}

async fn create_role(arguments: &CreateRole) -> Result<Answer, Failure> {
    let CreateRole {
        name,
        permissions,
        inherits,
        replace,
        signing,
    } = arguments;
    let query = async |rights: &mut ProvenRights| {
        let is_empty = permissions.is_empty() && inherits.is_empty();
        if rights.role(name).await?.is_some() && (!replace || is_empty) {
            let remedy = "choose another name, or pass --replace with --permissions or --inherits";
            return Err(Failure::usage(format!("the role {name} exists"), remedy));
        }

        let roles = [(name.clone(), role_row(name, permissions, inherits)?)].into();
        let wanted = Wanted {
            roles,
            ..Wanted::default()
        };
        wanted.changes(rights).await
    };
    signing.change(query).await
}

async fn list_roles(nodes: &NodeArgs) -> Result<Answer, Failure> {
    ProvenRights::read(&nodes.find()?, roles_table).await
}

async fn roles_table(mut rights: ProvenRights) -> Result<Answer, Failure> {
    let mut roles = rights.list::<RoleRow>(Space::Roles).await?;
    // A node could leave a role out of the list, and thereby hide the permissions of its heirs.
    rights.add_roles(&mut roles, Vec::new()).await?;

    let effective = effective_permissions(&roles);
    let line = |(name, role): (&String, &RoleRow)| {
        let permissions = effective
            .get(name)
            .copied()
            .into_iter()
            .flat_map(Permissions::iter);
        let permissions: Vec<_> = permissions.map(Permission::name).collect();
        vec![
            name.clone(),
            permissions.join(", "),
            parents(role).join(", "),
        ]
    };
    let lines = roles.iter().map(line).collect();
    let columns = ["role", "permissions", "inherits"];
    Ok(list_answer(&rights, plural(roles.len(), "role")).table("roles", &columns, lines))
}

async fn add_grant(
    AddGrant {
        holder,
        grant,
        signing,
    }: AddGrant,
) -> Result<Answer, Failure> {
    let query = async |rights: &mut ProvenRights| {
        let new = grant.read(holder.role(), rights).await?;
        let mut row = rights.principal_to_change(&holder.principal).await?;

        let mut grants = row.grants.to_vec();
        grants.retain(|old| {
            old.role != new.role || old.tenant != new.tenant || old.device != new.device
        });
        grants.push(new);
        row.grants = limited(&holder.principal, "grants", grants)?;
        Ok(set_principal(&holder.principal, &row))
    };
    signing.change(query).await
}

async fn remove_grant(arguments: RemoveGrant) -> Result<Answer, Failure> {
    let RemoveGrant {
        holder, signing, ..
    } = &arguments;
    let query = async |rights: &mut ProvenRights| {
        let mut row = rights
            .principal(&holder.principal)
            .await?
            .unwrap_or_default();

        let kept: Vec<_> = row
            .grants
            .iter()
            .filter(|grant| !arguments.names(grant))
            .cloned()
            .collect();
        if kept.len() == row.grants.len() {
            let what = format!(
                "{} has no such grant of the role {}",
                holder.principal,
                holder.role()
            );
            let remedy = "see `cybermesh auth list`; `cybermesh auth suspend` excludes one member of a group";
            return Err(Failure::not_found(what).with_remedy(remedy));
        }

        row.grants = limited(&holder.principal, "grants", kept)?;
        Ok(set_principal(&holder.principal, &row))
    };
    signing.change(query).await
}

impl Holder {
    fn role(&self) -> &str {
        self.role
            .as_deref()
            .or(self.role_option.as_deref())
            .unwrap_or_default()
    }
}

impl RemoveGrant {
    fn names(&self, grant: &Grant) -> bool {
        let device = grant.device.as_ref().map(|device| device.as_str());
        grant.role.as_str() == self.holder.role()
            && self
                .tenant
                .as_deref()
                .is_none_or(|tenant| tenant == grant.tenant.as_str())
            && (self.device.is_none() || self.device.as_deref() == device)
    }
}
