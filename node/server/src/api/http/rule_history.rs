//! HTTP handlers for the past of rules: their changes, and the number of new blocks.

use std::sync::Arc;

use axum::extract::rejection::QueryRejection;
use axum::extract::{Extension, Query, State};
use cybermesh_api::json::types::Rule;
use cybermesh_api::pb;
use cybermesh_executor::history::ChangedRule;
use cybermesh_executor::rows::Held;
use cybermesh_service::problem::Problem;
use cybermesh_state::search::Place;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::AppState;
use super::lists::{RuleCause, cause_view, rule_view};
use super::search::{Coverage, TopList, time_ms};
use super::views::Json;
use crate::access::Rights;
use crate::api::search::rules::{self, History};

/// The default interval of a count is an hour.
const STEP_MS_DEFAULT: u64 = 3_600_000;

/// The query parameters that select a page of changes.
#[derive(Default, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default, deny_unknown_fields)]
pub(super) struct HistoryQuery {
    /// The kind of a subject, such as `ip`. Without `kind` and `value`, the answer has the changes of all rules.
    kind: String,
    /// The value of the subject. The answer includes the rules about prefixes that contain it.
    value: String,
    /// The tenant whose rules the answer has, with those of its paths and of `*`. The default is every tenant of the
    /// client.
    tenant: String,
    /// The first time of a decision: ms since 1970, RFC 3339, or an age such as `24h`.
    since: Option<String>,
    /// The time after the last one, in the same forms. The default is now.
    until: Option<String>,
    /// The `next` value of the previous page.
    #[param(pattern = "^([0-9]{1,19}-[0-9]{1,10})?$")]
    from: String,
    /// The most changes in the page: 100 by default, and at most 1,000.
    limit: u32,
}

/// A page of changes, newest first. A page that has used its budget is short or empty, and has a `next`.
#[derive(Serialize, ToSchema)]
pub(super) struct RuleHistory {
    #[serde(flatten)]
    coverage: Coverage,
    changes: Vec<RuleHistoryEntry>,
    /// The `from` of the next page, or null after the last page.
    next: Option<String>,
}

/// One change of a rule or proposal, which is only the node's word. An early end and an approval have their own `reason`.
#[derive(Serialize, ToSchema)]
struct RuleHistoryEntry {
    height: u64,
    time_ms: u64,
    /// `made`, `renewed`, `proposed`, `approved`, `withdrawn`, `lifted` or `expired`.
    change: &'static str,
    #[serde(flatten)]
    rule: Rule,
    cause: Option<RuleCause>,
    /// The reason why the rule is only proposed, or null if the change concerns a real rule.
    held: Option<&'static str>,
    /// The owner of the key whose request or verdict caused the change, or null if the rule's origin caused it.
    by: Option<String>,
    /// The ID of that request or verdict, or of the approval that completed the request.
    event: Option<String>,
}

fn change_view((place, ChangedRule { kind, rule, held, by }): (Place, ChangedRule)) -> RuleHistoryEntry {
    RuleHistoryEntry {
        height: place.position.height.get(),
        time_ms: place.time_ms,
        change: kind.name(),
        rule: rule_view(&rule),
        cause: rule.cause.as_ref().map(cause_view),
        held: held.map(Held::name),
        event: by.as_ref().map(|person| person.event.to_string()),
        by: by.map(|person| person.owner.to_string()),
    }
}

/// Returns a page of the changes of rules and proposals, with the person or policy behind each.
#[utoipa::path(get, path = "/v1/rules/history", params(HistoryQuery), responses((status = OK, body = RuleHistory)))]
pub(super) async fn rule_history(
    State(app): State<Arc<AppState>>,
    Extension(rights): Extension<Rights>,
    query: Result<Query<HistoryQuery>, QueryRejection>,
) -> Result<Json<RuleHistory>, Problem> {
    let Query(HistoryQuery { kind, value, tenant, since, until, from, limit }) = query?;
    let since_ms = time_ms("since", since.as_deref())?;
    let until_ms = time_ms("until", until.as_deref())?;
    let request = pb::RuleHistoryRequest { kind, value, tenant, since_ms, until_ms, from, limit };
    let History { searched, changes, next } = rules::history(&app.reads, &rights, request).await?;
    let changes = changes.into_iter().map(change_view).collect();
    Ok(Json(RuleHistory { coverage: searched.into(), changes, next }))
}

/// The query parameters of a count of new blocks.
#[derive(Default, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default, deny_unknown_fields)]
pub(super) struct BlocksQuery {
    /// The tenant whose rules count, with those of its paths and of `*`. The default is every tenant of the client.
    tenant: String,
    /// The first time of a decision: ms since 1970, RFC 3339, or an age such as `24h`.
    since: Option<String>,
    /// The time after the last one, in the same forms. The default is now.
    until: Option<String>,
    /// The length of an interval. The default is an hour.
    step_ms: Option<u64>,
}

/// Counts the new rules that deny or quarantine, in the newest 1,000 intervals that have any. Renewals do not count.
#[utoipa::path(get, path = "/v1/top/blocks", params(BlocksQuery), responses((status = OK, body = TopList)))]
pub(super) async fn top_blocks(
    State(app): State<Arc<AppState>>,
    Extension(rights): Extension<Rights>,
    query: Result<Query<BlocksQuery>, QueryRejection>,
) -> Result<Json<TopList>, Problem> {
    let Query(BlocksQuery { tenant, since, until, step_ms }) = query?;
    let since_ms = time_ms("since", since.as_deref())?;
    let until_ms = time_ms("until", until.as_deref())?;
    let filter = pb::Filter { since_ms, until_ms, tenant, ..pb::Filter::default() };
    Ok(Json(rules::blocks(&app.reads, &rights, filter, step_ms.unwrap_or(STEP_MS_DEFAULT)).await?.into()))
}
