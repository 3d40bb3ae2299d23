//! Decides which host has written a record.
//!
//! A record that names its device belongs to that host. Other records, such as fail2ban's, belong
//! to their log and its rotations. If the logs beside that one all name the same host, it is that
//! host's too.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// A directory remembers 256 devices. More than one already show that it is a log server's.
const DEVICES_MAX: usize = 256;

/// The hosts of all logs, by directory.
#[derive(Default)]
pub(super) struct Hosts(BTreeMap<PathBuf, DirectoryHosts>);

#[derive(Default)]
struct DirectoryHosts {
    /// The hosts that records have named.
    devices: BTreeSet<Arc<str>>,
    /// The logs whose records name no host, without the suffixes of a rotation.
    unnamed: BTreeSet<Arc<str>>,
}

impl Hosts {
    /// Notes that a record of this log names a device, and returns the name.
    pub(super) fn note_device(&mut self, log: &Path, device: &str) -> Arc<str> {
        let devices = &mut self.directory(log).devices;
        if let Some(known) = devices.get(device) {
            return Arc::clone(known);
        }
        let name: Arc<str> = device.into();
        if devices.len() < DEVICES_MAX {
            devices.insert(Arc::clone(&name));
        }
        name
    }

    /// Notes a log whose records name no host.
    pub(super) fn note_unnamed(&mut self, log: &Path) {
        self.directory(log)
            .unnamed
            .insert(without_rotation(log).into());
    }

    /// Returns the device for the name of an unnamed log, if its directory has one of each. Any
    /// other name stays.
    pub(super) fn resolve(&self, host: Arc<str>) -> Arc<str> {
        let Some(DirectoryHosts { devices, unnamed }) = self.0.get(parent_of(Path::new(&*host)))
        else {
            return host;
        };
        match devices.first() {
            Some(device) if devices.len() == 1 && unnamed.len() == 1 && unnamed.contains(&host) => {
                Arc::clone(device)
            }
            _ => host,
        }
    }

    /// Warns of the first host whose logs lie in several directories. These may be copies, or hosts
    /// with one name.
    pub(super) fn warning(&self) -> Option<String> {
        let mut directories: BTreeMap<&str, usize> = BTreeMap::new();
        for device in self.0.values().flat_map(|directory| &directory.devices) {
            let count = directories.entry(device).or_default();
            *count = count.saturating_add(1);
        }
        let (host, count) = directories.into_iter().find(|(_, count)| *count > 1)?;
        Some(format!(
            "logs in {count} directories name the host {host}, so they count as one host, and a copy counts twice"
        ))
    }

    fn directory(&mut self, log: &Path) -> &mut DirectoryHosts {
        self.0.entry(parent_of(log).to_owned()).or_default()
    }
}

fn parent_of(log: &Path) -> &Path {
    let parent = log.parent().unwrap_or(log);
    parent.strip_prefix(".").unwrap_or(parent)
}

/// Returns the name that a log had before its rotation: `auth.log` for `auth.log.2.gz` and for
/// `auth.log-20260301`.
pub(super) fn without_rotation(path: &Path) -> String {
    let path = path.to_string_lossy();
    let compressions = [".gz", ".xz", ".zst", ".bz2"];
    let name = compressions
        .iter()
        .find_map(|suffix| path.strip_suffix(suffix))
        .unwrap_or(&path);

    // The number in `web-1` or in `10.0.0.7` tells hosts apart, so only a log's usual ending or a
    // date marks a rotation.
    let stem = name.trim_end_matches(|next: char| next.is_ascii_digit() || ".-_".contains(next));
    let has_ending = [".log", ".json"]
        .iter()
        .any(|ending| stem.ends_with(ending));
    match name.rsplit_once(['.', '-', '_']) {
        _ if has_ending => stem.to_owned(),
        Some((start, date))
            if date.len() >= 8 && date.bytes().all(|byte| byte.is_ascii_digit()) =>
        {
            start.to_owned()
        }
        Some((start, number))
            if number.parse::<u8>().is_ok()
                && name.ends_with(&format!(".{number}"))
                && start == stem =>
        {
            start.to_owned()
        }
        _ => name.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rotated_logs_belong_to_one_host_and_numbered_hosts_stay_apart() {
        for (path, host) in [
            ("web-1/fail2ban.log.2.gz", "web-1/fail2ban.log"),
            ("web-1.log-2026-03-01.xz", "web-1.log"),
            ("web-1/secure-20260301", "web-1/secure"),
            ("web-1/bans.3", "web-1/bans"),
            ("bans/web-1", "bans/web-1"),
            ("bans/10.0.0.7", "bans/10.0.0.7"),
        ] {
            assert_eq!(without_rotation(Path::new(path)), host);
        }
    }
}
