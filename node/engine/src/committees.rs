//! Whose signatures count, by epoch; and which validator is behind a link.

use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError, RwLock};

use cybermesh_consensus::codec;
use cybermesh_proto::agree::{Committee, Validator};
use cybermesh_proto::network::{Destination, Peer};
use cybermesh_proto::wire::Fixed;
use cybermesh_proto::{Epoch, Height, ValidatorIndex};

/// 64 epochs before the present one: evidence and certificates of older ones are judged by nobody here.
const EPOCHS_KEPT: usize = 64;

/// All threads read these; the thread of the core writes them, once for each epoch.
pub(crate) struct Committees {
    epochs: RwLock<BTreeMap<Epoch, Arc<Committee>>>,
    links: RwLock<BTreeMap<Peer, Fixed<32>>>,
}

impl Committees {
    /// From what a start found, the present one last.
    pub(crate) fn new(known: Vec<Arc<Committee>>) -> Self {
        let epochs = known.into_iter().map(|one| (one.epoch, one)).collect();
        Self { epochs: RwLock::new(epochs), links: RwLock::default() }
    }

    fn read(&self) -> std::sync::RwLockReadGuard<'_, BTreeMap<Epoch, Arc<Committee>>> {
        self.epochs.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// A new epoch has begun.
    pub(crate) fn insert(&self, committee: Arc<Committee>) {
        let mut epochs = self.epochs.write().unwrap_or_else(PoisonError::into_inner);
        epochs.insert(committee.epoch, committee);
        while epochs.len() > EPOCHS_KEPT {
            epochs.pop_first();
        }
    }

    /// The committee of an epoch.
    pub(crate) fn of(&self, epoch: Epoch) -> Option<Arc<Committee>> {
        self.read().get(&epoch).cloned()
    }

    /// Returns all known committees, oldest first.
    pub(crate) fn all(&self) -> Vec<Arc<Committee>> {
        self.read().values().cloned().collect()
    }

    /// The committee of the present epoch.
    pub(crate) fn current(&self) -> Option<Arc<Committee>> {
        self.read().last_key_value().map(|(_, committee)| Arc::clone(committee))
    }

    /// The height at which an epoch ended: the root of the next one.
    pub(crate) fn end_of(&self, epoch: Epoch) -> Option<Height> {
        self.read().get(&epoch.next()).map(|next| next.root.height)
    }

    /// The present members and those before them, who are still talked to.
    pub(crate) fn members(&self) -> Vec<Validator> {
        let epochs = self.read();
        let members = epochs.values().rev().take(2).flat_map(|committee| committee.set.iter());
        let by_key: BTreeMap<_, _> = members.map(|member| (member.libp2p, member.clone())).collect();
        by_key.into_values().collect()
    }

    /// A link to the holder of a network key.
    pub(crate) fn on_connected(&self, peer: Peer, key: Fixed<32>) {
        self.links.write().unwrap_or_else(PoisonError::into_inner).insert(peer, key);
    }

    /// The link is gone.
    pub(crate) fn on_disconnected(&self, peer: Peer) {
        self.links.write().unwrap_or_else(PoisonError::into_inner).remove(&peer);
    }

    /// Network keys of all links.
    pub(crate) fn links(&self) -> Vec<[u8; 32]> {
        self.links.read().unwrap_or_else(PoisonError::into_inner).values().map(|key| key.0).collect()
    }

    /// The network key of the holder of a link.
    pub(crate) fn key_of(&self, peer: Peer) -> Option<Fixed<32>> {
        self.links.read().unwrap_or_else(PoisonError::into_inner).get(&peer).copied()
    }

    /// Where a question for a validator goes: to itself, or else to any peer that there is a link to, another one in each turn. All validators
    /// that this node knows may have been replaced since; any linked peer can answer as well.
    pub(crate) fn destination_for(&self, key: Fixed<32>, turn: usize) -> Destination {
        let links = self.links.read().unwrap_or_else(PoisonError::into_inner);
        if links.values().any(|linked_key| *linked_key == key) {
            return Destination::Member(key);
        }
        let other = turn.checked_rem(links.len()).and_then(|index| links.keys().nth(index));
        other.map_or(Destination::Member(key), |peer| Destination::Peer(*peer))
    }

    /// The newest link to a validator of an epoch.
    pub(crate) fn link_to(&self, validator: ValidatorIndex, epoch: Epoch) -> Option<Peer> {
        let key = self.of(epoch)?.set.get(validator).ok()?.libp2p;
        let links = self.links.read().unwrap_or_else(PoisonError::into_inner);
        links.iter().rfind(|(_, linked_key)| **linked_key == key).map(|(peer, _)| *peer)
    }

    /// The place that the holder of a link has in an epoch.
    pub(crate) fn index_of(&self, peer: Peer, epoch: Epoch) -> Option<ValidatorIndex> {
        let key = self.key_of(peer)?;
        let committee = self.of(epoch)?;
        committee.set.iter().position(|member| member.libp2p == key).and_then(ValidatorIndex::new)
    }
}

impl codec::Committees for Committees {
    fn get(&self, epoch: Epoch) -> Option<Arc<Committee>> {
        self.of(epoch)
    }

    fn newest(&self) -> Epoch {
        self.read().last_key_value().map_or(Epoch::ZERO, |(epoch, _)| *epoch)
    }
}

/// The place of a key in a committee.
pub(crate) fn validator_index(committee: &Committee, key: &Fixed<32>) -> Option<ValidatorIndex> {
    committee.set.iter().position(|member| member.ed25519 == *key).and_then(ValidatorIndex::new)
}
