//! The store of persons' secrets, outside the chain: a local directory, or Redis for several
//! gateways.
//!
//! A secret is durable before a call returns it, and expires `keep` after its last use. An absent
//! secret means that the person is erased, and an error means that the caller must wait. All calls
//! block, and no error contains a name.

mod directory;
mod entry;
mod shared;
#[cfg(test)]
mod tests;

use std::collections::{BTreeSet, HashMap};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, SyncSender, sync_channel};
use std::time::Duration;

use cybermesh_keys::PersonSecret;
use cybermesh_proto::Code;
use cybermesh_proto::message::text_is_clean;
use cybermesh_proto::reader::is_pseudonym;
use cybermesh_service::Failure;
use cybermesh_service::time::duration_ms;
use serde::{Deserialize, Deserializer};
use serde_json::Value;

use directory::DirectoryBackend;
pub use entry::Person;
use entry::{Backend, BackendResult, Entry, key};

/// A name is cut to the size of a subject.
const NAME_BYTES_MAX: usize = 256;
/// The length of a pseudonym: `p-` and 24 hex digits.
const PSEUDONYM_BYTES: usize = 26;
/// One request reads at most 1,024 entries, so that it does not hold up Redis's other clients.
const REQUEST_KEYS_MAX: usize = 1024;
/// A gateway destroys the expired entries of a directory every hour.
const SWEEP_PERIOD: Duration = Duration::from_secs(3600);
/// A gateway tries every second to mark a Redis database as a store, until it succeeds.
const MARK_PERIOD: Duration = Duration::from_secs(1);
/// The longest time to keep a secret, 100 years, stands for "until it is erased".
pub const KEEP_MAX: Duration = Duration::from_secs(100 * 365 * 86_400);

/// The table `[persons]`. The type has no `Debug`, because a URL may contain a password.
#[derive(Clone, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct PersonSettings {
    /// A directory, or a `redis://` or `rediss://` URL.
    pub store: String,
    /// The time for which a secret outlasts its last event. By default, nodes keep an event as
    /// long.
    #[serde(deserialize_with = "duration")]
    pub keep: Duration,
    /// The limit on secrets, because attackers invent names. Beyond it, the events of new names
    /// have no payload.
    pub persons_max: u64,
    /// With `true`, the store neither checks the settings of Redis nor rewrites its files. Use it
    /// if your provider forbids these commands.
    pub managed: bool,
    /// The CA certificates of Redis.
    pub ca: Option<PathBuf>,
    /// The client certificate for Redis.
    pub certificate: Option<PathBuf>,
    /// The key of that certificate.
    pub key: Option<PathBuf>,
    /// The file with the password for Redis.
    pub password_file: Option<PathBuf>,
}

impl Default for PersonSettings {
    fn default() -> Self {
        Self {
            store: "persons".to_owned(),
            keep: Duration::from_secs(30 * 86_400),
            persons_max: 100_000,
            managed: false,
            ca: None,
            certificate: None,
            key: None,
            password_file: None,
        }
    }
}

fn duration<'de, D: Deserializer<'de>>(input: D) -> Result<Duration, D::Error> {
    duration_ms(&String::deserialize(input)?)
        .map(Duration::from_millis)
        .map_err(serde::de::Error::custom)
}

/// Returns the form under which the store knows a name: trimmed, in lower case, and cut to 256
/// bytes.
#[must_use]
pub fn canonical_name(name: &str) -> String {
    let mut name = name.trim().to_lowercase();
    name.truncate(name.floor_char_boundary(NAME_BYTES_MAX));
    name.trim_end().to_owned()
}

/// A store of secrets. Its functions take names in any form.
#[derive(Clone)]
pub struct PersonStore {
    backend: Arc<dyn Backend>,
    /// The directory, or `None` for Redis.
    path: Option<PathBuf>,
    keep: Duration,
    persons_max: u64,
    /// The sweeping thread ends with the last copy of this sender.
    sweeper: Option<SyncSender<()>>,
}

