//! Tests of the local store. `make test ONLY=forward::logs` tests Redis.

use std::fs;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::sync::Mutex;

use serde_json::json;
use tempfile::TempDir;

use super::*;

struct Local {
    _directory: TempDir,
    path: PathBuf,
    store: PersonStore,
}

impl Local {
    /// Creates a store without the sweeping thread, so that each test decides when leftovers go.
    fn new(persons_max: u64) -> Self {
        let directory = TempDir::new().unwrap();
        let path = directory.path().join("persons");
        DirectoryBackend(path.clone()).create().unwrap();
        let settings = PersonSettings {
            persons_max,
            ..PersonSettings::default()
        };
        Self {
            store: PersonStore::existing(&settings, directory.path()).unwrap(),
            path,
            _directory: directory,
        }
    }

    fn pseudonym(&self, name: &str) -> Option<String> {
        self.store
            .secrets("acme", &[name.to_owned()])
            .unwrap()
            .remove(0)
            .map(|secret| secret.pseudonym())
    }

    fn name(&self, pseudonym: &str) -> Option<String> {
        self.store
            .by_pseudonym("acme", pseudonym)
            .unwrap()
            .map(|person| person.name)
    }

    fn file(&self, name: &str) -> PathBuf {
        self.path.join(key('n', "acme", name))
    }

    fn overwrite(&self, name: &str, offset: u64, bytes: &[u8]) {
        fs::File::options()
            .write(true)
            .open(self.file(name))
            .unwrap()
            .write_all_at(bytes, offset)
            .unwrap();
    }

    fn expiry_ms(&self, name: &str) -> u64 {
        u64::from_be_bytes(*fs::read(self.file(name)).unwrap().first_chunk().unwrap())
    }

    fn contains(&self, part: &[u8]) -> bool {
        let mut files = fs::read_dir(&self.path)
            .unwrap()
            .map(|file| fs::read(file.unwrap().path()).unwrap());
        files.any(|bytes| bytes.windows(part.len()).any(|window| window == part))
    }

    fn sweep(&self) {
        DirectoryBackend(self.path.clone()).sweep().unwrap();
    }
}

#[test]
fn spellings_of_a_name_share_one_private_secret_within_a_tenant() {
    let local = Local::new(10);
    let pseudonym = local.pseudonym(" Alice").unwrap();
    assert_eq!(local.pseudonym("ALICE ").unwrap(), pseudonym);
    assert_eq!(local.name(&pseudonym).unwrap(), "alice");
    assert!(local.store.by_name("other", "alice").unwrap().is_none());
    assert!(
        local
            .store
            .by_pseudonym("other", &pseudonym)
            .unwrap()
            .is_none()
    );
    let modes = [local.path.clone(), local.file("alice")]
        .map(|path| fs::metadata(path).unwrap().mode() & 0o777);
    assert_eq!(modes, [0o700, 0o600]);
    let long = local.pseudonym(&"€".repeat(500)).unwrap();
    assert_eq!(local.name(&long).unwrap(), "€".repeat(85));
}

#[test]
fn concurrent_writers_agree_on_each_secret_and_keep_the_limit() {
    let local = Local::new(20);
    // Each call opens the lock anew, so threads exclude each other as processes do.
    let write = || {
        (0..30)
            .map(|number| local.pseudonym(&format!("user-{number}")))
            .collect::<Vec<_>>()
    };
    let results = std::thread::scope(|scope| {
        [(); 4]
            .map(|()| scope.spawn(write))
            .map(|thread| thread.join().unwrap())
    });
    assert!(results.iter().all(|result| *result == results[0]));
    assert_eq!(results[0].iter().flatten().count(), 20);
}

#[test]
fn full_store_serves_known_names_and_commands_and_has_room_after_an_erasure() {
    let local = Local::new(1);
    let alice = local.pseudonym("alice");
    assert_eq!(
        (local.pseudonym("bob"), local.pseudonym("alice")),
        (None, alice)
    );
    assert!(!local.contains(b"bob"));
    local.store.erase("acme", Some("alice")).unwrap();
    assert!(local.pseudonym("bob").is_some());
    let carol = local.store.retain("acme", "carol", KEEP_MAX).unwrap();
    assert_eq!(local.name(&carol.pseudonym()).unwrap(), "carol");
}

#[test]
fn zeroed_torn_or_half_linked_entry_is_no_entry_and_is_swept() {
    let damages: [fn(&Local); 4] = [
        |local| local.overwrite("alice", 8, &[0; 64]),
        |local| local.overwrite("alice", 50, b"torn"),
        |local| fs::write(local.file("alice"), "").unwrap(),
        |local| fs::remove_file(local.file("alice")).unwrap(),
    ];
    for damage in damages {
        let local = Local::new(10);
        let old = local.pseudonym("alice").unwrap();
        damage(&local);
        assert_eq!(local.name(&old), None);
        let new = local.pseudonym("alice").unwrap();
        local.sweep();
        assert_eq!(
            (local.name(&old), local.name(&new)),
            (None, Some("alice".into()))
        );
        assert_eq!(fs::read_dir(&local.path).unwrap().count(), 3);
    }
}

#[test]
fn use_renews_a_secret_but_never_shortens_it_and_the_sweep_destroys_an_expired_one() {
    let local = Local::new(2);
    let (alice, soon_ms) = (
        local.pseudonym("alice").unwrap(),
        cybermesh_service::time::now_ms() + 86_400_000,
    );
    local.overwrite("alice", 0, &soon_ms.to_be_bytes());
    local.pseudonym("alice");
    assert!(local.expiry_ms("alice") > soon_ms);
    local.store.retain("acme", "bob", KEEP_MAX).unwrap();
    let far_ms = local.expiry_ms("bob");
    local.pseudonym("bob");
    assert_eq!(local.expiry_ms("bob"), far_ms);

    local.overwrite("alice", 0, &1_u64.to_be_bytes());
    assert_eq!((local.name(&alice), local.pseudonym("carol")), (None, None));
    local.sweep();
    assert!(!local.contains(b"alice") && local.contains(b"bob"));
    assert!(local.pseudonym("carol").is_some());
}

