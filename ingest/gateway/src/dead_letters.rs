//! Writes the dead letters of a source to its file. All functions block.
//!
//! ```text
//!   letter ─▶ append ─▶ the source stores its position ─▶ confirm
//! ```
//!
//! A crash therefore loses no dead letter, and no retry competes with a source that reads the
//! record again.

use std::cmp::Reverse;
use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use cybermesh_kafka::source::Record;
use cybermesh_proto::Refusal;
use cybermesh_proto::hash::sha256;
use cybermesh_service::time::now_ms;
use cybermesh_service::{Failure, files};
use cybermesh_stores::dead_file::{DEAD_BYTES_MAX, DeadFile, DeadLetter, Input, LetterStage};

use crate::mapping::Mapping;
use crate::settings::Settings;
use crate::source::{DirectSource, STREAMS_MAX, Source, Transport};

/// A dead letter keeps 64 KiB of its record, the size of the largest event.
const RECORD_BYTES_MAX: usize = 64 * 1024;
/// A dead letter keeps 1,024 characters of its reason, which may quote the record.
const REASON_CHARS_MAX: usize = 1024;

/// The dead letters of one source. Clones share the file.
#[derive(Clone, Debug)]
pub struct DeadLetters {
    /// The path of the file.
    pub path: PathBuf,
    pub(crate) source: String,
    pub(crate) mapping: Mapping,
    /// The source's setting `key`.
    pub(crate) key: Option<PathBuf>,
    file: Arc<Mutex<DeadFile>>,
}

impl DeadLetters {
    /// Names the file of a source, without opening it.
    #[must_use]
    pub fn new(path: PathBuf, source: &str, mapping: &Mapping) -> Self {
        let file = Arc::new(Mutex::new(DeadFile::new(path.clone())));
        Self {
            path,
            source: source.to_owned(),
            mapping: mapping.clone(),
            key: None,
            file,
        }
    }

    /// Returns the dead letters of all logs, Redis streams and topics. `directory` contains the
    /// settings.
    #[must_use]
    pub fn all(settings: &Settings, directory: &Path, default_key: &Path) -> Vec<Self> {
        let of_source =
            |name: &str, number: u32, mapping, key: &Option<PathBuf>, state: Option<&Path>| {
                let key_file = key
                    .as_ref()
                    .map_or_else(|| default_key.to_owned(), |key| directory.join(key));
                let path = match (&settings.dead_letters, state) {
                    (Some(chosen), _) => {
                        directory.join(chosen).join(format!("source.{number}.dead"))
                    }
                    (None, Some(state)) => directory.join(state).with_added_extension("dead"),
                    (None, None) => key_file.with_added_extension(format!("{number}.dead")),
                };
                Self {
                    key: key.clone(),
                    ..Self::new(path, name, mapping)
                }
            };

        let mut all = Vec::new();
        for Source {
            topic,
            number,
            mapping,
            key,
            ..
        } in &settings.sources
        {
            all.push(of_source(topic, *number, mapping, key, None));
        }
        for DirectSource {
            name,
            stream,
            mapping,
            key,
            state,
            transport,
            ..
        } in &settings.direct
        {
            if !matches!(transport, Transport::Http { .. }) {
                all.push(of_source(
                    name,
                    *stream / STREAMS_MAX,
                    mapping,
                    key,
                    state.as_deref(),
                ));
            }
        }
        all
    }

    /// Fails unless the directory is writable, so that the start reports it, and not the first bad
    /// record.
    pub(crate) fn check_directory(&self) -> Result<(), Failure> {
        let remedy =
            "set `dead_letters` in the file of --config to a directory that exists and is writable";
        let lock = files::open_to_append(&self.path.with_added_extension("lock"));
        lock.map(drop)
            .map_err(|error| Failure::file(&self.path, &error).with_remedy(remedy))
    }

