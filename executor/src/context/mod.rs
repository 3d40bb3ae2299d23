//! The mutable context of the block being executed, and the types that the item handlers share.
//!
//! Each item runs atomically: a panic rolls back the item's writes, records and log entries. Only a
//! bug causes a panic, so a block first runs without savepoints, and starts again with them if an
//! item fails.

pub mod applied;
pub(crate) mod decoded;
mod heads;
pub mod outbound;
pub mod secret;
pub(crate) mod state;

use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use cybermesh_model::active_policies::ActivePolicies;
use cybermesh_model::chain::{Chain, Topic};
use cybermesh_model::condition::Facts;
use cybermesh_model::history::ChangedRule;
use cybermesh_model::parameters::Parameters;
use cybermesh_model::rows::{
    Administrators, Budget, Conduct, Due, EpochRow, Groups, HostRow, Key, KeyRow, Policies,
    ProducerId, RecentRoots, RuleAction, Space, Terms, keys,
};
use cybermesh_model::subject::Subject;
use cybermesh_model::view::{Result, View, ViewError};
use cybermesh_proto::access::ALL_TENANTS;
use cybermesh_proto::audit::AuditEntry;
use cybermesh_proto::consensus::Header;
use cybermesh_proto::event::{Demand, SignedEvent};
use cybermesh_proto::genesis::{Reach, Role};
use cybermesh_proto::keys::SignatureCheck;
use cybermesh_proto::message::pb::event::v1::Tlp;
use cybermesh_proto::scope::Scope;
use cybermesh_proto::wire::{Blob, Text};
use cybermesh_proto::{Code, Epoch, Height, ItemId, Kid, Protocol, TimeUs};
use secret::{Purpose, Secret};
use smallvec::SmallVec;
use state::{SlotIndex, State};

use crate::tree::Tree;

/// The outcome of an item. An error aborts the block, unless it is a [`ViewError::Bound`].
pub(crate) type ItemResult = Result<Code>;

/// The reason why a handler stops before it has applied its item.
pub(crate) enum Stop {
    /// The item has this outcome. The handler's earlier writes stay.
    Refused(Code),
    /// The store has failed, or a bound is broken.
    Failed(ViewError),
}

impl From<Code> for Stop {
    fn from(code: Code) -> Self {
        Self::Refused(code)
    }
}

impl From<ViewError> for Stop {
    fn from(error: ViewError) -> Self {
        Self::Failed(error)
    }
}

/// The result of a step that can refuse its item.
pub(crate) type Checked<T = ()> = Result<T, Stop>;

/// Refuses the item with `code`, unless the condition holds.
pub(crate) fn ensure(holds: bool, code: Code) -> Checked {
    if holds {
        Ok(())
    } else {
        Err(Stop::Refused(code))
    }
}

/// Returns the outcome of an item, whether its handler has applied or refused it.
pub(crate) fn code_of(result: Checked<Code>) -> ItemResult {
    match result {
        Ok(code) | Err(Stop::Refused(code)) => Ok(code),
        Err(Stop::Failed(error)) => Err(error),
    }
}

/// The key of an outbound record. A tenant with an IPv4 address needs no allocation.
pub(crate) type RecordKey = SmallVec<[u8; 64]>;

/// An outbound record that has no partition and sequence number yet.
pub(crate) enum PendingRecord {
    /// A record with its own content.
    Inline {
        topic: Topic,
        key: RecordKey,
        value: Vec<u8>,
    },
    /// A record that describes the transaction at `index` of the block.
    Item { topic: Topic, index: u32 },
    /// The dead letter of the event at `index`, which a policy rejects.
    Denial { index: u32, message: String },
}

/// The registry's entry for an event's producer at the current height.
#[derive(Clone, Debug)]
pub(crate) struct ProducerEntry {
    pub(crate) kid: Kid,
    pub(crate) tenant: Text<64>,
    pub(crate) demand: Demand,
    pub(crate) standing_bp: u16,
    pub(crate) reach: Reach,
    pub(crate) owner: Text<64>,
    pub(crate) conduct_key: Key,
    pub(crate) groups: Groups,
    pub(crate) role: Role,
    /// The path of a host key's agent.
    pub(crate) host: Option<Scope>,
}

impl ProducerEntry {
    pub(crate) fn new(kid: Kid, row: &KeyRow, terms: &Terms) -> Self {
        let Terms {
            demand,
            standing_bp,
            reach,
            ..
        } = *terms;
        let tenant = row.tenant.clone();
        let owner = row.subject.clone();
        let conduct_key = keys::conduct(ProducerId {
            tenant: tenant.as_str(),
            kid,
        });
        Self {
            kid,
            tenant,
            demand,
            standing_bp,
            reach,
            owner,
            conduct_key,
            groups: terms.groups.clone(),
            role: row.role,
            host: None,
        }
    }

