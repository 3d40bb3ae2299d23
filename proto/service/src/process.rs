//! The version and the runtimes of a process, and the signals that end it.

use std::io::Read as _;
use std::path::Path;

use tokio::runtime::{Builder, Runtime};
use tokio::signal::unix::{SignalKind, signal};

use crate::Failure;

/// The version, as a binary prints it on request and at its start.
pub const VERSION: &str = if cfg!(debug_assertions) {
    concat!(
        env!("CARGO_PKG_VERSION"),
        " (unoptimised, for trials; `make install PROFILE=release` is for production)"
    )
} else {
    env!("CARGO_PKG_VERSION")
};

/// Returns the answer to `--version`, which warns of every test hook in this build.
///
/// `further_hooks` names the hooks of the crates that this crate does not depend on.
#[must_use]
pub fn version_with_hooks(further_hooks: &[&str]) -> String {
    let hooks = [cybermesh_proto::TEST_HOOKS, further_hooks].concat();
    if hooks.is_empty() {
        return VERSION.to_owned();
    }
    format!(
        "{VERSION}\ntest hooks: {}\nThis binary was built for tests. Do not deploy it; `cargo build --release` builds one without hooks.",
        hooks.join(", ")
    )
}

/// The name of this machine cannot be read from `/proc`.
#[derive(Debug, thiserror::Error)]
#[error("the host's name is unknown: {0}")]
pub struct UnknownHostName(#[source] std::io::Error);

/// Returns the name of this machine.
pub fn host_name() -> Result<String, UnknownHostName> {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname");
    Ok(name.map_err(UnknownHostName)?.trim().to_owned())
}

/// Locks a mutex, even after a panic of its last holder.
pub fn lock<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex
        .lock()
        .unwrap_or_else(std::sync::PoisonError::into_inner)
}

/// Returns the number of threads of a runtime. On two cores, a second thread mostly wakes up in
/// vain, and takes the core that the engine needs.
pub fn runtime_threads() -> usize {
    if std::thread::available_parallelism().is_ok_and(|cores| cores.get() > 2) {
        2
    } else {
        1
    }
}

/// Creates the runtime of a process that runs until it is stopped.
pub fn runtime() -> Result<Runtime, Failure> {
    build_runtime(Builder::new_multi_thread().worker_threads(runtime_threads()))
}

/// Creates a runtime with timers and sockets.
pub fn build_runtime(builder: &mut Builder) -> Result<Runtime, Failure> {
    let runtime = builder.enable_all().build();
    runtime.map_err(|error| Failure::file(Path::new("cannot start the async runtime"), &error))
}

/// Runs a future to completion on a new single-threaded runtime.
pub fn block_on<T>(work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    build_runtime(&mut Builder::new_current_thread())?.block_on(work)
}

/// Runs work that computes or writes a file on a thread of its own.
pub async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Failure> {
    let ended = tokio::task::spawn_blocking(work).await;
    ended.map_err(|error| Failure::file(Path::new("a worker thread"), &error.into()))
}

/// Waits for Ctrl-C, SIGTERM or, if `with_parent` is set, the end of standard input.
///
/// The call itself installs the SIGTERM handler, so the future also sees a signal from before its
/// first poll.
pub fn shutdown_signal(with_parent: bool) -> impl Future<Output = ()> {
    let mut sigterm = signal(SignalKind::terminate()).ok();
    let sigterm = async move {
        match &mut sigterm {
            Some(signal) => drop(signal.recv().await),
            None => std::future::pending().await,
        }
    };

    // The parent never writes, so a byte or an error also counts as the end.
    let parent = blocking(|| std::io::stdin().read(&mut [0]));

    async move {
        tokio::select! {
            _ = tokio::signal::ctrl_c() => {}
            () = sigterm => {}
            _ = parent, if with_parent => {}
        }
    }
}

/// Makes a panic end the process, so that a failed task leaves no half-alive service.
pub fn exit_on_panic() {
    std::panic::set_hook(Box::new(|panic| {
        let line = format!("error: internal error; please report this line: {panic}\n");
        drop(std::io::Write::write_all(
            &mut std::io::stderr(),
            line.as_bytes(),
        ));
        std::process::exit(1);
    }));
}
