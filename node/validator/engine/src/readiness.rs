//! Decides whether the node can take part in consensus, and gives the reason if it cannot.
//!
//! An open socket proves nothing, so a validator counts as reached only while its heartbeats
//! arrive.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use cybermesh_consensus::Core;
use cybermesh_proto::{Epoch, Height, ValidatorIndex};

use crate::committees::validator_index;
use crate::handle::NodeState;
use crate::observer;
use crate::shared::Shared;

/// A ready node may be behind for 1 s before it stops being ready, because blocks often arrive out
/// of order.
const BEHIND_GRACE: Duration = Duration::from_secs(1);
/// A node that is not ready gives its peers 5 s to show newer blocks, before it counts as caught
/// up.
const LISTEN_TIME: Duration = Duration::from_secs(5);

/// The advice for a node whose binary computes other results than the chain.
pub(crate) const ROLL_BACK: &str = "stop it, install the right build, run `cybermesh node rollback`, and start it again \
    (see docs/operating/upgrades.md)";

/// The times that decide whether the node counts as caught up.
#[derive(Default)]
pub(crate) struct Readiness {
    /// The time since which the node has been behind the chain.
    behind_since: Option<Instant>,
    listening: Option<Listening>,
}

/// The period in which the node gives its peers time to show newer blocks.
#[derive(Clone, Copy)]
struct Listening {
    epoch: Epoch,
    since: Instant,
}

impl Readiness {
    /// Returns the reason why the node is not ready, if there is one. `linked` lists the keys of
    /// the open links.
    pub(crate) fn obstacle(
        &mut self,
        shared: &Shared,
        core: &Core,
        linked: &[[u8; 32]],
    ) -> Option<String> {
        if let Some(reason) = shared.upgrade_needed() {
            return Some(reason);
        }
        let obstacle = self.first_obstacle(shared, core, linked)?;
        // The flag rests on unverified reports of peers, so it explains an obstacle but never is
        // one.
        if shared.handle.snapshots_too_new.load(Ordering::Relaxed) {
            return Some(
                "upgrade needed: the peers' snapshots are too new; install a newer release".into(),
            );
        }
        Some(obstacle)
    }

    /// Goes through the conditions of readiness, and describes the first one that fails.
    fn first_obstacle(
        &mut self,
        shared: &Shared,
        core: &Core,
        linked: &[[u8; 32]],
    ) -> Option<String> {
        if let Some(restriction) = shared.disk.space().restriction() {
            return Some(restriction.into());
        }
        if let Some(height) = shared.committees.removal_of(&shared.key) {
            return Some(format!(
                "the node was removed from the validators at height {height}, and receives no later block; stop it, \
                 and delete it from endpoints.json"
            ));
        }

        if let Some(outage) = shared.signer_outage() {
            return Some(outage);
        }
        if core.has_wrong_clock() {
            return Some("the node's clock is far from the clocks of the other validators".into());
        }

        let reached = reached(shared, core, linked);
        let needed = core.committee().set.q();
        if reached < needed {
            return Some(format!(
                "the node reaches {reached} of the {needed} validators that a quorum needs, counting itself"
            ));
        }

        if let Some(height) = core.contradicted() {
            return Some(format!(
                "too many validators attest another result than this node at height {height}; compare the builds in \
                 `cybermesh status`, and on each node with a wrong build: {ROLL_BACK}"
            ));
        }
        if let Some(height) = core.missing_blocks_above() {
            return Some(format!(
                "no peer sends the blocks above height {height}; the peers may have pruned them, so connect the node \
                 to a peer that keeps all blocks, or to more validators for a snapshot"
            ));
        }

        if validator_index(core.committee(), &shared.key).is_none() {
            return Some(observer::describe(shared.state.snapshot_height()));
        }
        if !core.is_ready() {
            return Some(
                "the node is asking its peers for the statements that it signed earlier".into(),
            );
        }
        if core.is_fenced() {
            return Some("the node has lost its safety record, and votes once the other validators have passed its fence".into());
        }

        if self.is_behind(shared, core) {
            return Some("the node is catching up and cannot validate new blocks yet".into());
        }

        if !core.is_stalled() {
            return None;
        }
        let advice = match core.abstains() {
            Some(height) => format!(
                "this node attests nothing from height {height} on, because it has attested another result: {ROLL_BACK}"
            ),
            None => "check the other validators".into(),
        };
        Some(format!(
            "events wait, but no height above {} gets a certificate; {advice}",
            core.certified()
        ))
    }

    /// Returns whether the node has a certified block and learns of no block that it lacks.
    pub(crate) fn follows_chain(&mut self, core: &Core) -> bool {
        let has_blocks = core.certified() > Height::ZERO && core.missing_blocks_above().is_none();
        let epoch = if has_blocks {
            Some(core.committee().epoch)
        } else {
            None
        };
        let has_listened = self.has_listened(epoch, Instant::now());
        has_listened && core.is_caught_up()
    }

    /// Returns whether the node has listened for [`LISTEN_TIME`] in this epoch. `epoch` is `None`
    /// while the node lacks blocks.
    fn has_listened(&mut self, epoch: Option<Epoch>, now: Instant) -> bool {
        let Some(epoch) = epoch else {
            self.listening = None;
            return false;
        };

        // The time starts again in each epoch.
        let since = match self.listening {
            Some(listening) if listening.epoch == epoch => listening.since,
            _ => now,
        };
        self.listening = Some(Listening { epoch, since });
        now.duration_since(since) >= LISTEN_TIME
    }

    /// Returns whether the node is behind the chain. A starting node gets no grace period, because
    /// a rolling restart relies on its readiness.
    fn is_behind(&mut self, shared: &Shared, core: &Core) -> bool {
        if core.is_caught_up() {
            self.behind_since = None;
            return false;
        }

        let since = *self.behind_since.get_or_insert_with(Instant::now);
        let was_ready = shared.status.borrow().state == NodeState::Ready;
        !was_ready || since.elapsed() >= BEHIND_GRACE
    }
}

/// Counts this node and the validators that it hears, on an open link or through others.
fn reached(shared: &Shared, core: &Core, linked: &[[u8; 32]]) -> usize {
    let silent = core.silent();
    let relayed = core.relayed();

    let mut reached = 0;
    for (position, validator) in core.committee().set.iter().enumerate() {
        let Some(index) = ValidatorIndex::new(position) else {
            break;
        };
        let is_this_node = validator.ed25519 == shared.key;
        // An open link counts only while heartbeats arrive on it.
        let is_heard_directly = linked.contains(&validator.libp2p.0) && !silent.contains(index);
        if is_this_node || is_heard_directly || relayed.contains(index) {
            reached += 1;
        }
    }
    reached
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_listens_anew_in_each_epoch_and_never_without_blocks() {
        let mut readiness = Readiness::default();
        let start = Instant::now();
        let at = |second| start + Duration::from_secs(second);

        // Time without blocks does not count.
        assert!(!readiness.has_listened(None, at(0)));
        assert!(!readiness.has_listened(None, at(9)));

        assert!(!readiness.has_listened(Some(Epoch::ZERO), at(10)));
        assert!(!readiness.has_listened(Some(Epoch::ZERO), at(14)));
        assert!(readiness.has_listened(Some(Epoch::ZERO), at(15)));

        assert!(!readiness.has_listened(Some(Epoch::new(1)), at(16)));
        assert!(readiness.has_listened(Some(Epoch::new(1)), at(21)));
    }
}
