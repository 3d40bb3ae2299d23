//! File access: size-limited reads, creation without overwriting, and atomic replacement.

use std::fs;
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::Path;

use cybermesh_proto::{Code, Refusal};
use rustix::fs::OFlags;

use crate::Failure;

/// The mode of a new file that only its owner may read.
pub const PRIVATE: u32 = 0o600;
/// The mode of a new file that only the umask restricts.
pub const SHARED: u32 = 0o666;

/// Reads a file of at most `bytes_max` bytes; `-` is standard input.
pub fn read(path: &Path, bytes_max: usize) -> Result<Vec<u8>, Failure> {
    let limit = u64::try_from(bytes_max)
        .unwrap_or(u64::MAX)
        .saturating_add(1);
    let mut bytes = Vec::new();
    let read = if path == Path::new("-") {
        io::stdin().lock().take(limit).read_to_end(&mut bytes)
    } else {
        fs::File::open(path).and_then(|file| file.take(limit).read_to_end(&mut bytes))
    };
    read.map_err(|error| Failure::file(path, &error))?;
    if bytes.len() > bytes_max {
        let note = format!("the file is larger than {bytes_max} bytes");
        return Err(Failure::failed_check(
            path.display().to_string(),
            Refusal::new(Code::WireTooLarge, note),
        ));
    }
    Ok(bytes)
}

/// Writes a new file, and fails if the file exists. The path `-` is standard output.
pub fn create(path: &Path, bytes: &[u8]) -> Result<(), Failure> {
    let written = if path == Path::new("-") {
        io::stdout().lock().write_all(bytes)
    } else {
        fs::File::create_new(path)
            .and_then(|mut file| file.write_all(bytes).and_then(|()| file.sync_all()))
    };
    written.map_err(|error| Failure::file(path, &error))
}

/// Writes a new file that only its owner can read, and syncs the file and its directory. The
/// function fails if the file exists.
pub fn create_private(path: &Path, bytes: &[u8]) -> Result<(), Failure> {
    let written = open_private(path)
        .and_then(|mut file| file.write_all(bytes).and_then(|()| file.sync_all()))
        .and_then(|()| sync_directory_of(path));
    written.map_err(|error| Failure::file(path, &error))
}

/// Opens a new file that only its owner can read. The function fails if the file exists.
pub fn open_private(path: &Path) -> io::Result<fs::File> {
    let file = fs::File::options()
        .write(true)
        .create_new(true)
        .mode(PRIVATE)
        .open(path)?;
    give_to_sudo_user(&file, path).map(|()| file)
}

/// Opens a file with `options`, and fails if the path is a symbolic link: a link in another user's
/// directory must not make root write elsewhere. A named pipe does not block the caller.
pub fn open_no_link(path: &Path, options: &mut fs::OpenOptions) -> io::Result<fs::File> {
    match options
        .custom_flags((OFlags::NOFOLLOW | OFlags::NONBLOCK).bits().cast_signed())
        .open(path)
    {
        Err(_) if path.is_symlink() => {
            Err(io::Error::other("the file is a symbolic link; remove it"))
        }
        opened => opened,
    }
}

/// Turns the error for a missing file into `None`.
pub fn optional<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Opens a file to read and append, like [`open_no_link`]. A missing file is created like
/// [`open_private`].
pub fn open_to_append(path: &Path) -> io::Result<fs::File> {
    match open_private(path) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
        _ => open_no_link(path, fs::File::options().read(true).append(true)),
    }
}

/// Returns the ID of the user who has called `sudo`, unless that user is root.
#[must_use]
pub fn sudo_user() -> Option<u32> {
    std::env::var("SUDO_UID")
        .ok()?
        .parse()
        .ok()
        .filter(|user| *user != 0)
}

/// Gives a file that root has just created to the caller of `sudo`, if its directory is the
/// caller's. The caller's later commands could otherwise not use the file. The file must come from
/// `create_new`, which follows no link.
fn give_to_sudo_user(file: &fs::File, path: &Path) -> io::Result<()> {
    let Some(user) = sudo_user() else {
        return Ok(());
    };
    let directory = fs::metadata(path.with_file_name("."))?;
    if directory.uid() == user && file.metadata()?.uid() == 0 {
        std::os::unix::fs::fchown(file, Some(user), Some(directory.gid()))?;
    }
    Ok(())
}

