//! Decides from what a source has recently seen whether its records can cause a ban. The module is
//! pure, and all times are in ms.
//!
//! A quiet source has no problem, as long as it reads its input. A few bad records among good ones
//! are none either.

use cybermesh_kafka::source::Record;

/// One or two bad records show nothing: a log may begin in the middle of a line.
const BAD_MIN: u64 = 3;
/// The weight of earlier records halves every 30 s, and a good record after so long without a bad
/// one shows that the cause is fixed.
const MEMORY_MS: u64 = 30_000;
/// The last 32 records don't fade, so that a source with a record an hour gets a verdict too.
const REMEMBERED_MIN: u64 = 32;
/// An input is lost after 30 s, which outlasts a rotation, a rebalance and a broker's restart.
const INPUT_LOST_MS: u64 = 30_000;
/// Events are stalled after 45 s without any outcome. A node's failure delays them by 15 s at most.
const STALLED_MS: u64 = 45_000;
/// The diagnosis gets a record of up to 64 KiB.
const SAMPLE_BYTES_MAX: usize = 64 * 1024;

/// A problem, with what the source knows about it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Symptom {
    /// The input's last error, if it has had one.
    Input(Option<String>),
    Clock(String),
    /// The last unrecognized record, and what the mapping said about it.
    Format(Record, String),
    /// The mistake that keeps most findings from counting.
    NearMiss(String),
    /// The last refusal.
    Refusing(String),
    Stalled,
}

/// The recent numbers of good and bad records.
#[derive(Debug, Default)]
struct Recent {
    good: u64,
    bad: u64,
    faded_ms: u64,
    last_bad_ms: u64,
}

impl Recent {
    fn add(&mut self, is_good: bool, now_ms: u64) {
        let periods = now_ms.saturating_sub(self.faded_ms) / MEMORY_MS;
        if periods > 0 {
            self.faded_ms = now_ms;
        }
        for _ in 0..periods {
            if self.good.saturating_add(self.bad) <= REMEMBERED_MIN {
                break;
            }
            self.good /= 2;
            self.bad /= 2;
        }

        if is_good {
            self.good = self.good.saturating_add(1);
            if now_ms.saturating_sub(self.last_bad_ms) >= MEMORY_MS {
                self.bad = 0;
            }
        } else {
            self.bad = self.bad.saturating_add(1);
            self.last_bad_ms = now_ms;
        }
    }

    /// `undecided` counts as good, because refusals are known long before outcomes.
    const fn is_mostly_bad(&self, undecided: u64) -> bool {
        self.bad >= BAD_MIN && self.bad > self.good.saturating_add(undecided)
    }
}

/// What one source has recently seen.
#[derive(Debug, Default)]
pub(crate) struct Evidence {
    /// The last time at which the source is known to read its input.
    reading_until_ms: u64,
    input_error: Option<String>,
    /// The number of consecutive findings with an implausible time, and the last one's description.
    skewed: (u64, String),
    forms: Recent,
    unrecognized: (Record, String),
    findings: Recent,
    near_miss: String,
    outcomes: Recent,
    refusal: String,
    undecided: u64,
    /// The time since which events have waited without any outcome.
    waiting_since_ms: Option<u64>,
}

impl Evidence {
    pub(crate) const fn reading_until_ms(&self) -> u64 {
        self.reading_until_ms
    }

    pub(crate) fn on_reading(&mut self, until_ms: u64) {
        self.reading_until_ms = self.reading_until_ms.max(until_ms);
        self.input_error = None;
    }

    pub(crate) fn on_input_error(&mut self, error: String) {
        self.input_error = Some(error);
    }

    /// Takes the description of a finding's implausible time, or `None` for a plausible one.
    pub(crate) fn on_time(&mut self, skew: Option<String>) {
        self.skewed = match skew {
            Some(skew) => (self.skewed.0.saturating_add(1), skew),
            None => Default::default(),
        };
    }

    pub(crate) fn on_recognized(&mut self, events: u64, now_ms: u64) {
        self.forms.add(true, now_ms);
        if events > 0 {
            self.undecided = self.undecided.saturating_add(events);
            self.waiting_since_ms.get_or_insert(now_ms);
        }
    }

    pub(crate) fn on_unrecognized(&mut self, record: &Record, reason: &str, now_ms: u64) {
        self.forms.add(false, now_ms);
        let sample = if record.memory_size() <= SAMPLE_BYTES_MAX {
            record.clone()
        } else {
            Record::default()
        };
        self.unrecognized = (sample, reason.to_owned());
    }

    pub(crate) fn on_finding(&mut self, near_miss: Option<String>, now_ms: u64) {
        self.findings.add(near_miss.is_none(), now_ms);
        if let Some(cause) = near_miss {
            self.near_miss = cause;
        }
    }

    pub(crate) fn on_accepted(&mut self, now_ms: u64) {
        self.outcomes.add(true, now_ms);
    }

