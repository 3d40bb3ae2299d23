//! Parses and validates the gateway's configuration file. Unknown settings are refused.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;

use cybermesh_proto::event_type::is_type_pattern;
use cybermesh_proto::{Code, Refusal};
use cybermesh_service::mapping::Rule;
use cybermesh_service::toml_error;
use serde::Deserialize;

use super::{Field, Format, Mapping, StartAt};

/// The chain's limit on the streams of one producer.
pub const STREAMS_MAX: u32 = 64;
/// The limit on source numbers, which keeps all stream numbers well within `u32`.
const NUMBER_MAX: u32 = 1 << 20;
/// The topics to which the gateway may write events.
const OUTPUTS: [&str; 3] = ["ai.anomalies.v1", "ai.evidence.v1", "ai.policy.v1"];

/// The configuration of a gateway. Paths are as the file spells them.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The consumer group, which divides the partitions between gateways. The keys in Redis contain this name.
    pub group: String,
    /// The `network` field of all events.
    pub network: String,
    /// The `tenant` field of all events.
    pub tenant: String,
    /// The Kafka topics.
    pub sources: Vec<Source>,
    /// The Redis streams and HTTP paths.
    pub direct: Vec<DirectSource>,
    /// The sockets on which programs get their events signed.
    pub sockets: Vec<SocketSource>,
    /// The files with which the gateway authenticates to Redis.
    pub redis_access: RedisAccess,
    /// The address of the HTTP sources. The address is set exactly if such a source exists.
    pub listen: Option<SocketAddr>,
    /// The TLS files of that address.
    pub tls: Option<ServerTls>,
}

/// A topic of unsigned records.
#[derive(Clone, Debug)]
pub struct Source {
    /// The topic name.
    pub topic: String,
    /// The source's number. The stream numbers derive from it, so it must never change.
    pub number: u32,
    /// The topic that receives the events.
    pub to: String,
    /// The starting point for a partition without a committed offset.
    pub begin: StartAt,
    /// The mapping from records to events.
    pub mapping: Mapping,
}

/// A source whose events go to the nodes without a broker.
#[derive(Clone, Debug)]
pub struct DirectSource {
    /// The name of the Redis stream, or the HTTP path.
    pub name: String,
    /// The stream number of the events.
    pub stream: u32,
    /// The way by which the records arrive.
    pub transport: Transport,
    /// The mapping from records to events.
    pub mapping: Mapping,
}

/// A Unix socket whose clients get their events back, numbered and signed, and deliver them themselves.
#[derive(Clone, Debug)]
pub struct SocketSource {
    /// The socket to create. Every program that can open it signs with the key.
    pub path: PathBuf,
    /// The stream number of the events.
    pub stream: u32,
    /// The patterns of the types to sign.
    pub types: Vec<String>,
    /// Whether the socket has mode 0660 instead of 0600.
    pub group_access: bool,
    /// The file with the next sequence number, if it does not lie beside the key file.
    pub counter: Option<PathBuf>,
}

