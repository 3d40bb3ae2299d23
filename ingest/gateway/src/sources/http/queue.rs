//! The task of one HTTP source: it maps the queued requests, numbers their events in batches, and
//! keeps several batches in flight.
//!
//! The task accepts a request only while a node answers and any reader has a key. It then finishes
//! all its records, even if the client has left. A request that was not accepted has given no
//! event, so its client can repeat it. Only a crash or a stop with events in flight leaves a gap in
//! the sequence numbers.

use std::collections::BTreeMap;
use std::iter::Enumerate;
use std::sync::Arc;

use cybermesh_kafka::source::Record;
use cybermesh_producer::submitter::{StreamState, SubmitResult, Submitter};
use cybermesh_producer::{BundlePosition, Counter, Pipeline, UnsignedEvent, unused_seq};
use cybermesh_proto::event::SMALL_BUNDLE_EVENTS_MAX;
use cybermesh_proto::{Code, Kid, Refusal};
use cybermesh_service::Failure;
use cybermesh_service::process::blocking;
use cybermesh_service::time::now_ms;
use serde::Serialize;
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot, watch};
use tokio::time::timeout_at;

use super::body::Records;
use crate::DirectSource;
use crate::encryption::{BatchKeys, Encryptor, names};
use crate::fields::Fields;

/// A batch ends after 16,384 records, so that its events do not wait behind a flood of filtered
/// records.
const BATCH_RECORDS_MAX: usize = 16_384;
/// A report lists 8 events and 4 refusals of 320 bytes, because Fluent Bit reads only 4 KiB of an
/// answer.
const LISTED_EVENTS_MAX: usize = 8;
const LISTED_REFUSALS_MAX: usize = 4;
const DETAIL_BYTES_MAX: usize = 320;

/// A request that waits for its turn, or whose records are being mapped.
pub(crate) struct Request {
    pub(crate) records: Enumerate<Records>,
    /// The headers and the time of arrival, which all records share.
    pub(crate) envelope: Record,
    /// The signal that the task takes the request. The client's handler withdraws the request by
    /// closing the channel.
    pub(crate) accepted: Option<oneshot::Sender<()>>,
    pub(crate) report: watch::Sender<Report>,
    /// The body's share of the source's memory.
    pub(crate) memory: Arc<OwnedSemaphorePermit>,
}

/// The account of a request, and the body of its answer.
#[derive(Clone, Default, Serialize)]
pub(crate) struct Report {
    pub(crate) records: usize,
    pub(crate) filtered: usize,
    pub(crate) refused: usize,
    /// The records that are not mapped yet, and the events that are not final.
    pub(crate) pending: usize,
    /// The number of final events for each outcome.
    pub(crate) outcomes: BTreeMap<String, usize>,
    pub(crate) events: Vec<Decided>,
    pub(crate) refusals: Vec<Refused>,
}

#[derive(Clone, Serialize)]
pub(crate) struct Decided {
    record: usize,
    id: String,
    outcome: String,
    height: u64,
}

#[derive(Clone, Serialize)]
pub(crate) struct Refused {
    record: usize,
    #[serde(serialize_with = "code_name")]
    pub(crate) code: Code,
    pub(crate) detail: String,
}

fn code_name<S: serde::Serializer>(code: &Code, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(code.name())
}

impl Report {
    fn add_mapped(&mut self, events: usize) {
        self.pending = self.pending.saturating_add(events).saturating_sub(1);
        self.filtered = self.filtered.saturating_add(usize::from(events == 0));
    }

    fn add_decided(&mut self, event: Decided) {
        self.pending = self.pending.saturating_sub(1);
        let count = self.outcomes.entry(event.outcome.clone()).or_default();
        *count = count.saturating_add(1);
        if self.events.len() < LISTED_EVENTS_MAX {
            self.events.push(event);
        }
    }

