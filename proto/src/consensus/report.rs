//! A *log report* states the size and the root of a validator's own audit log, and the protocol versions that
//! its program supports.

use serde_tuple::{Deserialize_tuple, Serialize_tuple};

use super::{LogState, Signed, Statement};
use crate::domain::Domain;
use crate::wire::Wire;
use crate::{ChainId, Count, Epoch, Supported};

/// The signed content of a log report.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize_tuple, Deserialize_tuple)]
pub struct LogReportStatement {
    /// The chain.
    pub chain: ChainId,
    /// The epoch.
    pub epoch: Epoch,
    /// The author's report number, which increases strictly.
    pub report_seq: Count,
    /// The size and root of the author's own audit log.
    pub audit_log: LogState,
    /// The protocol versions that the author's program supports.
    pub supported: Supported,
}

/// A signed log report.
pub type LogReport = Signed<LogReportStatement>;

impl Statement for LogReportStatement {
    const DOMAIN: Domain = Domain::LOG_REPORT;
    const SIGNED_NAME: &'static str = "log report";

    fn chain(&self) -> ChainId {
        self.chain
    }

    fn epoch(&self) -> Epoch {
        self.epoch
    }
}

impl Wire for LogReportStatement {
    const NAME: &'static str = "log report statement";
    /// The limit covers two hashes and five numbers.
    const BYTES_MAX: usize = 256;
}
