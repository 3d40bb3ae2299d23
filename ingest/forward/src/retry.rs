//! Sends a sink's dead letters or delivered records again, also while the forwarder runs.
//!
//! The current settings choose the destination and the envelope, so an operator can correct both
//! first. A line leaves the file only after the system has accepted its record. A crash between
//! these two steps sends the record twice.

use std::collections::{BTreeSet, HashMap};

use cybermesh_client::{ReadHeights, SourceError};
use cybermesh_service::Failure;
use cybermesh_stores::dead_file::{DeadFile, DeadLetter};

use crate::clock::{Timing, pause};
use crate::render::{render, render_again};
use crate::route::Route;
use crate::sink::{RecordId, Sink, SinkBatch, SinkError, SinkResult};

/// The number of dead letters in one delivery. The file is rewritten after each.
const BATCH_RECORDS_MAX: usize = 500;
/// The number of times that a running forwarder may overtake one delivery.
const MOVES_MAX: u32 = 100;

/// The dead letters that stay, and `None` for the delivered ones, by ID.
type Changes = HashMap<String, Option<DeadLetter>>;

/// Sends the dead letters with these IDs again. The function blocks on files.
pub async fn retry_dead_letters(
    file: &DeadFile,
    ids: &BTreeSet<String>,
    route: &Route,
    sink: &mut impl Sink,
    timing: Timing,
) -> Result<(), Failure> {
    let _lock = file.lock_for_retry()?;
    let mut dead_letters = file.read()?;
    dead_letters.retain(|dead_letter| ids.contains(&dead_letter.id));

    for batch in dead_letters.chunks(BATCH_RECORDS_MAX) {
        let changes = send(batch.to_vec(), route, sink, timing)
            .await
            .map_err(|error| {
                let remedy = "remove the cause and run the command again; no dead letter is lost";
                Failure::unhealthy(error.to_string(), remedy)
            })?;
        file.update(changes)?;
    }
    Ok(())
}

/// The nodes do not have the record, or the record is not meant for the sink.
fn missing(why: impl Into<String>) -> Failure {
    Failure::not_found(why).with_remedy("check the ID, or ask a full-history node with --node")
}

/// The nodes or the system failed.
fn failed(why: impl ToString) -> Failure {
    Failure::unhealthy(
        why.to_string(),
        "remove the cause, and continue with this ID",
    )
}

/// Reads a record from the nodes, and sends it in a new envelope. The sink's position and dead
/// letters stay as they are.
pub async fn resend_record(
    id: RecordId,
    source: &mut impl ReadHeights,
    route: &Route,
    sink: &mut impl Sink,
    timing: Timing,
) -> Result<(), Failure> {
    let unreadable = |error: SourceError| match error {
        SourceError::Pruned { oldest } => missing(format!(
            "the nodes have pruned its height; the oldest is {oldest}"
        )),
        SourceError::Unavailable(error) => failed(error),
    };

    // A read would wait for a future height.
    let newest = source.newest().await.map_err(unreadable)?.height;
    if id.height > newest {
        return Err(missing(format!("the newest height is {newest}")));
    }

    let mut heights = source.read(id.height).await.map_err(unreadable)?;
    heights.truncate(1);
    let rendered = render(route, &heights, &BTreeSet::new()).map_err(failed)?;
    let mut origins = rendered
        .origins
        .iter()
        .chain(rendered.unfit.iter().map(|unfit| &unfit.origin));
    let Some(origin) = origins.find(|origin| origin.id() == id) else {
        return Err(missing(
            "the record does not exist, or the sink's settings skip it",
        ));
    };

    let changes = send(
        vec![origin.dead_letter(String::new(), String::new())],
        route,
        sink,
        timing,
    )
    .await;
    match changes.map_err(failed)?.into_values().flatten().next() {
        Some(refused) => Err(failed(refused.reason)),
        None => Ok(()),
    }
}

async fn send(
    mut dead_letters: Vec<DeadLetter>,
    route: &Route,
    sink: &mut impl Sink,
    timing: Timing,
) -> SinkResult<Changes> {
    let mut changes = Changes::new();
    let mut moves = 0;
    loop {
        let mut records = Vec::new();
        dead_letters.retain(|dead_letter| match render_again(route, dead_letter) {
            _ if changes.contains_key(&dead_letter.id) => false,
            Ok(record) => {
                records.push(record);
                true
            }
            Err(error) => {
                let reason = error.to_string();
                changes.insert(
                    dead_letter.id.clone(),
                    Some(DeadLetter {
                        reason,
                        ..dead_letter.clone()
                    }),
                );
                false
            }
        });
        if records.is_empty() {
            return Ok(changes);
        }

        let after = timing.limit(sink.position()).await?;
        let result = timing
            .limit(sink.deliver(SinkBatch {
                after,
                heights: &[],
                records: &records,
            }))
            .await;
        let result = match result.map_err(|error| route.public_error(error)) {
            // A dead letter needs no canary test to stay one, and must not hold up the others.
            Err(SinkError::Rejected(list)) => Err(SinkError::Refused(
                list.into_iter()
                    .map(|rejection| (rejection.index, rejection.reason))
                    .collect(),
            )),
            result => result,
        };

        match result {
            Ok(()) => {
                changes.extend(records.into_iter().map(|record| (record.id, None)));
                return Ok(changes);
            }
            Err(SinkError::Refused(reasons))
                if reasons.iter().any(|(index, _)| *index < records.len()) =>
            {
                for (index, reason) in reasons {
                    if let Some((dead_letter, record)) =
                        dead_letters.get(index).zip(records.get(index))
                    {
                        let place = route.public_destination(record.to.clone());
                        let again = DeadLetter {
                            place,
                            reason,
                            ..dead_letter.clone()
                        };
                        changes.insert(record.id.clone(), Some(again));
                    }
                }
            }
            Err(SinkError::Moved) if moves < MOVES_MAX => {
                moves += 1;
                pause(timing.pause_min).await;
            }
            Err(error) => return Err(error),
        }
    }
}
