//! Tests the way from a record to its encrypted event, with a real store.

use std::path::Path;

use cybermesh_client::Cluster;
use cybermesh_kafka::source::Record;
use cybermesh_keys::{KeyRole, KeySet, ReaderKeys};
use cybermesh_proto::event::BareEvent;
use cybermesh_proto::keys::Algorithm;
use cybermesh_proto::limits::EVENT_BYTES_MAX;
use cybermesh_proto::{ChainId, Digest};
use cybermesh_stores::persons::PersonSettings;
use serde_json::json;
use tempfile::TempDir;

use super::*;
use crate::{Mapping, Settings, Survey};

const SSHD: &str = "preset = 'sshd'\nperson = true";
const EVENT: &str =
    "[source.event]\ntype = 'A.B.v1'\nentity_kind = 'user'\nentity_value = '${record.user}'
    severity_id = 1\nconfidence_bp = 1\ncreated_at = '${record.time}'\n";
const PRODUCER_KID: Kid = Kid(Digest::ZERO);

fn parse(source: &str) -> Result<Mapping, Refusal> {
    let top =
        "network = 'n'\ntenant = 't'\nencrypt_for = 'soc'\n[[source]]\nfile = 'log'\nnumber = 1";
    Ok(Settings::parse(&format!("{top}\n{source}"))?
        .direct
        .remove(0)
        .mapping)
}

fn login(user: &str) -> String {
    format!("Sep 21 16:13:20 web sshd[7]: Invalid user {user} from 203.0.113.7 port 22")
}

fn record(value: impl ToString) -> Record {
    Record {
        value: Some(value.to_string().into()),
        time_ms: now_ms(),
        ..Record::default()
    }
}

/// A process of the gateway. Its reader has keys for yesterday, today and tomorrow.
struct Process {
    keys: ReaderKeys,
    readers: BTreeMap<String, Reader>,
    directory: TempDir,
    encryptor: Encryptor,
}

fn encryptor(directory: &Path, persons_max: u64) -> Encryptor {
    let store = PersonStore::open(
        &PersonSettings {
            persons_max,
            ..PersonSettings::default()
        },
        directory,
    )
    .unwrap();
    let keys = KeySet::from_seeds(KeyRole::Producer, Algorithm::MlDsa44, |_| [1; 32]).unwrap();

    let cluster = Cluster::new(ChainId(Digest::ZERO), Vec::new(), Default::default());
    Encryptor {
        source: "log".into(),
        reader: Some("soc".into()),
        signer: Arc::new(KeySigner {
            keys,
            cluster,
            readers: Vec::new(),
        }),
        shared: Arc::new(Shared::new("t", Some(store), &Registry::new())),
    }
}

impl Process {
    fn new(persons_max: u64) -> Self {
        let (keys, directory) = (
            ReaderKeys::generate(now_ms() - DAY_MS * 3 / 2, 1, 3).unwrap(),
            TempDir::new().unwrap(),
        );
        let reader = Reader {
            name: "soc".into(),
            revision: 1,
            periods: keys.periods(),
        };
        Self {
            keys,
            readers: [("soc".into(), reader)].into(),
            encryptor: encryptor(directory.path(), persons_max),
            directory,
        }
    }

    fn store(&self) -> &PersonStore {
        self.encryptor.shared.store.as_ref().unwrap()
    }

    fn events(&self, mapping: &Mapping, record: &Record) -> Vec<UnsignedEvent> {
        let events = mapping.events(record).unwrap();
        let keys = self
            .encryptor
            .keys(&self.readers, &names(events.iter()))
            .unwrap();
        events
            .into_iter()
            .map(|fields| {
                keys.number(fields, PRODUCER_KID, 64, 1, |_| Ok(()))
                    .unwrap()
            })
            .collect()
    }

    fn event(&self, mapping: &Mapping, record: &Record) -> Event {
        BareEvent::decode(self.events(mapping, record).remove(0).bytes)
            .unwrap()
            .event()
            .clone()
    }

    fn decrypt(&self, event: &Event) -> Result<String, Code> {
        let person = self
            .store()
            .by_pseudonym("t", &event.encryption.as_ref().unwrap().person)
            .unwrap();
        let plaintext = self
            .keys
            .decrypt(event, person.as_ref().map(|person| &person.secret));
        plaintext
            .map(|bytes| String::from_utf8(bytes).unwrap())
            .map_err(|refusal| refusal.code)
    }