    /// Reads the host of a host key.
    pub(crate) fn with_host(mut self, ctx: &mut BlockContext<'_>) -> Result<Self> {
        if self.role == Role::Host {
            let key = keys::host(self.tenant.as_str(), self.owner.as_str());
            self.host = Some(ctx.state.get_required::<HostRow>(&key)?.path.clone());
        }
        Ok(self)
    }

    /// Returns the inputs of conditions for an event of this key, still without score and conduct.
    pub(crate) fn facts<'a>(
        &'a self,
        signed: &'a SignedEvent,
        subject: Option<&'a Subject>,
    ) -> Facts<'a> {
        Facts::new(
            signed.event(),
            subject,
            self.owner.as_str(),
            &self.groups,
            self.standing_bp,
        )
    }

    pub(crate) fn id(&self) -> ProducerId<'_> {
        ProducerId {
            tenant: self.tenant.as_str(),
            kid: self.kid,
        }
    }
}

/// The event being executed, with its validated subject.
pub(crate) struct EventContext<'e> {
    pub(crate) signed: &'e SignedEvent,
    pub(crate) id: ItemId,
    pub(crate) subject: &'e Subject,
    pub(crate) producer: &'e ProducerEntry,
    /// The event's own time, but no later than now.
    pub(crate) at_ms: u64,
}

impl EventContext<'_> {
    /// Returns whether the event must not reach other tenants, not even as an offer.
    pub(crate) fn is_restricted(&self) -> bool {
        let event = self.signed.event();
        event.clearance > 0 || event.tlp() > Tlp::Green
    }
}

/// Whether each item gets a savepoint, to which its changes can be rolled back.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Savepoints {
    Off,
    On,
}

/// The state and the pending output of the block being executed.
pub(crate) struct BlockContext<'a> {
    pub(crate) chain: &'a Chain,
    pub(crate) signatures: &'a dyn SignatureCheck,
    pub(crate) state: State<'a>,
    /// The state before the block, which keeps the decoded policies of earlier blocks. A replay has
    /// none.
    pub(crate) tree: Option<&'a Tree>,
    pub(crate) epoch: Epoch,
    /// The rules and limits of the block's epoch.
    pub(crate) protocol: &'static Protocol,
    pub(crate) height: Height,
    pub(crate) anchor: Height,
    pub(crate) time_us: TimeUs,
    pub(crate) now_ms: u64,
    pub(crate) parameters: Parameters,
    /// The secret, which includes the items of this block.
    pub(crate) secret: Secret,
    /// The time up to which all expired rules have been lifted.
    pub(crate) settled_ms: u64,
    /// The index in the block of the transaction being executed.
    pub(crate) index: u32,
    pub(crate) savepoints: Savepoints,
    pub(crate) records: Vec<PendingRecord>,
    pub(crate) audit: Vec<AuditEntry>,
    pub(crate) changed_rules: Vec<ChangedRule>,
    /// The scopes and subjects of the automatic rules that their tenant's limit prevented.
    pub(crate) left_out: BTreeSet<(Text<64>, Subject)>,
    /// The policies of the tenants that this block has needed so far.
    active_policies: BTreeMap<String, Arc<ActivePolicies>>,
    /// The row of the subject of each transaction that is a bundle's event. A replay has none.
    pub(crate) subject_slots: Vec<Option<SlotIndex>>,
    /// The cached answers about the block's subjects, by the index of their slot.
    subject_memos: Vec<SubjectMemo>,
}

/// The answers about a subject that hold for many of a block's events.
#[derive(Clone, Copy, Default)]
pub(crate) struct SubjectMemo {
    /// Whether the policies spare the subject.
    pub(crate) is_spared: Option<bool>,
    /// The last lookup that found a policy's rule for the subject.
    pub(crate) rule_seen: Option<RuleSeen>,
}

/// A lookup that found a rule. The rule still exists while the table of rules counts no new
/// removal.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct RuleSeen {
    pub(crate) action: RuleAction,
    /// The number of removals from the table of rules at the time of the lookup.
    pub(crate) removals: u64,
}

std::thread_local! {
    static EXECUTING_ITEM: core::cell::Cell<bool> = const { core::cell::Cell::new(false) };
}

/// Returns whether this thread is executing an item. The executor catches a panic there and reports
/// `executor_fault`, so a panic hook must call this function before it aborts the process.
#[must_use]
pub fn is_executing_item() -> bool {
    EXECUTING_ITEM.get()
}

