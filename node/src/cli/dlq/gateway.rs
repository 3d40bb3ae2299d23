//! Finds and reads the dead letters of a gateway's logs and Redis streams.

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};

use cybermesh_gateway::{DeadEntry, DeadLine, DeadStream, Settings, dead_line_files};
use cybermesh_ingest::dlq_entry::{DlqEntry, Source};
use cybermesh_service::Failure;

/// Returns the files of dead letters beside `default_key`, and those of the sources in the settings.
pub(super) fn find_files(default_key: &Path, config: Option<(&Settings, &Path)>) -> Vec<PathBuf> {
    let beside = fs::read_dir(default_key.with_file_name("")).into_iter().flatten().flatten();
    let mut files: Vec<_> = beside.map(|entry| entry.path()).filter(|path| is_of_lines(path)).collect();
    let Some((settings, folder)) = config else { return files };
    let of_sources = settings.direct.iter().flat_map(|source| dead_line_files(source, folder, default_key));
    files.extend(of_sources.filter(|path| is_of_lines(path)));
    files.retain_mut(|path| fs::canonicalize(&path).map(|full| *path = full).is_ok());
    files.sort();
    files.dedup();
    files
}

/// Returns whether a path names a file with the dead letters of a log.
pub(super) fn is_of_lines(path: &Path) -> bool {
    [".dlq", ".dlq.1"].iter().any(|suffix| path.to_string_lossy().ends_with(suffix)) && path.is_file()
}

/// Calls `take` for each dead letter of a file. A dead letter is named `FILE:LINE`.
pub(super) fn read_file(path: &Path, mut take: impl FnMut(DlqEntry)) -> Result<(), Failure> {
    let file = File::open(path).map_err(|error| Failure::file(path, &error))?;
    for (line, number) in BufReader::new(file).split(b'\n').zip(1_u64..) {
        // A crash of the gateway may have left half a line.
        let line = serde_json::from_slice(&line.map_err(|error| Failure::file(path, &error))?);
        let Ok(DeadLine { file, offset, code, reason: note, time_ms, line }) = line else { continue };
        let queue = path.display().to_string();
        let source =
            Source::Line { origin: format!("{file} at offset {offset}"), content: line.into_bytes() };
        take(DlqEntry {
            name: format!("{queue}:{number}"),
            queue,
            time_ms,
            code,
            note,
            events: Vec::new(),
            source,
        });
    }
    Ok(())
}

/// Converts a dead letter of a Redis stream, which is named `STREAM.dlq#ID`.
pub(super) fn of_stream(stream: &DeadStream, dead: &DeadEntry) -> DlqEntry {
    let (origin, content) = (dead.origin.clone(), dead.record.clone());
    DlqEntry {
        queue: stream.name.clone(),
        name: format!("{}#{}", stream.name, dead.id),
        time_ms: dead.time_ms,
        code: dead.code.clone(),
        note: dead.reason.clone(),
        events: Vec::new(),
        source: Source::Entry { origin, content, is_truncated: dead.is_truncated },
    }
}
