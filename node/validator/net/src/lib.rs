//! The peer-to-peer network: authenticates peers and carries opaque messages between them. No other
//! crate uses libp2p.
//!
//! [`start`] returns a [`NetworkHandle`] for sending and an [`EventReceiver`] for receiving. The
//! handle and the receiver use the types of [`cybermesh_proto::network`]. A *member* is a validator
//! as a peer. A *link* is the authenticated connection to a peer.
//!
//! **Guarantees**: a link carries no message before both sides have proved their keys
//! (`handshake.rs`). Votes do not queue behind batches, except for bytes that the connection has
//! already buffered. A peer that stops reading delays no other peer. A lost link is redialled.
//! Sending never blocks.
//!
//! **Refusals**: the network refuses unknown peers, peers of other chains and, if configured,
//! classical key exchange. The refused peer receives a stable code, which [`NetworkHandle::peers`]
//! shows. A frame that exceeds the limit of its kind is refused before it is read. So is a frame of
//! an unknown kind, but the frame of a peer with a newer [binary](BuildInfo) is only dropped. An
//! address outside [`AllowedIps`] is never dialled, and its connections are closed before the
//! handshake.
//!
//! **Delivery is not guaranteed.** A message that meets a full queue is dropped and counted, and
//! consensus resends the messages it needs. Only announced addresses survive a restart; bans do
//! not.
//!
//! **Addresses**: members announce their own addresses (`address_book.rs`), so a node needs the
//! address of only one peer.
//!
//! # Gossip and direct messages
//!
//! Broadcasts of [gossiped kinds](cybermesh_proto::peer) use gossipsub, and each node forwards them
//! after validation. Gossipsub carries the same bytes only once, so a resent message goes directly
//! to each member. Members that gossip does not reach also get a direct copy. The relayed kinds go
//! to all links at once.
//!
//! All other messages go directly, on one of the two streams (*lanes*) of a link. One lane carries
//! small messages, and the other carries batches and blocks.
//!
//! # Tasks and channels
//!
//! | task | spawned by | ends with |
//! |---|---|---|
//! | swarm task: connections, gossip, dialling | [`start`] | [`NetworkHandle::stop`], or the last handle |
//! | writer, one for each outbound stream | swarm task | its connection, or a switch to another connection |
//! | reader, one for each inbound stream | swarm task | its connection |
//! | DNS lookup, write of the address file | swarm task | the result |
//! | connection: TLS, multiplexing, gossip, ping | libp2p | its connection |
//!
//! | channel | from → to | capacity | when full |
//! |---|---|---|---|
//! | commands | handle → swarm task | `handle::COMMANDS_MAX` | gossip goes directly; other commands are dropped and counted |
//! | send queue, small | handle → writer | `send_queue::SMALL` per peer | the oldest message of the same kind is dropped and counted |
//! | send queue, payload | handle → writer | `send_queue::PAYLOAD` per peer | the new message is dropped and counted |
//! | small messages | readers → receiver | `events::SMALL_MAX` | readers wait, which slows their peers |
//! | payload | readers → receiver | `events::PAYLOAD_MAX` | readers wait |
//! | gossip | swarm task → receiver | `events::GOSSIP_MAX` | the message is dropped and counted |
//! | link events | swarm task → receiver | two per peer | never full |
//! | members, peer table | handle ↔ swarm task | the newest value | the value is replaced |
//!
//! In addition, libp2p buffers `PEER_QUEUE_MAX` gossip messages per peer, and `link::muxer` allows
//! each connection less than 64 MiB of unread frames.

mod address_book;
mod allowed_ips;
mod allowlist;
mod announcement;
#[cfg(test)]
mod byzantine_peer;
mod dialer;
mod error;
mod events;
mod handle;
mod handshake;
mod lane;
mod link;
mod metrics;
mod peer;
mod score;
mod send_queue;
mod settings;
mod start;
mod swarm_task;

pub use allowed_ips::AllowedIps;
pub use announcement::is_announceable;
pub use error::NetError;
pub use events::EventReceiver;
pub use handle::NetworkHandle;
pub use peer::{BuildInfo, KeyExchange, LinkError, LinkState, PeerRole, PeerState};
pub use settings::{Member, PeerAddress, Settings};
pub use start::start;
