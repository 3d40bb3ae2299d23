//! The inputs of the checks: the rules of the genesis, and the key registry of the state.

use std::sync::Arc;

use cybermesh_proto::consensus::{Committee, ItemKind};
use cybermesh_proto::event::Demand;
use cybermesh_proto::genesis::{AdministratorSet, Limits, Role, TrustedGenesis};
use cybermesh_proto::keys::KeyBundle;
use cybermesh_proto::limits::{
    EVENT_TEXT_MAX, GOVERNANCE_BYTES_MAX, KEY_TYPES_MAX, SIGNED_EVENT_OVERHEAD_MAX,
};
use cybermesh_proto::wire::{List, Text};
use cybermesh_proto::{ChainId, Epoch, Height, Kid};

/// A redrive may carry 32 KiB of proofs and signatures besides the two copies of its event.
const REDRIVE_OVERHEAD: u64 = 32 * 1024;

/// The parameters that stay fixed for the life of a chain.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Rules {
    /// The ID of the chain.
    pub chain: ChainId,
    /// The network that events must name.
    pub network: String,
    /// The limits of the chain.
    pub limits: Limits,
    /// The version of the execution rules.
    pub protocol_version: u32,
}

impl Rules {
    /// Reads the rules from a genesis.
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

/// Returns the size limit of an item. A valid genesis allows at least this size for every batch.
pub(crate) fn item_bytes_max(limits: &Limits) -> u64 {
    let event = u64::from(limits.event_bytes).saturating_add(bytes(SIGNED_EVENT_OVERHEAD_MAX));
    event.saturating_mul(2).saturating_add(REDRIVE_OVERHEAD).max(bytes(GOVERNANCE_BYTES_MAX))
}

/// Returns the size limit of a batch among `n` validators: 1/n of a block, but never less than the largest
/// item.
pub(crate) fn batch_bytes_max(limits: &Limits, n: usize) -> u64 {
    block_share(limits, n).max(item_bytes_max(limits)).min(limits.batch_bytes.into())
}

/// Returns 1/n of the bytes of a block.
pub(crate) fn block_share(limits: &Limits, n: usize) -> u64 {
    u64::from(limits.block_bytes).checked_div(bytes(n)).unwrap_or(0)
}

/// The last height at which a leader may name a batch that was checked against the registry of `reg`.
pub(crate) fn fresh_until(limits: &Limits, reg: Height) -> Height {
    Height::new(reg.get().saturating_add(limits.registry_lag.into()))
}

/// The last height at which a voter accepts a batch with the registry height `reg`. Voters allow twice the
/// leader's span as a safety margin. The state keeps the registry of `reg` up to this height.
pub(crate) fn readable_until(limits: &Limits, reg: Height) -> Height {
    fresh_until(limits, fresh_until(limits, reg))
}

/// Returns the highest registry height that a pushed batch may name. A node that lags further must fetch
/// blocks first, and gets their batches with them.
pub(crate) fn push_horizon(limits: &Limits, applied: Height) -> Height {
    Height::new(applied.get().saturating_add(u64::from(limits.anchor_lag).saturating_mul(2)))
}

/// Converts a length to the integer type of the wire format.
pub(crate) fn bytes(length: usize) -> u64 {
    u64::try_from(length).unwrap_or(u64::MAX)
}

/// A registered key as it was after a height.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KnownKey {
    /// The height since which this entry has not changed.
    pub since: Height,
    /// The role of the key.
    pub role: Role,
    /// The tenant to which the key belongs.
    pub tenant: Arc<str>,
    /// The event types that the key may sign.
    pub types: List<Text<EVENT_TEXT_MAX>, KEY_TYPES_MAX>,
    /// The signatures that each event of this key must carry.
    pub demand: Demand,
    /// The public keys.
    pub bundle: Arc<KeyBundle>,
}

/// The committee of an epoch that has begun.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PastCommittee {
    /// The validators and the root block of the epoch.
    pub committee: Arc<Committee>,
    /// The last height of the epoch, if it has ended.
    pub ended: Option<Height>,
}

/// A failure to read the local store. No peer is at fault.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("the state cannot be read: {0}")]
pub struct Unreadable(pub String);

/// The part of the state that the checks read. A node answers from its store, and the simulator from memory.
///
/// Every check reads its keys again, so an implementation on disk should cache decoded keys until governance
/// changes them.
pub trait Registry {
    /// Returns the applied height from whose state all answers come.
    fn applied(&self) -> Height;

    /// A key as of the state after `reg`, which is at most two registry lags old.
    fn key(&self, kid: &Kid, reg: Height) -> Result<Option<Arc<KnownKey>>, Unreadable>;

    /// Whether a key was registered once and had ended by `reg`. Only the wording of a refusal depends on the
    /// result.
    fn has_ended(&self, kid: &Kid, reg: Height) -> Result<bool, Unreadable>;

    /// The administrators as of the state after `reg`.
    fn administrators(&self, reg: Height) -> Result<Option<Arc<AdministratorSet>>, Unreadable>;

    /// The committee of any epoch that has begun, unless it ended more than three registry lags ago.
    fn committee(&self, epoch: Epoch) -> Option<PastCommittee>;
}