/// Works like [`replace_with_mode`] for a file without secrets, and names the file in the error.
pub fn replace(path: &Path, bytes: &[u8]) -> Result<(), Failure> {
    replace_with_mode(path, bytes, SHARED).map_err(|error| Failure::file(path, &error))
}

/// Replaces a file atomically, and syncs it: after a crash, the file has either the old or the new
/// content. An existing file keeps its permissions, and a new file gets `mode`. The caller keeps
/// other writers out.
pub fn replace_with_mode(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    let kept = fs::metadata(path).ok().as_ref().map(permissions_of);
    replace_with(
        path,
        bytes,
        kept.as_ref().map_or(mode, fs::Permissions::mode),
        |file| {
            give_to_sudo_user(file, path)?;
            kept.map_or(Ok(()), |kept| file.set_permissions(kept))
        },
    )
}

/// Works like [`replace_with_mode`], but the new file has the owner and permissions of `old` before
/// it gets its name.
pub fn replace_keeping_owner(path: &Path, bytes: &[u8], old: &fs::Metadata) -> io::Result<()> {
    replace_with(path, bytes, PRIVATE, |file| {
        file.set_permissions(permissions_of(old))?;
        std::os::unix::fs::fchown(file, Some(old.uid()), None)
    })
}

/// Works like [`replace_with_mode`], for a secret of the user `uid`. The file has its owner before it
/// gets its name, so that user cannot put another file in its place.
pub fn replace_private(path: &Path, bytes: &[u8], uid: u32) -> io::Result<()> {
    replace_with(path, bytes, PRIVATE, |file| {
        std::os::unix::fs::fchown(file, Some(uid), None)
    })
}

/// A link to a set-user-ID binary must not pass that bit on.
fn permissions_of(file: &fs::Metadata) -> fs::Permissions {
    fs::Permissions::from_mode(file.mode() & 0o777)
}

fn replace_with(
    path: &Path,
    bytes: &[u8],
    mode: u32,
    prepare: impl FnOnce(&fs::File) -> io::Result<()>,
) -> io::Result<()> {
    let temporary = path.with_added_extension("new");
    // A crash may have left the temporary file, with other permissions.
    optional(fs::remove_file(&temporary))?;

    let mut file = fs::File::options()
        .write(true)
        .create_new(true)
        .mode(mode)
        .open(&temporary)?;
    prepare(&file)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    fs::rename(&temporary, path)?;
    sync_directory_of(path)
}

/// Makes the name of a new, renamed or removed file durable.
pub fn sync_directory_of(path: &Path) -> io::Result<()> {
    // The parent of a bare file name is the empty path.
    fs::File::open(path.with_file_name("."))?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_is_neither_written_through_nor_passes_on_special_bits() {
        let directory = tempfile::tempdir().unwrap();
        let (link, target) = (
            directory.path().join("state.dlq"),
            directory.path().join("passwd"),
        );
        std::os::unix::fs::symlink(&target, &link).unwrap();
        assert!(open_to_append(&link).is_err() && !target.exists());
        for part in [b"ro", b"ot"] {
            open_to_append(&target).unwrap().write_all(part).unwrap();
        }
        assert!(
            open_to_append(&link)
                .unwrap_err()
                .to_string()
                .contains("symbolic link")
        );
        fs::set_permissions(&target, fs::Permissions::from_mode(0o4755)).unwrap();
        replace(&link, b"new").unwrap();
        assert_eq!(fs::symlink_metadata(&link).unwrap().mode() & 0o7777, 0o755);
        assert_eq!(fs::read(&target).unwrap(), b"root");
    }

    #[test]
    fn replaced_file_keeps_its_permissions_despite_the_leftover_of_a_crash() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("position");
        let state = || {
            (
                fs::read(&path).unwrap(),
                fs::metadata(&path).unwrap().permissions().mode() & 0o777,
            )
        };
        fs::write(path.with_added_extension("new"), "a longer leftover").unwrap();
        replace_with_mode(&path, b"first", PRIVATE).unwrap();
        assert_eq!(state(), (b"first".to_vec(), 0o600));
        fs::set_permissions(&path, fs::Permissions::from_mode(0o660)).unwrap();
        replace(&path, b"second").unwrap();
        assert_eq!(state(), (b"second".to_vec(), 0o660));
    }
}