    fn pseudonym(&self, name: &str) -> String {
        self.store()
            .by_name("t", name)
            .unwrap()
            .unwrap()
            .secret
            .pseudonym()
    }

    fn waiting(&self, needs: &str) -> i64 {
        self.encryptor
            .shared
            .metrics
            .waiting
            .with_label_values(&["log", needs])
            .get()
    }
}

fn labels(event: &Event) -> String {
    event
        .labels
        .iter()
        .map(|label| format!("{}={}", label.name, label.value))
        .collect::<Vec<_>>()
        .join(" ")
}

#[test]
fn name_becomes_a_pseudonym_and_changes_no_other_field() {
    let process = Process::new(9);
    let mapping = parse(&format!(
        "{SSHD}\n[source.event]\ntitle = 'Failed SSH login as ${{record.user}}'"
    ))
    .unwrap();
    for name in ["Alice", "false", "203", "ssh", "p-000000000000000000000000"] {
        let event = process.event(&mapping, &record(login(name)));
        let pseudonym = process.pseudonym(&name.to_lowercase());
        assert_eq!(event.title, format!("Failed SSH login as {pseudonym}"));
        assert_eq!(
            labels(&event),
            format!(
                "account=invalid detector=sshd failure=connection home=false service=ssh target=web user={pseudonym}"
            )
        );
        assert_eq!(
            (event.entity_value.as_str(), process.decrypt(&event)),
            ("203.0.113.7", Ok(login(name)))
        );
    }
}

#[test]
fn crash_after_making_the_secret_gives_the_same_readable_event() {
    let (mut process, mapping, record) = (
        Process::new(9),
        parse(SSHD).unwrap(),
        record(login("alice")),
    );
    let before = process.event(&mapping, &record);
    process.encryptor = encryptor(process.directory.path(), 9);
    assert_eq!(process.decrypt(&before), Ok(login("alice")));
    assert_eq!(process.event(&mapping, &record), before);
}

#[test]
fn erasure_takes_effect_with_the_next_batch() {
    let (process, mapping, record) = (
        Process::new(9),
        parse(SSHD).unwrap(),
        record(login("alice")),
    );
    let before = process.event(&mapping, &record);
    process.store().erase("t", Some("alice")).unwrap();
    let after = process.event(&mapping, &record);
    assert_ne!(after.labels, before.labels);
    assert_eq!(
        [&before, &after].map(|event| process.decrypt(event)),
        [Err(Code::PayloadErased), Ok(login("alice"))]
    );
}

#[test]
fn full_store_sends_new_names_without_payload_and_keeps_them_apart() {
    let (mut process, mapping) = (Process::new(1), parse(SSHD).unwrap());
    let [ann, bob, eve] =
        ["ann", "bob", "eve"].map(|name| process.event(&mapping, &record(login(name))));
    assert_eq!(
        [&ann, &bob].map(|event| process.decrypt(event)),
        [Ok(login("ann")), Ok(String::new())]
    );
    assert!(bob.labels != eve.labels && process.store().by_name("t", "bob").unwrap().is_none());
    assert_eq!(
        process
            .encryptor
            .shared
            .metrics
            .unstored
            .with_label_values(&["log"])
            .get(),
        2
    );
    let on = |process: &Process, day| {
        process
            .encryptor
            .unstored("bob", day * DAY_MS)
            .unwrap()
            .pseudonym()
    };
    assert_eq!(on(&process, 1), on(&process, 1));
    assert_ne!(on(&process, 1), on(&process, 2));
    process.encryptor = encryptor(process.directory.path(), 1);
    assert_ne!(
        process.event(&mapping, &record(login("bob"))).labels,
        bob.labels
    );
}

