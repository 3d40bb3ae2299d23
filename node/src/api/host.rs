//! Protects the services against foreign web pages: against DNS rebinding, by which a page could read a service on
//! loopback, and against cross-site requests, by which a page could act as `local` or with the browser's certificate.

use std::net::{IpAddr, Ipv4Addr};

use axum::extract::{Request, State};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, header};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use cybermesh_proto::{Code, Refusal};

use super::problem::Problem;
use crate::audit::Recorder;

/// Refuses a request whose `Host` is neither `localhost` nor an IP address.
pub(crate) fn check_host(headers: &HeaderMap) -> Result<(), Refusal> {
    let Some(host) = headers.get(header::HOST) else { return Ok(()) };
    let is_local = |host: &Authority| {
        let name = host.host().trim_matches(['[', ']']);
        name == "localhost" || name.parse::<IpAddr>().is_ok()
    };
    let host = host.to_str().unwrap_or_default();
    if host.parse::<Authority>().is_ok_and(|host| is_local(&host)) {
        return Ok(());
    }
    Err(Refusal::new(Code::ApiHost, host.to_owned()))
}

/// Refuses a request that a browser sends for a page of another origin. Other programs send neither header.
pub(super) fn check_site(headers: &HeaderMap) -> Result<(), Refusal> {
    let text = |name: &str| headers.get(name).map(|value| value.to_str().unwrap_or_default());
    let is_own = match (text("sec-fetch-site"), text("origin")) {
        // The value `none` means that the user has typed the address.
        (Some(site), _) => matches!(site, "same-origin" | "none"),
        (None, Some(origin)) => origin.split_once("://").is_some_and(|(_, host)| Some(host) == text("host")),
        (None, None) => true,
    };
    if is_own {
        return Ok(());
    }
    let origin = text("origin").unwrap_or("another site");
    Err(Refusal::new(Code::AuthzDenyCrossSite, format!("the request comes from a page of {origin}")))
}

/// Runs [`check_host`] as a layer, for the admin port.
pub(crate) async fn check_host_header(
    State((listener, recorder)): State<(&'static str, Recorder)>,
    request: Request,
    next: Next,
) -> Response {
    let Err(refusal) = check_host(request.headers()) else { return next.run(request).await };
    recorder.refused(listener, Ipv4Addr::LOCALHOST.into(), refusal.clone());
    Problem::from(refusal).into_response()
}
