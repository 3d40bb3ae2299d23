//! What a genesis says of items and batches.

use std::sync::Arc;

use cybermesh_proto::agree::{Committee, ItemKind};
use cybermesh_proto::event::Demand;
use cybermesh_proto::genesis::{AdministratorSet, Limits, Role, TrustedGenesis};
use cybermesh_proto::keys::KeyBundle;
use cybermesh_proto::limits::{
    EVENT_TEXT_MAX, GOVERNANCE_BYTES_MAX, KEY_TYPES_MAX, SIGNED_EVENT_OVERHEAD_MAX,
};
use cybermesh_proto::wire::{List, Text};
use cybermesh_proto::{ChainId, Epoch, Height, Kid};

/// 32 KiB around the two copies of its event that a redrive holds: proofs and signatures.
const REDRIVE_OVERHEAD: u64 = 32 * 1024;

/// What stays the same for the life of a chain.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Rules {
    /// The chain.
    pub chain: ChainId,
    /// The network that events must name.
    pub network: String,
    /// Its limits.
    pub limits: Limits,
    /// The rules that blocks are executed by.
    pub protocol_version: u32,
}

impl Rules {
    /// The rules of the chain of a genesis.
    #[must_use]
    pub fn new(trusted: &TrustedGenesis) -> Self {
        let genesis = trusted.genesis();
        Self {
            chain: trusted.chain(),
            network: genesis.network.as_str().to_owned(),
            limits: genesis.limits,
            protocol_version: genesis.protocol_version,
        }
    }

    /// Whether the protocol version has items of this kind.
    pub(crate) const fn supports(&self, kind: ItemKind) -> bool {
        let since = match kind {
            ItemKind::Event
            | ItemKind::Governance
            | ItemKind::Evidence
            | ItemKind::Report
            | ItemKind::Redrive => 1,
        };
        self.protocol_version >= since
    }
}

/// The bytes of the largest item that fits a batch of any author in any set. A genesis gives every batch this much room.
pub(crate) fn item_bytes_max(limits: &Limits) -> u64 {
    let event = u64::from(limits.event_bytes).saturating_add(bytes(SIGNED_EVENT_OVERHEAD_MAX));
    event.saturating_mul(2).saturating_add(REDRIVE_OVERHEAD).max(bytes(GOVERNANCE_BYTES_MAX))
}

/// The bytes that one of n authors may put into a batch: 1/n of a block, also after the set has grown, but never less than
/// one item may take.
pub(crate) fn batch_bytes_max(limits: &Limits, n: usize) -> u64 {
    block_share(limits, n).max(item_bytes_max(limits)).min(limits.batch_bytes.into())
}

/// 1/n of the bytes of a block.
pub(crate) fn block_share(limits: &Limits, n: usize) -> u64 {
    u64::from(limits.block_bytes).checked_div(bytes(n)).unwrap_or(0)
}

/// The last height at which a leader may name a batch that was checked against the registry of `reg`.
pub(crate) fn fresh_until(limits: &Limits, reg: Height) -> Height {
    Height::new(reg.get().saturating_add(limits.registry_lag.into()))
}

/// The last height at which a voter takes such a batch: twice as far, because what a leader saw may be older by then than
/// what it depends on. Up to here the registry of `reg` can be read.
pub(crate) fn readable_until(limits: &Limits, reg: Height) -> Height {
    fresh_until(limits, fresh_until(limits, reg))
}

/// The highest registry that the author of a pushed batch may know while this height is applied here: further ahead, this node
/// has blocks to fetch, and their batches with them.
pub(crate) fn push_horizon(limits: &Limits, applied: Height) -> Height {
    Height::new(applied.get().saturating_add(u64::from(limits.anchor_lag).saturating_mul(2)))
}

/// A length as it is counted on the wire.
pub(crate) fn bytes(length: usize) -> u64 {
    u64::try_from(length).unwrap_or(u64::MAX)
}

/// A registered key as it was after a height.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KnownKey {
    /// The height from which it has been so: at every height between the two, the answer is the same.
    pub since: Height,
    /// What it is for.
    pub role: Role,
    /// The tenant it speaks for.
    pub tenant: Arc<str>,
    /// The event types it may sign.
    pub types: List<Text<EVENT_TEXT_MAX>, KEY_TYPES_MAX>,
    /// Which halves it owes.
    pub demand: Demand,
    /// Its public keys.
    pub bundle: Arc<KeyBundle>,
}

/// The committee of an epoch that has begun.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PastCommittee {
    /// Its validators, and what the epoch grows from.
    pub committee: Arc<Committee>,
    /// The height whose decision ended it, if that is known.
    pub ended: Option<Height>,
}

/// The store could not be read: a fault of this node, and nobody's misdeed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("the state cannot be read: {0}")]
pub struct Unreadable(pub String);

/// The state, as far as the checks depend on it. All answers come from one state: that after `applied`.
///
/// A key is asked for once in every call of a check, and calls are many: whoever answers from disk keeps what was decoded
/// until governance changes it.
pub trait Registry {
    /// The newest height that this state holds the result of.
    fn applied(&self) -> Height;

    /// A key as of the state after `reg`, which is at most two registry lags old.
    fn key(&self, kid: &Kid, reg: Height) -> Result<Option<Arc<KnownKey>>, Unreadable>;

    /// Whether a key was registered once and had ended by `reg`. Only the wording of a refusal depends on it.
    fn has_ended(&self, kid: &Kid, reg: Height) -> Result<bool, Unreadable>;

    /// The administrators as of the state after `reg`.
    fn administrators(&self, reg: Height) -> Result<Option<Arc<AdministratorSet>>, Unreadable>;

    /// The committee of any epoch that has begun, unless it ended more than three registry lags ago.
    fn committee(&self, epoch: Epoch) -> Option<PastCommittee>;
}