/// The way by which the records of a [`DirectSource`] arrive.
#[derive(Clone, Debug)]
pub enum Transport {
    /// The gateway reads a Redis stream.
    Redis {
        /// The server.
        url: RedisUrl,
        /// The starting point for a stream without a cursor.
        begin: StartAt,
    },
    /// Clients send POST requests.
    Http {
        /// The file with the next sequence number, if it does not lie beside the key file.
        counter: Option<PathBuf>,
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

/// The files with which the gateway authenticates to Redis.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RedisAccess {
    /// The CA certificates (PEM) that replace the roots of the operating system.
    pub ca: Option<PathBuf>,
    /// The client certificate (PEM).
    pub certificate: Option<PathBuf>,
    /// The private key of the client certificate (PEM).
    pub key: Option<PathBuf>,
    /// The file with the password on its first line.
    pub password_file: Option<PathBuf>,
}

/// The PEM files of the HTTP listener.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ServerTls {
    /// The gateway's certificate chain.
    pub certificate: PathBuf,
    /// The private key of that certificate.
    pub key: PathBuf,
    /// The CA to which the certificate of each client must chain.
    pub client_ca: PathBuf,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    #[serde(default = "group")]
    group: String,
    network: String,
    tenant: String,
    redis: Option<RedisUrl>,
    #[serde(default)]
    redis_access: RedisAccess,
    listen: Option<SocketAddr>,
    tls: Option<ServerTls>,
    source: Vec<SourceTable>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct SourceTable {
    topic: Option<String>,
    redis: Option<String>,
    http: Option<String>,
    socket: Option<String>,
    number: u32,
    to: Option<String>,
    format: Option<Format>,
    types: Option<Vec<String>>,
    group_access: Option<bool>,
    begin: Option<StartAt>,
    counter: Option<PathBuf>,
    payload: Option<bool>,
    #[serde(default)]
    event: BTreeMap<Field, Rule>,
    #[serde(default)]
    labels: BTreeMap<String, Rule>,
}

fn group() -> String {
    "cybermesh-gateway".to_owned()
}

impl Settings {
    /// Parses the TOML text of a configuration file.
    pub fn parse(text: &str) -> Result<Self, Refusal> {
        let file: File = toml::from_str(text).map_err(|error| invalid(&toml_error(text, &error)))?;
        let File { group, network, tenant, redis, redis_access, listen, tls, source: tables } = file;
        if tables.is_empty() {
            return Err(invalid("the file needs at least one [[source]]"));
        }
        let mut settings = Self {
            group,
            network,
            tenant,
            sources: Vec::new(),
            direct: Vec::new(),
            sockets: Vec::new(),
            redis_access,
            listen,
            tls,
        };
        let mut names = BTreeSet::new();
        let mut numbers = BTreeMap::new();
        for table in tables {
            // This check comes first, because later errors quote the name, and a URL may contain a password.
            if table.redis.as_ref().is_some_and(|stream| stream.contains("://")) {
                let why = "`redis` in a source names the stream; put the URL at the top of the file";
                return Err(invalid(why));
            }
            let named = [&table.topic, &table.redis, &table.http, &table.socket].into_iter().flatten();
            let Ok([name]) = <[String; 1]>::try_from(named.cloned().collect::<Vec<_>>()) else {
                return Err(invalid(
                    "each [[source]] needs exactly one of `topic`, `redis`, `http` and `socket`",
                ));
            };
            if !names.insert(name.clone()) {
                return Err(invalid(&format!("two sources have the same topic, stream or path: {name}")));
            }
            if let Some(other) = numbers.insert(table.number, name.clone()) {
                return Err(invalid(&format!("the sources {other} and {name} have the same number")));
            }
            let added = settings.add_source(name.clone(), table, redis.as_ref());
            added.map_err(|refusal| invalid(&format!("source {name}: {}", refusal.note)))?;
        }
        settings.check_transports()?;
        Ok(settings)
    }

    /// Returns the source that reads `topic`.
    #[must_use]
    pub fn source(&self, topic: &str) -> Option<&Source> {
        self.sources.iter().find(|source| source.topic == topic)
    }

