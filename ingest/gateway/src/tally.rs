//! Counts what a source makes of its records, for its log, its metrics and its reports.

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use cybermesh_kafka::source::Record;
use cybermesh_producer::submitter::SubmitResult;
use cybermesh_proto::{Code, Refusal};
use cybermesh_service::time::{format_duration, now_ms, utc_from_ms};

use crate::evidence::{Evidence, Symptom};
use crate::jails::{JAILS_MAX, jail_remedy};

/// A record's own time may differ by 5 minutes from the time of its arrival. A default chain
/// rejects later times.
const SKEW_MS_MAX: u64 = 5 * 60 * 1000;
/// A source warns about times once a minute.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// A source counts as reading for 2 s after it has noted its progress, which it does at least once
/// a second.
const READING_MS: u64 = 2000;

/// The results of a source since the start. A record that is read again after a failure counts
/// again.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Counts {
    /// The records.
    pub read: u64,
    /// The events.
    pub events: u64,
    /// The records that rightly gave no event.
    pub filtered: u64,
    /// The refused records and events.
    pub refused: u64,
    /// The ignored and repeated findings that the source has dropped to catch up.
    pub dropped: u64,
    /// The Kafka records that were forged or unreadable. They also count as refused.
    pub skipped: u64,
}

/// The times of a source's last record, event and refusal, in ms, or 0.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LastTimes {
    pub(crate) read_ms: u64,
    /// Only an event that a block has applied in time shows that the source works.
    pub(crate) event_ms: u64,
    pub(crate) refused_ms: u64,
}

#[derive(Debug, Default)]
struct State {
    last: LastTimes,
    evidence: Evidence,
    /// Whether the source reads the records from before its start, which may be of any age.
    is_catching_up: bool,
    counts: Counts,
    logged: Counts,
    finished_until_ms: Option<u64>,
    /// The last time at which the source had read its topic to the end.
    caught_up_ms: u64,
    warned_at: Option<Instant>,
    named_jails: BTreeSet<String>,
}

/// The counts of one source.
#[derive(Debug)]
pub struct Tally {
    pub(crate) source: String,
    started_ms: u64,
    state: Mutex<State>,
}

impl Tally {
    pub(crate) fn new(source: &str) -> Self {
        Self {
            source: source.to_owned(),
            started_ms: now_ms(),
            state: Mutex::default(),
        }
    }

    /// Returns the present counts.
    #[must_use]
    pub fn counts(&self) -> Counts {
        self.state().counts
    }

    pub(crate) fn last_times(&self) -> LastTimes {
        self.state().last
    }

    /// Returns the source's own problem. It knows nothing about policies.
    pub(crate) fn symptom(&self) -> Option<Symptom> {
        self.state().evidence.symptom(self.started_ms, now_ms())
    }

    /// Counts a record that gave this many events.
    pub(crate) fn count(&self, events: usize) {
        let (mut state, now_ms) = self.count_read();
        if events == 0 {
            state.counts.filtered = state.counts.filtered.saturating_add(1);
        }
        state.counts.events = state.counts.events.saturating_add(events as u64);
        state.evidence.on_recognized(events as u64, now_ms);
    }

    /// Counts a record that the detector can't have written, and that was filtered.
    pub(crate) fn count_unrecognized(&self, record: &Record, reason: &str) {
        let (mut state, now_ms) = self.count_read();
        state.counts.filtered = state.counts.filtered.saturating_add(1);
        state.evidence.on_unrecognized(record, reason, now_ms);
    }

    pub(crate) fn count_refused(&self, record: &Record, refusal: &Refusal) {
        let (mut state, now_ms) = self.count_read();
        state.counts.refused = state.counts.refused.saturating_add(1);
        state.last.refused_ms = now_ms;
        if refusal.code == Code::EventMalformed {
            state
                .evidence
                .on_unrecognized(record, &refusal.note, now_ms);
        } else {
            state.evidence.on_refused(&refusal.note, now_ms);
        }
    }

    fn count_read(&self) -> (MutexGuard<'_, State>, u64) {
        let (mut state, now_ms) = (self.state(), now_ms());
        state.counts.read = state.counts.read.saturating_add(1);
        state.last.read_ms = now_ms;
        (state, now_ms)
    }

