//! The small program `cybermesh-agent`, which is `cybermesh agent` without the commands of administrators.

use std::io::Write as _;
use std::process::ExitCode;

use clap::Parser;
use cybermesh_agent::{HostCommand, RunArgs};
use cybermesh_service::Failure;

/// Enforce the proven rules of a CyberMesh cluster on this host.
#[derive(Parser)]
#[command(version, after_help = "Example:\n  cybermesh-agent --join edge.ticket --nftables")]
struct Cli {
    #[command(flatten)]
    run: RunArgs,
    #[command(subcommand)]
    command: Option<HostCommand>,
}

fn main() -> ExitCode {
    cybermesh_keys::install_fast_hasher();
    cybermesh_service::tls::choose_tls();
    // A task that panics must not leave a half-alive agent.
    std::panic::set_hook(Box::new(|panic| {
        drop(writeln!(std::io::stderr(), "error: internal error; please report this line: {panic}"));
        std::process::exit(1);
    }));
    match run(Cli::parse()) {
        Ok(exit) => exit,
        Err(failure) => {
            eprintln!("{}", failure.explanation());
            ExitCode::from(failure.exit as u8)
        }
    }
}

fn run(Cli { run, command }: Cli) -> Result<ExitCode, Failure> {
    let Some(command) = command else { return cybermesh_agent::run(run).map(|()| ExitCode::SUCCESS) };
    let report = command.run(run.home())?;
    write!(std::io::stdout(), "{report}")
        .map_err(|error| Failure::file("standard output".as_ref(), &error))?;
    Ok(report.exit.map_or(ExitCode::SUCCESS, |exit| ExitCode::from(exit as u8)))
}
