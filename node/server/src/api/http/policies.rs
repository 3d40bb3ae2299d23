//! The HTTP handler that lists the policies with their matches, and the open proposals. The answer has no proof.

use std::cmp::Reverse;
use std::sync::Arc;

use axum::extract::rejection::QueryRejection;
use axum::extract::{Extension, Query, State};
use cybermesh_api::json::types::Rule;
use cybermesh_executor::policy::PolicyRule;
use cybermesh_executor::rows::{Activity, Policies, Proposal, Revision, Row, decode, keys};
use cybermesh_executor::tree::TreeView as _;
use cybermesh_proto::Digest;
use cybermesh_service::problem::Problem;
use cybermesh_state::store::Version;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::AppState;
use super::lists::{RuleCause, cause_view, rule_view};
use super::views::{AsOf, Json};
use crate::access::Rights;
use crate::api::reads::{ClientView, Cost};
use crate::api::rows::tenants;
use crate::api::visibility::Audience;
use crate::chain::ReadError;

/// An answer has at most 1,000 proposals, about half a megabyte. Attackers choose how many exist.
const PROPOSALS_MAX: usize = 1000;
/// A request reads at most 10,000 rows of one kind for a tenant, which is far more than its policies and quotas write.
pub(super) const TENANT_ROWS_MAX: usize = 10_000;

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub(super) struct PoliciesQuery {
    /// The tenant whose policies the answer has, with those of `*`. The default is every tenant of the client.
    tenant: Option<String>,
}

/// The policies that are not removed, and the open proposals.
#[derive(Serialize, ToSchema)]
pub(super) struct PolicyList {
    as_of: AsOf,
    policies: Vec<Policy>,
    /// The proposals of policies, of the score and of operators, newest first.
    proposals: Vec<OpenProposal>,
    /// False if further proposals exist.
    proposals_complete: bool,
}

/// The newest revision of a policy. Its figures are sums over the tenants of the answer.
#[derive(Serialize, ToSchema)]
struct Policy {
    /// The tenant and the name, such as `acme/ssh`.
    policy: String,
    revision: u64,
    /// `enabled`, `shadow` or `disabled`.
    mode: &'static str,
    /// The time of the revision, or null for the genesis.
    since_ms: Option<u64>,
    reason: String,
    /// The number of rules that all revisions have made.
    blocks: u64,
    /// The number of subjects that get no automatic rule.
    never_block: usize,
    quotas: usize,
    rules: Vec<MatchedRule>,
}

/// A policy rule, with the number of events that have matched it in this revision.
#[derive(Serialize, ToSchema)]
struct MatchedRule {
    name: String,
    action: &'static str,
    /// The number of matches after which the policy rule makes or proposes a rule.
    count: Option<u8>,
    /// The time within which these matches must lie, or 0.
    within_ms: Option<u64>,
    matches: u64,
}

/// A rule that binds no agent until an operator approves it.
#[derive(Serialize, ToSchema)]
struct OpenProposal {
    /// The ID for `cybermesh rule approve --id`.
    id: String,
    rule: Rule,
    cause: Option<RuleCause>,
    /// The reason why the rule is only proposed, such as `shadow`.
    held: &'static str,
    expires_at_ms: u64,
}

/// Returns the policies with their matches, and the open proposals, without proof.
#[utoipa::path(get, path = "/v1/policies", params(PoliciesQuery), responses((status = OK, body = PolicyList)))]
pub(super) async fn policies(
    State(app): State<Arc<AppState>>,
    Extension(rights): Extension<Rights>,
    query: Result<Query<PoliciesQuery>, QueryRejection>,
) -> Result<Json<PolicyList>, Problem> {
    let Query(PoliciesQuery { tenant }) = query?;
    let list = move |view: &ClientView| list(view, tenant.as_deref());
    Ok(Json(app.reads.run(&rights, Cost::Search, list).await?))
}

fn list(view: &ClientView, tenant: Option<&str>) -> Result<PolicyList, ReadError> {
    let version = view.version(0)?;
    let mut revisions = Vec::new();
    let mut activities = Vec::new();
    let mut proposals = Vec::new();
    for scope in tenants(view, &version, tenant)? {
        let rows = visible_rows::<Policies>(view, &version, &scope, 1)?;
        revisions.extend(rows.into_iter().flat_map(|row| row.current));
        activities.extend(visible_rows::<Activity>(view, &version, &scope, TENANT_ROWS_MAX)?);
        let room = (PROPOSALS_MAX + 1).saturating_sub(proposals.len());
        proposals.extend(visible_rows::<Proposal>(view, &version, &scope, room)?);
    }
    let proposals_complete = proposals.len() <= PROPOSALS_MAX;
    proposals.sort_by_key(|proposal| Reverse(proposal.rule.made_ms));
    activities.sort_by(|a, b| a.policy.cmp(&b.policy));
    Ok(PolicyList {
        as_of: AsOf { height: version.height().get(), time_ms: view.certified.time_us.get() / 1000 },
        policies: revisions.iter().map(|revision| policy_view(revision, &activities)).collect(),
        proposals: proposals.iter().take(PROPOSALS_MAX).map(proposal_view).collect(),
        proposals_complete,
    })
}

/// Returns some rows of a scope's subtree, or none if the client may not see it.
pub(super) fn visible_rows<R: Row>(
    view: &ClientView,
    version: &Version,
    scope: &str,
    limit: usize,
) -> Result<Vec<R>, ReadError> {
    let subtree = keys::subtree(R::SPACE, scope);
    let mut rows = Vec::new();
    if view.sees(&Audience::of_subtree(&subtree)) {
        for row in version.rows_from(&subtree, Digest::ZERO)?.take(limit) {
            let (key, value) = row?;
            rows.push(decode(&key, &value)?);
        }
    }
    Ok(rows)
}

/// `activities` ascend by policy.
fn policy_view(revision: &Revision, activities: &[Activity]) -> Policy {
    let policy = &revision.policy;
    let first = activities.partition_point(|activity| activity.policy < policy.id);
    let own = || activities.iter().skip(first).take_while(|activity| activity.policy == policy.id);
    let rule_view = |(position, rule): (usize, &PolicyRule)| {
        let current = own().filter(|activity| activity.revision == revision.number);
        let matches = current.filter_map(|activity| activity.matches.get(position).copied());
        MatchedRule {
            name: rule.name.to_string(),
            action: rule.action.name(),
            count: rule.trigger.as_ref().map(|trigger| trigger.count),
            within_ms: rule.trigger.as_ref().map(|trigger| trigger.within_ms),
            matches: matches.fold(0, u64::saturating_add),
        }
    };
    Policy {
        policy: policy.id.to_string(),
        revision: revision.number,
        mode: revision.mode.name(),
        since_ms: if revision.at_ms == 0 { None } else { Some(revision.at_ms) },
        reason: String::from_utf8_lossy(revision.reason.as_slice()).into(),
        blocks: own().map(|activity| activity.blocks).fold(0, u64::saturating_add),
        never_block: policy.never_block.len(),
        quotas: policy.quotas.len(),
        rules: policy.rules.iter().enumerate().map(rule_view).collect(),
    }
}

fn proposal_view(proposal: &Proposal) -> OpenProposal {
    OpenProposal {
        id: format!("{:.16}", proposal.id().to_string()),
        rule: rule_view(&proposal.rule),
        cause: proposal.rule.cause.as_ref().map(cause_view),
        held: proposal.held.name(),
        expires_at_ms: proposal.expires_ms,
    }
}
