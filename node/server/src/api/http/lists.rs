//! HTTP handlers for lists of rows: the readable rules, and the subtrees that prove a list complete.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::extract::rejection::{PathRejection, QueryRejection};
use axum::extract::{Extension, Path, Query, State};
use cybermesh_api::json::types::Rule;
use cybermesh_api::pb;
use cybermesh_executor::chain::Topic;
use cybermesh_executor::rows::keys::{Bounds, Key};
use cybermesh_executor::rows::{Cause, RuleRow, ScopeRow, Space, decode, keys};
use cybermesh_executor::subject::Subject;
use cybermesh_executor::view::View as _;
use cybermesh_proto::scope::{prefixes, tenant_of};
use cybermesh_proto::state_proof::{StateProof, scope_of};
use cybermesh_proto::{Code, Digest, Refusal};
use cybermesh_service::problem::Problem;
use cybermesh_state::store::Version;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::AppState;
use super::views::{self, AsOf, Json, Proof, base64, decode_or_problem};
use crate::access::Rights;
use crate::api::reads::{ClientView, Cost};
use crate::api::rows::{self, ROWS_MAX, check_scope, tenants};
use crate::chain::ReadError;

/// A page of a subject's rules searches at most 64 paths, each with up to 130 seeks.
const PATHS_MAX: usize = 64;

/// The subtrees that HTTP serves.
#[derive(Clone, Copy, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub(super) enum SubtreeKind {
    /// The rules that bind the scope.
    Rules,
    /// The scores of the scope.
    Scores,
    /// The names of all scopes, in the scope `*`.
    Tenants,
    /// The paths of a tenant that have rules.
    Scopes,
    /// The agents of a tenant.
    Agents,
    /// The tickets of a tenant.
    Tickets,
}

/// The query parameters that select a page of a subtree.
#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub(super) struct SubtreeQuery {
    /// The height after which the state is read. The default is the newest certified height.
    #[serde(default)]
    height: u64,
    /// The hashed key at which the page begins: the SHA-256 of the previous page's last key, plus one.
    #[param(pattern = "^[0-9a-fA-F]{64}$")]
    from: Option<String>,
}

/// A page of a subtree. The rows of all pages are complete and true if they rebuild the root in `entry`.
#[derive(Serialize, ToSchema)]
pub(super) struct Subtree {
    as_of: AsOf,
    decision: Option<Proof>,
    /// The root and the number of all rows, with their proof, in base64.
    entry: String,
    /// The rows, ascending by hashed key.
    rows: Vec<SubtreeRow>,
}

/// A key and its canonical value in base64.
#[derive(Serialize, ToSchema)]
struct SubtreeRow {
    key: String,
    value: String,
}

/// Returns a page of a list, such as the rules of a scope or the agents of a tenant, with the proof that the list is complete.
#[utoipa::path(
    get, path = "/v1/subtrees/{kind}/{scope}",
    params(
        ("kind" = inline(SubtreeKind), Path),
        ("scope" = String, Path, description = "`*`, a tenant, or for rules a percent-encoded path."),
        SubtreeQuery,
    ),
    responses((status = OK, body = Subtree)),
)]
pub(super) async fn subtree(
    State(app): State<Arc<AppState>>,
    Extension(rights): Extension<Rights>,
    path: Result<Path<(SubtreeKind, String)>, PathRejection>,
    query: Result<Query<SubtreeQuery>, QueryRejection>,
) -> Result<Json<Subtree>, Problem> {
    let (Path((kind, scope)), Query(SubtreeQuery { height, from })) = (path?, query?);
    let space = match kind {
        SubtreeKind::Rules => Space::Rules,
        SubtreeKind::Scores => Space::Subjects,
        SubtreeKind::Tenants => Space::Tenants,
        SubtreeKind::Scopes => Space::Scopes,
        SubtreeKind::Agents => Space::Agents,
        SubtreeKind::Tickets => Space::Tickets,
    };
    let from = from.map_or(Some(Digest::ZERO), |text| Digest::from_hex(&text));
    let from = from.ok_or_else(|| Problem::argument("from: expected 64 hex digits"))?.as_bytes().to_vec();
    let request = pb::SubtreeRequest { subtree: keys::subtree(space, &scope), height, from };
    rights.set_object(rows::describe(&request.subtree));
    let reply = app.reads.run(&rights, Cost::Rows, move |view| view.subtree(&request)).await?;
    let rows = reply.rows.iter().map(|row| SubtreeRow { key: base64(&row.key), value: base64(&row.value) });
    Ok(Json(Subtree {
        as_of: AsOf::of(reply.decision.as_ref())?,
        decision: reply.decision.as_ref().map(views::proof),
        entry: base64(&reply.entry),
        rows: rows.collect(),
    }))
}

