//! Parses and validates the forwarder's configuration file.
//!
//! The parser refuses unknown keys, and keys that the chosen system would ignore. A URL may contain
//! a password, so the settings have no `Debug`, and an error names a line without quoting it.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use cybermesh_executor::context::outbound;
use cybermesh_mapping::{Expression, Template, Transforms};
use cybermesh_model::chain::Topic;
use cybermesh_proto::event_type::is_type_pattern;
use cybermesh_service::credentials::Access;
use cybermesh_service::tls::{KeyExchange, PqcMode};
use cybermesh_service::toml_error;
use cybermesh_stores::persons::PersonSettings;
use serde::Deserialize;
use serde_json::Value;

use crate::envelope::RECORD;
use crate::error::{SinkSetupError, bad_setting};
use crate::route::Selection;
use crate::sinks::System;
use crate::sinks::http::{BodyFormat, Summary};

/// The limit on sinks, each of which takes a thread and a stream from a node.
const SINKS_MAX: usize = 64;
/// The limit on a name in bytes. The name is a part of file names.
const NAME_BYTES_MAX: usize = 64;

/// The settings of one sink.
pub struct SinkSettings {
    /// The name in logs, metrics, file names and the position key.
    pub name: String,
    /// The receiving system.
    pub system: System,
    /// The starting point of a sink without a position.
    pub begin: Begin,
    /// The records to send, and their destinations.
    pub selection: Selection,
    /// The envelope.
    pub envelope: EnvelopeSetting,
    /// Each record carries its proof.
    pub proof: bool,
    /// The key file of a reader, with which the sink decrypts.
    pub reader_key: Option<PathBuf>,
    /// The `TENANT/NAME` of that reader, if the events of other readers shall pass encrypted.
    pub reader: Option<String>,
    /// The store from which the sink restores names, and the directory at which its relative paths
    /// start.
    pub persons: Option<(PersonSettings, PathBuf)>,
    /// The key exchange, which all sinks of a process share.
    pub pqc: KeyExchange,
}

/// The starting point of a sink without a position.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Begin {
    /// The oldest height that a node keeps.
    #[default]
    Oldest,
    /// The first height that is decided after the sink's first start.
    Newest,
}

