//! Proven lookups of agents, tickets, principals, keys, policies and quotas.
//!
//! The functions that take a [`State`] run inside [`Client::read`].

use cybermesh_answers::{Error, ProvenPolicies, State};
use cybermesh_client::{Client, read_row};
use cybermesh_model::policy::{Per, PolicyId, Quota};
use cybermesh_model::rows::{
    Activity, AgentRow, KeyRow, Meter, Row, Space, TicketRow, Usage, keys,
};
use cybermesh_proto::Height;
use cybermesh_proto::access::ALL_TENANTS;
use cybermesh_proto::consensus::Decision;
use cybermesh_proto::genesis::Role;
use cybermesh_proto::scope::binds;
use cybermesh_service::Failure;

/// Reads the agent with this path, and fails if there is none.
pub async fn existing_agent(
    client: &mut Client,
    path: &str,
) -> Result<(Decision, AgentRow), Failure> {
    let row = client.row(keys::agent(path), 0).await?;
    let Some(value) = row.proof.value else {
        let what = format!(
            "no agent has the path {path} at height {}",
            row.decision.height
        );
        return Err(Failure::not_found(what).with_remedy("`cybermesh agent list` shows all paths"));
    };
    Ok((row.decision, read_row(value.as_slice())?))
}

/// Returns whether a principal is proven absent. A client that may not read rights gets
/// `false`.
pub async fn is_unknown_principal(client: &mut Client, name: &str) -> Result<bool, Failure> {
    match client.row(keys::by_name(Space::Principals, name), 0).await {
        Ok(row) => Ok(row.proof.value.is_none()),
        Err(error) if error.is_denial() => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Names the state of a key at a height.
#[must_use]
pub fn key_state(key: &KeyRow, height: Height) -> &'static str {
    if key.stolen {
        "revoked as stolen"
    } else if key.end.is_some_and(|end| end <= height) {
        "revoked or replaced"
    } else if key.overlap_ends_ms.is_some() {
        "being replaced"
    } else {
        "active"
    }
}

/// Reads the tickets within a scope, ordered by scope and expiry.
pub fn tickets(state: &mut State<'_>, scope: Option<&str>) -> Result<Vec<TicketRow>, Error> {
    let mut tickets = Vec::<TicketRow>::new();
    for tenant in state.tenants(Space::Tickets, scope)? {
        tickets.extend(state.rows(&tenant)?);
    }
    if let Some(scope) = scope {
        tickets.retain(|ticket| binds(scope, ticket.scope.as_str()));
    }
    tickets.sort_by_key(|ticket| (ticket.scope.clone(), ticket.expires_ms));
    Ok(tickets)
}

/// Reads the policies, with further rows of `*` and of each covered tenant.
pub fn policies_with<R: Row>(
    state: &mut State<'_>,
    tenant: Option<&str>,
) -> Result<(ProvenPolicies, Vec<R>), Error> {
    let proven = state.all_policies(tenant)?;
    let mut rows = Vec::new();
    for scope in proven.rows.keys() {
        // A policy has activity rows only in tenants.
        if scope == ALL_TENANTS && R::SPACE == Activity::SPACE {
            continue;
        }
        rows.extend(state.rows(scope)?);
    }
    Ok((proven, rows))
}

/// One holder's usage of a quota.
pub struct QuotaUsage {
    /// The policy that sets the quota, or `None` for the default quota.
    pub policy: Option<PolicyId>,
    /// The quota.
    pub quota: Quota,
    /// The producer, or `None` for a tenant's quota and for an unused quota.
    pub owner: Option<String>,
    /// The usage of the limit of events.
    pub events: Option<Meter>,
    /// The usage of the limit of bytes.
    pub bytes: Option<Meter>,
}

impl QuotaUsage {
    fn unused(policy: Option<&PolicyId>, quota: &Quota) -> Self {
        Self {
            policy: policy.cloned(),
            quota: quota.clone(),
            owner: None,
            events: None,
            bytes: None,
        }
    }
}

/// Reads the usage of a tenant's active quotas, and then of the default quota. An unused quota gets
/// one entry.
pub fn quota_usage(state: &mut State<'_>, tenant: &str) -> Result<Vec<QuotaUsage>, Error> {
    let usages: Vec<Usage> = state.rows(tenant)?;
    let policies = state.active_policies(tenant)?;
    let parameters = state.parameters()?;
    let [default_quota, host_quota] =
        [Role::Producer, Role::Host].map(|role| parameters.default_quota(role));
    let has_hosts = usages
        .iter()
        .any(|usage| parameters.default_quota_of(usage) == host_quota);
    let of_policies = policies.all_quotas();
    let quotas = of_policies
        .map(|(policy, position, quota)| (Some(policy), position, quota))
        .chain([(None, 0, &default_quota)])
        .chain(has_hosts.then_some((None, 0, &host_quota)));

    let mut all = Vec::new();
    for (policy, position, quota) in quotas {
        let mut holders = Vec::new();
        for usage in &usages {
            let Usage {
                account,
                events,
                bytes,
            } = usage;
            let is_of_policy = match policy {
                Some(policy) => account.policy == *policy,
                None => account.is_default() && parameters.default_quota_of(usage) == *quota,
            };
            // An earlier revision may have had the other kind of quota at this position.
            let is_same_kind =
                account.is_for_commands || account.kid.is_some() == (quota.per == Per::Producer);
            if !is_of_policy || account.quota != position || !is_same_kind {
                continue;
            }

            let mut owner = match account.kid {
                // A node that withholds the names must not hide the usage.
                Some(kid) => Some(state.owner(kid)?.unwrap_or_else(|| format!("key {kid}"))),
                None => None,
            };
            if account.is_for_commands {
                owner = owner.map(|owner| format!("{owner} (commands)"));
            }
            holders.push(QuotaUsage {
                owner,
                events: *events,
                bytes: *bytes,
                ..QuotaUsage::unused(policy, quota)
            });
        }

        holders.sort_by_key(|holder| holder.owner.clone());
        if holders.is_empty() {
            holders.push(QuotaUsage::unused(policy, quota));
        }
        all.extend(holders);
    }
    Ok(all)
}