    /// Corrects the counts for a mapped event that a later check has refused.
    pub(crate) fn refuse_event(&self, refusal: &Refusal) {
        let (mut state, now_ms) = (self.state(), now_ms());
        state.counts.events = state.counts.events.saturating_sub(1);
        state.counts.refused = state.counts.refused.saturating_add(1);
        state.last.refused_ms = now_ms;
        state.evidence.on_refused(&refusal.note, now_ms);
        state.evidence.on_settled(now_ms);
    }

    /// Corrects the counts for a mapped event that the source has dropped.
    pub(crate) fn drop_event(&self) {
        let mut state = self.state();
        state.counts.events = state.counts.events.saturating_sub(1);
        state.counts.dropped = state.counts.dropped.saturating_add(1);
        state.evidence.on_settled(now_ms());
    }

    /// Notes what the nodes have made of an event.
    pub(crate) fn note_result(&self, result: &SubmitResult) {
        match result {
            SubmitResult::Decided { outcome, .. } if outcome.is_applied() => {
                self.accept_event(*outcome != Code::EventAppliedLate);
            }
            SubmitResult::Decided { outcome, .. } => {
                self.refuse_event(&outcome.refusal("an event"));
            }
            SubmitResult::Refused(refusal) => self.refuse_event(refusal),
            SubmitResult::NumberTaken => {}
        }
    }

    pub(crate) fn accept_event(&self, is_in_time: bool) {
        let (mut state, now_ms) = (self.state(), now_ms());
        if is_in_time {
            state.last.event_ms = now_ms;
        }
        state.evidence.on_accepted(now_ms);
        state.evidence.on_settled(now_ms);
    }

    /// Notes that no event of the source waits for an outcome.
    pub(crate) fn note_idle(&self) {
        self.state().evidence.on_idle();
    }

    pub(crate) fn set_catching_up(&self, is_catching_up: bool) {
        self.state().is_catching_up = is_catching_up;
    }

    /// Notes why the source can't read its input.
    pub(crate) fn note_error(&self, error: impl ToString) {
        self.state().evidence.on_input_error(error.to_string());
    }

    /// Counts a Kafka record that was forged or unreadable.
    pub(crate) fn skip_record(&self) {
        let counts = &mut self.state().counts;
        counts.skipped = counts.skipped.saturating_add(1);
    }

    /// Notes that no record from before this time waits, and that the source reads its input. A
    /// future time announces the next call. An idle listener passes `u64::MAX`, and from then on
    /// always counts as reading.
    pub(crate) fn finish_until(&self, time_ms: u64) {
        let mut state = self.state();
        state.finished_until_ms = Some(time_ms);
        state.evidence.on_reading(time_ms.max(now_ms()));
    }

    /// Notes that the source has read its topic to the end.
    pub(crate) fn note_caught_up(&self) {
        self.state().caught_up_ms = now_ms();
    }

    /// Notes a finding, and the mistake that keeps it from counting, if there is one.
    pub(crate) fn note_finding(&self, near_miss: Option<String>) {
        self.state().evidence.on_finding(near_miss, now_ms());
    }

    /// Returns the time at which a record has reached its topic. The writer's clock sets the
    /// record's timestamp, and may be as wrong as the time in the record.
    pub(crate) fn arrival_in_topic_ms(&self, timestamp_ms: u64) -> u64 {
        timestamp_ms.max(self.state().caught_up_ms).min(now_ms())
    }

    pub(crate) fn is_reading(&self, now_ms: u64) -> bool {
        now_ms.saturating_sub(self.state().evidence.reading_until_ms()) <= READING_MS
    }

    /// Returns the time for which the oldest unfinished record may have waited.
    #[must_use]
    pub fn unread_age_ms(&self) -> u64 {
        now_ms().saturating_sub(self.state().finished_until_ms.unwrap_or(self.started_ms))
    }

