//! Runs the sinks until a shutdown signal arrives. A sink that stops leaves the process and the
//! other sinks running.
//!
//! Each sink has a thread, on which it renders, signs and syncs. The runtime's own threads only
//! move bytes, so a sink with a long backlog cannot starve another.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use cybermesh_client::{Cluster, Detail, HeightSource};
use cybermesh_model::rows::{KeyRow, RowName};
use cybermesh_proto::Kid;
use cybermesh_proto::genesis::Role;
use cybermesh_service::metrics::start_alone;
use cybermesh_service::process::{VERSION, runtime, shutdown_signal};
use cybermesh_service::{Exit, Failure, traces};
use prometheus::Registry;
use tokio::runtime::Runtime;
use tokio::sync::watch;

use crate::setup::{self, OpenKeys};
use crate::sinks::AnySink;
use crate::{
    Format, ReadAhead, Route, SinkFiles, SinkMetrics, SinkSettings, Task, TaskOptions, Timing,
};

/// The check of a signing key delays the start by at most 10 s.
const KEY_CHECK_MAX: Duration = Duration::from_secs(10);
/// A sink's thread has the stack of a main thread, because unoptimised client libraries have large
/// frames.
const STACK_BYTES: usize = 8 * 1024 * 1024;

/// A sink that is ready to run.
type Prepared = Task<ReadAhead<HeightSource>, AnySink>;

/// A forwarder with all its sinks.
pub struct Forwarder<'a> {
    /// The nodes.
    pub cluster: Cluster,
    /// The directory for positions and dead letters, which the forwarder creates.
    pub data: &'a Path,
    /// The address for `/metrics`.
    pub metrics: Option<SocketAddr>,
    /// The sinks that may skip one range of heights that no node keeps.
    pub accept_gap: &'a [String],
    /// Opens the keys of a sink.
    pub open_keys: &'a dyn OpenKeys,
}

impl Forwarder<'_> {
    /// Runs the sinks until a shutdown signal arrives.
    pub fn serve(mut self, sinks: &[SinkSettings]) -> Result<(), Failure> {
        std::fs::create_dir_all(self.data).map_err(|error| Failure::file(self.data, &error))?;
        let runtime = runtime()?;
        let ended = self.run(sinks, &runtime);
        // A name lookup or a sync that hangs must not keep the process alive.
        runtime.shutdown_background();
        traces::flush();
        match &ended {
            Ok(()) => tracing::info!(event = "forward_stopped"),
            Err(error) => tracing::error!(event = "forward_stopped", %error),
        }
        ended
    }

    fn run(&mut self, sinks: &[SinkSettings], runtime: &Runtime) -> Result<(), Failure> {
        let registry = Registry::new();
        traces::start(&[("service.name", "cybermesh-forward")], &registry)?;
        self.cluster = self.cluster.beginning_at(None);

        let mut prepared = Vec::new();
        // The locks last until all sinks have ended.
        let mut locks = Vec::new();
        for settings in sinks {
            if !settings.system.stores_position() {
                locks.push(SinkFiles::new(self.data, &settings.name).lock_position()?);
            }
            prepared.push(self.prepare(settings, runtime, &registry)?);
            // Each sink starts at another node, which spreads the load.
            self.cluster = self.cluster.rotated(1);
        }

        let metrics = self
            .metrics
            .map(|address| start_alone(address, runtime, registry))
            .transpose()?;
        let signal = {
            let _context = runtime.enter();
            shutdown_signal(false)
        };
        tracing::info!(
            event = "forward_started",
            version = VERSION,
            sinks = sinks.len(),
            metrics
        );

        std::thread::scope(|scope| {
            // The sender is dropped at the end of this closure, which stops the sinks.
            let (_running, running) = watch::channel(());
            for task in prepared {
                let mut running = running.clone();
                let shutdown = async move { while running.changed().await.is_ok() {} };
                std::thread::Builder::new()
                    .name(format!("sink-{}", task.name()))
                    .stack_size(STACK_BYTES)
                    .spawn_scoped(scope, move || runtime.block_on(task.run(shutdown)))
                    .map_err(|error| {
                        Failure::file(Path::new("cannot start the thread of a sink"), &error)
                    })?;
            }
            runtime.block_on(signal);
            Ok(())
        })
    }

    fn prepare(
        &self,
        settings: &SinkSettings,
        runtime: &Runtime,
        registry: &Registry,
    ) -> Result<Prepared, Failure> {
        let SinkSettings { name, system, .. } = settings;
        let files = SinkFiles::new(self.data, name);
        let route = setup::route(settings, self.open_keys)?;
        if let Some(Route {
            format: Format::Qsl(qsl),
            ..
        }) = &route
        {
            runtime.block_on(check_registration(&self.cluster, name, qsl.kid))?;
        }

        let _context = runtime.enter();
        let sink = setup::sink(settings, &files, self.open_keys)?;
        let detail = if system.is_archive() {
            Detail::Items
        } else {
            Detail::Records
        };
        let source = self.cluster.follow(name, detail);

        let options = TaskOptions {
            files,
            route,
            begin: settings.begin,
            accept_gap: self.accept_gap.contains(name),
            timing: Timing::RECORDS,
            metrics: SinkMetrics::new(registry, name),
        };
        Ok(Task::new(ReadAhead::new(source), sink, options))
    }
}

/// Refuses a key with which consumers would reject every envelope. Without an answer from a node,
/// the sink starts.
async fn check_registration(cluster: &Cluster, sink: &str, kid: Kid) -> Result<(), Failure> {
    let ask = cluster.row(RowName::Key(kid).key());
    let late = |_| Err(Failure::new(Exit::Unhealthy, "no node answered in time"));
    let proven_row = match tokio::time::timeout(KEY_CHECK_MAX, ask)
        .await
        .unwrap_or_else(late)
    {
        Ok(proven_row) => proven_row,
        Err(error) => {
            tracing::warn!(event = "signing_key_unchecked", sink, %error);
            return Ok(());
        }
    };

    let row = proven_row.read::<KeyRow>()?;
    if row.is_some_and(|row| {
        row.role == Role::Service && row.at(proven_row.decision.height).is_some()
    }) {
        return Ok(());
    }
    let what = format!(
        "sink {sink}: the signing key {kid} is not registered as a service key, or was revoked"
    );
    Err(Failure::usage(
        what,
        "register the key with `cybermesh key register`",
    ))
}
