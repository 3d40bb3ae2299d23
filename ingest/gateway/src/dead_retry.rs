//! Retries the dead letters that `cybermesh dlq retry` has requested, with the present mapping and
//! key of their source.
//!
//! ```text
//!   map the record ─▶ store its numbered events in the dead letter ─▶ settle them ─▶ remove the dead letter
//! ```
//!
//! After a crash, the gateway sends the stored bytes again. An event gets another number only when
//! the chain proves that a different event has used the first one. No event therefore takes effect
//! twice.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use cybermesh_kafka::source::Record;
use cybermesh_producer::submitter::{SubmitResult, Submitter};
use cybermesh_producer::{UnsignedEvent, WINDOW_EVENTS_MIN};
use cybermesh_proto::event::BareEvent;
use cybermesh_proto::{Code, Kid, Refusal};
use cybermesh_service::Failure;
use cybermesh_service::process::blocking;
use cybermesh_stores::dead_file::{DeadFile, DeadLetter, Input, LetterStage};
use futures::future::join_all;

use crate::dead_letters::{DeadLetters, is_requested, set_refusal};
use crate::delivery::ticker;
use crate::encryption::names;
use crate::fields::Fields;
use crate::keys::Gateway;
use crate::mapping::Mapping;

/// The stream of a key's retries, which is the first beyond the streams of all sources.
const RETRY_STREAM: u32 = 1 << 26;
/// The gateway looks for requests twice a second.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A batch ends at 8,192 events, well within [`KNOWN_SEQS`]. It is large because it rewrites the
/// file twice.
const BATCH_EVENTS: usize = 8192;
/// The chain knows the users of a stream's last 65,536 numbers. A retry relies on half of them.
const KNOWN_SEQS: u64 = 32_768;

/// Serves the requests for all sources, without end.
pub(crate) async fn serve(gateway: &Gateway<'_>) {
    serve_keys(gateway.dead_letters.clone(), async |dead, file| {
        retry_batch(dead, file, gateway).await
    })
    .await;
}

/// No key waits for another, because a revoked key waits without end.
async fn serve_keys(
    mut sources: Vec<DeadLetters>,
    retry: impl AsyncFn(&DeadLetters, &DeadFile) -> Result<usize, Failure>,
) {
    sources.sort_by_key(|dead| dead.key.clone());
    let by_key = sources.chunk_by(|left, right| left.key == right.key);
    join_all(by_key.map(|sources| serve_key(sources, &retry))).await;
}

/// The sources of one key take turns, because they share its stream of retries.
async fn serve_key(
    sources: &[DeadLetters],
    retry: &impl AsyncFn(&DeadLetters, &DeadFile) -> Result<usize, Failure>,
) {
    // The first pass continues the retries that a crash has interrupted.
    let mut due: Vec<_> = sources.iter().map(|dead| dead.path.exists()).collect();

    let mut ticks = ticker(POLL_INTERVAL);

    loop {
        ticks.tick().await;
        for (dead, is_due) in sources.iter().zip(&mut due) {
            let file = DeadFile::new(dead.path.clone());
            *is_due |= std::fs::remove_file(file.request_path()).is_ok();
            if *is_due {
                match retry(dead, &file).await {
                    Ok(count) => *is_due = count > 0,
                    Err(error) => {
                        tracing::warn!(event = "gateway_retry", source = dead.source, %error);
                    }
                }
            }
        }
    }
}

