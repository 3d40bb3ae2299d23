//! The settings and the connections that both directions share.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use cybermesh_client::Cluster;
use cybermesh_kafka::{Connection, KafkaError};
use cybermesh_service::Failure;
use tokio::sync::mpsc;

use crate::metrics::{Direction, Metrics};

/// The settings of a bridge.
pub struct Settings {
    /// The settings of the Kafka clients.
    pub connection: Connection,
    /// The start of the names of both groups.
    pub group: String,
    /// The address for `/metrics`.
    pub metrics: Option<SocketAddr>,
    /// The writer may skip one range of heights that no node keeps. Its first write clears the
    /// value for later takeovers.
    pub accept_gap: Arc<AtomicBool>,
    /// The bridge stops at the end of its standard input.
    pub ends_with_parent: bool,
}

/// A bridge that reaches its nodes.
pub(crate) struct Bridge<'a> {
    pub(crate) settings: &'a Settings,
    pub(crate) metrics: &'a Arc<Metrics>,
    pub(crate) cluster: Cluster,
    /// Each member keeps a clone until it has left its group.
    pub(crate) members: &'a mpsc::Sender<()>,
}

impl Bridge<'_> {
    /// Returns the name of a group. The name has the chain's hash, so a new chain inherits no
    /// offsets.
    pub(crate) fn group(&self, direction: Direction) -> String {
        let chain = self.cluster.chain.0.to_string();
        format!("{}.{}.{chain:.8}", self.settings.group, direction.name())
    }
}

/// The reason why one direction leaves its group and begins again.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Interruption {
    #[error(transparent)]
    Kafka(#[from] KafkaError),
    #[error(transparent)]
    Thread(#[from] Failure),
    #[error("{}", .0.join("; "))]
    Topics(Vec<String>),
    #[error(
        "a topic or the group's offsets were deleted; the group begins there at the oldest record"
    )]
    Deleted,
    #[error(
        "this bridge cannot write control.*, and lets the group choose again; see the line `sink_unavailable`"
    )]
    CannotWrite,
}

#[allow(clippy::disallowed_methods, reason = "periodic checks need a sleep")]
pub(crate) async fn pause(duration: Duration) {
    tokio::time::sleep(duration).await;
}
