//! The HTTP handler that lists the producers with their verdicts, conduct and quota. The answer has no proof.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::extract::rejection::QueryRejection;
use axum::extract::{Extension, Query, State};
use cybermesh_api::pb;
use cybermesh_client::producers::{FullestQuotas, QuotaUse, VERDICTS_MAX, Verdicts, applied_verdicts};
use cybermesh_executor::in_force::InForce;
use cybermesh_executor::rows::{Conduct, KeyRow, ProducerId, Space, decode, keys, read};
use cybermesh_executor::tree::TreeView as _;
use cybermesh_proto::access::Permission;
use cybermesh_proto::event_type::is_reserved;
use cybermesh_proto::genesis::Role;
use cybermesh_proto::state_proof::key_hash;
use cybermesh_proto::{Digest, Kid};
use cybermesh_service::problem::Problem;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::AppState;
use super::policies::{TENANT_ROWS_MAX, visible_rows};
use super::search::{Coverage, time_ms};
use super::views::Json;
use crate::access::Rights;
use crate::api::reads::{ClientView, Cost};
use crate::api::search::{self, Page};
use crate::api::visibility::Audience;
use crate::chain::ReadError;

/// An answer has at most 1,000 producers, as many as a count has groups.
const PRODUCERS_MAX: usize = 1000;

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub(super) struct ProducersQuery {
    /// The first time of a counted verdict: ms since 1970, RFC 3339, or an age such as `24h`.
    since: Option<String>,
    /// The time after the last one, in the same forms. The default is now.
    until: Option<String>,
    /// The tenant. The default is every tenant of the client.
    tenant: Option<String>,
    /// The `next` of the page before.
    from: Option<String>,
}

/// The valid keys that sign events.
#[derive(Serialize, ToSchema)]
pub(super) struct ProducerList {
    #[serde(flatten)]
    coverage: Coverage,
    producers: Vec<Producer>,
    /// The `from` of the next page, or null on the last page.
    next: Option<String>,
    /// False if the range may have further verdicts.
    verdicts_complete: bool,
}

/// A key, with the newest verdict on each of its findings.
#[derive(Serialize, ToSchema)]
struct Producer {
    id: String,
    /// The owner of the key.
    name: String,
    tenant: String,
    /// Whether the key may sign verdicts or request rules, so that it belongs to a person and not to a detector.
    privileged: bool,
    confirmed: u32,
    refuted: u32,
    false_positives: u32,
    conduct_bp: u16,
    quarantined: bool,
    /// The fullest quota that the key has used, or that it shares with its tenant.
    quota: Option<QuotaUsage>,
}

#[derive(Serialize, ToSchema)]
struct QuotaUsage {
    /// The usage within the last period.
    percent: u64,
    limit: u64,
    /// `events` or `bytes`.
    unit: &'static str,
    period_ms: u64,
}

impl From<QuotaUse> for QuotaUsage {
    fn from(QuotaUse { percent, rate, is_bytes }: QuotaUse) -> Self {
        let unit = if is_bytes { "bytes" } else { "events" };
        Self { percent, limit: rate.amount, unit, period_ms: rate.period_ms }
    }
}

/// Returns the producers with their verdicts, conduct and quota, without proof. `/v1/top/producers` counts their events.
#[utoipa::path(get, path = "/v1/producers", params(ProducersQuery), responses((status = OK, body = ProducerList)))]
pub(super) async fn producers(
    State(app): State<Arc<AppState>>,
    Extension(rights): Extension<Rights>,
    query: Result<Query<ProducersQuery>, QueryRejection>,
) -> Result<Json<ProducerList>, Problem> {
    let Query(ProducersQuery { since, until, tenant, from }) = query?;
    let from = from.as_deref().map_or(Some(Digest::ZERO), Digest::from_hex);
    let from = from.ok_or_else(|| Problem::argument("`from` must be the `next` of the page before"))?;
    let filter = applied_verdicts(pb::Filter {
        since_ms: time_ms("since", since.as_deref())?,
        until_ms: time_ms("until", until.as_deref())?,
        tenant: tenant.clone().unwrap_or_default(),
        ..pb::Filter::default()
    });
    let request =
        pb::SearchRequest { filter: Some(filter), limit: VERDICTS_MAX, ..pb::SearchRequest::default() };
    let verdicts = search::find(&app.reads, &rights, request).await?;
    let list = move |view: &ClientView| list(view, tenant.as_deref().unwrap_or_default(), from, &verdicts);
    Ok(Json(app.reads.run(&rights, Cost::Search, list).await?))
}

fn list(view: &ClientView, tenant: &str, from: Digest, verdicts: &Page) -> Result<ProducerList, ReadError> {
    let version = view.version(0)?;
    let counts = count_verdicts(view, verdicts)?;
    let mut tenants = view.scopes(Permission::Events, version.tree());
    tenants.retain(|name| ["", "*", name.as_str()].contains(&tenant));
    let mut quotas = BTreeMap::new();
    for name in tenants {
        let policies = InForce::read(&version, &name)?;
        let usages = visible_rows(view, &version, &name, TENANT_ROWS_MAX)?;
        quotas.insert(name, FullestQuotas::new(&policies, usages, view.certified.time_us.get() / 1000));
    }
    let mut producers = Vec::new();
    let mut next = None;
    for row in version.rows_from(&keys::single(Space::Keys), from)? {
        let (row_key, value) = row?;
        let key: KeyRow = decode(&row_key, &value)?;
        let (Role::Producer, Some(terms)) = (key.role, key.at(version.height())) else { continue };
        let Some(quotas) = quotas.get(key.tenant.as_str()) else { continue };
        let Some(kid) = Digest::from_slice(keys::name_of(&row_key)).map(Kid) else { continue };
        if producers.len() == PRODUCERS_MAX {
            next = Some(key_hash(&row_key).to_string());
            break;
        }
        let owner = ProducerId { tenant: key.tenant.as_str(), kid };
        let conduct: Conduct = read(&version, &keys::conduct(owner))?.unwrap_or_default();
        let [confirmed, refuted, false_positives] = counts.of(kid);
        producers.push(Producer {
            id: kid.to_string(),
            name: key.subject.to_string(),
            tenant: key.tenant.to_string(),
            privileged: terms.types.iter().any(|pattern| is_reserved(pattern.as_str())),
            confirmed,
            refuted,
            false_positives,
            conduct_bp: conduct.bp,
            quarantined: conduct.quarantined != 0,
            quota: quotas.of(kid).map(QuotaUsage::from),
        });
    }
    producers.sort_by(|a, b| (&a.tenant, &a.name).cmp(&(&b.tenant, &b.name)));
    let verdicts_complete = verdicts.next.is_none();
    Ok(ProducerList { coverage: verdicts.searched.into(), producers, next, verdicts_complete })
}

/// Counts the newest verdict on each finding that the client may read.
fn count_verdicts(view: &ClientView, verdicts: &Page) -> Result<Verdicts, ReadError> {
    let mut counts = Verdicts::default();
    for verdict in verdicts.events.iter().filter_map(|listed| listed.leaf.item.event()) {
        let Some(finding) = counts.new_finding(&verdict) else { continue };
        let Some(position) = view.engine.state.positions_of(&finding)?.first().copied() else {
            continue;
        };
        let item = view.transaction(position)?;
        if let Some(finding) = item.event()
            && view.sees(&Audience::of_transaction(&item))
        {
            counts.count(&verdict, finding.producer());
        }
    }
    Ok(counts)
}
