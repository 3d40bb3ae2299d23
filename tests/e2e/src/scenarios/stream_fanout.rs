//! A thousand listen to the streams of one node, and some of them never read.
//!
//! **Demands**: whoever reads is told every event once and in order; whoever does not is let go.
//!
//! **Tells** how long news takes from the moment at which the node holds its certificate until it is read, and what a stream costs.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use cybermesh::local::processor_us;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::error::ensure;
use crate::load::Load;
use crate::operator::{memory_mb, raise_file_limit};
use crate::{Plan, TestCluster, TestError};

/// 10 who never read.
const STALLED: usize = 10;
/// 4 KiB: with so small a buffer, little is on its way to who does not read.
const BUFFER: u32 = 4096;
/// 500 events under way in each lane.
const IN_FLIGHT: usize = 500;
/// 64 KiB read at once.
const READ_BYTES: usize = 64 * 1024;
/// 10 s for what was on its way; the node says something every 15.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// What a node says when it holds a certificate.
const CERTIFIED: &str = "\"event\":\"certified\"";

/// What came of a run.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// From the certificate to the reader, sorted: of every event and every stream.
    pub delays: Vec<Duration>,
    /// Who never read, and was let go.
    pub stalled: usize,
    /// Events that each stream told.
    pub events: usize,
    /// What each stream took of the node's processor, in µs a second; and what each event in each stream took.
    pub processor: (f64, f64),
    /// Memory that each stream took of the node, in KB.
    pub memory: f64,
}

/// So many streams of one node, at so many events a second.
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
    let connected = Arc::new(AtomicU64::new(0));
    for _ in 0..streams {
        let stream = subscribe(TcpStream::connect(address).await?).await?;
        readers.spawn(read(stream, Arc::clone(&connected)));
    }
    cluster.until("all streams stand", async |_| connected.load(Ordering::Relaxed) >= streams as u64).await?;
    let mut load = Load::paced(cluster, IN_FLIGHT, rate)?;
    load.await_events(cluster, rate * seconds).await?;
    let sent = load.finish().await?;
    let after = used(cluster);

    for stream in &mut stalled {
        let mut rest = Vec::new();
        // What was on its way, and then no more, however that ends.
        let ended = timeout(CLOSE_TIMEOUT, stream.read_to_end(&mut rest)).await;
        ensure(ended.is_ok(), || "a stream that nobody read was not let go".to_owned())?;
    }
    cluster.kill(0)?;
    let certified = certified(cluster);
    let mut delays = Vec::new();
    let mut expected = None;
    while let Some(received) = readers.join_next().await {
        let received = received.map_err(std::io::Error::other)??;
        let ids: Vec<_> = received.iter().map(|(id, _)| *id).collect();
        ensure(ids.is_sorted_by(|one, next| one < next), || "a stream goes back".to_owned())?;
        let same = expected.as_ref().is_none_or(|expected| *expected == ids);
        ensure(same && !ids.is_empty(), || "two streams told other events".to_owned())?;
        expected = Some(ids);
        let delay = |((height, _), at): &((u64, u64), u64)| Some(at.saturating_sub(*certified.get(height)?));
        delays.extend(received.iter().filter_map(delay).map(Duration::from_micros));
    }
    delays.sort_unstable();
    cluster.start_node(0)?;
    cluster.check_invariants(&sent).await?;

    let events = expected.map_or(0, |expected| expected.len());
    let streams = streams as f64;
    let [processor, memory] = [after[0] - before[0], after[1] - before[1]].map(|used| used / streams);
    let processor = (processor / seconds as f64, processor / events as f64);
    Ok(Report { delays, stalled: stalled.len(), events, processor, memory: 1000.0 * memory })
}

/// What the node that is listened to has used of µs and MB beyond what others have.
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

/// Each id with the moment at which it came, until the node ends.
async fn read(mut stream: TcpStream, connected: Arc<AtomicU64>) -> Result<Vec<((u64, u64), u64)>, TestError> {
    let mut received = Vec::new();
    let mut text = Vec::new();
    let mut part = vec![0; READ_BYTES];
    while let Ok(count @ 1..) = stream.read(&mut part).await {
        let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_micros();
        if text.is_empty() && received.is_empty() {
            connected.fetch_add(1, Ordering::Relaxed);
        }
        text.extend_from_slice(part.get(..count).unwrap_or_default());
        let complete = text.iter().rposition(|byte| *byte == b'\n').map_or(0, |end| end + 1);
        for line in text.drain(..complete).collect::<Vec<_>>().split(|byte| *byte == b'\n') {
            let id = line.strip_prefix(b"id: ").and_then(|id| std::str::from_utf8(id).ok());
            let position = id.and_then(|id| id.split_once('-'));
            let position =
                position.and_then(|(height, index)| Some((height.parse().ok()?, index.parse().ok()?)));
            // That nothing happened up to there is no event.
            let position = position.filter(|(_, index)| *index < u64::from(u32::MAX));
            received.extend(position.map(|position| (position, u64::try_from(now).unwrap_or(u64::MAX))));
        }
    }
    Ok(received)
}

/// When the first node held the certificate of each height, in µs since 1970.
fn certified(cluster: &TestCluster) -> BTreeMap<u64, u64> {
    let number = |line: &str, name: &str| -> Option<u64> {
        let (_, rest) = line.split_once(&format!("\"{name}\":"))?;
        rest.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()
    };
    let lines = cluster.log_lines(0, CERTIFIED);
    lines.iter().filter_map(|line| Some((number(line, "height")?, number(line, "at_us")?))).collect()
}
