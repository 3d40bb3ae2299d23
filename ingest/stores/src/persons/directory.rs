//! The local store: one file for each person, with its expiry and its entry, hard-linked under both
//! keys.
//!
//! Writers lock the file `lock`, which also holds the number of entries. Readers take no lock. An
//! entry counts only if both keys lead to it, so a crash leaves either a whole entry, or a leftover
//! that the sweep destroys.

use std::fs::{self, File, TryLockError};
use std::io::{self, Read as _};
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, MetadataExt as _};
use std::path::PathBuf;

use super::entry::{Backend, BackendResult, Entry, SLACK_DIVISOR, key, wait_for};
use cybermesh_service::files::{
    open_no_link, open_private, open_to_append, optional, sync_directory_of,
};
use cybermesh_service::time::now_ms;

const LOCK: &str = "lock";
/// A file has less than 512 bytes: expiry, checksum, secret, tenant and name.
const FILE_BYTES_MAX: u64 = 512;

pub(super) struct DirectoryBackend(pub(super) PathBuf);

impl DirectoryBackend {
    pub(super) fn create(&self) -> BackendResult<()> {
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&self.0)?;
        open_to_append(&self.0.join(LOCK))?;
        sync_directory_of(&self.0)?;
        Ok(self.sync()?)
    }

    /// Destroys expired entries and leftovers, and corrects the count. The slow search does not
    /// delay writers.
    pub(super) fn sweep(&self) -> BackendResult<()> {
        let mut stale = Vec::new();
        for key in [self.list("p-")?, self.list("n-")?].concat() {
            if self.live(&key)?.is_none() {
                stale.push(key);
            }
        }

        let lock = self.lock()?;
        for key in stale {
            if self.live(&key)?.is_none() {
                self.destroy(&key)?;
            }
        }
        lock.write_all_at(&(self.list("n-")?.len() as u64).to_be_bytes(), 0)?;
        Ok(self.sync()?)
    }

    fn check(&self) -> BackendResult<()> {
        let lock = optional(fs::metadata(self.0.join(LOCK)))?;
        lock.map(drop)
            .ok_or_else(|| "no gateway has created this store".into())
    }

    fn lock(&self) -> BackendResult<File> {
        self.check()?;
        let lock = self.open(LOCK)?;
        wait_for("the lock", || match lock.try_lock() {
            Err(TryLockError::WouldBlock) => Ok(false),
            locked => Ok(locked.map(|()| true)?),
        })?;
        Ok(lock)
    }

    fn open(&self, key: &str) -> io::Result<File> {
        open_no_link(&self.0.join(key), File::options().read(true).write(true))
    }

    fn sync(&self) -> io::Result<()> {
        File::open(&self.0)?.sync_all()
    }

    fn list(&self, prefix: &str) -> io::Result<Vec<String>> {
        let mut keys = Vec::new();
        for file in fs::read_dir(&self.0)? {
            keys.extend(
                file?
                    .file_name()
                    .into_string()
                    .ok()
                    .filter(|key| key.starts_with(prefix)),
            );
        }
        Ok(keys)
    }

    /// Creates and syncs a file. It belongs to the directory's owner, so that a command of root
    /// cannot block the gateway.
    fn write(&self, key: &str, bytes: &[u8]) -> io::Result<()> {
        let file = open_private(&self.0.join(key))?;
        let directory = fs::metadata(&self.0)?;
        if file.metadata()?.uid() == 0 {
            std::os::unix::fs::fchown(&file, Some(directory.uid()), None)?;
        }
        file.write_all_at(bytes, 0).and_then(|()| file.sync_all())
    }

    fn read(&self, key: &str) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        if let Some(file) = optional(File::open(self.0.join(key)))? {
            file.take(FILE_BYTES_MAX).read_to_end(&mut bytes)?;
        }
        Ok(bytes)
    }

    fn entry(&self, key: &str) -> io::Result<Option<Entry>> {
        Ok(self.read(key)?.get(8..).and_then(Entry::decode))
    }

    /// Returns a whole entry that has not expired, with its expiry.
    fn live(&self, key: &str) -> io::Result<Option<(Entry, u64)>> {
        let Some(entry) = self.entry(key)? else {
            return Ok(None);
        };
        let encoded = entry.encode();
        let mut expiry_ms = 0;
        // A copy of the directory may have two files in place of the links. A renewal writes the
        // name's file.
        for key in entry.keys() {
            match self.read(&key)?.split_first_chunk() {
                Some((expiry, stored)) if stored == encoded => {
                    expiry_ms = u64::from_be_bytes(*expiry)
                }
                _ => return Ok(None),
            }
        }
        Ok((expiry_ms > now_ms()).then_some((entry, expiry_ms)))
    }

    /// Overwrites a file with zeros, and removes it.
    fn destroy(&self, key: &str) -> io::Result<()> {
        let Some(file) = optional(self.open(key))? else {
            return Ok(());
        };
        file.write_all_at(&[0; FILE_BYTES_MAX as usize], 0)?;
        file.sync_data()?;
        fs::remove_file(self.0.join(key))
    }
}