impl PersonStore {
    /// Opens the store for a gateway, which creates and sweeps a directory, or marks Redis.
    /// Relative paths start at `directory`.
    pub fn open(settings: &PersonSettings, directory: &Path) -> Result<Self, Failure> {
        let mut store = Self::existing(settings, directory)?;
        let local = store.path.clone().map(DirectoryBackend);
        let backend = Arc::clone(&store.backend);
        store.checked(local.as_ref().map_or(Ok(()), DirectoryBackend::create))?;

        let (sender, stop) = sync_channel(0);
        let period = if local.is_some() {
            store.keep.min(SWEEP_PERIOD)
        } else {
            MARK_PERIOD
        };
        let sweep = move || loop {
            match local.as_ref().map(DirectoryBackend::sweep) {
                Some(Err(error)) => tracing::warn!(event = "persons_sweep_failed", %error),
                // A call without names writes the mark, for which a sink would otherwise wait until
                // the first person.
                None if backend.obtain(Vec::new(), 0, 0).is_ok() => return,
                _ => {}
            }
            if stop.recv_timeout(period) != Err(RecvTimeoutError::Timeout) {
                return;
            }
        };

        store.checked(
            std::thread::Builder::new()
                .name("persons".into())
                .spawn(sweep)
                .map_err(Into::into),
        )?;
        store.sweeper = Some(sender);
        Ok(store)
    }

    /// Names the store of a gateway, for a sink or a command. The function neither creates nor
    /// connects.
    pub fn existing(settings: &PersonSettings, directory: &Path) -> Result<Self, Failure> {
        let path = (!settings.store.contains("://")).then(|| directory.join(&settings.store));
        let backend: Arc<dyn Backend> = match &path {
            Some(path) => Arc::new(DirectoryBackend(path.clone())),
            None => redis(settings, directory)?,
        };
        Ok(Self {
            backend,
            path,
            keep: settings.keep,
            persons_max: settings.persons_max,
            sweeper: None,
        })
    }

    /// Creates or renews the secret of each name. A new name gets `None` while the store is full.
    pub fn secrets(
        &self,
        tenant: &str,
        names: &[String],
    ) -> Result<Vec<Option<PersonSecret>>, Failure> {
        self.obtain(tenant, names, self.keep, self.persons_max)
    }

    /// Creates or renews a secret for a rule or a policy that lasts for `keep`, also in a full
    /// store.
    pub fn retain(
        &self,
        tenant: &str,
        name: &str,
        keep: Duration,
    ) -> Result<PersonSecret, Failure> {
        let secret = self
            .obtain(tenant, &[name.to_owned()], keep.max(self.keep), u64::MAX)?
            .pop()
            .flatten();
        self.checked(secret.ok_or_else(|| "the person's entry is damaged".into()))
    }

    /// Finds a person by pseudonym.
    pub fn by_pseudonym(&self, tenant: &str, pseudonym: &str) -> Result<Option<Person>, Failure> {
        Ok(self
            .checked(self.backend.get(&key('p', tenant, pseudonym)))?
            .map(|entry| entry.person))
    }

    /// Finds a person by name.
    pub fn by_name(&self, tenant: &str, name: &str) -> Result<Option<Person>, Failure> {
        let entry = self.checked(self.backend.get(&key('n', tenant, &canonical_name(name))))?;
        Ok(entry.map(|entry| entry.person))
    }

    /// Destroys a person's secret. Returns the pseudonyms of all erasures that still await
    /// [`Self::recorded`].
    pub fn erase(&self, tenant: &str, name: Option<&str>) -> Result<Vec<String>, Failure> {
        self.checked(
            self.backend
                .erase(tenant, name.map(canonical_name).as_deref()),
        )
    }

    /// Forgets an erasure, because the chain has recorded it.
    pub fn recorded(&self, tenant: &str, pseudonym: &str) -> Result<(), Failure> {
        self.checked(self.backend.remove_note(tenant, pseudonym))
    }

    fn obtain(
        &self,
        tenant: &str,
        names: &[String],
        keep: Duration,
        limit: u64,
    ) -> Result<Vec<Option<PersonSecret>>, Failure> {
        let mut candidates = Vec::new();
        for name in names {
            let person = Person {
                name: canonical_name(name),
                secret: PersonSecret::generate()?,
            };
            candidates.push(Entry {
                tenant: tenant.to_owned(),
                person,
            });
        }
        let keep_ms = keep.min(KEEP_MAX).as_secs() * 1000;
        let entries = self.checked(self.backend.obtain(candidates, keep_ms, limit))?;
        Ok(entries
            .into_iter()
            .map(|entry| entry.map(|entry| entry.person.secret))
            .collect())
    }

    fn checked<T>(&self, outcome: BackendResult<T>) -> Result<T, Failure> {
        outcome.map_err(|error| {
            let place = self
                .path
                .as_ref()
                .map_or("Redis".into(), |path| path.to_string_lossy());
            let what = format!("cannot use the store of persons in {place}");
            Failure::setup(Code::PersonStore, what, error.to_string())
        })
    }
}

