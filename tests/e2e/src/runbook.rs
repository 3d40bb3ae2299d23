//! Gives each node a binary of its own, and runs the commands of `docs/operating/upgrades.md` as
//! they stand.
//!
//! **Limits**: this module plays `apt` and `systemctl`, so neither a package nor a unit takes part.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use cybermesh_support::Wait;
use rustix::process::Signal;

use crate::error::ensure;
use crate::operator::signal_process;
use crate::{Plan, TestCluster, TestError};

const GUIDE: &str = include_str!("../../../docs/operating/upgrades.md");
/// The home of a node in the guide.
const HOME: &str = "/var/lib/cybermesh/node";
/// The script in the home of a node or a bridge that runs its installed binary.
const INSTALLED: &str = "installed";
/// The newest protocol version of a debug build. The administrators' command line supports it from
/// the start.
pub(crate) const NEWEST: u32 = 3;

/// A binary that can be installed on a node.
#[derive(Clone)]
pub(crate) struct Release {
    pub(crate) binary: PathBuf,
    pub(crate) protocol_max: u32,
    /// Further options of `cybermesh start`.
    pub(crate) options: &'static str,
}

impl Release {
    pub(crate) fn of(binary: &Path, protocol_max: u32) -> Self {
        Self {
            binary: binary.to_owned(),
            protocol_max,
            options: "",
        }
    }

    /// Writes a copy of the binary in which one text replaces another of the same length.
    pub(crate) fn patched(&self, copy: &Path, (old, new): (&str, &str)) -> Result<Self, TestError> {
        let mut sed = Command::new("sed");
        sed.env("LC_ALL", "C")
            .arg(format!("s,{old},{new},g"))
            .arg(&self.binary);
        let is_written = sed.stdout(File::create(copy)?).status()?.success();
        // An open file cannot be executed.
        drop(sed);
        let is_equal = Command::new("cmp")
            .arg("-s")
            .args([copy, &self.binary])
            .status()?
            .success();
        ensure(is_written && !is_equal, || {
            format!("the text {old} cannot be replaced in the binary")
        })?;
        fs::set_permissions(copy, fs::metadata(&self.binary)?.permissions())?;
        Ok(Self::of(copy, self.protocol_max))
    }

    /// Replaces the binary of a node, from its next start on.
    pub(crate) fn install(&self, cluster: &TestCluster, index: usize) -> Result<(), TestError> {
        self.install_in(&home(cluster, index))
    }

    /// Works like [`Self::install`], for the node or the bridge with this home.
    pub(crate) fn install_in(&self, home: &Path) -> Result<(), TestError> {
        let Self {
            binary,
            protocol_max,
            options,
        } = self;
        let script = format!(
            "export CYBERMESH_TEST_PROTOCOL_MAX={protocol_max}\n[ \"$1\" != start ] || set -- \"$@\" {options}\nexec '{}' \"$@\"\n",
            binary.display()
        );
        Ok(fs::write(home.join(INSTALLED), script)?)
    }
}

pub(crate) fn home(cluster: &TestCluster, index: usize) -> PathBuf {
    cluster.local.directory.join(cluster.name(index))
}

/// Returns a plan whose binary is a script in `directory`. If an argument or `CYBERMESH_HOME` is
/// a home with an installed binary, the script runs that binary.
pub(crate) fn with_releases(plan: &Plan, directory: &Path) -> Result<Plan, TestError> {
    let wrapper = directory.join("installed-release");
    let script = format!(
        "for word in \"$@\" \"$CYBERMESH_HOME\"; do \
         [ ! -f \"$word/{INSTALLED}\" ] || . \"$word/{INSTALLED}\"; done\n\
         [ \"$1\" = start ] || export CYBERMESH_TEST_PROTOCOL_MAX={NEWEST}\nexec '{}' \"$@\"\n",
        plan.binary.display()
    );
    write_script(&wrapper, &script)?;
    Ok(Plan {
        binary: wrapper,
        ..plan.clone()
    })
}

/// Writes an executable shell script.
pub(crate) fn write_script(file: &Path, commands: &str) -> Result<(), TestError> {
    fs::write(file, format!("#!/bin/sh\n{commands}"))?;
    Ok(fs::set_permissions(file, Permissions::from_mode(0o755))?)
}

/// Returns the last block of commands below a heading of the guide.
pub(crate) fn block(heading: &str) -> Result<&'static str, TestError> {
    let section = GUIDE
        .split("\n#")
        .find(|section| section.trim_start_matches(['#', ' ']).starts_with(heading));
    let block = section.and_then(|section| section.rsplit_once("```sh\n")?.1.split_once("```"));
    Ok(block
        .ok_or_else(|| TestError::Violation(format!("the guide has no commands below {heading}")))?
        .0)
}

/// Runs commands on the machine of a node, with the package `release` at hand.
pub(crate) async fn follow(
    cluster: &mut TestCluster,
    index: usize,
    commands: &str,
    release: &Release,
) -> Result<(), TestError> {
    for line in commands.lines() {
        match line.strip_prefix("sudo ").unwrap_or(line) {
            "systemctl stop cybermesh" => stop(cluster, index).await?,
            "systemctl start cybermesh" => cluster.start_node(index)?,
            "systemctl restart cybermesh" => {
                stop(cluster, index).await?;
                cluster.start_node(index)?;
            }
            line if line.starts_with("apt install ") => release.install(cluster, index)?,
            line => {
                let line = line.trim_start_matches("-u cybermesh ");
                run(
                    cluster,
                    &line.replace(HOME, &home(cluster, index).display().to_string()),
                )
                .await?;
            }
        }
    }
    Ok(())
}

/// Runs a line beside the administrators' keys. Only `status` may report a node that is not ready.
pub(crate) async fn run(cluster: &TestCluster, line: &str) -> Result<(), TestError> {
    let arguments = line.strip_prefix("cybermesh ");
    let arguments =
        arguments.ok_or_else(|| TestError::Violation(format!("unknown command: {line}")))?;
    let shell = cluster.cli_in(&cluster.local.path("administrators"), "");
    let shell = shell.through(["sh", "-c", &format!("exec \"$0\" {arguments}")]);
    let output = shell
        .env("CYBERMESH_HOME", &cluster.local.directory)
        .run_async()
        .await;
    ensure(
        output.is_ok() || (arguments == "status" && output.code == Some(3)),
        || format!("`{line}` has failed: {output}"),
    )
}

/// Stops a node with SIGTERM, and waits for its end.
pub(crate) async fn stop(cluster: &mut TestCluster, index: usize) -> Result<(), TestError> {
    let Some(pid) = cluster.local.nodes[index].pid() else {
        return Ok(());
    };
    signal_process(pid, Signal::TERM)?;
    let wait = Wait::begin();
    loop {
        if let Some((ended, status)) = cluster.local.take_exited() {
            ensure(ended == index, || {
                format!("{} exited ({status})", cluster.name(ended))
            })?;
            // The call reads the capture of the stopped node.
            return cluster.kill(index);
        }
        ensure(wait.goes_on().await, || {
            format!("{} ignores SIGTERM", cluster.name(index))
        })?;
    }
}
