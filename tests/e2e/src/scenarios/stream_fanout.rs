//! Opens many HTTP event streams to one node, some of which are never read.
//!
//! **Checks**: each reading client receives every event once and in order. The node disconnects the stalled
//! clients.
//!
//! The scenario also reports the delay from certification to delivery, and the cost of a stream.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use cybermesh_local::processor_us;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::error::ensure;
use crate::load::Load;
use crate::operator::{memory_mb, raise_file_limit};
use crate::{Plan, TestCluster, TestError};

/// The number of clients that never read.
const STALLED: usize = 10;
/// The receive buffer of a stalled client, small so that it fills quickly.
const BUFFER: u32 = 4096;
/// The maximum number of events in flight for each session.
const IN_FLIGHT: usize = 500;
/// The size of the read buffer.
const READ_BYTES: usize = 64 * 1024;
/// The time to drain a closed stream, shorter than the node's keep-alive interval of 15 s.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// The log event for a newly certified height.
const CERTIFIED: &str = "\"event\":\"certified\"";

/// The results of a run.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// The delays from certification to delivery, over all events and streams, sorted.
    pub delays: Vec<Duration>,
    /// The number of stalled clients that the node disconnected.
    pub stalled: usize,
    /// The number of events that each stream delivered.
    pub events: usize,
    /// The node's CPU time for one stream, in µs per second and in µs per event.
    pub processor: (f64, f64),
    /// The node's memory for one stream, in KB.
    pub memory: f64,
}

/// Serves `streams` streams from one node for `seconds`, at `rate` events per second.
pub async fn run(plan: &Plan, streams: usize, rate: u64, seconds: u64) -> Result<Report, TestError> {
    raise_file_limit()?;
    TestCluster::run(plan, async |cluster| listen(cluster, streams, rate, seconds).await).await
}

async fn listen(
    cluster: &mut TestCluster,
    streams: usize,
    rate: u64,
    seconds: u64,
) -> Result<Report, TestError> {
    let node = cluster.local.nodes.first().ok_or_else(|| std::io::Error::other("no nodes"))?;
    let address = node.plan.http;
    let before = used(cluster);
    let mut stalled = Vec::new();
    for _ in 0..STALLED {
        let socket = TcpSocket::new_v4()?;
        socket.set_recv_buffer_size(BUFFER)?;
        stalled.push(subscribe(socket.connect(address).await?).await?);
    }
    let mut readers = JoinSet::new();
    let (connected, delivered) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicU64::new(0)));
    for _ in 0..streams {
        let stream = subscribe(TcpStream::connect(address).await?).await?;
        readers.spawn(read(stream, Arc::clone(&connected), Arc::clone(&delivered)));
    }
    cluster
        .until("all streams are open", async |_| connected.load(Ordering::Relaxed) >= streams as u64)
        .await?;
    let mut load = Load::paced(cluster, IN_FLIGHT, rate)?;
    load.await_events(cluster, rate * seconds).await?;
    let sent = load.finish().await?;
    let after = used(cluster);
    // The first node may lag behind the nodes that have reported the outcomes.
    let all = load.done() * streams as u64;
    cluster.until("all streams have all events", async |_| delivered.load(Ordering::Relaxed) >= all).await?;

    for stream in &mut stalled {
        let mut rest = Vec::new();
        // The stream must end after the buffered data, by either a close or a reset.
        let ended = timeout(CLOSE_TIMEOUT, stream.read_to_end(&mut rest)).await;
        ensure(ended.is_ok(), || "the node did not close a stalled stream".to_owned())?;
    }
    cluster.kill(0)?;
    let certified = certified(cluster, 0);
    let mut delays = Vec::new();
    let mut expected = None;
    while let Some(received) = readers.join_next().await {
        let received = received.map_err(std::io::Error::other)??;
        let ids: Vec<_> = received.iter().map(|(id, _)| *id).collect();
        ensure(ids.is_sorted_by(|one, next| one < next), || "a stream is out of order".to_owned())?;
        let same = expected.as_ref().is_none_or(|expected| *expected == ids);
        ensure(same && !ids.is_empty(), || "two streams delivered different events".to_owned())?;
        expected = Some(ids);
        let delay = |((height, _), at): &((u64, u64), u64)| Some(at.saturating_sub(*certified.get(height)?));
        delays.extend(received.iter().filter_map(delay).map(Duration::from_micros));
    }
    ensure(!delays.is_empty(), || "the node's log names no certified height".to_owned())?;
    delays.sort_unstable();
    cluster.start_node(0)?;
    cluster.check_invariants(&sent).await?;

    let events = expected.map_or(0, |expected| expected.len());
    let streams = streams as f64;
    let [processor, memory] = [after[0] - before[0], after[1] - before[1]].map(|used| used / streams);
    let processor = (processor / seconds as f64, processor / events as f64);
    Ok(Report { delays, stalled: stalled.len(), events, processor, memory: 1000.0 * memory })
}

