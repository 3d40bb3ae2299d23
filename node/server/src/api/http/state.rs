//! HTTP handlers for named state rows and for rules.

use std::sync::Arc;

use axum::extract::rejection::{PathRejection, QueryRejection};
use axum::extract::{Extension, Path, Query, State};
use cybermesh_api::pb;
use cybermesh_executor::chain::Topic;
use cybermesh_executor::parameters::Parameters;
use cybermesh_executor::rows::{
    Conduct, EpochRow, KeyRow, Row, RowName, RuleRow, Space, Stream, decode, keys, read,
};
use cybermesh_executor::score::{ReviewStatus, ScoreRow};
use cybermesh_executor::subject::Subject;
use cybermesh_executor::view::View as _;
use cybermesh_proto::access::{ALL_TENANTS, Label, Permission};
use cybermesh_proto::consensus::Decision;
use cybermesh_proto::state_proof::StateProof;
use cybermesh_proto::{Code, Height, Refusal};
use cybermesh_service::problem::Problem;
use cybermesh_state::store::prefix_end;
use serde::Deserialize;
use serde_json::{Value, json};

use super::AppState;
use super::views::{self, Json, base64};
use crate::access::Rights;
use crate::api::http::views::decode_or_problem;
use crate::api::reads::{ClientView, Cost};
use crate::api::rows;
use crate::chain::ReadError;

/// The query parameters of a row lookup.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RowQuery {
    #[serde(default)]
    height: u64,
    #[serde(default)]
    proof: bool,
    /// The tenant of a score, or `*` for the joint score.
    tenant: Option<String>,
}

/// Returns a singleton row, such as `parameters`.
pub(super) async fn single(
    app: State<Arc<AppState>>,
    Extension(rights): Extension<Rights>,
    path: Result<Path<String>, PathRejection>,
    query: Result<Query<RowQuery>, QueryRejection>,
) -> Result<Json, Problem> {
    read_row(&app, &rights, &path?.0, "", &query?.0).await
}

pub(super) async fn row(
    app: State<Arc<AppState>>,
    Extension(rights): Extension<Rights>,
    path: Result<Path<(String, String)>, PathRejection>,
    query: Result<Query<RowQuery>, QueryRejection>,
) -> Result<Json, Problem> {
    let Path((kind, value)) = path?;
    read_row(&app, &rights, &kind, &value, &query?.0).await
}

async fn read_row(
    app: &AppState,
    rights: &Rights,
    kind: &str,
    value: &str,
    params: &RowQuery,
) -> Result<Json, Problem> {
    let row = RowName::parse(kind, value, params.tenant.as_deref());
    let row = row.ok_or_else(|| Problem::argument(format!("no row is named {kind}/{value}")))?;
    let (height, has_tenant) = (params.height, params.tenant.is_some());
    let read = move |view: &ClientView| {
        let height = view.height(height)?;
        let row = match row {
            RowName::Subject(_, subject) if !has_tenant => {
                RowName::Subject(default_scope(view, height, &subject)?, subject)
            }
            row => row,
        };
        view.rights.set_object(rows::describe(&row.key()));
        Ok((view.row(&pb::RowRequest { key: row.key(), height: height.get() })?, row))
    };
    let (reply, row) = app.reads.run(rights, Cost::Rows, read).await?;
    let (decision, found) = proven_row(&reply)?;
    let content = found.value.as_ref().and_then(|value| describe(&row, value.as_slice()));
    let mut body = json!({
        "as_of": decision,
        "key": base64(found.key.as_slice()),
        "value": found.value.as_ref().map(|value| base64(value.as_slice())),
        "content": content,
    });
    if params.proof {
        let decision = reply.decision.as_ref().map(views::proof);
        body["proof"] = json!({ "row": base64(&reply.proof), "decision": decision });
    }
    Ok(Json(body))
}

