//! Waits, ports, sizes, seeds and needs for all Rust tests. `support.py` has the same for Python.
#![allow(clippy::expect_used, reason = "only tests call this crate")]

pub mod mmdb;
mod needs;
pub mod planted;
pub mod raw_kafka;

use std::env;
use std::fmt::Display;
use std::net::{Ipv4Addr, TcpListener};
use std::path::Path;
use std::time::{Duration, Instant};

pub use needs::{Need, needs};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// The limit of every wait is generous, so that only a stall fails a test on a busy machine.
pub const TIMEOUT: Duration = Duration::from_secs(180);
/// A pause is a quarter of the time waited so far, within these bounds. A short wait thus ends
/// promptly, and a long one leaves the processor to the processes that it waits for.
const PAUSES: [Duration; 2] = [Duration::from_millis(2), Duration::from_millis(100)];

/// The ports of tests lie below the kernel's range for outgoing connections, so a restarted server
/// finds its port free.
const FIRST_PORT: u16 = 10_000;
const BLOCKS: u16 = 110;
const BLOCK_PORTS: u16 = 200;

/// The pauses between the looks at a condition.
///
/// ```text
/// let wait = Wait::begin();
/// while !file.exists() {
///     wait.pause("the agent writes no list");
/// }
/// ```
pub struct Wait {
    began: Instant,
    limit: Duration,
}

#[expect(
    clippy::disallowed_methods,
    reason = "this type is the pause of all tests"
)]
impl Wait {
    /// Begins a wait of at most [`TIMEOUT`].
    #[must_use]
    pub fn begin() -> Self {
        Self::at_most(TIMEOUT)
    }

    /// Begins a wait for something that takes minutes by design.
    #[must_use]
    pub fn at_most(limit: Duration) -> Self {
        Self {
            began: Instant::now(),
            limit,
        }
    }

    /// Pauses the thread. After the limit, the call fails the test with `complaint`.
    #[track_caller]
    pub fn pause(&self, complaint: impl Display) {
        assert!(
            self.began.elapsed() < self.limit,
            "after {:?}: {complaint}",
            self.limit
        );
        std::thread::sleep(self.next_pause());
    }

    /// Pauses the task, and returns whether the wait may go on.
    #[must_use]
    pub async fn goes_on(&self) -> bool {
        tokio::time::sleep(self.next_pause()).await;
        self.began.elapsed() < self.limit
    }

    fn next_pause(&self) -> Duration {
        (self.began.elapsed() / 4).clamp(PAUSES[0], PAUSES[1])
    }
}

/// Waits until the condition is true.
#[track_caller]
pub fn until(what: &str, mut condition: impl FnMut() -> bool) {
    let wait = Wait::begin();
    while !condition() {
        wait.pause(format_args!("still waiting: {what}"));
    }
}

/// Returns the first of 199 free loopback ports, which no other test takes while this process runs.
///
/// The process listens on the next port as a lock. The tests in Python and JavaScript lock the same
/// blocks.
#[must_use]
pub fn reserve_ports() -> u16 {
    // Tests begin at different blocks, so a client that outlives its test hardly meets the next
    // cluster.
    let skipped = std::process::id() as usize % usize::from(BLOCKS);
    let blocks = (0..BLOCKS).cycle().skip(skipped).take(BLOCKS.into());
    blocks
        .map(|block| FIRST_PORT + block * BLOCK_PORTS)
        .find(|first| lock_block(*first))
        .expect("no ports are free")
}

fn lock_block(first: u16) -> bool {
    let listen = |port| TcpListener::bind((Ipv4Addr::LOCALHOST, port));
    let last = first + BLOCK_PORTS - 1;
    let Ok(lock) = listen(last) else { return false };
    std::mem::forget(lock);
    (first..last).all(|port| listen(port).is_ok())
}

/// Raises the limit of open files, as a node does. Under `cargo test`, all tests of a crate share
/// one process, and most users' shells allow it only 1,024 files.
pub fn raise_file_limit() {
    let files = getrlimit(Resource::Nofile);
    setrlimit(
        Resource::Nofile,
        Rlimit {
            current: files.maximum,
            ..files
        },
    )
    .expect("the limit of open files cannot be raised");
}

/// Returns the size of a test: `full` under `FULL=1`, and otherwise `short`.
pub fn size<T>(short: T, full: T) -> T {
    if env::var_os("FULL").is_some_and(|value| value == "1") {
        full
    } else {
        short
    }
}

/// Prints and returns the seed of a random test, which is fixed unless `SEED` names another.
#[must_use]
pub fn seed() -> u64 {
    let seed =
        env::var("SEED").map_or(7, |text| text.parse().expect("SEED must be a whole number"));
    println!("replay with SEED={seed}");
    seed
}

/// Fails unless a file of the repository holds the generated text. Under `BLESS=1`, the call writes
/// the file.
#[track_caller]
pub fn assert_generated(path_from_root: &str, text: impl AsRef<str>) {
    let file = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../..")
        .join(path_from_root);
    if env::var_os("BLESS").is_some() {
        std::fs::write(&file, text.as_ref()).expect("the generated file cannot be written");
    }

    let is_current = std::fs::read_to_string(file).is_ok_and(|stored| stored == text.as_ref());
    assert!(
        is_current,
        "{path_from_root} is out of date: run `make bless`"
    );
}

#[test]
fn reserved_ports_are_not_given_out_again_while_they_are_unused() {
    assert!(reserve_ports().abs_diff(reserve_ports()) >= BLOCK_PORTS);
}
