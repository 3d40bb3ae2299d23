//! Follows the nodes' debug logs, to catch the writing bridge during a chosen step.

use std::fs::File;
use std::io::{Read as _, Seek as _, SeekFrom};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use tokio::time::interval;

use crate::cluster::TIMEOUT;
use crate::error::ensure;
use crate::{TestCluster, TestError};

/// The interval between reads of the logs. A step lasts at least a few ms.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// A step of the writing bridge.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Step {
    /// The bridge sends commits records, which the other records wait for.
    Commits,
    /// The bridge sends the other records.
    Records,
}

impl Step {
    /// All steps.
    pub const ALL: [Self; 2] = [Self::Commits, Self::Records];

    const fn line(self) -> &'static str {
        match self {
            Self::Commits => r#""step":"commits""#,
            Self::Records => r#""step":"records""#,
        }
    }
}

/// Waits for a step that has not begun yet.
pub(crate) struct StepWatcher {
    step: Step,
    /// The candidate nodes, each with its log file and the number of bytes already read.
    nodes: Vec<(usize, PathBuf, u64)>,
}

impl StepWatcher {
    /// Starts watching.
    pub(crate) fn start(step: Step, cluster: &TestCluster) -> Self {
        let log = |index: usize| {
            let log = cluster.local.nodes.get(index)?.log_file();
            let old = std::fs::metadata(&log).map_or(0, |file| file.len());
            Some((index, log, old))
        };
        Self { step, nodes: cluster.running().filter_map(log).collect() }
    }

    /// Waits until a node is in the step, and returns its index.
    pub(crate) async fn wait(mut self, cluster: &mut TestCluster) -> Result<usize, TestError> {
        let started = Instant::now();
        let mut ticks = interval(POLL_INTERVAL);
        loop {
            for (index, log, old) in &mut self.nodes {
                let mut new = Vec::new();
                let mut file = File::open(log)?;
                file.seek(SeekFrom::Start(*old))?;
                file.read_to_end(&mut new)?;
                // An incomplete line is read again next time.
                new.truncate(new.iter().rposition(|byte| *byte == b'\n').map_or(0, |end| end + 1));
                *old += new.len() as u64;
                let new = String::from_utf8_lossy(&new);
                // Only the most recently logged step is still in progress.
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
            ensure(started.elapsed() < TIMEOUT, || format!("no node reached the step {:?}", self.step))?;
        }
    }
}
