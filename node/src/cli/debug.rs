//! `cybermesh debug bundle`: what somebody who helps needs to know of a node, in one file.
//!
//! **Holds no secret**: keys and passphrases are in files of their own, which are named and not read; events are not in it. Names and
//! addresses are: read it before you hand it on.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use serde_json::{Value, json};

use super::failure::Failure;
use super::node_home::NodeHome;
use super::output::Answer;
use super::{config, doctor, files, health};
use crate::config::Config;
use crate::time::{now_ms, utc_from_ms};

#[derive(Subcommand)]
pub(super) enum Command {
    /// Write settings, checks, standing and metrics of a node into one file, without any secret.
    Bundle(Bundle),
}

#[derive(Args)]
pub(super) struct Bundle {
    #[command(flatten)]
    home: NodeHome,
    /// The new file; `-` prints it.
    #[arg(long, default_value = "cybermesh-debug.json")]
    to: PathBuf,
}

pub(super) fn run(command: &Command) -> Result<Answer, Failure> {
    let Command::Bundle(Bundle { home, to }) = command;
    let home = home.folder()?;
    // Without settings there is still something to tell: that, and why, is what the checks say.
    let admin = Config::load(&home.join("config.toml"), &[]).ok().map(|config| config.admin.listen);
    let metrics = admin.and_then(|admin| health::get(admin, "/metrics").ok()).unwrap_or_default();
    let bundle = json!({
        "version": env!("CARGO_PKG_VERSION"),
        "written": utc_from_ms(now_ms()),
        "system": {
            "os": std::env::consts::OS,
            "architecture": std::env::consts::ARCH,
            "cores": std::thread::available_parallelism().map_or(0, usize::from),
        },
        "doctor": doctor::examine(home).to_json(),
        "settings": config::show(home, &[]).map_or(Value::Null, |answer| answer.to_json()),
        "standing": admin.and_then(|admin| health::readiness(admin).ok()),
        "metrics": metrics.lines().filter(|line| !line.starts_with('#')).collect::<Vec<_>>(),
    });
    files::create(to, format!("{bundle:#}\n").as_bytes())?;
    if to.as_os_str() == "-" {
        return Ok(Answer::empty());
    }
    Ok(Answer::new(format!("{} is written", to.display()))
        .field("holds", "names and addresses, no key and no event"))
}
