//! Parses and validates the gateway's configuration file. Unknown settings are refused.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use cybermesh_mapping::{Template, Transforms};
use cybermesh_producer::LingerMs;
use cybermesh_proto::Refusal;
use cybermesh_proto::limits::EVENT_BYTES_MAX;
use cybermesh_service::credentials::Access;
use cybermesh_service::tls::KeyExchange;
use cybermesh_service::toml_error;
use ipnet::IpNet;
use serde::Deserialize;

use crate::bad_setting;
use crate::geo::Geo;
use crate::jails::risk_of_trust;
use crate::mapping::{Mapping, Site};
use crate::person::PersonsTable;
use crate::rules::{Field, Format, MappingRules, Preset};
use crate::source::{
    DirectSource, RedisUrl, Reported, STREAMS_MAX, SocketSource, Source, Transport,
};
use crate::source_table::SourceTable;
use crate::tally::Tally;
use crate::times::{find_zone, local_zone_label};

/// The topics with signed events.
const SIGNED_TOPICS: [&str; 3] = ["ai.anomalies.v1", "ai.evidence.v1", "ai.policy.v1"];
/// The journal's entries from OpenSSH. Every local user can write under these names, but not as
/// root.
pub(crate) const SSHD_MATCHES: [&str; 4] = [
    "SYSLOG_IDENTIFIER=sshd",
    "SYSLOG_IDENTIFIER=sshd-session",
    "SYSLOG_IDENTIFIER=sshd-auth",
    "_UID=0",
];

/// The configuration of a gateway. Paths are as the file spells them.
#[derive(Clone, Debug, Default)]
pub struct Settings {
    /// The consumer group, which divides the partitions between gateways. The keys in Redis contain
    /// this name.
    pub group: String,
    /// The `network` field of all events.
    pub network: String,
    /// The `tenant` field of all events.
    pub tenant: String,
    /// The preset and the key file of each source, as far as it names them.
    pub presets: BTreeSet<(Option<String>, Option<PathBuf>)>,
    /// The Kafka topics.
    pub sources: Vec<Source>,
    /// The files, journals, Redis streams and HTTP paths.
    pub direct: Vec<DirectSource>,
    /// The sockets on which applications get their events signed.
    pub sockets: Vec<SocketSource>,
    pub(crate) reported: Vec<Reported>,
    /// The files with which the gateway authenticates to Redis.
    pub redis_access: Access,
    /// The address of the HTTP sources. The address is set exactly if such a source exists.
    pub listen: Option<SocketAddr>,
    /// The TLS files of that address.
    pub tls: Option<ServerTls>,
    /// The key exchange, which the process installs before it uses TLS.
    pub pqc: KeyExchange,
    /// The time for which the events of logs, topics and Redis streams linger.
    pub linger_ms: LingerMs,
    /// The zone of times without an offset, in words for a report.
    pub zone_label: String,
    /// The jails that the sources trust.
    pub trusted_jails: BTreeSet<String>,
    /// The directory for dead letters, if they do not lie beside the key or state files.
    pub(crate) dead_letters: Option<PathBuf>,
    /// The readers that the sources name in `encrypt_for`.
    pub(crate) readers: BTreeSet<String>,
    /// Whether a source has `person`.
    pub(crate) has_persons: bool,
    pub(crate) persons: Option<PersonsTable>,
}

/// The options that apply to all sources of [`Settings::from_presets`].
#[derive(Clone, Copy, Debug, Default)]
pub struct ShortOptions<'a> {
    /// The value of `home_networks`.
    pub home_networks: &'a [IpNet],
    /// The value of `time_zone`.
    pub time_zone: Option<&'a str>,
    /// The value of `geo`.
    pub geo: &'a [PathBuf],
    /// The value of `trust_jails` for the preset `fail2ban`.
    pub trust_jails: &'a [String],
    /// The value of `encrypt_for`.
    pub encrypt_for: Option<&'a str>,
    /// Whether each preset that knows its person gets `person = true`.
    pub pseudonyms: bool,
    /// The value of `linger_ms`.
    pub linger_ms: LingerMs,
}