impl<'a> BlockContext<'a> {
    /// Creates the context for the block with this header.
    pub(crate) fn new(
        chain: &'a Chain,
        signatures: &'a dyn SignatureCheck,
        view: &'a dyn View,
        header: &Header,
    ) -> Result<Self> {
        let mut state = State::new(view);
        let protocol = protocol_of(&mut state, chain, header.epoch)?;
        Ok(Self {
            epoch: header.epoch,
            protocol,
            height: header.height,
            anchor: header.anchor_height,
            time_us: header.time_us,
            now_ms: header.time_us.ms(),
            ..Self::of_state(chain, signatures, state)?
        })
    }

    /// Creates a context at height 0 and time 0, with the newest released rules.
    pub(crate) fn of_state(
        chain: &'a Chain,
        signatures: &'a dyn SignatureCheck,
        mut state: State<'a>,
    ) -> Result<Self> {
        let parameters = state.parameters()?;
        let secret = *state.get_required(&keys::single(Space::Secret))?;
        Ok(Self {
            chain,
            signatures,
            state,
            tree: None,
            epoch: Epoch::ZERO,
            protocol: &Protocol::RELEASED,
            height: Height::ZERO,
            anchor: Height::ZERO,
            time_us: TimeUs::ZERO,
            now_ms: 0,
            parameters,
            secret,
            settled_ms: 0,
            index: 0,
            savepoints: Savepoints::On,
            records: Vec::new(),
            audit: Vec::new(),
            changed_rules: Vec::new(),
            left_out: BTreeSet::new(),
            active_policies: BTreeMap::new(),
            subject_slots: Vec::new(),
            subject_memos: Vec::new(),
        })
    }

    /// Returns the policies that apply to a tenant, or those of `*` alone.
    pub(crate) fn active_policies(&mut self, tenant: &str) -> Result<Arc<ActivePolicies>> {
        if let Some(known) = self.active_policies.get(tenant) {
            return Ok(Arc::clone(known));
        }

        let active = match self.tree {
            // The tree has the policies of the previous block, so it serves until one changes.
            Some(tree) if !self.state.policies.has_changes() => tree.active_policies(tenant)?,
            _ => {
                let mut rows = vec![
                    self.state
                        .get_or_default::<Policies>(&keys::single(Space::Policies))?,
                ];
                if tenant != ALL_TENANTS {
                    rows.push(
                        self.state
                            .get_or_default(&keys::subtree(Space::Policies, tenant))?,
                    );
                }
                Arc::new(ActivePolicies::new(rows))
            }
        };
        self.active_policies
            .insert(tenant.into(), Arc::clone(&active));
        Ok(active)
    }

    /// Prepares the memos of the subjects with slot indices below `count`.
    pub(crate) fn begin_subject_memos(&mut self, count: usize) {
        self.subject_memos = vec![SubjectMemo::default(); count];
    }

    /// Returns the memo of a subject, if the block has loaded the subject in advance.
    pub(crate) fn memo(&mut self, subject: SlotIndex) -> Option<&mut SubjectMemo> {
        self.subject_memos.get_mut(subject.number())
    }

    /// Returns the track record of a key.
    pub(crate) fn conduct(&mut self, producer: &ProducerEntry) -> Result<Conduct> {
        self.state.get_or_default(&producer.conduct_key)
    }

    /// Returns the priority of the rules that no operator has requested.
    pub(crate) fn automatic_priority(&self) -> Result<u16> {
        u16::try_from(self.parameters.automatic_priority)
            .map_err(|_| ViewError::Bound("a priority"))
    }

    /// Returns the number of heights for which a batch or its evidence can still refer to an old
    /// row. `docs/spec/governance.md` calls it 2R.
    pub(crate) fn look_back(&self) -> u64 {
        u64::from(self.chain.limits.registry_lag).saturating_mul(2)
    }

    /// Returns the roots of a height, unless the height is too old or not applied yet.
    pub(crate) fn recent(&mut self, height: Height) -> Result<Option<RecentRoots>> {
        let row = self.state.get::<RecentRoots>(&keys::recent(height))?;
        // The rows form a ring, so the key of this height can hold the row of another height.
        Ok(row.filter(|row| row.height == height).copied())
    }

    /// Returns how much of a budget is used.
    pub(crate) fn spent(&mut self, budget: &[u8]) -> Result<u64> {
        Ok(self
            .state
            .get_or_default::<Budget>(budget)?
            .sum(self.now_ms))
    }

    /// Adds 1 to a budget.
    pub(crate) fn spend(&mut self, key: Key) -> Result<()> {
        let mut budget: Budget = self.state.get_or_default(&key)?;
        let before_ms = budget.end_ms();
        budget.add(self.now_ms, self.now_ms);

        // A budget's row expires when its newest charge stops counting.
        self.move_due(&key, before_ms, budget.end_ms())?;
        self.state.put(key, budget)
    }

