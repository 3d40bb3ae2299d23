//! One `[[source]]` of the configuration file. The comments of its fields become
//! `docs/reference/settings.md`.

use std::collections::BTreeMap;
use std::path::PathBuf;

use cybermesh_mapping::{Expression, Template};
use cybermesh_proto::Refusal;
use cybermesh_proto::event_type::is_type_pattern;
use cybermesh_proto::scope::is_short_name;
use serde::Deserialize;

use crate::bad_setting;
use crate::person::PersonSetting;
use crate::rules::{Field, Format, Preset};
use crate::source::{RedisUrl, StartAt, Transport};

/// The limit on source numbers, which keeps all stream numbers well within `u32`.
const NUMBER_MAX: u32 = 1 << 20;

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SourceTable {
    /// The path of a log. Each line is one record.
    pub(crate) file: Option<String>,
    /// The matches and options for `journalctl`, such as `["SYSLOG_IDENTIFIER=sshd"]`.
    pub(crate) journal: Option<Vec<String>>,
    /// The Kafka topic to read. It must not be compacted, and needs `compression.type=uncompressed`
    /// or `trust_writers`.
    pub(crate) topic: Option<String>,
    /// With `true`, the gateway also reads a compressed topic. Each of its writers can then exhaust
    /// the gateway's memory with one batch.
    pub(crate) trust_writers: Option<bool>,
    /// The Redis stream to read.
    pub(crate) redis: Option<String>,
    /// The path at which the source takes requests, such as `/falco`.
    pub(crate) http: Option<String>,
    /// The path of a Unix socket on which applications get their events signed. Such a source has
    /// no mapping.
    pub(crate) socket: Option<String>,
    /// A number that no other source has. It selects the producer stream, so never change it.
    pub(crate) number: u32,
    /// The source's own key file, instead of `--key`. Findings reinforce each other only across
    /// producers, so give each independent detector a key with its own owner.
    pub(crate) key: Option<PathBuf>,
    /// With `"event"`, each record is an event in its JSON form, and the source has no mapping.
    pub(crate) format: Option<Format>,
    /// The event types that a socket or a source with `format` signs, such as `Anomaly.*`. Only a
    /// socket can sign rules and verdicts, which the default `*` excludes.
    pub(crate) types: Option<Vec<String>>,
    /// The highest `clearance` that a source with `format` signs, by default 0. The gateway's grant
    /// must allow it.
    pub(crate) clearance_max: Option<u32>,
    /// Whether a socket has mode 0660 instead of 0600.
    pub(crate) group_access: Option<bool>,
    /// Where a file, journal, topic or Redis stream is read from, if the source has no position
    /// yet.
    pub(crate) begin: Option<StartAt>,
    /// The file with the next sequence number of an HTTP source or a socket, instead of
    /// `KEY.STREAM.seq` beside the key.
    pub(crate) counter: Option<PathBuf>,
    /// The file with the position in a log or the journal, instead of `KEY.STREAM.state` beside the
    /// key.
    pub(crate) state: Option<PathBuf>,
    /// The Redis consumer group through which several gateways divide a stream.
    pub(crate) consumer_group: Option<String>,
    /// The file with the bearer token of an HTTP source, which the gateway reads at its start.
    pub(crate) token_file: Option<PathBuf>,
    /// The member of a shipper's JSON that holds the line, such as `"log"` for Fluent Bit, or
    /// `"message"` for Vector and Filebeat. A record without that string is refused.
    pub(crate) unwrap: Option<String>,
    /// With `false`, the source is only for evidence, a trial or forwarding. It then needs no
    /// policy, and doesn't count when `status` decides whether the cluster can block.
    pub(crate) bans: Option<bool>,
    /// A built-in mapping, such as `suricata`. Each key, field and label of the source replaces
    /// that of the preset.
    pub(crate) preset: Option<String>,
    /// The jails whose failures and bans count. All others are ignored. The setting needs the preset
    /// `fail2ban`.
    #[serde(default)]
    pub(crate) trust_jails: Vec<String>,
    /// Regular expressions for lines of text. The first that matches gives `record` its named
    /// groups. Without patterns, a record is JSON.
    pub(crate) patterns: Option<Vec<String>>,
    /// The condition that a record must meet.
    pub(crate) when: Option<Expression>,
    /// A further condition for the records that meet `when`. A record that fails it is refused, and
    /// not filtered.
    pub(crate) require: Option<Expression>,
    /// A list whose elements give one event each. The templates read the element as `item`.
    pub(crate) each: Option<Expression>,
    /// The schema version to which the transforms bring payload and labels before the gateway
    /// signs.
    pub(crate) schema: Option<u32>,
    /// With `false`, the event has no payload. Otherwise the payload is the record.
    pub(crate) payload: Option<bool>,
    /// With `true`, the subject is the /64 of an IPv6 address, unless that overlaps
    /// `home_networks`. `format` and each preset but `cloudevents` turn this on.
    pub(crate) widen_ipv6: Option<bool>,
    /// The reader for which the source encrypts each payload.
    pub(crate) encrypt_for: Option<String>,
    /// The path of the name that becomes a pseudonym, such as `"${record.user}"`. `true` takes the
    /// paths of the preset. The setting needs `encrypt_for`.
    pub(crate) person: Option<PersonSetting>,
    /// The fields of the event.
    #[serde(default)]
    pub(crate) event: BTreeMap<Field, Template>,
    /// The labels of the event. A label without a value, or with `""`, is left out.
    #[serde(default)]
    pub(crate) labels: BTreeMap<String, Template>,
}

