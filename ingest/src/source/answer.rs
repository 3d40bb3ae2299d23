//! What a refusal by the mempool, or an outcome without effect, means for a record.

use cybermesh_proto::Code;

/// Whether it helps to hand the same event in again.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Retry {
    /// This node takes nothing now: with the next block, for as long as it takes.
    NodeBusy,
    /// Its producer has its share: with the next block, while there is patience.
    OverQuota,
    /// Something has to change first: after a while, while there is patience.
    AfterStateChange,
    /// Never as it stands.
    Never,
}

pub(super) const fn retry_policy(code: Code) -> Retry {
    match code {
        Code::MempoolFull | Code::NodeNotReady | Code::NodeStopping | Code::NodeHalted => Retry::NodeBusy,
        Code::MempoolShare => Retry::OverQuota,
        // The key may be registered and not certified here yet; the window of a stream may move.
        Code::AuthnDenyUnknownKey | Code::EventBeyondSpan => Retry::AfterStateChange,
        _ => Retry::Never,
    }
}