#[test]
fn source_gets_no_keys_without_a_usable_reader_or_its_store() {
    let mut process = Process::new(9);
    let code = |process: &Process, readers| {
        process
            .encryptor
            .keys(readers, &["ann".into()])
            .err()
            .and_then(|failure| failure.refusal_code())
    };
    let mut broken = [0; 3].map(|_| process.readers.clone());
    broken[0].clear();
    broken[1].get_mut("soc").unwrap().periods.truncate(1);
    broken[2].get_mut("soc").unwrap().periods[1].key.fill(0xff);
    for readers in &broken {
        assert_eq!(
            (code(&process, readers), process.waiting("reader_key")),
            (Some(Code::ReaderNoKey), 1)
        );
    }
    let (store, away) = (
        process.directory.path().join("persons"),
        process.directory.path().join("away"),
    );
    let readers = std::mem::take(&mut process.readers);
    std::fs::rename(&store, &away).unwrap();
    assert_eq!(code(&process, &readers), Some(Code::PersonStore));
    assert_eq!(
        [
            process.waiting("reader_key"),
            process.waiting("person_store")
        ],
        [0, 1]
    );
    std::fs::rename(&away, &store).unwrap();
    assert_eq!(
        (code(&process, &readers), process.waiting("person_store")),
        (None, 0)
    );
}

#[test]
fn secret_event_gets_no_number_without_keys() {
    for source in [SSHD, "preset = 'sshd'"] {
        let fields = parse(source)
            .unwrap()
            .events(&record(login("ann")))
            .unwrap()
            .remove(0);
        assert_eq!(
            BatchKeys::default()
                .number(fields, PRODUCER_KID, 64, 1, |_| Ok(()))
                .unwrap_err()
                .code,
            Code::ReaderNoKey
        );
    }
}

#[test]
fn time_of_the_event_selects_only_a_near_key_and_no_time_refuses_a_record() {
    let (process, mapping, now) = (Process::new(9), parse(EVENT).unwrap(), now_ms());
    let periods = process.keys.periods();
    let (yesterday, tomorrow, never) = (now - DAY_MS, now + DAY_MS, now + 9 * DAY_MS);
    for (time, time_ms, period) in [
        (tomorrow, now, 2),
        (yesterday, now, 0),
        (tomorrow, yesterday, 0),
        (yesterday, tomorrow, 2),
        (never, yesterday, 0),
        (never, 0, 1),
    ] {
        let event = process.event(
            &mapping,
            &Record {
                time_ms,
                ..record(json!({ "user": "a", "time": time }))
            },
        );
        assert_eq!(
            event.encryption.unwrap().recipient,
            periods[period].recipient().as_bytes()
        );
    }
}

#[test]
fn forged_arrival_and_time_select_no_distant_key() {
    let (mut process, mapping, now) = (Process::new(9), parse(EVENT).unwrap(), now_ms());
    let periods = ReaderKeys::generate(now - DAY_MS * 41 / 2, 1, 30)
        .unwrap()
        .periods();
    process
        .readers
        .get_mut("soc")
        .unwrap()
        .periods
        .clone_from(&periods);
    for (day, selected) in [(0, 20), (12, 20), (14, 14), (21, 21), (23, 20)] {
        let time_ms = periods[day].from_ms + DAY_MS / 2;
        let record = Record {
            time_ms,
            ..record(json!({ "user": "a", "time": time_ms }))
        };
        let event = process.event(&mapping, &record);
        assert_eq!(process.event(&mapping, &record), event);
        assert_eq!(
            event.encryption.unwrap().recipient,
            periods[selected].recipient().as_bytes(),
            "{day}"
        );
    }
}

#[test]
fn misspelt_reader_is_told_the_others() {
    let mut process = Process::new(9);
    process.encryptor.reader = Some("sco".into());
    let refusal = process
        .encryptor
        .keys(&process.readers, &[])
        .err()
        .unwrap()
        .because
        .unwrap();
    assert!(
        refusal
            .note
            .ends_with("the reader sco; the tenant's readers are soc"),
        "{refusal}"
    );
}