    /// Builds a dead letter. `decided` has the indices of the record's events that have reached a
    /// block all the same. A source that encrypts keeps only the record's place.
    pub(crate) fn letter(
        &self,
        place: String,
        record: &Record,
        refusal: &Refusal,
        decided: &[usize],
    ) -> DeadLetter {
        let mut letter = DeadLetter {
            time_ms: now_ms(),
            place,
            ..DeadLetter::default()
        };
        set_refusal(&mut letter, refusal);
        let mut input = Input {
            stage: LetterStage::Incomplete,
            time_ms: record.time_ms,
            mapping: self.mapping.fingerprint(),
            decided: decided.to_vec(),
            ..Input::default()
        };

        if self.mapping.reader().is_none() {
            let value = record.value.as_deref().unwrap_or_default();
            let value = value.get(..RECORD_BYTES_MAX).unwrap_or(value);
            match str::from_utf8(value) {
                Ok(text) if !value.iter().copied().any(has_long_escape) => {
                    letter.record = text.into()
                }
                _ => letter.binary = STANDARD.encode(value),
            }
            if record.memory_size().saturating_sub(size_of::<Record>()) <= RECORD_BYTES_MAX {
                input.stage = LetterStage::Unconfirmed;

                for (name, value) in &record.headers {
                    let text = value.as_deref().map(String::from_utf8_lossy);
                    input
                        .headers
                        .extend(text.map(|text| (name.clone(), text.into_owned())));
                }
            }
        }

        // A second reading with another result must not confirm the dead letter of the first.
        let reading = format!(
            "{} {} {} {decided:?}",
            letter.place, input.time_ms, input.mapping
        );
        letter.id = sha256(&[reading.as_bytes(), &letter.content()])
            .to_string()
            .chars()
            .take(16)
            .collect();
        letter.input = Some(input);
        letter
    }

    /// Stores and logs dead letters. A full file loses half of its bytes, so that bad records never
    /// stop their source. Requested dead letters stay, and do not count towards the limit.
    pub(crate) fn append(&self, letters: &[DeadLetter]) -> Result<(), Failure> {
        let Some(DeadLetter { place, reason, .. }) = letters.first() else {
            return Ok(());
        };
        let source = self.source.as_str();
        let mut file = self.file.lock().unwrap_or_else(PoisonError::into_inner);

        let mut rest = letters
            .get(file.append(letters, DEAD_BYTES_MAX)?.stored..)
            .unwrap_or_default();
        while !rest.is_empty() {
            let (requested, others): (Vec<_>, Vec<_>) =
                file.read()?.into_iter().partition(is_requested);
            let bytes_max = requested
                .iter()
                .map(DeadLetter::stored_size)
                .fold(DEAD_BYTES_MAX, u64::saturating_add);
            let stored = file.append(rest, bytes_max)?.stored;
            if stored > 0 {
                rest = rest.get(stored..).unwrap_or_default();
                continue;
            }

            if others.is_empty() {
                let what = format!("{} is full of unreadable lines", self.path.display());
                return Err(Failure::usage(what, "move the file away"));
            }
            let ids = larger_half(others);
            let deleted =
                file.retain(|letter| is_requested(letter) || !ids.contains(&letter.id))?;
            tracing::warn!(event = "gateway_dead_letters_deleted", source, deleted);
        }

        let file = self.path.display();
        tracing::warn!(event = "gateway_dead_letters", dead_letters = letters.len(), source, place, first = reason, %file);
        Ok(())
    }

    /// Allows retries of dead letters. The caller has durably stored a position beyond their
    /// records.
    pub(crate) fn confirm(&self, letters: &[DeadLetter]) -> Result<(), Failure> {
        if letters.is_empty() {
            return Ok(());
        }
        let ids = letters.iter().map(|letter| letter.id.clone()).collect();
        self.file
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .confirm(ids)
    }
}

/// JSON takes six bytes for a control character other than white space.
const fn has_long_escape(byte: u8) -> bool {
    byte < b' ' && !byte.is_ascii_whitespace()
}

pub(crate) fn is_requested(letter: &DeadLetter) -> bool {
    letter.stage() == Some(LetterStage::Requested)
}