impl Backend for DirectoryBackend {
    fn obtain(
        &self,
        candidates: Vec<Entry>,
        keep_ms: u64,
        limit: u64,
    ) -> BackendResult<Vec<Option<Entry>>> {
        let lock = self.lock()?;
        let mut count = self.read(LOCK)?.try_into().map_or(0, u64::from_be_bytes);
        let needed_ms = now_ms().saturating_add(keep_ms);
        let expiry = needed_ms
            .saturating_add(keep_ms / SLACK_DIVISOR)
            .to_be_bytes();

        let mut entries = Vec::new();
        for candidate in candidates {
            let [pseudonym, name] = candidate.keys();
            if let Some((entry, expiry_ms)) = self.live(&name)? {
                if expiry_ms < needed_ms {
                    let file = self.open(&name)?;
                    file.write_all_at(&expiry, 0)
                        .and_then(|()| file.sync_data())?;
                }
                entries.push(Some(entry));
            } else if count < limit {
                count += 1;
                lock.write_all_at(&count.to_be_bytes(), 0)?;
                self.destroy(&name)?;
                self.write(
                    &pseudonym,
                    &[expiry.as_slice(), &candidate.encode()].concat(),
                )?;
                fs::hard_link(self.0.join(pseudonym), self.0.join(name))?;
                entries.push(Some(candidate));
            } else {
                entries.push(None);
            }
        }

        // The sync also covers the links that a killed process has made.
        self.sync()?;
        Ok(entries)
    }

    fn get(&self, key: &str) -> BackendResult<Option<Entry>> {
        let entry = self.live(key)?.map(|(entry, _)| entry);
        self.check().map(|()| entry)
    }

    fn get_all(&self, keys: &[String]) -> BackendResult<Vec<Option<Entry>>> {
        keys.iter().map(|key| self.get(key)).collect()
    }

    fn erase(&self, tenant: &str, name: Option<&str>) -> BackendResult<Vec<String>> {
        let lock = self.lock()?;
        let prefix = key('e', tenant, "");
        if let Some(name) = name
            && let Some(entry) = self.entry(&key('n', tenant, name))?
        {
            let note = format!("{prefix}{}", entry.person.secret.pseudonym());
            self.destroy(&note)?;
            self.write(&note, &[]).and_then(|()| self.sync())?;
        }

        let noted: Vec<_> = self
            .list(&prefix)?
            .iter()
            .map(|note| note.replacen(&prefix, "", 1))
            .collect();
        for pseudonym in &noted {
            self.destroy(&key('p', tenant, pseudonym))?;
        }
        drop(lock);
        // The sweep finds the other link, and any leftover of a crash that has the name.
        self.sweep().map(|()| noted)
    }

    fn remove_note(&self, tenant: &str, pseudonym: &str) -> BackendResult<()> {
        let _lock = self.lock()?;
        self.destroy(&format!("{}{pseudonym}", key('e', tenant, "")))?;
        Ok(self.sync()?)
    }
}
