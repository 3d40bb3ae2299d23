//! The store detects external corruption at startup or on the first read, and never returns corrupt data.

use std::fs;
use std::path::{Path, PathBuf};

use cybermesh_blocks::{BlockShape, TENANT, TestBlock};
use cybermesh_fixtures::rng::Rng;
use cybermesh_model::view::View as _;
use cybermesh_proto::Height;
use cybermesh_state::store::Log;
use cybermesh_state::{StateError, StateStore, Store, Version, damage};

use crate::common::{TestDir, memory, owner};

const BLOCKS: usize = 12;

/// Runs every query and compares the results with the committed blocks. A store error is returned, while a
/// wrong value panics.
fn read_everything(mut store: StateStore, blocks: &[TestBlock]) -> Result<(), StateError> {
    store.restore_from(Height::ZERO)?;
    let reader = store.reader();
    let newest = reader.newest().height;
    reader.consensus_context()?;
    read_state(&reader.at(Height::ZERO)?)?;
    for block in blocks.iter().take(newest.get() as usize) {
        let applied = &block.applied;
        let height = applied.decision.height;
        assert_eq!(reader.decision(height)?.as_ref(), Some(&applied.decision));
        assert_eq!(reader.header(height)?.as_ref(), Some(&block.header));
        assert_eq!(reader.heads(height)?, applied.heads);
        let outcomes: Vec<_> = reader.items(height)?.iter().map(|item| item.outcome).collect();
        assert_eq!(outcomes, applied.items.iter().map(|item| item.outcome).collect::<Vec<_>>());
        let sent: Vec<_> = reader.outbox(height)?.into_iter().map(|leaf| leaf.row).collect();
        assert_eq!(sent, applied.outbound);
        for item in &applied.items {
            assert_eq!(reader.positions_of(&item.id)?.len(), 1);
            if let Some(found_by) = &item.search_keys {
                assert!(
                    !reader
                        .own_lookup()
                        .by_correlation_id(TENANT, &found_by.correlation, None, 100)?
                        .positions
                        .is_empty()
                );
            }
        }
        let version = reader.at(height)?;
        for (key, value) in &applied.writes {
            assert_eq!(&version.get(key)?, value);
            reader.get(key)?;
        }
        read_state(&version)?;
        for log in [Log::Audit, Log::History] {
            let size = reader.log_size(log);
            for index in 0..size {
                reader.inclusion(log, index, size)?;
            }
        }
    }
    reader.count_rows("runs")?;
    let events = cybermesh_blocks::find_all(reader, &cybermesh_blocks::all_events(reader))?;
    assert_eq!(events.len() as u64, 11 * newest.get());
    reader.audit_leaves(0, 1000)?;
    Ok(())
}

/// Reads and proves every subject's row.
fn read_state(version: &Version) -> Result<(), StateError> {
    for key in (0..40).map(cybermesh_blocks::key) {
        let proof = version.proof(&key).unwrap();
        assert_eq!(proof.value.map(|value| value.as_slice().to_vec()), version.get(&key)?);
        version.first(&key, &[0xff])?;
    }
    Ok(())
}

/// Returns a closed store whose write-ahead log has all blocks, and these blocks.
fn closed_store() -> (TestDir, Vec<TestBlock>) {
    closed_store_with(|_| {})
}

/// Returns a closed store in which half of the index is a run.
fn closed_store_with_index() -> (TestDir, Vec<TestBlock>) {
    closed_store_with(|store| {
        store.reader().flush_index().unwrap();
        store.compact().unwrap();
    })
}

fn closed_store_with(halfway: impl Fn(&StateStore)) -> (TestDir, Vec<TestBlock>) {
    let dir = TestDir::new(30);
    let mut store = dir.open();
    let shape = BlockShape { items: 12, rows: 8, subjects: 40, ..BlockShape::default() };
    let mut blocks = Vec::new();
    for _ in 0..BLOCKS {
        let generated = cybermesh_blocks::next_block(store.reader(), &owner(), &shape).unwrap();
        store.commit(&generated.commit()).unwrap();
        blocks.push(generated);
        if blocks.len() == BLOCKS / 2 {
            halfway(&store);
        }
    }
    (dir, blocks)
}

