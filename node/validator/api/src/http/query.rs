//! The HTTP form of the calls of `Query`. The parameters are the fields of a request, and the body
//! is the answer.

use std::sync::Arc;

use axum::extract::{FromRequestParts, Path, Query};
use axum::http::request::Parts;
use axum::http::{HeaderMap, header};
use axum::response::IntoResponse as _;
use cybermesh_answers::{Timestamp, pb, utc_from_ms};
use cybermesh_service::problem::Problem;
use cybermesh_service::time::parse_time;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use utoipa::IntoParams;

use super::bodies::{Binary, Json, with_etag};
use super::client::{Client, Reply, Segments};
use super::{AppState, chain};
use crate::access::Rights;
use crate::search;

/// The parameters of a search that do not belong to its filter.
const BESIDE_THE_FILTER: [&str; 6] = [
    "page_size",
    "page_token",
    "oldest_first",
    "limit",
    "step_ms",
    "newest",
];
/// A request has at most 256 parameters, twice the values of the largest filter. A short parameter
/// takes 15 times its size while its search waits.
const PARAMETERS_MAX: usize = 256;
/// The default interval of a count of blocks is an hour.
const STEP_MS_DEFAULT: u64 = 3_600_000;

type Answer<T> = Result<Json<T>, Problem>;

/// An authorized request with its parameters, whose names may repeat.
pub(super) struct Call {
    app: Arc<AppState>,
    rights: Rights,
    pairs: Vec<(String, String)>,
}

impl FromRequestParts<Arc<AppState>> for Call {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, app: &Arc<AppState>) -> Result<Self, Problem> {
        let Client { app, rights, .. } = Client::from_request_parts(parts, app).await?;
        if parts.uri.query().unwrap_or_default().split('&').count() > PARAMETERS_MAX {
            let note = format!("expected at most {PARAMETERS_MAX} parameters");
            return Err(Problem::argument(note));
        }
        let Query(mut pairs) = Query::<Vec<(String, String)>>::try_from_uri(&parts.uri)?;
        for (name, text) in &mut pairs {
            match name.as_str() {
                "since" | "until" => *text = utc_from_ms(time_ms(name, text)?),
                // The parser refuses an empty number, unless the number is optional.
                "page_size" | "step_ms" if text.is_empty() => {
                    return Err(Problem::argument(format!("{name}: specify a number")));
                }
                // The command line also takes names, so people try them here.
                "severity" if text.starts_with(char::is_alphabetic) => {
                    let note = "severity: expected a number from 1 (informational) to 6 (fatal), such as 4 for high";
                    return Err(Problem::argument(note));
                }
                _ => {}
            }
        }
        Ok(Self { app, rights, pairs })
    }
}

impl Call {
    /// Parses the chosen parameters. A refusal begins with the name of the field.
    pub(super) fn parse<T: DeserializeOwned>(
        &self,
        is_chosen: fn(&str) -> bool,
    ) -> Result<T, Problem> {
        let chosen: Vec<_> = self
            .pairs
            .iter()
            .filter(|(name, _)| is_chosen(name))
            .collect();
        let text = serde_html_form::to_string(chosen)
            .map_err(|error| Problem::argument(error.to_string()))?;
        let fields = serde_html_form::Deserializer::from_bytes(text.as_bytes());
        serde_path_to_error::deserialize(fields)
            .map_err(|error| Problem::argument(format!("{:.512}", error.to_string())))
    }

    fn request<T: DeserializeOwned>(&self) -> Result<T, Problem> {
        self.parse(|_| true)
    }

    fn search<T: DeserializeOwned>(&self) -> Result<(Option<pb::Filter>, T), Problem> {
        let filter = self.parse(|name| !BESIDE_THE_FILTER.contains(&name))?;
        Ok((
            Some(filter),
            self.parse(|name| BESIDE_THE_FILTER.contains(&name))?,
        ))
    }
}

/// Parses ms since 1970, a time of RFC 3339, or an age.
fn time_ms(name: &str, text: &str) -> Result<u64, Problem> {
    text.parse()
        .or_else(|_| parse_time(text))
        .map_err(|remedy| Problem::argument(format!("{name}: {remedy}")))
}

