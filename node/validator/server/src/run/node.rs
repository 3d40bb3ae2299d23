//! Starts and stops a node.
//!
//! An error in the home, its addresses or its stores fails the start with a one-line message,
//! before any peer is contacted.
//!
//! If the engine halts, the node leaves consensus, but keeps its links and reports the reason until
//! the process is stopped. A failed store ends the process immediately.
//!
//! A node without a usable store runs only its network, its admin port and a [join](super::join). A
//! node that has fetched a snapshot stops with [`ExitReason::Restart`], and its next start installs
//! the snapshot. A node whose disk has no space to open the stores waits in the same way, and
//! restarts once the disk has space.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use cybermesh_engine::{
    Engine, EngineError, EngineHandle, EngineParts, NodeState, Rebuild, Status, report_full_disk,
};
use cybermesh_keys::Signer as _;
use cybermesh_net::NetworkHandle;
use cybermesh_node_api::access::{AccessSettings, NodeName};
use cybermesh_node_api::audit::{Recorder, Reporter};
use cybermesh_node_api::health::monitor::Monitor;
use cybermesh_node_api::http::AnsweringNode;
use cybermesh_node_api::{AddressFilter, Listener, PeerList, ServeError, audit};
use cybermesh_proto::Code;
use cybermesh_proto::keys::Algorithm;
use cybermesh_service::listen::{ApiSettings, check_exists};
use cybermesh_service::process::VERSION;
use cybermesh_service::{Failure, traces};
use futures::{FutureExt as _, TryFutureExt as _};
use prometheus::Registry;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::sync::watch;
use tokio::task::{JoinError, JoinSet};

use super::api_runtime::ApiRuntime;
use super::capture::Capture;
use super::first_changes;
use super::inbox::{Inbox, forward_events};
use super::join::{Joiner, Metrics};
use super::memory::report_memory;
use super::scrub::{Scrubber, report_damage};
use crate::admin::{self, Readiness};
use crate::health::home::{HomeChecks, OPEN_FILES_MIN};
use crate::health::sampler;
use crate::home::{FIRST_CHANGES, Home, LockedData, Stores, Unusable};
use crate::telemetry;

/// A node that cannot open its stores on a full disk tries again at most every 5 s.
const REOPEN_AFTER: Duration = Duration::from_secs(5);

/// The reason why a task of the node has failed.
#[derive(Debug, thiserror::Error)]
enum TaskError {
    /// The task's work on a blocking thread has panicked, or was cancelled.
    #[error(transparent)]
    Worker(#[from] JoinError),
    #[error(transparent)]
    Server(ServeError),
}

/// Tells the engine about a server's failed read, so that it asks for a snapshot after damage.
fn server_failed(engine: &EngineHandle, error: ServeError) -> TaskError {
    if let ServeError::Store(cause) = &error {
        engine.failed_read(cause);
    }
    TaskError::Server(error)
}

/// The reason why a node stopped.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ExitReason {
    /// A shutdown was requested.
    Requested,
    /// The engine halted or a task failed, for the given reason.
    Halted(String),
    /// The stores are ready to be opened, and the caller must start the node again in a new process
    /// image.
    Restart,
    /// The node cannot join the chain.
    JoinFailed(Failure),
}

/// A running node.
pub struct RunningNode {
    /// The engine, unless the node has no usable store.
    engine: Option<Engine>,
    network: NetworkHandle,
    tasks: JoinSet<Result<(), TaskError>>,
    api: ApiRuntime,
    /// The task after which the node restarts. The task fetches a snapshot, or waits for disk
    /// space.
    join: JoinSet<Result<(), Failure>>,
    /// Whether a snapshot may delete the past events.
    events_expire: bool,
    rebuild: watch::Sender<Option<Rebuild>>,
    stop: watch::Sender<bool>,
    data: Arc<LockedData>,
    registry: Registry,
}

