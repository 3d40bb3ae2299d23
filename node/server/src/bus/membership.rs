//! Tracks the current committee and this node's index in it, for both bus threads.

use cybermesh_engine::{EngineHandle, NodeState, Status};
use cybermesh_ingest::relay::StoreReadError;
use cybermesh_proto::consensus::{Committee, EpochChange};
use cybermesh_proto::wire::decode_canonical;
use cybermesh_proto::{Epoch, ValidatorIndex};

use super::store_error;

/// The successors have the first 10 s, enough for several terms without progress.
const DELAY_MS: u64 = 10_000;
/// Each removed validator then has a turn of 60 s, so that few of them repeat each other's records.
const TURN_MS: u64 = 60_000;
/// A substitute keeps publishing for 3 s after the publisher's link has returned, because a restarted node must first catch up.
const OVERLAP_MS: u64 = 3000;

/// The term and the time in ms at which this node last had to [substitute](Membership::is_substitute).
#[derive(Default)]
pub(super) struct Substitution(Option<(u64, u64)>);

impl Substitution {
    /// Returns whether this node publishes in place of the term's publisher.
    pub(super) fn step(&mut self, term: u64, is_due: bool, now_ms: u64) -> bool {
        self.0.take_if(|(known, due_ms)| *known != term || now_ms.abs_diff(*due_ms) > OVERLAP_MS);
        if is_due && self.0.replace((term, now_ms)).is_none() {
            tracing::info!(event = "publisher_substituted", term);
        }
        self.0.is_some()
    }
}

/// The end of the last epoch in which a removed node was a validator.
///
/// Successors that began with a snapshot lack the last records of that epoch. The removed validators therefore
/// publish in turns, until the epoch change is on the bus.
#[derive(Clone, Copy)]
pub(super) struct Retirement {
    epoch: Epoch,
    ended_ms: u64,
    index: u64,
    validators: u64,
}

impl Retirement {
    /// Returns whether this node must publish now. `published` is the newest epoch on the bus.
    pub(super) fn has_turn(self, published: Epoch, now_ms: u64) -> bool {
        let Some(waited_ms) = now_ms.checked_sub(self.ended_ms.saturating_add(DELAY_MS)) else {
            return false;
        };
        published <= self.epoch && (waited_ms / TURN_MS).checked_rem(self.validators) == Some(self.index)
    }
}

/// The committee of the current epoch, and this node's public key.
pub(super) struct Membership {
    pub(super) committee: Committee,
    pub(super) retirement: Option<Retirement>,
    key: Vec<u8>,
}

impl Membership {
    /// Starts with the genesis committee. `key` is this node's Ed25519 public key.
    pub(super) fn new(engine: &EngineHandle, key: &[u8]) -> Self {
        Self { committee: engine.genesis.committee(), retirement: None, key: key.to_vec() }
    }

    /// Applies the epoch changes up to the certified height, and returns whether the epoch has advanced.
    pub(super) fn refresh(&mut self, engine: &EngineHandle) -> Result<bool, StoreReadError> {
        let before = self.committee.epoch;
        while let Some(bytes) = engine.payload.epoch_change(self.committee.epoch).map_err(store_error)? {
            let epoch_change: EpochChange = decode_canonical(&bytes).map_err(store_error)?;
            // The payload store can have an epoch change before the state store has its height.
            if epoch_change.decision.height > engine.certified.borrow().height {
                break;
            }
            if let Some(index) = self.own_index() {
                self.retirement = Some(Retirement {
                    epoch: self.committee.epoch,
                    ended_ms: epoch_change.decision.time_us.get() / 1000,
                    index: index.as_usize() as u64,
                    validators: self.committee.set.n() as u64,
                });
            }
            self.committee = self.committee.after(&epoch_change.decision, epoch_change.next);
            if self.own_index().is_some() {
                self.retirement = None;
            }
        }
        Ok(self.committee.epoch != before)
    }

    /// Returns this node's validator index, or `None` if the node is not in the committee.
    pub(super) fn own_index(&self) -> Option<ValidatorIndex> {
        let own = self.committee.set.iter().position(|member| member.ed25519.0.as_slice() == self.key);
        own.and_then(ValidatorIndex::new)
    }

    /// Returns whether this node must publish in place of the term's `publisher`.
    ///
    /// The next validator steps in while it is ready and has no link to the publisher. The link of a dead process
    /// closes at once, whereas the chain needs more than a second to end the term.
    pub(super) fn is_substitute(&self, publisher: ValidatorIndex, status: &Status) -> bool {
        let set = &self.committee.set;
        let next = publisher.as_usize().saturating_add(1).checked_rem(set.n()).and_then(ValidatorIndex::new);
        let is_linked = set.get(publisher).is_ok_and(|member| status.linked.contains(&member.libp2p.0));
        status.state == NodeState::Ready && !is_linked && next.is_some() && next == self.own_index()
    }
}

#[cfg(test)]
mod tests {
    use cybermesh_fixtures::cluster;
    use cybermesh_keys::Fast;
    use cybermesh_proto::genesis::TrustedGenesis;
    use cybermesh_proto::keys::Scheme;

    use super::*;

    #[test]
    fn only_the_next_validator_substitutes_for_a_publisher_without_a_link() {
        let genesis = cluster::genesis(&cluster::members("test", 4), Scheme::Hybrid, &[]);
        let committee = TrustedGenesis::from_local(genesis, &Fast).unwrap().committee();
        let key = |index: usize| committee.set.iter().nth(index).unwrap();
        let is_substitute = |own: usize, state, linked: &[usize]| {
            let linked = linked.iter().map(|index| key(*index).libp2p.0).collect();
            let status = Status { linked, ..Status::new(state) };
            let key = key(own).ed25519.0.to_vec();
            let membership = Membership { committee: committee.clone(), retirement: None, key };
            membership.is_substitute(ValidatorIndex::new(3).unwrap(), &status)
        };
        assert!(is_substitute(0, NodeState::Ready, &[1, 2]));
        assert!(!is_substitute(1, NodeState::Ready, &[0, 2]), "validator 0 is the next one");
        assert!(!is_substitute(0, NodeState::Ready, &[1, 2, 3]), "the publisher is connected");
        assert!(
            !is_substitute(0, NodeState::Waiting("no quorum".into()), &[1]),
            "validator 0 may be cut off"
        );
    }

    #[test]
    fn substitution_outlasts_the_missing_link_but_not_the_term() {
        let steps = [
            (1, false, 0),
            (1, true, 100),
            (1, false, 3100),
            (1, false, 3101),
            (1, true, 4000),
            (2, false, 4001),
        ];
        let mut substitution = Substitution::default();
        let publishes = steps.map(|(term, is_due, now_ms)| substitution.step(term, is_due, now_ms));
        assert_eq!(publishes, [false, true, true, false, true, false]);
    }

    #[test]
    fn removed_validator_has_turns_until_its_epoch_change_is_published() {
        let retirement = Retirement { epoch: Epoch::new(3), ended_ms: 500, index: 3, validators: 4 };
        let turns = |published| {
            let has_turn = |turn: &u64| retirement.has_turn(Epoch::new(published), 500 + turn * TURN_MS);
            (0..10).filter(has_turn).collect::<Vec<_>>()
        };
        assert_eq!((turns(3), turns(4)), (vec![4, 8], vec![]));
    }
}
