//! HTTP handlers that search and count events.

use std::sync::Arc;

use axum::extract::rejection::{PathRejection, QueryRejection};
use axum::extract::{Extension, Path, Query, State};
use cybermesh_api::pb;
use cybermesh_service::problem::Problem;
use cybermesh_service::time::parse_time;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use utoipa::{IntoParams, ToSchema};

use super::AppState;
use super::views::{self, AsOf, ItemView, Json};
use crate::access::Rights;
use crate::api::search::{self, Listed};

/// The names and values of a query, in which a name may repeat.
type Pairs = Result<Query<Vec<(String, String)>>, QueryRejection>;

/// The query parameters that select events.
#[derive(Default, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default, deny_unknown_fields)]
pub(super) struct FilterQuery {
    /// The first time of a decision: ms since 1970, RFC 3339, or an age such as `24h`.
    since: Option<String>,
    /// The time after the last one, in the same forms. The default is now.
    until: Option<String>,
    /// The tenant. The default is every tenant of the client.
    tenant: String,
    /// The owner of a key, or a key ID. An event must match one of the values.
    producer: Vec<String>,
    /// An event must have one of these types.
    r#type: Vec<String>,
    /// The lowest severity, from 1 to 6. Severity 99 (other) ranks as 2 (low).
    severity: u32,
    /// An event must have one of these outcomes, such as `event.applied`.
    outcome: Vec<String>,
    /// An event must have all of these labels. Each is `name=value`.
    label: Vec<String>,
    resource: String,
    /// The kind of the subject, such as `ip`.
    kind: String,
    /// The value of the subject, such as `10.0.0.5`, which needs `kind`.
    value: String,
    /// The ID of a case.
    correlation_id: String,
}

/// The query parameters that select a page.
#[derive(Default, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default, deny_unknown_fields)]
pub(super) struct PageQuery {
    /// The `next` value of the previous page.
    #[param(pattern = "^([0-9]{1,19}-[0-9]{1,10})?$")]
    from: String,
    /// The most events in the page: 100 by default, and at most 1,000.
    limit: u32,
    /// The default is `newest`, but `oldest` for the timeline of a case.
    #[param(inline)]
    order: Option<Order>,
}

/// The end of the chain at which a list begins.
#[derive(Clone, Copy, PartialEq, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
enum Order {
    Newest,
    Oldest,
}

/// The query parameters that shape the groups of a count.
#[derive(Default, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default, deny_unknown_fields)]
pub(super) struct TopQuery {
    /// The most groups, up to 1,000. The default is 10 groups, or the newest 1,000 intervals.
    limit: u32,
    /// The length of an interval, which `time` needs.
    step_ms: u64,
}

/// The value by which a count groups events.
#[derive(Clone, Copy, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub(super) enum GroupKind {
    Subjects,
    Types,
    Producers,
    Time,
}

/// The part of the chain that an answer covers.
#[derive(Serialize, ToSchema)]
pub(super) struct Coverage {
    as_of: AsOf,
    /// If the answer lacks the older part of its range, the time from which it is complete.
    complete_since_ms: Option<u64>,
    /// Always `unproven`: only the node says that nothing is missing, and that the counts are right.
    completeness: &'static str,
}

/// A page of decided events. A page that has used its budget is short or empty, and has a `next`.
#[derive(Serialize, ToSchema)]
pub(super) struct EventPage {
    #[serde(flatten)]
    coverage: Coverage,
    events: Vec<ListedEvent>,
    /// The `from` of the next page, or null after the last page.
    next: Option<String>,
}

/// An event with its outcome. `/v1/events/{id}` proves it.
#[derive(Serialize, ToSchema)]
struct ListedEvent {
    #[serde(flatten)]
    item: ItemView,
    /// The time of the decision.
    time_ms: u64,
    /// The owner of the producer's key.
    producer_name: String,
}

/// The largest groups, or the intervals that are not empty in ascending order.
#[derive(Serialize, ToSchema)]
pub(super) struct TopList {
    #[serde(flatten)]
    coverage: Coverage,
    /// The number of matches in all groups, including the groups beyond the limit.
    events: u64,
    groups: Vec<TopGroup>,
}

/// The matches that have one key.
#[derive(Serialize, ToSchema)]
struct TopGroup {
    /// `kind value` of a subject, a type, the ID of a producer's key, or the first ms of an interval.
    key: String,
    events: u64,
    /// The newest event. It is null for an interval, and after the answer has reached 3 MiB of events.
    newest: Option<ListedEvent>,
}

impl From<pb::Searched> for Coverage {
    fn from(pb::Searched { height, time_ms, complete_since_ms }: pb::Searched) -> Self {
        let complete_since_ms = (complete_since_ms != 0).then_some(complete_since_ms);
        Self { as_of: AsOf { height, time_ms }, complete_since_ms, completeness: "unproven" }
    }
}

impl From<Listed> for ListedEvent {
    fn from(event: Listed) -> Self {
        let item = views::item(event.height.get(), &event.leaf);
        Self { item, time_ms: event.time_ms, producer_name: event.producer }
    }
}

