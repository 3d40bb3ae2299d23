//! Starts and stops a node.
//!
//! An error in the home, its addresses or its stores fails the start with a one-line message, before any peer
//! is contacted.
//!
//! If the engine halts, the node leaves consensus, and the admin port reports the reason until the process is
//! stopped. A failed store ends the process immediately.

use std::path::Path;
use std::sync::Arc;

use cybermesh_engine::{Engine, EngineParts, InboundSink, NodeState};
use cybermesh_net::{EventReceiver, NetworkHandle};
use cybermesh_proto::Code;
use cybermesh_proto::network::NetworkEvent;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::capture::Capture;
use super::memory::StoresMemory;
use crate::api::{self, ApiSettings, PeerList};
use crate::audit::{self, Refusals};
use crate::bus::Bus;
use crate::home::{Home, HomeLock, Stores};
use crate::{SetupError, admin};

/// A node should be allowed 4,096 open files: 512 for each of the two stores, and the rest for connections.
pub(crate) const OPEN_FILES_MIN: u64 = 4096;

/// The reason why a node stopped.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ExitReason {
    /// A shutdown was requested.
    Requested,
    /// The engine halted or a task failed, for the given reason.
    Halted(String),
}

/// A running node.
pub struct RunningNode {
    engine: Engine,
    network: NetworkHandle,
    tasks: JoinSet<Result<(), String>>,
    stop: watch::Sender<bool>,
    _lock: HomeLock,
}

/// Starts the node of a home on the current runtime. `embedded` selects the settings for the broker inside
/// `cybermesh dev`.
pub async fn start(
    folder: &Path,
    flags: &[(String, String)],
    embedded: bool,
) -> Result<RunningNode, SetupError> {
    let home = Home::open(folder, flags)?;
    crate::logs::start(&home.config.log)?;
    let api_settings = ApiSettings { listen: home.config.api.listen, tls: home.tls()? };
    let refused = |what: &str| {
        let what = what.to_owned();
        move |refusal| SetupError { what, refusal }
    };
    let api_listener = api::bind(&api_settings).await.map_err(refused("the gRPC API cannot start"))?;
    let http_settings = ApiSettings { listen: home.config.http.listen, ..api_settings.clone() };
    let http_listener =
        api::http::bind(&http_settings).await.map_err(refused("the HTTP API cannot start"))?;
    let admin_listener = admin::bind(home.config.admin.listen).await?;
    let refusals = Refusals::default();
    let api_listener = api_listener.with_refusals(&refusals);
    let http_listener = http_listener.with_refusals(&refusals);
    raise_open_file_limit();
    let capture = capture(&home)?;
    let registry = prometheus::Registry::new();
    // Process metrics (memory, CPU, open files) are optional.
    drop(registry.register(Box::new(prometheus::process_collector::ProcessCollector::for_self())));
    let Stores { record, found, payload, state, lost, lock } = home.stores()?;
    let log = home.audit()?;
    let (network, events) = cybermesh_net::start(home.network_settings()?, &registry, home.members())
        .map_err(|error| SetupError::new(Code::ConfigField, "the network cannot start", error.to_string()))?;
    let engine = Engine::start(EngineParts {
        genesis: Arc::clone(&home.genesis),
        signer: home.keys.clone(),
        core: home.core_settings(),
        record: (record, found),
        lost_store: lost.is_set(),
        on_recovered: Box::new(move || lost.clear().map_err(|error| error.to_string())),
        payload,
        state,
        network: Arc::new(network.clone()),
        workers: usize::try_from(home.config.core.workers.get()).unwrap_or(1),
        metrics: registry.clone(),
    })
    .map_err(|error| SetupError::new(Code::ConfigHome, "the node cannot start", error.to_string()))?;

    let stores = StoresMemory::new(engine.handle()).and_then(|stores| registry.register(Box::new(stores)));
    stores.map_err(|error| {
        SetupError::new(Code::ConfigHome, "cannot register the store metrics", error.to_string())
    })?;

    let (stop, stopped) = watch::channel(false);
    let stop_signal = |mut stopped: watch::Receiver<bool>| async move {
        // An error means that the node was dropped, which also stops the task.
        stopped.wait_for(|stop| *stop).await.map(drop).unwrap_or_default();
    };
    let mut tasks = JoinSet::new();
    let sink = engine.inbound_sink();
    tasks.spawn(async move {
        forward_events(events, sink, capture).await;
        Ok(())
    });
    let handle = engine.handle().clone();
    let peer_source = network.clone();
    let peers: PeerList = Arc::new(move || peer_source.peers());
    let peer_list = Arc::clone(&peers);
    let end = stop_signal(stopped.clone());
    tasks.spawn(async move {
        api::serve(handle, peer_list, api_listener, end).await.map_err(|error| error.to_string())
    });
    let handle = engine.handle().clone();
    let end = stop_signal(stopped.clone());
    tasks.spawn(async move {
        api::http::serve(handle, http_listener, end).await.map_err(|error| error.to_string())
    });
    if let Some(bus) = Bus::new(&home, embedded, engine.handle(), &registry, stopped.clone())? {
        tasks.spawn(bus.clone().run_inbound());
        tasks.spawn(bus.run_outbound());
    }
    tasks.spawn(audit::run_writer(log, refusals.clone(), registry.clone(), stopped.clone()));
    let status = engine.handle().status.clone();
    let end = stop_signal(stopped);
    tasks.spawn(async move {
        admin::serve(admin_listener, registry, status, peers, refusals, end).await;
        Ok(())
    });
    tracing::info!(event = "started", chain = %home.genesis.chain());
    Ok(RunningNode { engine, network, tasks, stop, _lock: lock })
}

