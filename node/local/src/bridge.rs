//! The bridge process beside a node of a local cluster.

use std::fs::{self, OpenOptions};
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};

use cybermesh_client::Endpoints;
use cybermesh_proto::access::BRIDGE_ROLE;
use cybermesh_server::home::{ClientPlan, NodePlan};
use rustix::process::{Pid, Signal, kill_process};

/// The file in a bridge's directory that receives the bridge's output.
const LOG_FILE: &str = "bridge.log";

/// Returns the clients `bridge-1`, `bridge-2` and so on for the plan of a cluster, one for each
/// node.
#[must_use]
pub fn bridge_clients(nodes: usize) -> Vec<ClientPlan> {
    (0..nodes)
        .map(|index| ClientPlan::new(&name(index), BRIDGE_ROLE))
        .collect()
}

fn name(index: usize) -> String {
    format!("bridge-{}", index + 1)
}

/// A bridge of a local cluster. Dropping the bridge kills its process.
pub struct LocalBridge {
    /// The bridge's directory. The directory has a credential if the cluster's plan has the
    /// [`bridge_clients`].
    pub home: PathBuf,
    /// The address of `/metrics`, one port above the admin port of the node.
    pub metrics: SocketAddr,
    /// Further options of `cybermesh bridge` for the next start, such as `--broker` and `--group`.
    pub arguments: Vec<String>,
    /// The name of the node at which the bridge begins.
    node: String,
    child: Option<Child>,
}

impl LocalBridge {
    /// Describes the bridge of a node, without starting it.
    pub fn new(directory: &Path, index: usize, node: &NodePlan) -> Self {
        Self {
            home: directory.join(name(index)),
            metrics: SocketAddr::from((Ipv4Addr::LOCALHOST, node.admin.port().saturating_add(1))),
            arguments: Vec::new(),
            node: node.name.clone(),
            child: None,
        }
    }

    /// Starts the process, unless it is running.
    pub fn start(&mut self, binary: &Path, endpoints: &Endpoints) -> io::Result<()> {
        if self.child.is_some() {
            return Ok(());
        }
        fs::create_dir_all(&self.home)?;
        endpoints.write(&self.home)?;
        let log_file = OpenOptions::new()
            .create(true)
            .append(true)
            .open(self.log_file())?;

        // The user's variables may name another cluster, or a credential with more rights.
        let variables = std::env::vars_os()
            .filter(|(name, _)| !name.to_string_lossy().starts_with("CYBERMESH_"));
        let child = Command::new(binary)
            .args(["bridge", "--until-stdin-closes", "--node", &self.node])
            .args(["--metrics", &self.metrics.to_string()])
            .args(&self.arguments)
            .env_clear()
            .envs(variables)
            .env("CYBERMESH_HOME", &self.home)
            .stdin(Stdio::piped())
            .stdout(log_file.try_clone()?)
            .stderr(log_file)
            .spawn()?;
        self.child = Some(child);
        Ok(())
    }

    /// Returns the process id of a running bridge.
    #[must_use]
    pub fn pid(&self) -> Option<u32> {
        self.child.as_ref().map(Child::id)
    }

    /// Returns the path of the log file, which covers all starts of the bridge.
    #[must_use]
    pub fn log_file(&self) -> PathBuf {
        self.home.join(LOG_FILE)
    }

    /// Sends a signal to the bridge, if it is running.
    pub fn signal(&self, signal: Signal) -> io::Result<()> {
        let Some(child) = &self.child else {
            return Ok(());
        };
        Ok(kill_process(Pid::from_child(child), signal)?)
    }

    /// Stops the bridge with SIGTERM, and waits until the process has left its groups and exited.
    pub fn stop(&mut self) -> io::Result<()> {
        self.end(Signal::TERM)
    }

    /// Kills the bridge with SIGKILL, and waits for the process to exit.
    pub fn kill(&mut self) -> io::Result<()> {
        self.end(Signal::KILL)
    }

    fn end(&mut self, signal: Signal) -> io::Result<()> {
        self.signal(signal)?;
        let Some(mut child) = self.child.take() else {
            return Ok(());
        };
        child.wait().map(drop)
    }

    /// Reaps the process if it has exited by itself, and returns its exit status.
    pub fn take_exited(&mut self) -> Option<ExitStatus> {
        let status = self.child.as_mut()?.try_wait().ok()??;
        self.child = None;
        Some(status)
    }
}

impl Drop for LocalBridge {
    fn drop(&mut self) {
        // An error means that the process has already exited.
        drop(self.kill());
    }
}
