//! Derives the spans of an event's trace.

use cybermesh_proto::hash::sha256;
use cybermesh_proto::{Height, ItemId};
use opentelemetry_proto::tonic::trace::v1 as pb;
use opentelemetry_proto::tonic::trace::v1::span::SpanKind;

use super::otlp::Span;

/// A stage of an event's way.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SpanStage {
    /// The root of a trace that the producer has not begun itself.
    Producer,
    /// The gateway signs the event and hands it over.
    Gateway,
    /// The event waits for a block.
    Queue,
    /// The validators decide and execute the block.
    Decision,
    /// The event's records get their proof.
    Record,
    /// A sink delivers one record.
    Sink,
    /// An agent enforces the event's rule.
    Agent,
}

impl SpanStage {
    /// Returns the name, the kind and the parent. A node cannot tell whether an event has
    /// passed a gateway, so both continue the producer's span.
    const fn properties(self) -> (&'static str, SpanKind, Option<Self>) {
        match self {
            Self::Producer => ("producer", SpanKind::Producer, None),
            Self::Gateway => ("gateway", SpanKind::Server, Some(Self::Producer)),
            Self::Queue => ("queue", SpanKind::Consumer, Some(Self::Producer)),
            Self::Decision => ("decision", SpanKind::Internal, Some(Self::Queue)),
            Self::Record => ("record", SpanKind::Producer, Some(Self::Decision)),
            Self::Sink => ("sink", SpanKind::Client, Some(Self::Record)),
            Self::Agent => ("agent", SpanKind::Consumer, Some(Self::Record)),
        }
    }
}

/// The trace of one event.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Trace {
    pub(super) id: [u8; 16],
    /// The span in the event's `traceparent`.
    pub(super) producer: Option<[u8; 8]>,
    pub(super) event: ItemId,
    /// The height that tells a redrive from the event's first attempt, or 0 in the gateway.
    pub(super) height: Height,
}

impl Trace {
    /// Returns whether the producer has begun the trace. Otherwise the node writes the span
    /// [`SpanStage::Producer`].
    pub const fn has_root(&self) -> bool {
        self.producer.is_some()
    }

    /// Begins a span. `instance` tells the spans of one stage apart, and is empty for a stage with
    /// a single span.
    pub fn span(&self, stage: SpanStage, instance: &str, start_us: u64) -> Span {
        let (name, kind, parent) = stage.properties();
        let span = pb::Span {
            trace_id: self.id.to_vec(),
            span_id: self.span_id(stage, instance),
            parent_span_id: parent
                .map(|parent| self.span_id(parent, ""))
                .unwrap_or_default(),
            name: name.to_owned(),
            kind: kind.into(),
            start_time_unix_nano: start_us.saturating_mul(1000),
            ..pb::Span::default()
        };
        Span(span).with("cybermesh.event.id", self.event)
    }

    /// Returns the header with which another system continues a span.
    pub fn traceparent(&self, stage: SpanStage, instance: &str) -> String {
        format!(
            "00-{}-{}-01",
            hex::encode(self.id),
            hex::encode(self.span_id(stage, instance))
        )
    }

    fn span_id(&self, stage: SpanStage, instance: &str) -> Vec<u8> {
        let height = match (stage, self.producer) {
            (SpanStage::Producer, Some(id)) => return id.to_vec(),
            (SpanStage::Producer, None) => 0,
            _ => self.height.get(),
        };
        let event = self.event.0.as_bytes();
        let name = stage.properties().0.as_bytes();
        sha256(&[event, &height.to_be_bytes(), name, instance.as_bytes()]).as_bytes()[..8].to_vec()
    }
}
