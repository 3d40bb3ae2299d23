//! A publisher's steps, as nodes say them on the level debug: who reads along finds one in the midst of any.

use std::fs::File;
use std::io::{Read as _, Seek as _, SeekFrom};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use tokio::time::interval;

use crate::cluster::TIMEOUT;
use crate::error::ensure;
use crate::operator::publisher;
use crate::{TestCluster, TestError};

/// 1 ms between two looks: a step lasts a few at least.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// What a publisher does.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Step {
    /// It hands records to the broker.
    Produce,
    /// It fences all others off.
    Fence,
    /// It has the broker end the transaction.
    Commit,
    /// It reads what stands already.
    Scan,
    /// It tells the chain how far records stand.
    Report,
}

impl Step {
    /// All of them.
    pub const ALL: [Self; 5] = [Self::Produce, Self::Fence, Self::Commit, Self::Scan, Self::Report];

    const fn line(self) -> &'static str {
        match self {
            Self::Produce => r#""step":"produce""#,
            Self::Fence => r#""step":"fence""#,
            Self::Commit => r#""step":"commit""#,
            Self::Scan => r#""step":"scan""#,
            Self::Report => r#""step":"report""#,
        }
    }
}

/// Waits for a step that has not begun yet.
pub(crate) struct StepWatcher {
    step: Step,
    /// Nodes that may take it, with their words and how much of these is old.
    nodes: Vec<(usize, PathBuf, u64)>,
}

impl StepWatcher {
    /// From now on. Who publishes already has its beginning behind itself: killed, it, or the next one, begins anew.
    pub(crate) fn start(step: Step, cluster: &mut TestCluster) -> Result<Self, TestError> {
        let holder = publisher(cluster).map(|(_, index)| index);
        if let (Step::Fence | Step::Scan, Some(index)) = (step, holder) {
            cluster.kill(index)?;
            cluster.start_node(index)?;
        }
        // All nodes report; the others say the rest in their own terms alone.
        let may = |index: &usize| step != Step::Report || holder.is_none_or(|holder| holder == *index);
        let log = |index: usize| {
            let log = cluster.local.nodes.get(index)?.log_file();
            let old = std::fs::metadata(&log).map_or(0, |file| file.len());
            Some((index, log, old))
        };
        Ok(Self { step, nodes: cluster.running().filter(may).filter_map(log).collect() })
    }

    /// Gives the node that takes it now.
    pub(crate) async fn wait(mut self, cluster: &mut TestCluster) -> Result<usize, TestError> {
        let started = Instant::now();
        let mut ticks = interval(POLL_INTERVAL);
        loop {
            for (index, log, old) in &mut self.nodes {
                let mut new = Vec::new();
                let mut file = File::open(log)?;
                file.seek(SeekFrom::Start(*old))?;
                file.read_to_end(&mut new)?;
                // A line that is not whole yet is read again.
                new.truncate(new.iter().rposition(|byte| *byte == b'\n').map_or(0, |end| end + 1));
                *old += new.len() as u64;
                let new = String::from_utf8_lossy(&new);
                // A step before the last one is over.
                if new
                    .lines()
                    .rfind(|line| line.contains(r#""step":"#))
                    .is_some_and(|line| line.contains(self.step.line()))
                {
                    return Ok(*index);
                }
            }
            ticks.tick().await;
            cluster.check_alive()?;
            ensure(started.elapsed() < TIMEOUT, || format!("nobody came to the step {:?}", self.step))?;
        }
    }
}
