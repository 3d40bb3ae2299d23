//! The entry of one person, and the operations that each kind of store provides.

use std::time::{Duration, Instant};

use cybermesh_keys::PersonSecret;
use cybermesh_proto::hash::sha256;

/// The longest wait for a lock, for an answer of Redis, and for the rewriting of its files.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(60);
/// A renewal adds a hundredth to the time that it must cover, so that most events cause no write.
pub(super) const SLACK_DIVISOR: u64 = 100;

pub(super) type BackendResult<T> = Result<T, Box<dyn std::error::Error>>;

/// A person who has a secret.
#[derive(Clone)]
pub struct Person {
    /// The canonical name.
    pub name: String,
    /// The secret, from which the pseudonym derives.
    pub secret: PersonSecret,
}

pub(super) struct Entry {
    pub(super) tenant: String,
    pub(super) person: Person,
}

/// Returns the key of a name (`n`), of a pseudonym (`p`), or of the note of an erasure (`e`).
pub(super) fn key(kind: char, tenant: &str, text: &str) -> String {
    format!(
        "{kind}-{}",
        sha256(&[tenant.as_bytes(), &[0], text.as_bytes()])
    )
}

impl Entry {
    /// Returns the keys of the pseudonym and of the name.
    pub(super) fn keys(&self) -> [String; 2] {
        [
            key('p', &self.tenant, &self.person.secret.pseudonym()),
            key('n', &self.tenant, &self.person.name),
        ]
    }

    /// Returns a checksum, the secret, the tenant, a zero byte and the name.
    pub(super) fn encode(&self) -> Vec<u8> {
        let Person { name, secret } = &self.person;
        let body = [
            secret.expose().as_slice(),
            self.tenant.as_bytes(),
            &[0],
            name.as_bytes(),
        ]
        .concat();
        [sha256(&[&body]).as_bytes().as_slice(), &body].concat()
    }

    /// Returns `None` for zeroed or torn bytes.
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let (checksum, body) = bytes.split_first_chunk::<32>()?;
        if sha256(&[body]).as_bytes() != checksum {
            return None;
        }
        let (secret, texts) = body.split_first_chunk::<32>()?;
        let (tenant, name) = str::from_utf8(texts).ok()?.split_once('\0')?;
        let person = Person {
            name: name.to_owned(),
            secret: PersonSecret::from_bytes(*secret),
        };
        Some(Self {
            tenant: tenant.to_owned(),
            person,
        })
    }
}

/// A kind of store. Every change is durable when its call returns.
pub(super) trait Backend: Send + Sync {
    /// Renews each name's entry. A new name gets its candidate, unless the store has `limit`
    /// entries.
    fn obtain(
        &self,
        candidates: Vec<Entry>,
        keep_ms: u64,
        limit: u64,
    ) -> BackendResult<Vec<Option<Entry>>>;
    /// Reads an entry. A store that no gateway has written is an error, or else all its persons
    /// would seem erased.
    fn get(&self, key: &str) -> BackendResult<Option<Entry>>;
    /// Reads the entries of some pseudonyms like [`Self::get`], in one request.
    fn get_all(&self, keys: &[String]) -> BackendResult<Vec<Option<Entry>>>;
    /// Notes a name's pseudonym, destroys the entries of all noted pseudonyms, and returns these
    /// pseudonyms.
    fn erase(&self, tenant: &str, name: Option<&str>) -> BackendResult<Vec<String>>;
    /// Removes the note of a pseudonym.
    fn remove_note(&self, tenant: &str, pseudonym: &str) -> BackendResult<()>;
}

/// Polls a condition that sends no notice.
pub(super) fn wait_for(
    what: &str,
    mut is_met: impl FnMut() -> BackendResult<bool>,
) -> BackendResult<()> {
    let start = Instant::now();
    while !is_met()? {
        if start.elapsed() > WAIT_MAX {
            return Err(format!("the wait for {what} took too long").into());
        }
        #[allow(
            clippy::disallowed_methods,
            reason = "backoff between retries needs a sleep"
        )]
        std::thread::sleep(Duration::from_millis(5));
    }
    Ok(())
}