    /// Notes whether a record's own time is far from the time of its arrival. Returns whether it
    /// has logged a warning.
    pub(crate) fn check_clock(&self, created_at_ms: u64, arrived_at_ms: u64) -> bool {
        let skew_ms = created_at_ms.abs_diff(arrived_at_ms);
        let mut state = self.state();
        if skew_ms <= SKEW_MS_MAX {
            state.evidence.on_time(None);
            return false;
        }

        let is_ahead = created_at_ms > arrived_at_ms;
        let skew = format!(
            "a record is dated {}, {} {} its arrival",
            utc_from_ms(created_at_ms),
            format_duration(skew_ms),
            if is_ahead { "after" } else { "before" }
        );

        // A line of a backlog has arrived at any time since the source last reached the log's end.
        let unread_since_ms = state
            .finished_until_ms
            .unwrap_or(arrived_at_ms)
            .max(state.caught_up_ms);
        let is_backlog =
            state.is_catching_up || created_at_ms.saturating_add(SKEW_MS_MAX) >= unread_since_ms;
        if is_ahead || !is_backlog {
            state.evidence.on_time(Some(skew.clone()));
        }

        if state
            .warned_at
            .is_some_and(|at| at.elapsed() < WARNING_INTERVAL)
        {
            return false;
        }
        state.warned_at = Some(Instant::now());
        let note = format!(
            "{skew}, so it may block nothing; unless the source is catching up, check the detector's clock and \
             the gateway's time zone"
        );
        tracing::warn!(event = "gateway_clock", source = self.source.as_str(), note);
        true
    }

    /// Says once for each jail that its bans block nothing.
    pub(crate) fn name_untrusted(&self, jail: &str) {
        let named = &mut self.state().named_jails;
        if named.len() < JAILS_MAX && named.insert(jail.to_owned()) {
            let note = format!(
                "the bans of the jail {jail} are ignored; {}",
                jail_remedy(jail)
            );
            tracing::warn!(
                event = "gateway_jail_untrusted",
                source = self.source.as_str(),
                jail,
                note
            );
        }
    }

    /// Logs the counts if they have changed, and with the first events also a warning about
    /// `person`.
    pub(crate) fn log(&self, person_warning: Option<&str>) {
        let mut state = self.state();
        if let Some(note) = person_warning
            && state.logged.events == 0
            && state.counts.events > 0
        {
            tracing::warn!(
                event = "gateway_person_unseen",
                source = self.source.as_str(),
                note
            );
        }

        if state.logged != state.counts {
            state.logged = state.counts;
            let Counts {
                events,
                filtered,
                refused,
                dropped,
                ..
            } = state.counts;
            let source = self.source.as_str();
            tracing::info!(
                event = "gateway_counts",
                source,
                events,
                filtered,
                refused,
                dropped
            );
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_timestamp_is_a_backlog_only_until_the_topic_has_been_read_to_its_end() {
        let (tally, old_ms) = (Tally::new("logs"), now_ms() - 3_600_000);
        let has_wrong_clock = || {
            for _ in 0..3 {
                tally.finish_until(old_ms);
                tally.check_clock(old_ms, tally.arrival_in_topic_ms(old_ms));
            }
            matches!(tally.symptom(), Some(Symptom::Clock(_)))
        };
        assert!(!has_wrong_clock());
        tally.note_caught_up();
        assert!(has_wrong_clock());
    }

    #[test]
    fn source_reads_while_it_notes_even_an_old_record_and_a_listener_always() {
        let tally = Tally::new("eve.json");
        let started_ms = now_ms();
        assert!(!tally.is_reading(started_ms));

        tally.finish_until(1);
        assert!(tally.is_reading(started_ms));
        assert!(!tally.is_reading(now_ms() + 60_000));

        tally.finish_until(u64::MAX);
        tally.finish_until(1);
        assert!(tally.is_reading(now_ms() + 60_000));
    }

    #[test]
    fn old_records_are_a_problem_only_once_the_source_has_caught_up() {
        let tally = Tally::new("fail2ban.log");
        let has_problem = || {
            for _ in 0..3 {
                tally.check_clock(now_ms() - 3_600_000, now_ms());
            }
            tally.symptom().is_some()
        };
        tally.set_catching_up(true);
        assert!(!has_problem());

        tally.set_catching_up(false);
        tally.finish_until(now_ms() - 3_600_000);
        assert!(!has_problem(), "the nodes were away for an hour");

        tally.finish_until(now_ms());
        assert!(has_problem());
    }

    #[test]
    fn time_more_than_five_minutes_off_is_reported_once() {
        let now_ms = 1_790_000_000_000;
        for (near, far) in [
            (now_ms + 300_000, now_ms + 300_001),
            (now_ms - 300_000, now_ms - 300_001),
        ] {
            let tally = Tally::new("eve.json");
            assert_eq!(
                [near, far, far].map(|time_ms| tally.check_clock(time_ms, now_ms)),
                [false, true, false]
            );
        }
    }
}
