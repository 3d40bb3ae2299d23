//! A `.dead` file: the dead letters of a gateway's source or of a forwarder's sink, as JSON lines.
//! All functions block.
//!
//! A daemon appends, and `cybermesh dlq` replaces the file atomically. Both lock `FILE.lock`, so
//! neither a crash nor a concurrent change loses a line. An unreadable line, such as the torn end
//! after a crash, stays in the file. Only the owner can read the file.
//!
//! The gateway's sources write through `DeadLetters` in `ingest/gateway/src/dead_letters.rs`.

use std::collections::{HashMap, HashSet};
use std::fs::{File, Metadata};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use cybermesh_service::Failure;
use cybermesh_service::files::{
    open_no_link, open_to_append, optional, replace_keeping_owner, sync_directory_of,
};
use serde::{Deserialize, Serialize};

/// A file of 64 MiB takes no further dead letter. The limit also bounds the memory for reading the
/// file.
pub const DEAD_BYTES_MAX: u64 = 64 * 1024 * 1024;

/// A record that a gateway has refused, or that a forwarder has not delivered.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct DeadLetter {
    /// The ID, which is unique within the file.
    pub id: String,
    /// The time of the refusal, in ms since 1970.
    pub time_ms: u64,
    /// The name of the refusal's code. A sink's refusals have none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub code: String,
    /// The reason for the refusal.
    pub reason: String,
    /// The record's place in its source, or its destination in a sink.
    pub place: String,
    /// The record as text, before any mapping or envelope.
    pub record: String,
    /// The bytes that the text lacks, in base64: a source's record that is not plain text, or a
    /// sink's encrypted event.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub binary: String,
    /// The key of a sink's record, in base64.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub key: String,
    /// The part that only a gateway's dead letter has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub input: Option<Input>,
}

/// The facts with which a gateway retries a record without repeating an event.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Input {
    /// The step that the dead letter has reached.
    pub stage: LetterStage,
    /// The record's own time, in ms since 1970.
    pub time_ms: u64,
    /// The record's headers.
    pub headers: Vec<(String, String)>,
    /// The fingerprint of the mapping to which the indices below refer.
    pub mapping: String,
    /// The indices of the record's events that are in a block.
    pub decided: Vec<usize>,
    /// The index and the bytes, in base64, of each event that a retry may have sent.
    pub sent: Vec<(usize, String)>,
}

/// The step that a gateway's dead letter has reached.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LetterStage {
    /// The dead letter lacks the record or a part of it, and cannot be retried.
    Incomplete,
    /// The source may read the record again, because its position is not known to have passed it.
    #[default]
    Unconfirmed,
    /// The source has passed the record.
    Open,
    /// An operator has asked the gateway for a retry.
    Requested,
}

impl DeadLetter {
    /// Returns the bytes of the record.
    #[must_use]
    pub fn content(&self) -> Vec<u8> {
        match STANDARD.decode(&self.binary) {
            Ok(bytes) if self.record.is_empty() => bytes,
            _ => self.record.clone().into_bytes(),
        }
    }

    /// Returns the bytes that the dead letter takes in its file.
    #[must_use]
    pub fn stored_size(&self) -> u64 {
        line_of(self).map_or(0, |line| line.len() as u64)
    }

    /// Returns the stage of a gateway's dead letter.
    #[must_use]
    pub fn stage(&self) -> Option<LetterStage> {
        self.input.as_ref().map(|input| input.stage)
    }

    /// Changes the stage of a gateway's dead letter.
    pub const fn set_stage(&mut self, stage: LetterStage) {
        if let Some(input) = &mut self.input {
            input.stage = stage;
        }
    }
}

/// A line that moves dead letters from [`LetterStage::Unconfirmed`] to [`LetterStage::Open`].
#[derive(Serialize, Deserialize)]
struct Confirmation {
    confirmed: Vec<String>,
}

/// The result of [`DeadFile::append`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Appended {
    /// The file now has this many of the dead letters, counted from the first.
    pub stored: usize,
    /// The number of new lines.
    pub added: u64,
}

/// A file of dead letters.
#[derive(Clone, Debug)]
pub struct DeadFile {
    path: PathBuf,
    /// The IDs in the file.
    ids: HashSet<String>,
    /// The version that `ids` describes. Another version shows that another writer has changed the
    /// file.
    version: Option<(u64, u64, i64)>,
}

impl DeadFile {
    /// Names the file, without opening it.
    #[must_use]
    pub fn new(path: PathBuf) -> Self {
        Self {
            path,
            ids: HashSet::new(),
            version: None,
        }
    }

    /// Returns the file's path.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the path of the empty file that makes a gateway look for [`LetterStage::Requested`].
    #[must_use]
    pub fn request_path(&self) -> PathBuf {
        self.path.with_added_extension("retry")
    }

