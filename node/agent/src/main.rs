//! The small binary `cybermesh-agent`, which is `cybermesh agent` without the commands of
//! administrators.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::LazyLock;

use clap::{CommandFactory as _, Parser};
use cybermesh_agent::{HostCommand, RunArgs};
use cybermesh_service::Failure;

/// The answer to `--version`.
static VERSION: LazyLock<String> =
    LazyLock::new(|| cybermesh_service::process::version_with_hooks(&[]));

/// Enforce a CyberMesh cluster's verified rules on this host.
#[derive(Parser)]
#[command(version = VERSION.as_str(), after_help = "Example:\n  cybermesh-agent enrol edge.ticket")]
struct Cli {
    #[command(flatten)]
    run: RunArgs,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(clap::Subcommand)]
enum Command {
    #[command(flatten)]
    Host(HostCommand),
    /// Write the man pages.
    Man {
        /// Directory to write the man pages to.
        #[arg(long)]
        dir: PathBuf,
    },
    /// Generate a shell completion script.
    Completions {
        /// The shell to generate the script for.
        shell: clap_complete::Shell,
    },
}

fn main() -> ExitCode {
    cybermesh_keys::install_fast_hasher();
    cybermesh_service::tls::choose_tls();
    cybermesh_service::process::exit_on_panic();
    match run(Cli::parse()) {
        Ok(exit) => exit,
        Err(failure) => {
            eprintln!("{}", failure.explanation());
            ExitCode::from(failure.exit as u8)
        }
    }
}

fn run(Cli { run, command }: Cli) -> Result<ExitCode, Failure> {
    let mut text = Vec::new();
    let mut exit = None;
    match command {
        None => cybermesh_agent::run(run)?,
        Some(Command::Man { dir }) => {
            write_pages(&dir).map_err(|error| Failure::file(&dir, &error))?
        }
        Some(Command::Completions { shell }) => {
            clap_complete::generate(shell, &mut Cli::command(), "cybermesh-agent", &mut text);
        }
        Some(Command::Host(command)) => {
            let report = command.run(run.home())?;
            text = report.to_string().into_bytes();
            exit = report.exit;
        }
    }
    std::io::stdout()
        .write_all(&text)
        .map_err(|error| Failure::file("standard output".as_ref(), &error))?;
    Ok(exit.map_or(ExitCode::SUCCESS, |exit| ExitCode::from(exit as u8)))
}

/// The pages are in section 8, because those of `cybermesh agent` have the same names in section 1.
fn write_pages(dir: &Path) -> std::io::Result<()> {
    std::fs::create_dir_all(dir)?;
    let mut root = Cli::command().disable_help_subcommand(true);
    root.build();
    for command in root.get_subcommands().chain([&root]) {
        clap_mangen::Man::new(command.clone())
            .section("8")
            .generate_to(dir)?;
    }
    Ok(())
}
