//! `cybermesh bridge`: connects one node with Kafka, as the node's child or apart.

use std::io::{self, Read as _, Write as _};
use std::net::SocketAddr;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net::UnixStream;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use clap::Args;
use cybermesh_api::pb::ChildSettings;
use cybermesh_client::{Backoff, connect_parent};
use cybermesh_ingest::bridge::{self, Settings, confinement};
use cybermesh_ingest::kafka::{Connection, is_embedded};
use cybermesh_service::metrics::{readiness, start_alone};
use cybermesh_service::process::{runtime, shutdown_signal};
use cybermesh_service::{Exit, Failure};
use prometheus::{IntGauge, Registry};
use prost::Message as _;
use tokio::runtime::Runtime;

use super::nodes::{BrokerArgs, NodeArgs};
use super::output::{Answer, LogArgs};

/// After a session of 10 s, the pauses between attempts are short again.
const STABLE_SESSION: Duration = Duration::from_secs(10);
/// A probe gets 30 s, which is three timeouts of the Kafka client.
const PROBE_TIMEOUT: Duration = Duration::from_secs(30);
/// The answer of a probe is one error message of at most 4 KiB.
const PROBE_BYTES_MAX: u64 = 4096;

#[derive(Args)]
pub(super) struct Bridge {
    /// Serve the parent `cybermesh start`, through the socket on standard input.
    #[arg(long, hide = true)]
    child: bool,
    /// As a child of `cybermesh doctor`, only report whether the brokers answer.
    #[arg(long, hide = true, requires = "child")]
    probe: bool,
    /// Serve /metrics at this address, for `cybermesh health`. The node has the bridge's other metrics.
    #[arg(long, value_name = "IP:PORT")]
    metrics: Option<SocketAddr>,
    #[command(flatten)]
    log: LogArgs,
    #[command(flatten)]
    nodes: NodeArgs,
    #[command(flatten)]
    brokers: BrokerArgs,
}

pub(super) fn run(arguments: &Bridge) -> Result<Answer, Failure> {
    arguments.log.start()?;
    if !arguments.child {
        return apart(arguments);
    }
    let Err(failure) = child(arguments.probe) else { return Ok(Answer::empty()) };
    // The node's log takes one line better than the explanation for a terminal.
    log(&failure);
    Ok(Answer::empty().with_exit(Exit::Error))
}

fn child(is_probe: bool) -> Result<(), Failure> {
    let failed = |error: io::Error| Failure::file("the socket of the parent node".as_ref(), &error);
    confinement::shrink_stacks().map_err(|error| Failure::file("the running program".as_ref(), &error))?;
    let settings = read_settings().map_err(failed)?;
    confinement::confine(&settings)?;
    let ChildSettings { brokers, properties, embedded, .. } = settings;
    let connection =
        Connection { bootstrap: brokers, properties: properties.into_iter().collect(), embedded };
    let mut socket = parent_socket().map_err(failed)?;
    if is_probe {
        let result = is_embedded(&connection).map_err(|error| error.to_string());
        return socket.write_all(serde_json::json!(result).to_string().as_bytes()).map_err(failed);
    }
    until_ended(runtime()?, async {
        bridge::run(
            connect_parent(socket).await?,
            Settings { connection, ready: None },
            std::future::pending(),
        )
        .await
    })
}

/// Asks the brokers in a confined child whether they are embedded. A hostile broker could take over a Kafka client in the
/// caller's process, which can read the node's keys. The inner error is the Kafka client's.
pub(super) fn probe(settings: &ChildSettings) -> io::Result<Result<bool, String>> {
    let (mut socket, inherited) = UnixStream::pair()?;
    socket.set_read_timeout(Some(PROBE_TIMEOUT))?;
    let mut child = Command::new(std::env::current_exe()?)
        .args(["bridge", "--child", "--probe"])
        .env_clear()
        .envs(std::env::vars_os().filter(|(name, _)| name == "LD_LIBRARY_PATH"))
        .stdin(OwnedFd::from(inherited))
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()?;
    let settings = settings.encode_to_vec();
    let length = u32::try_from(settings.len()).map_err(io::Error::other)?.to_be_bytes();
    let answer = socket
        .write_all(&[length.as_slice(), &settings].concat())
        .and_then(|()| Ok(serde_json::from_reader(socket.take(PROBE_BYTES_MAX))?));
    child.kill()?;
    child.wait()?;
    answer
}

fn parent_socket() -> io::Result<UnixStream> {
    io::stdin().as_fd().try_clone_to_owned().map(UnixStream::from)
}

/// Reads without a buffer, because gRPC follows on the same socket.
fn read_settings() -> io::Result<ChildSettings> {
    let mut socket = parent_socket()?;
    let mut length = [0; 4];
    socket.read_exact(&mut length)?;
    let mut settings = Vec::new();
    socket.take(u32::from_be_bytes(length).into()).read_to_end(&mut settings)?;
    Ok(ChildSettings::decode(settings.as_slice())?)
}

fn apart(arguments: &Bridge) -> Result<Answer, Failure> {
    if !arguments.nodes.is_single() {
        return Err(Failure::usage("a bridge serves one node", "name the node with --node"));
    }
    let connection = arguments.brokers.find(&arguments.nodes.find()?)?;
    let (registry, runtime) = (Registry::new(), runtime()?);
    let ready = readiness(&registry, "bridge")?;
    arguments.metrics.map(|address| start_alone(address, &runtime, registry)).transpose()?;
    until_ended(runtime, async {
        tokio::select! {
            () = attach_forever(&arguments.nodes, &connection, &ready) => Ok(()),
            () = shutdown_signal(false) => Ok(()),
        }
    })?;
    Ok(Answer::new("stopped"))
}

async fn attach_forever(nodes: &NodeArgs, connection: &Connection, ready: &IntGauge) {
    let mut backoff = Backoff::default();
    loop {
        let began = Instant::now();
        if let Err(failure) =
            attach(nodes, Settings { connection: connection.clone(), ready: Some(ready.clone()) }).await
        {
            log(&failure);
        }
        ready.set(0);
        if began.elapsed() > STABLE_SESSION {
            backoff = Backoff::default();
        }
        backoff.wait().await;
    }
}

/// Runs one session. The function reads the credentials anew, so a renewal needs no restart.
async fn attach(nodes: &NodeArgs, settings: Settings) -> Result<(), Failure> {
    // The client has checked that the node serves the trusted chain.
    let channel = nodes.find()?.client().await?.channel();
    bridge::run(channel, settings, std::future::pending()).await
}

/// Runs `work`, and then abandons the threads that still wait for a broker. The node has the bridge's positions.
fn until_ended(runtime: Runtime, work: impl Future<Output = Result<(), Failure>>) -> Result<(), Failure> {
    let ended = runtime.block_on(work);
    runtime.shutdown_background();
    ended
}

fn log(failure: &Failure) {
    tracing::error!(event = "bridge_failed", error = %failure, remedy = failure.next_step());
}