    fn add_refused(&mut self, record: usize, Refusal { code, note, .. }: &Refusal) {
        self.pending = self.pending.saturating_sub(1);
        self.refused = self.refused.saturating_add(1);
        if self.refusals.len() < LISTED_REFUSALS_MAX {
            let detail = note
                .split_at(note.floor_char_boundary(DETAIL_BYTES_MAX))
                .0
                .to_owned();
            self.refusals.push(Refused {
                record,
                code: *code,
                detail,
            });
        }
    }
}

/// An event that waits for its sequence number.
struct Unnumbered {
    fields: Fields,
    /// The index of the record in its request.
    record: usize,
    report: watch::Sender<Report>,
    /// The fields of a person keep their whole record, so the request counts until its last event is
    /// final.
    _memory: Arc<OwnedSemaphorePermit>,
}

impl Unnumbered {
    fn refuse(&self, refusal: &Refusal) {
        self.report
            .send_modify(|report| report.add_refused(self.record, refusal));
    }
}

/// The work that has no sequence numbers yet.
struct Backlog {
    source: Arc<DirectSource>,
    requests: mpsc::Receiver<Request>,
    current: Option<Request>,
    mapped: Vec<Unnumbered>,
}

impl Backlog {
    /// Maps records until `room` events wait, or no request does. The function blocks.
    fn fill(mut self, room: usize) -> Self {
        for _ in 0..BATCH_RECORDS_MAX {
            if self.mapped.len() >= room {
                break;
            }
            let Some(mut request) = self
                .current
                .take()
                .or_else(|| self.requests.try_recv().ok())
            else {
                break;
            };

            let is_withdrawn = request
                .accepted
                .take()
                .is_some_and(|accepted| accepted.send(()).is_err());
            if !is_withdrawn && let Some((record, value)) = request.records.next() {
                request.envelope.value = Some(value.into());
                self.map(record, &request);
                self.current = Some(request);
            }
        }
        self
    }

    /// Fills the next batch. While the pipeline gathers, further requests join a batch that has no
    /// critical event.
    async fn gather(mut self, pipeline: &Pipeline<Vec<Unnumbered>>) -> Result<Self, Failure> {
        let room = pipeline.room();
        loop {
            self = blocking(move || self.fill(room)).await?;
            let is_urgent = self
                .mapped
                .iter()
                .any(|mapped| BundlePosition::is_critical(mapped.fields.event.severity_id));
            let is_closed = is_urgent || self.current.is_some() || self.mapped.len() >= room;
            let Some(until) = pipeline.gathers_until().filter(|_| !is_closed) else {
                return Ok(self);
            };
            let Ok(Some(request)) = timeout_at(until, self.requests.recv()).await else {
                return Ok(self);
            };
            self.current = Some(request);
        }
    }

    /// Numbers up to `room` events from `next_seq`, and refuses those that the nodes would refuse.
    fn number(
        &mut self,
        room: usize,
        kid: Kid,
        mut next_seq: u64,
        state: &StreamState,
        keys: &BatchKeys,
    ) -> (Vec<UnsignedEvent>, Vec<Unnumbered>) {
        let mut events = Vec::new();
        let mut batch = Vec::new();
        for mapped in self.mapped.drain(..self.mapped.len().min(room)) {
            match keys.number(
                mapped.fields.clone(),
                kid,
                self.source.stream,
                next_seq,
                |event| state.check(event),
            ) {
                Ok(event) => {
                    next_seq = next_seq.saturating_add(1);
                    events.push(event);
                    batch.push(mapped);
                }
                Err(refusal) => {
                    self.source.mapping.tally().refuse_event(&refusal);
                    mapped.refuse(&refusal);
                }
            }
        }
        keep_critical_lane(&mut events, &batch);
        (events, batch)
    }