/// Starts the node of a home on the current runtime, and its API on a second one.
/// With `skip_replay`, a new binary starts without executing stored blocks again.
pub async fn start(
    directory: &Path,
    flags: &[(String, String)],
    skip_replay: bool,
) -> Result<RunningNode, Failure> {
    let home = Home::open(directory, flags)?;
    cybermesh_service::logs::start(&home.config.log.level, home.config.log.format)?;

    let recorder = Recorder::default();
    let registry = Registry::new();
    traces::start(
        &[
            ("service.name", "cybermesh-node"),
            ("service.instance.id", &home.name()),
        ],
        &registry,
    )?;

    let listeners = bind_apis(&home, &recorder, &registry).await?;
    let admin_listener = admin::bind(home.config.admin.listen).await?;
    let admin_filter =
        AddressFilter::new("admin.listen", &home.config.admin.allowed_ips, &registry);

    raise_open_file_limit();
    let capture = Capture::open(&home.directory);
    // Process metrics (memory, CPU, open files) are optional.
    drop(registry.register(Box::new(
        prometheus::process_collector::ProcessCollector::for_self(),
    )));
    cybermesh_node_api::build_info::register(&registry);

    let data = home.lock_data()?;
    data.check_undisputed()?;
    let stores = home.open_checked(&data, skip_replay);
    check_can_wait(&home, &stores)?;
    let log = home.audit()?;

    cybermesh_service::tls::choose_tls();
    let (network, events) =
        cybermesh_net::start(home.network_settings()?, &registry, home.members()).map_err(
            |error| {
                Failure::setup(
                    Code::ConfigField,
                    "the network cannot start",
                    error.to_string(),
                )
            },
        )?;
    let engine = stores.and_then(|stores| start_engine(&home, stores, &network, &registry));
    check_can_wait(&home, &engine)?;

    let (status, rebuild) = match &engine {
        Ok(engine) => (
            engine.handle().status.clone(),
            engine.handle().rebuild.clone(),
        ),
        Err(unusable) => (
            status_without_engine(unusable),
            watch::Sender::new(unusable.remedy),
        ),
    };
    rebuild.send_modify(|pending| *pending = data.pending().max(*pending));
    report_damage(rebuild.subscribe(), data.repair_note().into(), &registry);

    let lacks_space = engine.as_ref().is_err_and(Unusable::lacks_space);
    let mut node = RunningNode {
        engine: engine.ok(),
        network,
        tasks: JoinSet::new(),
        api: ApiRuntime::start()?,
        join: JoinSet::new(),
        events_expire: home.config.storage.events_expire(),
        rebuild,
        stop: watch::Sender::new(false),
        data,
        registry: registry.clone(),
    };

    let inbox = Arc::new(Inbox::default());
    let sink = node.engine.as_ref().map(Engine::inbound_sink);
    node.tasks
        .spawn(forward_events(events, Arc::clone(&inbox), sink, capture).map(Ok));

    // The recorder gets its log before the first request can arrive.
    node.tasks.spawn(
        audit::run_writer(
            log,
            recorder.clone(),
            registry.clone(),
            node.stop.subscribe(),
        )
        .err_into(),
    );
    let monitor = node.start_monitor(&home);
    node.start_services(&home, listeners, &recorder, &monitor);

    let (progress, join) = watch::channel(None);
    if lacks_space {
        node.wait_for_space(&home);
    } else {
        node.start_join(&home, inbox, progress)?;
    }

    let readiness = Readiness {
        status,
        peers: node.peers(),
        join,
        monitor,
    };
    node.tasks.spawn(
        admin::serve(
            admin_listener,
            admin_filter,
            registry,
            readiness,
            recorder,
            node.stopped(),
        )
        .map(Ok),
    );
    tracing::info!(event = "started", version = VERSION, chain = %home.genesis.chain());
    Ok(node)
}

fn node_name(home: &Home) -> NodeName {
    NodeName {
        name: home.name(),
        key: home
            .keys
            .key_list()
            .key(Algorithm::Ed25519)
            .unwrap_or_default()
            .to_vec(),
    }
}

/// The bound addresses of the API.
struct Listeners {
    grpc: Listener,
    http: Listener,
}