/// The PEM files of the HTTP listener.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ServerTls {
    /// The gateway's certificate chain.
    pub certificate: PathBuf,
    /// The private key of that certificate.
    pub key: PathBuf,
    /// The CA to which the certificate of each client must chain. Without a CA, each source needs a
    /// token.
    pub client_ca: Option<PathBuf>,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    /// The consumer group in Kafka. The gateway's keys in Redis also contain this name.
    group: Option<String>,
    /// The name of the chain's network.
    network: String,
    /// The tenant of the signing keys.
    tenant: String,
    /// Your own addresses and prefixes, which the presets never blame. Expressions read them
    /// through `home` and `outside`.
    #[serde(default)]
    home_networks: Vec<String>,
    /// The zone of times without an offset, such as `Europe/Berlin` or `+01:00`, instead of this
    /// machine's zone. Set it if processes on several machines share a source.
    time_zone: Option<String>,
    /// Your MMDB files, from which events get the labels `geo_country`, `geo_asn` and `geo_org`.
    /// The gateway reads them at its start.
    #[serde(default)]
    geo: Vec<PathBuf>,
    /// The size of the largest event. Lower it if the genesis has a lower limit.
    event_bytes: Option<usize>,
    /// A log, a partition or a Redis stream sends at most one bundle in this many milliseconds,
    /// unless the bundle is full. A critical event waits at most 100 ms. HTTP sources and sockets
    /// never linger.
    #[serde(default)]
    linger_ms: LingerMs,
    /// The URL of the server of all Redis sources, which begins with `redis://` or `rediss://`.
    redis: Option<RedisUrl>,
    /// The credentials for the server of the Redis sources.
    #[serde(default)]
    redis_access: Access,
    /// The listen address of all HTTP sources. An address other than loopback needs `tls`.
    listen: Option<SocketAddr>,
    /// The PEM files of the HTTP listener.
    tls: Option<ServerTls>,
    /// The reader of each source that names none.
    encrypt_for: Option<String>,
    /// The store for sources with `person`. The table must name its `store`. Without the table, the
    /// store lies beside the key file.
    persons: Option<PersonsTable>,
    /// An existing directory for the files of dead letters, instead of the directory of the key or
    /// state file.
    dead_letters: Option<PathBuf>,
    /// The inputs. Each has exactly one of `file`, `journal`, `topic`, `redis`, `http` and
    /// `socket`.
    source: Vec<SourceTable>,
    /// The steps between schema versions, for sources with `schema`.
    #[serde(default)]
    transform: Transforms,
    /// The post-quantum key exchange of all TLS connections.
    #[serde(default)]
    pqc: KeyExchange,
}

impl Settings {
    /// Parses the TOML text of a configuration file.
    pub fn parse(text: &str) -> Result<Self, Refusal> {
        Self::parse_in(text, Path::new(""))
    }

    /// Parses the text of a file in this directory, at which the paths of `geo` begin.
    pub(crate) fn parse_in(text: &str, directory: &Path) -> Result<Self, Refusal> {
        let file = toml::from_str(text).map_err(|error| bad_setting(toml_error(text, &error)))?;
        Self::new(file, directory)
    }

    /// Builds the settings of options such as `--suricata FILE`, from the name and the place of
    /// each preset. A place is the path of a log, or for `sshd` also `journal`.
    pub fn from_presets(
        network: &str,
        tenant: &str,
        options: &ShortOptions<'_>,
        sources: &[(&str, &str)],
    ) -> Result<Self, Refusal> {
        let mut file = File {
            network: network.to_owned(),
            tenant: tenant.to_owned(),
            home_networks: options.home_networks.iter().map(IpNet::to_string).collect(),
            time_zone: options.time_zone.map(str::to_owned),
            geo: options.geo.to_vec(),
            encrypt_for: options.encrypt_for.map(str::to_owned),
            linger_ms: options.linger_ms,
            ..File::default()
        };

        for &(name, place) in sources {
            let preset = Preset::named(name)?;
            let number = preset.number;
            let person = preset.rules()?.person;
            let mut table = SourceTable {
                number,
                preset: Some(name.to_owned()),
                ..SourceTable::default()
            };
            table.person = person.filter(|_| options.pseudonyms);
            if name == "fail2ban" {
                table.trust_jails = options.trust_jails.to_vec();
            }
            match (name, place) {
                ("sshd", "journal") => table.journal = Some(SSHD_MATCHES.map(str::to_owned).into()),
                _ => table.file = Some(place.to_owned()),
            }
            file.source.push(table);
        }

        if options.pseudonyms && file.source.iter().all(|table| table.person.is_none()) {
            return Err(bad_setting(
                "--pseudonyms needs a preset with user names: sshd, wazuh or falco",
            ));
        }
        Self::new(file, Path::new(""))
    }