    fn map(
        &mut self,
        record: usize,
        Request {
            envelope,
            report,
            memory,
            ..
        }: &Request,
    ) {
        match self.source.mapping.events(envelope) {
            Ok(events) => {
                report.send_modify(|report| report.add_mapped(events.len()));
                for fields in events {
                    self.mapped.push(Unnumbered {
                        fields,
                        record,
                        report: report.clone(),
                        _memory: Arc::clone(memory),
                    });
                }
            }
            Err(refusal) => report.send_modify(|report| report.add_refused(record, &refusal)),
        }
    }
}

/// Gives the critical events of small requests their own bundles, if other requests have made the
/// batch too large for the critical lane. A large request waits for all its events anyway.
fn keep_critical_lane(events: &mut [UnsignedEvent], batch: &[Unnumbered]) {
    if events.len() <= SMALL_BUNDLE_EVENTS_MAX {
        return;
    }
    for (event, mapped) in events.iter_mut().zip(batch) {
        if BundlePosition::is_critical(mapped.fields.event.severity_id)
            && mapped.report.borrow().records <= SMALL_BUNDLE_EVENTS_MAX
        {
            event.position = BundlePosition::Alone;
        }
    }
}

/// Serves the queue of a source until its sender is dropped.
pub(crate) async fn submit_batches(
    source: Arc<DirectSource>,
    submitter: Submitter,
    encryptor: Encryptor,
    mut counter: Counter,
    requests: mpsc::Receiver<Request>,
) -> Result<(), Failure> {
    let kid = submitter.kid();
    let mut pipeline = Pipeline::<Vec<Unnumbered>>::default();
    let mut backlog = Backlog {
        source: Arc::clone(&source),
        requests,
        current: None,
        mapped: Vec::new(),
    };
    let mut progress_ms = u64::MAX;
    loop {
        let has_work = backlog.current.is_some() || !backlog.mapped.is_empty();
        let can_send = has_work && pipeline.room() > 0;
        progress_ms = if has_work || !pipeline.is_idle() {
            progress_ms.min(now_ms())
        } else {
            u64::MAX
        };
        source.mapping.tally().finish_until(progress_ms);

        tokio::select! {
            biased;
            Some(to_renumber) = pipeline.finished() => {
                backlog.mapped.extend(to_renumber?);
                progress_ms = now_ms();
                continue;
            }
            request = backlog.requests.recv(), if !has_work => {
                let Some(request) = request else { return Ok(()) };
                backlog.current = Some(request);
                continue;
            }
            () = std::future::ready(()), if can_send => {}
        }

        let mut state = submitter.state().await;
        encryptor.wait(&mut state, Vec::new(), &submitter).await;
        backlog = backlog.gather(&pipeline).await?;
        let names = names(backlog.mapped.iter().map(|mapped| &mapped.fields));
        let keys = encryptor.wait(&mut state, names, &submitter).await;

        let highest_seq = state.stream.top;
        let first_seq = unused_seq(counter.next_seq, highest_seq);
        let (events, batch) = backlog.number(pipeline.room(), kid, first_seq, &state, &keys);
        let Some(next_seq) = events.last().map(|last| last.seq.saturating_add(1)) else {
            continue;
        };
        if first_seq != counter.next_seq {
            tracing::warn!(
                event = "gateway_numbers_skipped",
                source = source.name.as_str(),
                highest_seq
            );
        }
        counter = blocking(move || counter.advance_to(next_seq).map(|()| counter)).await??;

        let source = Arc::clone(&source);
        let submitter = submitter.clone();
        pipeline.send(events, |events| async move {
            let results = submitter.settle(&events).await?;
            Ok(report_results(&source, batch, events, results))
        });
    }
}