/// The envelope that a file names.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum EnvelopeSetting {
    /// A built-in template.
    Named(String),
    /// A template that stands in the configuration file.
    Inline(Value),
    /// The file of a template.
    File(PathBuf),
    /// `qsl`, with the file of its signing key.
    Qsl(PathBuf),
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    /// The receivers. Each has exactly one of `redis`, `postgres`, `kafka`, `http` and
    /// `eventbridge`. A `postgres` sink stores everything, so it takes no setting that selects or
    /// shapes records.
    #[serde(default)]
    sink: Vec<SinkTable>,
    /// The steps between schema versions, for sinks with `schema`.
    #[serde(default)]
    transform: Transforms,
    /// The post-quantum key exchange of all TLS connections.
    #[serde(default)]
    pqc: KeyExchange,
    /// The gateway's store, for sinks with `persons`.
    persons: Option<PersonSettings>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct SinkTable {
    /// The sink's name in logs, metrics and file names, made of `a-z`, `0-9`, `_` and `-`.
    name: String,
    /// The URL of a Redis server, which begins with `redis://` or `rediss://`.
    redis: Option<String>,
    /// The URL of the archive's database, which begins with `postgresql://`.
    postgres: Option<String>,
    /// The brokers, such as `"kafka-1:9092,kafka-2:9092"`.
    kafka: Option<String>,
    /// The URL that gets the requests. `"$NAME"` reads it from an environment variable.
    http: Option<String>,
    /// The AWS region, such as `"eu-west-1"`.
    eventbridge: Option<String>,
    /// The topics to send, such as `control.policy.v1`. Without a list, the sink sends all.
    topics: Option<Vec<String>>,
    /// The event types to send, such as `Login.Fail.v1` or `Login.*`. The pattern `*` excludes
    /// rules and verdicts. With a list, the sink skips all records without an event.
    types: Option<Vec<String>>,
    /// The form of a message: `plain`, `cloudevents`, `ocsf`, `dsmil`, `qsl`, a template file that
    /// ends in `.json`, or a template as a table.
    envelope: Option<Value>,
    /// The body of an HTTP request. `ndjson` has one envelope on each line, and `json` has a single
    /// envelope.
    format: Option<BodyFormat>,
    /// A limit on the messages of an HTTP sink. It needs `format = "json"`, and a sink without
    /// `to`.
    summary: Option<Summary>,
    /// Whether each record carries its proof.
    #[serde(default)]
    proof: bool,
    /// The condition that a record must meet.
    when: Option<Expression>,
    /// The schema version to which the transforms bring each event.
    schema: Option<u32>,
    /// The stream, topic, event bus or path; only HTTP can do without it. The sink skips a record
    /// for which the template has no value.
    to: Option<Template>,
    /// Where a sink without a position starts: at the oldest height that a node keeps, or at the
    /// heights after the sink's first start.
    #[serde(default)]
    begin: Begin,
    /// The CA certificates (PEM) of a Redis, PostgreSQL or HTTP server.
    ca: Option<PathBuf>,
    /// The client certificate (PEM) for such a server.
    certificate: Option<PathBuf>,
    /// The private key of the client certificate (PEM).
    key: Option<PathBuf>,
    /// The file with the password for Redis or PostgreSQL on its first line.
    password_file: Option<PathBuf>,
    /// The file with the value of the HTTP header `Authorization`, such as `Bearer TOKEN`.
    authorization_file: Option<PathBuf>,
    /// The file with librdkafka's settings, such as TLS and SASL, with one `name=value` on each
    /// line.
    kafka_settings: Option<PathBuf>,
    /// The URL that replaces that of EventBridge.
    endpoint: Option<String>,
    /// The key file that signs the envelope `qsl`. The chain must list the key as a service key.
    signing_key: Option<PathBuf>,
    /// The key file of a reader, with which the sink decrypts payloads.
    reader_key: Option<PathBuf>,
    /// The `TENANT/NAME` of that reader. The events of other readers then pass encrypted.
    reader: Option<String>,
    /// Whether the sink restores names from the store in `[persons]`.
    #[serde(default)]
    persons: bool,
}

/// Parses the TOML text of a configuration file. Relative paths start at `directory`.
pub fn parse_settings(text: &str, directory: &Path) -> Result<Vec<SinkSettings>, SinkSetupError> {
    let file: File = toml::from_str(text).map_err(|error| {
        let tables = toml::from_str::<toml::Table>(text).unwrap_or_default();
        if tables.get("sink").is_some_and(toml::Value::is_table) {
            return bad_setting("the file has [sink]; write [[sink]] above each sink");
        }
        bad_setting(toml_error(text, &error))
    })?;
    if !(1..=SINKS_MAX).contains(&file.sink.len()) {
        return Err(bad_setting(format!(
            "the file needs 1 to {SINKS_MAX} tables [[sink]]"
        )));
    }

    let mut names = BTreeSet::new();
    let mut sinks = Vec::new();
    for (number, table) in (1_usize..).zip(&file.sink) {
        let name = &table.name;
        if !is_name(name) {
            return Err(bad_setting(format!(
                "sink {number}: `name` needs 1 to {NAME_BYTES_MAX} of a-z, 0-9, _ and -"
            )));
        }
        if !names.insert(name) {
            return Err(bad_setting(format!("two sinks have the name {name}")));
        }
        let settings = table.settings(directory, &file);
        sinks.push(settings.map_err(|why| bad_setting(format!("sink {name}: {why}")))?);
    }
    Ok(sinks)
}

fn is_name(name: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&name.len())
        && name
            .bytes()
            .all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_' | b'-'))
}