    /// Appends and syncs the dead letters that the file lacks, until the file has `bytes_max`.
    pub fn append(&mut self, letters: &[DeadLetter], bytes_max: u64) -> Result<Appended, Failure> {
        let mut appended = Appended::default();
        let written = self.append_lines(|ids, length| {
            let mut text = Vec::new();
            for letter in letters {
                if !ids.contains(&letter.id) {
                    if length.saturating_add(text.len() as u64) >= bytes_max {
                        break;
                    }
                    text.extend(line_of(letter)?);
                    ids.insert(letter.id.clone());
                    appended.added = appended.added.saturating_add(1);
                }
                appended.stored = appended.stored.saturating_add(1);
            }
            Ok(text)
        });

        written
            .map(|()| appended)
            .map_err(|error| Failure::file(&self.path, &error))
    }

    /// Records that the source has passed the records of these dead letters.
    pub fn confirm(&mut self, ids: Vec<String>) -> Result<(), Failure> {
        let written = self.append_lines(|_, _| line_of(&Confirmation { confirmed: ids }));
        written.map_err(|error| Failure::file(&self.path, &error))
    }

    /// Returns the dead letters, oldest first. A missing file has none.
    pub fn read(&self) -> Result<Vec<DeadLetter>, Failure> {
        let parsed = open_no_link(&self.path, File::options().read(true))
            .and_then(|file| Self::parse(&file));
        let (letters, _) = optional(parsed)
            .map_err(|error| Failure::file(&self.path, &error))?
            .unwrap_or_default();
        Ok(letters)
    }

    /// Passes each dead letter to `keep`, which may change it, and removes those for which it
    /// returns `false`. The function returns the number of removed dead letters.
    pub fn retain(&self, keep: impl FnMut(&mut DeadLetter) -> bool) -> Result<usize, Failure> {
        self.rewrite(keep)
            .map_err(|error| Failure::file(&self.path, &error))
    }

    /// Replaces the dead letters with these IDs, or removes them for `None`.
    pub fn update(&self, mut changes: HashMap<String, Option<DeadLetter>>) -> Result<(), Failure> {
        self.retain(|letter| {
            let Some(change) = changes.remove(&letter.id) else {
                return true;
            };
            let Some(new) = change else { return false };
            *letter = new;
            true
        })?;
        Ok(())
    }

    /// Excludes other retries until the result is dropped. The function fails while another retry
    /// runs.
    pub fn lock_for_retry(&self) -> Result<File, Failure> {
        let path = self.path.with_added_extension("retry.lock");
        let lock = open_to_append(&path).map_err(|error| Failure::file(&path, &error))?;
        lock.try_lock()
            .map_err(|error| Failure::lock(&path, &error, "wait until the other retry ends"))?;
        Ok(lock)
    }

    /// The lock has its own file, because a change replaces the other one.
    fn lock(&self) -> io::Result<File> {
        let lock = open_to_append(&self.path.with_added_extension("lock"))?;
        lock.lock()?;
        Ok(lock)
    }

    /// Appends the text that `lines` makes from the file's IDs and length.
    fn append_lines(
        &mut self,
        lines: impl FnOnce(&mut HashSet<String>, u64) -> io::Result<Vec<u8>>,
    ) -> io::Result<()> {
        let _lock = self.lock()?;
        let mut file = open_to_append(&self.path)?;
        let before = file.metadata()?;
        if self.version.take() != Some(version(&before)) {
            self.ids = Self::parse(&file)?
                .0
                .into_iter()
                .map(|letter| letter.id)
                .collect();
            sync_directory_of(&self.path)?;
        }

        let mut text = lines(&mut self.ids, before.len())?;
        let mut last = *b"\n";
        if file.read_at(&mut last, before.len().saturating_sub(1))? == 1 && last != *b"\n" {
            text.insert(0, b'\n');
        }

        // The sync also covers lines that a killed process wrote without one.
        if let Err(error) = file.write_all(&text).and_then(|()| file.sync_data()) {
            file.set_len(before.len())?;
            return Err(error);
        }
        self.version = Some(version(&file.metadata()?));
        Ok(())
    }

    fn rewrite(&self, keep: impl FnMut(&mut DeadLetter) -> bool) -> io::Result<usize> {
        let _lock = self.lock()?;
        let file = open_to_append(&self.path)?;
        let (mut letters, mut text) = Self::parse(&file)?;
        let before = letters.len();
        letters.retain_mut(keep);

        for letter in &letters {
            text.extend(line_of(letter)?);
        }
        // The daemon must still own the file after a command of root.
        replace_keeping_owner(&self.path, &text, &file.metadata()?)?;
        Ok(before.saturating_sub(letters.len()))
    }

