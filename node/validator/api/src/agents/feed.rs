//! Follows the certified heights for all readers of a node, and wakes the readers whose rows have
//! changed.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::{Duration, Instant};

use cybermesh_api::pb;
use cybermesh_engine::EngineHandle;
use cybermesh_executor::tree::{Tree, TreeView as _, prove_entry};
use cybermesh_model::rows::{Key, Space, keys};
use cybermesh_proto::Height;
use cybermesh_proto::wire::encode_canonical;
use cybermesh_state::store::Version;
use prometheus::IntCounterVec;
use tokio::sync::{Notify, watch};

use super::history::{Changes, History};
use super::parts::{Encoded, Pages};
use super::pins::Pins;
use crate::chain::{CertifiedView, ReadError};
use crate::reads::rows::unknown_tenant;
use crate::runtime::lock;

/// The feed follows for 10 minutes after its last reader, so that a restarted agent still gets only
/// changes.
const LINGER: Duration = Duration::from_secs(600);
/// One step reads at most 4,096 heights. After a larger leap, sending all rows is faster.
const LEAP_MAX: u64 = 4096;

/// The one source of all rounds of a node.
pub(crate) struct AgentFeed {
    engine: EngineHandle,
    state: Mutex<State>,
    /// The height of the head, or 0 without one.
    pub(super) height: watch::Sender<Height>,
    pub(super) pages: Pages,
    built: IntCounterVec,
}

#[derive(Default)]
struct State {
    head: Option<Arc<Head>>,
    history: History,
    /// The readers, by each key that concerns them and by their number.
    readers: BTreeMap<(Key, u64), Arc<Notify>>,
    next_reader: u64,
    /// The time at which a reader last came or left. The field is `None` while no task follows the
    /// chain.
    used: Option<Instant>,
    /// Whether the engine has ended, so that no further height will come.
    is_closed: bool,
    pins: Pins<Tree>,
}

/// The newest height of the feed, with the proofs that its readers have needed.
pub(super) struct Head {
    pub(super) version: Version,
    /// The rows that a pin keeps. No agent reads the subjects, which a flood replaces quickly.
    pinned: OnceLock<Tree>,
    /// The entries by subtree id, and the decision under the empty key.
    proofs: Mutex<BTreeMap<Key, Arc<Encoded>>>,
}

/// The changed rows of a subtree, or `None` if the reader needs all rows.
pub(super) type Changed = Option<Vec<Arc<Encoded>>>;

/// A reader's entries in the feed.
pub(super) struct Subscription {
    pub(super) feed: Arc<AgentFeed>,
    pub(super) wake: Arc<Notify>,
    keys: Vec<Key>,
    number: u64,
}

impl AgentFeed {
    pub(crate) fn new(engine: EngineHandle, built: IntCounterVec) -> Self {
        let height = watch::Sender::new(Height::ZERO);
        Self {
            engine,
            state: Mutex::default(),
            height,
            pages: Pages::default(),
            built,
        }
    }

    /// Registers a reader of these subtrees and agents, and starts to follow the chain if
    /// necessary.
    pub(super) fn subscribe(self: &Arc<Self>, keys: Vec<Key>) -> Subscription {
        let mut state = lock(&self.state);
        let wake = Arc::new(Notify::new());
        state.next_reader += 1;
        let number = state.next_reader;
        state.readers.extend(
            keys.iter()
                .map(|key| ((key.clone(), number), Arc::clone(&wake))),
        );
        if state.used.replace(Instant::now()).is_none() {
            tokio::spawn(follow(Arc::downgrade(self)));
        }
        Subscription {
            feed: Arc::clone(self),
            wake,
            keys,
            number,
        }
    }

    /// Returns the height of the head, if the feed has one.
    pub(super) fn height(&self) -> Option<Height> {
        Some(lock(&self.state).head.as_ref()?.version.height())
    }

    /// Returns the head, and the changes of each subtree from `since` up to the head.
    pub(super) fn changes(
        &self,
        subtrees: &[Key],
        since: Height,
    ) -> Option<(Arc<Head>, Vec<Changed>)> {
        let state = lock(&self.state);
        Some((
            state.head.clone()?,
            subtrees
                .iter()
                .map(|id| state.history.since(id, since))
                .collect(),
        ))
    }

    pub(super) fn is_closed(&self) -> bool {
        lock(&self.state).is_closed
    }

    /// Keeps a version for a reader of many pages, unless its principal or the agent's tenant has
    /// pinned too many.
    pub(super) fn pin(&self, principal: &str, tenant: &str, head: &Head) -> Option<Arc<Tree>> {
        let version = &head.version;
        let tree = head
            .pinned
            .get_or_init(|| version.tree().without_subjects());
        lock(&self.state)
            .pins
            .hold(principal, tenant, version.height(), tree)
    }

