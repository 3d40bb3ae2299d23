//! A run report states the publisher's progress as one validator has observed it. A *run* is a gapless
//! sequence of proven records in an outbound partition. A *log report* is a run report that states the size and
//! the root of its author's own audit log instead.

use serde_tuple::{Deserialize_tuple, Serialize_tuple};

use super::{LogState, Signed, Statement};
use crate::domain::Domain;
use crate::limits::{PARTITIONS_MAX, REPORT_ENDS_MAX, TOPICS_MAX};
use crate::refusal::ensure;
use crate::wire::{List, Wire};
use crate::{ChainId, Code, Count, Epoch, Refusal};

/// The end of the run seen in one partition.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize_tuple, Deserialize_tuple)]
pub struct RunEnd {
    /// The topic's index in the genesis.
    pub topic: u16,
    /// The partition.
    pub partition: u32,
    /// The seq of the last record of the run.
    pub seq: Count,
}

/// The signed content of a run report.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize_tuple, Deserialize_tuple)]
pub struct RunReportStatement {
    /// The chain.
    pub chain: ChainId,
    /// The epoch.
    pub epoch: Epoch,
    /// The author's report number, which increases strictly. Log reports have their own sequence.
    pub report_seq: Count,
    /// The publisher term during which the report was created. The executor ignores this field.
    pub term: Count,
    /// The run ends, strictly ascending by (topic, partition).
    pub ends: List<RunEnd, REPORT_ENDS_MAX>,
    /// The size and root of the author's own audit log. A report with this field has no run ends.
    pub audit_log: Option<LogState>,
}

/// A signed run report.
pub type RunReport = Signed<RunReportStatement>;

impl Statement for RunReportStatement {
    const DOMAIN: Domain = Domain::RUN_REPORT;
    const SIGNED_NAME: &'static str = "run report";

    fn chain(&self) -> ChainId {
        self.chain
    }

    fn epoch(&self) -> Epoch {
        self.epoch
    }
}

impl Wire for RunReportStatement {
    const NAME: &'static str = "run report statement";
    /// The limit covers 1,024 ends of at most 18 bytes.
    const BYTES_MAX: usize = 32 * 1024;

    fn check_shape(&self) -> Result<(), Refusal> {
        let has_one_kind = self.audit_log.is_none() || self.ends.is_empty();
        ensure(has_one_kind, Code::ReportEnds, || "a log report has run ends".into())?;
        let sort_key = |end: &RunEnd| (end.topic, end.partition);
        let ascending = self.ends.windows(2).all(|pair| matches!(pair, [a, b] if sort_key(a) < sort_key(b)));
        ensure(ascending, Code::ReportEnds, || "the run ends are not strictly ascending".into())?;
        let known = |end: &RunEnd| usize::from(end.topic) < TOPICS_MAX && end.partition < PARTITIONS_MAX;
        ensure(self.ends.iter().all(known), Code::ReportEnds, || {
            "a topic or partition is out of range".into()
        })
    }
}
