//! Events from many producers to all nodes, until each of them has an outcome.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use cybermesh_keys::Signer as _;
use cybermesh_proto::Digest;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::session::{Pace, Session};
use crate::{TestCluster, TestError};

/// The newest seq that each producer has used: its events are 1, 2, 3, … up to it.
pub type Sent = BTreeMap<Digest, u64>;

/// How the load stands.
#[derive(Debug, Default)]
pub struct Counters {
    /// Events with a certified outcome.
    pub done: AtomicU64,
    /// How often an event went to a further node.
    pub resent: AtomicU64,
    /// Streams that broke.
    pub broken: AtomicU64,
}

/// Lanes at work, one for each node, until they are told to finish.
pub struct Load {
    count: Arc<Counters>,
    sessions: JoinSet<Result<Session, TestError>>,
    end: watch::Sender<bool>,
}

impl Load {
    /// Begins: each lane has producers of its own and begins at a node of its own; `under_way` events in each at most.
    pub fn start(cluster: &TestCluster, in_flight: usize) -> Result<Self, TestError> {
        Self::paced(cluster, in_flight, u64::MAX)
    }

    /// The same, with so many events a second at most.
    pub fn paced(cluster: &TestCluster, in_flight: usize, rate: u64) -> Result<Self, TestError> {
        let (count, (end, ended)) = (Arc::new(Counters::default()), watch::channel(false));
        let nodes = cluster.local.endpoints().nodes;
        let mut shares: Vec<Vec<_>> = nodes.iter().map(|_| Vec::new()).collect();
        for (number, producer) in cluster.producers()?.into_iter().enumerate() {
            let session = number.checked_rem(nodes.len()).and_then(|session| shares.get_mut(session));
            if let Some(session) = session {
                session.push(producer);
            }
        }
        let (mut sessions, rate) = (JoinSet::new(), rate / nodes.len() as u64);
        for (first, producers) in shares.into_iter().enumerate() {
            let mut nodes = nodes.clone();
            nodes.rotate_left(first);
            let pace = Pace { in_flight, rate, started: Instant::now() };
            let session = Session::new(nodes, cluster.local.chain, producers, pace, Arc::clone(&count));
            sessions.spawn(session.run(ended.clone()));
        }
        Ok(Self { count, sessions, end })
    }

    /// How it stands.
    #[must_use]
    pub fn count(&self) -> &Counters {
        &self.count
    }

    /// Events with a certified outcome so far.
    #[must_use]
    pub fn done(&self) -> u64 {
        self.count.done.load(Ordering::Relaxed)
    }

    /// Waits until so many more events have their outcome; a lane that gives up ends the wait.
    pub async fn await_events(&mut self, cluster: &mut TestCluster, events: u64) -> Result<(), TestError> {
        let (goal, mut sessions) = (self.done() + events, Ok(()));
        cluster
            .until("events go on", async |_| {
                sessions = self
                    .sessions
                    .try_join_next()
                    .map_or(Ok(()), |session| session.map_err(std::io::Error::other)?.map(drop));
                sessions.is_err() || self.done() >= goal
            })
            .await?;
        sessions
    }

    /// Nothing new is sent any more; waits until everything that was sent has its outcome, and gives the list.
    pub async fn finish(&mut self) -> Result<Sent, TestError> {
        self.end.send_replace(true);
        let mut sent = Sent::new();
        while let Some(session) = self.sessions.join_next().await {
            let producers = session.map_err(std::io::Error::other)??.producers;
            sent.extend(producers.iter().map(|one| (one.keys.bundle().kid().0, one.seq.saturating_sub(1))));
        }
        Ok(sent)
    }
}