/// The query parameters that select all rules, or the rules that match one subject.
#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub(super) struct RulesQuery {
    /// The kind of a subject, such as `ip`. Without `kind` and `value`, the answer has all rules.
    kind: Option<String>,
    /// The value of the subject, such as `10.0.0.5`.
    value: Option<String>,
    /// The tenant whose rules the answer has, with those of its paths and of `*`. The default is every tenant of the
    /// client.
    tenant: Option<String>,
    /// A scope, such as the path of an agent. The answer has only the rules that bind it. Excludes `tenant`.
    scope: Option<String>,
    /// The height after which the state is read. The default is the newest certified height.
    #[serde(default)]
    height: u64,
    /// The `next` value of the previous page.
    from: Option<String>,
}

/// A page of the active rules.
#[derive(Serialize, ToSchema)]
pub(super) struct Rules {
    as_of: AsOf,
    rules: Vec<ProvenRule>,
    /// The proof of the newest sequence numbers of `control.policy.v1` at the same height, in base64.
    heads: String,
    /// The `from` of the next page. Request that page with the `height` of the first.
    next: Option<String>,
    proof: Option<Proof>,
}

/// A rule with the proof of its row in base64. `rule` is null if this version cannot decode the row.
#[derive(Serialize, ToSchema)]
struct ProvenRule {
    rule: Option<Rule>,
    cause: Option<RuleCause>,
    proof: String,
}

/// The policy rule that made a rule, or that proposed an approved rule.
#[derive(Serialize, ToSchema)]
pub(super) struct RuleCause {
    /// The tenant and the name, such as `acme/ssh`.
    policy: String,
    revision: u64,
    /// The name of the policy rule.
    rule: String,
    /// The number of counted events.
    count: u8,
    /// The number of the subject's offence, from 1.
    offence: u32,
}

/// Returns all active rules, or the rules that match a subject.
///
/// Each rule is proven, but only `/v1/subtrees` proves that a list is complete.
#[utoipa::path(get, path = "/v1/rules", params(RulesQuery), responses((status = OK, body = Rules)))]
pub(super) async fn rules(
    State(app): State<Arc<AppState>>,
    Extension(rights): Extension<Rights>,
    query: Result<Query<RulesQuery>, QueryRejection>,
) -> Result<Json<Rules>, Problem> {
    let Query(RulesQuery { kind, value, tenant, scope, height, from }) = query?;
    let from =
        from.map(|from| views::from_base64(&from).ok_or_else(|| Problem::argument("from: invalid base64")));
    let from = from.transpose()?;
    let subject = match (kind, value) {
        (Some(kind), Some(value)) => {
            rights.set_object(format!("{kind} {}", rows::nameless(&value)));
            let invalid = || Problem::argument("kind and value are not a valid subject");
            Some(Subject::parse(&kind, &value).ok_or_else(invalid)?)
        }
        (None, None) => {
            let first = from.clone().unwrap_or_else(|| keys::single(Space::Rules));
            rights.set_object(format!("from {}", rows::describe(&first)));
            None
        }
        _ => return Err(Problem::argument("specify both kind and value, or neither")),
    };
    let read = move |view: &ClientView| {
        let version = view.version(height)?;
        let (mut ranges, rest) = match (&scope, &tenant) {
            (Some(_), Some(_)) => {
                return Err(Refusal::new(Code::ApiArgument, "specify either scope or tenant").into());
            }
            (Some(scope), None) => {
                check_scope(view, &version, scope)?;
                (prefixes(scope).flat_map(|scope| ranges_of(scope, subject.as_ref())).collect(), None)
            }
            (None, tenant) => {
                let tenants = tenants(view, &version, tenant.as_deref())?;
                rule_ranges(&version, &tenants, subject.as_ref(), from.as_deref().and_then(scope_of))?
            }
        };
        if let Some(from) = from {
            // The ranges of a subject are ordered by prefix length, not by key.
            let first = ranges.iter().position(|(start, below)| (start..below).contains(&&from));
            let invalid =
                || Refusal::new(Code::ApiArgument, "from: expected the `next` value of the previous page");
            ranges.drain(..first.ok_or_else(invalid)?);
            ranges.iter_mut().take(1).for_each(|(start, _)| start.clone_from(&from));
        }
        // The topic heads tell an agent where to resume `control.policy.v1` after it has loaded these rules.
        let heads = view.row_in(&version, &keys::by_topic(Space::Heads, Topic::Policy as u16))?;
        let mut page = view.scan(&version, ranges, ROWS_MAX)?;
        if page.next.is_empty() {
            page.next = rest.unwrap_or_default();
        }
        Ok((page, heads))
    };
    let (reply, heads) = app.reads.run(&rights, Cost::Rows, read).await?;
    let rules = reply.proofs.iter().map(|proof| {
        let row: StateProof = decode_or_problem(proof)?;
        let rule = row.value.and_then(|value| decode::<RuleRow>(&[], value.as_slice()).ok());
        let cause = rule.as_ref().and_then(|rule| rule.cause.as_ref()).map(cause_view);
        Ok(ProvenRule { rule: rule.as_ref().map(rule_view), cause, proof: base64(proof) })
    });
    Ok(Json(Rules {
        as_of: AsOf::of(reply.decision.as_ref())?,
        rules: rules.collect::<Result<_, Problem>>()?,
        heads: base64(&heads.proof),
        next: views::base64_unless_empty(&reply.next),
        proof: reply.decision.as_ref().map(views::proof),
    }))
}