fn files(path: &Path, wanted: impl Fn(&str) -> bool) -> Vec<PathBuf> {
    let mut files: Vec<_> = fs::read_dir(path)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| wanted(path.file_name().unwrap().to_str().unwrap()))
        .filter(|path| fs::metadata(path).unwrap().len() > 0)
        .collect();
    files.sort();
    files
}

/// Opens the store, reads all its data, and returns whether it reported an error.
fn detects_corruption(dir: &TestDir, blocks: &[TestBlock], min_height: u64) -> bool {
    let store: StateStore = match dir.try_open() {
        Ok(store) => store,
        Err(error) => {
            assert!(!error.to_string().is_empty());
            return true;
        }
    };
    let height = store.reader().newest().height;
    assert!(height >= Height::new(min_height), "the store opened at height {height}, below {min_height}");
    read_everything(store, blocks).is_err()
}

#[test]
fn corrupt_value_is_detected_in_every_family() {
    let (dir, blocks) = closed_store_with_index();
    // Only large blocks have rows in `parts`. The tests of the scrub and of the search damage those.
    for family in Store::State.families().filter(|family| *family != "parts") {
        let rows = dir.open().reader().count_rows(family).unwrap();
        assert!(rows > 0, "family {family} is empty");
        for row in [0, rows / 2, rows - 1] {
            // Only the scrub, and a start after a rollback, read the entries that a run has too.
            if family == "unindexed" && row < rows / 2 {
                continue;
            }
            let undo = cybermesh_state::damage::corrupt(dir.path(), family, row).unwrap();
            assert!(
                detects_corruption(&dir, &blocks, BLOCKS as u64),
                "row {row} of {family} was changed and served"
            );
            undo.undo(&dir.path()).unwrap();
        }
    }
    read_everything(dir.open(), &blocks).unwrap();
}

#[test]
fn corrupt_table_file_is_never_served() {
    let (dir, blocks) = closed_store_with_index();
    let store = dir.open();
    store.compact().unwrap();
    drop(store);
    let tables = files(&dir.path(), |name| name.ends_with(".sst"));
    assert!(tables.len() >= 15, "expected a table file for each family: {tables:?}");
    let mut random = Rng::new(11);
    let mut found_at = 0;
    for table in &tables {
        // An open store compacts in the background, and may replace a table. Each attempt therefore uses a copy.
        let is_detected = |content: Option<&[u8]>| {
            let copy = TestDir::copy(&dir);
            let file = copy.path().join(table.file_name().unwrap());
            match content {
                Some(bytes) => fs::write(file, bytes).unwrap(),
                None => fs::remove_file(file).unwrap(),
            }
            detects_corruption(&copy, &blocks, BLOCKS as u64)
        };

        let valid = fs::read(table).unwrap();
        for _ in 0..6 {
            let mut bytes = valid.clone();
            let at = random.below(bytes.len() as u64) as usize;
            bytes[at] ^= 1 << random.below(8);
            // A flip in unused bytes (padding, statistics) may go undetected, but it must not change any
            // result.
            found_at += usize::from(is_detected(Some(&bytes)));
        }
        assert!(is_detected(Some(&valid[..valid.len() / 2])), "the truncation of {table:?} was not detected");
        assert!(is_detected(None), "the deletion of {table:?} was not detected");
    }
    assert!(found_at * 2 > tables.len() * 6, "only {found_at} bit flips were detected");
    assert!(!detects_corruption(&dir, &blocks, BLOCKS as u64));
}

