//! Fetches and verifies the next heights while the sink delivers the previous ones.

use std::sync::Arc;
use std::time::{Duration, Instant};

use cybermesh_client::{ProvenHeight, RowSource, Source, SourceError};
use cybermesh_proto::Height;
use cybermesh_proto::consensus::Decision;
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::timeout;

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

#[cfg(test)]
mod tests {
    use cybermesh_client::{Contents, RowChange, RowCursor, RowPage};
    use cybermesh_fixtures::fake;
    use tokio::sync::mpsc::{Receiver, Sender, channel};

    use super::*;
    use crate::task::tests::HEIGHTS;

    const TIMEOUT: Duration = Duration::from_secs(60);

    /// Nodes that report each read, send two of their six heights at a time, and then stay idle.
    struct Nodes(Sender<u64>);

    impl Source for Nodes {
        async fn read(&mut self, from: Height) -> Result<Vec<ProvenHeight>, SourceError> {
            self.0.try_send(from.get()).unwrap();
            if from.get() > 6 {
                std::future::pending::<()>().await;
            }
            let validators = Arc::new(fake::validators(4));
            let contents = Some(Contents { items: Vec::new(), qc: None, validators, changes: None });
            let heights = HEIGHTS[from.get() as usize - 1..].iter().take(2).cloned();
            Ok(heights.map(|height| ProvenHeight { contents: contents.clone(), ..height }).collect())
        }

        async fn newest(&mut self) -> Result<Decision, SourceError> {
            Ok(HEIGHTS[5].decision.clone())
        }
    }

    /// Nodes that fail once, by an error or by hanging, and then send the changes of one height at a time.
    struct Rows {
        error: Option<SourceError>,
        has_failed: bool,
    }

    impl RowSource for Rows {
        async fn changes(&mut self, _: &[Decision]) -> Result<Vec<Vec<RowChange>>, SourceError> {
            if std::mem::replace(&mut self.has_failed, true) {
                return Ok(vec![Vec::new()]);
            }
            match self.error.take() {
                Some(error) => Err(error),
                None => std::future::pending().await,
            }
        }

        async fn page(&mut self, _: &Decision, _: Option<RowCursor>) -> Result<RowPage, SourceError> {
            panic!("only the archive loads pages")
        }
    }

    async fn next_read(reads: &mut Receiver<u64>) -> u64 {
        timeout(TIMEOUT, reads.recv()).await.unwrap().unwrap()
    }

    async fn first_height(source: &mut impl Source, from: u64) -> u64 {
        source.read(Height::new(from)).await.unwrap()[0].decision.height.get()
    }

    #[tokio::test]
    async fn next_read_starts_early_and_yields_to_another_height_and_to_the_newest_height() {
        let (sender, mut reads) = channel(16);
        let mut source = ReadAhead::new(Nodes(sender));
        assert_eq!(first_height(&mut source, 1).await, 1);
        assert_eq!((next_read(&mut reads).await, next_read(&mut reads).await), (1, 3));
        assert_eq!(first_height(&mut source, 3).await, 3);
        assert_eq!(next_read(&mut reads).await, 5);
        // A system that was restored from a backup asks for an older height.
        assert_eq!(first_height(&mut source, 2).await, 2);
        assert_eq!(first_height(&mut source, 5).await, 5);
        while next_read(&mut reads).await != 7 {}
        let newest = timeout(TIMEOUT, source.newest()).await.unwrap();
        assert_eq!(newest.unwrap().height.get(), 6);
    }

    #[tokio::test]
    async fn changes_are_added_above_the_pruned_heights_but_not_soon_after_a_failure() {
        let pruned = SourceError::Pruned { oldest: Height::new(3) };
        let away = SourceError::Unavailable("away".into());
        for (error, expected) in [(Some(pruned), vec![5]), (Some(away), vec![]), (None, vec![])] {
            let (sender, _reads) = channel(16);
            let mut source = WithChanges::new(Nodes(sender), Some(Rows { error, has_failed: false }));
            let mut with_changes = Vec::new();
            for from in [1, 3, 5] {
                for height in source.read(Height::new(from)).await.unwrap() {
                    if height.contents.unwrap().changes.is_some() {
                        with_changes.push(height.decision.height.get());
                    }
                }
            }
            assert_eq!(with_changes, expected);
        }
    }
}