fn ranges_of(scope: &str, subject: Option<&Subject>) -> Vec<Bounds> {
    match subject {
        Some(subject) => keys::matching_rules(scope, subject),
        None => vec![keys::whole(keys::subtree(Space::Rules, scope))],
    }
}

/// Returns the key ranges of the wanted rules from the scope `from` on, each tenant before its paths. If too many paths
/// remain, the function also returns the key at which the next page begins.
fn rule_ranges(
    version: &Version,
    tenants: &BTreeSet<String>,
    subject: Option<&Subject>,
    from: Option<&str>,
) -> Result<(Vec<Bounds>, Option<Key>), ReadError> {
    let mut ranges = Vec::new();
    let mut paths = 0..PATHS_MAX;
    for tenant in tenants.iter().filter(|tenant| from.is_none_or(|from| tenant.as_str() >= tenant_of(from))) {
        ranges.extend(ranges_of(tenant, subject));
        if subject.is_none() {
            ranges.push(rows::paths_of(Space::Rules, tenant));
            continue;
        }
        let (first, below) = keys::whole(keys::subtree(Space::Scopes, tenant));
        let mut next = from.filter(|from| tenant_of(from) == tenant).map_or(first, keys::scope);
        while let Some((key, value)) = version.first(&next, &below)? {
            let of_path = ranges_of(decode::<ScopeRow>(&key, &value)?.scope.as_str(), subject);
            if paths.next().is_none() {
                return Ok((ranges, of_path.into_iter().next().map(|(start, _)| start)));
            }
            ranges.extend(of_path);
            next = keys::successor(&key);
        }
    }
    Ok((ranges, None))
}

pub(super) fn rule_view(rule: &RuleRow) -> Rule {
    Rule {
        kind: rule.subject.kind.as_str().into(),
        value: rule.subject.value.as_str().into(),
        action: Some(rule.action.name()),
        scope: rule.scope.to_string(),
        priority: rule.priority.into(),
        made_at_ms: rule.made_ms,
        expires_at_ms: rule.expires_ms,
        reason: String::from_utf8_lossy(rule.reason.as_slice()).into(),
        rests_on: rule.rests_on.iter().map(ToString::to_string).collect(),
        origin: Some(rule.origin.name()),
    }
}

pub(super) fn cause_view(&Cause { ref policy, revision, ref rule, count, offence }: &Cause) -> RuleCause {
    RuleCause { policy: policy.to_string(), revision, rule: rule.to_string(), count, offence }
}
