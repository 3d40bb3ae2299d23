//! The three places of a node, for one process at a time; what is missing is made by the rules of a loss.

use std::fs::{self, File, OpenOptions};
use std::io::ErrorKind::NotFound;
use std::path::{Path, PathBuf};
use std::{fs, io};

use cybermesh_consensus::record::Writer;
use cybermesh_executor::genesis::GenesisState;
use cybermesh_executor::rows::{Space, keys};
use cybermesh_proto::Code;
use cybermesh_state::{
    FoundRecord, InitialState, InstanceId, MemoryBudget, Owner, PayloadStore, RecordFile, StateError,
    StateStore,
};

use super::Home;
use super::layout::{self, AUDIT, Data, Readers};
use crate::audit::{Log, Rotation};
use crate::setup::SetupError;

/// 64 bytes: an instance is 32 hex digits.
const INSTANCE_BYTES_MAX: usize = 64;
const MIB: u64 = 1024 * 1024;

/// The places, open.
pub struct Stores {
    /// The file of the safety record.
    pub record: RecordFile,
    /// What stood in it.
    pub found: FoundRecord,
    /// Batches, blocks, certificates.
    pub payload: PayloadStore,
    /// The state.
    pub state: StateStore,
    /// Whether a store was lost.
    pub lost: LostStoreMarker,
    /// To be kept as long as the process works here.
    pub lock: HomeLock,
}

