//! Exchanges one-time codes for sessions.
//!
//! A running console owns a private temporary folder. A code is an empty file in it, named by the code's hash, so only
//! the console's own user can make one. The folder also has the file `address`. A lock on the folder shows that the
//! console runs, and keeps `systemd-tmpfiles` from cleaning it.

use std::collections::VecDeque;
use std::fs::{self, File, Permissions, TryLockError};
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use cybermesh_client::Cluster;
use cybermesh_proto::hash::sha256;
use cybermesh_proto::refusal::ensure;
use cybermesh_proto::{Code, Digest, Refusal};
use cybermesh_service::process::lock;
use cybermesh_service::{Failure, files};
use rustix::process::geteuid;
use tempfile::TempDir;

const ADDRESS_FILE: &str = "address";
/// A code lasts an hour, because it stays visible in a terminal.
const CODE_LIFETIME: Duration = Duration::from_secs(3600);
/// A session lasts 12 h, which is one long shift.
const SESSION_LIFETIME: Duration = Duration::from_secs(12 * 3600);
/// The console keeps the newest 64 sessions, far more than one analyst has browsers.
const SESSIONS_MAX: usize = 64;

/// The codes and the sessions of one console.
pub(crate) struct Admission {
    pub(crate) folder: TempDir,
    _lock: File,
    /// The hash of each token with the session's start, the newest first.
    sessions: Mutex<VecDeque<(Digest, Instant)>>,
}

impl Admission {
    /// Creates the private folder. `url` is empty if the console does not know its address.
    pub(crate) fn new(prefix: &str, url: &str) -> io::Result<Self> {
        let private = Permissions::from_mode(0o700);
        let folder = tempfile::Builder::new().prefix(prefix).permissions(private).tempdir()?;
        fs::write(folder.path().join(ADDRESS_FILE), url)?;

        let opened = File::open(folder.path())?;
        opened.lock()?;
        Ok(Self { folder, _lock: opened, sessions: Mutex::default() })
    }

    /// Uses up a code, and admits `token` from now on.
    pub(crate) fn redeem(&self, code: &str, token: &str) -> Result<(), Refusal> {
        let file = code_file(self.folder.path(), code);
        let made = fs::metadata(&file).and_then(|file| file.modified());
        let is_recent = made.is_ok_and(|made| made.elapsed().unwrap_or_default() < CODE_LIFETIME);
        // Another user may have replaced a folder that a cleaner has removed. Only one removal of the file succeeds.
        let is_own = is_private(self.folder.path(), geteuid().as_raw());
        let is_valid = is_recent && is_own && fs::remove_file(&file).is_ok();
        ensure(is_valid, Code::AuthnDenyToken, "the code is wrong, used, or older than an hour")?;

        let mut sessions = lock(&self.sessions);
        sessions.push_front((sha256(&[token.as_bytes()]), Instant::now()));
        sessions.truncate(SESSIONS_MAX);
        Ok(())
    }

    /// Refuses all but the token of a session. The time to compare hashes tells nothing about a token.
    pub(crate) fn check(&self, token: Option<&str>) -> Result<(), Refusal> {
        let note = "this browser has no session; enter a code of `cybermesh console`";
        let token = token.ok_or_else(|| Refusal::new(Code::AuthnDenyNoCredential, note))?;
        let shown = sha256(&[token.as_bytes()]);
        let began = lock(&self.sessions).iter().find(|(hash, _)| *hash == shown).map(|(_, began)| *began);
        ensure(began.is_some_and(|began| began.elapsed() < SESSION_LIFETIME), Code::AuthnDenyToken, note)
    }
}

/// Returns the address and a fresh code of this user's newest console for a cluster and a key file. The address of a
/// published console is empty.
pub fn code_of_running(cluster: &Cluster, key: Option<&Path>) -> Result<(String, String), Failure> {
    let prefix = folder_prefix(cluster, key);
    let entries = fs::read_dir(std::env::temp_dir()).into_iter().flatten().flatten();
    let named = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(&prefix));
    let own = named.map(|entry| entry.path()).filter(|folder| is_private(folder, geteuid().as_raw()));
    let running = own.filter_map(|folder| {
        let address = File::open(folder.join(ADDRESS_FILE)).ok()?;
        let Err(TryLockError::WouldBlock) = File::open(&folder).ok()?.try_lock_shared() else { return None };
        Some((address.metadata().ok()?.modified().ok()?, io::read_to_string(&address).ok()?, folder))
    });

    let Some((_, url, folder)) = running.max() else {
        let remedy = "start `cybermesh console`, or repeat its --key or --read-only here";
        return Err(Failure::not_found("you run no console for this cluster and key").with_remedy(remedy));
    };
    Ok((url, write_code(&folder)?))
}

/// Returns the start of the folder's name, which is the same for all consoles of one client folder and key file.
pub(crate) fn folder_prefix(cluster: &Cluster, key: Option<&Path>) -> String {
    let paths = [Some(cluster.folder.as_path()), key].map(|path| path?.canonicalize().ok());
    let hash = sha256(&[format!("{} {paths:?}", cluster.chain).as_bytes()]).to_string();
    format!("cybermesh-console-{hash:.16}-")
}

/// Returns 128 random bits as eight groups of hex digits.
pub(crate) fn random_text() -> Result<String, Failure> {
    let mut groups = [[0_u8; 2]; 8];
    getrandom::fill(groups.as_flattened_mut())
        .map_err(|error| Failure::unhealthy(format!("getrandom failed: {error}"), "try again"))?;
    Ok(groups.map(|group| format!("{:04x}", u16::from_be_bytes(group))).join("-"))
}

pub(crate) fn write_code(folder: &Path) -> Result<String, Failure> {
    let code = random_text()?;
    files::create_private(&code_file(folder, &code), &[])?;
    Ok(code)
}

fn code_file(folder: &Path, code: &str) -> PathBuf {
    folder.join(sha256(&[code.trim().to_ascii_lowercase().as_bytes()]).to_string())
}

/// Returns whether only this user can enter a folder. A symbolic link has all permissions, so it is never private.
fn is_private(folder: &Path, user: u32) -> bool {
    fs::symlink_metadata(folder).is_ok_and(|found| found.uid() == user && found.mode() & 0o777 == 0o700)
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::*;

    #[test]
    fn code_of_an_hour_ago_admits_no_browser() {
        let admission = Admission::new("test-", "").unwrap();
        let code = write_code(admission.folder.path()).unwrap();
        let file = File::open(code_file(admission.folder.path(), &code)).unwrap();
        file.set_modified(SystemTime::now() - CODE_LIFETIME).unwrap();
        admission.redeem(&code, "token").unwrap_err();
        admission.check(Some("token")).unwrap_err();
    }

    #[test]
    fn cleaner_finds_the_folder_locked() {
        let admission = Admission::new("test-", "").unwrap();
        File::open(admission.folder.path()).unwrap().try_lock().unwrap_err();
    }

    #[test]
    fn folder_of_another_user_is_not_private() {
        let admission = Admission::new("test-", "").unwrap();
        let own = admission.folder.path();
        let user = geteuid().as_raw();
        assert!(is_private(own, user));
        assert!(!is_private(own, user + 1));
    }
}
