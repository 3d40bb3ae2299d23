//! The signing keys of the sources, each with the chain's `reject` clauses and readers, and the
//! [`Gateway`] that holds them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use cybermesh_client::DECISION_AGE_MS_MAX;
use cybermesh_producer::submitter::{StreamState, StreamStateReader};
use cybermesh_producer::{Counter, KeySigner, RejectClauses};
use cybermesh_proto::genesis::Role;
use cybermesh_proto::reader::Reader;
use cybermesh_service::Failure;
use cybermesh_service::time::now_ms;
use cybermesh_stores::persons::{PersonSettings, PersonStore};
use prometheus::Registry;
use tokio::sync::watch;

use crate::Settings;
use crate::chain::Nodes;
use crate::dead_letters::DeadLetters;
use crate::delivery::{Delivery, ticker};
use crate::encryption::{Encryptor, Shared};
use crate::memory::MemoryShare;

cybermesh_metrics::metrics! {
    pub(crate) struct HttpMetrics("cybermesh_gateway_") {
        denied: IntCounter = "denied_total", "Requests with a missing or wrong token or password.";
    }
}

/// Sockets learn of a changed policy within 5 s. The other sources read the policies with their
/// batches.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);
/// For their reports, the other keys read the policies every 20 s.
const REPORT_REFRESH: Duration = Duration::from_secs(20);
/// Host keys do so every 2 minutes, because a fleet has thousands of them.
const HOST_REFRESH: Duration = Duration::from_secs(120);

/// The facts of one start that the configuration file does not contain.
pub struct Start<'a> {
    /// The directory at which the relative paths of the settings begin.
    pub directory: &'a Path,
    /// The key file of the sources that have no `key`.
    pub key_file: &'a Path,
    /// Opens a key file.
    pub open_key: &'a dyn Fn(&Path) -> Result<KeySigner, Failure>,
    /// The first sequence number of a socket that has no counter file.
    pub first_seq: Option<u64>,
    /// The address for `/metrics`.
    pub metrics: Option<SocketAddr>,
}

/// An open key.
pub(crate) struct Key {
    /// The key file, beside which the files of its sources lie by default.
    pub(crate) file: PathBuf,
    pub(crate) signer: Arc<KeySigner>,
    reader: StreamStateReader,
    /// The newest proven rights and rules.
    proven: watch::Sender<Option<Arc<StreamState>>>,
}

impl Key {
    /// Returns the counter file of a stream: the configured one, or else one beside the key file.
    pub(crate) fn counter_path(
        &self,
        configured: Option<&Path>,
        directory: &Path,
        stream: u32,
    ) -> PathBuf {
        configured.map_or_else(
            || Counter::default_path(&self.file, stream),
            |path| directory.join(path),
        )
    }

    /// Returns the newest rules that a node has proven to this process.
    pub(crate) fn reject_clauses(&self) -> Option<Arc<RejectClauses>> {
        self.proven
            .borrow()
            .as_ref()
            .map(|state| Arc::clone(&state.reject_clauses))
    }

    /// Returns the newest proven readers, or none if their proof is too old to rule out replaced
    /// keys.
    pub(crate) fn readers(&self) -> Arc<BTreeMap<String, Reader>> {
        match &*self.proven.borrow() {
            Some(state) if now_ms().saturating_sub(state.decided_at_ms) <= DECISION_AGE_MS_MAX => {
                Arc::clone(&state.readers)
            }
            _ => Arc::default(),
        }
    }

    /// Returns the newest proven rights and policies.
    pub(crate) fn state(&self) -> Option<Arc<StreamState>> {
        self.proven.borrow().clone()
    }

    /// Asks the nodes for the state. Without an answer, the known state stays.
    pub(crate) async fn read_state(&self) {
        let known_ms = || {
            self.proven
                .borrow()
                .as_ref()
                .map_or(0, |known| known.decided_at_ms)
        };
        match self.reader.read().await {
            Ok(state) if state.decided_at_ms < known_ms() => {}
            Ok(state) => drop(self.proven.send_replace(Some(Arc::new(state)))),
            Err(error) => tracing::debug!(event = "gateway_policies_unread", %error),
        }
    }