impl SourceTable {
    pub(crate) fn name(&self) -> Result<String, Refusal> {
        // Later errors quote the name, and a URL may contain a password.
        if self
            .redis
            .as_ref()
            .is_some_and(|stream| stream.contains("://"))
        {
            return Err(bad_setting(
                "`redis` in a source names the stream; put the URL at the top of the file",
            ));
        }
        let journal = self
            .journal
            .as_ref()
            .map(|matches| format!("journal {}", matches.join(" ")));
        let places = [
            &self.file,
            &journal,
            &self.topic,
            &self.redis,
            &self.http,
            &self.socket,
        ];
        match *places.into_iter().flatten().collect::<Vec<_>>() {
            [name] => Ok(name.clone()),
            _ => Err(bad_setting(
                "each [[source]] needs exactly one of `file`, `journal`, `http`, `redis`, `topic` and \
                 `socket`",
            )),
        }
    }

    /// Returns the name in reports. The number makes it unique, and outlasts a change of the path.
    pub(crate) fn report_name(&self) -> String {
        match self.preset.as_deref().map(Preset::named) {
            Some(Ok(preset)) if preset.number == self.number => preset.name.to_owned(),
            _ => format!(
                "{}-{}",
                self.preset.as_deref().unwrap_or("source"),
                self.number
            ),
        }
    }

    /// Refuses the keys that this kind of source would ignore.
    pub(crate) fn check(&self) -> Result<(), Refusal> {
        if self.number >= NUMBER_MAX {
            return Err(bad_setting("`number` must be below 2^20"));
        }

        let is_http = self.http.is_some();
        let is_socket = self.socket.is_some();
        let listens = is_http || is_socket;
        let is_log = self.file.is_some() || self.journal.is_some();
        let selects = self.patterns.is_some()
            || self.when.is_some()
            || self.require.is_some()
            || self.each.is_some();
        let maps = selects
            || self.preset.is_some()
            || self.schema.is_some()
            || self.payload.is_some()
            || self.person.is_some()
            || !self.event.is_empty()
            || !self.labels.is_empty();

        if self
            .encrypt_for
            .as_deref()
            .is_some_and(|reader| !is_short_name(reader))
        {
            return Err(bad_setting(
                "`encrypt_for` must be the name of a reader, such as soc",
            ));
        }

        let misplaced = [
            (
                self.begin.is_some() && listens,
                "`begin` does not apply to an HTTP path or a socket",
            ),
            (
                self.counter.is_some() && !listens,
                "`counter` applies only to an HTTP path or a socket",
            ),
            (
                self.file.as_ref().is_some_and(|path| path.contains('*')),
                "`file` takes no wildcards; give each log a [[source]] of its own",
            ),
            (
                self.state.is_some() && !is_log,
                "`state` applies only to a file or the journal",
            ),
            (
                self.consumer_group.is_some() && self.redis.is_none(),
                "`consumer_group` applies only to Redis",
            ),
            (
                self.trust_writers.is_some() && self.topic.is_none(),
                "`trust_writers` applies only to a topic",
            ),
            (
                self.token_file.is_some() && !is_http,
                "`token_file` applies only to an HTTP path",
            ),
            (
                self.unwrap.is_some() && is_socket,
                "`unwrap` does not apply to a socket",
            ),
            (
                (maps || self.format.is_some() || self.widen_ipv6.is_some()) && is_socket,
                "a socket takes events in their JSON form, so it has no mapping",
            ),
            (
                maps && self.format.is_some(),
                "a source with `format` takes events, so it has no mapping",
            ),
            (
                self.types.is_some() && !is_socket && self.format.is_none(),
                "`types` applies only to a socket, or to a source with `format`",
            ),
            (
                self.clearance_max.is_some() && self.format.is_none(),
                "`clearance_max` applies only to a source with `format`",
            ),
            (
                !self.trust_jails.is_empty() && self.preset.as_deref() != Some("fail2ban"),
                "`trust_jails` applies only to the preset fail2ban",
            ),
            (
                self.group_access.is_some() && !is_socket,
                "`group_access` applies only to a socket",
            ),
        ];
        let first = misplaced
            .into_iter()
            .find(|(is_misplaced, _)| *is_misplaced);
        first.map_or(Ok(()), |(_, why)| Err(bad_setting(why)))
    }

    /// Takes the patterns of `types`.
    pub(crate) fn take_types(&mut self) -> Result<Vec<String>, Refusal> {
        let types = self.types.take().unwrap_or_else(|| vec!["*".to_owned()]);
        if types.is_empty() || !types.iter().all(|pattern| is_type_pattern(pattern)) {
            return Err(bad_setting(
                "`types` must list patterns such as Entity.Action.v1, Entity.* or *",
            ));
        }
        Ok(types)
    }

    pub(crate) fn transport(
        self,
        name: &str,
        url: Option<&RedisUrl>,
    ) -> Result<Transport, Refusal> {
        let Self {
            consumer_group,
            counter,
            token_file,
            ..
        } = self;
        if self.file.is_some() {
            return Ok(Transport::File);
        }
        if let Some(matches) = self.journal {
            return Ok(Transport::Journal(matches));
        }

        if self.redis.is_some() {
            let url = url.ok_or_else(|| {
                bad_setting("the top of the file needs `redis`, the server's URL")
            })?;
            if !url.0.starts_with("redis://") && !url.0.starts_with("rediss://") {
                return Err(bad_setting(
                    "`redis` at the top of the file must begin with redis:// or rediss://",
                ));
            }
            return Ok(Transport::Redis {
                url: url.clone(),
                consumer_group,
            });
        }

        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"/-._".contains(&byte);
        if !name.starts_with('/') || !name.bytes().all(is_plain) {
            return Err(bad_setting(
                "a path begins with / and has only letters, digits and / - . _",
            ));
        }
        Ok(Transport::Http {
            counter,
            token_file,
        })
    }
}
