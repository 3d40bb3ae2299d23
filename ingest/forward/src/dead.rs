//! `NAME.dead`: the records that a system refused, one JSON object on each line. All functions block.
//!
//! The forwarder appends, and `forward retry` replaces the file atomically. Both take the same lock, so neither a crash
//! nor a concurrent change loses a line. An unreadable line, such as the torn end after a crash, stays in the file.

use std::collections::{HashMap, HashSet};
use std::fs;
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::MetadataExt as _;

use cybermesh_service::files::{PRIVATE, replace_with_mode, sync_folder_of};
use serde::{Deserialize, Serialize};

use crate::files::SinkFiles;

/// A file of 64 MiB takes no further line, because a system that refuses every record needs an operator. The limit
/// also bounds the memory for reading the file.
pub(crate) const DEAD_BYTES_MAX: u64 = 64 * 1024 * 1024;
/// Records that do not fit the envelope take only the first half of the file. A producer can make any number of them,
/// and the other half stays free for the system's refusals.
pub(crate) const UNFIT_BYTES_MAX: u64 = DEAD_BYTES_MAX / 2;

/// A record that was not delivered.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct DeadLetter {
    pub(crate) id: String,
    pub(crate) to: String,
    pub(crate) reason: String,
    /// The key of the outbound record in base64, which a retry to Kafka needs.
    #[serde(default)]
    pub(crate) key: String,
    /// The bytes of an encrypted event in base64, which a retry needs for decrypting.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) encrypted: String,
    /// The JSON before the envelope.
    #[serde(with = "json_text")]
    pub(crate) record: String,
}

/// Keeps a nested JSON value as text, so that only one dead letter at a time takes the memory of a tree.
mod json_text {
    use serde::ser::Error as _;
    use serde::{Deserialize as _, Deserializer, Serialize as _, Serializer};
    use serde_json::Value;

    pub(super) fn serialize<S: Serializer>(text: &str, out: S) -> Result<S::Ok, S::Error> {
        serde_json::from_str::<Value>(text).map_err(S::Error::custom)?.serialize(out)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(input: D) -> Result<String, D::Error> {
        Value::deserialize(input).map(|value| value.to_string())
    }
}

impl DeadLetter {
    fn write_line(&self, out: &mut Vec<u8>) -> io::Result<()> {
        serde_json::to_writer(&mut *out, self)?;
        out.push(b'\n');
        Ok(())
    }
}

/// The result of [`DeadLetterFile::append`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Appended {
    /// The file now has this many of the dead letters, counted from the first.
    pub(crate) stored: usize,
    /// The number of new lines.
    pub(crate) added: u64,
}

/// The dead letters of one sink.
pub(crate) struct DeadLetterFile {
    files: SinkFiles,
    /// The IDs in the file.
    ids: HashSet<String>,
    /// The inode and the length that `ids` describes. Other values show that another process has changed the file.
    version: Option<(u64, u64)>,
}

impl DeadLetterFile {
    pub(crate) fn new(files: SinkFiles) -> Self {
        Self { files, ids: HashSet::new(), version: None }
    }

    /// Appends and syncs the dead letters that the file lacks, until the file has `bytes_max`.
    pub(crate) fn append(&mut self, dead_letters: &[DeadLetter], bytes_max: u64) -> io::Result<Appended> {
        let _lock = self.files.lock_for_writing()?;
        let mut file = self.files.open("dead")?;
        let metadata = file.metadata()?;
        let mut text = Vec::new();
        if self.version.take() != Some((metadata.ino(), metadata.len())) {
            let mut stored = Vec::new();
            file.read_to_end(&mut stored)?;
            self.ids = lines(&stored).filter_map(id_of).collect();
            if stored.last().is_some_and(|last| *last != b'\n') {
                text.push(b'\n');
            }
            sync_folder_of(&self.files.path("dead"))?;
        }
        let mut appended = Appended::default();
        for dead_letter in dead_letters {
            if !self.ids.contains(&dead_letter.id) {
                if metadata.len() + text.len() as u64 >= bytes_max {
                    break;
                }
                dead_letter.write_line(&mut text)?;
                self.ids.insert(dead_letter.id.clone());
                appended.added += 1;
            }
            appended.stored += 1;
        }
        // The sync also covers lines that a killed process wrote without one.
        if let Err(error) = file.write_all(&text).and_then(|()| file.sync_data()) {
            file.set_len(metadata.len())?;
            return Err(error);
        }
        self.version = Some((metadata.ino(), file.metadata()?.len()));
        Ok(appended)
    }