/// Chooses the scope of a score for a request that names none: the joint score while findings are shared, or else the
/// only visible tenant with a score for the subject. Without any such score, the reply proves an absence.
fn default_scope(view: &ClientView, height: Height, subject: &Subject) -> Result<String, ReadError> {
    let rows = view.engine.state.at(height)?;
    let grants = &view.checked.grants;
    let is_visible = |scope: &str| grants.allow(Permission::Rules, Label::Tenant(scope));
    let parameters: Parameters = read(&rows, &keys::single(Space::Parameters))?.unwrap_or_default();
    if parameters.shared_findings != 0 && is_visible(ALL_TENANTS) {
        return Ok(ALL_TENANTS.into());
    }
    let mut scopes = Vec::new();
    let (mut from, below) = keys::below(Space::Subjects, None);
    while let Some((key, _)) = rows.first(&from, &below)? {
        let scope = keys::scope_of(&key).unwrap_or_default();
        if is_visible(scope) && rows.get(&keys::score(scope, subject))?.is_some() {
            scopes.push(scope.to_owned());
        }
        from =
            prefix_end(&keys::key_of(Space::Subjects, &[scope.as_bytes(), &[0]])).max(keys::successor(&key));
    }
    let own =
        grants.find(Permission::Rules, Label::Common).map_or(ALL_TENANTS, |one| one.grant.tenant.as_str());
    match scopes.as_slice() {
        [] => Ok(own.into()),
        [one] => Ok(one.clone()),
        _ => {
            Err(Refusal::new(Code::ApiArgument, format!("tenant: choose one of {}", scopes.join(", ")))
                .into())
        }
    }
}

/// Returns the height and time of the row's decision as JSON, and the decoded proof.
pub(super) fn proven_row(reply: &pb::RowReply) -> Result<(Value, StateProof), Problem> {
    Ok((height_and_time(reply.decision.as_ref())?, decode_or_problem(&reply.proof)?))
}

fn height_and_time(proven: Option<&pb::Proven>) -> Result<Value, Problem> {
    let decision: Decision =
        decode_or_problem(proven.map(|one| one.decision.as_slice()).unwrap_or_default())?;
    Ok(json!({ "height": decision.height.get(), "time_ms": decision.time_us.get() / 1000 }))
}

/// Renders a row as readable JSON, or returns `None` if this version cannot decode it.
fn describe(row: &RowName, value: &[u8]) -> Option<Value> {
    fn read<R: Row>(value: &[u8]) -> Option<R> {
        decode(&[], value).ok()
    }
    Some(match row {
        RowName::Subject(scope, _) => {
            let record: ScoreRow = read(value)?;
            let finding = |one: &cybermesh_executor::score::Contribution| {
                let backer = record
                    .contributors
                    .get(usize::from(one.contributor))
                    .map(|backer| backer.kid.to_string());
                json!({
                    "event": one.event.to_string(),
                    "weight_bp": one.weight,
                    "at_ms": one.at_ms,
                    "producer": backer,
                    "verdict": verdict(one.verdict),
                })
            };
            json!({
                "tenant": scope,
                "published_bp": record.published.score(),
                "findings": record.contributions.iter().map(finding).collect::<Vec<_>>(),
            })
        }
        RowName::Key(_) => {
            let key: KeyRow = read(value)?;
            json!({
                "role": format!("{:?}", key.role).to_lowercase(),
                "tenant": key.tenant.as_str(),
                "subject": key.subject.as_str(),
                "ended_at_height": key.end.map(|end| end.get()),
            })
        }
        RowName::Conduct(_) => {
            let conduct: Conduct = read(value)?;
            json!({ "conduct_bp": conduct.bp, "quarantined": conduct.quarantined != 0, "streams": conduct.streams })
        }
        RowName::Stream(..) => json!({ "highest_seq": read::<Stream>(value)?.top }),
        RowName::Epoch(_) => {
            let epoch: EpochRow = read(value)?;
            json!({ "validators": epoch.set.iter().map(|one| one.name.as_str().to_owned()).collect::<Vec<_>>() })
        }
        RowName::Parameters => {
            let parameters: Parameters = read(value)?;
            Value::Object(
                parameters.list().into_iter().map(|(name, value)| (name.to_owned(), value.into())).collect(),
            )
        }
    })
}