impl SinkTable {
    fn settings(&self, directory: &Path, file: &File) -> Result<SinkSettings, SinkSetupError> {
        let system = self.system(directory)?;
        self.check_keys(system.kind())?;
        if self.eventbridge.is_some() && file.pqc.mode == PqcMode::Require {
            return Err(bad_setting(
                "pqc.enabled is `require`, but the AWS library cannot demand a hybrid key exchange; \
                 give this sink a forwarder of its own",
            ));
        }
        if self.persons && file.persons.is_none() {
            return Err(bad_setting(
                "`persons` needs the table [persons] with the gateway's `store`",
            ));
        }
        if self
            .reader
            .as_ref()
            .is_some_and(|reader| self.reader_key.is_none() || !reader.contains('/'))
        {
            return Err(bad_setting(
                "`reader` needs a `reader_key`, and the form TENANT/NAME",
            ));
        }
        if let Some(summary) = &self.summary {
            if self.format != Some(BodyFormat::Json) || self.to.is_some() {
                return Err(bad_setting(
                    "`summary` needs `format = \"json\"`, and a sink without `to`",
                ));
            }
            summary.render(1)?;
        }

        Ok(SinkSettings {
            name: self.name.clone(),
            begin: self.begin,
            selection: self.selection(&system, &file.transform)?,
            envelope: self.envelope(directory)?,
            proof: self.proof,
            pqc: file.pqc,
            reader_key: self.reader_key.as_ref().map(|path| directory.join(path)),
            reader: self.reader.clone(),
            persons: file
                .persons
                .clone()
                .filter(|_| self.persons)
                .map(|store| (store, directory.to_owned())),
            system,
        })
    }

    fn system(&self, directory: &Path) -> Result<System, SinkSetupError> {
        let path = |path: &Option<PathBuf>| path.as_ref().map(|path| directory.join(path));
        let access = Access {
            ca: path(&self.ca),
            certificate: path(&self.certificate),
            key: path(&self.key),
            password_file: path(&self.password_file),
        };

        let addresses = [
            &self.redis,
            &self.postgres,
            &self.kafka,
            &self.http,
            &self.eventbridge,
        ];
        Ok(match addresses.map(Option::clone) {
            [Some(url), None, None, None, None] => System::Redis { url, access },
            [None, Some(url), None, None, None] => System::Postgres { url, access },
            [None, None, Some(brokers), None, None] if brokers.contains("://") => {
                return Err(bad_setting(
                    "`kafka` takes no URL; list brokers as HOST:9092, separated by commas",
                ));
            }
            [None, None, Some(brokers), None, None] => System::Kafka {
                brokers,
                properties_file: path(&self.kafka_settings),
            },
            [None, None, None, Some(url), None] => System::Http {
                url,
                access,
                authorization_file: path(&self.authorization_file),
                format: self.format.unwrap_or_default(),
                summary: self.summary.clone(),
            },
            [None, None, None, None, Some(region)] => System::EventBridge {
                region,
                endpoint: self.endpoint.clone(),
            },
            _ => {
                return Err(bad_setting(
                    "set exactly one of `redis`, `postgres`, `kafka`, `http` and `eventbridge`",
                ));
            }
        })
    }

    /// Refuses a key that has no effect on a system of this kind.
    fn check_keys(&self, kind: &str) -> Result<(), SinkSetupError> {
        const RECORDS: &[&str] = &["redis", "kafka", "http", "eventbridge"];
        const TLS: &[&str] = &["redis", "postgres", "http"];
        let keys: [(&str, bool, &[&str]); 16] = [
            ("topics", self.topics.is_some(), RECORDS),
            ("types", self.types.is_some(), RECORDS),
            ("envelope", self.envelope.is_some(), RECORDS),
            ("proof", self.proof, RECORDS),
            ("when", self.when.is_some(), RECORDS),
            ("schema", self.schema.is_some(), RECORDS),
            ("to", self.to.is_some(), RECORDS),
            ("signing_key", self.signing_key.is_some(), RECORDS),
            ("ca", self.ca.is_some(), TLS),
            ("certificate", self.certificate.is_some(), TLS),
            ("key", self.key.is_some(), TLS),
            (
                "password_file",
                self.password_file.is_some(),
                &["redis", "postgres"],
            ),
            (
                "authorization_file",
                self.authorization_file.is_some(),
                &["http"],
            ),
            ("format", self.format.is_some(), &["http"]),
            ("kafka_settings", self.kafka_settings.is_some(), &["kafka"]),
            ("endpoint", self.endpoint.is_some(), &["eventbridge"]),
        ];

        for (key, is_set, kinds) in keys {
            if is_set && !kinds.contains(&kind) {
                return Err(bad_setting(format!(
                    "`{key}` does not apply to {kind}, only to {}",
                    kinds.join(", ")
                )));
            }
        }
        if self.certificate.is_some() != self.key.is_some() {
            return Err(bad_setting("set both `certificate` and `key`, or neither"));
        }
        Ok(())
    }

