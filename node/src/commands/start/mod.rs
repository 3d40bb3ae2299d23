//! `cybermesh start`: runs a node until a shutdown signal arrives.

use std::os::unix::process::CommandExt as _;
use std::process::Command;

use cybermesh_proto::Code;
use cybermesh_server::run::{ExitReason, start};
use cybermesh_service::Failure;
use cybermesh_service::process::{runtime, shutdown_signal};

use crate::shared::node_home::{NodeHome, Settings};
use crate::terminal::{Answer, Format};

/// Run a node.
#[derive(clap::Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    home: NodeHome,
    #[command(flatten)]
    settings: Settings,
    /// Skip the replay check when starting a new binary.
    ///
    /// A new binary normally re-executes stored blocks first to confirm that it computes the same
    /// results. You don't need this option on later starts.
    #[arg(long)]
    skip_replay_check: bool,
    /// Exit when standard input closes, so that the node does not outlive its parent process.
    #[arg(long, hide = true)]
    with_parent: bool,
}

pub(crate) fn run(arguments: Arguments, _format: Format) -> Result<Answer, Failure> {
    // The stores and the audit log stay private even in a directory that others may enter, such as
    // a mounted volume.
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o077));
    let flags = arguments.settings.pairs()?;

    let runtime = runtime()?;
    let ended = runtime.block_on(async {
        // The handler must exist before the ports open, or an early SIGTERM would kill the process.
        let shutdown = shutdown_signal(arguments.with_parent);
        let running = start(
            arguments.home.directory()?,
            &flags,
            arguments.skip_replay_check,
        )
        .await?;
        Ok::<_, Failure>(running.run_until(shutdown).await)
    });
    // The thread that reads standard input cannot be interrupted, so the runtime must not wait for
    // it.
    runtime.shutdown_background();

    match ended? {
        ExitReason::Requested => Ok(Answer::new("stopped")),
        ExitReason::Halted(why) => {
            Err(Failure::setup(Code::NodeHalted, "the node has halted", why))
        }
        ExitReason::JoinFailed(error) => Err(error),
        ExitReason::Restart => {
            let note = format!("{}; start the node again", restart());
            Err(Failure::setup(
                Code::NodeHalted,
                "the node cannot restart itself",
                note,
            ))
        }
    }
}

/// Runs the same command again in this process, and returns only after a failure.
///
/// A stalled client can keep the old stores open. A new process image closes them for certain.
fn restart() -> std::io::Error {
    match std::env::current_exe() {
        Ok(binary) => Command::new(binary)
            .args(std::env::args_os().skip(1))
            .exec(),
        Err(error) => error,
    }
}
