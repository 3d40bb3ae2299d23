//! Turns the lines of a log file or of systemd's journal into events, each exactly once.
//!
//! The source survives a crash at any moment, and waits while the nodes are away. Lines are lost
//! only if their file is deleted, compressed or truncated before the source has finished them, and
//! the source then says so.

mod file;
mod follower;
mod journal;
mod lines;
mod rotation;
#[cfg(test)]
mod tests;

use std::path::Path;

use cybermesh_service::Failure;
use cybermesh_service::time::now_ms;

use self::follower::Follower;
pub(crate) use self::follower::Input;
pub(crate) use self::journal::journalctl;
pub(crate) use self::lines::Line;
use crate::DirectSource;
use crate::delivery::{Delivery, POLL_INTERVAL, Running, spawn, ticker};
use crate::window::Window;

/// Opens the log, and follows it until a fatal error.
pub(crate) fn start(
    delivery: Delivery,
    settings: &DirectSource,
    input: Input,
    state: &Path,
) -> Result<Running, Failure> {
    let source = delivery.source.as_str();
    let is_missing = matches!(&input, Input::File(path) if !path.exists());
    let (follower, cursor) = Follower::open(
        source,
        input,
        settings.begin,
        state,
        delivery.chain.producer(),
    )?;
    if is_missing {
        let note = "the file does not exist yet, and will be read from its start; check the path";
        tracing::warn!(event = "gateway_log_missing", source, note);
    }

    let note = "a first start begins at the log's end, unless --config sets begin = 'oldest'; \
                `cybermesh gateway check` shows the earlier records";
    tracing::info!(event = "gateway_following", source, state = %state.display(), note);
    let mut window = Window::new(cursor, settings.stream);
    window.may_drop = settings.has_preset;
    spawn("log_source", move || follow(delivery, follower, window))
}

async fn follow(
    delivery: Delivery,
    mut follower: Follower,
    mut window: Window,
) -> Result<(), Failure> {
    let tally = delivery.mapping.tally();
    tally.set_catching_up(true);

    let mut poll = ticker(POLL_INTERVAL);
    loop {
        delivery.drain(&mut follower, &mut window).await?;
        if let Some(error) = &follower.unreadable {
            tally.note_error(error);
        } else {
            tally.finish_until(now_ms());
            tally.set_catching_up(false);
        }
        follower.save_if_due(&window.cursor)?;
        poll.tick().await;
    }
}