impl RunningNode {
    /// Runs until `shutdown` completes or a task fails. After a halt of the engine, the node still waits for
    /// `shutdown`.
    pub async fn run_until(mut self, shutdown: impl Future<Output = ()>) -> ExitReason {
        let mut status = self.engine.handle().status.clone();
        let halted = async move {
            let halts = |status: &cybermesh_engine::Status| matches!(status.state, NodeState::Halted(_));
            match status.wait_for(halts).await {
                Ok(status) => match &status.state {
                    NodeState::Halted(reason) => reason.clone(),
                    _ => String::new(),
                },
                Err(_) => "the engine has stopped".to_owned(),
            }
        };
        tokio::pin!(shutdown);
        let exit_reason = tokio::select! {
            () = &mut shutdown => ExitReason::Requested,
            reason = halted => {
                // The node neither votes nor serves, but the admin port keeps reporting the reason.
                self.network.clone().stop().await;
                tracing::error!(event = "halted", reason, remedy = "see /readyz, then stop the process");
                shutdown.await;
                ExitReason::Halted(reason)
            }
            Some(task) = self.tasks.join_next() => match task {
                Ok(Ok(())) => ExitReason::Halted("a task of the node ended unexpectedly".into()),
                Ok(Err(reason)) => ExitReason::Halted(reason),
                Err(error) => ExitReason::Halted(error.to_string()),
            },
        };
        self.end().await;
        exit_reason
    }

    /// Stops the listeners, then the network, and then the engine.
    async fn end(mut self) {
        self.stop.send_replace(true);
        self.network.stop().await;
        while self.tasks.join_next().await.is_some() {}
        let engine = self.engine;
        if tokio::task::spawn_blocking(move || engine.stop()).await.is_err() {
            tracing::error!(event = "engine_panicked");
        }
    }
}

/// Raises the soft limit of open files to the hard limit, because store tables and connections each need a
/// descriptor.
fn raise_open_file_limit() {
    let files = getrlimit(Resource::Nofile);
    let raised = setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files });
    if raised.is_err() || files.maximum.is_some_and(|limit| limit < OPEN_FILES_MIN) {
        tracing::warn!(
            event = "few_open_files",
            limit = files.maximum,
            wanted = OPEN_FILES_MIN,
            remedy = "raise the hard limit: ulimit -Hn"
        );
    }
}

fn capture(home: &Home) -> Result<Option<Capture>, SetupError> {
    let path = home.config.log.capture.as_ref().map(|file| home.folder.join(file));
    path.map(|path| Capture::open(&path).map_err(|error| SetupError::file(&path, &error))).transpose()
}

/// Forwards the events of the network to the engine until the network stops.
async fn forward_events(mut events: EventReceiver, sink: InboundSink, mut capture: Option<Capture>) {
    while let Some(event) = events.next().await {
        if let (Some(capture), NetworkEvent::Message(message)) = (&mut capture, &event) {
            capture.append(message.kind, &message.bytes);
        }
        sink.on_event(event);
    }
}
