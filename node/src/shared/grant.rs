//! The options that describe a grant, and the groups of a key.

use std::collections::BTreeSet;

use clap::Args;
use cybermesh_operator::rights::parse::{parse_clearance, read_types};
pub(crate) use cybermesh_operator::rights::parse::{
    parse_key_name, parse_name, parse_tenant, text,
};
use cybermesh_operator::rights::{ProvenRights, unknown_role};
use cybermesh_proto::access::{ALL_TENANTS, Grant};
use cybermesh_proto::limits::GROUPS_MAX;
use cybermesh_service::Failure;
use cybermesh_service::time::{duration_ms, now_ms, utc_from_ms};

/// The limits of a grant. The command has an argument `role`.
#[derive(Args)]
#[group(requires = "role")]
pub(crate) struct GrantArgs {
    /// The tenant, or `*`. Defaults to the chain's only tenant.
    #[arg(long, value_parser = parse_tenant)]
    tenant: Option<String>,
    /// Highest event clearance allowed, or `any`.
    #[arg(long, value_name = "N", default_value = "0", value_parser = parse_clearance)]
    clearance: u32,
    /// Highest event layer allowed. Defaults to all layers.
    #[arg(long, hide_short_help = true)]
    layer: Option<u32>,
    /// Restrict the grant to events from this device.
    #[arg(long, hide_short_help = true)]
    device: Option<String>,
    /// Restrict the grant to this type or `Entity.*` (repeatable).
    ///
    /// A new grant replaces the one with the same role, tenant and device, so repeat all the types
    /// you want to keep.
    #[arg(long = "type", value_name = "TYPE")]
    types: Vec<String>,
    /// Expire the grant after this long, such as 12h or 7d.
    #[arg(long, value_parser = duration_ms)]
    ttl: Option<u64>,
}

impl GrantArgs {
    /// Builds the grant. The function refuses a role that the chain does not have.
    pub(crate) async fn read(
        &self,
        role: &str,
        rights: &mut ProvenRights,
    ) -> Result<Grant, Failure> {
        if rights.role(role).await?.is_none() {
            return Err(unknown_role(role));
        }

        Ok(Grant {
            role: text("--role", role)?,
            tenant: text("--tenant", &self.tenant(rights).await?)?,
            clearance: self.clearance,
            layer: self.layer,
            device: self
                .device
                .as_deref()
                .map(|device| text("--device", device))
                .transpose()?,
            expires_ms: self.ttl.map(|ttl| now_ms().saturating_add(ttl)),
            types: read_types("the grant", &self.types)?,
        })
    }

    async fn tenant(&self, rights: &mut ProvenRights) -> Result<String, Failure> {
        if let Some(tenant) = &self.tenant {
            return Ok(tenant.clone());
        }

        let keys = rights.registered_keys().await?;
        let tenants: BTreeSet<_> = keys.values().map(|key| key.tenant.as_str()).collect();
        match tenants.first() {
            Some(&only) if tenants.len() == 1 && only != ALL_TENANTS => Ok(only.to_owned()),
            _ => Err(Failure::usage(
                "the grant needs --tenant",
                "`cybermesh key list` shows the tenants",
            )),
        }
    }
}

/// Formats a grant with its end.
pub(crate) fn describe(grant: &Grant) -> String {
    match grant.expires_ms {
        Some(end) => format!("{grant}, until {}", utc_from_ms(end)),
        None => grant.to_string(),
    }
}

/// Sorts the values of `--group`, and refuses too many.
pub(crate) fn checked_groups(groups: &[String]) -> Result<Vec<String>, Failure> {
    let groups = sorted(groups);
    if groups.len() > GROUPS_MAX {
        return Err(Failure::usage(
            format!("a key has at most {GROUPS_MAX} groups"),
            "leave a --group out",
        ));
    }
    Ok(groups)
}

/// Sorts names, and drops repeated ones.
pub(crate) fn sorted(names: &[String]) -> Vec<String> {
    BTreeSet::from_iter(names).into_iter().cloned().collect()
}