#[test]
fn record_without_the_path_of_its_person_is_refused_unless_the_path_is_optional() {
    let mapping = |path: &str| parse(&format!("person = '${{record{path}}}'\n{EVENT}")).unwrap();
    let ann = record(json!({ "user": "ann", "other": null, "more": { "a": ["ann"] } }));
    let note = mapping(".usr").events(&ann).unwrap_err().note;
    assert!(
        note.starts_with("`person` finds no ${record.usr}") && !note.contains("ann"),
        "{note}"
    );
    for (path, name, warns) in [
        (".other", None, false),
        (".?usr", None, true),
        (r#".?more[?"a"][?0]"#, Some("ann"), false),
    ] {
        let mapping = mapping(path);
        assert_eq!(mapping.events(&ann).unwrap()[0].name(), name, "{path}");
        assert_eq!(mapping.person_warning().is_some(), warns, "{path}");
    }
    let wazuh = parse("preset = 'wazuh'\nperson = true").unwrap();
    let alert = json!({ "rule": { "level": 5 }, "agent": { "name": "web" } });
    assert_eq!(
        (
            wazuh.events(&record(alert)).unwrap().len(),
            wazuh.person_warning()
        ),
        (1, None)
    );
}

#[test]
fn presets_keep_command_lines_and_messages_out_of_labels_and_falco_knows_the_user() {
    let process = Process::new(9);
    let fields = json!({ "user.name": "ann", "proc.cmdline": "mysql -pSECRET" });
    let alert = record(json!({ "rule": "A shell", "priority": "Notice", "output_fields": fields }));
    let falco = process.event(&parse("preset = 'falco'\nperson = true").unwrap(), &alert);
    assert_eq!(
        falco.encryption.as_ref().unwrap().person,
        process.pseudonym("ann")
    );

    let notice =
        record(json!({ "note": "FTP::Bruteforcing", "src": "203.0.113.7", "msg": "SECRET" }));
    let zeek = process.event(&parse("preset = 'zeek'").unwrap(), &notice);
    assert!(!labels(&falco).contains("SECRET") && !labels(&zeek).contains("SECRET"));
}

#[test]
fn largest_record_fits_after_its_encryption() {
    let (process, mapping) = (
        Process::new(9),
        parse(&format!("person = '${{record.user}}'\n{EVENT}")).unwrap(),
    );
    let events = process.events(
        &mapping,
        &record(json!({ "user": "a", "text": "x".repeat(100_000) })),
    );
    assert!((EVENT_BYTES_MAX - 4500..=EVENT_BYTES_MAX - 3500).contains(&events[0].bytes.len()));
}

#[test]
fn each_path_and_each_event_get_the_pseudonym_only_for_the_same_name() {
    let paths = r#"each = '[1, 2]'
        person = ['${record.absent}', '${record.user}', '${record.more["a/b"][0]}', '${record.other}']"#;
    let title =
        r#"title = '${item} ${record.more["a/b"][0]} ${record.more["a/b"][1]} ${record.other}'"#;
    let (process, mapping) = (
        Process::new(9),
        parse(&format!("{paths}\n{EVENT}{title}")).unwrap(),
    );
    let value = json!({ "user": 1001, "more": { "a/b": [" 1001", "x"] }, "other": "bob" });
    let events = process.events(&mapping, &record(value));
    let pseudonym = process.pseudonym("1001");
    for (event, item) in events.into_iter().zip(1..) {
        let event = BareEvent::decode(event.bytes).unwrap().event().clone();
        assert_eq!(
            (&event.entity_value, event.title),
            (&pseudonym, format!("{item} {pseudonym} x anonymous"))
        );
    }
}

#[test]
fn presets_leave_no_name_in_an_event() {
    let wazuh = json!({ "rule": { "level": 5 }, "agent": { "name": "web" }, "data": { "dstuser": "mallory" } });
    let falco = json!({ "rule": "Shell", "priority": "Error", "output_fields": { "ka.user.name": "mallory" } });
    let process = Process::new(9);
    for (preset, value) in [("wazuh", wazuh), ("falco", falco)] {
        let event = process.event(
            &parse(&format!("preset = '{preset}'\nperson = true")).unwrap(),
            &record(value),
        );
        let readable = format!("{} {} {}", event.entity_value, event.title, labels(&event));
        assert!(
            readable.contains(&process.pseudonym("mallory")) && !readable.contains("mallory"),
            "{readable}"
        );
    }
}

#[test]
fn transform_reads_the_pseudonym_for_labels_and_the_name_for_the_payload() {
    let transform =
        "[[transform]]\ntype = 'A.B.v1'\nfrom = 1\nto = 2\npayload = '{\"who\": data.user}'
        labels = { who = '${data.user}' }";
    let mapping = parse(&format!(
        "schema = 2\nperson = '${{record.user}}'\n{EVENT}{transform}"
    ))
    .unwrap();
    let process = Process::new(9);
    let event = process.event(&mapping, &record(json!({ "user": "ann" })));
    assert_eq!(labels(&event), format!("who={}", process.pseudonym("ann")));
    assert_eq!(process.decrypt(&event).unwrap(), r#"{"who":"ann"}"#);
}

#[test]
fn refusal_names_the_pseudonym_and_quotes_nothing() {
    let (process, mapping) = (Process::new(9), parse(SSHD).unwrap());
    let fields = mapping.events(&record(login("ann"))).unwrap().remove(0);
    let keys = process
        .encryptor
        .keys(&process.readers, &["ann".into()])
        .unwrap();
    let refusal = keys
        .number(fields, PRODUCER_KID, 64, 1, |_| {
            Err(Refusal::new(Code::PolicyDenied, "no"))
        })
        .unwrap_err();
    assert_eq!(
        refusal.note,
        format!("no (person {})", process.pseudonym("ann"))
    );
    let mapping = parse(&format!(
        "schema = 2\n{}",
        EVENT.replace("A.B.v1", "${record.user}")
    ))
    .unwrap();
    for value in [
        r#"{"user":"marker"}"#,
        r#"{"user":"a","time":"marker"}"#,
        "marker",
        r#"{"marker":marker}"#,
    ] {
        assert!(
            !mapping
                .events(&record(value))
                .unwrap_err()
                .note
                .contains("marker"),
            "{value}"
        );
    }
}

#[test]
fn origin_changes_with_the_reader_and_with_its_keys() {
    let mut process = Process::new(9);
    let origin = |process: &Process, source: &str| {
        let keys = process.encryptor.keys(&process.readers, &[]).unwrap();
        parse(source).unwrap().fingerprint() + &keys.fingerprint()
    };
    let sources = [
        SSHD,
        "preset = 'sshd'",
        "preset = 'sshd'\nencrypt_for = 'other'",
    ];
    let mut origins = BTreeSet::from(sources.map(|source| origin(&process, source)));
    process.readers.get_mut("soc").unwrap().revision += 1;
    origins.insert(origin(&process, SSHD));
    assert_eq!(origins.len(), 4);
}

#[test]
fn survey_finds_a_name_that_another_path_copies() {
    let mapping = parse(&format!(
        "person = '${{record.user}}'\n{EVENT}title = '${{record.text}}'"
    ))
    .unwrap();
    let log = "{\"user\":\"ann\",\"text\":\"su by Ann.\"}\n{\"user\":\"ann\",\"text\":\"channel\"}";
    let mut survey = Survey::default();
    survey.add("log".into(), &mapping, Box::new(log.as_bytes()));
    while !survey.is_finished() {
        survey.step(1);
    }
    assert_eq!(survey.named, [("title".to_owned(), 1)].into());
}

#[test]
fn settings_that_would_not_protect_a_person_are_refused() {
    let cases = [
        ("preset = 'zeek'\nperson = true", "a path unless"),
        ("preset = 'sshd'\nperson = []", "a path unless"),
        (
            "preset = 'sshd'\nperson = '${record.user.lowerAscii()}'",
            "no plain path",
        ),
        ("preset = 'sshd'\nperson = '${item.user}'", "no plain path"),
        ("preset = 'sshd'\nencrypt_for = 'S O C'", "name of a reader"),
        (
            "preset = 'sshd'\n[persons]\nstore = 'x'",
            "needs a source with `person`",
        ),
        (
            "preset = 'sshd'\nperson = true\n[persons]\nkeep = '1d'",
            "needs `store`",
        ),
    ];
    for (source, reason) in cases {
        let note = parse(source).unwrap_err().note;
        assert!(note.contains(reason), "{source}: {note}");
    }
    let clear =
        format!("network = 'n'\ntenant = 't'\n[[source]]\nfile = 'log'\nnumber = 1\n{SSHD}");
    assert!(
        Settings::parse(&clear)
            .unwrap_err()
            .note
            .contains("needs `encrypt_for`")
    );
}
