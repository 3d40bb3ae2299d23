//! The power goes: of what nodes wrote, their disks keep what was synced and any part of the rest.
//!
//! A node runs under the library of the crash rig, which notes every write and sync below its `data/`. When it is dead, the notes are
//! played onto a disk as harsh as the standard allows, and what that kept is the node's data from then on.

use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use cybermesh_crash::disk::{Disk, Keeps};
use cybermesh_crash::{cut, trace};
use cybermesh_fixtures::rng::Rng;

use crate::TestError;

/// The file with the notes, in a node's home.
const TRACE: &str = "trace";

/// The disks of all nodes, as they were when each was started.
pub struct Power {
    disks: Vec<Option<Disk>>,
    random: Rng,
}

impl Power {
    /// Makes a program that runs the nodes of another one under the library.
    pub fn program(folder: &Path, program: &Path) -> Result<PathBuf, TestError> {
        let library = cut::library(folder).map_err(io::Error::other)?;
        let wrapped = folder.join("node.sh");
        // As a local cluster starts a node: `start --with-parent --home HOME`.
        let text = format!(
            "#!/bin/sh\nexport POWERLOSS_FOLDER=\"$4/data\" POWERLOSS_TRACE=\"$4/{TRACE}\" LD_PRELOAD='{}'\nexec '{}' \"$@\"\n",
            library.display(),
            program.display()
        );
        fs::write(&wrapped, text)?;
        fs::set_permissions(&wrapped, fs::Permissions::from_mode(0o755))?;
        Ok(wrapped)
    }

    /// So many disks, nothing on them yet.
    #[must_use]
    pub fn new(nodes: usize, seed: u64) -> Self {
        Self { disks: vec![None; nodes], random: Rng::new(seed) }
    }

    /// A node is about to start: everything there is on its disk.
    pub fn on(&mut self, index: usize, home: &Path) -> Result<(), TestError> {
        if let Some(disk) = self.disks.get_mut(index) {
            *disk = Some(Disk::load(&home.join("data"))?);
        }
        Ok(())
    }

    /// Its power went: what its disk kept takes the place of its data.
    pub fn off(&mut self, index: usize, home: &Path) -> Result<(), TestError> {
        let Some(mut disk) = self.disks.get_mut(index).and_then(Option::take) else { return Ok(()) };
        let data = home.join("data");
        let left = home.join("left");
        let notes = home.join(TRACE);
        if notes.exists() {
            disk.play(trace::read(&fs::read(&notes)?));
            fs::remove_file(&notes)?;
        }
        let keeps = [Keeps::Nothing, Keeps::Beginning, Keeps::AnyPart];
        let chosen = usize::try_from(self.random.below(3)).ok().and_then(|one| keeps.get(one).copied());
        disk.cut(chosen.unwrap_or(Keeps::Nothing), &mut self.random, &left)?;
        fs::remove_dir_all(&data)?;
        Ok(fs::rename(left, data)?)
    }
}
