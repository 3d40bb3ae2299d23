//! Starts and stops the threads of the engine.

use std::sync::Arc;
use std::thread::JoinHandle;

use cybermesh_consensus::retention::Retention;
use cybermesh_consensus::{Config, Core};
use cybermesh_keys::Signer;
use cybermesh_metrics::clamped;
use cybermesh_proto::Height;
use cybermesh_proto::genesis::TrustedGenesis;
use cybermesh_proto::keys::Algorithm;
use cybermesh_proto::network::Network;
use cybermesh_proto::wire::Fixed;
use cybermesh_state::{FoundRecord, PayloadStore, RecordFile, StateStore};

use crate::apply::Applier;
use crate::committees::{Committees, RemovalGrace};
use crate::consensus::ConsensusTask;
use crate::disk::{DiskMonitor, DiskProbe};
use crate::error::EngineError;
use crate::handle::{CertifiedHead, EngineHandle};
use crate::mempool::MempoolTask;
use crate::metrics::Metrics;
use crate::recovery::{Recovered, Recovery};
use crate::retention::Pruner;
use crate::shared::{Shared, SharedParts};
use crate::timed::TimedBlocks;
use crate::verifier::InboundSink;
use crate::{admission, payload_writer, signer, verifier};

/// The inputs of [`Engine::start`].
pub struct EngineParts {
    /// The genesis of the chain.
    pub genesis: Arc<TrustedGenesis>,
    /// The validator's key.
    pub signer: Arc<dyn Signer>,
    /// The timing of the consensus core.
    pub core: Config,
    /// The file of the safety record, and its contents at startup.
    pub record: (RecordFile, FoundRecord),
    /// Whether the payload store was lost and has not been recovered yet.
    pub lost_store: bool,
    /// The callback for the end of the recovery from a lost store. An error halts the engine.
    pub on_recovered: Box<dyn FnMut() -> std::io::Result<()> + Send>,
    /// The store of batches, blocks and certificates.
    pub payload: PayloadStore,
    /// The state store.
    pub state: StateStore,
    /// The amount of history to keep.
    pub retention: Retention,
    /// The function that measures the disk of the stores.
    pub disk: DiskProbe,
    /// The network through which the engine reaches its peers.
    pub network: Arc<dyn Network>,
    /// The number of worker threads, and of the threads that check a large group of submissions.
    /// Use 1 if several nodes share a machine.
    pub workers: usize,
    /// The registry for the metrics of the engine.
    pub metrics: prometheus::Registry,
}

/// A running engine.
pub struct Engine {
    shared: Arc<Shared>,
    threads: Vec<(&'static str, JoinHandle<()>)>,
}

impl Engine {
    /// Recovers from the stores and starts the threads.
    pub fn start(mut parts: EngineParts) -> Result<Self, EngineError> {
        let key = ed25519_key(&*parts.signer).ok_or(EngineError::NoEd25519Key)?;
        let metrics = Metrics::new(&parts.metrics);

        let reader = parts.state.reader().clone();
        if let Some(height) = reader.snapshot_height() {
            metrics.snapshot_height.set(clamped(height.get()));
        }

        let recovery = Recovery {
            genesis: &parts.genesis,
            key: Some(key),
            config: parts.core,
            record: &parts.record.1,
            lost_store: parts.lost_store,
            state: &reader,
            payload: &parts.payload,
        };
        let Recovered {
            start,
            writer,
            committees,
        } = recovery.read()?;

        // Only certified results leave the node, and the store may have applied later heights.
        let height = start
            .certified
            .as_deref()
            .map_or(Height::ZERO, |(decision, _)| decision.height);
        parts
            .state
            .restore_from(height)
            .map_err(EngineError::Restore)?;
        let certified = reader.decision(height)?.map(|decision| CertifiedHead {
            height,
            decision: decision.hash(),
            time_us: decision.time_us,
        });

        let shared = Arc::new(Shared::new(SharedParts {
            genesis: parts.genesis,
            signer: parts.signer,
            key,
            network: parts.network,
            committees: Committees::new(committees),
            state: reader,
            payload: Arc::new(parts.payload),
            metrics,
            certified,
        }));
        shared.update_members(RemovalGrace::Over);

        let (core, effects) = Core::start(start);
        let consensus = ConsensusTask::new(
            Arc::clone(&shared),
            core,
            parts.record.0,
            writer,
            parts.on_recovered,
        );
        let mempool = MempoolTask::new(Arc::clone(&shared));

        parts.state.on_full_disk(shared.disk.wait_for_space());
        shared.payload.on_full_disk(shared.disk.wait_for_space());
        let applier = Applier::new(Arc::clone(&shared), parts.state);
        let pruner = Pruner::new(Arc::clone(&shared), parts.retention, &parts.metrics);

        let mut engine = Self {
            shared,
            threads: Vec::new(),
        };
        engine.watch_disk(parts.disk, &parts.metrics)?;
        engine.spawn("payload_writer", payload_writer::run)?;
        engine.spawn("apply", move |_| applier.run())?;
        engine.spawn("retention", move |_| pruner.run())?;
        engine.spawn("mempool", move |_| mempool.run())?;
        for _ in 0..parts.workers.max(1) {
            engine.spawn("worker", verifier::run_worker)?;
        }
        engine.spawn("snapshots", verifier::run_snapshots)?;
        let workers = parts.workers;
        engine.spawn("admission", move |shared| admission::run(shared, workers))?;
        if engine.shared.signer.token_uri().is_some() {
            engine.spawn("signer", signer::run)?;
        }
        engine.spawn("consensus", move |_| consensus.run(effects))?;
        Ok(engine)
    }

