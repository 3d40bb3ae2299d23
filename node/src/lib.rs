//! The one binary of CyberMesh, as a library: what `main.rs` starts, and what tests and other tools of this repository use.
//!
//! **Promises**: every answer names what it rests on; every refusal names its code, the reason and what to do;
//! exit codes are 0 ok, 1 error, 2 usage, 3 unhealthy, 4 access, 5 not found, 6 verification failed.
//!
//! This crate may know every other room, and no room knows it.

pub mod admin;
pub mod api;
pub mod audit;
mod bench;
mod bus;
mod chain;
mod cli;
pub mod client;
pub mod config;
pub mod home;
pub mod local;
pub mod logs;
pub mod produce;
pub mod run;
mod setup;
mod time;

use std::io::Write as _;
use std::process::ExitCode;

use clap::Parser as _;

pub use setup::SetupError;

/// Runs the command that the process was started with, and says how it ended.
#[must_use]
pub fn run() -> ExitCode {
    cybermesh_keys::hash_fast();
    end_on_panic();
    choose_tls();
    cli::run(cli::Arguments::parse())
}

/// One provider for all TLS of the process, before anything can choose another. An error says that it is chosen already.
pub fn choose_tls() {
    drop(rustls::crypto::aws_lc_rs::default_provider().install_default());
}

/// A panic is a fault of ours. The process ends at once: nothing half-done goes on. One inside an item of a block is that item's
/// own: the executor catches it and gives the item its code. One over the headers of a record is Kafka's client's, and the reader
/// catches it.
fn end_on_panic() {
    std::panic::set_hook(Box::new(|panic| {
        if cybermesh_executor::is_executing_item() || cybermesh_ingest::kafka::is_decoding_broker_text() {
            return;
        }
        // `println!` and `eprintln!` panic when the reader of a pipe has gone, as `head` does. That is not a fault.
        let message = panic.payload_as_str().unwrap_or_default();
        if message.starts_with("failed printing to") && message.contains("Broken pipe") {
            std::process::exit(cli::EXIT_CLOSED_PIPE.into());
        }
        let place = panic.location().map(ToString::to_string).unwrap_or_default();
        // A second panic would abort the process, so a failed write is ignored.
        drop(writeln!(
            std::io::stderr(),
            "error: internal fault at {place}; nothing was changed after it. Please report this line."
        ));
        std::process::exit(1);
    }));
}
