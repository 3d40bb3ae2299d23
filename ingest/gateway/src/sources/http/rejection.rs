//! The problem documents of the HTTP sources. No record of a rejected request has given an event.

use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use cybermesh_proto::{Code, Refusal};
use cybermesh_service::problem::Problem;

/// A response with a problem document.
#[derive(Debug)]
pub(crate) struct Rejection {
    pub(crate) status: StatusCode,
    pub(crate) refusal: Refusal,
}

impl Rejection {
    pub(crate) fn new(status: StatusCode, code: Code, note: impl Into<String>) -> Self {
        Self {
            status,
            refusal: Refusal::new(code, note.into()),
        }
    }

    pub(crate) fn unavailable(note: &str) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, Code::NodeNotReady, note)
    }

    /// Returns the advice for a client of the gateway. The remedies of most codes address the
    /// clients of a node.
    fn remedy(&self) -> &'static str {
        match self.status.as_u16() {
            401 => "Send the secret in the source's `token_file`.",
            403 => {
                "Call the gateway from a client other than a browser, and without TLS as localhost or by its IP address."
            }
            404 => "Use the `http` path of a source in the gateway's file.",
            422 if self.refusal.code.name().starts_with("auth") => {
                "Ask an administrator to extend the gateway's rights."
            }
            422 => {
                "Correct the record or the source's mapping. `cybermesh gateway check` tests a record."
            }
            503 => "Send the request again.",
            _ => "Correct the request as `detail` says.",
        }
    }
}

impl IntoResponse for Rejection {
    fn into_response(self) -> Response {
        let status = self.status;
        let remedy = self.remedy();
        let mut body = Problem::from(self.refusal).document();
        if let Some(members) = body.as_object_mut() {
            members.insert("status".into(), status.as_u16().into());
            members.insert(
                "title".into(),
                status.canonical_reason().unwrap_or_default().into(),
            );
            members.insert("remedy".into(), remedy.into());
        }

        let advice = match status {
            StatusCode::UNAUTHORIZED => Some([(header::WWW_AUTHENTICATE, "Bearer")]),
            StatusCode::METHOD_NOT_ALLOWED => Some([(header::ALLOW, "POST")]),
            StatusCode::SERVICE_UNAVAILABLE => Some([(header::RETRY_AFTER, "1")]),
            _ => None,
        };
        let kind = [(header::CONTENT_TYPE, "application/problem+json")];
        (status, kind, advice, format!("{body}\n")).into_response()
    }
}