    fn new(file: File, directory: &Path) -> Result<Self, Refusal> {
        if file.source.is_empty() {
            return Err(bad_setting("the file needs at least one [[source]]"));
        }

        let home_networks = file.home_networks.iter().map(|text| home_network(text));
        let site = Arc::new(Site {
            network: file.network.clone(),
            tenant: file.tenant.clone(),
            home_networks: home_networks.collect::<Result<_, _>>()?,
            zone: find_zone(file.time_zone.as_deref())?,
            geo: Arc::new(Geo::open(&file.geo, directory)?),
            transforms: file.transform,
            event_bytes: file
                .event_bytes
                .unwrap_or(EVENT_BYTES_MAX)
                .min(EVENT_BYTES_MAX),
        });

        let mut settings = Self {
            group: file.group.unwrap_or_else(|| "cybermesh-gateway".to_owned()),
            network: file.network,
            tenant: file.tenant,
            redis_access: file.redis_access,
            listen: file.listen,
            tls: file.tls,
            zone_label: file
                .time_zone
                .unwrap_or_else(|| local_zone_label(&site.zone)),
            pqc: file.pqc,
            linger_ms: file.linger_ms,
            dead_letters: file.dead_letters,
            presets: file
                .source
                .iter()
                .map(|table| (table.preset.clone(), table.key.clone()))
                .collect(),
            has_persons: file.source.iter().any(|table| table.person.is_some()),
            persons: file.persons,
            ..Self::default()
        };
        if settings.persons.is_some() && !settings.has_persons {
            return Err(bad_setting("[persons] needs a source with `person`"));
        }

        let mut names = BTreeSet::new();
        let mut numbers = BTreeMap::new();
        for mut table in file.source {
            table.encrypt_for = table.encrypt_for.or_else(|| file.encrypt_for.clone());
            settings.readers.extend(table.encrypt_for.clone());
            let name = table.name()?;
            if !names.insert(name.clone()) {
                return Err(bad_setting(format!(
                    "two sources have the same topic, stream or path: {name}"
                )));
            }
            if let Some(other) = numbers.insert(table.number, name.clone()) {
                return Err(bad_setting(format!(
                    "the sources {other} and {name} have the same number"
                )));
            }

            let added = settings.add_source(name.clone(), table, &site, file.redis.as_ref());
            added.map_err(|refusal| bad_setting(format!("source {name}: {}", refusal.note)))?;
        }

        settings.check_transports()?;
        Ok(settings)
    }

    /// Returns a warning for each trusted jail with which an attacker can get an innocent address
    /// blocked.
    #[must_use]
    pub fn risks(&self) -> Vec<String> {
        self.trusted_jails
            .iter()
            .filter_map(|jail| risk_of_trust(jail))
            .collect()
    }

    pub(crate) fn topics(&self) -> Vec<&str> {
        self.sources
            .iter()
            .map(|source| source.topic.as_str())
            .collect()
    }

    /// Returns the setting `key` of each source that takes one stream, which is each source but the
    /// Kafka topics.
    pub(crate) fn single_stream_keys(&self) -> impl Iterator<Item = &Option<PathBuf>> {
        self.direct
            .iter()
            .map(|source| &source.key)
            .chain(self.sockets.iter().map(|source| &source.key))
    }