const fn verdict(status: ReviewStatus) -> &'static str {
    match status {
        ReviewStatus::None => "none",
        ReviewStatus::Confirmed => "confirmed",
        ReviewStatus::Refuted => "refuted",
        ReviewStatus::FalsePositive => "false_positive",
    }
}

/// The query parameters that select all rules, or the rules that match one subject.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RulesQuery {
    kind: Option<String>,
    value: Option<String>,
    #[serde(default)]
    height: u64,
    /// The `next` value of the previous page.
    from: Option<String>,
}

pub(super) async fn rules(
    State(app): State<Arc<AppState>>,
    Extension(rights): Extension<Rights>,
    query: Result<Query<RulesQuery>, QueryRejection>,
) -> Result<Json, Problem> {
    let Query(RulesQuery { kind, value, height, from }) = query?;
    let from =
        from.map(|from| views::from_base64(&from).ok_or_else(|| Problem::argument("from: invalid base64")));
    let from = from.transpose()?;
    let reply = match (kind, value) {
        (Some(kind), Some(value)) => {
            rights.set_object(format!("{kind} {value}"));
            let request = pb::RulesRequest { kind, value, height, from: from.unwrap_or_default() };
            app.reads.run(&rights, Cost::Rows, move |view| view.rules(&request)).await?
        }
        (None, None) => {
            let (first, below) = keys::below(Space::Rules, None);
            let from = from.unwrap_or_else(|| first.clone());
            rights.set_object(format!("from {}", rows::describe(&from)));
            if !(first..below.clone()).contains(&from) {
                return Err(Problem::argument("from: expected the `next` value of a page of rules"));
            }
            let request = pb::RowsRequest { from, below, height, limit: 0 };
            app.reads.run(&rights, Cost::Rows, move |view| view.rows(&request)).await?
        }
        _ => return Err(Problem::argument("specify both kind and value, or neither")),
    };
    // The topic heads tell an agent where to resume `control.policy.v1` after it has loaded these rules.
    let decision: Decision =
        decode_or_problem(reply.decision.as_ref().map(|one| one.decision.as_slice()).unwrap_or_default())?;
    let request = pb::RowRequest {
        key: keys::by_topic(Space::Heads, Topic::Policy as u16),
        height: decision.height.get(),
    };
    let heads = app.reads.run(&rights, Cost::Rows, move |view| view.row(&request)).await?;
    let rules = reply.proofs.iter().map(|proof| {
        let row: StateProof = decode_or_problem(proof)?;
        let rule = row.value.and_then(|value| decode::<RuleRow>(&[], value.as_slice()).ok());
        Ok(json!({ "rule": rule.as_ref().map(rule_view), "proof": base64(proof) }))
    });
    Ok(Json(json!({
        "as_of": height_and_time(reply.decision.as_ref())?,
        "rules": rules.collect::<Result<Vec<_>, Problem>>()?,
        "heads": base64(&heads.proof),
        "next": (!reply.next.is_empty()).then(|| base64(&reply.next)),
        "proof": reply.decision.as_ref().map(views::proof),
    })))
}

fn rule_view(rule: &RuleRow) -> Value {
    json!({
        "kind": rule.subject.kind.as_str(),
        "value": rule.subject.value.as_str(),
        "action": rule.action.name(),
        "scope": rule.scope.as_str(),
        "priority": rule.priority,
        "made_at_ms": rule.made_ms,
        "expires_at_ms": rule.expires_ms,
        "reason": String::from_utf8_lossy(rule.reason.as_slice()),
        "rests_on": rule.rests_on.iter().map(ToString::to_string).collect::<Vec<_>>(),
    })
}
