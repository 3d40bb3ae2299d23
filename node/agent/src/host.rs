//! The commands on the agent's host: `enrol`, `pause`, `resume` and `status`. Only the first needs a
//! node.
//!
//! A running agent reads the pause from its home. While no agent runs, the command itself gives the
//! stored rules to the outputs of the last run. In another user's home, it gives them only to
//! nftables.

use std::path::Path;
use std::time::Duration;

use cybermesh_client::Backoff;
use cybermesh_proto::message::FAILURES_MAX;
use cybermesh_service::process::block_on;
use cybermesh_service::time::{duration_ms, format_duration, now_ms, utc_from_ms};
use cybermesh_service::{Exit, Failure, InvalidValue};
use prometheus::Registry;
use tokio::time::Instant;

use crate::enforcer::describe_failure;
use crate::enrolment::{AFTER_REMOVAL, END_BLOCKS};
use crate::home::{Home, OUTPUTS, STATUS, dropping_damage};
use crate::membership::{Member, Membership};
use crate::outputs::Outputs;
use crate::report::Report;
use crate::run::LastOutputs;
use crate::setup::Enrol;
use crate::status::Status;
use crate::stored;

/// A pause lasts at most 30 days, so that a forgotten pause ends.
const PAUSE_MAX_MS: u64 = 30 * 86_400_000;
/// A running agent gets 30 s to confirm, which covers the largest set of rules and a slow
/// `--reload`.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(30);

/// A command for the agent of this host.
#[derive(clap::Subcommand)]
pub enum HostCommand {
    /// Enroll this host with a ticket and start its services.
    ///
    /// A ticket created with --detect also registers a host key, which the gateway uses to report
    /// attacks from this host's logs. The ticket file is deleted afterward. If the command fails,
    /// run it again.
    Enrol(Enrol),
    /// Temporarily stop enforcing bans on this host. Works without a node.
    Pause {
        /// How long to pause, such as 15m (at most 30d).
        #[arg(long, value_name = "DURATION", value_parser = pause_ms)]
        ttl: u64,
    },
    /// Resume enforcing bans on this host.
    Resume,
    /// Show what this host's agent is enforcing.
    Status {
        /// Fail unless the agent is running and enrolled, has received a fresh proof since it
        /// started, and has no failing outputs.
        #[arg(long)]
        ready: bool,
    },
}

fn pause_ms(text: &str) -> Result<u64, InvalidValue> {
    match duration_ms(text)? {
        ttl_ms @ ..=PAUSE_MAX_MS => Ok(ttl_ms),
        _ => Err(InvalidValue("a pause lasts at most 30d")),
    }
}

impl HostCommand {
    /// Runs the command for the agent with this home. The call blocks, and may change the working
    /// directory.
    pub fn run(&self, home: &Path) -> Result<Report, Failure> {
        let open = || -> Result<_, Failure> {
            let home = Home::open(home)?;
            Ok((Member::read(&home)?.membership, home))
        };
        let until_ms = match self {
            Self::Enrol(enrol) => return enrol.run(home),
            Self::Pause { ttl } => now_ms().saturating_add(*ttl),
            Self::Resume => 0,
            Self::Status { ready } => {
                let (membership, home) = open()?;
                return status(&home, &membership, *ready);
            }
        };
        let (membership, home) = open()?;
        home.pause(until_ms)?;
        let failures = block_on(take_effect(&home, &membership, until_ms))?;
        let headline = match until_ms {
            0 => format!("{} blocks again", membership.path),
            _ => format!(
                "{} blocks nothing until {}",
                membership.path,
                utc_from_ms(until_ms)
            ),
        };
        Ok(Report {
            headline,
            fields: failures_field(failures).into_iter().collect(),
            exit: None,
        })
    }
}

/// Returns when the outputs have the pause, with their failures.
async fn take_effect(
    home: &Home,
    membership: &Membership,
    until_ms: u64,
) -> Result<Vec<String>, Failure> {
    let deadline = Instant::now() + CONFIRM_TIMEOUT;
    let mut backoff = Backoff::default();
    loop {
        if let Some(_lock) = home.try_lock()? {
            return apply_alone(home, membership, until_ms).await;
        }
        let status = Status::read(home, membership.ticket.genesis);
        if status.paused_until_ms == home.paused_until_ms(now_ms()) {
            return Ok(status.failures);
        }
        if Instant::now() >= deadline {
            let what = "the change is stored, but the running agent has not confirmed it";
            let remedy = "read the agent's log, or stop the agent and repeat the command";
            return Err(Failure::unhealthy(what, remedy));
        }
        backoff.wait().await;
    }
}

