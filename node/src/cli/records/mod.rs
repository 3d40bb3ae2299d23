//! `cybermesh records save` and `cybermesh verify records`: saved records of the `control.*` topics.
//!
//! A folder of saved records holds the genesis and *segments*. A segment is a file with all records of a run
//! of heights, named after the number of its first commits record. Both commands keep one segment's outbox
//! roots in memory, however old the folder is.

mod save;
mod verify;

use std::fs::File;
use std::io::{IsTerminal as _, Read as _};
use std::path::{Path, PathBuf};

use clap::Subcommand;
use cybermesh_keys::Fast;
use cybermesh_proto::genesis::TrustedGenesis;
use cybermesh_proto::limits::RECEIPT_BYTES_MAX;
use cybermesh_proto::receipt::Receipt;
use cybermesh_proto::wire::decode_canonical;
use cybermesh_proto::{ChainId, Code, Refusal};
use cybermesh_service::{Failure, files};
use cybermesh_verify::{SavedRecord, Topics};

pub(super) use verify::{Records, check};

use super::output::Answer;

const GENESIS_FILE: &str = "genesis.cbor";
const SEGMENT_EXTENSION: &str = "records";
/// Size of one read from a file.
const READ_BYTES: u64 = 1024 * 1024;

#[derive(Subcommand)]
pub(super) enum Command {
    /// Append the new records to a folder, which `cybermesh verify records` reads.
    ///
    /// Run the command well within the retention of the brokers, for example every hour. The command saves
    /// only proven records, and may be interrupted at any time.
    Save(save::Save),
}

pub(super) fn run(command: &Command) -> Result<Answer, Failure> {
    match command {
        Command::Save(arguments) => save::save(arguments),
    }
}

/// Reads the genesis from its own file or from a receipt.
fn open_genesis(file: &Path, chain: ChainId) -> Result<(TrustedGenesis, Topics), Failure> {
    let bytes = files::read(file, RECEIPT_BYTES_MAX)?;
    let genesis = match decode_canonical::<Receipt>(&bytes) {
        Ok(receipt) => TrustedGenesis::open(receipt.genesis.as_slice(), chain, &Fast),
        Err(refusal) if refusal.code == Code::ProtocolTooNew => Err(refusal),
        Err(_) => TrustedGenesis::open(&bytes, chain, &Fast),
    };
    let genesis =
        genesis.map_err(|refusal| Failure::refused(format!("refused: {}", file.display()), refusal))?;
    let topics = Topics::new(&genesis);
    Ok((genesis, topics))
}

/// Lists the segments of a folder, oldest first.
fn segments(folder: &Path) -> Result<Vec<PathBuf>, Failure> {
    let listed =
        std::fs::read_dir(folder).and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
    let mut paths: Vec<PathBuf> = listed.map_err(|error| Failure::file(folder, &error))?;
    paths.retain(|path| path.extension().is_some_and(|extension| extension == SEGMENT_EXTENSION));
    paths.sort();
    Ok(paths)
}

/// Streams a file of any size, and calls `take` for each record.
fn for_each_record(path: &Path, mut take: impl FnMut(SavedRecord)) -> Result<(), Failure> {
    let failed = |error| Failure::file(path, &error);
    let refused = |refusal| Failure::refused(format!("refused: {}", path.display()), refusal);
    let mut file = File::open(path).map_err(failed)?;
    let mut bytes = Vec::new();
    while file.by_ref().take(READ_BYTES).read_to_end(&mut bytes).map_err(failed)? > 0 {
        let mut rest = bytes.as_slice();
        while let Some(record) = SavedRecord::next(&mut rest).map_err(refused)? {
            take(record);
        }
        bytes = rest.to_vec();
    }
    if !bytes.is_empty() {
        return Err(refused(Refusal::new(Code::WireMalformed, "the file ends in the middle of a record")));
    }
    Ok(())
}

fn show_progress(verb: &str, file: &Path) {
    if std::io::stderr().is_terminal() {
        eprintln!("{verb} {}", file.display());
    }
}
