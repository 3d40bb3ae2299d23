//! The HTTP handlers for the node's own audit log, and for the name that a client has there.

use std::io;

use axum::Extension;
use axum::extract::Query;
use axum::extract::rejection::QueryRejection;
use cybermesh_api::pb;
use cybermesh_proto::access::{Label, Permission};
use cybermesh_service::problem::Problem;
use cybermesh_service::time::parse_time;
use serde::Deserialize;
use serde_json::{Value, json};

use super::views::Json;
use crate::access::Rights;
use crate::api::service;
use crate::audit::{Filter, Line, Reader};

/// A request searches at most 16 pages, or 4 MiB. A filter that matches nothing thus costs a bounded time.
const PAGES_MAX: usize = 16;

/// The query parameters that select lines.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct LinesQuery {
    principal: Option<String>,
    since: Option<String>,
    until: Option<String>,
    #[serde(default)]
    from: u64,
}

pub(super) async fn identity(Extension(rights): Extension<Rights>) -> Result<Json, Problem> {
    let pb::IdentityReply { principal, groups, grants, permissions, expires_at_ms, height } =
        service::identity(&rights).await?;
    Ok(Json(json!({
        "principal": principal,
        "groups": groups,
        "grants": grants,
        "permissions": permissions,
        "expires_at_ms": if expires_at_ms == 0 { None } else { Some(expires_at_ms) },
        "height": height,
    })))
}

pub(super) async fn lines(
    Extension(rights): Extension<Rights>,
    query: Result<Query<LinesQuery>, QueryRejection>,
) -> Result<Json, Problem> {
    rights.require(Permission::Audit, Label::Mixed, "the node's log").await?;
    let Query(LinesQuery { principal, since, until, from }) = query?;
    let time = |text: Option<String>| text.as_deref().map(parse_time).transpose().map_err(Problem::argument);
    let filter = Filter { principal, since_ms: time(since)?, until_ms: time(until)? };
    Ok(Json(rights.recorder().read(move |reader| search(reader, &filter, from)).await?))
}

/// Returns the matching lines of the first page that has any.
fn search(reader: &Reader, filter: &Filter, from: u64) -> io::Result<Value> {
    // The request itself makes the log grow, so the end is fixed first.
    let size = reader.size();
    let mut next = from;
    let mut lines = Vec::new();
    let mut unreadable = 0_u64;
    for _ in 0..PAGES_MAX {
        if next >= size || !lines.is_empty() {
            break;
        }
        let page = reader.page(next)?;
        next = if page.lines.is_empty() { size } else { page.next };
        for text in page.lines {
            match Line::parse(&text) {
                Ok(line) if filter.matches(&line.record) => lines.push(line.record),
                Ok(_) => {}
                Err(_) => unreadable += 1,
            }
        }
    }
    let next = if next < size { Some(next) } else { None };
    Ok(json!({ "lines": lines, "unreadable": unreadable, "size": size, "next": next }))
}