/// Returns the first node's CPU time (µs) and memory (MB) above the average of the other nodes.
fn used(cluster: &TestCluster) -> [f64; 2] {
    let pids: Vec<_> = cluster.local.nodes.iter().filter_map(|node| node.pid()).collect();
    let beyond = |each: Vec<f64>| {
        let first = each.first().copied().unwrap_or_default();
        first - (each.iter().sum::<f64>() - first) / (each.len() as f64 - 1.0)
    };
    let processor = pids.iter().filter_map(|pid| Some(processor_us(&pid.to_string())? as f64));
    let memory = pids.iter().filter_map(|pid| memory_mb(*pid, "VmRSS:").ok());
    [beyond(processor.collect()), beyond(memory.collect())]
}

async fn subscribe(mut stream: TcpStream) -> Result<TcpStream, TestError> {
    let request = b"GET /v1/events/stream HTTP/1.1\r\nhost: localhost\r\n\r\n";
    stream.write_all(request).await?;
    Ok(stream)
}

/// Reads until the connection closes, and returns each event ID with its arrival time.
async fn read(
    mut stream: TcpStream,
    connected: Arc<AtomicU64>,
    delivered: Arc<AtomicU64>,
) -> Result<Vec<((u64, u64), u64)>, TestError> {
    let mut received = Vec::new();
    let mut text = Vec::new();
    let mut part = vec![0; READ_BYTES];
    let mut connected = Some(connected);
    while let Ok(count @ 1..) = stream.read(&mut part).await {
        let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_micros();
        if let Some(connected) = connected.take() {
            connected.fetch_add(1, Ordering::Relaxed);
        }
        text.extend_from_slice(part.get(..count).unwrap_or_default());
        let complete = text.iter().rposition(|byte| *byte == b'\n').map_or(0, |end| end + 1);
        for line in text.drain(..complete).collect::<Vec<_>>().split(|byte| *byte == b'\n') {
            let id = line.strip_prefix(b"id: ").and_then(|id| std::str::from_utf8(id).ok());
            let position = id.and_then(|id| id.split_once('-'));
            let position =
                position.and_then(|(height, index)| Some((height.parse().ok()?, index.parse().ok()?)));
            // The maximum index marks progress without an event.
            let position = position.filter(|(_, index)| *index < u64::from(u32::MAX));
            delivered.fetch_add(position.is_some().into(), Ordering::Relaxed);
            received.extend(position.map(|position| (position, u64::try_from(now).unwrap_or(u64::MAX))));
        }
    }
    Ok(received)
}

/// Returns the time at which a node certified each height, in µs since 1970.
pub(super) fn certified(cluster: &TestCluster, index: usize) -> BTreeMap<u64, u64> {
    let number = |line: &str, name: &str| -> Option<u64> {
        let (_, rest) = line.split_once(&format!("\"{name}\":"))?;
        rest.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()
    };
    let lines = cluster.log_lines(index, CERTIFIED);
    lines.iter().filter_map(|line| Some((number(line, "height")?, number(line, "at_us")?))).collect()
}
