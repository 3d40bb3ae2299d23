//! The kinds of sources, as the validated settings describe them.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

use ipnet::IpNet;
use serde::Deserialize;

use crate::geo::Geo;
use crate::mapping::Mapping;
use crate::tally::Tally;

/// The chain's limit on the streams of one producer.
pub const STREAMS_MAX: u32 = 64;

/// The starting point for a source that the gateway has never read.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum StartAt {
    /// The oldest retained record.
    Oldest,
    /// The end of the log, so that only new records are read.
    #[default]
    Newest,
}

/// A source of any kind, as its reports show it.
#[derive(Clone, Debug)]
pub(crate) struct Reported {
    /// The name within the host, such as `sshd` or `source-20`.
    pub(crate) name: String,
    /// The constant `device_id` of the events, to which the gateway's grant may be limited.
    pub(crate) device_id: String,
    pub(crate) key: Option<PathBuf>,
    pub(crate) tally: Arc<Tally>,
    /// A socket has no mapping.
    pub(crate) mapping: Option<Mapping>,
    /// The value of `types`.
    pub(crate) types: Vec<String>,
    /// The value of `bans`.
    pub(crate) is_for_bans: bool,
}

/// A topic of unsigned records.
#[derive(Clone, Debug)]
pub struct Source {
    /// The topic name.
    pub topic: String,
    /// The source's number. The stream numbers derive from it, so it must never change.
    pub number: u32,
    /// The starting point for a partition without a committed offset.
    pub begin: StartAt,
    /// Whether the topic may have compressed batches.
    pub trusts_writers: bool,
    /// The mapping from records to events.
    pub mapping: Mapping,
    /// The source's own key file.
    pub key: Option<PathBuf>,
}

impl Source {
    /// Returns the stream number of a partition, which does not depend on other sources. Returns
    /// `None` if the number would fall into another source's range.
    #[must_use]
    pub fn stream(&self, partition: u32) -> Option<u32> {
        (partition < STREAMS_MAX).then_some(
            self.number
                .saturating_mul(STREAMS_MAX)
                .saturating_add(partition),
        )
    }
}

/// A source whose events go to the nodes without a broker.
#[derive(Clone, Debug)]
pub struct DirectSource {
    /// The file's path, `journal` with its matches, the name of the Redis stream, or the HTTP path.
    pub name: String,
    /// The stream number of the events.
    pub stream: u32,
    /// The way by which the records arrive.
    pub transport: Transport,
    /// The starting point for a log or a Redis stream without a stored position.
    pub(crate) begin: StartAt,
    /// The file with a log's position, if it does not lie beside the key file.
    pub(crate) state: Option<PathBuf>,
    pub(crate) has_preset: bool,
    /// The mapping from records to events.
    pub mapping: Mapping,
    /// The source's own key file.
    pub key: Option<PathBuf>,
}

/// A Unix socket whose clients get their events back, numbered and signed, and deliver them
/// themselves.
#[derive(Clone, Debug)]
pub struct SocketSource {
    /// The socket to create. Every process that can open it signs with the key.
    pub path: PathBuf,
    /// The stream number of the events.
    pub stream: u32,
    /// The patterns of the types to sign.
    pub types: Vec<String>,
    /// The reader for which each payload is encrypted.
    pub encrypt_for: Option<String>,
    /// The addresses that never count for their /64.
    pub(crate) home_networks: Vec<IpNet>,
    pub(crate) geo: Arc<Geo>,
    /// Whether the socket has mode 0660 instead of 0600.
    pub group_access: bool,
    pub(crate) tally: Arc<Tally>,
    /// The file with the next sequence number, if it does not lie beside the key file.
    pub counter: Option<PathBuf>,
    /// The source's own key file.
    pub key: Option<PathBuf>,
}

/// The way by which the records of a [`DirectSource`] arrive.
#[derive(Clone, Debug)]
pub enum Transport {
    /// The gateway follows the log file that the source's name gives.
    File,
    /// The gateway follows systemd's journal, with these matches for `journalctl`.
    Journal(Vec<String>),
    /// The gateway reads a Redis stream.
    Redis {
        /// The server.
        url: RedisUrl,
        /// The consumer group through which the source reads.
        consumer_group: Option<String>,
    },
    /// Clients send POST requests.
    Http {
        /// The file with the next sequence number, if it does not lie beside the key file.
        counter: Option<PathBuf>,
        /// The file with the bearer token that clients must send.
        token_file: Option<PathBuf>,
    },
}

/// The URL of a Redis server. `Debug` hides the text, which may contain a password.
#[derive(Clone, Deserialize)]
#[serde(transparent)]
pub struct RedisUrl(pub String);

impl fmt::Debug for RedisUrl {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("RedisUrl")
    }
}
