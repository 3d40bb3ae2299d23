//! The locked data directory, and the reasons for which a snapshot must replace its stores.
//!
//! The reason for a replacement is an empty file in the directory of the store itself. The reason
//! therefore survives a crash, and disappears in the same rename as the store.

use std::path::{Path, PathBuf};
use std::{fs, io};

use cybermesh_engine::Rebuild;
use cybermesh_proto::Code;
use cybermesh_service::Failure;
use cybermesh_service::files::sync_directory_of;
use cybermesh_state::snapshot::SnapshotImport;
use cybermesh_state::{MemoryBudget, Owner, StateError};
use cybermesh_verify::VerifiedHead;

use super::layout::{self, Data, Readers};

/// The directory `data/`, locked for this process. The operating system releases the lock when the
/// process ends, even after a crash.
pub struct LockedData {
    pub(super) paths: Data,
    pub(super) owner: Owner,
    pub(super) memory: MemoryBudget,
    pub(super) _lock: fs::File,
}

impl LockedData {
    /// Begins a new state store beside the present one.
    pub fn import(&self, head: VerifiedHead) -> Result<SnapshotImport, StateError> {
        SnapshotImport::begin(&self.paths.state, &self.owner, &self.memory, head)
    }

    /// Returns the gravest remembered reason for a replacement.
    #[must_use]
    pub fn pending(&self) -> Option<Rebuild> {
        let reasons = [
            Rebuild::DamagedPayload,
            Rebuild::DamagedState,
            Rebuild::Empty,
        ];
        reasons
            .into_iter()
            .find(|reason| self.marker(*reason).is_some_and(|marker| marker.exists()))
    }

    /// Remembers a reason durably. A missing store needs no marker.
    pub fn remember(&self, reason: Rebuild) -> Result<(), Failure> {
        match self.marker(reason) {
            Some(marker) if !marker.exists() && marker.parent().is_some_and(Path::exists) => {
                layout::write_new(&marker, &[], Readers::All)
            }
            _ => Ok(()),
        }
    }

    /// Notes the time at which a snapshot replaces a damaged store, so that the alert outlasts the
    /// repair.
    pub(super) fn note_repair(&self) -> Result<(), Failure> {
        if self.pending() < Some(Rebuild::DamagedState) {
            return Ok(());
        }
        let note =
            "a snapshot replaced a damaged store; deleting this file ends the alert StoreDamaged\n";
        fs::write(&self.paths.repaired, note)
            .map_err(|error| Failure::home_file(&self.paths.repaired, &error))
    }

    /// Records that this observer has halted over a disagreement with the quorum.
    pub(crate) fn note_dispute(&self, reason: &str) -> Result<(), Failure> {
        layout::replace(&self.paths.disputed, reason.as_bytes())
    }

    /// Refuses a start after a dispute. The validators could otherwise end the halt, and destroy
    /// the evidence, by serving another branch or a snapshot.
    pub(crate) fn check_undisputed(&self) -> Result<(), Failure> {
        let path = &self.paths.disputed;
        let reason = match fs::read_to_string(path) {
            Ok(reason) => reason,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(error) => return Err(Failure::home_file(path, &error)),
        };
        let what = "this observer has halted because it disagrees with the validators";
        let path = path.display();
        let note = format!("{reason}; once you know the cause, delete {path} to start it again");
        Err(Failure::setup(Code::NodeHalted, what, note))
    }

    /// Returns the file whose modification time is the time of the last repair.
    pub(crate) fn repair_note(&self) -> &Path {
        &self.paths.repaired
    }

    /// Forgets that the state store began empty. If a crash undoes this call, the node asks its
    /// peers again.
    pub fn forget_empty(&self) -> Result<(), Failure> {
        let Some(marker) = self.marker(Rebuild::Empty) else {
            return Ok(());
        };
        unless_missing(&marker, fs::remove_file(&marker))
    }

    fn marker(&self, reason: Rebuild) -> Option<PathBuf> {
        match reason {
            Rebuild::Empty => Some(self.paths.state.join("EMPTY")),
            // The engine finds this reason again after a restart.
            Rebuild::Behind => None,
            Rebuild::DamagedState => Some(self.paths.state.join("DAMAGED")),
            Rebuild::DamagedPayload => Some(self.paths.payload.join("DAMAGED")),
        }
    }

    /// Deletes the payload store if it is marked as damaged, or finishes an interrupted deletion.
    /// The store first loses its name, because a directory cannot be deleted atomically.
    pub(super) fn delete_damaged_payload(&self) -> Result<(), Failure> {
        let payload = &self.paths.payload;
        let old = payload.with_extension("old");
        if self.pending() == Some(Rebuild::DamagedPayload) {
            fs::rename(payload, &old).map_err(|error| Failure::home_file(&old, &error))?;
        }
        unless_missing(
            &old,
            sync_directory_of(&old).and_then(|()| fs::remove_dir_all(&old)),
        )
    }
}

fn unless_missing(path: &Path, deleted: io::Result<()>) -> Result<(), Failure> {
    match deleted {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(Failure::home_file(path, &error))
        }
        Ok(()) | Err(_) => Ok(()),
    }
}

/// The reason why a node cannot run on its stores.
#[derive(Debug)]
pub(crate) struct Unusable {
    pub(crate) error: Failure,
    /// The replacement that helps, or `None` if an operator must act.
    pub(crate) remedy: Option<Rebuild>,
}

impl Unusable {
    pub(crate) fn lacks_space(&self) -> bool {
        self.error.refusal_code() == Some(Code::NodeDiskFull)
    }
}

impl From<Failure> for Unusable {
    fn from(error: Failure) -> Self {
        Self {
            error,
            remedy: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marker_that_finds_no_space_makes_the_start_wait() {
        for (kind, waits) in [
            (io::ErrorKind::StorageFull, true),
            (io::ErrorKind::PermissionDenied, false),
        ] {
            let unusable = Unusable::from(Failure::home_file(Path::new("marker"), &kind.into()));
            assert_eq!(unusable.lacks_space(), waits);
        }
    }
}
