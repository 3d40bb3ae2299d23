//! Queues spans, and posts them to the collector. A request is never repeated, so an outage costs
//! no memory.

use std::fmt::Display;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use cybermesh_proto::Code;
use prometheus::{IntCounter, Registry};
use ureq::Agent;

use super::otlp::{self, Span};
use super::settings::Settings;
use crate::Failure;
use crate::credentials::{certificates, http_client};
use crate::tls::KeyExchange;

/// The queue holds 8,192 spans in about 6 MiB. That is one interval of 50 tenants at their limit.
pub(super) const QUEUE_SPANS_MAX: usize = 8192;
/// A request has 1,024 spans, about 300 KiB. Collectors accept 4 MiB.
const REQUEST_SPANS_MAX: usize = 1024;
/// The thread wakes twice a second, and not for each span.
const INTERVAL: Duration = Duration::from_millis(500);
/// All requests of an export may take 3 s together, by which a slow collector also delays the end
/// of the process.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(3);
/// An answer is read up to 64 KiB, so that its connection can be used again.
const ANSWER_BYTES_MAX: u64 = 64 * 1024;
/// A lasting outage is logged once a minute.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

cybermesh_metrics::metrics! {
    struct Metrics("cybermesh_") {
        spans: IntCounterVec = "spans_total" by ["result"],
            "Spans that the collector accepted, or that were dropped.";
    }
}

/// Describes a failure at the start of tracing.
pub(super) fn cannot_start(cause: impl Display) -> Failure {
    Failure::setup(Code::ConfigField, "tracing cannot start", cause.to_string()).with_remedy(
        "correct the named variable, or set OTEL_SDK_DISABLED=true to run without traces",
    )
}

pub(super) struct Exporter {
    settings: Settings,
    client: Agent,
    queue: Mutex<Vec<Span>>,
    /// The time of the last warning, and the dropped spans until then. The lock allows one export
    /// at a time.
    logged: Mutex<(Option<Instant>, u64)>,
    pub(super) exported: IntCounter,
    pub(super) dropped: IntCounter,
}

impl Exporter {
    /// Reads the authorities, and registers the metric.
    pub(super) fn new(settings: Settings, registry: &Registry) -> Result<Self, Failure> {
        KeyExchange::of_process()
            .check_tls("the collector", settings.url.scheme_str() == Some("https"))
            .map_err(cannot_start)?;
        let roots = settings
            .certificate
            .as_deref()
            .map(certificates)
            .transpose()
            .map_err(cannot_start)?;
        let Metrics { spans } = Metrics::new(registry);
        Ok(Self {
            settings,
            client: http_client(roots),
            queue: Mutex::default(),
            logged: Mutex::default(),
            exported: spans.with_label_values(&["exported"]),
            dropped: spans.with_label_values(&["dropped"]),
        })
    }

    pub(super) fn push(&self, span: Span) {
        let mut queue = self.queue.lock().unwrap_or_else(PoisonError::into_inner);
        if queue.len() < QUEUE_SPANS_MAX {
            queue.push(span)
        } else {
            self.dropped.inc()
        }
    }

    /// Exports until the process ends.
    pub(super) fn run(&self) {
        loop {
            std::thread::park_timeout(INTERVAL);
            self.export();
        }
    }

    /// Empties the queue. The deadline or the first failed request drops the remaining spans.
    pub(super) fn export(&self) {
        // The wait for a running export counts, too.
        let deadline = Instant::now() + EXPORT_TIMEOUT;
        let mut logged = self.logged.lock().unwrap_or_else(PoisonError::into_inner);
        let mut spans =
            std::mem::take(&mut *self.queue.lock().unwrap_or_else(PoisonError::into_inner));

        let mut error = "the queue was full".to_owned();
        while !spans.is_empty() {
            let request = spans.split_off(spans.len().saturating_sub(REQUEST_SPANS_MAX));
            let count = request.len() as u64;
            if let Err(failure) = self.post(request, deadline) {
                self.dropped.inc_by(count + spans.len() as u64);
                error = failure.to_string();
                break;
            }
            self.exported.inc_by(count);
        }

        let (logged_at, logged_count) = *logged;
        let dropped = self.dropped.get();
        if dropped > logged_count && logged_at.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
            *logged = (Some(Instant::now()), dropped);
            tracing::warn!(
                event = "spans_dropped",
                dropped,
                error,
                remedy = "check the collector"
            );
        }
    }

    fn post(&self, spans: Vec<Span>, deadline: Instant) -> Result<(), ureq::Error> {
        let left = deadline.checked_duration_since(Instant::now());
        let left = left.ok_or(ureq::Error::Timeout(ureq::Timeout::Global))?;

        let Settings {
            url,
            headers,
            resource,
            ..
        } = &self.settings;
        let mut request = self.client.post(url).content_type("application/x-protobuf");
        for (name, value) in headers {
            request = request.header(name, value);
        }
        let resource = resource
            .iter()
            .map(|(key, value)| otlp::attribute(key, value.clone()))
            .collect();
        let mut answer = request
            .config()
            .timeout_global(Some(left))
            .build()
            .send(otlp::request(resource, spans))?;

        if !answer.status().is_success() {
            return Err(ureq::Error::StatusCode(answer.status().as_u16()));
        }
        // The collector has the spans, whatever its body says.
        drop(
            answer
                .body_mut()
                .with_config()
                .limit(ANSWER_BYTES_MAX)
                .read_to_vec(),
        );
        Ok(())
    }
}
