//! Tells a record that a system rejects from an outage, although both get the same answer, such as
//! HTTP 403.
//!
//! A canary test needs a *canary*: a later record that the system accepts. The test sends the
//! canary and the rejected records in turns. The rejected records become dead letters only if the
//! canary passes every time, and they fail every time. During an outage, and with wrong
//! credentials, no canary passes, so the sink waits.
//!
//! A canary has the destination of the rejected record, so that the outage of one destination makes
//! no dead letters. Only a destination that the settings do not list can itself be the fault, which
//! a canary with another one shows.
//!
//! A canary arrives early and several times, and once more in its place. A restart forgets the
//! test.

use std::collections::{BTreeSet, VecDeque};
use std::slice;

use cybermesh_client::ReadHeights;
use cybermesh_proto::Height;
use cybermesh_stores::dead_file::DeadLetter;

use crate::clock::Timing;
use crate::reader::HeightReader;
use crate::render::{Rendered, render, render_again};
use crate::route::Route;
use crate::sink::{Cause, Record, RecordId, Rejection, Sink, SinkError};

/// The number of rejections that must follow each pass of the canary. The numbers differ, so that
/// no rotation among good and broken servers fits them. Random failures of any rate fit them in
/// less than 1 of 250,000 tests.
const ROUNDS: [usize; 4] = [3, 5, 8, 16];
/// The most candidates for a canary that are kept, each with the JSON of one record.
const CANDIDATES_MAX: usize = 64;
/// The most candidates that one attempt takes from a batch or from later heights, and the most that
/// it sends.
const SAMPLE_MAX: usize = 8;

/// The search for a canary, which lasts over many attempts.
#[derive(Default)]
pub(super) struct CanaryTest {
    /// The first rejected record of the last attempt, while no canary is known.
    suspect: Option<Suspect>,
    /// Later records. The last canary and new candidates stand in front, and a failed candidate
    /// moves to the end.
    candidates: VecDeque<(RecordId, DeadLetter)>,
}

struct Suspect {
    id: RecordId,
    to: String,
    cause: Cause,
    /// The first height in which the test has not looked for candidates.
    next_height: Height,
}

/// Returns whether an accepted record for `canary_to` shows that the rejection of a record for `to`
/// is no outage.
fn is_evidence(route: &Route, canary_to: &str, to: &str, cause: Cause) -> bool {
    if canary_to == to {
        cause != Cause::Destination
    } else {
        cause != Cause::Content && !route.lists(to)
    }
}

impl CanaryTest {
    /// Returns the rejections that a canary confirms. The caller has called [`Self::begin`].
    pub(super) async fn run(
        &mut self,
        sink: &mut impl Sink,
        route: &Route,
        timing: Timing,
        batch: &Rendered<'_>,
        rejections: &[Rejection],
    ) -> Vec<(usize, String)> {
        let Some(canary) = self.find_canary(sink, route, timing).await else {
            return Vec::new();
        };

        let mut verdict = Vec::new();
        let mut suspects = Vec::new();
        let mut is_certain = true;
        for Rejection {
            index,
            cause,
            reason,
        } in rejections
        {
            if let Some(record) = batch.records.get(*index)
                && is_evidence(route, &canary.to, &record.to, *cause)
            {
                verdict.push((*index, reason.clone()));
                suspects.push(record.clone());
                is_certain &= *cause == Cause::Destination;
            }
        }

        // The system may have recovered just before the canary, so each record must fail after it.
        let is_confirmed = if is_certain {
            rejects_all(sink, timing, &suspects).await
        } else {
            fail_in_turns(sink, timing, &canary, &suspects).await
        };
        if is_confirmed { verdict } else { Vec::new() }
    }

    /// Ends the search, because the sink no longer waits for a rejected record.
    pub(super) fn end(&mut self) {
        self.suspect = None;
    }

    /// Reads beyond the batch until it finds new candidates. The caller limits the time.
    pub(super) async fn look_ahead(
        &mut self,
        route: &Route,
        reader: &mut HeightReader<impl ReadHeights>,
    ) {
        while let Some(suspect) = &mut self.suspect {
            let heights = reader.look_ahead(suspect.next_height).await;
            let Some(last) = heights.last() else { return };
            let Ok(rendered) = render(route, &heights, &BTreeSet::new()) else {
                return;
            };
            suspect.next_height = last.decision.height.next();
            if self.add_candidates(route, &rendered, &[]) > 0 {
                return;
            }
        }
    }