impl From<search::Top> for TopList {
    fn from(top: search::Top) -> Self {
        let group =
            |search::Group { key, events, newest }| TopGroup { key, events, newest: newest.map(Into::into) };
        Self {
            coverage: top.searched.into(),
            events: top.events,
            groups: top.groups.into_iter().map(group).collect(),
        }
    }
}

/// Parses the parameter `name` into ms since 1970. A missing time is 0.
pub(super) fn time_ms(name: &str, text: Option<&str>) -> Result<u64, Problem> {
    let Some(text) = text else { return Ok(0) };
    text.parse()
        .or_else(|_| parse_time(text))
        .map_err(|remedy| Problem::argument(format!("{name}: {remedy}")))
}

/// Splits a query into its filter and the parameters of `T`. The extractor `Query` alone accepts no repeated name.
fn parse<T: DeserializeOwned>(pairs: Pairs) -> Result<(pb::Filter, T), Problem> {
    let (mut filter, mut others) = (Map::new(), Map::new());
    for (name, text) in pairs?.0 {
        let is_other = matches!(name.as_str(), "from" | "limit" | "order" | "step_ms");
        let fields = if is_other { &mut others } else { &mut filter };
        let value = match name.as_str() {
            "producer" | "type" | "outcome" | "label" => json!([text]),
            "severity" | "limit" | "step_ms" => {
                json!(
                    text.parse::<u64>()
                        .map_err(|_| Problem::argument(format!("{name}: expected a number")))?
                )
            }
            _ => json!(text),
        };
        match fields.get_mut(&name) {
            None => drop(fields.insert(name, value)),
            Some(Value::Array(values)) => values.push(json!(text)),
            Some(_) => {
                return Err(Problem::argument(format!("{name:.64}: specify this parameter only once")));
            }
        }
    }
    let invalid = |error: serde_json::Error| Problem::argument(error.to_string());
    let query: FilterQuery = serde_json::from_value(filter.into()).map_err(invalid)?;
    let filter = pb::Filter {
        since_ms: time_ms("since", query.since.as_deref())?,
        until_ms: time_ms("until", query.until.as_deref())?,
        tenant: query.tenant,
        producers: query.producer,
        types: query.r#type,
        severity: query.severity,
        outcomes: query.outcome,
        labels: query.label,
        resource: query.resource,
        kind: query.kind,
        value: query.value,
        correlation_id: query.correlation_id,
    };
    Ok((filter, serde_json::from_value(others.into()).map_err(invalid)?))
}

/// Returns a page of the decided events that match a filter.
#[utoipa::path(get, path = "/v1/events", params(FilterQuery, PageQuery), responses((status = OK, body = EventPage)))]
pub(super) async fn search_events(
    State(app): State<Arc<AppState>>,
    Extension(rights): Extension<Rights>,
    pairs: Pairs,
) -> Result<Json<EventPage>, Problem> {
    let (filter, params) = parse(pairs)?;
    page(&app, &rights, filter, params, Order::Newest).await
}

/// Returns the timeline of a case.
#[utoipa::path(
    get, path = "/events/{correlation}",
    params(("correlation" = String, Path), PageQuery),
    responses((status = OK, body = EventPage)),
)]
pub(super) async fn case_timeline(
    State(app): State<Arc<AppState>>,
    Extension(rights): Extension<Rights>,
    path: Result<Path<String>, PathRejection>,
    query: Result<Query<PageQuery>, QueryRejection>,
) -> Result<Json<EventPage>, Problem> {
    let (Path(correlation_id), Query(params)) = (path?, query?);
    page(&app, &rights, pb::Filter { correlation_id, ..pb::Filter::default() }, params, Order::Oldest).await
}

async fn page(
    app: &AppState,
    rights: &Rights,
    filter: pb::Filter,
    PageQuery { from, limit, order }: PageQuery,
    default_order: Order,
) -> Result<Json<EventPage>, Problem> {
    let oldest_first = order.unwrap_or(default_order) == Order::Oldest;
    let request = pb::SearchRequest { filter: Some(filter), from, limit, oldest_first };
    let search::Page { searched, events, next } = search::find(&app.reads, rights, request).await?;
    Ok(Json(EventPage {
        coverage: searched.into(),
        events: events.into_iter().map(Into::into).collect(),
        next,
    }))
}

/// Counts the decided events that match a filter, by subject, type, producer or time.
#[utoipa::path(
    get, path = "/v1/top/{group}",
    params(("group" = inline(GroupKind), Path), FilterQuery, TopQuery),
    responses((status = OK, body = TopList)),
)]
pub(super) async fn top_events(
    State(app): State<Arc<AppState>>,
    Extension(rights): Extension<Rights>,
    path: Result<Path<GroupKind>, PathRejection>,
    pairs: Pairs,
) -> Result<Json<TopList>, Problem> {
    let by = match path?.0 {
        GroupKind::Subjects => pb::Group::Subjects,
        GroupKind::Types => pb::Group::Types,
        GroupKind::Producers => pb::Group::Producers,
        GroupKind::Time => pb::Group::Time,
    };
    let (filter, TopQuery { limit, step_ms }) = parse(pairs)?;
    let request = pb::TopRequest { filter: Some(filter), by: by.into(), limit, step_ms };
    Ok(Json(search::top(&app.reads, &rights, request).await?.into()))
}
