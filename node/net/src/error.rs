//! Why a network cannot start.

use std::net::SocketAddr;

/// Why a network cannot start.
#[derive(Debug, thiserror::Error)]
pub enum NetError {
    /// The process has no TLS provider: the first act of `main` is to install aws-lc's.
    #[error("no TLS provider is installed in this process")]
    Provider,
    /// The environment asks for the secrets of every TLS session to be written to a file.
    #[error("SSLKEYLOGFILE is set: the secrets of every link would be written to disk; unset it")]
    KeyLog,
    /// A key is none.
    #[error("{0} has a network key that is no Ed25519 key")]
    Key(String),
    /// An address of a peer cannot be read.
    #[error("`{0}` is no address: give host:port, or a multiaddr of a host and a TCP port")]
    Address(String),
    /// The address to listen on cannot be had.
    #[error("cannot listen on {address}: {reason}")]
    Listen {
        /// Which one.
        address: SocketAddr,
        /// What the system said.
        reason: String,
    },
    /// A part of libp2p does not take its settings.
    #[error("{part}: {reason}")]
    Libp2p {
        /// Which one.
        part: &'static str,
        /// What it said.
        reason: String,
    },
    /// A metric cannot be registered, most likely because another network is registered there.
    #[error("metrics: {0}")]
    Metrics(#[from] prometheus::Error),
}
