//! Passes the events of the logs to the rehearsals, in the order of their times.
//!
//! Mapping the records takes about as long as applying their events, so each job has a thread.

use std::sync::mpsc::{SyncSender, sync_channel};
use std::{mem, thread};

use cybermesh_gateway::{Sighting, Survey};
use cybermesh_policy::fleet::Fleet;
use cybermesh_policy::whatif::WhatIfError;
use cybermesh_service::time::now_ms;

use crate::terminal::progress;

/// The reader passes on 256 events at once, because waking a thread for each would be slow.
const BATCH_EVENTS: usize = 256;
/// At most 32 batches wait, which take about 12 MB. They outlast a compaction of the rehearsals.
const BATCHES_MAX: usize = 32;
/// The progress is told after every 1,000 steps, because a text for each would slow the reader.
const PROGRESS_STEPS: u64 = 1000;

/// Reads all logs into the fleet. Returns the times of the oldest and the newest event, in ms.
pub(super) fn run(
    survey: &mut Survey<'_>,
    fleet: &mut Fleet<'_>,
) -> Result<Option<(u64, u64)>, WhatIfError> {
    thread::scope(|scope| {
        // A failed rehearsal drops the receiver, which ends the reader.
        let (sender, batches) = sync_channel(BATCHES_MAX);
        scope.spawn(move || read(survey, &sender));

        let mut period_ms = None;
        for sighting in batches.into_iter().flatten() {
            let time_ms = sighting.event.created_at_ms;
            let (first_ms, last_ms) = period_ms.unwrap_or((time_ms, time_ms));
            period_ms = Some((first_ms.min(time_ms), last_ms.max(time_ms)));
            fleet.event(sighting.event, &sighting.host, sighting.is_echo)?;
        }
        Ok(period_ms)
    })
}

/// Sends the events of all logs, until they end or the receiver is gone.
fn read(survey: &mut Survey<'_>, batches: &SyncSender<Vec<Sighting>>) {
    let started_ms = now_ms();
    let mut batch = Vec::new();
    let mut sent = 0;
    let mut steps = 0_u64;
    while !survey.is_finished() {
        batch.extend(survey.step(started_ms));
        if batch.len() == BATCH_EVENTS || survey.is_finished() {
            sent += batch.len();
            if batches.send(mem::take(&mut batch)).is_err() {
                return;
            }
        }

        steps += 1;
        if steps.is_multiple_of(PROGRESS_STEPS) {
            progress::say(format!(
                "{} records read, {sent} events replayed",
                survey.records
            ));
        }
    }
}
