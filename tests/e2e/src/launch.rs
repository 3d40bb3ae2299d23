//! Starts the clusters of all Rust tests, each in a temporary folder. Dropping a cluster ends its processes.

use std::io::{self, BufRead as _, BufReader};
use std::ops::{Deref, DerefMut};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use cybermesh_client::Endpoints;
use cybermesh_local::LocalCluster;
use cybermesh_server::home::ClusterPlan;
use cybermesh_support::reserve_ports;
use tempfile::TempDir;

use crate::TestError;
use crate::error::ensure;

/// The disk reserve of the nodes in MiB, which is small enough for a test machine.
pub(crate) const RESERVE_MIB: u64 = 256;

/// Returns the plan of `nodes` nodes on ports of their own, with these settings.
#[must_use]
pub fn plan(nodes: u16, settings: &[(&str, &str)]) -> ClusterPlan {
    let mut plan = ClusterPlan::local(nodes, reserve_ports());
    plan.settings.push(("storage.reserve_mib".into(), RESERVE_MIB.to_string()));
    plan.settings.extend(settings.iter().map(|&(name, value)| (name.into(), value.into())));
    plan
}

/// A cluster whose nodes the test starts and kills.
pub struct Nodes {
    local: LocalCluster,
    pub(crate) scratch: TempDir,
}

/// Creates the homes of a plan. No node runs yet.
pub fn nodes(program: impl AsRef<Path>, plan: &ClusterPlan) -> Result<Nodes, TestError> {
    let scratch = TempDir::new()?;
    let local = LocalCluster::make(&scratch.path().join("cluster"), program.as_ref(), plan)?;
    Ok(Nodes { local, scratch })
}

impl Deref for Nodes {
    type Target = LocalCluster;

    fn deref(&self) -> &LocalCluster {
        &self.local
    }
}

impl DerefMut for Nodes {
    fn deref_mut(&mut self) -> &mut LocalCluster {
        &mut self.local
    }
}

/// A cluster that `cybermesh dev` runs.
pub struct Dev {
    /// The parent of the nodes, with which they exit.
    pub process: Child,
    /// The user's state folder, which contains the folder `cluster`.
    pub folder: TempDir,
    /// The addresses of the nodes and the broker.
    pub endpoints: Endpoints,
    /// The output up to the last suggested command.
    pub printed: String,
}

/// Runs `cybermesh dev` with these options, and returns when the cluster is ready.
pub fn dev(program: &str, options: &[&str]) -> Result<Dev, TestError> {
    let folder = TempDir::new()?;
    let home = folder.path().join("cluster");
    let mut command = Command::new(program);
    command.args(["dev", "--port", &reserve_ports().to_string(), "--dir"]).arg(&home).args(options);
    let mut process = command.env("XDG_STATE_HOME", folder.path()).stdout(Stdio::piped()).spawn()?;

    let mut stdout = BufReader::new(process.stdout.take().ok_or_else(|| io::Error::other("no pipe"))?);
    let mut printed = String::new();
    let last =
        if options.contains(&"--demo") { "cybermesh event list --timeline" } else { "cybermesh bench" };
    while !printed.contains(last) {
        ensure(stdout.read_line(&mut printed)? > 0, || format!("dev exited early: {printed}"))?;
    }
    // A thread drains the remaining output, because a full pipe would block the process.
    std::thread::spawn(move || io::copy(&mut stdout, &mut io::sink()));

    let endpoints =
        Endpoints::from_json(&std::fs::read(home.join(Endpoints::FILE))?).map_err(io::Error::other)?;
    Ok(Dev { process, folder, endpoints, printed })
}

impl Drop for Dev {
    fn drop(&mut self) {
        drop(self.process.kill());
        drop(self.process.wait());
    }
}
