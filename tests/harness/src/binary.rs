//! Locates the binaries under test.

use std::env;
use std::path::{Path, PathBuf};

/// Returns the `cybermesh` that cargo has built together with the running test. That binary has the
/// test hooks.
///
/// `BINARY_UNDER_TEST` names another one, such as `tests/support/in-container.sh`.
#[must_use]
pub fn path() -> PathBuf {
    env::var_os("BINARY_UNDER_TEST").map_or_else(|| directory().join("cybermesh"), PathBuf::from)
}

/// Returns the directory of all binaries that cargo has built together with the running test.
#[must_use]
pub fn directory() -> PathBuf {
    let test = env::current_exe().unwrap();
    let directory = test
        .ancestors()
        .nth(2)
        .expect("the test is not in TARGET/PROFILE/deps");
    directory.to_owned()
}

/// Returns a `PATH` on which a shell finds the binary under test first, and also `nft` and `ip`.
#[must_use]
pub fn search_path() -> String {
    format!(
        "{}:{}:/usr/sbin:/sbin",
        directory().display(),
        env::var("PATH").unwrap()
    )
}

/// Returns the `cybermesh` of a release, which the runner builds for
/// [`Need::Optimised`](crate::Need::Optimised).
#[must_use]
pub fn release() -> PathBuf {
    let directory = env::var_os("BINARIES")
        .expect("this test needs a release; run it with `make test ONLY=NAME`");
    Path::new(&directory).join("cybermesh")
}

/// Returns the `cybermesh` of an earlier commit, which the runner builds for
/// [`Need::Earlier`](crate::Need::Earlier).
#[must_use]
pub fn earlier() -> PathBuf {
    let directory = env::var_os("EARLIER_BINARIES")
        .expect("the earlier binary is missing; see the step that builds it in `make test`");
    Path::new(&directory).join("cybermesh")
}

/// Returns the `cybermesh` with the planted faults, which the runner builds for
/// [`Need::Planted`](crate::Need::Planted).
#[must_use]
pub fn planted() -> PathBuf {
    let directory = env::var_os("PLANTED_BINARIES")
        .expect("the planted build is missing; see the step that builds it in `make test`");
    Path::new(&directory).join("cybermesh")
}

/// Returns the `cybermesh` of `make demo`, which the runner builds for
/// [`Need::Demo`](crate::Need::Demo).
#[must_use]
pub fn demo() -> PathBuf {
    directory().with_file_name("trial").join("bin/cybermesh")
}

/// Returns the directory of the optimised simulator, which the runner builds for
/// [`Need::Simulator`](crate::Need::Simulator).
#[must_use]
pub fn optimised_tools() -> PathBuf {
    directory().with_file_name("release")
}
