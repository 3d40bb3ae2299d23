//! Inspects and controls a cluster as an operator would: through HTTP, the CLI, logs, signals and `/proc`.

use std::ffi::OsStr;
use std::net::SocketAddr;
use std::process::Output;
use std::time::{Duration, Instant};

use cybermesh_proto::Code;
use rustix::process::{Pid, Resource, Rlimit, Signal, getrlimit, kill_process, setrlimit};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::net::TcpStream;
use tokio::process::Command;

use crate::error::ensure;
use crate::{TestCluster, TestError};

/// Sends a GET request. The function returns a line reader that includes the headers, since a streamed
/// response never ends.
pub(crate) async fn get(address: SocketAddr, path: &str) -> Result<Lines<BufReader<TcpStream>>, TestError> {
    let mut stream = TcpStream::connect(address).await?;
    let request = format!("GET {path} HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    Ok(BufReader::new(stream).lines())
}

/// Reads one integer metric of a node.
pub(crate) async fn metric(cluster: &TestCluster, index: usize, name: &str) -> Result<u64, TestError> {
    metric_as(cluster, index, name).await
}

/// Reads one metric of a node.
pub(crate) async fn metric_as<T: std::str::FromStr>(
    cluster: &TestCluster,
    index: usize,
    name: &str,
) -> Result<T, TestError> {
    let missing = || TestError::Violation(format!("{} has no metric {name}", cluster.name(index)));
    let node = cluster.local.nodes.get(index).ok_or_else(missing)?;
    metric_at(node.plan.admin, name).await?.ok_or_else(missing)
}

/// Reads one metric of any program. The name includes the labels.
pub(crate) async fn metric_at<T: std::str::FromStr>(
    address: SocketAddr,
    name: &str,
) -> Result<Option<T>, TestError> {
    let mut lines = get(address, "/metrics").await?;
    while let Some(line) = lines.next_line().await? {
        if let Some(number) = line.strip_prefix(name).and_then(|rest| rest.strip_prefix(' ')) {
            return Ok(number.trim().parse().ok());
        }
    }
    Ok(None)
}

/// Returns the certified height of the first node, or 0 without an answer. The call verifies no proof, so
/// polling hardly disturbs a measurement.
pub(crate) async fn certified(cluster: &TestCluster) -> u64 {
    metric(cluster, 0, "cybermesh_engine_certified_height").await.unwrap_or_default()
}

/// Waits until no height has been certified for `rest`.
pub(crate) async fn await_rest(cluster: &mut TestCluster, rest: Duration) -> Result<(), TestError> {
    let mut newest = 0;
    let mut since = Instant::now();
    let rests = async |cluster: &TestCluster| {
        let height = certified(cluster).await;
        if height != newest {
            newest = height;
            since = Instant::now();
        }
        since.elapsed() >= rest
    };
    cluster.until("the chain rests", rests).await
}

/// Replaces a text in the `config.toml` of every node.
pub(crate) fn edit_settings(cluster: &TestCluster, old: &str, new: &str) -> Result<(), TestError> {
    (0..cluster.n()).try_for_each(|index| edit_node_settings(cluster, index, old, new))
}

/// Replaces a text in the `config.toml` of one node.
fn edit_node_settings(cluster: &TestCluster, index: usize, old: &str, new: &str) -> Result<(), TestError> {
    let file = cluster.local.folder.join(cluster.name(index)).join("config.toml");
    let settings = std::fs::read_to_string(&file)?;
    ensure(settings.contains(old), || format!("{} does not contain {old}", file.display()))?;
    Ok(std::fs::write(file, settings.replace(old, new))?)
}

/// Runs a `cybermesh` command as a client of the cluster.
pub(crate) async fn cli<S: AsRef<OsStr>>(cluster: &TestCluster, arguments: &[S]) -> std::io::Result<Output> {
    let mut command = Command::new(&cluster.program);
    command.args(arguments).env("CYBERMESH_HOME", &cluster.local.folder).kill_on_drop(true).output().await
}

/// Runs a `cybermesh` command, checks that it succeeds, and returns its output.
pub(crate) async fn run_cli<S: AsRef<OsStr>>(
    cluster: &TestCluster,
    arguments: &[S],
) -> Result<String, TestError> {
    let done = cli(cluster, arguments).await?;
    let output =
        [done.stdout, done.stderr].map(|output| String::from_utf8_lossy(&output).into_owned()).concat();
    let command_line =
        || arguments.iter().map(|word| word.as_ref().to_string_lossy()).collect::<Vec<_>>().join(" ");
    ensure(done.status.success(), || {
        format!("`cybermesh {}` ended with {}: {output}", command_line(), done.status)
    })?;
    Ok(output)
}

/// Sends a signal to a process.
pub(crate) fn signal_process(pid: u32, signal: Signal) -> Result<(), TestError> {
    let pid = pid.try_into().ok().and_then(Pid::from_raw);
    let pid = pid.ok_or_else(|| std::io::Error::other("invalid process id"))?;
    Ok(kill_process(pid, signal).map_err(std::io::Error::from)?)
}

/// Reads a memory figure of a process from `/proc`, in MB: `VmRSS:` (current) or `VmHWM:` (peak).
pub(crate) fn memory_mb(pid: u32, which: &str) -> Result<f64, TestError> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status.lines().find_map(|line| line.strip_prefix(which));
    let kib = line.and_then(|line| line.split_whitespace().next()?.parse::<f64>().ok());
    Ok(kib.unwrap_or_default() * 1024.0 / 1e6)
}

/// Raises this process's limit on open files, for scenarios with thousands of connections.
pub(crate) fn raise_file_limit() -> Result<(), TestError> {
    let files = getrlimit(Resource::Nofile);
    let raised = setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files });
    Ok(raised.map_err(std::io::Error::from)?)
}

/// Works like [`administer`], and checks that the chain has applied a change.
pub(crate) async fn govern(cluster: &TestCluster, change: &[&str]) -> Result<(), TestError> {
    let result = administer(cluster, change).await?;
    ensure(result.contains(Code::GovernanceApplied.name()), || format!("a change was not applied: {result}"))
}

/// Runs a `cybermesh` command that two administrators sign, and returns its output.
pub(crate) async fn administer(cluster: &TestCluster, words: &[&str]) -> Result<String, TestError> {
    let keys = cluster.local.administrators.iter().take(2).filter_map(|key| key.to_str());
    let words = Vec::from_iter(words.iter().copied().chain(keys.flat_map(|key| ["--key", key])));
    run_cli(cluster, &words).await
}

pub(crate) fn path(cluster: &TestCluster, name: &str) -> String {
    cluster.local.folder.join(name).display().to_string()
}