/// Checks that all listen addresses exist, and binds those of gRPC and HTTP.
async fn bind_apis(
    home: &Home,
    recorder: &Recorder,
    registry: &Registry,
) -> Result<Listeners, Failure> {
    let config = &home.config;
    for address in [
        config.api.listen,
        config.http.listen,
        config.admin.listen,
        config.network.listen,
    ] {
        check_exists(address)?;
    }

    let refused = |what: &'static str| move |refusal| Failure::caused(what, refusal);
    let access = AccessSettings {
        node: node_name(home),
        ..home.config.access.settings(&home.directory)
    };
    let shared = cybermesh_node_api::Shared::new(access, recorder.clone());
    let shared = shared
        .map_err(refused("the API cannot start"))?
        .with_key_exchange(home.config.pqc.key_exchange());
    let shared = shared.with_metrics(registry);

    let settings = ApiSettings {
        listen: home.config.api.listen,
        tls: home.tls()?,
    };
    let grpc = cybermesh_node_api::bind(&settings, &shared)
        .await
        .map_err(refused("the gRPC API cannot start"))?;
    let settings = ApiSettings {
        listen: home.config.http.listen,
        ..settings
    };
    let http = cybermesh_node_api::http::bind(&settings, &shared)
        .await
        .map_err(refused("the HTTP API cannot start"))?;

    Ok(Listeners {
        grpc: grpc.with_filter(AddressFilter::new(
            "api.listen",
            &home.config.api.allowed_ips,
            registry,
        )),
        http: http.with_filter(AddressFilter::new(
            "http.listen",
            &home.config.http.allowed_ips,
            registry,
        )),
    })
}

/// Fails the start unless the node can wait for disk space or for a snapshot. A full-history node
/// takes no snapshot, and no snapshot deletes events that the node keeps forever.
fn check_can_wait<T>(home: &Home, opened: &Result<T, Unusable>) -> Result<(), Failure> {
    let Err(unusable) = opened else { return Ok(()) };
    let can_wait = match unusable.remedy {
        None => unusable.lacks_space(),
        Some(Rebuild::Empty) => !home.retention().is_full_history(),
        Some(_) => home.config.storage.events_expire(),
    };
    if can_wait {
        Ok(())
    } else {
        Err(unusable.error.clone())
    }
}

fn start_engine(
    home: &Home,
    stores: Stores,
    network: &NetworkHandle,
    registry: &Registry,
) -> Result<Engine, Unusable> {
    let Stores {
        record,
        found,
        payload,
        state,
        lost,
        data,
    } = stores;
    if let Err(error) = cybermesh_state::lower_compaction_priority() {
        tracing::warn!(event = "compaction_priority_unchanged", %error);
    }
    Engine::start(EngineParts {
        genesis: Arc::clone(&home.genesis),
        signer: home.keys.clone(),
        core: home.core_settings(),
        retention: home.retention(),
        record: (record, found),
        lost_store: lost.is_set(),
        on_recovered: Box::new(move || lost.clear()),
        payload,
        state,
        network: Arc::new(network.clone()),
        disk: home.disk_probe(),
        workers: match home.config.core.workers.get() {
            0 => std::thread::available_parallelism().map_or(1, |cores| cores.get().div_ceil(2)),
            workers => usize::try_from(workers).unwrap_or(1),
        },
        metrics: registry.clone(),
    })
    .map_err(|error| Unusable {
        remedy: match &error {
            EngineError::State(error) => Rebuild::after(error).max(data.pending()),
            EngineError::Restore(error) if !error.is_environmental() => Some(Rebuild::DamagedState),
            _ => None,
        },
        error: Failure::setup(Code::ConfigHome, "the node cannot start", error.to_string()),
    })
}

/// Logs why the node has no engine, and returns a status that gives the reason.
fn status_without_engine(unusable: &Unusable) -> watch::Receiver<Status> {
    let error = &unusable.error;
    let remedy = if unusable.lacks_space() {
        "the node waits for disk space"
    } else {
        "the node waits for a snapshot, which has no past events"
    };
    tracing::error!(event = "store_unusable", %error, remedy);
    let status = Status::new(NodeState::Waiting(format!("{}, so {remedy}", error.what)));
    watch::channel(status).1
}

impl RunningNode {
    /// Starts the tasks that measure the node's health. They also run without an engine.
    fn start_monitor(&mut self, home: &Home) -> Monitor {
        let monitor = Monitor::new(&home.name(), &home.directory);
        let registry = self.registry.clone();
        self.tasks.spawn(
            sampler::sample_metrics(monitor.clone(), registry, self.stop.subscribe()).err_into(),
        );
        let state = self
            .engine
            .as_ref()
            .map(|engine| engine.handle().state.clone());
        let checks = HomeChecks::new(home).with_state(state);
        monitor.watch_certificate(checks.certificate.clone());
        self.tasks
            .spawn(sampler::check_home(monitor.clone(), checks, self.stop.subscribe()).err_into());
        monitor
    }