    /// Returns the lines of the file. A missing file has none.
    pub(crate) fn read(&self) -> io::Result<Vec<Vec<u8>>> {
        match fs::read(self.files.path("dead")) {
            Ok(stored) => Ok(lines(&stored).map(<[u8]>::to_vec).collect()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            Err(error) => Err(error),
        }
    }

    /// Replaces the lines with these IDs, or removes them for `None`. All other lines stay.
    pub(crate) fn update(&self, changes: &HashMap<String, Option<DeadLetter>>) -> io::Result<()> {
        let _lock = self.files.lock_for_writing()?;
        let mut text = Vec::new();
        for line in self.read()? {
            match id_of(&line).and_then(|id| changes.get(&id)) {
                Some(Some(dead_letter)) => dead_letter.write_line(&mut text)?,
                Some(None) => {}
                None => {
                    text.extend_from_slice(&line);
                    text.push(b'\n');
                }
            }
        }
        replace_with_mode(&self.files.path("dead"), &text, PRIVATE)
    }

    /// Describes an error of this file.
    pub(crate) fn describe(&self, error: &io::Error) -> String {
        format!("cannot use {}: {error}", self.files.path("dead").display())
    }
}

fn lines(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    text.split(|byte| *byte == b'\n').filter(|line| !line.is_empty())
}

fn id_of(line: &[u8]) -> Option<String> {
    #[derive(Deserialize)]
    struct Line {
        id: String,
    }
    serde_json::from_slice::<Line>(line).ok().map(|line| line.id)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn dead_letter(id: &str) -> DeadLetter {
        let text = String::new;
        DeadLetter {
            id: id.to_owned(),
            to: text(),
            reason: text(),
            key: text(),
            encrypted: text(),
            record: "{}".to_owned(),
        }
    }

    fn ids(file: &DeadLetterFile) -> Vec<String> {
        file.read().unwrap().iter().map(|line| id_of(line).unwrap_or_else(|| "torn".to_owned())).collect()
    }

    #[test]
    fn append_after_a_crash_repeats_no_id_and_leaves_the_torn_line_alone() {
        let folder = tempfile::tempdir().unwrap();
        let files = SinkFiles::new(folder.path(), "a");
        DeadLetterFile::new(files.clone()).append(&[dead_letter("1-0")], DEAD_BYTES_MAX).unwrap();
        files.open("dead").unwrap().write_all(br#"{"id":"1-1","to"#).unwrap();
        let mut file = DeadLetterFile::new(files);
        assert_eq!(
            file.append(&[dead_letter("1-0"), dead_letter("1-1")], DEAD_BYTES_MAX).unwrap(),
            Appended { stored: 2, added: 1 }
        );
        assert_eq!(ids(&file), ["1-0", "torn", "1-1"]);
    }

    #[test]
    fn limit_applies_within_one_append() {
        let folder = tempfile::tempdir().unwrap();
        let mut file = DeadLetterFile::new(SinkFiles::new(folder.path(), "a"));
        let appended = file.append(&[dead_letter("1-0"), dead_letter("1-1")], 1).unwrap();
        assert_eq!(appended, Appended { stored: 1, added: 1 });
        assert_eq!(ids(&file), ["1-0"]);
    }

    #[test]
    fn id_that_another_process_removed_is_stored_again() {
        let folder = tempfile::tempdir().unwrap();
        let files = SinkFiles::new(folder.path(), "a");
        let mut file = DeadLetterFile::new(files.clone());
        file.append(&[dead_letter("1-0"), dead_letter("2-0")], DEAD_BYTES_MAX).unwrap();
        DeadLetterFile::new(files).update(&[("1-0".to_owned(), None)].into()).unwrap();
        file.append(&[dead_letter("1-0")], DEAD_BYTES_MAX).unwrap();
        assert_eq!(ids(&file), ["2-0", "1-0"]);
    }
}
