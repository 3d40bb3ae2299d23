//! The small binary `cybermesh-gateway`, which is `cybermesh gateway --host` for hosts without the
//! validator's package.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;
use cybermesh_producer::host::DEFAULT_HOME;
use cybermesh_service::InvalidValue;
use cybermesh_service::logs::{self, Levels, LogFormat};
use cybermesh_service::process::{VERSION, exit_on_panic};

/// Report attacks found in this host's logs to a CyberMesh cluster, using the host key.
#[derive(Parser)]
#[command(version = VERSION, after_help = "Set up the directory with `cybermesh-agent enrol TICKET`.")]
struct Cli {
    /// Directory containing host.key and gateway.toml.
    #[arg(long, value_name = "DIR", default_value = DEFAULT_HOME)]
    host: PathBuf,
    /// Serve /metrics on this address, without authentication.
    #[arg(long, value_name = "IP:PORT")]
    metrics: Option<SocketAddr>,
    /// Log level: `error`, `warn`, `info` or `debug`.
    #[arg(long, default_value = "info", value_name = "LEVEL", value_parser = levels)]
    log: Levels,
}

fn levels(text: &str) -> Result<Levels, InvalidValue> {
    Levels::from_text(text).ok_or(InvalidValue("use error, warn, info or debug"))
}

fn main() -> ExitCode {
    cybermesh_keys::install_fast_hasher();
    cybermesh_service::tls::choose_tls();
    exit_on_panic();

    let Cli { host, metrics, log } = Cli::parse();
    let ended = logs::start(&log, LogFormat::Json)
        .and_then(|_| cybermesh_gateway::serve_host(&host, metrics));
    match ended {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            eprintln!("{}", failure.explanation());
            ExitCode::from(failure.exit as u8)
        }
    }
}
