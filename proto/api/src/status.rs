//! Converts between a refusal and a gRPC status that carries a `google.rpc.ErrorInfo`.

use std::collections::BTreeMap;

use cybermesh_proto::{Code, Refusal};
use prost::Message as _;
use tonic::Status;

use crate::pb;

/// The `ErrorInfo` domain of CyberMesh's codes.
const DOMAIN: &str = "cybermesh";
const ERROR_INFO: &str = "type.googleapis.com/google.rpc.ErrorInfo";
/// The entry of the `ErrorInfo`'s metadata that carries [`Refusal::retry_after_ms`].
const RETRY_AFTER_MS: &str = "retry_after_ms";
/// The entry that carries [`Refusal::event`].
const EVENT: &str = "event";

/// The `google.rpc.Status` message, which standard gRPC tools can decode.
#[derive(Clone, PartialEq, prost::Message)]
struct Details {
    #[prost(int32, tag = "1")]
    code: i32,
    #[prost(string, tag = "2")]
    message: String,
    #[prost(message, repeated, tag = "3")]
    details: Vec<Any>,
}

/// The `google.protobuf.Any` message.
#[derive(Clone, PartialEq, prost::Message)]
struct Any {
    #[prost(string, tag = "1")]
    type_url: String,
    #[prost(bytes = "vec", tag = "2")]
    value: Vec<u8>,
}

/// The `google.rpc.ErrorInfo` message.
#[derive(Clone, PartialEq, prost::Message)]
struct ErrorInfo {
    #[prost(string, tag = "1")]
    reason: String,
    #[prost(string, tag = "2")]
    domain: String,
    #[prost(btree_map = "string, string", tag = "3")]
    metadata: BTreeMap<String, String>,
}

/// Encodes a refusal as a gRPC status.
pub fn from_refusal(refusal: &Refusal) -> Status {
    let code = refusal.code;
    let metadata = [("number", code.number().to_string()), ("remedy", code.remedy().to_owned())];
    let wait = refusal.retry_after_ms.map(|ms| (RETRY_AFTER_MS, ms.to_string()));
    let event = refusal.event.map(|index| (EVENT, index.to_string()));
    let entries = metadata.into_iter().chain(wait).chain(event);
    let metadata = entries.map(|(key, value)| (key.to_owned(), value)).collect();
    let info = ErrorInfo { reason: code.name().to_owned(), domain: DOMAIN.to_owned(), metadata };
    let details = vec![Any { type_url: ERROR_INFO.to_owned(), value: info.encode_to_vec() }];
    let grpc = kind(code);
    let message = refusal.note.to_string();
    let details = Details { code: grpc as i32, message: message.clone(), details };
    Status::with_details(grpc, message, details.encode_to_vec().into())
}

/// Decodes the refusal in a status, or returns `None` if the status carries no CyberMesh code.
pub fn to_refusal(status: &Status) -> Option<Refusal> {
    let details = Details::decode(status.details()).ok()?.details;
    let info = details.into_iter().find(|any| any.type_url == ERROR_INFO)?;
    let info = ErrorInfo::decode(info.value.as_slice()).ok()?;
    let number = info.metadata.get("number").filter(|_| info.domain == DOMAIN)?;
    let code = Code::from_number(number.parse().ok()?)?;
    let retry_after_ms = info.metadata.get(RETRY_AFTER_MS).and_then(|ms| ms.parse().ok());
    let event = info.metadata.get(EVENT).and_then(|index| index.parse().ok());
    Some(Refusal { retry_after_ms, event, ..Refusal::new(code, status.message().to_owned()) })
}

/// Encodes the refusal of the bundle with this number in a stream.
#[must_use]
pub fn refused(number: u64, Refusal { code, note, retry_after_ms, event }: Refusal) -> pb::Refused {
    let retry_after_ms = retry_after_ms.unwrap_or(0);
    pb::Refused {
        number,
        code: code.number().into(),
        note: note.into_owned(),
        retry_after_ms,
        event: event.map(u32::from),
    }
}

/// Maps a code to the gRPC code that tells a generic client whether and where to retry.
pub fn kind(code: Code) -> tonic::Code {
    match code {
        Code::NodeStopping
        | Code::NodeNotReady
        | Code::NodeHalted
        | Code::NodeDiskFull
        | Code::NodeAuditLog
        | Code::NodeIssuerKeys => tonic::Code::Unavailable,
        Code::MempoolFull | Code::MempoolShare | Code::ApiFull | Code::ApiRate | Code::AgentTooOften => {
            tonic::Code::ResourceExhausted
        }
        Code::QuotaExceeded => tonic::Code::ResourceExhausted,
        Code::SignedEventBusNotProvisioned => tonic::Code::Unimplemented,
        Code::AgentNameTaken => tonic::Code::AlreadyExists,
        Code::AuthnDenyNoCredential
        | Code::AuthnDenyNoCertificate
        | Code::AgentUnknown
        | Code::AgentClock
        | Code::AuthnDenyToken
        | Code::AuthnDenyApiKey
        | Code::AuthnDenyExpired
        | Code::AuthnDenyPrincipalRevoked => tonic::Code::Unauthenticated,
        Code::ApiNotFound => tonic::Code::NotFound,
        Code::ApiPruned | Code::LastEventIdOutsideReplayWindow => tonic::Code::OutOfRange,
        // A wrong signature of an item counts here, because a new login would not help.
        _ if is_denial(code) => tonic::Code::PermissionDenied,
        _ => tonic::Code::InvalidArgument,
    }
}

/// Returns whether a code is an authentication or authorization failure.
fn is_denial(code: Code) -> bool {
    matches!(code.name().split_once('.'), Some(("authn" | "authz" | "ticket", _)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_refusal_round_trips() {
        for code in Code::ALL {
            let refusal = Refusal::new(*code, "because");
            assert_eq!(to_refusal(&from_refusal(&refusal)), Some(refusal));
        }
    }

    #[test]
    fn refusal_keeps_its_wait_and_its_event() {
        let refusal =
            Refusal { retry_after_ms: Some(5), ..Refusal::new(Code::QuotaExceeded, "").at_event(0, 2) };
        assert_eq!(refused(1, refusal.clone()).event, Some(0));
        assert_eq!(to_refusal(&from_refusal(&refusal)), Some(refusal));
    }

    #[test]
    fn foreign_status_is_not_a_refusal() {
        assert_eq!(to_refusal(&Status::unavailable("the connection broke")), None);
        assert_eq!(to_refusal(&Status::with_details(tonic::Code::Ok, "", vec![0xff, 1].into())), None);
    }
}