    /// Starts the tasks that need the engine. Without an engine the listeners close, so clients try
    /// another node.
    fn start_services(
        &mut self,
        home: &Home,
        listeners: Listeners,
        recorder: &Recorder,
        monitor: &Monitor,
    ) {
        let Some(engine) = &self.engine else { return };
        let registry = &self.registry;
        self.tasks
            .spawn(telemetry::start(engine, registry, self.stop.subscribe()).err_into());
        let engine = engine.handle();
        report_memory(engine.clone(), registry);
        self.tasks.spawn(
            sampler::count_rows(
                monitor.clone(),
                &engine.state,
                engine.genesis.genesis().continues.is_some(),
                registry,
                self.stop.subscribe(),
            )
            .err_into(),
        );

        let handle = engine.clone();
        let NodeName { name, key } = node_name(home);
        let local = AnsweringNode {
            name,
            key,
            peers: self.peers(),
            monitor: monitor.clone(),
        };
        let served = cybermesh_node_api::serve(
            engine.clone(),
            local.clone(),
            listeners.grpc,
            self.stopped(),
        );
        let served = served.map_err(move |error| server_failed(&handle, error));
        self.tasks.spawn_on(served, &self.api.handle);

        let handle = engine.clone();
        let served =
            cybermesh_node_api::http::serve(engine.clone(), local, listeners.http, self.stopped());
        let served = served.map_err(move |error| server_failed(&handle, ServeError::Store(error)));
        self.tasks.spawn_on(served, &self.api.handle);

        self.tasks.spawn(
            Reporter::new(engine, Arc::clone(&home.keys), recorder)
                .run(self.stop.subscribe())
                .err_into(),
        );
        let directory = home.directory.join(FIRST_CHANGES);
        self.tasks
            .spawn(first_changes::run(directory, engine.clone(), self.stop.subscribe()).map(Ok));
        if let Some(scrubber) = Scrubber::new(home, engine, registry) {
            self.tasks
                .spawn(scrubber.run(self.stop.subscribe()).err_into());
        }
    }

    /// Starts the task that ends when the disk has space for the write buffers, which opening the
    /// stores flushes.
    fn wait_for_space(&mut self, home: &Home) {
        report_full_disk(&self.registry);
        let probe = home.disk_probe();
        let needed = 2 * (home.config.storage.buffer_mib.get() << 20);
        let mut stopped = Box::pin(self.stopped());

        self.join.spawn(async move {
            while tokio::time::timeout(REOPEN_AFTER, &mut stopped)
                .await
                .is_err()
            {
                if probe().is_ok_and(|disk| disk.free >= needed) {
                    break;
                }
            }
            Ok(())
        });
    }

    /// Starts the task that fetches snapshots.
    fn start_join(
        &mut self,
        home: &Home,
        inbox: Arc<Inbox>,
        progress: watch::Sender<Option<String>>,
    ) -> Result<(), Failure> {
        let joiner = Joiner {
            genesis: Arc::clone(&home.genesis),
            data: Arc::clone(&self.data),
            engine: self.engine.as_ref().map(|engine| engine.handle().clone()),
            disk: home.disk_probe(),
            network: self.network.clone(),
            peers: home.config.network.peers.0.len(),
            events_expire: self.events_expire,
            inbox,
            pending: self.rebuild.clone(),
            progress,
            metrics: Metrics::new(&self.registry),
            stopped: self.stop.subscribe(),
        };

        if home.retention().is_full_history() {
            // The replayed history must survive a later change of the settings.
            self.data.forget_empty()?;
        } else {
            self.join.spawn(joiner.run());
        }
        Ok(())
    }

    fn peers(&self) -> PeerList {
        let network = self.network.clone();
        Arc::new(move || network.peers())
    }

    fn stopped(&self) -> impl Future<Output = ()> + use<> {
        let mut stopped = self.stop.subscribe();
        // An error means that the node was dropped, which also stops the task.
        async move {
            stopped
                .wait_for(|stop| *stop)
                .await
                .map(drop)
                .unwrap_or_default()
        }
    }