/// That no other process works on this home. The system lets go of it when the process ends, however it ends.
#[derive(Debug)]
pub struct HomeLock(#[expect(dead_code, reason = "its existence is the lock")] File);

impl Home {
    /// Takes the home for this process and opens its places.
    pub fn stores(&self) -> Result<Stores, SetupError> {
        let data = Data::of(&self.folder);
        layout::make_folder(&data.folder)?;
        let lock = lock(&data)?;
        let lost = LostStoreMarker::at(&data.lost);
        check_pair(&data)?;
        let owner = Owner { chain: self.genesis.chain(), instance: instance(&data)? };
        let refused = |path: &Path, error| refused(path, &error, &owner);
        if !data.safety.join("safety.owner").exists() {
            RecordFile::create_after_loss(&data.safety, &owner)
                .map_err(|error| refused(&data.safety, error))?;
        }
        let (record, found) =
            RecordFile::open(&data.safety, &owner).map_err(|error| refused(&data.safety, error))?;
        // While the marker stands, nothing was ever said upon a store: it is made, not lost.
        let never_signed = found.first_boot && found.bytes.is_empty();
        let missing = !data.payload.exists() || !data.state.exists();
        if missing && !never_signed {
            lost.mark()?;
        }
        let memory = self.memory();
        if !data.payload.exists() {
            PayloadStore::create(&data.payload, &owner, &memory)
                .map_err(|error| refused(&data.payload, error))?;
        }
        if !data.state.exists() {
            self.create_genesis_state(&data.state, &owner, &memory)?;
        }
        let payload = PayloadStore::open(&data.payload, &owner, &memory)
            .map_err(|error| refused(&data.payload, error))?;
        let singletons = singletons();
        let state = StateStore::open(&data.state, &owner, &memory, &singletons.each_ref().map(Vec::as_slice))
            .map_err(|error| refused(&data.state, error))?;
        if !contains_last_voted_block(&found, &payload, &state)
            .map_err(|error| refused(&data.payload, error))?
        {
            lost.mark()?;
        }
        Ok(Stores { record, found, payload, state, lost, lock })
    }

    /// What a start would refuse about the stores. Changes nothing, and keeps others off as long as it looks.
    pub fn check_stores(&self) -> Result<(), SetupError> {
        let data = Data::of(&self.folder);
        let _lock = data.lock.exists().then(|| lock(&data)).transpose()?;
        check_pair(&data)?;
        let Some(instance) = read_instance(&data)? else { return Ok(()) };
        let (owner, memory) = (Owner { chain: self.genesis.chain(), instance }, self.memory());
        RecordFile::check(&data.safety, &owner).map_err(|error| refused(&data.safety, &error, &owner))?;
        if data.payload.exists() {
            PayloadStore::check(&data.payload, &owner, &memory)
                .map_err(|error| refused(&data.payload, &error, &owner))?;
        }
        if data.state.exists() {
            let singletons = singletons();
            StateStore::check(&data.state, &owner, &memory, &singletons.each_ref().map(Vec::as_slice))
                .map_err(|error| refused(&data.state, &error, &owner))?;
        }
        let audit = self.folder.join(AUDIT);
        match OpenOptions::new().read(true).append(true).open(&audit) {
            Err(error) if error.kind() != NotFound => Err(SetupError::file(&audit, &error)),
            _ => Ok(()),
        }
    }

    /// The node's own log, for the one process that has the stores.
    pub fn audit(&self) -> Result<Log, SetupError> {
        let path = self.folder.join(AUDIT);
        let audit = &self.config.audit;
        let rotation =
            Rotation { file_bytes: audit.file_mib.get() * MIB, files_kept: audit.files_kept.get() };
        Log::open(&path, rotation).map_err(|error| SetupError::file(&path, &error))
    }

    fn memory(&self) -> MemoryBudget {
        let bytes = |mib: u64| usize::try_from(mib.saturating_mul(MIB)).unwrap_or(usize::MAX);
        let storage = &self.config.storage;
        MemoryBudget::new(bytes(storage.cache_mib.get()), bytes(storage.buffer_mib.get()))
    }

    fn create_genesis_state(
        &self,
        path: &Path,
        owner: &Owner,
        memory: &MemoryBudget,
    ) -> Result<(), SetupError> {
        let first = GenesisState::new(&self.genesis).map_err(|error| {
            SetupError::new(Code::ConfigHome, "the genesis has no first state", error.to_string())
        })?;
        let block = self.genesis.genesis().first_header().id();
        let first =
            InitialState { writes: &first.writes, tree: &first.tree, block, quarantines: &[], due: None };
        StateStore::create(path, owner, memory, &first).map_err(|error| refused(path, &error, owner))
    }
}

/// The payload store is not missing alone.
fn check_pair(data: &Data) -> Result<(), SetupError> {
    if data.payload.exists() || !data.state.exists() {
        return Ok(());
    }
    // The newest applied block is read from the payload store: beside an empty one no start would come to its end.
    let what = format!("{} is missing while {} is there", data.payload.display(), data.state.display());
    let note = format!("move {} away too; the node fetches everything again", data.state.display());
    Err(SetupError::new(Code::ConfigHome, what, note))
}

/// Makes the name of a new installation and its empty safety record, with the marker of a first boot.
pub(super) fn init_data(home: &Path, chain: cybermesh_proto::ChainId) -> Result<(), SetupError> {
    let data = Data::of(home);
    layout::make_folder(&data.folder)?;
    let owner = Owner { chain, instance: new_instance()? };
    RecordFile::create(&data.safety, &owner).map_err(|error| refused(&data.safety, &error, &owner))?;
    write_instance(&data, owner.instance)
}

fn lock(data: &Data) -> Result<HomeLock, SetupError> {
    let open = fs::OpenOptions::new().write(true).create(true).truncate(false).open(&data.lock);
    let file = open.map_err(|error| SetupError::file(&data.lock, &error))?;
    match file.try_lock() {
        Ok(()) => Ok(HomeLock(file)),
        Err(fs::TryLockError::WouldBlock) => {
            let what = format!("{} is in use", data.folder.display());
            Err(SetupError::new(Code::ConfigHome, what, "another process runs on this home"))
        }
        Err(fs::TryLockError::Error(error)) => Err(SetupError::file(&data.lock, &error)),
    }
}

/// The name of this installation. Only a folder that holds nothing at all gets a new one.
fn instance(data: &Data) -> Result<InstanceId, SetupError> {
    if let Some(instance) = read_instance(data)? {
        return Ok(instance);
    }
    // The mark first: after a crash in between, all is still known to be lost.
    LostStoreMarker::at(&data.lost).mark()?;
    let instance = new_instance()?;
    write_instance(data, instance)?;
    Ok(instance)
}

/// The name that stands there; none where nothing does.
fn read_instance(data: &Data) -> Result<Option<InstanceId>, SetupError> {
    if data.instance.exists() {
        let bytes = layout::read(&data.instance, INSTANCE_BYTES_MAX)?;
        let text = std::str::from_utf8(&bytes).unwrap_or_default().trim();
        let number = u128::from_str_radix(text, 16).ok().filter(|_| text.len() == 32);
        return number.map(|number| Some(InstanceId(number.to_be_bytes()))).ok_or_else(|| {
            let what = format!("{} is damaged", data.instance.display());
            SetupError::new(Code::ConfigHome, what, "it should have 32 hex digits")
        });
    }
    for path in [&data.safety, &data.payload, &data.state] {
        if path.exists() {
            let what = format!("{} is missing", data.instance.display());
            let note = format!("without it, nobody knows whose {} is", path.display());
            return Err(SetupError::new(Code::ConfigHome, what, note));
        }
    }
    Ok(None)
}

/// Rows whose copy is compared with the tree.
fn singletons() -> [Vec<u8>; 2] {
    [Space::Parameters, Space::Logs].map(keys::single)
}

fn new_instance() -> Result<InstanceId, SetupError> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).map_err(|error| {
        SetupError::new(Code::ConfigHome, "the system gives no randomness", error.to_string())
    })?;
    Ok(InstanceId(bytes))
}

