//! Builds the state store of a home from a snapshot file.

use std::fs::File;

use cybermesh_model::chain::Chain;
use cybermesh_proto::Code;
use cybermesh_service::Failure;

use super::layout::Data;
use super::{Home, encryption};
use crate::snapshot::SnapshotFile;

impl Home {
    /// Creates a file without a name on the disk of the data. The file disappears with the process.
    pub fn unnamed_file(&self) -> Result<File, Failure> {
        encryption::require(&self.folder, &self.config)?;
        let data = Data::of(&self.folder).folder;
        let folder = if data.exists() { &data } else { &self.folder };
        tempfile::tempfile_in(folder).map_err(|error| Failure::home_file(folder, &error))
    }

    /// Loads a snapshot into a home without a state store. `progress` receives the name of the current step,
    /// and the number of rows that the step has done.
    pub fn load_snapshot(
        &self,
        mut file: SnapshotFile,
        mut progress: impl FnMut(&str, u64),
    ) -> Result<(), Failure> {
        let locked = self.lock_data()?;
        let data = &locked.paths;
        if data.state.exists() {
            let note = "this command replaces no store; move the folder away, and run the command again";
            return Err(Failure::setup(Code::ConfigHome, format!("{} exists", data.state.display()), note));
        }
        let failed = |error| {
            let what = format!("{} cannot be built", data.state.display());
            Failure::setup(
                Code::ConfigHome,
                what,
                format!("{error}; remove the cause, and run the command again"),
            )
        };
        let mut import = locked.import(file.head().clone()).map_err(failed)?;
        let mut rows = 0;
        while let Some(part) = file.next_part()? {
            import.add(&part).map_err(failed)?;
            rows += part.rows().len() as u64;
            progress("loading", rows);
        }
        let chain = Chain::new(&self.genesis);
        let on_rows = |rows| {
            progress("building the tree", rows);
            Ok(())
        };
        import.finish(&chain, 0, on_rows).map_err(failed)?;
        // Opening the stores records their loss and installs the import, exactly as after a join.
        self.open_stores(&locked).map(drop).map_err(|unusable| unusable.error)
    }
}
