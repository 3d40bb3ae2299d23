//! Converts refusals to problem documents (RFC 9457).

use axum::extract::rejection::{PathRejection, QueryRejection};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use cybermesh_api::status;
use cybermesh_api::status::ProblemDocument;
use cybermesh_proto::{Code, Refusal};
use serde_json::json;
use tonic::Status;

use crate::body::BodyError;

/// A refusal that is returned as an HTTP error response.
#[derive(Debug)]
pub struct Problem(Refusal);

impl Problem {
    /// Creates an `api.argument` problem for an invalid request.
    pub fn argument(note: impl Into<String>) -> Self {
        Refusal::new(Code::ApiArgument, note.into()).into()
    }

    fn status(&self) -> StatusCode {
        match status::kind(self.0.code) {
            _ if matches!(self.0.code, Code::WireTooLarge | Code::EventTooLarge) => {
                StatusCode::PAYLOAD_TOO_LARGE
            }
            _ if self.0.code == Code::ApiMethod => StatusCode::METHOD_NOT_ALLOWED,
            tonic::Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
            tonic::Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
            tonic::Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
            tonic::Code::NotFound => StatusCode::NOT_FOUND,
            tonic::Code::AlreadyExists => StatusCode::CONFLICT,
            tonic::Code::OutOfRange => StatusCode::GONE,
            tonic::Code::Unauthenticated => StatusCode::UNAUTHORIZED,
            tonic::Code::PermissionDenied => StatusCode::FORBIDDEN,
            _ => StatusCode::BAD_REQUEST,
        }
    }

    /// Returns the response of a proxy that got no usable answer from a node.
    pub fn bad_gateway(note: String) -> Response {
        Self::from(Refusal::new(Code::NodeNotReady, note))
            .with_status(StatusCode::BAD_GATEWAY, None)
    }

    /// Returns the response with another status than that of the code, and perhaps with another
    /// remedy.
    pub fn with_status(&self, status: StatusCode, remedy: Option<&str>) -> Response {
        let mut body = self.document();
        body["status"] = status.as_u16().into();
        body["remedy"] = remedy.unwrap_or(self.0.code.remedy()).into();
        // A proxy may cache 404 and 410 by default, but an event can still get its outcome.
        let head = [
            (header::CONTENT_TYPE, "application/problem+json"),
            (header::CACHE_CONTROL, "no-store"),
        ];
        (status, head, format!("{body}\n")).into_response()
    }

    /// Returns the problem document.
    pub fn document(&self) -> serde_json::Value {
        let Refusal {
            code, note, event, ..
        } = &self.0;
        json!(ProblemDocument {
            r#type: format!("urn:cybermesh:code:{}", code.name()),
            title: code.meaning(),
            status: self.status().as_u16(),
            detail: note.to_string(),
            code: code.name(),
            number: code.number(),
            remedy: code.remedy(),
            event: *event,
        })
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let status = self.status();
        let again =
            status == StatusCode::SERVICE_UNAVAILABLE || status == StatusCode::TOO_MANY_REQUESTS;
        let seconds = self.0.retry_after_ms.map_or(1, |ms| ms.div_ceil(1000));
        let wait = again.then_some([(header::RETRY_AFTER, seconds.to_string())]);
        let login =
            (status == StatusCode::UNAUTHORIZED).then_some([(header::WWW_AUTHENTICATE, "Bearer")]);
        (wait, login, self.with_status(status, None)).into_response()
    }
}

impl From<Refusal> for Problem {
    fn from(refusal: Refusal) -> Self {
        Self(refusal)
    }
}

impl From<Status> for Problem {
    fn from(status: Status) -> Self {
        let unknown = || Refusal::new(Code::NodeStopping, status.message().to_owned());
        Self::from(status::to_refusal(&status).unwrap_or_else(unknown))
    }
}

impl From<PathRejection> for Problem {
    fn from(rejection: PathRejection) -> Self {
        Self::argument(rejection.body_text())
    }
}

impl From<QueryRejection> for Problem {
    fn from(rejection: QueryRejection) -> Self {
        Self::argument(rejection.body_text())
    }
}

impl From<BodyError> for Problem {
    fn from(error: BodyError) -> Self {
        let code = match error {
            BodyError::TooLarge(_) => Code::WireTooLarge,
            BodyError::Incomplete(_) => Code::ApiArgument,
        };
        Self::from(Refusal::new(code, error.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn denials_and_a_full_api_have_their_own_status_in_both_protocols() {
        let statuses = |code| {
            let refusal = Refusal::new(code, "");
            (
                status::from_refusal(&refusal).code(),
                Problem::from(refusal).status().as_u16(),
            )
        };
        for code in [
            Code::AuthzDenyPermission,
            Code::AuthzDenyLimits,
            Code::AuthnDenySignature,
        ] {
            assert_eq!(
                statuses(code),
                (tonic::Code::PermissionDenied, 403),
                "{code:?}"
            );
        }
        assert_eq!(
            statuses(Code::AuthnDenyToken),
            (tonic::Code::Unauthenticated, 401)
        );
        assert_eq!(
            statuses(Code::NodeAuditLog),
            (tonic::Code::Unavailable, 503)
        );
        assert_eq!(
            statuses(Code::ApiFull),
            (tonic::Code::ResourceExhausted, 429)
        );
    }

    #[test]
    fn exceeded_quota_is_429_with_its_wait_rounded_up_to_seconds() {
        let refusal = Refusal {
            retry_after_ms: Some(41_001),
            ..Refusal::new(Code::QuotaExceeded, "")
        };
        let response = Problem::from(status::from_refusal(&refusal)).into_response();
        assert_eq!(response.status(), StatusCode::TOO_MANY_REQUESTS);
        assert_eq!(response.headers()[header::RETRY_AFTER], "42");
    }
}