/// Defines the handlers whose paths have no parameter.
macro_rules! handlers {
    ($(#[doc = $summary:tt] $path:tt: $call:ident($request:ident) -> $answer:ident;)*) => {$(
        #[doc = $summary]
        #[utoipa::path(get, path = $path, params(pb::$request), responses((status = OK, body = pb::$answer)))]
        pub(super) async fn $call(call: Call) -> Answer<pb::$answer> {
            Ok(Json(call.app.$call(&call.rights, call.request()?).await?))
        }
    )*};
}

handlers! {
    /// Returns the node's own report about its state and progress.
    "/v1/status": get_status(GetStatusRequest) -> Status;
    /// Lists the validators.
    "/v1/validators": list_validators(ListValidatorsRequest) -> ValidatorList;
    /// Lists the active rules.
    "/v1/rules": list_rules(ListRulesRequest) -> RuleList;
    /// Lists the rules that wait for approval.
    "/v1/rules/pending": list_pending_rules(ListPendingRulesRequest) -> PendingRuleList;
    /// Lists the kept changes of rules, with the person or policy behind each.
    "/v1/rules/history": list_rule_changes(ListRuleChangesRequest) -> RuleChangeList;
    /// Lists the policies with their matches.
    "/v1/policies": list_policies(ListPoliciesRequest) -> PolicyList;
    /// Lists the keys that sign events, with their activity, conduct and quota.
    "/v1/detectors": list_detectors(ListDetectorsRequest) -> DetectorList;
    /// Lists the agents, and says which of them block a subject.
    "/v1/agents": list_agents(ListAgentsRequest) -> AgentList;
}

/// Says whether a subject is blocked, and why, with its rules and scores.
#[utoipa::path(
    get, path = "/v1/subjects/{*value}", params(("value" = String, Path), pb::GetSubjectRequest),
    responses((status = OK, body = pb::Subject)),
)]
pub(super) async fn get_subject(call: Call, path: Segments<String>) -> Answer<pb::Subject> {
    let request = pb::GetSubjectRequest {
        subject: path?.0,
        ..call.request()?
    };
    Ok(Json(call.app.get_subject(&call.rights, request).await?))
}

/// Returns a row that exists once, such as `parameters`.
#[utoipa::path(
    get, path = "/v1/state/{kind}", params(("kind" = String, Path), pb::GetRowRequest),
    responses((status = OK, body = pb::Row)),
)]
pub(super) async fn single_row(call: Call, path: Segments<String>) -> Answer<pb::Row> {
    get_row(call, Ok(Path((path?.0, String::new())))).await
}

/// Returns a row of the state, such as the score `ip/10.0.0.5`, `key/KID`, `stream/KID/0`,
/// `reader/soc` or `epoch/0`.
#[utoipa::path(
    get, path = "/v1/state/{kind}/{*value}",
    params(("kind" = String, Path), ("value" = String, Path), pb::GetRowRequest),
    responses((status = OK, body = pb::Row)),
)]
pub(super) async fn get_row(call: Call, path: Segments<(String, String)>) -> Answer<pb::Row> {
    let Path((kind, value)) = path?;
    Ok(Json(
        call.app
            .get_row(
                &call.rights,
                pb::GetRowRequest {
                    kind,
                    value,
                    ..call.request()?
                },
            )
            .await?,
    ))
}

/// Returns the decision at a height, or at `newest`, with a page of its items.
#[utoipa::path(
    get, path = "/v1/blocks/{height}",
    params(("height" = String, Path, pattern = "^(newest|[1-9][0-9]{0,18})$"), pb::GetHeightRequest),
    responses((status = OK, body = pb::Height)),
)]
pub(super) async fn get_height(call: Call, path: Segments<String>) -> Answer<pb::Height> {
    let request = pb::GetHeightRequest {
        height: chain::height(&path?.0)?,
        ..call.request()?
    };
    Ok(Json(call.app.get_height(&call.rights, request).await?))
}

