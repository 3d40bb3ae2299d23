//! The held-check of batches over the state in memory.
//!
//! Its verdict is a function of the batch's bytes and of the state at the `reg` of its header. So it is found once for all nodes
//! whose chain has the same decision there, and now and then once more, to see whether that is true.

use std::cell::Ref;
use std::sync::Arc;

use cybermesh_executor::administrators_at;
use cybermesh_executor::registry::{active_key_at, end_of};
use cybermesh_executor::view::ViewError;
use cybermesh_mempool::{
    CheckError, CheckedBatch, Checker, KnownKey, PastCommittee, Registry, Rules, Unreadable,
};
use cybermesh_proto::agree::Batch;
use cybermesh_proto::genesis::AdministratorSet;
use cybermesh_proto::keys::SignatureCheck;
use cybermesh_proto::wire::Verified;
use cybermesh_proto::{BatchId, DecisionHash, Epoch, Height, Kid, Refusal};

use super::branch::Branch;
use super::{Ledger, State};
use crate::world::Committees;

/// 1 in 32 verdicts that are known is found again.
const RECHECK_EVERY: u64 = 32;

/// A verdict on a batch, with the signature that its author gave.
pub(super) type CachedCheck = (Vec<u8>, Result<Arc<CheckedBatch>, Refusal>);

/// Where a verdict belongs: the batch, and the decision of its `reg`.
pub(super) type CheckKey = (BatchId, DecisionHash);

/// The state of a node as the mempool's checks read it.
pub struct StateRegistry<'a> {
    branch: Ref<'a, Branch>,
    height: Height,
    committees: &'a Committees,
}

impl<'a> StateRegistry<'a> {
    /// The registry of a node that has come to this state and knows these committees.
    #[must_use]
    pub fn new(state: &'a State, committees: &'a Committees) -> Self {
        Self { branch: state.branch.borrow(), height: state.height(), committees }
    }
}

fn unreadable(error: ViewError) -> Unreadable {
    Unreadable(error.0)
}

impl Registry for StateRegistry<'_> {
    fn applied(&self) -> Height {
        self.height
    }

    fn key(&self, kid: &Kid, reg: Height) -> Result<Option<Arc<KnownKey>>, Unreadable> {
        let view = self.branch.store().at(self.height).map_err(unreadable)?;
        let known = active_key_at(&view, kid, reg).map_err(unreadable)?;
        Ok(known.map(|known| {
            Arc::new(KnownKey {
                since: known.terms.from,
                role: known.role,
                tenant: known.tenant.as_str().into(),
                types: known.terms.types,
                demand: known.terms.demand,
                bundle: Arc::new(known.bundle),
            })
        }))
    }

    fn has_ended(&self, kid: &Kid, reg: Height) -> Result<bool, Unreadable> {
        let view = self.branch.store().at(self.height).map_err(unreadable)?;
        let end = end_of(&view, kid).map_err(unreadable)?;
        Ok(end.is_some_and(|end| end <= reg))
    }

    fn administrators(&self, reg: Height) -> Result<Option<Arc<AdministratorSet>>, Unreadable> {
        let view = self.branch.store().at(self.height).map_err(unreadable)?;
        let found = administrators_at(&view, reg).map_err(unreadable)?;
        Ok(found.map(|found| Arc::new(AdministratorSet { threshold: found.threshold, keys: found.keys })))
    }

    fn committee(&self, epoch: Epoch) -> Option<PastCommittee> {
        let committee = Arc::clone(&self.committees.get(epoch)?.committee);
        let ended = self.committees.get(epoch.next()).map(|next| next.committee.root.height);
        Some(PastCommittee { committee, ended })
    }
}

/// What a node checks with.
#[derive(Clone, Copy)]
pub struct CheckContext<'a> {
    /// The chain's rules.
    pub rules: &'a Rules,
    /// The committees that the node knows.
    pub committees: &'a Committees,
    /// The arithmetic.
    pub signatures: &'a dyn SignatureCheck,
}

impl Ledger {
    /// The held-check of a batch by a node that has come to this state.
    pub fn check_batch(
        &mut self,
        state: &State,
        bench: CheckContext<'_>,
        batch: &Verified<Batch>,
    ) -> Result<Arc<CheckedBatch>, CheckError> {
        let check = || {
            let registry = StateRegistry::new(state, bench.committees);
            let checker = Checker { rules: bench.rules, registry: &registry, signatures: bench.signatures };
            checker.check_batch(batch.clone()).map(Arc::new)
        };
        let (header, lag) = (&batch.get().header, u64::from(bench.rules.limits.registry_lag));
        let readable = header.reg <= state.height() && state.height().get() < header.reg.get() + 2 * lag;
        let decision = state.branch.borrow().decision(header.reg).filter(|_| readable);
        // Nothing can be said yet, or nothing any more: that depends on the node.
        let Some(decision) = decision else { return check() };
        let place = (header.id(), decision);
        let signature = batch.get().signature.0.as_slice();
        self.check_count += 1;
        let known = self.checks.get(&place).filter(|(signed, _)| signed == signature);
        if let Some((_, verdict)) = known {
            let verdict = verdict.clone().map_err(CheckError::Refused);
            if self.check_count.is_multiple_of(RECHECK_EVERY) {
                let again = check();
                let same = again.as_ref().map(|held| held.id()) == verdict.as_ref().map(|held| held.id());
                assert!(same, "two verdicts on one batch: {again:?} and {verdict:?}");
            }
            return verdict;
        }
        let verdict = match check() {
            Ok(held) => Ok(held),
            Err(CheckError::Refused(refusal)) => Err(refusal),
            Err(other) => return Err(other),
        };
        self.checks.insert(place, (signature.to_vec(), verdict.clone()));
        verdict.map_err(CheckError::Refused)
    }
}
