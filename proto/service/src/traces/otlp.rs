//! Builds the spans and the export request of OTLP.

use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::common::v1::{AnyValue, KeyValue, any_value};
use opentelemetry_proto::tonic::resource::v1::Resource;
use opentelemetry_proto::tonic::trace::v1::status::StatusCode;
use opentelemetry_proto::tonic::trace::v1::{self as pb, ResourceSpans, ScopeSpans, Status};
use prost::Message as _;

/// One stage in the life of an event.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Span(pub(super) pb::Span);

impl Span {
    /// Adds an attribute.
    #[must_use]
    pub fn with(mut self, key: &str, value: impl ToString) -> Self {
        self.0.attributes.push(attribute(key, value.to_string()));
        self
    }

    /// Marks the span as failed.
    #[must_use]
    pub fn failed(mut self, reason: &str) -> Self {
        self.0.status = Some(Status {
            message: reason.to_owned(),
            code: StatusCode::Error.into(),
        });
        self
    }

    /// The two times may come from different clocks, and a span never ends before its start.
    pub(super) fn ended(mut self, end_us: u64) -> Self {
        self.0.end_time_unix_nano = end_us.saturating_mul(1000).max(self.0.start_time_unix_nano);
        self
    }
}

pub(super) fn attribute(key: &str, text: String) -> KeyValue {
    KeyValue {
        key: key.to_owned(),
        value: Some(AnyValue {
            value: Some(any_value::Value::StringValue(text)),
        }),
        ..KeyValue::default()
    }
}

/// Encodes the body of a request. `attributes` describe the process.
pub(super) fn request(attributes: Vec<KeyValue>, spans: Vec<Span>) -> Vec<u8> {
    let resource = Resource {
        attributes,
        ..Resource::default()
    };
    let scope_spans = ScopeSpans {
        spans: spans.into_iter().map(|span| span.0).collect(),
        ..ScopeSpans::default()
    };
    let resource_spans = vec![ResourceSpans {
        resource: Some(resource),
        scope_spans: vec![scope_spans],
        ..ResourceSpans::default()
    }];
    ExportTraceServiceRequest { resource_spans }.encode_to_vec()
}
