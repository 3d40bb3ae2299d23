//! `cybermesh authz check`: decides a request like a node, from proven rows.

use std::collections::BTreeMap;

use clap::Args;
use cybermesh_node_api::access::{Credential, Identity, Table};
use cybermesh_operator::rights::ProvenRights;
use cybermesh_operator::rights::parse::{parse_permission, parse_principal};
use cybermesh_proto::Digest;
use cybermesh_proto::access::{Label, Permission, uses_api_keys};
use cybermesh_service::time::{now_ms, utc_from_ms};
use cybermesh_service::{Exit, Failure};

use crate::shared::grant::{describe, parse_key_name, parse_tenant};
use crate::shared::nodes::{NodeArgs, as_of};
use crate::terminal::Answer;

#[derive(Args)]
pub(super) struct Check {
    /// The principal, such as user:corp/bob; NAME means key:NAME.
    #[arg(value_parser = parse_key_name)]
    principal: String,
    /// One of chain, events, rules, submit, node, audit, records.
    #[arg(value_parser = parse_permission)]
    permission: Option<Permission>,
    /// The permission, as an alternative to the positional argument.
    #[arg(long = "permission", value_name = "PERMISSION", value_parser = parse_permission)]
    #[arg(conflicts_with = "permission", hide_short_help = true)]
    permission_option: Option<Permission>,
    /// Group the user belongs to, such as group:corp/soc (repeatable).
    #[arg(long, value_parser = parse_principal)]
    group: Vec<String>,
    /// The object's tenant, or `*` if it spans tenants.
    ///
    /// If omitted, any tenant matches, except for the `audit` permission.
    #[arg(long, value_parser = parse_tenant)]
    tenant: Option<String>,
    /// The event's clearance. Defaults to 0.
    #[arg(long, requires = "tenant")]
    clearance: Option<u32>,
    /// The event's layer. Defaults to 0.
    #[arg(long, requires = "tenant")]
    layer: Option<u32>,
    /// The event's device. Defaults to none.
    #[arg(long, requires = "tenant")]
    device: Option<String>,
    /// The event's type, such as Login.Fail.v1.
    ///
    /// Defaults to a type that isn't listed in any grant.
    #[arg(long = "type", value_name = "TYPE", requires = "tenant")]
    event_type: Option<String>,
    #[command(flatten)]
    nodes: NodeArgs,
}

impl Check {
    pub(super) async fn run(&self) -> Result<Answer, Failure> {
        let missing = || {
            Failure::usage(
                "no permission is named",
                "write `authz check PRINCIPAL PERMISSION`",
            )
        };
        let permission = self
            .permission
            .or(self.permission_option)
            .ok_or_else(missing)?;

        let query = async |mut rights: ProvenRights| {
            let table = self.table(&mut rights).await?;
            Ok(self
                .decide(&table, permission)
                .field("proven", as_of(&rights.decision)))
        };
        ProvenRights::read(&self.nodes.find()?, query).await
    }

    /// Reads each needed row by its name, so that a node cannot hide a row.
    async fn table(&self, rights: &mut ProvenRights) -> Result<Table, Failure> {
        let mut roles = BTreeMap::new();
        let mut principals = BTreeMap::new();
        for name in std::iter::once(&self.principal).chain(&self.group) {
            let Some(row) = rights.principal(name).await? else {
                continue;
            };
            let granted = row
                .grants
                .iter()
                .map(|grant| grant.role.as_str().to_owned())
                .collect();
            rights.add_roles(&mut roles, granted).await?;
            principals.insert(name.clone(), row);
        }
        Ok(Table::new(&roles, principals))
    }

    fn decide(&self, table: &Table, permission: Permission) -> Answer {
        let own = table.principals.get(&self.principal);
        let credential = if uses_api_keys(&self.principal) {
            Credential::ApiKey(
                own.and_then(|row| row.api_keys.first().copied())
                    .unwrap_or(Digest::ZERO),
            )
        } else {
            Credential::Issued {
                at_ms: u64::MAX,
                expires_ms: u64::MAX,
            }
        };
        let identity = Identity {
            principal: self.principal.clone(),
            groups: self.group.clone(),
            credential,
        };
        let grants = table.grants(&identity, now_ms());
        let deciding =
            grants.and_then(|grants| grants.decide(permission, self.label(permission)).cloned());

        let request = format!("{} for {}", permission.name(), self.principal);
        let answer = match deciding {
            Ok(deciding) => Answer::new(format!("allowed: {request}")).field(
                "grant",
                format!("{} is {}", deciding.principal, describe(&deciding.grant)),
            ),
            Err(refusal) => Answer::new(format!("denied: {request}"))
                .field("code", refusal.code.name())
                .field("because", refusal.note.to_string())
                .with_exit(Exit::Access),
        };

        match own {
            Some(row) if row.issued_after_ms != 0 && !uses_api_keys(&self.principal) => {
                let time = utc_from_ms(row.issued_after_ms);
                answer.field(
                    "revoked",
                    format!("nodes refuse every credential issued before {time}"),
                )
            }
            _ => answer,
        }
    }

    fn label(&self, permission: Permission) -> Label<'_> {
        match (permission, self.tenant.as_deref()) {
            (Permission::Audit, _) => Label::Mixed,
            (Permission::Records, _) => Label::Everything,
            (Permission::Chain | Permission::Node, _) | (_, None) => Label::Common,
            (Permission::Rules, Some(tenant)) => Label::Tenant(tenant),
            (Permission::Events | Permission::Submit, Some(tenant)) => Label::Event {
                tenant,
                clearance: self.clearance.unwrap_or_default(),
                layer: self.layer.unwrap_or_default(),
                device: self.device.as_deref().unwrap_or_default(),
                event_type: self.event_type.as_deref().unwrap_or_default(),
            },
        }
    }
}
