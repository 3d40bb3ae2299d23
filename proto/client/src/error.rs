//! The errors of a request to a node.

use cybermesh_api::status;
use cybermesh_proto::{Code, ItemId, Refusal};
use cybermesh_service::{Exit, Failure};
use thiserror::Error;
use tonic::{Response, Status};

/// The reason why a request gave no usable reply.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum ClientError {
    /// The node does not answer.
    #[error("{node} is unreachable: {cause}")]
    Unreachable {
        /// The node's name.
        node: String,
        /// The transport error.
        cause: String,
    },
    /// A node has accepted an item, but no outcome came in time.
    #[error("{node} has accepted {id}, but {cause}; it may still be applied")]
    Undecided {
        /// The node's name.
        node: String,
        /// The id of the item.
        id: ItemId,
        /// The reason for the delay, as far as the node reports it.
        cause: String,
    },
    /// The node refused the request.
    #[error("{node} refused the request: {refusal}")]
    Refused {
        /// The node's name.
        node: String,
        /// The code and reason that the node returned.
        refusal: Refusal,
    },
    /// The reply failed verification: the node is faulty, or the reply was altered in transit.
    #[error("the reply of {node} failed verification: {refusal}")]
    InvalidReply {
        /// The node's name.
        node: String,
        /// The check that failed.
        refusal: Refusal,
    },
}

/// The result of a request to a node.
pub(crate) type Result<T, E = ClientError> = std::result::Result<T, E>;

/// Takes the message out of a node's answer.
pub(crate) fn reply_of<T>(node: &str, answer: Result<Response<T>, Status>) -> Result<T> {
    answer
        .map(Response::into_inner)
        .map_err(|status| ClientError::from_status(node, &status))
}

/// What to do if the nodes belong to another cluster than the client's directory.
pub const OTHER_CLUSTER_REMEDY: &str = "point CYBERMESH_HOME at the running cluster's directory; a cluster that was recreated has a new one";

impl ClientError {
    /// Returns whether the node has another genesis or another CA than this client trusts.
    #[must_use]
    pub fn is_other_cluster(&self) -> bool {
        matches!(self, Self::InvalidReply { refusal, .. } if refusal.code == Code::ChainOther)
    }

    /// Returns the error of a node that gives no answer.
    pub fn unreachable(node: &str, cause: impl Into<String>) -> Self {
        Self::Unreachable {
            node: node.to_owned(),
            cause: cause.into(),
        }
    }

    /// Returns the error of a node that refuses a request.
    pub fn refused(node: &str, refusal: Refusal) -> Self {
        Self::Refused {
            node: node.to_owned(),
            refusal,
        }
    }

    /// Returns the error of a request that this client does not send.
    pub fn unsent(refusal: Refusal) -> Self {
        Self::refused("this client", refusal)
    }

    /// Returns the code of a refused request.
    pub const fn refusal_code(&self) -> Option<Code> {
        if let Self::Refused { refusal, .. } = self {
            Some(refusal.code)
        } else {
            None
        }
    }

    /// Converts a gRPC status. A status without a refusal code counts as unreachable.
    pub fn from_status(node: &str, status: &Status) -> Self {
        match status::to_refusal(status) {
            Some(refusal) => Self::refused(node, refusal),
            None => Self::unreachable(node, status.message()),
        }
    }

    /// Returns whether the node has refused the client's credential, or the client lacks a right.
    #[must_use]
    pub fn is_denial(&self) -> bool {
        // The prefix covers the two families `authn.*` and `authz.*`.
        self.refusal_code()
            .is_some_and(|code| code.name().starts_with("auth"))
    }

    /// Returns whether the node serves no request of this client for now, so that the client asks
    /// the next node.
    pub fn is_outage(&self) -> bool {
        matches!(self, Self::Unreachable { .. })
            || matches!(
                self.refusal_code(),
                Some(Code::NodeAuditLog | Code::NodeIssuerKeys)
            )
    }

    /// Returns the error for a reply that a check has refused.
    #[must_use]
    pub fn invalid_reply(node: &str, refusal: Refusal) -> Self {
        Self::InvalidReply {
            node: node.to_owned(),
            refusal,
        }
    }
}

/// Returns the error for an item that has left this process, but has no outcome.
pub fn unknown_outcome(id: ItemId, cause: &str) -> Failure {
    let what = format!("the outcome is unknown: {id} may still be applied; {cause}");
    Failure::new(Exit::OutcomeUnknown, what).with_remedy(format!(
        "check with `cybermesh event show {id}` before you repeat the command, and see `cybermesh status`"
    ))
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Self {
        match error {
            ClientError::Unreachable { .. } => Self::unhealthy(
                error.to_string(),
                "start the node, or give --node another name or gRPC port; `cybermesh status` lists all nodes",
            ),
            ClientError::Undecided { node, id, cause } => {
                unknown_outcome(id, &format!("{node} has accepted it, but {cause}"))
            }
            ClientError::InvalidReply { node, refusal } if refusal.code == Code::ChainOther => {
                let what = format!("this directory belongs to another cluster than {node}");
                Self::failed_check(what, refusal).with_remedy(OTHER_CLUSTER_REMEDY)
            }
            // A node's refusal is no failed verification. It takes its exit code and its remedy
            // from its code.
            ClientError::Refused { node, refusal } => Self {
                exit: Exit::of(refusal.code),
                what: format!("{node} refused the request"),
                // A node doesn't even show its genesis to an unknown key, so the client can't tell.
                remedy: (refusal.code == Code::AuthnDenyApiKey && refusal.note.contains("unknown"))
                    .then(|| {
                        format!(
                            "{} Or this directory belongs to another cluster.",
                            refusal.code.remedy()
                        )
                    }),
                because: Some(refusal),
            },
            ClientError::InvalidReply { node, refusal } => Self::failed_check(
                format!("the reply of {node} failed verification and was discarded"),
                refusal,
            )
            .with_remedy(
                "query another node, and investigate this node, its release and its network",
            ),
        }
    }
}
