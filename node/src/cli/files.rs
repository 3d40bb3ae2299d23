//! File access for commands: size-limited reads, creation without overwriting, and atomic replacement.

use std::fs;
use std::io::{Read as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use cybermesh_proto::{Code, Refusal};

use super::failure::Failure;

/// Reads a file of at most `bytes_max` bytes; `-` is standard input.
pub(super) fn read(path: &Path, bytes_max: usize) -> Result<Vec<u8>, Failure> {
    let limit = u64::try_from(bytes_max).unwrap_or(u64::MAX).saturating_add(1);
    let mut bytes = Vec::new();
    let read = if path == Path::new("-") {
        std::io::stdin().lock().take(limit).read_to_end(&mut bytes)
    } else {
        fs::File::open(path).and_then(|file| file.take(limit).read_to_end(&mut bytes))
    };
    read.map_err(|error| Failure::file(path, &error))?;
    if bytes.len() > bytes_max {
        let note = format!("the file is larger than {bytes_max} bytes");
        return Err(Failure::refused(path.display().to_string(), Refusal::new(Code::WireTooLarge, note)));
    }
    Ok(bytes)
}

/// Writes a new file, and fails if the file exists. The path `-` is standard output.
pub(super) fn create(path: &Path, bytes: &[u8]) -> Result<(), Failure> {
    let written = if path == Path::new("-") {
        std::io::stdout().lock().write_all(bytes)
    } else {
        fs::File::create_new(path).and_then(|mut file| file.write_all(bytes).and_then(|()| file.sync_all()))
    };
    written.map_err(|error| Failure::file(path, &error))
}

/// Writes a new file that only its owner can read, and syncs the file and its folder. The function fails if the
/// file exists.
pub(super) fn create_private(path: &Path, bytes: &[u8]) -> Result<(), Failure> {
    let written = open_private(path)
        .and_then(|mut file| file.write_all(bytes).and_then(|()| file.sync_all()))
        .and_then(|()| fs::File::open(parent(path))?.sync_all());
    written.map_err(|error| Failure::file(path, &error))
}

/// Opens a new file that only its owner can read. The function fails if the file exists.
pub(super) fn open_private(path: &Path) -> std::io::Result<fs::File> {
    fs::File::options().write(true).create_new(true).mode(0o600).open(path)
}

/// Replaces a file atomically: after a crash, the file has either the old or the new content.
pub(super) fn replace(path: &Path, bytes: &[u8]) -> Result<(), Failure> {
    let mut temporary = path.as_os_str().to_owned();
    temporary.push(".new");
    let temporary = Path::new(&temporary);
    let written = fs::File::create(temporary)
        .and_then(|mut file| file.write_all(bytes).and_then(|()| file.sync_all()))
        .and_then(|()| fs::rename(temporary, path))
        .and_then(|()| fs::File::open(parent(path))?.sync_all());
    written.map_err(|error| Failure::file(path, &error))
}

fn parent(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}