fn write_instance(data: &Data, instance: InstanceId) -> Result<(), SetupError> {
    let text = format!("{:032x}\n", u128::from_be_bytes(instance.0));
    layout::write_new(&data.instance, text.as_bytes(), Readers::All)
}

/// A vote leaves only when its block is on disk. Where the block is neither there nor decided, the payload store is an
/// older copy.
fn contains_last_voted_block(
    found: &FoundRecord,
    payload: &PayloadStore,
    state: &StateStore,
) -> Result<bool, StateError> {
    let record = Writer::open(&found.bytes).0;
    let Some(vote) = record.and_then(|record| record.last_vote) else {
        return Ok(true);
    };
    let decided = vote.statement.height <= state.reader().newest().height;
    Ok(decided || payload.block(&vote.statement.block)?.is_some())
}

/// What a store says, as a person can act on it.
fn refused(path: &Path, error: &StateError, owner: &Owner) -> SetupError {
    let remedy = "move it away, and the node fetches everything from the others";
    let path = path.display();
    let (what, note) = match error {
        StateError::Mismatch { what, found, .. } if what.starts_with("the owner of") => {
            let ours = found.trim_matches('"').starts_with(&owner.chain.to_string());
            let whose = if ours { "of another installation" } else { "of another chain" };
            (format!("{path} is {whose}"), remedy.to_owned())
        }
        StateError::Mismatch { .. } | StateError::Damaged { .. } | StateError::Tree(_) => {
            (format!("{path} is damaged"), format!("{error}; {remedy}"))
        }
        // The database's own word for bytes that are not as it wrote them.
        StateError::Disk { cause, .. } if cause.starts_with("Corruption") => {
            (format!("{path} is damaged"), format!("{error}; {remedy}"))
        }
        StateError::Missing { .. } => (format!("{path} holds no store"), remedy.to_owned()),
        _ => (format!("{path} cannot be opened"), error.to_string()),
    };
    SetupError::new(Code::ConfigHome, what, note)
}

/// Whether a store was lost, durably.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LostStoreMarker {
    path: PathBuf,
}

impl LostStoreMarker {
    pub(super) fn at(path: &Path) -> Self {
        Self { path: path.to_owned() }
    }

    /// Whether the mark stands.
    #[must_use]
    pub fn is_set(&self) -> bool {
        self.path.exists()
    }

    /// Sets the mark, and says so; on disk when this returns.
    pub(super) fn mark(&self) -> Result<(), SetupError> {
        if self.is_set() {
            // It may have been written right before a loss of power.
            return layout::sync_folder_of(&self.path).map_err(|error| SetupError::file(&self.path, &error));
        }
        // First: a node that dies in between finds the mark, and would say nothing.
        tracing::warn!(
            event = "store_lost",
            remedy = "none: it fetches what it lacks, and does not vote until then"
        );
        layout::write_new(
            &self.path,
            b"a store was lost; removed when everything is held again\n",
            Readers::All,
        )
    }

    /// Takes the mark away, durably: only when the core says that everything is held again.
    pub fn clear(&self) -> io::Result<()> {
        match fs::remove_file(&self.path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            Ok(()) | Err(_) => layout::sync_folder_of(&self.path),
        }
    }
}
