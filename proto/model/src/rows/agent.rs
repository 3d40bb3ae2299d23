//! The rows for tickets and agents, and for the clock that measures their silence.

use cybermesh_proto::audit::Reachability;
use cybermesh_proto::message::{Attributes, Enforcement};
use cybermesh_proto::scope::Scope;
use cybermesh_proto::wire::{Fixed, List};
use cybermesh_proto::{Height, ItemId, Kid};
use serde_tuple::{Deserialize_tuple, Serialize_tuple};

use super::{Groups, row};

/// An agent's row remembers when it acknowledged its last 16 changes.
pub const STEPS_MAX: usize = 16;

/// A ticket. The row stays after the ticket ends, so that a refusal can name the reason.
#[derive(Clone, PartialEq, Eq, Debug, Serialize_tuple, Deserialize_tuple)]
pub struct TicketRow {
    /// The ticket's key.
    pub kid: Kid,
    /// The scope below which agents may enrol.
    pub scope: Scope,
    /// The number of agents that may enrol.
    pub count: u32,
    /// The number of agents that have enrolled, including the removed ones.
    pub used: u32,
    /// The time in ms from which no agent can enrol.
    pub expires_ms: u64,
    /// Whether the ticket's agents may read each other's records.
    pub peers: bool,
    /// Whether an administrator has withdrawn the ticket.
    pub withdrawn: bool,
    /// The groups of the agents' host keys. Without groups, the ticket registers no host key.
    pub groups: Groups,
}

/// The record of an agent, which never changes. The records of one ticket form a subtree.
#[derive(Clone, PartialEq, Eq, Debug, Serialize_tuple, Deserialize_tuple)]
pub struct PeerRow {
    /// The agent's path.
    pub path: Scope,
    /// The agent's key id.
    pub kid: Kid,
    /// The agent's Ed25519 key.
    pub public_key: Fixed<32>,
    /// The attributes with which the agent enrolled.
    pub attributes: Attributes,
}

/// An enrolled agent.
#[derive(Clone, PartialEq, Eq, Debug, Serialize_tuple, Deserialize_tuple)]
pub struct AgentRow {
    /// The agent's record.
    pub peer: PeerRow,
    /// The key of the agent's ticket.
    pub ticket: Kid,
    /// The block time of the enrolment, in ms.
    pub enrolled_ms: u64,
    /// Whether the agent acknowledges in time.
    pub reachability: Reachability,
    /// The time on the [`AgentClock`] at which the reachability gets worse.
    pub deadline_ms: u64,
    /// The time of the agent's entry in the queue of deadlines, at most `deadline_ms`. An
    /// unreachable agent has none.
    pub queued_ms: Option<u64>,
    /// The newest acknowledgement.
    pub last: Option<Acknowledgement>,
    /// The `changed_height` and the block time in ms of the first acknowledgement of each recent
    /// change, oldest first. The list begins again after a pause, a failure or the end of an
    /// exception.
    pub steps: List<(Height, u64), STEPS_MAX>,
}

/// An applied acknowledgement.
#[derive(Clone, PartialEq, Eq, Debug, Serialize_tuple, Deserialize_tuple)]
pub struct Acknowledgement {
    /// The id of the event, whose receipt has the agent's signature.
    pub id: ItemId,
    /// The time at which the agent signed, in ms.
    pub signed_ms: u64,
    /// The block time, in ms.
    pub at_ms: u64,
    /// What the agent enforces.
    pub enforcement: Enforcement,
}

/// The silence of an agent or a source.
#[derive(Clone, PartialEq, Eq, Debug, Serialize_tuple, Deserialize_tuple)]
pub struct Watch {
    /// The path of the agent or the source.
    pub path: Scope,
    /// Whether its messages come in time. A retired source is absent.
    pub reachability: Reachability,
    /// The time on the [`AgentClock`] at which the reachability gets worse, or the row goes.
    pub deadline_ms: u64,
    /// The time of the entry in the queue of deadlines, at most `deadline_ms`.
    pub queued_ms: Option<u64>,
}

/// An entry of the queue of deadlines.
#[derive(Clone, PartialEq, Eq, Debug, Serialize_tuple, Deserialize_tuple)]
pub struct AgentDue {
    /// The time on the [`AgentClock`].
    pub at_ms: u64,
    /// The path of the agent or the source.
    pub path: Scope,
}

/// The clock that runs only while the chain makes blocks and an agent has a deadline.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize_tuple, Deserialize_tuple)]
pub struct AgentClock {
    /// The time on this clock, in ms.
    pub now_ms: u64,
    /// The block time at which the clock was last set, in ms.
    pub set_ms: u64,
    /// A lower bound of the times in the queue of deadlines, or `None` if the queue is empty.
    pub next_ms: Option<u64>,
}

/// The size limit of 16 attributes of 288 bytes, a path and two keys.
pub const PEER_BYTES_MAX: usize = 6 * 1024;

row!(TicketRow, Tickets, "ticket row");
row!(PeerRow, Peers, "peer row");
row!(AgentRow, Agents, "agent row");
row!(AgentDue, AgentDue, "agent due row");
row!(AgentClock, AgentClock, "agent clock row");
