//! Finds the likely reason why a log has given no event.

use cybermesh_kafka::source::Record;

use crate::mapping::{Mapped, Mapping};
use crate::settings::{Settings, ShortOptions};
use crate::wrapped::guess_member;

/// The diagnosis sees the first 256 KiB of a log, which are about 2,000 lines of syslog.
const SAMPLE_BYTES_MAX: usize = 256 * 1024;
/// The presets that have an option for a file.
const PRESETS_FOR_FILES: [&str; 7] = [
    "sshd", "fail2ban", "suricata", "zeek", "wazuh", "falco", "ocsf",
];

/// The first records of a log without events.
#[derive(Default)]
pub(super) struct Sample {
    records: Vec<Record>,
    bytes: usize,
}

impl Sample {
    pub(super) fn add(&mut self, record: Record) {
        if self.bytes < SAMPLE_BYTES_MAX {
            self.bytes = self.bytes.saturating_add(bytes_of(&record).len());
            self.records.push(record);
        }
    }

    /// Returns the likely cause, and what to do. `reason` is what the mapping has said about the
    /// first record.
    pub(super) fn likely_cause(&self, mapping: &Mapping, reason: &str) -> String {
        let Some(first) = self.records.first().map(bytes_of) else {
            return "the log is empty".into();
        };
        if let Some(cause) = self.other_format(mapping) {
            return cause;
        }

        let preset = mapping.preset();
        let cause = match preset {
            _ if mapping.rules.unwrap.is_some() && mapping.open(&self.first()).is_err() => reason,
            Some("sshd") if self.mentions("Failed password") || self.mentions("Invalid user") => {
                "its failed logins lack syslog's `TIME HOST sshd[PID]:`, or an address; use auth.log, or `journalctl -o json`"
            }
            Some("sshd") if self.mentions("authentication failure") => {
                "it has only PAM's lines, which the preset does not read; use the log that has sshd's `Failed password`"
            }
            Some("sshd") if self.mentions("sshd") => "sshd has logged no failed login",
            Some("sshd") => {
                "its first lines are not from sshd; use auth.log or secure, or pipe in `journalctl -o json`"
            }
            Some("fail2ban") if self.mentions("] Ban ") || self.mentions("] Found ") => {
                "its lines have the form of syslog or of an old version; use fail2ban's own log file, from version 0.10"
            }
            Some("fail2ban") if self.mentions("fail2ban") => {
                "no jail has found a failure or banned an address"
            }
            Some("fail2ban") => {
                "its first lines are not from fail2ban; use fail2ban.log, and not a log that it watches"
            }
            Some("suricata") if !first.starts_with(b"{") => "it is not JSON; use eve.json",
            Some("suricata") => "it has no alert about an address outside the home networks",
            _ => reason,
        };
        cause.to_owned()
    }

    fn first(&self) -> Record {
        self.records.first().cloned().unwrap_or_default()
    }

    /// Says what the records are, if they are something else than the source expects.
    fn other_format(&self, mapping: &Mapping) -> Option<String> {
        let first = self.first();
        let bytes = mapping.open(&first).ok()?;
        if bytes.starts_with(b"LPKSHHRH") {
            return Some(
                "it is a file of the journal; pipe in `journalctl -o json --file FILE`".into(),
            );
        }
        if bytes.contains(&0) {
            return Some(
                "it is no text; unpack an archive first, and convert UTF-16 with `iconv`".into(),
            );
        }

        // Many detectors have a member `message` of their own.
        let is_foreign = matches!(
            mapping.map(&first, None),
            Ok(Mapped::Unrecognized(_)) | Err(_)
        );
        if let Some(member) =
            guess_member(&bytes).filter(|_| is_foreign && mapping.rules.unwrap.is_none())
        {
            return Some(format!(
                "a shipper has wrapped its lines in JSON; set unwrap = \"{member}\" in the [[source]] of --config"
            ));
        }

        let other = PRESETS_FOR_FILES
            .into_iter()
            .find(|other| Some(*other) != mapping.preset() && self.suits(other))?;
        Some(format!("it looks like a log for --{other}"))
    }

    /// Returns whether a preset makes an event of one of the records.
    fn suits(&self, preset: &str) -> bool {
        let Ok(settings) =
            Settings::from_presets("test", "test", &ShortOptions::default(), &[(preset, "log")])
        else {
            return false;
        };
        let Some(source) = settings.direct.first() else {
            return false;
        };
        self.records
            .iter()
            .any(|record| matches!(source.mapping.map(record, None), Ok(Mapped::Events(..))))
    }

    fn mentions(&self, words: &str) -> bool {
        self.records
            .iter()
            .any(|record| String::from_utf8_lossy(bytes_of(record)).contains(words))
    }
}

/// Says why a running source doesn't recognize a record. `reason` is what the mapping has said.
pub(crate) fn format_cause(mapping: &Mapping, record: Record, reason: &str) -> String {
    let is_refused = record.value.is_none() || mapping.map(&record, None).is_err();
    let mut sample = Sample::default();
    sample.add(record);

    let rules = &mapping.rules;
    match (
        sample.other_format(mapping),
        &rules.form_hint,
        &rules.json_member,
    ) {
        (Some(cause), ..) => cause,
        _ if is_refused => reason.to_owned(),
        (_, Some(hint), _) => hint.clone(),
        (_, _, Some(member)) => format!("a record lacks the member `{member}`"),
        _ => reason.to_owned(),
    }
}

fn bytes_of(record: &Record) -> &[u8] {
    record.value.as_deref().unwrap_or_default()
}
