//! The options that describe a grant.

use std::collections::BTreeSet;

use clap::Args;
use cybermesh_proto::access::{ALL_TENANTS, Grant, GrantTypes, Permission, is_short_name};
use cybermesh_proto::event_type::is_type_pattern;
use cybermesh_proto::scope::is_tenant;
use cybermesh_proto::wire::Text;
use cybermesh_service::Failure;
use cybermesh_service::time::{duration_ms, now_ms, utc_from_ms};

use super::rights::{ProvenRights, limited, unknown_role};

#[derive(Args)]
pub(crate) struct GrantArgs {
    /// The role, as `authz role list` shows it.
    #[arg(long, value_parser = parse_name)]
    role: String,
    /// The tenant, or `*` for all tenants.
    #[arg(long, value_parser = parse_tenant)]
    tenant: String,
    /// Highest clearance of the covered events: a number, or `any`.
    #[arg(long, default_value = "0", value_parser = parse_clearance)]
    clearance: u32,
    /// Highest layer of the covered events. The default is all layers.
    #[arg(long)]
    layer: Option<u32>,
    /// Cover only the events of this device.
    #[arg(long)]
    device: Option<String>,
    /// Cover only the events of this type (repeatable): a full name or `Entity.*`. The default is all types.
    /// A new grant replaces the one with the same role, tenant and device, so name all its types again.
    #[arg(long = "type", value_name = "TYPE")]
    types: Vec<String>,
    /// Lifetime of the grant, such as 30m, 12h or 7d. By default, the grant does not expire.
    #[arg(long, value_parser = duration_ms)]
    ttl: Option<u64>,
}

impl GrantArgs {
    /// Builds the grant. The function refuses a role that the chain does not have.
    pub(crate) async fn read(&self, rights: &mut ProvenRights) -> Result<Grant, Failure> {
        if rights.role(&self.role).await?.is_none() {
            return Err(unknown_role(&self.role));
        }
        Ok(Grant {
            role: text("--role", &self.role)?,
            tenant: text("--tenant", &self.tenant)?,
            clearance: self.clearance,
            layer: self.layer,
            device: self.device.as_deref().map(|device| text("--device", device)).transpose()?,
            expires_ms: self.ttl.map(|ttl| now_ms().saturating_add(ttl)),
            types: read_types("the grant", &self.types)?,
        })
    }
}

/// Checks and sorts the patterns of event types. An error names `owner` as their place.
pub(crate) fn read_types(owner: &str, patterns: &[String]) -> Result<GrantTypes, Failure> {
    let mut types = Vec::new();
    for pattern in BTreeSet::from_iter(patterns) {
        if !is_type_pattern(pattern) {
            let what = format!("invalid type {pattern:?} in {owner}");
            return Err(Failure::usage(what, "write a type such as Login.Fail.v1, or `Login.*`"));
        }
        types.push(text("type", pattern)?);
    }
    limited(owner, "types", types)
}

/// Refuses an empty text, because a transaction reads an empty device as all devices.
pub(crate) fn text<const MAX: usize>(option: &str, value: &str) -> Result<Text<MAX>, Failure> {
    match Text::new(value) {
        Some(text) if !value.is_empty() => Ok(text),
        _ => Err(Failure::usage(
            format!("invalid {option}"),
            format!("write 1 to {MAX} printable ASCII characters"),
        )),
    }
}

/// Formats a grant with its end.
pub(crate) fn describe(grant: &Grant) -> String {
    match grant.expires_ms {
        Some(end) => format!("{grant}, until {}", utc_from_ms(end)),
        None => grant.to_string(),
    }
}

/// Parses the name of a role.
pub(crate) fn parse_name(text: &str) -> Result<String, &'static str> {
    if is_short_name(text) {
        Ok(text.to_owned())
    } else {
        Err("write 1 to 64 letters, digits, `.`, `_` and `-`")
    }
}

pub(crate) fn parse_tenant(text: &str) -> Result<String, &'static str> {
    if text != ALL_TENANTS && !is_tenant(text) {
        return Err("write a tenant's name, which contains no `/`, or `*`");
    }
    Ok(text.to_owned())
}

pub(crate) fn parse_clearance(text: &str) -> Result<u32, &'static str> {
    if text == "any" { Ok(u32::MAX) } else { text.parse().map_err(|_| "write a whole number, or `any`") }
}

pub(crate) fn parse_permission(text: &str) -> Result<Permission, String> {
    let unknown = || format!("use one of {}", Permission::ALL.map(Permission::name).join(", "));
    Permission::from_name(text).ok_or_else(unknown)
}