#[test]
fn corrupt_manifest_is_detected_or_harmless() {
    let (dir, blocks) = closed_store();
    dir.open().compact().unwrap();
    let manifests = files(&dir.path(), |name| name.starts_with("MANIFEST"));
    let mut random = Rng::new(12);
    let mut refused = 0;
    for manifest in &manifests {
        let valid = fs::read(manifest).unwrap();
        for _ in 0..40 {
            let mut bytes = valid.clone();
            let at = random.below(bytes.len() as u64) as usize;
            bytes[at] ^= 1 << random.below(8);
            // Opening a store modifies it, so each attempt uses a copy.
            let copy = TestDir::copy(&dir);
            fs::write(copy.path().join(manifest.file_name().unwrap()), &bytes).unwrap();
            refused += usize::from(detects_corruption(&copy, &blocks, BLOCKS as u64));
        }
    }
    assert!(
        refused >= 30 * manifests.len(),
        "only {refused} of {} bit flips were detected",
        40 * manifests.len()
    );
}

#[test]
fn corruption_in_middle_of_wal_is_detected() {
    let (dir, blocks) = closed_store();
    let logs = files(&dir.path(), |name| name.ends_with(".log"));
    let log = logs.last().unwrap();
    let valid = fs::read(log).unwrap();
    let mut random = Rng::new(13);
    let mut refused = 0;
    for _ in 0..60 {
        // The flip avoids the last record, where corruption is indistinguishable from a torn write.
        let at = random.below(valid.len() as u64 * 3 / 4) as usize;
        let mut bytes = valid.clone();
        bytes[at] ^= 1 << random.below(8);
        // Opening a store modifies it, so each attempt uses a copy.
        let copy = TestDir::copy(&dir);
        fs::write(copy.path().join(log.file_name().unwrap()), &bytes).unwrap();
        refused += usize::from(detects_corruption(&copy, &blocks, BLOCKS as u64));
    }
    assert_eq!(refused, 60, "corruption in the middle of the write-ahead log was not detected");
}

#[test]
fn truncated_wal_yields_only_complete_blocks() {
    let (dir, blocks) = closed_store();
    let logs = files(&dir.path(), |name| name.ends_with(".log"));
    let log = logs.last().unwrap();
    let valid = fs::read(log).unwrap();
    let mut heights = std::collections::BTreeSet::new();
    for part in 0..40 {
        // Opening a store modifies it, so each attempt uses a copy.
        let copy = TestDir::copy(&dir);
        let kept = valid.len() * part / 40;
        fs::write(copy.path().join(log.file_name().unwrap()), &valid[..kept]).unwrap();
        let store = copy.open();
        heights.insert(store.reader().newest().height);
        read_everything(store, &blocks).unwrap();
    }
    assert!(heights.len() > 5, "{heights:?}");
}

#[test]
fn missing_family_fails_open() {
    let (dir, _) = closed_store();
    damage::drop_family(&dir.path(), "audit").unwrap();
    assert!(matches!(dir.try_open(), Err(StateError::Disk { .. })));
}

#[test]
fn row_above_newest_height_fails_open() {
    let (dir, _) = closed_store();
    damage::forge_above(&dir.path(), Height::new(BLOCKS as u64 + 1)).unwrap();
    assert!(matches!(dir.try_open(), Err(StateError::Damaged { .. })));
}

#[test]
fn store_of_another_format_is_refused_unchanged() {
    let (dir, _) = closed_store();
    let contents = || files(&dir.path(), |_| true).into_iter().map(|file| (fs::read(&file).unwrap(), file));
    let refused = |error: StateError| {
        let before: Vec<_> = contents().collect();
        assert_eq!(StateStore::check(&dir.path(), &owner(), &memory()), Err(error.clone()));
        assert_eq!(dir.try_open().err(), Some(error));
        assert!(contents().eq(before), "the refusal changed a file");
    };
    let (store, file) = ("state store", dir.path().join("FORMAT"));
    assert_eq!(fs::read_to_string(&file).unwrap(), "1\nprotocol 1\n");
    for (format, protocol) in [(2, 2), (31, 40)] {
        fs::write(&file, format!("{format}\nprotocol {protocol}\na later line\n")).unwrap();
        refused(StateError::TooNew { store, format, protocol });
    }
    fs::remove_file(&file).unwrap();
    assert!(matches!(dir.try_open().err(), Some(StateError::Disk { .. })));
}