#[test]
fn erasure_leaves_neither_name_nor_secret_and_stays_pending_until_it_is_recorded() {
    let local = Local::new(10);
    let secret = local.store.retain("acme", "alice", KEEP_MAX).unwrap();
    let bob = local.pseudonym("bob").unwrap();
    let inode = fs::File::open(local.file("alice")).unwrap();
    assert!(local.contains(secret.expose()));
    assert_eq!(
        local.store.erase("acme", Some("Alice")).unwrap(),
        [secret.pseudonym()]
    );
    assert!(
        !local.contains(secret.expose())
            && !local.contains(b"alice")
            && !local.file("alice").exists()
    );
    assert!(
        std::io::read_to_string(inode)
            .unwrap()
            .bytes()
            .all(|byte| byte == 0)
    );
    assert_eq!(local.name(&bob).unwrap(), "bob");

    assert_eq!(
        local.store.erase("acme", None).unwrap(),
        [secret.pseudonym()]
    );
    assert!(local.store.erase("other", None).unwrap().is_empty());
    local.store.recorded("acme", &secret.pseudonym()).unwrap();
    assert!(local.store.erase("acme", None).unwrap().is_empty());
    assert_ne!(local.pseudonym("alice").unwrap(), secret.pseudonym());
}

#[test]
fn erasure_that_crashed_after_its_note_is_completed_also_in_a_copy_without_links() {
    let local = Local::new(10);
    let alice = local.pseudonym("alice").unwrap();
    fs::copy(local.file("alice"), local.path.join("copy")).unwrap();
    fs::rename(local.path.join("copy"), local.file("alice")).unwrap();
    local.sweep();
    assert_eq!(local.name(&alice).unwrap(), "alice");
    fs::write(
        local.path.join(format!("{}{alice}", key('e', "acme", ""))),
        "",
    )
    .unwrap();
    assert_eq!(local.store.erase("acme", None).unwrap(), [alice]);
    assert!(!local.contains(b"alice"));
}

#[test]
fn missing_store_is_an_error_and_not_an_erasure() {
    let directory = TempDir::new().unwrap();
    let store = PersonStore::existing(&PersonSettings::default(), directory.path()).unwrap();
    assert_eq!(
        store.by_name("acme", "alice").err().unwrap().refusal_code(),
        Some(Code::PersonStore)
    );
    assert!(store.retain("acme", "alice", KEEP_MAX).is_err());
    let _gateway = PersonStore::open(&PersonSettings::default(), directory.path()).unwrap();
    assert!(store.by_name("acme", "alice").unwrap().is_none());
}

#[test]
fn restored_name_has_no_invisible_character_and_is_not_translated_again() {
    let local = Local::new(10);
    let alice = local.pseudonym("alice").unwrap();
    let forger = local
        .pseudonym(&format!("a\n\u{202e}\u{200b}{alice}"))
        .unwrap();
    let unknown = format!("p-{} p-é", "0".repeat(24));
    let mut record =
        json!({ "title": [format!("{forger} and {alice}, {unknown}")], "data": { "user": alice } });
    Names::new(Some(&local.store))
        .restore("acme", &mut record)
        .unwrap();
    assert_eq!(
        record,
        json!({ "title": [format!("a???{alice} and alice, {unknown}")], "data": { "user": alice } })
    );
}

/// A directory that records the number of keys in each read.
struct Recording {
    directory: DirectoryBackend,
    reads: Mutex<Vec<usize>>,
}

impl Backend for Recording {
    fn obtain(
        &self,
        candidates: Vec<Entry>,
        keep_ms: u64,
        limit: u64,
    ) -> BackendResult<Vec<Option<Entry>>> {
        self.directory.obtain(candidates, keep_ms, limit)
    }

    fn get(&self, key: &str) -> BackendResult<Option<Entry>> {
        self.reads.lock().unwrap().push(1);
        self.directory.get(key)
    }

    fn get_all(&self, keys: &[String]) -> BackendResult<Vec<Option<Entry>>> {
        self.reads.lock().unwrap().push(keys.len());
        self.directory.get_all(keys)
    }

    fn erase(&self, tenant: &str, name: Option<&str>) -> BackendResult<Vec<String>> {
        self.directory.erase(tenant, name)
    }

    fn remove_note(&self, tenant: &str, pseudonym: &str) -> BackendResult<()> {
        self.directory.remove_note(tenant, pseudonym)
    }
}

#[test]
fn thousands_of_invented_pseudonyms_take_few_requests() {
    let mut local = Local::new(10);
    let alice = local.pseudonym("alice").unwrap();
    let recording = Arc::new(Recording {
        directory: DirectoryBackend(local.path.clone()),
        reads: Mutex::default(),
    });
    local.store.backend = recording.clone();

    let invented: Vec<_> = (0..2500).map(|number| format!("p-{number:024x}")).collect();
    let mut record = json!([alice, invented, invented.join(" ")]);
    Names::new(Some(&local.store))
        .restore("acme", &mut record)
        .unwrap();

    assert_eq!(record, json!(["alice", invented, invented.join(" ")]));
    assert_eq!(*recording.reads.lock().unwrap(), [1024, 1024, 453]);
}
