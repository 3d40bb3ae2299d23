//! Turns the lines of a log file or of systemd's journal into events, each exactly once.
//!
//! ```text
//!   read and map lines ─▶ save their numbers and the time ─▶ settle the events ─▶ add dead letters, save the position
//! ```
//!
//! The source survives a crash at any moment, and waits while the nodes are away. Lines are lost only if their file
//! is deleted, compressed or truncated before the source has finished them, and the source then says so.

mod dead_line;
mod file;
mod follower;
mod journal;
mod lines;
mod rotation;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use cybermesh_client::Backoff;
use cybermesh_client::submitter::Submitter;
use cybermesh_service::Failure;
use cybermesh_service::process::block_on;
use cybermesh_service::time::now_ms;
use tokio::sync::oneshot;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};

pub(crate) use self::dead_line::{DEAD_LETTER_BYTES_MAX, REASON_CHARS_MAX};
pub use self::dead_line::{DeadLine, dead_line_files};
use self::follower::Follower;
pub(crate) use self::follower::Input;
pub(crate) use self::lines::Line;
use self::lines::{Backlog, Log};
use crate::encryption::Encryptor;
use crate::{DirectSource, StartAt};

/// The source looks for new lines every 20 ms. Polling also works on file systems without change notifications.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// While a batch waits for the nodes, the source looks for rotations every 250 ms.
const WATCH_INTERVAL: Duration = Duration::from_millis(250);
/// The source warns when a batch has waited 3 s for the nodes, which usually take a fraction of a second.
const WARN_AFTER: Duration = Duration::from_secs(3);
/// The source repeats the warning after each rotation, and otherwise once a minute.
const WARN_AGAIN_AFTER: Duration = Duration::from_secs(60);

/// Opens the log, and follows it on a thread of its own until a fatal error or until the returned future is dropped.
pub(crate) fn start(
    source: Arc<DirectSource>,
    submitter: Submitter,
    encryptor: Encryptor,
    (input, begin): (Input, StartAt),
    state: PathBuf,
) -> Result<impl Future<Output = Result<(), Failure>>, Failure> {
    let is_missing = matches!(&input, Input::File(path) if !path.exists());
    let follower = Follower::open(input, begin, &state, submitter.kid())?;
    if is_missing {
        let note = "the file does not exist yet, and will be read from its start; check the path";
        tracing::warn!(event = "gateway_log_missing", source = source.name.as_str(), note);
    }
    tracing::info!(event = "gateway_following", source = source.name.as_str(), state = %state.display());
    let (mut ended, result) = oneshot::channel();
    let run = move || {
        let result = block_on(async {
            tokio::select! {
                result = follow(&source, submitter, &encryptor, follower) => result,
                () = ended.closed() => Ok(()),
            }
        });
        // The gateway may be stopping already.
        drop(ended.send(result));
    };
    let failed = |error| Failure::file(Path::new("the thread of a log"), &error);
    std::thread::Builder::new().name("log_source".into()).spawn(run).map_err(failed)?;
    Ok(async move { result.await.map_err(|error| failed(std::io::Error::other(error)))? })
}

async fn follow(
    source: &DirectSource,
    mut submitter: Submitter,
    encryptor: &Encryptor,
    mut follower: Follower,
) -> Result<(), Failure> {
    let name = source.name.as_str();
    let mut poll = interval(POLL_INTERVAL);
    poll.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut backoff = Backoff::default();
    loop {
        match follower.read(&source.mapping, now_ms()) {
            Ok(Some((lines, mapped))) => {
                backoff = Backoff::default();
                let plan =
                    follower.cursor.plan_with(&mut submitter, encryptor, (source, source.stream), mapped);
                let plan = watching(follower.log.as_mut(), name, plan).await;
                follower.reserve(&plan)?;
                let outcome =
                    watching(follower.log.as_mut(), name, plan.settle(&mut submitter, name)).await?;
                follower.finish(&lines, outcome)?;
            }
            Ok(None) => {
                follower.save_if_due()?;
                poll.tick().await;
            }
            Err(error) => {
                tracing::warn!(event = "gateway_retry", source = name, %error);
                backoff.wait().await;
            }
        }
    }
}

/// Waits for the nodes. Meanwhile the log opens each new file, so that no rotation takes its lines away.
async fn watching<T>(log: &mut dyn Log, source: &str, nodes: impl Future<Output = T>) -> T {
    let mut nodes = pin!(nodes);
    let started = Instant::now();
    let mut warned: Option<(Instant, Option<usize>)> = None;
    loop {
        if let Ok(result) = timeout(WATCH_INTERVAL, &mut nodes).await {
            return result;
        }
        // The next read reports an error that lasts.
        let backlog = log.watch().ok().flatten();
        let rotated_files = backlog.map(|Backlog { rotated_files, .. }| rotated_files);
        let is_due =
            warned.is_none_or(|(at, files)| files != rotated_files || at.elapsed() >= WARN_AGAIN_AFTER);
        if is_due && started.elapsed() >= WARN_AFTER {
            warned = Some((Instant::now(), rotated_files));
            tracing::warn!(
                event = "gateway_behind",
                source,
                unread_bytes = backlog.map(|backlog| backlog.bytes),
                rotated_files,
                note = "the log waits for the nodes or for a key; a rotation that deletes, compresses or truncates \
                        unread lines can lose them"
            );
        }
    }
}