/// Retries the first requested dead letters, and returns their number.
async fn retry_batch(
    dead: &DeadLetters,
    file: &DeadFile,
    gateway: &Gateway<'_>,
) -> Result<usize, Failure> {
    let _lock = file.lock_for_retry()?;
    let key = gateway.key(&dead.key)?;
    let kid = key.signer.kid();
    let reader = file.clone();
    let (mut batch, mapped) =
        next_batch(blocking(move || reader.read()).await??, &dead.mapping, kid);
    if batch.is_empty() {
        return Ok(0);
    }

    let submitter = Submitter::new(Arc::clone(&key.signer), &dead.source, RETRY_STREAM);
    let mut state = submitter.state().await;
    let persons = names(mapped.iter().flatten().map(|(_, fields)| fields));
    let encryptor = gateway.encryptor(key, &dead.source, dead.mapping.reader());
    let batch_keys = encryptor.wait(&mut state, persons, &submitter).await;

    let mut last_seq = events(&batch)
        .map(|event| event.seq)
        .fold(state.stream.top, u64::max);
    for (retry, mapped) in batch.iter_mut().zip(mapped) {
        for (index, fields) in mapped {
            let next_seq = last_seq.saturating_add(1);
            match batch_keys.number(fields, kid, RETRY_STREAM, next_seq, |event| {
                state.check(event)
            }) {
                Ok(event) => {
                    last_seq = event.seq;
                    retry.add(index, event);
                }
                Err(refusal) => retry.refusal = Some(refusal),
            }
        }
    }
    store(file, &batch).await?;

    let sent: Vec<_> = events(&batch).cloned().collect();
    let mut results = Vec::new();
    for window in sent.chunks(WINDOW_EVENTS_MIN) {
        results.extend(submitter.settle(window).await?);
    }

    let mut results = results.into_iter();
    let highest_seq = submitter.state().await.stream.top;
    for retry in &mut batch {
        retry.finish(&mut results, highest_seq);
    }
    store(file, &batch).await?;
    Ok(batch.len())
}

/// The events of a record that need a number, each with its index.
type Unnumbered = Vec<(usize, Fields)>;

/// Prepares the first requested dead letters. A dead letter without events counts as one event.
fn next_batch(
    letters: Vec<DeadLetter>,
    mapping: &Mapping,
    kid: Kid,
) -> (Vec<Retry>, Vec<Unnumbered>) {
    let mut batch = Vec::new();
    let mut room = BATCH_EVENTS;
    for letter in letters.into_iter().filter(is_requested) {
        let mut retry = Retry::new(letter);
        let mapped = retry.prepare(mapping, kid);
        room = room.saturating_sub(mapped.len().saturating_add(retry.events.len()).max(1));
        batch.push((retry, mapped));
        if room == 0 {
            break;
        }
    }
    batch.into_iter().unzip()
}

fn events(batch: &[Retry]) -> impl Iterator<Item = &UnsignedEvent> {
    batch
        .iter()
        .flat_map(|retry| &retry.events)
        .map(|(_, event)| event)
}

async fn store(file: &DeadFile, batch: &[Retry]) -> Result<(), Failure> {
    let changes: HashMap<_, _> = batch
        .iter()
        .map(|retry| (retry.letter.id.clone(), retry.remainder()))
        .collect();
    let file = file.clone();
    blocking(move || file.update(changes)).await?
}

/// One attempt at a dead letter.
struct Retry {
    letter: DeadLetter,
    input: Input,
    /// The events to send, each with its index among the record's events.
    events: Vec<(usize, UnsignedEvent)>,
    refusal: Option<Refusal>,
    is_done: bool,
}

impl Retry {
    fn new(mut letter: DeadLetter) -> Self {
        let input = letter.input.take().unwrap_or_default();
        Self {
            letter,
            input,
            events: Vec::new(),
            refusal: None,
            is_done: false,
        }
    }

    /// Takes up the events of an interrupted attempt, and returns the events that still need a
    /// number.
    fn prepare(&mut self, mapping: &Mapping, kid: Kid) -> Unnumbered {
        self.restore(kid)
            .and_then(|()| self.map(mapping))
            .unwrap_or_else(|refusal| {
                self.refusal = Some(refusal);
                Vec::new()
            })
    }

