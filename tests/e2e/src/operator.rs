//! Questions to a node over plain HTTP, as any tool asks them.

use std::ffi::OsStr;
use std::net::SocketAddr;
use std::process::Output;

use cybermesh_proto::Code;
use rustix::process::{Pid, Resource, Rlimit, Signal, getrlimit, kill_process, setrlimit};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::net::TcpStream;
use tokio::process::Command;

use crate::error::ensure;
use crate::{TestCluster, TestError};

/// The lines of an answer, head and all: a stream has no end.
pub(crate) async fn get(address: SocketAddr, path: &str) -> Result<Lines<BufReader<TcpStream>>, TestError> {
    let mut stream = TcpStream::connect(address).await?;
    let question = format!("GET {path} HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\n\r\n");
    stream.write_all(question.as_bytes()).await?;
    Ok(BufReader::new(stream).lines())
}

/// One of a node's metrics.
pub(crate) async fn metric(cluster: &TestCluster, index: usize, name: &str) -> Result<u64, TestError> {
    let missing = || TestError::Violation(format!("{} does not count {name}", cluster.name(index)));
    let node = cluster.local.nodes.get(index).ok_or_else(missing)?;
    let mut lines = get(node.plan.admin, "/metrics").await?;
    while let Some(line) = lines.next_line().await? {
        if let Some(number) = line.strip_prefix(name).and_then(|rest| rest.strip_prefix(' ')) {
            return number.trim().parse().map_err(|_| missing());
        }
    }
    Err(missing())
}

/// The most records of sources that some node has before itself, as far as it has looked.
pub(crate) async fn lag(cluster: &TestCluster) -> Result<u64, TestError> {
    let mut most = 0;
    for index in 0..cluster.n() {
        most = most.max(metric(cluster, index, "cybermesh_bus_source_lag").await?);
    }
    Ok(most)
}

/// Runs a command, demands that it succeeds, and gives what it says.
pub(crate) async fn run_cli<S: AsRef<OsStr>>(
    cluster: &TestCluster,
    arguments: &[S],
) -> Result<String, TestError> {
    let done: Output = Command::new(&cluster.program)
        .args(arguments)
        .env("CYBERMESH_HOME", &cluster.local.folder)
        .output()
        .await?;
    let output =
        [done.stdout, done.stderr].map(|output| String::from_utf8_lossy(&output).into_owned()).concat();
    let command_line =
        || arguments.iter().map(|word| word.as_ref().to_string_lossy()).collect::<Vec<_>>().join(" ");
    ensure(done.status.success(), || {
        format!("`cybermesh {}` ended with {}: {output}", command_line(), done.status)
    })?;
    Ok(output)
}

/// The newest term, and the node whose it is, by what nodes say.
pub(crate) fn publisher(cluster: &TestCluster) -> Option<(u64, usize)> {
    let term = |index: usize| {
        let lines = cluster.log_lines(index, "\"publisher_term_started\"");
        let (_, after) = lines.last()?.split_once("\"term\":")?;
        after.split(|c: char| !c.is_ascii_digit()).next()?.parse::<u64>().ok()
    };
    cluster.running().filter_map(|index| Some((term(index)?, index))).max()
}

/// Stops the node that publishes, wherever in its work it is.
pub(crate) fn pause_publisher(cluster: &TestCluster) -> Result<usize, TestError> {
    let (_, index) = publisher(cluster).ok_or_else(|| TestError::Violation("nobody publishes".into()))?;
    signal(cluster, index, Signal::STOP)?;
    Ok(index)
}

/// Sends a signal to a node's process.
pub(crate) fn signal(cluster: &TestCluster, index: usize, signal: Signal) -> Result<(), TestError> {
    let pid = cluster.local.nodes.get(index).and_then(|node| node.pid());
    let pid = pid.and_then(|pid| Pid::from_raw(pid.try_into().ok()?));
    ensure(pid.is_some(), || format!("{} does not run", cluster.name(index)))?;
    pid.map_or(Ok(()), |pid| Ok(kill_process(pid, signal).map_err(std::io::Error::from)?))
}

/// Memory of a process, as Linux tells it: what is resident now, or the most that ever was.
pub(crate) fn memory_mb(pid: u32, which: &str) -> Result<f64, TestError> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status.lines().find_map(|line| line.strip_prefix(which));
    let kib = line.and_then(|line| line.split_whitespace().next()?.parse::<f64>().ok());
    Ok(kib.unwrap_or_default() * 1024.0 / 1e6)
}

/// Thousands of connections are as many open files.
pub(crate) fn raise_file_limit() -> Result<(), TestError> {
    let files = getrlimit(Resource::Nofile);
    let raised = setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files });
    Ok(raised.map_err(std::io::Error::from)?)
}

/// A change on its way: written, signed by two administrators, handed in.
pub(crate) async fn govern(cluster: &TestCluster, change: &[&str]) -> Result<(), TestError> {
    // Heights only grow: each change has a file of its own.
    let height = cluster.height().await;
    let until = (height + 100_000).to_string();
    let chain = cluster.local.chain.to_string();
    let file = path(cluster, &format!("change-{height}.gov"));
    let terms = ["--reason", "the rig tries it", "--until", &until, "--genesis", &chain, "--out", &file];
    run_cli(cluster, &[change, &terms].concat()).await?;
    for key in cluster.local.administrators.iter().take(2) {
        run_cli(cluster, &["gov", "sign", &file, "--key", &key.display().to_string()]).await?;
    }
    let result = run_cli(cluster, &["gov", "submit", &file]).await?;
    ensure(result.contains(Code::GovernanceApplied.name()), || format!("a change was not applied: {result}"))
}

pub(crate) fn path(cluster: &TestCluster, name: &str) -> String {
    cluster.local.folder.join(name).display().to_string()
}