/// Returns the IDs of the largest dead letters, up to half of all bytes. Among similar sizes, the
/// oldest come first.
fn larger_half(letters: Vec<DeadLetter>) -> HashSet<String> {
    let mut sizes: Vec<_> = letters
        .into_iter()
        .map(|letter| (letter.stored_size(), letter.id))
        .collect();
    sizes.sort_by_key(|(size, _)| Reverse(size.checked_ilog2()));

    let mut excess = sizes.iter().map(|(size, _)| size).sum::<u64>().div_ceil(2);
    let mut ids = HashSet::new();
    for (size, id) in sizes {
        if excess == 0 {
            break;
        }
        excess = excess.saturating_sub(size);
        ids.insert(id);
    }
    ids
}

pub(crate) fn set_refusal(letter: &mut DeadLetter, refusal: &Refusal) {
    refusal.code.name().clone_into(&mut letter.code);
    letter.reason = refusal.note.chars().take(REASON_CHARS_MAX).collect();
}

#[cfg(test)]
mod tests {
    use cybermesh_proto::Code;

    use super::*;

    fn source(directory: &Path, more: &str) -> DeadLetters {
        let text = format!(
            "network = 'n'\ntenant = 't'\n[[source]]\nfile = 'log'\nnumber = 1\npreset = 'ocsf'\n{more}"
        );
        DeadLetters::all(
            &Settings::parse(&text).unwrap(),
            directory,
            &directory.join("key"),
        )
        .remove(0)
    }

    fn letter(source: &DeadLetters, value: &[u8]) -> DeadLetter {
        let headers = vec![("header".to_owned(), Some(b"secret".to_vec()))];
        let record = Record {
            value: Some(value.to_vec()),
            headers,
            ..Record::default()
        };
        source.letter(
            "log@0".into(),
            &record,
            &Refusal::new(Code::EventField, "no"),
            &[],
        )
    }

    #[test]
    fn binary_record_is_kept_whole_and_a_large_one_only_in_part() {
        let source = source(Path::new(""), "");
        assert_eq!(letter(&source, b"\xff").content(), b"\xff");
        let large = letter(&source, &vec![b'x'; 70_000]);
        assert_eq!(
            (large.record.len(), large.stage()),
            (RECORD_BYTES_MAX, Some(LetterStage::Incomplete))
        );
    }

    #[test]
    fn source_that_encrypts_keeps_neither_the_record_nor_its_hash() {
        let source = source(Path::new(""), "encrypt_for = 'soc'");
        let kept = letter(&source, b"secret");
        assert!(!format!("{kept:?}").contains("secret"));
        assert_eq!(
            (kept.stage(), kept.id),
            (Some(LetterStage::Incomplete), letter(&source, b"other").id)
        );
    }

    #[test]
    fn full_file_of_equal_letters_loses_its_older_half() {
        let directory = tempfile::tempdir().unwrap();
        let source = source(directory.path(), "");
        let letters = [b"1", b"2", b"3"].map(|value| letter(&source, value));
        source.append(&letters[..2]).unwrap();
        files::open_to_append(&source.path)
            .unwrap()
            .set_len(DEAD_BYTES_MAX)
            .unwrap();
        source.append(&letters[2..]).unwrap();
        assert_eq!(DeadFile::new(source.path).read().unwrap(), letters[1..]);
    }

    #[test]
    fn record_of_control_bytes_takes_less_than_twice_its_size() {
        let value = vec![1; 60_000];
        let kept = letter(&source(Path::new(""), ""), &value);
        assert!(kept.stored_size() < 120_000);
        assert_eq!(kept.content(), value);
    }

    #[test]
    fn full_file_loses_its_largest_letter_that_is_not_requested() {
        let directory = tempfile::tempdir().unwrap();
        let source = source(directory.path(), "");
        let [small, mut requested, large, new] =
            [1, 40_000, 10_000, 2].map(|size| letter(&source, &vec![b'x'; size]));
        requested.set_stage(LetterStage::Requested);
        source
            .append(&[small.clone(), requested.clone(), large])
            .unwrap();
        files::open_to_append(&source.path)
            .unwrap()
            .set_len(DEAD_BYTES_MAX + requested.stored_size())
            .unwrap();

        source.append(std::slice::from_ref(&new)).unwrap();
        assert_eq!(
            DeadFile::new(source.path).read().unwrap(),
            [small, requested, new]
        );
    }
}