    /// Moves the expiry of the row under `key` from one time to another. A new row has no
    /// `from_ms`, and a deleted one no `to_ms`.
    pub(crate) fn move_due(
        &mut self,
        key: &[u8],
        from_ms: Option<u64>,
        to_ms: Option<u64>,
    ) -> Result<()> {
        if let Some(at_ms) = from_ms {
            self.state.delete::<Due>(keys::due(at_ms, key))?;
        }
        if let Some(at_ms) = to_ms {
            let expiring_key =
                Blob::new(key.to_vec()).ok_or(ViewError::Bound("an expiring key"))?;
            self.state.put(
                keys::due(at_ms, key),
                Due {
                    at_ms,
                    key: expiring_key,
                },
            )?;
        }
        Ok(())
    }

    /// Makes [`Self::active_policies`] read the rows again.
    pub(crate) fn forget_policies(&mut self) {
        self.active_policies.clear();
        // The memos say which subjects the old policies spared.
        self.subject_memos.fill(SubjectMemo::default());
    }

    /// Runs `work` for one item. If `work` panics or breaks a bound, its changes are rolled back
    /// and the result is `None`. Without savepoints, the result is [`ViewError::Bound`], and the
    /// context must be dropped.
    pub(crate) fn run_atomically<T>(
        &mut self,
        work: impl FnOnce(&mut Self) -> Result<T>,
    ) -> Result<Option<T>> {
        if self.savepoints == Savepoints::On {
            self.state.begin();
        }
        let records_before = self.records.len();
        let audit_before = self.audit.len();
        let changed_rules_before = self.changed_rules.len();

        EXECUTING_ITEM.set(true);
        let caught = catch_unwind(AssertUnwindSafe(|| work(self)));
        EXECUTING_ITEM.set(false);
        match caught {
            Ok(Ok(result)) => return Ok(Some(result)),
            // A broken bound or a panic is a bug, which must cost only this item.
            Ok(Err(ViewError::Bound(_))) | Err(_) => {}
            // A failing store is never the item's fault, so it aborts the block.
            Ok(Err(error)) => return Err(error),
        }

        if self.savepoints == Savepoints::Off {
            return Err(ViewError::Bound("an item without a savepoint"));
        }

        self.state.roll_back();
        self.records.truncate(records_before);
        self.audit.truncate(audit_before);
        self.changed_rules.truncate(changed_rules_before);

        // The item may have changed the policies or the parameters, of which the context has
        // copies.
        self.forget_policies();
        self.parameters = self.state.parameters()?;
        Ok(None)
    }

    /// Returns the nonce for the next record of this block.
    pub(crate) fn record_nonce(&self) -> Vec<u8> {
        self.secret
            .nonce(Purpose::Record, self.height, self.records.len() as u64)
            .0
            .to_vec()
    }

    /// Returns the current administrators, including a change made earlier in this block.
    pub(crate) fn administrators(&mut self) -> Result<Administrators> {
        let stored = administrators_at(self.state.view, self.height)?;
        // The view does not contain the changes of this block yet.
        let key = keys::administrators(self.height);
        let set_in_block = self.state.get::<Administrators>(&key)?.cloned();
        set_in_block
            .or(stored)
            .ok_or_else(|| ViewError::Fault("the state has no administrators".into()))
    }
}

/// Returns the rules and limits of an epoch. The call fails unless the epoch has begun and the
/// binary supports its version.
fn protocol_of(state: &mut State<'_>, chain: &Chain, epoch: Epoch) -> Result<&'static Protocol> {
    let version = state
        .get::<EpochRow>(&keys::epoch(epoch))?
        .ok_or_else(|| not_current(epoch))?
        .protocol;
    let supported = chain.supported;
    match Protocol::of(version) {
        Some(protocol) if supported.contains(version) => Ok(protocol),
        _ => Err(ViewError::Fault(format!(
            "epoch {epoch} has protocol version {version}, but this binary supports {supported}"
        ))),
    }
}

/// Returns the fault for a block whose epoch has not begun, or is over.
pub(crate) fn not_current(epoch: Epoch) -> ViewError {
    ViewError::Fault(format!(
        "the block's epoch {epoch} is not the current epoch of the state"
    ))
}

/// Returns the administrators that are active after `height`.
pub fn administrators_at(view: &dyn View, height: Height) -> Result<Option<Administrators>> {
    // The scan is short: the number of sets is limited, and obsolete sets are pruned.
    let (mut from, below) = keys::below(Space::Administrators, Some(height.next().get()));
    let mut newest = None;
    while let Some((key, value)) = view.first(&from, &below)? {
        newest = Some(cybermesh_model::rows::decode(&key, &value)?);
        from = keys::successor(&key);
    }
    Ok(newest)
}