    /// Starts a search if the first rejected record is new. `next_height` follows the batch.
    pub(super) fn begin(
        &mut self,
        route: &Route,
        batch: &Rendered<'_>,
        next_height: Height,
        rejections: &[Rejection],
    ) {
        let Some(&Rejection { index, cause, .. }) = rejections.first() else {
            return;
        };
        let Some((origin, record)) = batch.origins.get(index).zip(batch.records.get(index)) else {
            return;
        };
        let id = origin.id();
        let to = record.to.clone();

        if self
            .suspect
            .as_ref()
            .is_some_and(|suspect| (suspect.id, suspect.cause) == (id, cause))
        {
            return;
        }
        self.candidates.retain(|(later, candidate)| {
            *later > id && is_evidence(route, &candidate.place, &to, cause)
        });
        // The canary of the last test stays in front, so that a long run of rejected records needs
        // one search.
        let canary = self.candidates.pop_front();
        let can_have_canary = cause != Cause::Destination || !route.lists(&to);
        self.suspect = can_have_canary.then_some(Suspect {
            id,
            to,
            cause,
            next_height,
        });
        self.add_candidates(route, batch, rejections);
        if let Some(canary) = canary {
            self.candidates.push_front(canary);
        }
    }

    /// Adds a sample of the suitable records, spread evenly and with the last one. Returns the size
    /// of the sample.
    fn add_candidates(
        &mut self,
        route: &Route,
        rendered: &Rendered<'_>,
        rejections: &[Rejection],
    ) -> usize {
        let Some(suspect) = &self.suspect else {
            return 0;
        };
        let rejected: BTreeSet<_> = rejections.iter().map(|rejection| rejection.index).collect();
        let mut suitable = Vec::new();
        for (index, (origin, record)) in rendered.origins.iter().zip(&rendered.records).enumerate()
        {
            if origin.id() > suspect.id
                && !rejected.contains(&index)
                && is_evidence(route, &record.to, &suspect.to, suspect.cause)
            {
                suitable.push((origin, record));
            }
        }

        let sample = suitable
            .iter()
            .rev()
            .step_by(suitable.len().div_ceil(SAMPLE_MAX).max(1));
        let count = sample.len();
        for (origin, record) in sample {
            self.candidates.push_front((
                origin.id(),
                origin.dead_letter(record.to.clone(), String::new()),
            ));
        }
        self.candidates.truncate(CANDIDATES_MAX);
        count
    }

    /// Sends candidates until one passes.
    async fn find_canary(
        &mut self,
        sink: &mut impl Sink,
        route: &Route,
        timing: Timing,
    ) -> Option<Record> {
        for _ in 0..self.candidates.len().min(SAMPLE_MAX) {
            // A candidate may have waited for long, and `qsl` signs the time of sending.
            let record = render_again(route, &self.candidates.front()?.1).ok()?;
            let result = timing.limit(sink.probe(slice::from_ref(&record))).await;
            if result.is_ok() {
                self.end();
                return Some(record);
            }

            self.candidates.rotate_left(1);
            if matches!(result, Err(SinkError::Unavailable(_))) {
                break;
            }
        }
        None
    }
}

/// Returns whether each suspect fails alone in every round, while the canary passes between the
/// rounds.
async fn fail_in_turns(
    sink: &mut impl Sink,
    timing: Timing,
    canary: &Record,
    suspects: &[Record],
) -> bool {
    for (round, rejections) in ROUNDS.into_iter().enumerate() {
        // The canary has just passed for the first time.
        if round > 0
            && timing
                .limit(sink.probe(slice::from_ref(canary)))
                .await
                .is_err()
        {
            return false;
        }
        for suspect in suspects
            .chunks(1)
            .cycle()
            .take(rejections.max(suspects.len()))
        {
            if !rejects_all(sink, timing, suspect).await {
                return false;
            }
        }
    }
    true
}

async fn rejects_all(sink: &mut impl Sink, timing: Timing, records: &[Record]) -> bool {
    let result = timing.limit(sink.probe(records)).await;
    matches!(result, Err(SinkError::Rejected(rejections)) if rejections.len() == records.len())
}
