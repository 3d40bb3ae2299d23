//! Reports the follower's progress to the chain, as signed system items.
//!
//! At most one report is pending. If a report is lost, the next report repeats its content.

use std::time::{Duration, Instant};

use cybermesh_engine::{PendingAdmission, Submitter};
use cybermesh_executor::rows::{Reported, Space, keys, read};
use cybermesh_ingest::relay::{Follower, StoreReadError};
use cybermesh_keys::{KeySet, sign_statement};
use cybermesh_proto::consensus::{ItemKind, RunReportStatement};
use cybermesh_proto::wire::encode_canonical;
use cybermesh_proto::{Code, Count, ItemId, Refusal};
use tokio::sync::oneshot;

use super::membership::Membership;
use super::{now_us, store_error};
use crate::chain::{CertifiedView, ReadError};

/// The minimum interval between reports, well below the 1.5 s after which a term without progress ends.
const REPORT_INTERVAL: Duration = Duration::from_millis(250);
/// The time after which an undecided report counts as lost.
const TIMEOUT: Duration = Duration::from_secs(10);

enum Stage {
    Submitted(PendingAdmission),
    Admitted(ItemId),
}

/// Submits this node's reports and tracks their outcomes.
pub(super) struct Reporter {
    last_report: Instant,
    pending: Option<Stage>,
}

impl Reporter {
    pub(super) fn new() -> Self {
        Self { last_report: Instant::now(), pending: None }
    }

    /// Checks the pending report, or submits a new report if the follower has advanced.
    pub(super) fn step(
        &mut self,
        follower: &mut Follower,
        view: &CertifiedView,
        membership: &Membership,
        term: u64,
        keys: &KeySet,
    ) -> Result<(), StoreReadError> {
        if let Some(stage) = self.pending.take() {
            match self.progress(stage, view).map_err(store_error)? {
                Progress::Pending(stage) => self.pending = Some(stage),
                Progress::Applied => {}
                Progress::Lost => follower.reset_reported(),
            }
            return Ok(());
        }
        if self.last_report.elapsed() < REPORT_INTERVAL || membership.own_index().is_none() {
            return Ok(());
        }
        let Some(ends) = follower.report() else { return Ok(()) };
        self.last_report = Instant::now();
        tracing::debug!(event = "publisher", step = "report", term);
        let bytes = sign(ends, view, membership, term, keys).map_err(store_error)?;
        match view.engine.enqueue(Submitter::Reports, ItemKind::Report, bytes) {
            Ok(answer) => self.pending = Some(Stage::Submitted(answer)),
            Err(_) => follower.reset_reported(),
        }
        Ok(())
    }

    fn progress(&self, stage: Stage, view: &CertifiedView) -> Result<Progress, ReadError> {
        let late = self.last_report.elapsed() > TIMEOUT;
        let id = match stage {
            Stage::Admitted(id) => id,
            Stage::Submitted(mut answer) => match answer.try_recv() {
                Ok(Ok(received)) => received.id,
                Err(oneshot::error::TryRecvError::Empty) if !late => {
                    return Ok(Progress::Pending(Stage::Submitted(answer)));
                }
                Ok(Err(_)) | Err(_) => return Ok(Progress::Lost),
            },
        };
        Ok(match view.certified_outcome(&id)? {
            Some((_, outcome)) if outcome == Code::ReportApplied.number() => Progress::Applied,
            None if !late => Progress::Pending(Stage::Admitted(id)),
            _ => Progress::Lost,
        })
    }
}

enum Progress {
    Pending(Stage),
    Applied,
    Lost,
}

fn sign(
    ends: cybermesh_proto::wire::List<
        cybermesh_proto::consensus::RunEnd,
        { cybermesh_proto::limits::REPORT_ENDS_MAX },
    >,
    view: &CertifiedView,
    membership: &Membership,
    term: u64,
    keys: &KeySet,
) -> Result<Vec<u8>, ReadError> {
    let committee = &membership.committee;
    let author = membership.own_index().unwrap_or_default();
    let member = committee.set.get(author)?;
    let state_view = view.engine.state.at(view.certified.height)?;
    let last =
        read::<Reported>(&state_view, &keys::by_validator(Space::Reported, member))?.unwrap_or_default().seq;
    let statement = RunReportStatement {
        chain: committee.chain,
        epoch: committee.epoch,
        // The timestamp keeps the number above all reports from before a restart, including undecided ones.
        report_seq: Count::new(now_us().max(last.saturating_add(1))),
        term: Count::new(term),
        ends,
    };
    let signed = sign_statement(statement, author, committee.scheme, keys)
        .map_err(|error| Refusal::new(Code::NodeHalted, error.to_string()))?;
    Ok(encode_canonical(&signed))
}
