//! How asking a node can fail: it is not there, it says no, or it says what is not so.

use cybermesh_proto::{ItemId, Refusal};
use thiserror::Error;
use tonic::Status;

use crate::api::status;

/// Why there is no answer to use.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum ClientError {
    /// The node does not answer.
    #[error("{node} does not answer: {cause}")]
    Unreachable {
        /// Which node.
        node: String,
        /// What happened to the call.
        cause: String,
    },
    /// A node has accepted an item, but no outcome came in time.
    #[error("{node} has accepted {id}, but {cause}; it may still be applied")]
    Undecided {
        /// Which node.
        node: String,
        /// The item.
        id: ItemId,
        /// Why there is no outcome, as far as the node tells.
        cause: String,
    },
    /// The node refuses.
    #[error("{node} refuses: {refusal}")]
    Refused {
        /// Which node.
        node: String,
        /// Why.
        refusal: Refusal,
    },
    /// The answer does not hold: the node, or somebody on the way, does not tell the truth.
    #[error("{node} answered what does not hold: {refusal}")]
    InvalidReply {
        /// Which node.
        node: String,
        /// What does not hold.
        refusal: Refusal,
    },
}

impl ClientError {
    /// What a call ended with.
    pub(crate) fn from_status(node: &str, status: &Status) -> Self {
        let node = node.to_owned();
        match status::to_refusal(status) {
            Some(refusal) => Self::Refused { node, refusal },
            None => Self::Unreachable { node, cause: status.message().to_owned() },
        }
    }

    pub(super) fn invalid_reply(node: &str, refusal: Refusal) -> Self {
        Self::InvalidReply { node: node.to_owned(), refusal }
    }
}