    fn restore(&mut self, kid: Kid) -> Result<(), Refusal> {
        for (index, text) in &self.input.sent {
            let stored = BareEvent::decode(STANDARD.decode(text).unwrap_or_default())?;
            let event = UnsignedEvent::new(
                stored.event().clone(),
                kid,
                RETRY_STREAM,
                stored.event().seq,
            )?;
            if event.id != stored.id() {
                return Err(may_repeat("an earlier retry has used another key"));
            }
            self.events.push((*index, event));
        }
        Ok(())
    }

    fn map(&mut self, mapping: &Mapping) -> Result<Unnumbered, Refusal> {
        let mut numbered = self.input.decided.clone();
        numbered.extend(self.input.sent.iter().map(|(index, _)| *index));
        if !numbered.is_empty() && self.input.mapping != mapping.fingerprint() {
            return Err(may_repeat(
                "the record has given events under another mapping",
            ));
        }
        self.input.mapping = mapping.fingerprint();

        let headers = self
            .input
            .headers
            .iter()
            .cloned()
            .map(|(name, text)| (name, Some(text.into_bytes())));
        let record = Record {
            value: Some(self.letter.content()),
            headers: headers.collect(),
            time_ms: self.input.time_ms,
            ..Record::default()
        };
        let all = mapping.events(&record)?.into_iter().enumerate();
        Ok(all.filter(|(index, _)| !numbered.contains(index)).collect())
    }

    fn add(&mut self, index: usize, event: UnsignedEvent) {
        self.input.sent.push((index, STANDARD.encode(&event.bytes)));
        self.events.push((index, event));
    }

    /// Takes one result for each event. A dead letter whose event has lost its number stays
    /// requested.
    fn finish(&mut self, results: &mut impl Iterator<Item = SubmitResult>, highest_seq: u64) {
        let mut needs_number = false;
        for ((index, event), result) in self.events.iter().zip(results) {
            match result {
                SubmitResult::Decided { .. } => self.input.decided.push(*index),
                SubmitResult::Refused(refusal) => self.refusal = Some(refusal),
                SubmitResult::NumberTaken if highest_seq.saturating_sub(event.seq) < KNOWN_SEQS => {
                    needs_number = true;
                }
                SubmitResult::NumberTaken => {
                    self.refusal = Some(may_repeat(
                        "the chain no longer knows the result of an earlier retry",
                    ));
                    continue;
                }
            }
            self.input.sent.retain(|(sent, _)| sent != index);
        }

        match &self.refusal {
            _ if needs_number => {}
            Some(refusal) => {
                set_refusal(&mut self.letter, refusal);
                self.input.stage = LetterStage::Open;
            }
            None => self.is_done = true,
        }
    }

    /// Returns the dead letter that the file must have now.
    fn remainder(&self) -> Option<DeadLetter> {
        (!self.is_done).then(|| DeadLetter {
            input: Some(self.input.clone()),
            ..self.letter.clone()
        })
    }
}

fn may_repeat(why: &str) -> Refusal {
    Refusal::new(
        Code::EventSeqUsed,
        format!("{why}, so a retry could repeat an event"),
    )
}

#[cfg(test)]
mod tests {
    use cybermesh_proto::hash::sha256;

    use super::*;
    use crate::encryption::BatchKeys;

    const DECIDED: SubmitResult = SubmitResult::Decided {
        outcome: cybermesh_proto::Outcome::of(Code::EventApplied),
        height: 1,
    };

    fn kid() -> Kid {
        Kid(sha256(&[b"gateway"]))
    }

    fn mapping(severity: u32) -> Mapping {
        let text = format!(
            "network = 'n'\ntenant = 't'\n[[source]]\nfile = 'log'\nnumber = 1\neach = 'record.hosts'
            [source.event]\ntype = 'A.B.v1'\nentity_kind = 'host'\nconfidence_bp = 1\nseverity_id = {severity}
            entity_value = '${{item}}'"
        );
        crate::Settings::parse(&text)
            .unwrap()
            .direct
            .remove(0)
            .mapping
    }