/// Returns an event or another item, with its outcome. With `Accept: application/octet-stream`, the
/// answer is the receipt.
#[utoipa::path(
    get, path = "/v1/events/{id}",
    params(("id" = String, Path, pattern = "^[0-9a-fA-F]{64}$"), pb::GetEventRequest),
    responses(
        (status = OK, content((pb::Item = "application/json"), (Binary = "application/octet-stream"))),
        (status = NOT_MODIFIED, description = "The ETag is current."),
    ),
)]
pub(super) async fn get_event(call: Call, path: Segments<String>, headers: HeaderMap) -> Reply {
    let is_raw = headers
        .get(header::ACCEPT)
        .is_some_and(|kind| kind.as_bytes().starts_with(b"application/octet-stream"));
    let mut request = pb::GetEventRequest {
        id: path?.0,
        ..call.request()?
    };
    request.proof |= is_raw;

    let item = call.app.get_event(&call.rights, request).await?;
    Ok(match &item.outcome {
        _ if is_raw => Binary(item.proof.unwrap_or_default().receipt).into_response(),
        Some(outcome) if outcome.is_final => with_etag(&headers, &item),
        _ => Json(item).into_response(),
    })
}

/// Lists the kept events that match a filter.
#[utoipa::path(
    get, path = "/v1/events", params(pb::Filter, pb::ListEventsRequest),
    responses((status = OK, body = pb::EventList)),
)]
pub(super) async fn list_events(call: Call) -> Answer<pb::EventList> {
    let (filter, request) = call.search()?;
    Ok(Json(
        call.app
            .list_events(&call.rights, pb::ListEventsRequest { filter, ..request })
            .await?,
    ))
}

/// Returns the timeline of a case, always oldest first.
#[utoipa::path(
    get, path = "/events/{correlation}", params(("correlation" = String, Path), pb::ListEventsRequest),
    responses((status = OK, body = pb::EventList)),
)]
pub(super) async fn case_timeline(call: Call, path: Segments<String>) -> Answer<pb::EventList> {
    let filter = Some(pb::Filter {
        correlation_id: path?.0,
        ..Default::default()
    });
    let request = pb::ListEventsRequest {
        filter,
        oldest_first: true,
        ..call.request()?
    };
    Ok(Json(call.app.list_events(&call.rights, request).await?))
}

/// Counts the kept events that match a filter, by subject, title, target, country, network, type,
/// producer or time.
#[utoipa::path(
    get, path = "/v1/top/{group}",
    params(
        ("group" = String, Path, pattern = "^(subjects|titles|targets|countries|networks|types|producers|time)$"),
        pb::Filter, pb::CountEventsRequest,
    ),
    responses((status = OK, body = pb::Counts)),
)]
pub(super) async fn count_events(call: Call, path: Segments<String>) -> Answer<pb::Counts> {
    let by = pb::Group::from_str_name(&format!("GROUP_{}", path?.0.to_uppercase()))
        .unwrap_or_default()
        .into();
    let (filter, request) = call.search()?;
    Ok(Json(
        call.app
            .count_events(
                &call.rights,
                pb::CountEventsRequest {
                    filter,
                    by,
                    ..request
                },
            )
            .await?,
    ))
}

/// The query parameters of a count of new blocks.
#[derive(Default, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default, deny_unknown_fields)]
struct BlocksQuery {
    /// The tenant whose rules count, with those of its paths and of `*`. The default is every
    /// tenant of the client.
    tenant: String,
    since: Option<Timestamp>,
    until: Option<Timestamp>,
    /// The length of an interval. The default is an hour.
    step_ms: Option<u64>,
}

/// Counts the new rules that deny or quarantine, in the newest 1,000 intervals that have any.
/// Renewals do not count.
#[utoipa::path(get, path = "/v1/top/blocks", params(BlocksQuery), responses((status = OK, body = pb::Counts)))]
pub(super) async fn count_blocks(call: Call) -> Answer<pb::Counts> {
    let BlocksQuery {
        tenant,
        since,
        until,
        step_ms,
    } = call.request()?;
    let filter = Some(pb::Filter {
        since,
        until,
        tenant,
        ..Default::default()
    });
    let step_ms = step_ms.unwrap_or(STEP_MS_DEFAULT);
    let request = pb::CountEventsRequest {
        filter,
        by: pb::Group::Time.into(),
        limit: 0,
        step_ms,
        newest: 0,
    };
    Ok(Json(
        search::count(
            &call.app.reads,
            &call.rights,
            request,
            search::rules::query_of_blocks,
        )
        .await?,
    ))
}