    /// Measures the disk before any other thread writes, and starts the `disk` thread.
    fn watch_disk(
        &mut self,
        probe: DiskProbe,
        registry: &prometheus::Registry,
    ) -> Result<(), EngineError> {
        let mut monitor = DiskMonitor::new(probe, registry);
        let measured = monitor.measure(&self.shared.disk, |space| {
            self.shared.on_disk_changed(space)
        });
        measured.map_err(EngineError::DiskProbe)?;

        self.spawn("disk", move |shared| {
            if let Err(error) = monitor.run(&shared.disk, |space| shared.on_disk_changed(space)) {
                shared.halt(format!(
                    "the free space of the disk cannot be measured: {error}"
                ));
            }
        })
    }

    fn spawn(
        &mut self,
        name: &'static str,
        work: impl FnOnce(&Shared) + Send + 'static,
    ) -> Result<(), EngineError> {
        let shared = Arc::clone(&self.shared);
        let thread = std::thread::Builder::new()
            .name(name.into())
            .spawn(move || work(&shared))?;
        self.threads.push((name, thread));
        Ok(())
    }

    /// Returns the queue of applied blocks, for the node's metrics and traces.
    #[must_use]
    pub fn timed_blocks(&self) -> TimedBlocks {
        self.shared.timed.clone()
    }

    /// Returns the handle for reading the chain and submitting items.
    #[must_use]
    pub fn handle(&self) -> &EngineHandle {
        &self.shared.handle
    }

    /// Returns the sink to which the network delivers its events.
    #[must_use]
    pub fn inbound_sink(&self) -> InboundSink {
        InboundSink(Arc::clone(&self.shared))
    }

    /// Stops and joins all threads, and propagates the panic of a thread.
    ///
    /// Unwritten data is discarded as in a power loss. No sent message depends on such data.
    pub fn stop(self) {
        self.shared.close();

        // All threads are joined before the first panic is passed on.
        let mut panicked = None;
        for (name, thread) in self.threads {
            if let Err(panic) = thread.join() {
                tracing::error!(event = "thread_panicked", name);
                panicked.get_or_insert(panic);
            }
        }

        if let Some(panic) = panicked {
            std::panic::resume_unwind(panic);
        }
    }
}

/// Returns the key that identifies this node in every validator set.
fn ed25519_key(signer: &dyn Signer) -> Option<Fixed<32>> {
    let bytes = signer.key_list().key(Algorithm::Ed25519)?;
    bytes.try_into().ok().map(Fixed)
}
