//! Questions to a node over plain HTTP, as any tool asks them.

use std::net::SocketAddr;

use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::net::TcpStream;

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
