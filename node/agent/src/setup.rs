//! `enrol`: turns a ticket into a protected host, with an agent and a gateway.
//!
//! Each step can be repeated. The ticket goes last, so an interrupted command can always run again.

use std::fs;
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::process::Command;

use cybermesh_producer::host::{self, HostKey};
use cybermesh_service::Failure;
use cybermesh_service::files::replace_private;
use cybermesh_service::process::block_on;

use crate::args::{DEFAULT_HOME, RecordArgs};
use crate::enrolment::enrol_as;
use crate::membership::read_ticket;
use crate::report::Report;

/// The options of `enrol`.
#[derive(clap::Args)]
pub struct Enrol {
    /// Path to the ticket file.
    ticket: PathBuf,
    /// Directory for the gateway's key and settings.
    ///
    /// The key file gets the same owner as the directory.
    #[arg(long, value_name = "DIR", default_value = host::DEFAULT_HOME, hide_short_help = true)]
    gateway_home: PathBuf,
    /// Don't delete the ticket file, for example if a provisioning system manages it.
    ///
    /// Anyone with a valid ticket can enroll several hosts, which together can trigger tenant-wide
    /// bans.
    #[arg(long)]
    keep_ticket: bool,
    #[command(flatten)]
    record: RecordArgs,
}

impl Enrol {
    pub(crate) fn run(&self, home: &Path) -> Result<Report, Failure> {
        let ticket = read_ticket(&self.ticket)?;
        let member = block_on(enrol_as(
            home,
            &ticket,
            self.record.name(),
            &self.record.attributes,
        ))?;

        let mut fields = vec![("agent", home.display().to_string())];
        let mut units = vec!["cybermesh-agent.service"];
        if let Some(key) = member.host_key() {
            write_key(&self.gateway_home, &key)
                .map_err(|error| Failure::file(&self.gateway_home, &error))?;
            fields.push(("gateway", self.gateway_home.display().to_string()));
            fields.push(("detects", key.detect.join(", ")));
            if self.gateway_home == Path::new(host::DEFAULT_HOME) {
                units.push("cybermesh-gateway.service");
            }
        } else if !ticket.info.detect.is_empty() {
            return Err(Failure::usage(
                format!(
                    "{} has enrolled before, and has no host key",
                    member.membership.path
                ),
                "remove the agent with `cybermesh agent remove`, delete its home, and run the command again",
            ));
        }

        if home == Path::new(DEFAULT_HOME) && Path::new("/run/systemd/system").is_dir() {
            start(&units)?;
            fields.push(("started", units.join(", ")));
        } else {
            fields.push((
                "run",
                format!("cybermesh-agent --home {} --nftables", home.display()),
            ));
            if !member.membership.ticket.detect.is_empty() {
                fields.push((
                    "and",
                    format!("cybermesh-gateway --host {}", self.gateway_home.display()),
                ));
            }
        }

        // A pipe, such as /dev/stdin, leaves nothing behind.
        if !self.keep_ticket && fs::symlink_metadata(&self.ticket).is_ok_and(|file| file.is_file())
        {
            fs::remove_file(&self.ticket).map_err(|error| Failure::file(&self.ticket, &error))?;
            fields.push(("deleted", self.ticket.display().to_string()));
        }
        Ok(Report {
            headline: format!("{} is enrolled", member.membership.path),
            fields,
            exit: None,
        })
    }
}

/// Writes the key for the user who owns the directory.
fn write_key(directory: &Path, key: &HostKey) -> io::Result<()> {
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(directory)?;
    let owner = fs::metadata(directory)?.uid();
    replace_private(
        &directory.join(HostKey::FILE),
        &serde_json::to_vec_pretty(key)?,
        owner,
    )
}

fn start(units: &[&str]) -> Result<(), Failure> {
    for verb in ["enable", "restart"] {
        let done = Command::new("systemctl").arg(verb).args(units).output();
        let done = done.map_err(|error| Failure::file("systemctl".as_ref(), &error))?;
        if !done.status.success() {
            let cause = String::from_utf8_lossy(&done.stderr);
            return Err(Failure::usage(
                format!(
                    "the host is enrolled, but its services have not started: {}",
                    cause.trim()
                ),
                "install the package cybermesh-agent, which has the units, and run the command again",
            ));
        }
    }
    Ok(())
}