    pub(crate) fn on_refused(&mut self, reason: &str, now_ms: u64) {
        self.outcomes.add(false, now_ms);
        reason.clone_into(&mut self.refusal);
    }

    /// Notes that one event no longer waits.
    pub(crate) fn on_settled(&mut self, now_ms: u64) {
        self.undecided = self.undecided.saturating_sub(1);
        self.waiting_since_ms = (self.undecided > 0).then_some(now_ms);
    }

    /// Notes that no event waits. Those of a lost partition or connection never get an outcome.
    pub(crate) const fn on_idle(&mut self) {
        self.undecided = 0;
        self.waiting_since_ms = None;
    }

    /// Returns the problem that is furthest upstream.
    pub(crate) fn symptom(&self, started_ms: u64, now_ms: u64) -> Option<Symptom> {
        let has_lasted = |since_ms: u64, span_ms| now_ms.saturating_sub(since_ms) > span_ms;
        if has_lasted(self.reading_until_ms.max(started_ms), INPUT_LOST_MS) {
            Some(Symptom::Input(self.input_error.clone()))
        } else if self.skewed.0 >= BAD_MIN {
            Some(Symptom::Clock(self.skewed.1.clone()))
        } else if self.forms.is_mostly_bad(0) {
            let (record, reason) = self.unrecognized.clone();
            Some(Symptom::Format(record, reason))
        } else if self.findings.is_mostly_bad(0) {
            Some(Symptom::NearMiss(self.near_miss.clone()))
        } else if self.outcomes.is_mostly_bad(self.undecided) {
            Some(Symptom::Refusing(self.refusal.clone()))
        } else if self
            .waiting_since_ms
            .is_some_and(|since_ms| has_lasted(since_ms, STALLED_MS))
        {
            Some(Symptom::Stalled)
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START_MS: u64 = 1_800_000_000_000;

    fn listener() -> Evidence {
        let mut evidence = Evidence::default();
        evidence.on_reading(u64::MAX);
        evidence
    }

    fn at(evidence: &Evidence, second: u64) -> Option<Symptom> {
        evidence.symptom(START_MS, START_MS + second * 1000)
    }

    #[test]
    fn quiet_source_has_no_problem_but_one_that_reads_nothing_has_after_30_s() {
        assert_eq!(at(&listener(), 86_400), None);

        let mut evidence = Evidence::default();
        evidence.on_input_error("no such file".into());
        assert_eq!(at(&evidence, 30), None);
        assert_eq!(
            at(&evidence, 31),
            Some(Symptom::Input(Some("no such file".into())))
        );
        evidence.on_reading(START_MS + 31_000);
        assert_eq!(at(&evidence, 31), None);
    }

    #[test]
    fn refusals_of_most_records_last_until_a_good_one_follows_a_pause() {
        let mut evidence = listener();
        for _ in 0..200 {
            evidence.on_refused("unknown field", START_MS);
        }
        evidence.on_accepted(START_MS + 1000);
        let refusing = Some(Symptom::Refusing("unknown field".into()));
        assert_eq!(at(&evidence, 86_400), refusing);

        evidence.on_accepted(START_MS + 30_000);
        assert_eq!(at(&evidence, 30), None);
    }

    #[test]
    fn few_refusals_are_no_problem_even_before_the_other_outcomes_are_known() {
        let mut evidence = listener();
        evidence.on_recognized(990, START_MS);
        for _ in 0..10 {
            evidence.on_refused("too large", START_MS);
        }
        assert_eq!(at(&evidence, 1), None);
    }

    #[test]
    fn busy_source_whose_format_changes_has_a_problem_within_a_minute() {
        let mut evidence = listener();
        for tenth in 0..36_000 {
            evidence.on_recognized(0, START_MS + tenth * 100);
        }
        for tenth in 36_000..36_600 {
            evidence.on_unrecognized(&Record::default(), "no match", START_MS + tenth * 100);
        }
        assert!(matches!(at(&evidence, 3660), Some(Symptom::Format(..))));
    }

    #[test]
    fn three_wrong_times_in_a_row_are_a_problem_until_a_right_one() {
        let mut evidence = listener();
        let mut after = |skew: Option<&str>| {
            evidence.on_time(skew.map(str::to_owned));
            at(&evidence, 1).is_some()
        };
        let wrong = Some("1 h ahead");
        assert_eq!(
            [wrong, wrong, wrong, None].map(&mut after),
            [false, false, true, false]
        );
    }

    #[test]
    fn events_are_stalled_after_45_s_without_any_outcome() {
        let mut evidence = listener();
        evidence.on_recognized(2, START_MS);
        evidence.on_settled(START_MS + 40_000);
        assert_eq!(at(&evidence, 85), None);
        assert_eq!(at(&evidence, 86), Some(Symptom::Stalled));
        evidence.on_idle();
        assert_eq!(at(&evidence, 86), None);
    }
}
