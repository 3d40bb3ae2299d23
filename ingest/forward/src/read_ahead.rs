//! Fetches and verifies the next heights while the sink delivers the previous ones.

use std::sync::Arc;

use cybermesh_proto::Height;
use cybermesh_proto::consensus::Decision;
use tokio::sync::Mutex;
use tokio::task::JoinSet;

use crate::source::{ProvenHeight, Source, SourceError};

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
