//! Events: handing one in, what became of it, and what belongs to a case or a subject.

use std::sync::Arc;

use axum::body::Bytes;
use axum::extract::rejection::{BytesRejection, PathRejection, QueryRejection};
use axum::extract::{Extension, Path, Query, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use cybermesh_executor::subject::Subject;
use cybermesh_proto::agree::ItemKind;
use cybermesh_proto::receipt::TxLeaf;
use cybermesh_proto::{Count, Digest, Height};
use cybermesh_state::{ItemPosition, is_final};
use serde::Deserialize;
use serde_json::{Value, json};

use super::Site;
use super::problem::Problem;
use super::views::{self, Json, base64, from_base64, lasting};
use crate::api::budget::Account;
use crate::api::proven::gone;
use crate::api::reads::{CertifiedView, Cost, ReadError};
use crate::api::{items, pb};

/// 100 items in a page.
const PAGE_MAX: u32 = 100;

/// How long to wait for an outcome, and whether the receipt is wanted.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Asked {
    #[serde(default)]
    wait_ms: u32,
    #[serde(default)]
    receipt: bool,
}

/// A signed event in JSON.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Handed {
    signed_event: String,
}

pub(super) async fn submit(
    State(site): State<Arc<Site>>,
    Extension(account): Extension<Arc<Account>>,
    headers: HeaderMap,
    body: Result<Bytes, BytesRejection>,
) -> Result<Response, Problem> {
    let body = body?;
    let kind = headers.get(header::CONTENT_TYPE).and_then(|kind| kind.to_str().ok()).unwrap_or_default();
    let event = if kind.starts_with("application/json") {
        let handed: Handed =
            serde_json::from_slice(&body).map_err(|error| Problem::argument(error.to_string()))?;
        from_base64(&handed.signed_event).ok_or_else(|| Problem::argument("signed_event: no base64"))?
    } else {
        body.to_vec()
    };
    let received = site.reads.engine.submit(account.client, ItemKind::Event, event).await?;
    let place = format!("/v1/events/{}", received.id);
    let body = Json(json!({ "id": received.id.to_string(), "known": received.known, "outcome": place }));
    Ok((StatusCode::ACCEPTED, [(header::LOCATION, place)], body).into_response())
}

pub(super) async fn find(
    State(site): State<Arc<Site>>,
    path: Result<Path<String>, PathRejection>,
    query: Result<Query<Asked>, QueryRejection>,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    let (Path(text), Query(asked)) = (path?, query?);
    let id =
        Digest::from_hex(&text).ok_or_else(|| Problem::argument("an event is named by 64 hex digits"))?;
    let accepts = headers.get(header::ACCEPT).and_then(|kind| kind.to_str().ok()).unwrap_or_default();
    let raw = accepts.starts_with("application/octet-stream");
    let request = pb::ItemRequest {
        id: id.as_bytes().to_vec(),
        wait_ms: asked.wait_ms,
        receipt: asked.receipt || raw,
        by_newest: false,
    };
    let reply = items::find(&site.reads, &request).await?;
    let Some(ended) = reply.ended else {
        let note = format!("no certified outcome up to height {}", reply.certified);
        return Err(cybermesh_proto::Refusal::new(cybermesh_proto::Code::ApiNotFound, note).into());
    };
    if raw {
        return Ok(([(header::CONTENT_TYPE, "application/octet-stream")], ended.receipt).into_response());
    }
    let outcome = u16::try_from(ended.outcome).unwrap_or_default();
    let place = ItemPosition { height: Height::new(ended.height), index: ended.index };
    let item = site.reads.run(Cost::Rows, move |as_of| as_of.item_at(place)).await?;
    let mut body = views::item(&item);
    body["height"] = ended.height.into();
    if asked.receipt {
        body["receipt"] = base64(&ended.receipt).into();
    }
    // What is not final may come to something else.
    Ok(if is_final(outcome) { lasting(&headers, &body) } else { Json(body).into_response() })
}

/// Which events, and where the page begins.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct About {
    correlation_id: Option<String>,
    kind: Option<String>,
    value: Option<String>,
    /// As the page before said.
    from: Option<String>,
    #[serde(default = "whole")]
    limit: u32,
}

const fn whole() -> u32 {
    PAGE_MAX
}

pub(super) async fn about(
    State(site): State<Arc<Site>>,
    query: Result<Query<About>, QueryRejection>,
) -> Result<Json, Problem> {
    let Query(about) = query?;
    page(&site, about).await
}

pub(super) async fn case(
    State(site): State<Arc<Site>>,
    path: Result<Path<String>, PathRejection>,
    query: Result<Query<About>, QueryRejection>,
) -> Result<Json, Problem> {
    let (Path(correlation), Query(about)) = (path?, query?);
    page(&site, About { correlation_id: Some(correlation), ..about }).await
}

async fn page(site: &Site, about: About) -> Result<Json, Problem> {
    let no_place = || Problem::argument("from: write height-index, as `next` says");
    let from = about.from.as_deref().map(|text| place(text).ok_or_else(no_place)).transpose()?;
    let limit = about.limit.clamp(1, PAGE_MAX) as usize;
    let subject = about.kind.as_ref().zip(about.value.as_ref()).map(|(kind, value)| spelled(kind, value));
    let read = move |as_of: &CertifiedView| {
        let state = &as_of.engine.state;
        let page = match (&about.correlation_id, &subject) {
            (Some(case), None) => state.by_correlation_id(case, from, limit)?,
            (None, Some((kind, value))) => state.by_subject(kind, value, from, limit)?,
            _ => return Ok(None),
        };
        let certified = |place: &&ItemPosition| place.height <= as_of.certified.height;
        let items = page.positions.iter().filter(certified).map(|place| {
            let mut item = views::item(&as_of.item_at(*place)?);
            item["height"] = place.height.get().into();
            Ok(item)
        });
        let items = items.collect::<Result<Vec<Value>, ReadError>>()?;
        let next = page.next.filter(|place| place.height <= as_of.certified.height);
        let next = next.map(|place| format!("{}-{}", place.height, place.index));
        Ok(Some(
            json!({ "as_of": { "height": as_of.certified.height.get() }, "events": items, "next": next }),
        ))
    };
    let found = site.reads.run(Cost::Rows, read).await?;
    found.map(Json).ok_or_else(|| Problem::argument("ask by correlation_id, or by kind and value"))
}

/// A subject as the journal spells it.
pub(super) fn spelled(kind: &str, value: &str) -> (String, String) {
    let as_it_is = || (kind.to_owned(), value.to_owned());
    Subject::parse(kind, value)
        .map_or_else(as_it_is, |one| (one.kind.as_str().into(), one.value.as_str().into()))
}

/// `height-index`
pub(super) fn place(text: &str) -> Option<ItemPosition> {
    let (height, index) = text.split_once('-')?;
    Some(ItemPosition { height: Height::new(height.parse().ok()?), index: index.parse().ok()? })
}

impl CertifiedView {
    /// The item at a place, with what it ended with.
    fn item_at(&self, place: ItemPosition) -> Result<TxLeaf, ReadError> {
        let lost = || gone(format!("item {} of height {}", place.index, place.height));
        let found = self.engine.state.item(place.height, place.index)?.ok_or_else(lost)?;
        let item = self.engine.payload.item(&found.batch.id, found.index_in_batch)?.ok_or_else(lost)?;
        let index = Count::new(place.index.into());
        Ok(TxLeaf { index, author: found.batch.author, outcome: found.outcome, item })
    }
}