    /// Refuses unknown entries in `topics` and `types`, and lists that could select no record.
    fn check_topics_and_types(&self) -> Result<(), SinkSetupError> {
        for (key, list) in [("topics", &self.topics), ("types", &self.types)] {
            if list.as_ref().is_some_and(Vec::is_empty) {
                return Err(bad_setting(format!(
                    "`{key}` is empty; remove the key to send all records"
                )));
            }
        }

        let known = Topic::ALL.map(|topic| outbound::name(topic as u16));
        let topics = self.topics.as_deref().unwrap_or_default();
        if let Some(topic) = topics.iter().find(|topic| !known.contains(&topic.as_str())) {
            return Err(bad_setting(format!(
                "the topic {topic} is not one of {}",
                known.join(", ")
            )));
        }
        let types = self.types.as_deref().unwrap_or_default();
        if let Some(pattern) = types.iter().find(|pattern| !is_type_pattern(pattern)) {
            return Err(bad_setting(format!(
                "`types` has {pattern}, which is not `*`, `Entity.*` or `Entity.Action.vN`"
            )));
        }

        // With `types`, the sink skips all records without an event, so it needs the events' topic.
        let events_topic = outbound::name(Topic::Events as u16);
        let gets_events = self.topics.is_none() || topics.iter().any(|topic| topic == events_topic);
        if self.types.is_some() && !gets_events {
            return Err(bad_setting(format!(
                "`types` selects events, and {} has none; remove `types`",
                topics.join(", ")
            )));
        }
        Ok(())
    }

    /// Checks the keys that say which records the sink sends, and where it sends them.
    fn selection(
        &self,
        system: &System,
        transforms: &Transforms,
    ) -> Result<Selection, SinkSetupError> {
        self.check_topics_and_types()?;

        // The URL of an HTTP server or of a database is already a complete destination.
        let has_default_destination =
            matches!(system, System::Http { .. } | System::Postgres { .. });
        if self.to.is_none() && !has_default_destination {
            return Err(bad_setting(
                "`to` is missing; it names the stream, topic or event bus",
            ));
        }

        // The record is the only variable that `to` and `when` may use.
        if let Some(to) = &self.to {
            to.check(&[RECORD])?;
        }
        if let Some(when) = &self.when {
            when.check(&[RECORD])?;
        }

        if let Some(schema) = self.schema
            && transforms.targets().all(|(_, version)| version != schema)
        {
            return Err(bad_setting(format!(
                "`schema` is {schema}, but no [[transform]] has `to = {schema}`"
            )));
        }

        Ok(Selection {
            topics: self.topics.clone(),
            types: self.types.clone(),
            schema: self.schema.map(|schema| (schema, transforms.clone())),
            when: self.when.clone(),
            to: self.to.clone(),
            has_default_destination,
        })
    }