fn redis(settings: &PersonSettings, directory: &Path) -> Result<Arc<dyn Backend>, Failure> {
    let [ca, certificate, key, password_file] = [
        &settings.ca,
        &settings.certificate,
        &settings.key,
        &settings.password_file,
    ]
    .map(|path| path.as_ref().map(|path| directory.join(path)));
    let url = settings.store.clone();
    let access = cybermesh_service::credentials::Access {
        ca,
        certificate,
        key,
        password_file,
    };
    crate::redis::client(&url, &access).map_err(invalid_store)?;
    Ok(Arc::new(shared::Shared {
        url,
        access,
        is_managed: settings.managed,
        connection: None.into(),
    }))
}

fn invalid_store(why: impl std::fmt::Display) -> Failure {
    Failure::usage(
        format!("invalid store of persons: {why}"),
        "see docs/guides/encryption.md",
    )
}

/// The persons of one batch or page. A value that lived longer would outlast an erasure.
pub struct Names<'a> {
    store: Option<&'a PersonStore>,
    /// The entries that were read, by their keys in the store.
    known: HashMap<String, Option<Person>>,
}

impl<'a> Names<'a> {
    /// Begins a batch. Without a store, no person is known.
    #[must_use]
    pub fn new(store: Option<&'a PersonStore>) -> Self {
        Self {
            store,
            known: HashMap::new(),
        }
    }

    /// Reads the persons that these texts name. Each text follows its tenant.
    ///
    /// A producer can fill its events with invented pseudonyms, so one request reads many of them.
    pub fn read_ahead<'t>(
        &mut self,
        texts: impl IntoIterator<Item = (&'t str, &'t str)>,
    ) -> Result<(), Failure> {
        let Some(store) = self.store else {
            return Ok(());
        };

        let mut wanted = BTreeSet::new();
        for (tenant, text) in texts {
            for (_, pseudonym) in pseudonyms(text) {
                let key = key('p', tenant, pseudonym);
                if !self.known.contains_key(&key) {
                    wanted.insert(key);
                }
            }
        }

        for keys in Vec::from_iter(wanted).chunks(REQUEST_KEYS_MAX) {
            let entries = store.checked(store.backend.get_all(keys))?;
            for (key, entry) in keys.iter().zip(entries) {
                self.known
                    .insert(key.clone(), entry.map(|entry| entry.person));
            }
        }
        Ok(())
    }

    /// Finds a person by pseudonym.
    pub fn person(&mut self, tenant: &str, pseudonym: &str) -> Result<Option<&Person>, Failure> {
        self.read_ahead([(tenant, pseudonym)])?;
        let known = self.known.get(&key('p', tenant, pseudonym));
        Ok(known.and_then(Option::as_ref))
    }

    /// Puts names in place of the known pseudonyms in all texts, except in `data`, which must agree
    /// with its payload.
    pub fn restore(&mut self, tenant: &str, value: &mut Value) -> Result<(), Failure> {
        let texts = texts_with_pseudonyms(value);
        self.read_ahead(texts.iter().map(|text| (tenant, text.as_str())))?;

        // An attacker chooses the name, which must neither break a line nor hide or reorder text.
        let is_invisible = |letter: char| !text_is_clean(letter.encode_utf8(&mut [0; 4]), 1, 4);
        for text in texts {
            let original = text.clone();
            for (range, pseudonym) in pseudonyms(&original) {
                if let Some(person) = self.person(tenant, pseudonym)? {
                    text.replace_range(range, &person.name.replace(is_invisible, "?"));
                }
            }
        }
        Ok(())
    }
}

/// Finds the pseudonyms of a text. The last one comes first, so that a replacement does not move
/// the others.
fn pseudonyms(text: &str) -> impl Iterator<Item = (Range<usize>, &str)> {
    text.rmatch_indices("p-").filter_map(|(start, _)| {
        let range = start..start + PSEUDONYM_BYTES;
        let found = text.get(range.clone())?;
        is_pseudonym(found).then_some((range, found))
    })
}

fn texts_with_pseudonyms(value: &mut Value) -> Vec<&mut String> {
    match value {
        Value::Array(elements) => elements
            .iter_mut()
            .flat_map(texts_with_pseudonyms)
            .collect(),
        Value::Object(members) => members
            .iter_mut()
            .filter(|(key, member)| *key != "data" || member.is_string())
            .flat_map(|(_, member)| texts_with_pseudonyms(member))
            .collect(),
        Value::String(text) if pseudonyms(text).next().is_some() => vec![text],
        _ => Vec::new(),
    }
}