    /// Keeps the state up to date, without end.
    pub(crate) async fn follow_state(&self, has_socket: bool) {
        let mut ticks = ticker(REFRESH_INTERVAL);
        loop {
            ticks.tick().await;
            self.read_state().await;
            match self.state() {
                Some(_) if has_socket => {}
                Some(state) if state.role == Role::Host => ticks.reset_after(HOST_REFRESH),
                Some(_) => ticks.reset_after(REPORT_REFRESH),
                None => {}
            }
        }
    }
}

/// The parts that all sources of a running gateway share.
pub(crate) struct Gateway<'a> {
    pub(crate) settings: &'a Settings,
    /// The open keys, by the setting `key` of their sources.
    pub(crate) keys: BTreeMap<Option<PathBuf>, Arc<Key>>,
    /// The partitions of a source share its dead letters.
    pub(crate) dead_letters: Vec<DeadLetters>,
    pub(crate) http_metrics: HttpMetrics,
    shared: Arc<Shared>,
    memory: MemoryShare,
}

impl<'a> Gateway<'a> {
    /// Opens each key file once, and the store if a source has `person`.
    pub(crate) fn open(
        settings: &'a Settings,
        start: &Start,
        registry: &Registry,
    ) -> Result<Self, Failure> {
        let mut keys = BTreeMap::new();
        for setting in settings
            .reported
            .iter()
            .map(|source| &source.key)
            .collect::<BTreeSet<_>>()
        {
            let file = setting.as_ref().map_or_else(
                || start.key_file.to_owned(),
                |file| start.directory.join(file),
            );
            let readers = settings.readers.iter().cloned().collect();
            let signer = Arc::new(KeySigner {
                readers,
                ..(start.open_key)(&file)?
            });
            keys.insert(
                setting.clone(),
                Arc::new(Key {
                    file,
                    reader: StreamStateReader::new(&signer, 0),
                    signer,
                    proven: watch::Sender::new(None),
                }),
            );
        }

        let store = match &settings.persons {
            _ if !settings.has_persons => None,
            Some(table) => Some(PersonStore::open(&table.0, start.directory)?),
            None => Some(PersonStore::open(
                &PersonSettings::default(),
                &start.key_file.with_file_name(""),
            )?),
        };
        let shared = Arc::new(Shared::new(&settings.tenant, store, registry));
        let dead_letters = DeadLetters::all(settings, start.directory, start.key_file);
        Ok(Self {
            settings,
            keys,
            dead_letters,
            http_metrics: HttpMetrics::new(registry),
            shared,
            memory: MemoryShare::default(),
        })
    }

    /// Returns the encryptor of a source with this key, name and `encrypt_for`.
    pub(crate) fn encryptor(&self, key: &Key, source: &str, reader: Option<&str>) -> Encryptor {
        let signer = Arc::clone(&key.signer);
        let shared = Arc::clone(&self.shared);
        Encryptor {
            source: source.to_owned(),
            reader: reader.map(str::to_owned),
            signer,
            shared,
        }
    }

    /// Returns the key of a source with this setting.
    pub(crate) fn key(&self, setting: &Option<PathBuf>) -> Result<&Arc<Key>, Failure> {
        self.keys.get(setting).ok_or_else(unknown_source)
    }

    /// Returns the delivery for one stream of the log, Redis stream or topic with this name.
    pub(crate) fn delivery(&self, source: &str, stream: u32) -> Result<Delivery, Failure> {
        let dead = self
            .dead_letters
            .iter()
            .find(|dead| dead.source == source)
            .ok_or_else(unknown_source)?;
        let encryptor = self.encryptor(self.key(&dead.key)?, source, dead.mapping.reader());
        let chain = Nodes::of_stream(encryptor, stream);
        Ok(Delivery::new(dead.clone(), chain, self.settings.linger_ms).sharing(&self.memory))
    }
}

fn unknown_source() -> Failure {
    Failure::usage(
        "a source has no open key, or no file for dead letters",
        "report this as a bug",
    )
}
