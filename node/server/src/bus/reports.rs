//! Reports the follower's progress to the chain, as signed system items.
//!
//! At most one report is pending. If a report is lost, the next report repeats its content.

use std::time::{Duration, Instant};

use cybermesh_executor::rows::{Reported, Space, keys, read};
use cybermesh_ingest::relay::{Follower, StoreReadError};
use cybermesh_keys::KeySet;
use cybermesh_proto::consensus::{Committee, RunReportStatement};
use cybermesh_proto::{Count, ValidatorIndex};

use super::membership::Membership;
use super::store_error;
use crate::chain::{CertifiedView, ReadError};
use crate::reports::{PendingReport, Progress, next_seq};

/// The minimum interval between reports, well below the 1.5 s after which a term without progress ends.
const REPORT_INTERVAL: Duration = Duration::from_millis(250);

/// Submits this node's reports and tracks their outcomes.
pub(super) struct Reporter {
    last_report: Instant,
    pending: Option<PendingReport>,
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
        if let Some(report) = self.pending.take() {
            match report.progress(view).map_err(store_error)? {
                Progress::Pending(report) => self.pending = Some(report),
                Progress::Applied => {}
                Progress::Lost => follower.reset_reported(),
            }
            return Ok(());
        }
        if self.last_report.elapsed() < REPORT_INTERVAL {
            return Ok(());
        }
        let Some(author) = membership.own_index() else { return Ok(()) };
        let Some(ends) = follower.report() else { return Ok(()) };
        self.last_report = Instant::now();
        tracing::debug!(event = "publisher", step = "report", term);
        let committee = &membership.committee;
        let statement = RunReportStatement {
            chain: committee.chain,
            epoch: committee.epoch,
            report_seq: next_seq(last_seq(view, committee, author).map_err(store_error)?),
            term: Count::new(term),
            ends,
            audit_log: None,
        };
        self.pending = PendingReport::submit(&view.engine, statement, author, keys).map_err(store_error)?;
        if self.pending.is_none() {
            follower.reset_reported();
        }
        Ok(())
    }
}

/// Returns the number of the author's last applied report about the bus.
fn last_seq(view: &CertifiedView, committee: &Committee, author: ValidatorIndex) -> Result<u64, ReadError> {
    let state = view.engine.state.at(view.certified.height)?;
    let key = keys::by_validator(Space::Reported, committee.set.get(author)?);
    Ok(read::<Reported>(&state, &key)?.unwrap_or_default().seq)
}