    /// Returns the dead letters and the text of the unreadable lines.
    fn parse(mut file: &File) -> io::Result<(Vec<DeadLetter>, Vec<u8>)> {
        let mut text = Vec::new();
        file.read_to_end(&mut text)?;

        let mut letters = Vec::new();
        let mut confirmed = HashSet::new();
        let mut unreadable = Vec::new();
        for line in text
            .split(|byte| *byte == b'\n')
            .filter(|line| !line.is_empty())
        {
            if let Ok(letter) = serde_json::from_slice::<DeadLetter>(line) {
                letters.push(letter);
            } else if let Ok(confirmation) = serde_json::from_slice::<Confirmation>(line) {
                confirmed.extend(confirmation.confirmed);
            } else {
                unreadable.extend_from_slice(line);
                unreadable.push(b'\n');
            }
        }

        let mut seen = HashSet::new();
        letters.retain(|letter| seen.insert(letter.id.clone()));
        for letter in &mut letters {
            if letter.stage() == Some(LetterStage::Unconfirmed) && confirmed.contains(&letter.id) {
                letter.set_stage(LetterStage::Open);
            }
        }
        Ok((letters, unreadable))
    }
}

fn version(file: &Metadata) -> (u64, u64, i64) {
    (file.ino(), file.len(), file.mtime_nsec())
}

fn line_of(value: &impl Serialize) -> io::Result<Vec<u8>> {
    let mut line = serde_json::to_vec(value)?;
    line.push(b'\n');
    Ok(line)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use cybermesh_service::files::PRIVATE;

    use super::*;

    fn letter(id: &str) -> DeadLetter {
        DeadLetter {
            id: id.to_owned(),
            input: Some(Input::default()),
            ..DeadLetter::default()
        }
    }

    fn file_in(directory: &tempfile::TempDir) -> DeadFile {
        DeadFile::new(directory.path().join("a.dead"))
    }

    fn ids(file: &DeadFile) -> Vec<String> {
        file.read()
            .unwrap()
            .into_iter()
            .map(|letter| letter.id)
            .collect()
    }

    #[test]
    fn append_after_a_crash_repeats_no_id_and_leaves_the_torn_line_alone() {
        let directory = tempfile::tempdir().unwrap();
        file_in(&directory)
            .append(&[letter("1-0")], DEAD_BYTES_MAX)
            .unwrap();
        let mut file = file_in(&directory);
        open_to_append(file.path())
            .unwrap()
            .write_all(br#"{"id":"1-1","ti"#)
            .unwrap();
        let appended = file
            .append(&[letter("1-0"), letter("1-1")], DEAD_BYTES_MAX)
            .unwrap();
        assert_eq!(
            appended,
            Appended {
                stored: 2,
                added: 1
            }
        );
        assert_eq!(ids(&file), ["1-0", "1-1"]);
        assert_eq!(file.retain(|_| false).unwrap(), 2);
        assert_eq!(
            fs::read_to_string(file.path()).unwrap(),
            "{\"id\":\"1-1\",\"ti\n"
        );
    }

    #[test]
    fn limit_applies_within_one_append() {
        let directory = tempfile::tempdir().unwrap();
        let mut file = file_in(&directory);
        let appended = file.append(&[letter("1-0"), letter("1-1")], 1).unwrap();
        assert_eq!(
            appended,
            Appended {
                stored: 1,
                added: 1
            }
        );
        assert_eq!(ids(&file), ["1-0"]);
    }

    #[test]
    fn id_that_another_process_removed_is_stored_again() {
        let directory = tempfile::tempdir().unwrap();
        let mut file = file_in(&directory);
        file.append(&[letter("1-0"), letter("2-0")], DEAD_BYTES_MAX)
            .unwrap();
        file_in(&directory)
            .retain(|letter| letter.id != "1-0")
            .unwrap();
        file.append(&[letter("1-0")], DEAD_BYTES_MAX).unwrap();
        assert_eq!(ids(&file), ["2-0", "1-0"]);
    }

    #[test]
    fn rewritten_file_keeps_its_confirmations_and_stays_private() {
        let directory = tempfile::tempdir().unwrap();
        let mut file = file_in(&directory);
        file.append(&[letter("a"), letter("b")], DEAD_BYTES_MAX)
            .unwrap();
        file.confirm(vec!["a".to_owned()]).unwrap();
        for _ in 0..2 {
            let stages: Vec<_> = file
                .read()
                .unwrap()
                .iter()
                .filter_map(DeadLetter::stage)
                .collect();
            assert_eq!(stages, [LetterStage::Open, LetterStage::Unconfirmed]);
            assert_eq!(fs::metadata(file.path()).unwrap().mode() & 0o777, PRIVATE);
            file.retain(|_| true).unwrap();
        }
    }

    #[test]
    fn link_in_place_of_the_file_is_never_read() {
        let directory = tempfile::tempdir().unwrap();
        let mut secret = DeadFile::new(directory.path().join("secret"));
        secret.append(&[letter("a")], DEAD_BYTES_MAX).unwrap();
        let link = file_in(&directory);
        std::os::unix::fs::symlink(secret.path(), link.path()).unwrap();
        assert!(link.read().is_err());
        assert!(link.retain(|_| panic!("the link was followed")).is_err());
    }
}
