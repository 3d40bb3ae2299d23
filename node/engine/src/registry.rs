//! The key registry of the state, as the mempool's check reads it.
//!
//! **Limit**: 16,384 keys stay decoded, about 2 KB each; then all of them are read anew.

use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError, RwLock};

use cybermesh_executor::administrators_at;
use cybermesh_executor::registry::{active_key_at, end_of};
use cybermesh_mempool::{KnownKey, PastCommittee, Registry, Unreadable};
use cybermesh_proto::agree::Committee;
use cybermesh_proto::genesis::AdministratorSet;
use cybermesh_proto::{Epoch, Height, Kid};
use cybermesh_state::StateReader;

use crate::wires::Wires;

/// 16,384 keys: every producer of a large network.
const KEYS_MAX: usize = 16 * 1024;

/// Keys that were read since the registry changed last: until it changes again, each is the same at every height up to its end.
pub(crate) struct KnownKeys(RwLock<Kept>);

struct Kept {
    /// No height above this one has changed the registry.
    changed: Height,
    keys: BTreeMap<Kid, (Option<Arc<KnownKey>>, Option<Height>)>,
}

impl KnownKeys {
    /// A starting node does not know which height changed the registry last: it may be the newest one.
    pub(crate) fn new(state: &StateReader) -> Self {
        Self(RwLock::new(Kept { changed: state.newest().height, keys: BTreeMap::new() }))
    }

    /// The registry is another one after this height.
    pub(crate) fn changed(&self, height: Height) {
        let mut kept = self.0.write().unwrap_or_else(PoisonError::into_inner);
        *kept = Kept { changed: height, keys: BTreeMap::new() };
    }

    fn get(&self, kid: &Kid, reg: Height) -> Option<Option<Arc<KnownKey>>> {
        let kept = self.0.read().unwrap_or_else(PoisonError::into_inner);
        let (known, end) = kept.keys.get(kid).filter(|_| reg >= kept.changed)?;
        end.is_none_or(|end| reg < end).then(|| known.clone())
    }

    fn keep(&self, kid: Kid, reg: Height, known: (Option<Arc<KnownKey>>, Option<Height>)) {
        let mut kept = self.0.write().unwrap_or_else(PoisonError::into_inner);
        if reg < kept.changed {
            return;
        }
        if kept.keys.len() >= KEYS_MAX {
            kept.keys.clear();
        }
        kept.keys.insert(kid, known);
    }
}

/// The registry as of the newest applied height. What it says of an older one never changes.
pub(crate) struct Registered<'a> {
    wires: &'a Wires,
    applied: Height,
}

impl<'a> Registered<'a> {
    pub(crate) fn new(wires: &'a Wires) -> Self {
        Self { wires, applied: wires.state.newest().height }
    }
}

impl Registry for Registered<'_> {
    fn applied(&self) -> Height {
        self.applied
    }

    fn key(&self, kid: &Kid, reg: Height) -> Result<Option<Arc<KnownKey>>, Unreadable> {
        if let Some(known) = self.wires.keys.get(kid, reg) {
            return Ok(known);
        }
        let known = active_key_at(&self.wires.state, kid, reg).map_err(|error| Unreadable(error.0))?;
        let end = end_of(&self.wires.state, kid).map_err(|error| Unreadable(error.0))?;
        let known = known.map(|known| {
            Arc::new(KnownKey {
                since: known.terms.from,
                role: known.role,
                tenant: known.tenant.as_str().into(),
                types: known.terms.types,
                demand: known.terms.demand,
                bundle: Arc::new(known.bundle),
            })
        });
        self.wires.keys.keep(*kid, reg, (known.clone(), end));
        Ok(known)
    }

    fn has_ended(&self, kid: &Kid, reg: Height) -> Result<bool, Unreadable> {
        let end = end_of(&self.wires.state, kid).map_err(|error| Unreadable(error.0))?;
        Ok(end.is_some_and(|end| end <= reg))
    }

    fn administrators(&self, reg: Height) -> Result<Option<Arc<AdministratorSet>>, Unreadable> {
        let found = administrators_at(&self.wires.state, reg).map_err(|error| Unreadable(error.0))?;
        Ok(found.map(|found| Arc::new(AdministratorSet { threshold: found.threshold, keys: found.keys })))
    }

    fn committee(&self, epoch: Epoch) -> Option<PastCommittee> {
        let committee: Arc<Committee> = self.wires.committees.of(epoch)?;
        Some(PastCommittee { committee, ended: self.wires.committees.end_of(epoch) })
    }
}

#[cfg(test)]
mod tests {
    use cybermesh_keys::Signer as _;

    use super::*;
    use crate::rig::Rig;

    #[test]
    fn a_start_keeps_nothing_that_was_read_at_a_height_before_the_newest() {
        let mut rig = Rig::new();
        rig.apply_first(&Arc::default());
        let (keys, kid) = (KnownKeys::new(&rig.wires.state), rig.producer.bundle().kid());
        let [before, newest] = [0, 1].map(Height::new);
        // The newest height may have registered the key.
        keys.keep(kid, before, (None, None));
        assert!(keys.get(&kid, newest).is_none(), "it has to be read");
        keys.keep(kid, newest, (None, None));
        assert!(keys.get(&kid, newest).is_some());
    }
}
