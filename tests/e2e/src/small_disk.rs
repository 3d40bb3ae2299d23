//! A small tmpfs that a scenario can fill, without privileges.
//!
//! A child process mounts the tmpfs in namespaces of its own. Other processes reach the mount through that
//! child's `/proc/PID/root`, and the mount vanishes with the child.

use std::fs::{self, OpenOptions};
use std::io::{self, Read as _};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use crate::error::ensure;
use crate::{TestCluster, TestError};

const MIB: u64 = 1024 * 1024;
/// The name of the file that fills the disk.
const FILLER: &str = "filler";

/// A mounted tmpfs.
pub(crate) struct SmallDisk {
    pub(crate) folder: PathBuf,
    holder: Child,
}

impl SmallDisk {
    pub(crate) fn mount(mib: u64) -> Result<Self, TestError> {
        let script = format!("mount -t tmpfs -o size={mib}m tmpfs /tmp && echo && exec cat");
        let mut holder = Command::new("unshare")
            .args(["-Urm", "sh", "-c", &script])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let mounted = holder.stdout.as_mut().is_some_and(|output| output.read_exact(&mut [0]).is_ok());
        let disk = Self { folder: format!("/proc/{}/root/tmp", holder.id()).into(), holder };
        ensure(mounted, || "`unshare -Urm` cannot mount a tmpfs; allow user namespaces".into())?;
        Ok(disk)
    }

    /// Moves the data folder of a stopped node to this disk.
    pub(crate) fn adopt(&self, cluster: &TestCluster, index: usize) -> Result<(), TestError> {
        let node = cluster.local.nodes.get(index).ok_or_else(|| io::Error::other("no such node"))?;
        let data = node.home.join("data");
        let target = self.folder.join(&node.plan.name);
        let moved = Command::new("mv").args([&data, &target]).status()?;
        ensure(moved.success(), || format!("{} cannot be moved", data.display()))?;
        Ok(std::os::unix::fs::symlink(target, data)?)
    }

    /// Grows a file until only `free_mib` are free.
    pub(crate) fn fill(&self, free_mib: u64) -> io::Result<()> {
        let disk = rustix::fs::statvfs(&self.folder)?;
        let excess = (disk.f_bavail * disk.f_frsize).saturating_sub(free_mib * MIB);
        let mut file = OpenOptions::new().create(true).append(true).open(self.folder.join(FILLER))?;
        match io::copy(&mut io::repeat(0).take(if free_mib == 0 { u64::MAX } else { excess }), &mut file) {
            Err(error) if error.kind() != io::ErrorKind::StorageFull => Err(error),
            _ => Ok(()),
        }
    }

    /// Removes that file.
    pub(crate) fn clear(&self) -> io::Result<()> {
        fs::remove_file(self.folder.join(FILLER))
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Waiting closes the child's input, which ends the child.
        drop(self.holder.wait());
    }
}