    fn add_source(
        &mut self,
        name: String,
        mut table: SourceTable,
        site: &Arc<Site>,
        url: Option<&RedisUrl>,
    ) -> Result<(), Refusal> {
        table.check()?;
        let number = table.number;
        let key = table.key.take();
        let encrypt_for = table.encrypt_for.take();
        let stream = number.saturating_mul(STREAMS_MAX);

        let types = table.take_types()?;
        let device = table.event.get(&Field::DeviceId).map(Template::to_string);
        let reported = Reported {
            name: table.report_name(),
            device_id: device
                .filter(|text| !text.contains("${"))
                .unwrap_or_default(),
            key: key.clone(),
            tally: Arc::new(Tally::new(&name)),
            mapping: None,
            types: types.clone(),
            is_for_bans: table.bans.unwrap_or(true),
        };

        if table.socket.is_some() {
            self.sockets.push(SocketSource {
                path: name.into(),
                stream,
                types,
                encrypt_for,
                home_networks: site.home_networks.clone(),
                geo: Arc::clone(&site.geo),
                group_access: table.group_access.unwrap_or(false),
                counter: table.counter,
                key,
                tally: Arc::clone(&reported.tally),
            });
            self.reported.push(reported);
            return Ok(());
        }

        let mut rules = MappingRules {
            event_types: table.format.map(|Format::Event| types),
            clearance_max: table.clearance_max,
            is_topic: table.topic.is_some(),
            unwrap: table.unwrap.take(),
            patterns: table.patterns.take(),
            when: table.when.take(),
            require: table.require.take(),
            each: table.each.take(),
            schema: table.schema,
            payload: table.payload,
            widen_ipv6: table.widen_ipv6,
            encrypt_for,
            person: table.person.take(),
            event: std::mem::take(&mut table.event),
            labels: std::mem::take(&mut table.labels),
            ..MappingRules::default()
        };
        if let Some(preset) = &table.preset {
            rules = rules.over(Preset::named(preset)?)?;
        }
        if table.file.is_some() && table.preset.as_deref() == Some("fail2ban") {
            rules.name_this_host()?;
        }
        rules.trust(&table.trust_jails)?;
        self.trusted_jails.extend(table.trust_jails.iter().cloned());

        let mapping = Mapping::new(Arc::clone(site), rules, &name)?;
        self.reported.push(Reported {
            tally: Arc::clone(mapping.tally()),
            mapping: Some(mapping.clone()),
            ..reported
        });

        let begin = table.begin.unwrap_or_default();
        if table.topic.is_some() {
            check_topic(&name)?;
            self.sources.push(Source {
                topic: name,
                number,
                begin,
                trusts_writers: table.trust_writers.unwrap_or(false),
                mapping,
                key,
            });
        } else {
            let has_preset = table.preset.is_some();
            let state = table.state.take();
            let transport = table.transport(&name, url)?;
            self.direct.push(DirectSource {
                name,
                stream,
                transport,
                begin,
                state,
                has_preset,
                mapping,
                key,
            });
        }
        Ok(())
    }

    fn check_transports(&self) -> Result<(), Refusal> {
        let admits_all = self.tls.as_ref().is_some_and(|tls| tls.client_ca.is_none());
        let mut has_http = false;
        for DirectSource {
            name, transport, ..
        } in &self.direct
        {
            if let Transport::Redis { url, .. } = transport {
                self.pqc
                    .check_tls("Redis", url.0.starts_with("rediss://"))
                    .map_err(bad_setting)?;
            }
            let Transport::Http { token_file, .. } = transport else {
                continue;
            };
            self.pqc
                .check_tls("`listen`", self.tls.is_some())
                .map_err(bad_setting)?;
            has_http = true;
            if self.listen.is_none() {
                return Err(bad_setting(format!(
                    "source {name} needs `listen = \"IP:PORT\"` at the top of the file"
                )));
            }
            if admits_all && token_file.is_none() {
                return Err(bad_setting(format!(
                    "source {name} needs a `token_file`, because `tls` has no `client_ca`"
                )));
            }
        }
        if !has_http && (self.listen.is_some() || self.tls.is_some()) {
            return Err(bad_setting("`listen` and `tls` need a source with `http`"));
        }

        if self.redis_access.certificate.is_some() != self.redis_access.key.is_some() {
            return Err(bad_setting(
                "`redis_access` needs both `certificate` and `key`, or neither",
            ));
        }
        let keys = || self.single_stream_keys();
        if keys().any(|key| keys().filter(|other| *other == key).count() > STREAMS_MAX as usize) {
            return Err(bad_setting(
                "a key has 64 streams; give some sources another `key`",
            ));
        }
        Ok(())
    }
}

fn check_topic(topic: &str) -> Result<(), Refusal> {
    if SIGNED_TOPICS.iter().any(|signed| topic.starts_with(signed)) || topic.starts_with("control.")
    {
        return Err(bad_setting(
            "ai.*.v1 and control.* cannot be sources, because their records are signed already or are not \
             events",
        ));
    }
    Ok(())
}

/// Parses a prefix, or a single address.
fn home_network(text: &str) -> Result<IpNet, Refusal> {
    let network = text
        .parse()
        .or_else(|_| text.parse::<IpAddr>().map(IpNet::from));
    match network {
        Ok(network) if network.prefix_len() > 0 => Ok(network),
        Ok(_) => Err(bad_setting(format!(
            "`home_networks` has {text}, so every attacker would be at home; name only your own networks"
        ))),
        Err(_) => Err(bad_setting(format!(
            "`home_networks` has {text}, which is no prefix such as 192.168.0.0/16"
        ))),
    }
}
