//! File access: size-limited reads, creation without overwriting, and atomic replacement.

use std::fs;
use std::io::{Read as _, Write as _};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::Path;

use cybermesh_proto::{Code, Refusal};

use crate::Failure;

/// The mode of a new file that only its owner may read.
pub const PRIVATE: u32 = 0o600;
/// The mode of a new file that only the umask restricts.
pub const SHARED: u32 = 0o666;

/// Reads a file of at most `bytes_max` bytes; `-` is standard input.
pub fn read(path: &Path, bytes_max: usize) -> Result<Vec<u8>, Failure> {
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
pub fn create(path: &Path, bytes: &[u8]) -> Result<(), Failure> {
    let written = if path == Path::new("-") {
        std::io::stdout().lock().write_all(bytes)
    } else {
        fs::File::create_new(path).and_then(|mut file| file.write_all(bytes).and_then(|()| file.sync_all()))
    };
    written.map_err(|error| Failure::file(path, &error))
}

/// Writes a new file that only its owner can read, and syncs the file and its folder. The function fails if the
/// file exists.
pub fn create_private(path: &Path, bytes: &[u8]) -> Result<(), Failure> {
    let written = open_private(path)
        .and_then(|mut file| file.write_all(bytes).and_then(|()| file.sync_all()))
        .and_then(|()| sync_folder_of(path));
    written.map_err(|error| Failure::file(path, &error))
}

/// Opens a new file that only its owner can read. The function fails if the file exists.
pub fn open_private(path: &Path) -> std::io::Result<fs::File> {
    fs::File::options().write(true).create_new(true).mode(PRIVATE).open(path)
}

/// Works like [`replace_with_mode`] for a file without secrets, and names the file in the error.
pub fn replace(path: &Path, bytes: &[u8]) -> Result<(), Failure> {
    replace_with_mode(path, bytes, SHARED).map_err(|error| Failure::file(path, &error))
}

/// Replaces a file atomically, and syncs it: after a crash, the file has either the old or the new content. An
/// existing file keeps its permissions, and a new file gets `mode`. The caller keeps other writers out.
pub fn replace_with_mode(path: &Path, bytes: &[u8], mode: u32) -> std::io::Result<()> {
    let temporary = path.with_added_extension("new");
    // A crash may have left the temporary file, with other permissions.
    match fs::remove_file(&temporary) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let kept = fs::metadata(path).map(|file| file.permissions()).ok();
    let mode = kept.as_ref().map_or(mode, fs::Permissions::mode);
    let mut file = fs::File::options().write(true).create_new(true).mode(mode).open(&temporary)?;
    if let Some(kept) = kept {
        file.set_permissions(kept)?;
    }
    file.write_all(bytes)?;
    file.sync_all()?;
    fs::rename(&temporary, path)?;
    sync_folder_of(path)
}

/// Makes the name of a new, renamed or removed file durable.
pub fn sync_folder_of(path: &Path) -> std::io::Result<()> {
    // The parent of a bare file name is the empty path.
    fs::File::open(path.with_file_name("."))?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaced_file_keeps_its_permissions_despite_the_leftover_of_a_crash() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("position");
        let state = || (fs::read(&path).unwrap(), fs::metadata(&path).unwrap().permissions().mode() & 0o777);
        fs::write(path.with_added_extension("new"), "a longer leftover").unwrap();
        replace_with_mode(&path, b"first", PRIVATE).unwrap();
        assert_eq!(state(), (b"first".to_vec(), 0o600));
        fs::set_permissions(&path, fs::Permissions::from_mode(0o660)).unwrap();
        replace(&path, b"second").unwrap();
        assert_eq!(state(), (b"second".to_vec(), 0o660));
    }
}
