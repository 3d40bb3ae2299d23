//! The HTTP handlers for the node's own audit log, and for the name that a client has there.

use std::io;

use axum::Extension;
use axum::extract::Query;
use axum::extract::rejection::QueryRejection;
use cybermesh_api::pb;
use cybermesh_proto::access::{Label, Permission};
use cybermesh_service::problem::Problem;
use cybermesh_service::time::parse_time;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::views::Json;
use crate::access::Rights;
use crate::api::service;
use crate::audit::{Filter, Line, Reader, Record};

/// A request searches at most 16 pages, or 4 MiB. A filter that matches nothing thus costs a bounded time.
const PAGES_MAX: usize = 16;

/// The query parameters that select lines.
#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub(super) struct LinesQuery {
    /// Only the lines of this principal, such as `key:grafana`.
    principal: Option<String>,
    /// Only the lines from this time on: `2026-11-21T12:00:00Z`, or an age such as `2h`.
    since: Option<String>,
    /// Only the lines before this time.
    until: Option<String>,
    /// The index of the first line, or the `next` value of the previous page.
    #[serde(default)]
    from: u64,
}

/// The client, as the node sees it.
#[derive(Serialize, ToSchema)]
pub(super) struct Identity {
    principal: String,
    groups: Vec<String>,
    grants: Vec<String>,
    permissions: Vec<String>,
    /// The time at which the credential expires.
    expires_at_ms: Option<u64>,
    /// The certified height whose rights apply.
    height: u64,
}

/// A page of the node's audit log. A page can be empty; the log ends where `next` is null.
#[derive(Serialize, ToSchema)]
pub(super) struct AuditLines {
    lines: Vec<Record>,
    /// The number of damaged lines that the page leaves out.
    unreadable: u64,
    /// The number of lines in the log.
    size: u64,
    next: Option<u64>,
}

/// Returns the principal, groups, grants and permissions of the client, without proof.
#[utoipa::path(get, path = "/v1/identity", responses((status = OK, body = Identity)))]
pub(super) async fn identity(Extension(rights): Extension<Rights>) -> Result<Json<Identity>, Problem> {
    let pb::IdentityReply { principal, groups, grants, permissions, expires_at_ms, height } =
        service::identity(&rights).await?;
    let expires_at_ms = if expires_at_ms == 0 { None } else { Some(expires_at_ms) };
    Ok(Json(Identity { principal, groups, grants, permissions, expires_at_ms, height }))
}

/// Returns a page of this node's own audit log, oldest line first.
#[utoipa::path(get, path = "/v1/audit", params(LinesQuery), responses((status = OK, body = AuditLines)))]
pub(super) async fn audit_lines(
    Extension(rights): Extension<Rights>,
    query: Result<Query<LinesQuery>, QueryRejection>,
) -> Result<Json<AuditLines>, Problem> {
    rights.require(Permission::Audit, Label::Mixed, "the node's log").await?;
    let Query(LinesQuery { principal, since, until, from }) = query?;
    let time = |text: Option<String>| text.as_deref().map(parse_time).transpose().map_err(Problem::argument);
    let filter = Filter { principal, since_ms: time(since)?, until_ms: time(until)? };
    Ok(Json(rights.recorder().read(move |reader| search(reader, &filter, from)).await?))
}

/// Returns the matching lines of the first page that has any.
fn search(reader: &Reader, filter: &Filter, from: u64) -> io::Result<AuditLines> {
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
    Ok(AuditLines { lines, unreadable, size, next })
}
