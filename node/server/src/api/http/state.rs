//! HTTP handlers for named state rows.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use axum::extract::rejection::{PathRejection, QueryRejection};
use axum::extract::{Extension, Path, Query, State};
use cybermesh_executor::parameters::Parameters;
use cybermesh_executor::rows::{Conduct, EpochRow, KeyRow, Row, RowName, Space, Stream, decode, keys, read};
use cybermesh_executor::score::{ReviewStatus, ScoreRow};
use cybermesh_executor::subject::Subject;
use cybermesh_executor::tree::TreeView as _;
use cybermesh_proto::access::{ALL_TENANTS, Label, Permission};
use cybermesh_proto::reader::Reader;
use cybermesh_proto::state_proof::StateProof;
use cybermesh_proto::{Code, Kid, Refusal};
use cybermesh_service::problem::Problem;
use cybermesh_service::time::now_ms;
use cybermesh_state::store::Version;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::AppState;
use super::views::{self, AsOf, Json, RowProof, base64, decode_or_problem};
use crate::access::Rights;
use crate::api::reads::{ClientView, Cost};
use crate::api::rows;
use crate::chain::ReadError;

/// The query parameters of a row lookup.
#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub(super) struct RowQuery {
    /// The height after which the state is read. The default is the newest certified height.
    #[serde(default)]
    height: u64,
    /// Whether the answer includes the proof.
    #[serde(default)]
    proof: bool,
    /// The tenant of a score, or `*` for the joint score. The default is the visible tenant with the highest score.
    /// For a conduct or a stream, the default is the tenant of the key. A reader needs its tenant.
    tenant: Option<String>,
}

/// A row of the state. `value` and `content` are null if the row does not exist.
#[derive(Serialize, ToSchema)]
pub(super) struct StateRow {
    as_of: AsOf,
    /// The key in base64.
    key: String,
    /// The canonical value in base64.
    value: Option<String>,
    content: Option<RowContent>,
    /// If several visible tenants have a score and the request names none: these tenants, highest score first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    tenants: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    proof: Option<RowProof>,
}

/// The readable form of a row, by the kind in the path.
#[derive(Serialize, ToSchema)]
#[serde(untagged)]
enum RowContent {
    Score(Score),
    Key(RegisteredKey),
    Conduct(ProducerConduct),
    Stream(ProducerStream),
    Reader(ReaderPeriods),
    Epoch(EpochMembers),
    /// The parameters of the chain, by name.
    Parameters(BTreeMap<&'static str, u64>),
}

/// The findings about a subject.
#[derive(Serialize, ToSchema)]
struct Score {
    tenant: String,
    /// The score in the last record on `control.reputation.v1`, on a scale of 10,000.
    published_bp: u16,
    findings: Vec<Finding>,
}

#[derive(Serialize, ToSchema)]
struct Finding {
    /// The ID of the event.
    event: String,
    weight_bp: u16,
    at_ms: u64,
    /// The ID of the key that signed the event.
    producer: Option<String>,
    /// `none`, `confirmed`, `refuted` or `false_positive`. The last two do not count toward the score.
    verdict: &'static str,
}

#[derive(Serialize, ToSchema)]
struct RegisteredKey {
    role: String,
    tenant: String,
    /// The owner of the key.
    subject: String,
    /// The groups by which policies know the key.
    groups: Vec<String>,
    ended_at_height: Option<u64>,
}

#[derive(Serialize, ToSchema)]
struct ProducerConduct {
    conduct_bp: u16,
    quarantined: bool,
    streams: u16,
}

#[derive(Serialize, ToSchema)]
struct ProducerStream {
    highest_seq: u64,
}

#[derive(Serialize, ToSchema)]
struct ReaderPeriods {
    revision: u64,
    /// The end of the last period, or null for a removed reader.
    until_ms: Option<u64>,
}

#[derive(Serialize, ToSchema)]
struct EpochMembers {
    validators: Vec<String>,
}

/// Returns a row that exists once, such as `parameters`.
#[utoipa::path(
    get, path = "/v1/state/{kind}",
    params(("kind" = String, Path), RowQuery),
    responses((status = OK, body = StateRow)),
)]
pub(super) async fn single_row(
    app: State<Arc<AppState>>,
    Extension(rights): Extension<Rights>,
    path: Result<Path<String>, PathRejection>,
    query: Result<Query<RowQuery>, QueryRejection>,
) -> Result<Json<StateRow>, Problem> {
    read_row(&app, &rights, &path?.0, "", &query?.0).await
}

/// Returns a row of the state, such as the score `ip/10.0.0.5`, `key/KID`, `stream/KID/0`, `reader/soc` or `epoch/0`.
#[utoipa::path(
    get, path = "/v1/state/{kind}/{*value}",
    params(("kind" = String, Path), ("value" = String, Path), RowQuery),
    responses((status = OK, body = StateRow)),
)]
pub(super) async fn row(
    app: State<Arc<AppState>>,
    Extension(rights): Extension<Rights>,
    path: Result<Path<(String, String)>, PathRejection>,
    query: Result<Query<RowQuery>, QueryRejection>,
) -> Result<Json<StateRow>, Problem> {
    let Path((kind, value)) = path?;
    read_row(&app, &rights, &kind, &value, &query?.0).await
}