    /// Runs until `shutdown` completes, a task fails or a join ends. After a halt of the engine,
    /// the node still waits for `shutdown`.
    pub async fn run_until(mut self, shutdown: impl Future<Output = ()>) -> ExitReason {
        let halted = halted(
            self.engine
                .as_ref()
                .map(|engine| engine.handle().status.clone()),
        )
        .fuse();
        tokio::pin!(shutdown, halted);

        let exit_reason = loop {
            tokio::select! {
                () = &mut shutdown => break ExitReason::Requested,
                reason = &mut halted => if self.note_dispute() || !self.is_repairing() {
                    tracing::error!(event = "halted", reason, remedy = "see /readyz, then stop the process");
                    shutdown.as_mut().await;
                    break ExitReason::Halted(reason);
                },
                Some(task) = self.tasks.join_next() => {
                    let reason = match task {
                        Ok(Ok(())) => "a task of the node ended unexpectedly".to_owned(),
                        Ok(Err(error)) => error.to_string(),
                        Err(error) => error.to_string(),
                    };
                    if !self.is_repairing() {
                        break ExitReason::Halted(reason);
                    }
                    tracing::error!(event = "task_failed", reason, remedy = "none: the node fetches a snapshot");
                }
                Some(join) = self.join.join_next() => break match join {
                    Ok(Ok(())) => ExitReason::Restart,
                    Ok(Err(error)) => ExitReason::JoinFailed(error),
                    Err(error) => ExitReason::Halted(error.to_string()),
                },
            }
        };

        // A join or a signal may have ended the loop in the instant of a halt.
        self.note_dispute();
        self.end().await;
        // A signal that arrived during the stop must not be lost in the restart.
        if exit_reason == ExitReason::Restart && shutdown.now_or_never().is_some() {
            return ExitReason::Requested;
        }
        exit_reason
    }

    /// Makes an observer's dispute with the quorum outlast the process, and returns whether there
    /// is one.
    fn note_dispute(&self) -> bool {
        let engine = self.engine.as_ref();
        let Some(reason) = engine.and_then(|engine| engine.handle().dispute.get()) else {
            return false;
        };
        if let Err(error) = self.data.note_dispute(reason) {
            tracing::error!(event = "dispute_unwritten", %error);
        }
        true
    }

    /// Returns whether a join replaces a damaged store. The readers of that store may fail
    /// meanwhile.
    fn is_repairing(&self) -> bool {
        self.events_expire && *self.rebuild.borrow() >= Some(Rebuild::DamagedState)
    }

    /// Stops the listeners, then the network, and then the engine.
    async fn end(mut self) {
        self.stop.send_replace(true);
        self.network.stop().await;
        while self.tasks.join_next().await.is_some() {}
        while self.join.join_next().await.is_some() {}

        let Some(engine) = self.engine else { return };
        if tokio::task::spawn_blocking(move || engine.stop())
            .await
            .is_err()
        {
            tracing::error!(event = "engine_panicked");
        }
        drop(tokio::task::spawn_blocking(traces::flush).await);
    }
}

/// Waits until the engine halts, and returns the reason.
async fn halted(status: Option<watch::Receiver<Status>>) -> String {
    let Some(mut status) = status else {
        return std::future::pending().await;
    };
    loop {
        if let NodeState::Halted(reason) = &status.borrow_and_update().state {
            return reason.clone();
        }
        if status.changed().await.is_err() {
            return "the engine has stopped".to_owned();
        }
    }
}

/// Raises the soft limit of open files to the hard limit, because store tables and connections each
/// need a descriptor.
fn raise_open_file_limit() {
    let files = getrlimit(Resource::Nofile);
    let raised = setrlimit(
        Resource::Nofile,
        Rlimit {
            current: files.maximum,
            ..files
        },
    );
    if raised.is_err() || files.maximum.is_some_and(|limit| limit < OPEN_FILES_MIN) {
        tracing::warn!(
            event = "few_open_files",
            limit = files.maximum,
            wanted = OPEN_FILES_MIN,
            remedy = "raise the hard limit: ulimit -Hn"
        );
    }
}
