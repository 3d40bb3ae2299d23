//! The HTTP handler that submits a bundle.

use axum::body::Body;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use cybermesh_proto::consensus::ItemKind;
use cybermesh_service::body::read_body;
use cybermesh_service::problem::Problem;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::BODY_MAX;
use super::bodies::{Binary, Json, from_base64};
use super::client::Client;
use crate::reads::items;

/// A JSON request body with a base64-encoded bundle.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct SubmitBody {
    bundle: String,
}

/// The node has admitted a bundle. Its events are not decided yet.
#[derive(Serialize, ToSchema)]
struct Admitted {
    /// The ID of each event, in the order of the bundle.
    ids: Vec<String>,
    /// Whether the node already had the bundle, or the outcomes of all its events.
    known: bool,
    /// The path that returns the outcome of the last event.
    outcome: String,
}

/// Returns the bundle in a request's body, which is JSON or the bundle itself.
pub(super) fn bundle_bytes(headers: &HeaderMap, body: &[u8]) -> Result<Vec<u8>, Problem> {
    let kind = headers
        .get(header::CONTENT_TYPE)
        .and_then(|kind| kind.to_str().ok())
        .unwrap_or_default();
    if !kind.starts_with("application/json") {
        return Ok(body.to_vec());
    }
    let parsed: SubmitBody =
        serde_json::from_slice(body).map_err(|error| Problem::argument(error.to_string()))?;
    from_base64(&parsed.bundle).ok_or_else(|| Problem::argument("bundle: invalid base64"))
}

/// Submits a signed bundle of 1 to 256 events. The node admits or refuses the bundle whole.
#[utoipa::path(
    post, path = "/v1/events",
    request_body(content((SubmitBody = "application/json"), (Binary = "application/octet-stream"))),
    responses((status = ACCEPTED, body = Admitted)),
)]
pub(super) async fn submit_event(
    client: Client,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, Problem> {
    let bundle = bundle_bytes(&headers, &read_body(body, BODY_MAX).await?)?;
    let received = items::admit(&client.app.reads, &client.rights, ItemKind::Event, bundle).await?;
    let ids = received.ids.iter().map(ToString::to_string).collect();
    // Without a wait, another pruned node would answer 410 until the event has its outcome.
    let location = format!(
        "/v1/events/{}?wait_ms=1000",
        received.ids.last().unwrap_or(&received.id)
    );
    let body = Json(Admitted {
        ids,
        known: received.known,
        outcome: location.clone(),
    });
    Ok((StatusCode::ACCEPTED, [(header::LOCATION, location)], body).into_response())
}