async fn read_row(
    app: &AppState,
    rights: &Rights,
    kind: &str,
    value: &str,
    params: &RowQuery,
) -> Result<Json<StateRow>, Problem> {
    let row = RowName::parse(kind, value, params.tenant.as_deref());
    let row = row.ok_or_else(|| Problem::argument(format!("no row is named {kind}/{value}")))?;
    let (height, has_tenant) = (params.height, params.tenant.is_some());
    let read = move |view: &ClientView| {
        let version = view.version(height)?;
        let mut tenants = Vec::new();
        let row = match row {
            RowName::Subject(_, subject) if !has_tenant => {
                tenants = scored_scopes(view, &version, &subject)?;
                let own = view.checked.grants.find(Permission::Rules, Label::Common);
                let own = own.map_or(ALL_TENANTS, |active| active.grant.tenant.as_str());
                RowName::Subject(tenants.first().map_or(own, String::as_str).to_owned(), subject)
            }
            RowName::Conduct(_, kid) if !has_tenant => RowName::Conduct(tenant_of(&version, &kid)?, kid),
            RowName::Stream(_, kid, stream) if !has_tenant => {
                RowName::Stream(tenant_of(&version, &kid)?, kid, stream)
            }
            row => row,
        };
        view.rights.set_object(rows::describe(&row.key()));
        Ok((view.row_in(&version, &row.key())?, row, tenants))
    };
    let (reply, row, tenants) = app.reads.run(rights, Cost::Rows, read).await?;
    let found: StateProof = decode_or_problem(&reply.proof)?;
    Ok(Json(StateRow {
        as_of: AsOf::of(reply.decision.as_ref())?,
        key: base64(found.key.as_slice()),
        value: found.value.as_ref().map(|value| base64(value.as_slice())),
        content: found.value.as_ref().and_then(|value| describe(&row, value.as_slice())),
        tenants: if tenants.len() > 1 { tenants } else { Vec::new() },
        proof: params.proof.then(|| views::row_proof(&reply)),
    }))
}

fn tenant_of(version: &Version, kid: &Kid) -> Result<String, ReadError> {
    let unknown = || Refusal::new(Code::ApiNotFound, format!("the key {kid} is not registered"));
    Ok(read::<KeyRow>(version, &keys::by_kid(Space::Keys, kid))?.ok_or_else(unknown)?.tenant.to_string())
}

/// Lists the scopes that a request without a tenant can mean: the joint score while findings are shared, or else the
/// visible tenants with a score for the subject, highest score first.
fn scored_scopes(view: &ClientView, version: &Version, subject: &Subject) -> Result<Vec<String>, ReadError> {
    let grants = &view.checked.grants;
    let parameters: Parameters = read(version, &keys::single(Space::Parameters))?.unwrap_or_default();
    if parameters.shared_findings != 0 && grants.allow(Permission::Rules, Label::Mixed) {
        return Ok(vec![ALL_TENANTS.into()]);
    }
    let (mut scores, now_ms) = (Vec::new(), now_ms());
    for scope in view.scopes(Permission::Rules, version.tree()) {
        if let Some(row) = read::<ScoreRow>(version, &keys::score(&scope, subject))? {
            scores.push((Reverse(row.score(now_ms, parameters.half_life_ms)), scope));
        }
    }
    scores.sort();
    Ok(scores.into_iter().map(|(_, scope)| scope).collect())
}

/// Renders a row as readable JSON, or returns `None` if this version cannot decode it.
fn describe(row: &RowName, value: &[u8]) -> Option<RowContent> {
    fn read<R: Row>(value: &[u8]) -> Option<R> {
        decode(&[], value).ok()
    }
    Some(match row {
        RowName::Subject(scope, _) => {
            let record: ScoreRow = read(value)?;
            let findings = record.contributions.iter().map(|finding| Finding {
                event: finding.event.to_string(),
                weight_bp: finding.weight,
                at_ms: finding.at_ms,
                producer: record
                    .contributors
                    .get(usize::from(finding.contributor))
                    .map(|producer| producer.kid.to_string()),
                verdict: verdict(finding.verdict),
            });
            let published_bp = record.published.score();
            RowContent::Score(Score { tenant: scope.clone(), published_bp, findings: findings.collect() })
        }
        RowName::Key(_) => {
            let key: KeyRow = read(value)?;
            RowContent::Key(RegisteredKey {
                role: format!("{:?}", key.role).to_lowercase(),
                tenant: key.tenant.to_string(),
                subject: key.subject.to_string(),
                groups: key.terms.last()?.groups.iter().map(ToString::to_string).collect(),
                ended_at_height: key.end.map(|end| end.get()),
            })
        }
        RowName::Conduct(..) => {
            let Conduct { bp, quarantined, streams } = read(value)?;
            RowContent::Conduct(ProducerConduct { conduct_bp: bp, quarantined: quarantined != 0, streams })
        }
        RowName::Stream(..) => RowContent::Stream(ProducerStream { highest_seq: read::<Stream>(value)?.top }),
        RowName::Reader(..) => {
            let Reader { revision, periods, .. } = read(value)?;
            RowContent::Reader(ReaderPeriods { revision, until_ms: periods.last().map(|last| last.until_ms) })
        }
        RowName::Epoch(_) => {
            let validators =
                read::<EpochRow>(value)?.set.iter().map(|member| member.name.to_string()).collect();
            RowContent::Epoch(EpochMembers { validators })
        }
        RowName::Parameters => {
            RowContent::Parameters(read::<Parameters>(value)?.list().into_iter().collect())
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
