//! The processes that run beside the nodes of a scenario, and the tools that Debian's packages
//! provide.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use cybermesh_harness::Process;
use cybermesh_support::Wait;
use rustix::process::Signal;

use crate::TestError;
use crate::error::ensure;

/// Returns the directory into which `scripts/unpack.sh` has unpacked a set of tools.
pub(crate) fn unpacked(set: &str) -> Result<PathBuf, TestError> {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../../scripts/unpack.sh");
    let found = Command::new(script).arg(set).output()?;
    ensure(found.status.success(), || {
        String::from_utf8_lossy(&found.stderr).into_owned()
    })?;
    Ok(String::from_utf8_lossy(&found.stdout).trim().into())
}

/// Returns a command whose binary and libraries are looked for in an [`unpacked`] directory first.
pub(crate) fn command_in(tree: &Path, binary: &str) -> Command {
    let (tree, triple) = (
        tree.display(),
        format!("{}-linux-gnu", std::env::consts::ARCH),
    );
    let path = std::env::var("PATH").unwrap();
    let mut command = Command::new(binary);
    command.env("PATH", format!("{tree}/usr/bin:{tree}/usr/sbin:{path}"));
    command.env(
        "LD_LIBRARY_PATH",
        format!("{tree}/usr/lib/{triple}:{tree}/lib/{triple}"),
    );
    command
}

/// The running processes, by name. They share a working directory. Dropping the value ends them.
pub(crate) struct Processes {
    directory: PathBuf,
    running: BTreeMap<String, Process>,
}

impl Processes {
    pub(crate) fn new(directory: &Path) -> Self {
        Self {
            directory: directory.to_owned(),
            running: BTreeMap::new(),
        }
    }

    /// Starts a process, which gets SIGTERM when the calling thread ends. The output goes to
    /// `NAME.log`.
    pub(crate) fn spawn(&mut self, name: &str, command: &Command, end: Signal) {
        let mut wrapped = Command::new("setpriv");
        wrapped
            .args(["--pdeathsig", "TERM"])
            .arg(command.get_program())
            .args(command.get_args());
        for (variable, value) in command.get_envs() {
            match value {
                Some(value) => wrapped.env(variable, value),
                None => wrapped.env_remove(variable),
            };
        }
        wrapped.current_dir(&self.directory).stdin(Stdio::null());

        let process =
            Process::spawn_with_log(&mut wrapped, &self.directory.join(format!("{name}.log")));
        self.running
            .insert(name.to_owned(), process.ending_with(end));
    }

    /// Ends a process with the signal that [`Self::spawn`] got.
    pub(crate) fn kill(&mut self, name: &str) {
        self.running.remove(name);
    }

    /// Ends a process with SIGTERM, as systemd does, and checks that it exits without an error.
    pub(crate) fn stop(&mut self, name: &str) -> Result<(), TestError> {
        let process = self.running.remove(name);
        let status = process
            .ok_or_else(|| TestError::Violation(format!("{name} is not running")))?
            .stop(Signal::TERM);
        ensure(status.success(), || {
            format!("{name} ended with {status}; see {name}.log")
        })
    }

    pub(crate) fn pid(&self, name: &str) -> Result<u32, TestError> {
        let process = self.running.get(name);
        Ok(process
            .ok_or_else(|| TestError::Violation(format!("{name} is not running")))?
            .pid())
    }

    /// Pauses a wait. The call fails when the time is over, or when a process has exited.
    pub(crate) async fn pause(&mut self, wait: &Wait, what: &str) -> Result<(), TestError> {
        ensure(wait.goes_on().await, || {
            format!("timed out waiting until {what}")
        })?;
        for (name, process) in &mut self.running {
            let exit = process.exit_status();
            ensure(exit.is_none(), || {
                format!("{name} exited unexpectedly; see {name}.log")
            })?;
        }
        Ok(())
    }
}
