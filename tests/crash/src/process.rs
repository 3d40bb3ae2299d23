//! One run of the child: started, heard, killed at some moment.

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::time::{Duration, Instant};

use crate::CrashError;
use crate::acks::{Ack, Acks};

/// 1,024 lines wait to be heard; a child that is not heard waits too.
const LINES_MAX: usize = 1024;
/// A child that says nothing for so long hangs.
const SILENCE_MAX: Duration = Duration::from_secs(120);

/// When the child is killed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kill {
    /// So long after it has said so many lines.
    After(u64, Duration),
    /// It ends by itself: at a write point, or at its last height.
    Never,
}

/// What to run.
pub struct ChildRun<'a> {
    /// The folder of the three places.
    pub directory: &'a Path,
    /// The seed of the blocks.
    pub seed: u64,
    /// Heights after which the child ends by itself.
    pub heights: u64,
    /// Variables of its environment.
    pub variables: &'a [(&'a str, String)],
    /// When it is killed.
    pub kill: Kill,
}

impl ChildRun<'_> {
    /// Runs, takes in every promise that was said, and tells how the child ended.
    pub fn run(&self, acks: &mut Acks) -> Result<ExitStatus, CrashError> {
        let mut command = Command::new(std::env::current_exe()?);
        command.arg("child").arg(self.directory).arg(self.seed.to_string()).arg(self.heights.to_string());
        command.envs(self.variables.iter().map(|(name, value)| (name, value)));
        let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?;
        let lines = spawn_reader(&mut child)?;
        let result = self.read_acks(&lines, &mut child, acks);
        child.kill()?;
        // What it said before it died is still in the pipe.
        while let Ok(line) = lines.recv() {
            record_line(&line, acks);
        }
        let status = child.wait()?;
        result.map(|()| status)
    }

    fn read_acks(
        &self,
        lines: &Receiver<String>,
        child: &mut Child,
        acks: &mut Acks,
    ) -> Result<(), CrashError> {
        let mut received = 0;
        loop {
            if let Kill::After(count, delay) = self.kill
                && received >= count
            {
                read_acks_for(lines, delay, acks);
                return Ok(());
            }
            match lines.recv_timeout(SILENCE_MAX) {
                Ok(line) => received += u64::from(record_line(&line, acks)),
                Err(RecvTimeoutError::Disconnected) => {
                    child.wait()?;
                    return Ok(());
                }
                Err(RecvTimeoutError::Timeout) => {
                    return Err(CrashError::Violation(format!("nothing was said for {SILENCE_MAX:?}")));
                }
            }
        }
    }
}

fn spawn_reader(child: &mut Child) -> Result<Receiver<String>, CrashError> {
    let out = child.stdout.record_line().ok_or_else(|| CrashError::Violation("no pipe".to_owned()))?;
    let (send, lines) = sync_channel(LINES_MAX);
    std::thread::spawn(move || {
        // A line without an end was not said.
        let mut reader = BufReader::new(out);
        let mut line = String::new();
        while matches!(reader.read_line(&mut line), Ok(1..)) && line.ends_with('\n') {
            if send.send(std::mem::take(&mut line)).is_err() {
                break;
            }
        }
    });
    Ok(lines)
}

fn read_acks_for(lines: &Receiver<String>, delay: Duration, acks: &mut Acks) {
    let end = Instant::now() + delay;
    while let Ok(line) = lines.recv_timeout(end.saturating_duration_since(Instant::now())) {
        record_line(&line, acks);
    }
}

fn record_line(line: &str, acks: &mut Acks) -> bool {
    let ack = Ack::read(line.trim_end());
    ack.into_iter().for_each(|ack| acks.add(ack));
    ack.is_some()
}