    fn envelope(&self, directory: &Path) -> Result<EnvelopeSetting, SinkSetupError> {
        let name = match &self.envelope {
            Some(Value::String(name)) => name.as_str(),
            Some(table) if self.signing_key.is_none() => {
                return Ok(EnvelopeSetting::Inline(table.clone()));
            }
            _ => "plain",
        };

        match (name, &self.signing_key) {
            (name @ ("qsl" | "dsmil"), _) if self.proof => Err(bad_setting(format!(
                "the envelope {name} has no field for a proof; remove `proof`, or choose another envelope"
            ))),
            ("qsl", _) if self.schema.is_some() => Err(bad_setting(
                "the envelope qsl vouches for the producer's own payload; remove `schema`",
            )),
            ("qsl", Some(key)) => Ok(EnvelopeSetting::Qsl(directory.join(key))),
            ("qsl", None) => Err(bad_setting("the envelope qsl needs a `signing_key`")),
            (_, Some(_)) => Err(bad_setting(
                "`signing_key` applies only to the envelope qsl",
            )),
            (file, None) if file.ends_with(".json") => {
                Ok(EnvelopeSetting::File(directory.join(file)))
            }
            (name, None) => Ok(EnvelopeSetting::Named(name.to_owned())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const REDIS: &str = "redis = 'redis://:hunter2@bus'\nto = 'S'";

    fn parse(keys: &str) -> Result<Vec<SinkSettings>, SinkSetupError> {
        parse_settings(
            &format!("[[sink]]\nname = 'a'\n{keys}"),
            Path::new("/etc/forward"),
        )
    }

    #[test]
    fn relative_paths_start_at_the_directory_of_the_file() {
        let sinks = parse(&format!(
            "{REDIS}\nca = 'ca.pem'\npassword_file = '/run/p'\nenvelope = 'my.json'"
        ));
        let sink = sinks.unwrap().remove(0);
        let System::Redis { access, .. } = sink.system else {
            panic!("the sink is not Redis")
        };
        assert_eq!(access.ca, Some(PathBuf::from("/etc/forward/ca.pem")));
        assert_eq!(access.password_file, Some(PathBuf::from("/run/p")));
        assert_eq!(
            sink.envelope,
            EnvelopeSetting::File("/etc/forward/my.json".into())
        );
    }

    #[test]
    fn single_brackets_are_named_as_the_mistake() {
        let error = parse_settings("[sink]\nname = 'a'", Path::new("."))
            .err()
            .unwrap()
            .to_string();
        assert!(error.contains("write [[sink]]"), "{error}");
    }

    #[test]
    fn each_mistake_is_refused_without_the_password() {
        let with_redis = [
            ("colour = 1", "line 5: unknown field `colour`"),
            ("http = 'http://h'", "exactly one"),
            (
                "kafka_settings = 'k'",
                "`kafka_settings` does not apply to redis",
            ),
            ("format = 'json'", "`format` does not apply to redis"),
            (
                "summary = { after = 1, seconds = 1, envelope.n = 1 }",
                "`summary` needs",
            ),
            ("certificate = 'c'", "both"),
            ("topics = ['control.commits.v1']", "is not one of"),
            ("topics = []", "is empty"),
            ("types = ['Anom*']", "Entity.*"),
            (
                "topics = ['control.dlq.v1']\ntypes = ['*']",
                "control.dlq.v1 has none; remove `types`",
            ),
            ("envelope = 'qsl'", "needs a `signing_key`"),
            ("envelope = 'dsmil'\nproof = true", "no field for a proof"),
            ("when = 'event.layer == 3'", "unknown variable `event`"),
            (
                "when = 'record.sizes()'",
                "line 5: invalid expression `record.sizes()`: no function",
            ),
            ("schema = 2", "no [[transform]] has `to = 2`"),
            (
                "schema = 2\nenvelope = 'qsl'\n[[transform]]\ntype = 'A.B.v1'\nfrom = 1\nto = 2",
                "remove `schema`",
            ),
            ("persons = true", "needs the table [persons]"),
            ("reader = 'acme/soc'", "needs a `reader_key`"),
            ("signing_key = 'k'", "only to the envelope qsl"),
            ("[[sink]]\nname = 'a'\nhttp = 'http://h'", "two sinks"),
            ("[[sink]]\nname = '../a'\nhttp = 'http://h'", "sink 2"),
        ];
        let alone = [
            ("", "exactly one"),
            (
                "http = '$A'\nformat = 'json'\nsummary = {after = 1, seconds = 1, envelope = {}}",
                "no message",
            ),
            ("redis = 'redis://:hunter2@bus", "line 3"),
            ("redis = 'redis://:hunter2@bus'", "`to` is missing"),
            (
                "kafka = 'kafka://u:hunter2@k:1'\nto = 'S'",
                "`kafka` takes no URL",
            ),
            ("kafka = 'k:1'\nto = '${topic}'", "unknown variable `topic`"),
            ("kafka = 'k:1'\nto = { at = '/topic' }", "write a constant"),
            (
                "postgres = 'postgresql://u:hunter2@db'\nto = 'S'",
                "`to` does not apply to postgres",
            ),
        ];
        let with_redis = with_redis.map(|(keys, why)| (format!("{REDIS}\n{keys}"), why));
        for (keys, why) in with_redis
            .into_iter()
            .chain(alone.map(|(keys, why)| (keys.to_owned(), why)))
        {
            let error = parse(&keys).err().unwrap().to_string();
            assert!(
                error.contains(why) && !error.contains("hunter2"),
                "{keys}: {error}"
            );
        }
    }
}
