//! Fetches and verifies the next heights while the sink delivers the previous ones.

use std::sync::Arc;
use std::time::{Duration, Instant};

use cybermesh_proto::Height;
use cybermesh_proto::consensus::Decision;
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::rows::RowSource;
use crate::source::{ProvenHeight, Source, SourceError};

/// The longest delay of a read by its changes.
const CHANGES_TIMEOUT: Duration = Duration::from_secs(1);
/// After a failure, the changes are left to the archive for a minute, so that a slow node cannot delay every read.
const CHANGES_PAUSE: Duration = Duration::from_secs(60);

/// A source that stays one read ahead of its caller.
pub struct ReadAhead<S> {
    source: Arc<Mutex<S>>,
    /// The first height of the running read.
    from: Height,
    /// At most one read. Dropping the set cancels it.
    running: JoinSet<Result<Vec<ProvenHeight>, SourceError>>,
}

impl<S: Source + 'static> ReadAhead<S> {
    /// Wraps a source, without reading yet.
    pub fn new(source: S) -> Self {
        Self { source: Arc::new(Mutex::new(source)), from: Height::ZERO, running: JoinSet::new() }
    }

    fn start(&mut self, from: Height) {
        let source = Arc::clone(&self.source);
        (self.from, self.running) = (from, JoinSet::new());
        self.running.spawn(async move { source.lock().await.read(from).await });
    }
}

impl<S: Source + 'static> Source for ReadAhead<S> {
    async fn read(&mut self, from: Height) -> Result<Vec<ProvenHeight>, SourceError> {
        if self.from != from || self.running.is_empty() {
            self.start(from);
        }
        let finished = self.running.join_next().await.and_then(Result::ok);
        let heights = finished.ok_or_else(|| SourceError::Unavailable("the read was cancelled".into()))??;
        if let Some(last) = heights.last() {
            self.start(last.decision.height.next());
        }
        Ok(heights)
    }

    async fn newest(&mut self) -> Result<Decision, SourceError> {
        // On an idle chain, the running read would keep the source locked.
        self.running = JoinSet::new();
        self.source.lock().await.newest().await
    }
}

/// A source that tries to add the changed rules and scores to its heights, so that the archive need not wait for them.
pub struct WithChanges<S, R> {
    source: S,
    rows: Option<R>,
    /// No node serves the changes up to this height.
    pruned: Height,
    failed_at: Option<Instant>,
}

impl<S, R> WithChanges<S, R> {
    /// Wraps a source. Without `rows`, the heights pass unchanged.
    pub const fn new(source: S, rows: Option<R>) -> Self {
        Self { source, rows, pruned: Height::ZERO, failed_at: None }
    }
}

impl<S: Source, R: RowSource> Source for WithChanges<S, R> {
    async fn read(&mut self, from: Height) -> Result<Vec<ProvenHeight>, SourceError> {
        let mut heights = self.source.read(from).await?;
        let is_useful = from > self.pruned && self.failed_at.is_none_or(|at| at.elapsed() > CHANGES_PAUSE);
        let Some(rows) = self.rows.as_mut().filter(|_| is_useful) else { return Ok(heights) };
        let decisions: Vec<_> = heights.iter().map(|height| height.decision.clone()).collect();
        match timeout(CHANGES_TIMEOUT, rows.changes(&decisions)).await {
            Ok(Ok(lists)) => {
                for (height, changes) in heights.iter_mut().zip(lists) {
                    if let Some(contents) = &mut height.contents {
                        contents.changes = Some(changes);
                    }
                }
            }
            Ok(Err(SourceError::Pruned { oldest })) => self.pruned = oldest,
            Ok(Err(SourceError::Unavailable(_))) | Err(_) => self.failed_at = Some(Instant::now()),
        }
        Ok(heights)
    }

    async fn newest(&mut self) -> Result<Decision, SourceError> {
        self.source.newest().await
    }
}
