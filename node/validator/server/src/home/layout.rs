//! The file names of a home, and helpers that write files durably.

use std::fs;
use std::io::{Read as _, Write as _};
use std::os::unix::fs::{
    DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _,
};
use std::path::{Path, PathBuf};

use cybermesh_proto::{Code, Refusal};
use cybermesh_service::Failure;
use cybermesh_service::files::{PRIVATE, replace_with_mode, sync_directory_of};

/// The settings of a node, in its home.
pub const CONFIG: &str = "config.toml";
/// The genesis, in a home and in the directory of a client.
pub const GENESIS: &str = "genesis.cbor";
pub(super) const KEY: &str = "keys/validator.key";
/// The directory of the API's certificate.
pub(super) const TLS: &str = "tls";

/// The marker of keys that `cluster card` has just made. A backup lacks it, like all of `data/`.
pub(super) const UNUSED: &str = "data/unused";

/// The directory of the signed governance transactions that the node submits once the new chain
/// runs.
pub const FIRST_CHANGES: &str = "first-changes";

/// The addresses that validators have announced.
pub(super) const ADDRESSES: &str = "data/addresses";
/// The node's audit log.
pub const AUDIT: &str = "data/audit";

/// The paths below `data/`.
pub(super) struct Data {
    pub(super) directory: PathBuf,
    pub(super) instance: PathBuf,
    pub(super) safety: PathBuf,
    pub(super) payload: PathBuf,
    pub(super) state: PathBuf,
    pub(super) lost: PathBuf,
    pub(super) repaired: PathBuf,
    pub(super) disputed: PathBuf,
    pub(super) last_binary: PathBuf,
    pub(super) lock: PathBuf,
}

impl Data {
    pub(super) fn of(home: &Path) -> Self {
        let directory = home.join("data");
        let path = |name| directory.join(name);
        Self {
            instance: path("instance"),
            safety: path("safety"),
            payload: path("payload"),
            state: path("state"),
            lost: path("lost"),
            repaired: path("repaired"),
            disputed: path("disputed"),
            last_binary: path("program"),
            lock: path("lock"),
            directory,
        }
    }
}

/// The users that may read a file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Readers {
    /// Only the owner (mode 0600).
    Owner,
    /// All users (mode 0644).
    All,
}

/// Creates a file, and syncs the file and its directory. The function fails if the file exists.
pub(super) fn write_new(path: &Path, bytes: &[u8], readers: Readers) -> Result<(), Failure> {
    let mode = if readers == Readers::Owner {
        0o600
    } else {
        0o644
    };
    let written = fs::OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(mode)
        .open(path)
        .and_then(|mut file| file.write_all(bytes).and_then(|()| file.sync_all()))
        .and_then(|()| sync_directory_of(path));
    written.map_err(|error| Failure::home_file(path, &error))
}

/// Replaces or creates a file atomically. An existing file keeps its permissions.
pub(super) fn replace(path: &Path, bytes: &[u8]) -> Result<(), Failure> {
    replace_with_mode(path, bytes, PRIVATE).map_err(|error| Failure::home_file(path, &error))
}

/// Creates or replaces a file without secrets atomically.
pub(super) fn replace_public(path: &Path, bytes: &[u8]) -> Result<(), Failure> {
    replace_with_mode(path, bytes, 0o644).map_err(|error| Failure::home_file(path, &error))
}

/// Refuses a private file that is accessible to its group or to other users.
pub(super) fn check_private(path: &Path) -> Result<(), Failure> {
    let mode = fs::metadata(path)
        .map_err(|error| Failure::home_file(path, &error))?
        .permissions()
        .mode();
    if mode & 0o077 == 0 {
        return Ok(());
    }
    let refusal = Refusal::new(
        Code::KeyFileMode,
        format!("the file has mode {:o}", mode & 0o777),
    );
    Err(Failure::key_file(path, refusal.into()))
}

/// Refuses root in another user's home, whose node could not open root's new files. Other strangers
/// cannot enter a home.
pub(super) fn check_owner(home: &Path) -> Result<(), Failure> {
    let found = fs::metadata(Data::of(home).directory).or_else(|_| fs::metadata(home));
    let owner = found
        .map_err(|error| Failure::home_file(home, &error))?
        .uid();
    if owner == 0 || !rustix::process::geteuid().is_root() {
        return Ok(());
    }
    let note = format!(
        "the node could not open the files that root writes; run the command with `runuser -u $(id -un {owner}) --`"
    );
    Err(bad_home(
        format!("{} belongs to another user", home.display()),
        note,
    ))
}

/// Creates a directory and its parents with mode 0700, because keys, events and audit logs are
/// confidential.
pub fn make_directory(path: &Path) -> Result<(), Failure> {
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path)
        .map_err(|error| Failure::home_file(path, &error))
}

/// Reads a file of at most `bytes_max` bytes.
pub(super) fn read(path: &Path, bytes_max: usize) -> Result<Vec<u8>, Failure> {
    let limit = u64::try_from(bytes_max)
        .unwrap_or(u64::MAX)
        .saturating_add(1);
    let mut bytes = Vec::new();
    let read = fs::File::open(path).and_then(|file| file.take(limit).read_to_end(&mut bytes));
    read.map_err(|error| Failure::home_file(path, &error))?;
    if bytes.len() > bytes_max {
        let what = format!("{} is too large", path.display());
        return Err(bad_home(what, format!("the limit is {bytes_max} bytes")));
    }
    Ok(bytes)
}

/// Returns the failure for a home that cannot be used as it is.
pub(super) fn bad_home(what: impl Into<String>, note: impl Into<String>) -> Failure {
    Failure::setup(Code::ConfigHome, what, note)
}
