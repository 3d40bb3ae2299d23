//! What a piece of work takes: processor time of its own thread, and time on the wall.
//!
//! On a machine that others use too, only the first is a figure of the program. What other threads do for it (the disk's
//! housekeeping) is in neither; [`process_us`] has all of it.

use std::time::Instant;

use rustix::time::{ClockId, clock_gettime};

/// What some work took, in µs.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct Elapsed {
    /// The processor's time for this thread.
    pub cpu: f64,
    /// Time that went by.
    pub wall: f64,
}

impl std::ops::AddAssign for Elapsed {
    fn add_assign(&mut self, other: Self) {
        self.cpu += other.cpu;
        self.wall += other.wall;
    }
}

/// Does some work and says what it took.
pub fn measured<T>(work: impl FnOnce() -> T) -> (T, Elapsed) {
    let (wall, cpu) = (Instant::now(), read(ClockId::ThreadCPUTime));
    let done = work();
    let cpu = read(ClockId::ThreadCPUTime) - cpu;
    (done, Elapsed { cpu, wall: wall.elapsed().as_secs_f64() * 1e6 })
}

/// The processor's time for all threads of this process so far, in µs.
#[must_use]
pub fn process_us() -> f64 {
    read(ClockId::ProcessCPUTime)
}

fn read(clock: ClockId) -> f64 {
    let time = clock_gettime(clock);
    time.tv_sec as f64 * 1e6 + time.tv_nsec as f64 / 1e3
}