    /// Returns the proven decision of a head, as an `AgentUpdate`.
    pub(super) fn decision(
        &self,
        head: &Head,
        view: &CertifiedView,
    ) -> Result<Arc<Encoded>, ReadError> {
        self.proof(head, &[], "decision", || {
            let part = pb::agent_update::Part::Decision(view.proven(head.version.height())?);
            Ok(Encoded::new(&pb::AgentUpdate { part: Some(part) }))
        })
    }

    /// Returns the fields `subtree` and `entry` of a `SubtreeUpdate`.
    pub(super) fn entry(&self, head: &Head, subtree: &[u8]) -> Result<Arc<Encoded>, ReadError> {
        self.proof(head, subtree, "entry", || {
            let proof =
                prove_entry(head.version.tree(), subtree).ok_or_else(|| unknown_tenant(subtree))?;
            let subtree = subtree.to_vec();
            let entry = encode_canonical(&proof);
            Ok(Encoded::new(&pb::SubtreeUpdate {
                subtree,
                entry,
                ..Default::default()
            }))
        })
    }

    fn proof(
        &self,
        head: &Head,
        key: &[u8],
        part: &str,
        build: impl FnOnce() -> Result<Arc<Encoded>, ReadError>,
    ) -> Result<Arc<Encoded>, ReadError> {
        let mut proofs = lock(&head.proofs);
        if let Some(proof) = proofs.get(key) {
            return Ok(Arc::clone(proof));
        }
        let proof = build()?;
        self.count(part);
        proofs.insert(key.to_vec(), Arc::clone(&proof));
        Ok(proof)
    }

    /// Counts a part that the node has built.
    pub(super) fn count(&self, part: &str) {
        self.built.with_label_values(&[part]).inc();
    }

    /// Moves the head to the newest certified height. The call blocks on the disk.
    fn advance(&self) {
        let height = self.engine.certified.borrow().height;
        let before = lock(&self.state).head.clone();
        if height
            <= before
                .as_ref()
                .map_or(Height::ZERO, |head| head.version.height())
        {
            return;
        }

        // A version can be gone only because a newer height is certified, which causes another
        // step.
        let Ok(version) = self.engine.state.at(height) else {
            return;
        };
        let changes = before
            .as_ref()
            .and_then(|before| self.read_changes(&before.version, &version));

        let mut state = lock(&self.state);
        state.head = Some(Arc::new(Head {
            version,
            pinned: OnceLock::new(),
            proofs: Mutex::default(),
        }));
        match changes {
            Some(Changes {
                pages, affected, ..
            }) => {
                for (height, subtree, page) in pages {
                    self.count("changes");
                    state.history.push(height, subtree, page);
                }
                for key in affected {
                    let readers = state.readers.range((key.clone(), 0)..=(key, u64::MAX));
                    for (_, wake) in readers {
                        wake.notify_one();
                    }
                }
            }
            None => {
                state.history = History::after(height);
                // The readers of a new feed wait for its first height instead.
                if before.is_some() {
                    for wake in state.readers.values() {
                        wake.notify_one();
                    }
                }
            }
        }
        self.height.send_replace(height);
    }

    /// Returns the changes between two versions, or `None` if all readers must get all rows.
    fn read_changes(&self, before: &Version, now: &Version) -> Option<Changes> {
        if now.height().get() - before.height().get() > LEAP_MAX {
            return None;
        }

        let mut changes = match Changes::read(&self.engine.state, before.height(), now.height()) {
            Ok(changes) => changes?,
            Err(error) => {
                tracing::warn!(event = "agent_history_lost", ?error);
                return None;
            }
        };

        let parameters = keys::single(Space::Parameters);
        if before.tree().entry(&parameters) != now.tree().entry(&parameters) {
            changes.affected.insert(parameters);
        }
        Some(changes)
    }

    /// Frees all memory if the feed has had no reader for long, and returns whether it has done so.
    fn stop_if_idle(&self) -> bool {
        let mut state = lock(&self.state);
        let is_idle =
            state.readers.is_empty() && state.used.is_none_or(|used| used.elapsed() > LINGER);
        if is_idle {
            *state = State::default();
            self.height.send_replace(Height::ZERO);
            self.pages.clear();
        }
        is_idle
    }

    fn close(&self) {
        let mut state = lock(&self.state);
        state.is_closed = true;
        for wake in state.readers.values() {
            wake.notify_one();
        }
    }
}

/// Follows the chain. The task does not own the feed while it waits, so it keeps no store open.
async fn follow(weak: Weak<AgentFeed>) {
    let Some(mut certified) = weak.upgrade().map(|feed| feed.engine.certified.clone()) else {
        return;
    };
    loop {
        certified.borrow_and_update();
        let Some(feed) = weak.upgrade().filter(|feed| !feed.stop_if_idle()) else {
            return;
        };
        let step = tokio::task::spawn_blocking(move || feed.advance()).await;
        if step.is_err() || certified.changed().await.is_err() {
            if let Some(feed) = weak.upgrade() {
                feed.close();
            }
            return;
        }
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        let mut state = lock(&self.feed.state);
        for key in self.keys.drain(..) {
            state.readers.remove(&(key, self.number));
        }
        state.used = Some(Instant::now());
    }
}