/// Reports the results of a batch to its requests. Returns the events whose numbers another process
/// has used.
fn report_results(
    source: &DirectSource,
    batch: Vec<Unnumbered>,
    events: Vec<UnsignedEvent>,
    results: Vec<SubmitResult>,
) -> Vec<Unnumbered> {
    let mut to_renumber = Vec::new();
    for ((mapped, event), result) in batch.into_iter().zip(events).zip(results) {
        source.mapping.tally().note_result(&result);
        match result {
            SubmitResult::Decided { outcome, height } => {
                let id = event.id.to_string();
                let decided = Decided {
                    record: mapped.record,
                    id,
                    outcome: outcome.to_string(),
                    height,
                };
                mapped
                    .report
                    .send_modify(|report| report.add_decided(decided));
            }
            SubmitResult::Refused(refusal) => mapped.refuse(&refusal),
            SubmitResult::NumberTaken => to_renumber.push(mapped),
        }
    }
    to_renumber
}

#[cfg(test)]
mod tests {
    use axum::http::{HeaderMap, HeaderValue, header};
    use tokio::sync::Semaphore;

    use super::*;

    /// Returns how many events travel alone, in a batch of so many critical events
    /// from requests of this size.
    fn alone(events: u64, request_size: usize) -> usize {
        let text = "network = 'n'\ntenant = 't'\n[[source]]\nfile = 'log'\nnumber = 1\n[source.event]
            type = 'A.B.v1'\nentity_kind = 'host'\nconfidence_bp = 1\nseverity_id = 5\nentity_value = 'a'";
        let source = crate::Settings::parse(text).unwrap().direct.remove(0);
        let record = Record {
            value: Some(b"{}".to_vec()),
            time_ms: 1,
            ..Record::default()
        };
        let fields = source.mapping.events(&record).unwrap().remove(0);
        let memory = Arc::new(Arc::new(Semaphore::new(1)).try_acquire_owned().unwrap());
        let report = watch::Sender::new(Report {
            records: request_size,
            ..Report::default()
        });

        let (mut numbered, mut batch) = (Vec::new(), Vec::new());
        for seq in 1..=events {
            let kid = Kid(cybermesh_proto::Digest::ZERO);
            let event = BatchKeys::default().number(fields.clone(), kid, 64, seq, |_| Ok(()));
            numbered.push(event.unwrap());
            batch.push(Unnumbered {
                fields: fields.clone(),
                record: 0,
                report: report.clone(),
                _memory: Arc::clone(&memory),
            });
        }
        keep_critical_lane(&mut numbered, &batch);
        numbered.retain(|event| event.position == BundlePosition::Alone);
        numbered.len()
    }

    #[test]
    fn critical_event_travels_alone_only_if_other_requests_would_cost_it_its_lane() {
        assert_eq!([alone(15, 1), alone(16, 1), alone(16, 16)], [0, 16, 0]);
    }

    #[test]
    fn request_keeps_its_memory_until_its_events_are_gone() {
        let text = "network = 'n'\ntenant = 't'\nlisten = '127.0.0.1:1'\n[[source]]\nhttp = '/in'\nnumber = 1
            [source.event]\ntype = 'A.B.v1'\nentity_kind = 'host'\nconfidence_bp = 1\nseverity_id = 1
            entity_value = '${record.host}'";
        let source = crate::Settings::parse(text).unwrap().direct.remove(0);
        let json = HeaderValue::from_static("application/json");
        let headers = HeaderMap::from_iter([(header::CONTENT_TYPE, json)]);
        let records = Records::new(&headers, r#"{"host":"web-1"}"#.into());
        let memory = Arc::new(Semaphore::new(1));
        let request = Request {
            records: records.ok().unwrap().enumerate(),
            envelope: Record::default(),
            accepted: None,
            report: watch::Sender::default(),
            memory: Arc::new(Arc::clone(&memory).try_acquire_owned().unwrap()),
        };
        let backlog = Backlog {
            source: Arc::new(source),
            requests: mpsc::channel(1).1,
            current: Some(request),
            mapped: Vec::new(),
        };

        let mut backlog = backlog.fill(10);
        assert!(backlog.current.is_none());
        assert_eq!((backlog.mapped.len(), memory.available_permits()), (1, 0));
        backlog.mapped.clear();
        assert_eq!(memory.available_permits(), 1);
    }
}