async fn apply_alone(
    home: &Home,
    membership: &Membership,
    until_ms: u64,
) -> Result<Vec<String>, Failure> {
    let Some(LastOutputs {
        directory,
        mut outputs,
    }) = home.read_json(OUTPUTS)?
    else {
        return Ok(Vec::new());
    };
    // The file names commands and paths, which another user must not choose for this one.
    let mut skips_files = false;
    if home.is_own() {
        std::env::set_current_dir(&directory).map_err(|error| Failure::file(&directory, &error))?;
    } else {
        skips_files = outputs.keep_only_nftables();
    }

    let set = dropping_damage(stored::read(home, membership)).unwrap_or_default();
    let addresses = membership.ticket.addresses();
    let outputs = Outputs::start(&outputs, home.path(), addresses, &Registry::new()).await?;
    let applied = outputs
        .for_one_change()
        .apply(&set.rules, &membership.path, until_ms, now_ms())
        .await;
    if skips_files {
        let what = "the change has reached no --file, because no agent runs and the home belongs to another user";
        return Err(Failure::usage(
            what,
            "start the agent to update its files; nftables needs no agent",
        ));
    }

    let failures: Vec<_> = applied.failures.iter().map(describe_failure).collect();
    let status = Status::read(home, membership.ticket.genesis);
    home.write_json(
        STATUS,
        &Status {
            paused_until_ms: until_ms,
            ..status
        },
    )?;
    Ok(failures)
}

fn failures_field(failures: Vec<String>) -> Option<(&'static str, String)> {
    let shown = failures.get(..FAILURES_MAX).unwrap_or(&failures);
    if shown.is_empty() {
        None
    } else {
        Some(("failed", shown.join("; ")))
    }
}

fn status(home: &Home, membership: &Membership, must_be_ready: bool) -> Result<Report, Failure> {
    // A running agent holds the lock of its home.
    let is_running = home.try_lock()?.is_none();
    let status = Status::read(home, membership.ticket.genesis);
    let now_ms = now_ms();
    let paused_until_ms = home.paused_until_ms(now_ms);
    let is_paused = paused_until_ms != 0;
    let is_broken = is_running && status.has_broken_output;
    // An agent that loses the nodes later stays ready, because it still enforces its rules.
    let is_ready = is_running && membership.enrolled && status.has_had_proof;

    let state = if status.is_removed {
        "was removed"
    } else if !is_running {
        "is not running"
    } else if is_broken {
        "has an output that fails"
    } else if is_paused {
        "is paused"
    } else if !membership.enrolled {
        "is enrolling"
    } else if status.has_fresh_proof() {
        "is running"
    } else {
        "is running without a fresh proof"
    };

    let mut fields = enforcement_fields(&status, paused_until_ms, now_ms);
    if let Some(field) = failures_field(status.failures) {
        fields.push(field);
    }

    // The file outlives the agent, so these facts about its connection hold only while it runs.
    if is_running {
        let connection = [
            ("node", status.node),
            ("reachability", status.reachability),
            ("problem", status.problem),
        ];
        for (label, text) in connection {
            if let Some(text) = text {
                fields.push((label, text));
            }
        }
    }

    let acknowledged = match status.acknowledged {
        Some((height, at_ms)) => format!("height {height}, {}", ago(at_ms, now_ms)),
        None => "not yet".into(),
    };
    fields.push(("acknowledged", acknowledged));

    // The host of a removed agent keeps each rule until it expires, unless a pause ends the blocks.
    if status.is_removed && !is_paused {
        fields.push(("warning", AFTER_REMOVAL.into()));
        fields.push(("do", END_BLOCKS.into()));
    }

    let exit = if is_broken || (must_be_ready && !is_ready) {
        Some(Exit::Unhealthy)
    } else {
        None
    };
    Ok(Report {
        headline: format!("{} {state}", membership.path),
        fields,
        exit,
    })
}

/// Describes the rules that the agent enforces, and any pause or kill switch that suspends them.
fn enforcement_fields(
    status: &Status,
    paused_until_ms: u64,
    now_ms: u64,
) -> Vec<(&'static str, String)> {
    let mut fields = vec![("rules", status.rules.to_string())];
    if status.proof_ms != 0 {
        fields.push(("height", status.height.to_string()));
        fields.push(("proven", ago(status.proof_ms, now_ms)));
    }
    if !status.outputs.is_empty() {
        fields.push(("outputs", status.outputs.join(", ")));
    }

    if paused_until_ms != 0 {
        // The home has the requested pause, and the status has the pause that the outputs have got.
        let note = if status.paused_until_ms == paused_until_ms {
            ""
        } else {
            ", but not yet in all outputs"
        };
        fields.push((
            "paused until",
            format!("{}{note}", utc_from_ms(paused_until_ms)),
        ));
    }

    let mut switches = Vec::new();
    for (scope, until_ms) in &status.kill_switches {
        if *until_ms > now_ms {
            switches.push(format!("for {scope} until {}", utc_from_ms(*until_ms)));
        }
    }
    if !switches.is_empty() {
        let text = format!(
            "automatic rules and deny lists are suspended {}",
            switches.join(", and ")
        );
        fields.push(("kill switch", text));
    }
    fields
}

fn ago(then_ms: u64, now_ms: u64) -> String {
    format!("{} ago", format_duration(now_ms.saturating_sub(then_ms)))
}