    fn add_source(
        &mut self,
        name: String,
        table: SourceTable,
        url: Option<&RedisUrl>,
    ) -> Result<(), Refusal> {
        let SourceTable {
            topic,
            redis,
            http,
            socket,
            number,
            to,
            format,
            types,
            group_access,
            begin,
            counter,
            payload,
            event,
            labels,
        } = table;
        if number >= NUMBER_MAX {
            return Err(invalid("`number` must be below 2^20"));
        }
        let has_counter = http.is_some() || socket.is_some();
        let has_mapping = format.is_some() || payload.is_some() || !event.is_empty() || !labels.is_empty();
        let misplaced = [
            (to.is_some() && topic.is_none(), "`to` applies only to a Kafka topic"),
            (begin.is_some() && has_counter, "`begin` does not apply to an HTTP path or a socket"),
            (counter.is_some() && !has_counter, "`counter` applies only to an HTTP path or a socket"),
            (
                has_mapping && socket.is_some(),
                "a socket takes event files, so it has no `format`, `payload`, `event` or `labels`",
            ),
            (types.is_some() && socket.is_none(), "`types` applies only to a socket"),
            (group_access.is_some() && socket.is_none(), "`group_access` applies only to a socket"),
        ];
        if let Some((_, why)) = misplaced.into_iter().find(|(is_misplaced, _)| *is_misplaced) {
            return Err(invalid(why));
        }
        let stream = number.saturating_mul(STREAMS_MAX);
        if socket.is_some() {
            let types = types.unwrap_or_else(|| vec!["*".to_owned()]);
            if types.is_empty() || !types.iter().all(|pattern| is_type_pattern(pattern)) {
                return Err(invalid("`types` must list patterns such as Entity.Action.v1, Entity.* or *"));
            }
            let group_access = group_access.unwrap_or(false);
            self.sockets.push(SocketSource { path: name.into(), stream, types, group_access, counter });
            return Ok(());
        }
        let format = format.ok_or_else(|| invalid("`format` is missing"))?;
        let mapping = Mapping::new(
            (self.network.as_str(), self.tenant.as_str()),
            format,
            event,
            labels,
            payload.unwrap_or(true),
        )?;
        let begin = begin.unwrap_or_default();
        if topic.is_some() {
            let to = output_topic(&name, to)?;
            self.sources.push(Source { topic: name, number, to, begin, mapping });
            return Ok(());
        }
        let transport = if redis.is_some() {
            let url = url.ok_or_else(|| invalid("the top of the file needs `redis`, the server's URL"))?;
            if !url.0.starts_with("redis://") && !url.0.starts_with("rediss://") {
                return Err(invalid("`redis` at the top of the file must begin with redis:// or rediss://"));
            }
            Transport::Redis { url: url.clone(), begin }
        } else {
            let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"/-._".contains(&byte);
            if !name.starts_with('/') || !name.bytes().all(is_plain) {
                return Err(invalid("a path begins with / and has only letters, digits and / - . _"));
            }
            Transport::Http { counter }
        };
        self.direct.push(DirectSource { name, stream, transport, mapping });
        Ok(())
    }

    fn check_transports(&self) -> Result<(), Refusal> {
        let http = self.direct.iter().find(|source| matches!(source.transport, Transport::Http { .. }));
        if let (Some(source), None) = (http, self.listen) {
            let why = format!("source {} needs `listen = \"IP:PORT\"` at the top of the file", source.name);
            return Err(invalid(&why));
        }
        if http.is_none() && (self.listen.is_some() || self.tls.is_some()) {
            return Err(invalid("`listen` and `tls` need a source with `http`"));
        }
        if self.redis_access.certificate.is_some() != self.redis_access.key.is_some() {
            return Err(invalid("`redis_access` needs both `certificate` and `key`, or neither"));
        }
        if self.direct.len().saturating_add(self.sockets.len()) > STREAMS_MAX as usize {
            return Err(invalid("a key has 64 streams; divide the sources between gateways"));
        }
        Ok(())
    }
}

impl Source {
    /// Returns the stream number of a partition, which does not depend on other sources. Returns `None` if
    /// the number would fall into another source's range.
    #[must_use]
    pub fn stream(&self, partition: u32) -> Option<u32> {
        (partition < STREAMS_MAX).then_some(self.number.saturating_mul(STREAMS_MAX).saturating_add(partition))
    }

    /// Returns the topic for records that cannot be mapped.
    #[must_use]
    pub fn dead_letter_topic(&self) -> String {
        format!("{}.dlq", self.topic)
    }
}

/// Checks the two topics of a Kafka source, and returns the topic that receives the events.
fn output_topic(topic: &str, to: Option<String>) -> Result<String, Refusal> {
    if topic.starts_with("ai.") || topic.starts_with("control.") {
        return Err(invalid(
            "ai.* and control.* cannot be sources, because their records are signed already or are not events",
        ));
    }
    match to {
        Some(to) if OUTPUTS.contains(&to.as_str()) => Ok(to),
        _ => Err(invalid(&format!("`to` must be one of {}", OUTPUTS.join(", ")))),
    }
}

fn invalid(why: &str) -> Refusal {
    Refusal::new(Code::ConfigField, why.to_owned())
}