    /// Returns the requested dead letter of a record with two events.
    fn letter(decided: &[usize]) -> DeadLetter {
        let record = Record {
            value: Some(br#"{"hosts":["a","b"]}"#.to_vec()),
            time_ms: 5,
            ..Record::default()
        };
        let dead = DeadLetters::new("log.dead".into(), "log", &mapping(1));
        let mut letter = dead.letter(
            "log".into(),
            &record,
            &Refusal::new(Code::PolicyDenied, "no"),
            decided,
        );
        letter.set_stage(LetterStage::Requested);
        letter
    }

    fn attempt(letter: DeadLetter, mapping: &Mapping, first_seq: u64) -> Retry {
        let mut retry = Retry::new(letter);
        for ((index, fields), seq) in retry.prepare(mapping, kid()).into_iter().zip(first_seq..) {
            retry.add(
                index,
                BatchKeys::default()
                    .number(fields, kid(), RETRY_STREAM, seq, |_| Ok(()))
                    .unwrap(),
            );
        }
        retry
    }

    fn numbers(retry: &Retry) -> Vec<(usize, u64)> {
        retry
            .events
            .iter()
            .map(|(index, event)| (*index, event.seq))
            .collect()
    }

    #[test]
    fn retry_after_a_crash_sends_the_same_events_and_then_removes_the_letter() {
        let first = attempt(letter(&[]), &mapping(2), 1);
        let mut second = attempt(first.remainder().unwrap(), &mapping(2), 3);
        assert_eq!(numbers(&second), [(0, 1), (1, 2)]);
        assert_eq!(second.events[1].1.id, first.events[1].1.id);
        second.finish(&mut [DECIDED; 2].into_iter(), 2);
        assert_eq!(second.remainder(), None);
    }

    #[test]
    fn partly_decided_record_gives_only_its_other_event_and_none_under_another_mapping() {
        assert_eq!(numbers(&attempt(letter(&[0]), &mapping(1), 1)), [(1, 1)]);
        let changed = attempt(letter(&[0]), &mapping(2), 1);
        assert!(changed.events.is_empty() && changed.refusal.is_some());
    }

    #[test]
    fn taken_number_is_replaced_only_while_the_chain_knows_its_user() {
        for (highest_seq, stage, seq) in [
            (2, LetterStage::Requested, 9),
            (100_000, LetterStage::Open, 2),
        ] {
            let mut retry = attempt(letter(&[]), &mapping(1), 1);
            retry.finish(
                &mut [DECIDED, SubmitResult::NumberTaken].into_iter(),
                highest_seq,
            );
            assert_eq!(retry.input.stage, stage);
            assert_eq!(
                numbers(&attempt(retry.remainder().unwrap(), &mapping(1), 9)),
                [(1, seq)]
            );
        }
    }

    #[test]
    fn interrupted_retry_does_not_continue_under_another_key() {
        let mut retry = Retry::new(attempt(letter(&[]), &mapping(1), 1).remainder().unwrap());
        assert!(
            retry
                .prepare(&mapping(1), Kid(sha256(&[b"another"])))
                .is_empty()
        );
        assert!(retry.events.is_empty() && retry.refusal.is_some());
    }

    #[test]
    fn batch_takes_thousands_of_letters_and_ends_by_their_events() {
        let (batch, _) = next_batch(vec![letter(&[]); 5000], &mapping(1), kid());
        assert_eq!(batch.len(), 4096);
    }

    #[tokio::test]
    async fn key_that_waits_without_end_delays_no_other_key() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let sources = ["revoked", "valid"].map(|name| {
            let mut dead = DeadLetters::new(file.path().into(), name, &mapping(1));
            dead.key = Some(name.into());
            dead
        });
        let retried = tokio::sync::Notify::new();
        let serving = serve_keys(sources.into(), async |dead, _| {
            if dead.source == "valid" {
                retried.notify_one();
            }
            std::future::pending().await
        });

        tokio::select! {
            _ = tokio::time::timeout(Duration::from_secs(120), serving) => panic!("the valid key had no turn"),
            () = retried.notified() => {}
        }
    }
}
