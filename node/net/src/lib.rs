//! Validators as peers: carries bytes between them, and proves who a peer is.
//!
//! **Promises**: nothing passes on a link before both sides have proven their keys over it (`gate/hello.rs`); votes wait behind
//! no batch, but for what a connection has taken already, and nobody behind a peer that does not read; a lost link is made
//! again; no call of [`NetworkHandle`] waits.
//!
//! **Refuses**: strangers, other chains, classical key exchange where it is told to, messages longer than their kind allows,
//! before they are read. Whoever is refused is told a stable code, and [`NetworkHandle::peers`] shows it.
//!
//! **Does not promise** delivery: what finds no room is dropped and counted, and whatever matters is sent again by the rules of
//! agreement. Nothing here survives a restart, bans included.
//!
//! **Knows nothing of** what the messages say. The one crate that links libp2p.
//!
//! # Two ways
//!
//! Kinds of [`Way::Gossip`](cybermesh_proto::peer::Way) sent to all go by gossipsub, and are passed on by those who judged them
//! good. Gossip carries the same bytes once; sent again, and to whom it does not reach, they go straight. Everything else goes
//! straight, on one of two streams of each link: one for what is small, one for payload.
//!
//! # Tasks and channels
//!
//! | task | owner | ends with |
//! |---|---|---|
//! | hub: connections, gossip, dialling | [`start`] | [`NetworkHandle::stop`], or the last [`NetworkHandle`] |
//! | writer, one for each stream going out | hub | its connection, or when another one takes over |
//! | reader, one for each stream coming in | hub | its connection |
//! | look-up of an address | hub | the answer |
//! | connection: TLS, multiplexing, gossip, ping | libp2p, spawned by the hub's swarm | its connection |
//!
//! | channel | from → to | capacity | when it is full |
//! |---|---|---|---|
//! | calls | [`NetworkHandle`] → hub | `links::CALLS_MAX` | gossip goes straight, a verdict or blame is dropped; counted |
//! | outbox, small | [`NetworkHandle`] → writer | `outbox::SMALL` for each peer | the oldest of the same kind is dropped; counted |
//! | outbox, payload | [`NetworkHandle`] → writer | `outbox::PAYLOAD` for each peer | the new one is dropped; counted |
//! | small arrivals | readers → [`EventReceiver`] | `arrivals::SMALL_MAX` | readers wait, and so do the peers behind them |
//! | payload arrivals | readers → [`EventReceiver`] | `arrivals::PAYLOAD_MAX` | readers wait |
//! | gossip arrivals | hub → [`EventReceiver`] | `arrivals::GOSSIP_MAX` | the message is dropped, not passed on; counted |
//! | news of links | hub → [`EventReceiver`] | two for each peer | cannot be: a link that came and went unseen leaves no news |
//! | members, board | [`NetworkHandle`] → hub → [`NetworkHandle`] | the newest value | it is replaced |
//!
//! libp2p's own: a stream buffers what its window allows, gossip for a slow peer `hub::gossip::WAITING_MAX` messages.

mod allowlist;
#[cfg(test)]
mod byzantine_peer;
mod dialer;
mod error;
mod events;
mod handle;
mod handshake;
mod link;
mod metrics;
mod peer;
mod score;
mod send_queue;
mod settings;
mod start;
mod swarm_task;

pub use error::NetError;
pub use events::EventReceiver;
pub use handle::NetworkHandle;
pub use peer::{KeyExchange, LinkError, LinkState, PeerRole, PeerState};
pub use settings::{Member, PeerAddress, Settings};
pub use start::start;
pub use swarm_task::connection_limiter::address_range;
