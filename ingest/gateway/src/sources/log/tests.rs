//! Tests of the follower on real files, with a chain that decides every event that it gets.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use cybermesh_producer::submitter::SubmitResult;
use cybermesh_proto::event::BareEvent;
use cybermesh_proto::{Code, Digest, Kid};
use futures::executor::block_on;
use tempfile::TempDir;

use super::file::FileLog;
use super::lines::Log as _;
use super::rotation::{Facts, FileRole, Marks, is_rotated_name};
use super::{Follower, Input};
use crate::cursor::Slot;
use crate::delivery::Feed as _;
use crate::window::Window;
use crate::{Conditions, Mapping, Settings, StartAt};

/// A line gives one event for each of its hosts. The events have no time but that of their reading.
const SETTINGS: &str = "network = 'n'\ntenant = 't'\n[[source]]\nfile = 'log'\nnumber = 1\neach = 'record.hosts'
    [source.event]\ntype = 'A.B.v1'\nentity_kind = 'host'\nconfidence_bp = 1\nseverity_id = 1\nentity_value = '${item}'";

/// The point at which a gateway is killed during a batch.
#[derive(Clone, Copy, PartialEq)]
enum Kill {
    Never,
    AfterSending(usize),
}

struct Host {
    directory: TempDir,
    mapping: Mapping,
    begin: StartAt,
    gateway: Option<(Follower, Window)>,
    /// The place and the code of each refused line.
    refused: Vec<(String, Code)>,
    /// The bytes of the event that has used each number.
    chain: BTreeMap<u64, Vec<u8>>,
}

impl Host {
    fn new(begin: StartAt) -> Self {
        let mapping = Settings::parse(SETTINGS).unwrap().direct.remove(0).mapping;
        Self {
            directory: TempDir::new().unwrap(),
            mapping,
            begin,
            gateway: None,
            refused: Vec::new(),
            chain: BTreeMap::new(),
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn append(&self, name: &str, text: &str) {
        append_to(&self.path(name))
            .write_all(text.as_bytes())
            .unwrap();
    }

    fn rename(&self, from: &str, to: &str) {
        fs::rename(self.path(from), self.path(to)).unwrap();
    }

    fn open(&self, log: &str) -> Result<(Follower, Window), cybermesh_service::Failure> {
        let (follower, cursor) = Follower::open(
            log,
            Input::File(self.path(log)),
            self.begin,
            &self.path("state"),
            Kid(Digest::ZERO),
        )?;
        Ok((follower, Window::new(cursor, 64)))
    }

    fn place(&self, log: &str, offset: u64) -> String {
        format!("{}@{offset}", self.path(log).display())
    }

    fn start(&mut self) -> &mut Self {
        self.gateway = None;
        self.gateway = Some(self.open("log").unwrap());
        self
    }

    /// Sends up to three batches, and calls `meanwhile` while the first is in flight. Returns
    /// whether the log had lines.
    fn step(&mut self, kill: Kill, meanwhile: impl FnOnce(&Self)) -> bool {
        let (mut follower, mut window) = self.gateway.take().unwrap();
        let mut batches = Vec::from_iter(self.send(&mut follower, &mut window, kill));
        let had_lines = window.newest().is_some();
        meanwhile(self);
        for _ in 0..2 {
            batches.extend(self.send(&mut follower, &mut window, kill));
        }
        if kill != Kill::Never {
            return had_lines;
        }

        for first in batches.into_iter().rev() {
            window.on_results(
                first,
                vec![
                    SubmitResult::Decided {
                        outcome: cybermesh_proto::Outcome::of(Code::EventApplied),
                        height: 1
                    };
                    100
                ],
            );
        }
        if let Some(finished) = window.take_finished() {
            for item in &finished.items {
                self.refused.extend(
                    item.refusal
                        .as_ref()
                        .map(|refusal| (follower.place(item), refusal.code)),
                );
            }
            block_on(follower.finish(&window.cursor, &finished)).unwrap();
        }
        self.gateway = Some((follower, window));
        had_lines
    }

    fn send(&mut self, follower: &mut Follower, window: &mut Window, kill: Kill) -> Option<Slot> {
        follower.log.watch().unwrap();
        if window.wants_records() {
            let newest = window.newest();
            let items = block_on(follower.read(&mut window.cursor, newest)).unwrap();
            window.push(items);
        }
        let count = window.map_next(&self.mapping, 100);
        if count == 0 {
            return None;
        }

        let (first, events) = window.number(count, &self.mapping, &Conditions::default())?;
        block_on(follower.reserve(&window.cursor)).unwrap();
        let sent = if let Kill::AfterSending(sent) = kill {
            sent
        } else {
            usize::MAX
        };
        for event in events.iter().take(sent) {
            assert_eq!(
                self.chain.entry(event.seq).or_insert(event.bytes.clone()),
                &event.bytes,
                "a reused number"
            );
        }
        Some(first)
    }

    /// Reads all lines, and returns the subjects of all events so far.
    fn subjects(&mut self) -> Vec<String> {
        while self.step(Kill::Never, |_| {}) {}
        let subject = |bytes: &Vec<u8>| {
            BareEvent::decode(bytes.clone())
                .unwrap()
                .event()
                .entity_value
                .to_string()
        };
        self.chain.values().map(subject).collect()
    }
}

fn append_to(path: &Path) -> File {
    File::options()
        .append(true)
        .create(true)
        .open(path)
        .unwrap()
}

fn line(host: &str) -> String {
    format!("{{\"hosts\":[\"{host}\"]}}\n")
}

#[test]
fn source_starts_after_the_last_complete_line() {
    let mut host = Host::new(StartAt::Newest);
    host.append("log.1", &line("rotated"));
    host.append("log", &(line("old") + "{\"hosts\":"));
    assert!(host.start().subjects().is_empty());
    host.append("log", "[\"new\"]}");
    assert!(
        host.start().subjects().is_empty(),
        "the line has no line break yet"
    );
    host.append("log", "\r\n");
    assert_eq!(host.subjects(), ["new"]);
}

#[test]
fn oldest_reads_the_whole_current_file() {
    let mut host = Host::new(StartAt::Oldest);
    host.append("log.1", &line("rotated"));
    host.append("log", &line("old"));
    assert_eq!(host.start().subjects(), ["old"]);
}

#[test]
fn file_that_appears_after_the_first_start_is_read_from_its_beginning() {
    let mut host = Host::new(StartAt::Newest);
    host.start().append("log", &line("first"));
    assert_eq!(host.start().subjects(), ["first"]);
}

#[test]
fn invalid_and_overlong_lines_become_dead_letters_with_their_offsets() {
    let mut host = Host::new(StartAt::Newest);
    host.start().append(
        "log",
        &format!("{}{{\n{}\n\n{}", line("a"), "x".repeat(3 << 20), line("b")),
    );
    assert_eq!(host.subjects(), ["a", "b"]);
    assert_eq!(
        host.refused,
        [
            (host.place("log", 16), Code::EventMalformed),
            (host.place("log", 18), Code::EventTooLarge)
        ]
    );
}

#[test]
fn unfinished_line_of_a_rotated_file_becomes_a_dead_letter_and_so_does_its_late_rest() {
    let mut host = Host::new(StartAt::Newest);
    host.start()
        .append("log", &(line("a") + line("cut").trim_end()));
    host.subjects();
    host.rename("log", "log.1");
    host.append("log", &line("b"));
    assert_eq!(host.subjects(), ["a", "b"]);
    assert!(
        host.refused.is_empty(),
        "the writer may still finish the line"
    );
    append_to(&host.path("log.1"))
        .set_modified(SystemTime::now() - Duration::from_secs(3600))
        .unwrap();
    assert_eq!(host.subjects(), ["a", "b"]);
    host.append("log.1", &(line("rest") + &line("c")));
    assert_eq!(host.start().subjects(), ["a", "b", "c"]);
    assert_eq!(
        host.refused,
        [16, 33].map(|offset| (host.place("log.1", offset), Code::EventMalformed))
    );
}

#[test]
fn line_is_sent_while_an_earlier_batch_waits_and_a_crash_repeats_both() {
    let mut host = Host::new(StartAt::Newest);
    host.start().append("log", &line("a"));
    host.step(Kill::AfterSending(1), |host| host.append("log", &line("b")));
    assert_eq!(host.chain.len(), 2);
    assert_eq!(host.start().subjects(), ["a", "b"]);
}

#[test]
fn deleted_file_gives_its_lines_while_the_gateway_runs() {
    let mut host = Host::new(StartAt::Newest);
    host.start().append("log", &line("a"));
    host.step(Kill::Never, |host| {
        host.append("log", &line("b"));
        fs::remove_file(host.path("log")).unwrap();
        host.append("log", &line("c"));
    });
    assert_eq!(host.subjects(), ["a", "b", "c"]);
}

#[test]
fn file_with_any_new_name_is_found_after_a_restart() {
    let mut host = Host::new(StartAt::Newest);
    host.start().append("log", &line("a"));
    host.subjects();
    host.append("log", &line("b"));
    host.append("other", &line("foreign"));
    host.rename("log", "previous");
    assert_eq!(host.start().subjects(), ["a", "b"]);
}

#[test]
fn unpacked_archive_is_not_read() {
    let mut host = Host::new(StartAt::Newest);
    host.append("log", &line("old"));
    host.start().append("log.7", &line("archived"));
    append_to(&host.path("log.7"))
        .set_modified(SystemTime::now() - Duration::from_secs(3600))
        .unwrap();
    assert!(host.subjects().is_empty());
}

#[test]
fn link_or_file_of_a_stranger_with_a_rotated_name_is_not_read() {
    let mut host = Host::new(StartAt::Newest);
    host.start().append("log", &line("a"));
    for name in ["soft", "hard", "foreign"] {
        host.append(name, &line(name));
    }
    std::os::unix::fs::symlink(host.path("soft"), host.path("log.1")).unwrap();
    fs::hard_link(host.path("hard"), host.path("log.2")).unwrap();
    // Only root can give a file away.
    if std::os::unix::fs::chown(host.path("foreign"), Some(54_321), None).is_ok() {
        host.rename("foreign", "log.3");
    }
    host.append("log.4", &line("rotated"));
    assert_eq!(host.subjects(), ["rotated", "a"]);
}

#[test]
fn another_path_starts_anew_and_continues_the_numbers() {
    let mut host = Host::new(StartAt::Newest);
    host.start().append("log", &line("a"));
    host.subjects();
    host.append("other", &line("old"));
    host.gateway = None;
    host.gateway = Some(host.open("other").unwrap());
    host.append("other", &line("b"));
    assert_eq!(host.subjects(), ["a", "b"]);
    assert!(host.chain.keys().eq(&[1, 2]));
}

#[test]
fn end_of_a_rotated_file_is_not_the_end_of_the_backlog() {
    let mut host = Host::new(StartAt::Newest);
    host.start().append("log", &line("a"));
    host.rename("log", "log.1");
    host.append("log", &line("b"));

    let log = &mut host.gateway.as_mut().unwrap().0.log;
    for has_more in [true, false] {
        let (_, lines) = log.read(None, None).unwrap();
        assert_eq!(log.is_full(&lines), has_more);
        log.advance(lines[0].position);
    }
}

#[test]
fn only_the_notice_log_may_be_absent_from_its_directory() {
    let host = Host::new(StartAt::Newest);
    for (name, is_present) in [
        ("notice.log", true),
        ("gone/notice.log", false),
        ("auth.log", false),
    ] {
        let log = FileLog::open(&host.path(name), None, host.begin).unwrap();
        assert_eq!(log.is_present(), is_present, "{name}");
    }
}

#[test]
fn second_process_is_locked_out() {
    let mut host = Host::new(StartAt::Newest);
    assert!(
        host.start()
            .open("log")
            .err()
            .unwrap()
            .what
            .starts_with("another process has locked")
    );
}

fn facts(role: FileRole, (inode, born_ns): (u64, u64), head: &str) -> Facts {
    Facts {
        name: String::new(),
        role,
        inode,
        born_ns,
        modified_ns: 0,
        size: 100,
        head: Some(head.into()),
    }
}

#[test]
fn reused_inode_is_a_new_file_and_the_old_one_is_reported_as_lost() {
    for reused in [
        facts(FileRole::Current, (1, 5), "other line"),
        facts(FileRole::Current, (1, 6), "line"),
    ] {
        let mut marks = Marks::default();
        marks.update(vec![facts(FileRole::Current, (1, 5), "line")]);
        marks.files[0].offset = 100;
        assert_eq!(marks.update(vec![reused]).len(), 1);
        assert_eq!((marks.files.len(), marks.files[0].offset), (1, 0));
    }
}

#[test]
fn only_an_unfinished_rotated_file_is_reported_as_lost() {
    let mut marks = Marks::default();
    marks.update(vec![
        facts(FileRole::Rotated, (1, 1), "a"),
        facts(FileRole::Rotated, (2, 2), "b"),
    ]);
    marks.files[0].offset = 100;
    assert_eq!(
        marks
            .update(Vec::new())
            .iter()
            .map(|mark| mark.file.inode)
            .collect::<Vec<_>>(),
        [2]
    );
}

#[test]
fn rotated_names_end_in_a_number_or_a_date() {
    for name in [
        "eve.json.1",
        "eve.json-20260131",
        "eve.json.2026-01-31T10:00:00Z",
    ] {
        assert!(is_rotated_name(name, "eve.json"), "{name}");
    }
    for name in [
        "eve.json",
        "eve.json2",
        "eve.json.2.gz",
        "eve.json.bak",
        "eve.json.64.state",
    ] {
        assert!(!is_rotated_name(name, "eve.json"), "{name}");
    }
}

/// An application that logs, and the logrotate beside it.
struct Writer {
    random: u64,
    log: PathBuf,
    file: File,
    /// The end of a line whose start is written.
    rest: String,
    rotations: usize,
    /// Whether the log has been copied, and awaits its truncation.
    is_copied: bool,
    lines: usize,
    subjects: Vec<String>,
}

impl Writer {
    fn below(&mut self, limit: u64) -> usize {
        self.random = self
            .random
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        usize::try_from((self.random >> 33) % limit).unwrap()
    }

    fn write(&mut self, count: usize, ends_within_a_line: bool) {
        let mut text = std::mem::take(&mut self.rest);
        for _ in 0..count {
            self.lines += 1;
            let hosts: Vec<_> = (0..self.below(4))
                .map(|index| format!("h{}-{index}", self.lines))
                .collect();
            text += &format!(
                "{}\n",
                serde_json::json!({ "line": self.lines, "hosts": hosts })
            );
            self.subjects.extend(hosts);
        }
        if ends_within_a_line && count > 0 {
            self.rest = text.split_off(text.len() - 5);
        }
        self.file.write_all(text.as_bytes()).unwrap();
    }

    /// Renames `log.1` to `log.2` and so on, and returns the path of `log.1`.
    fn shift(&mut self) -> PathBuf {
        let numbered = |number: usize| self.log.with_added_extension(number.to_string());
        for number in (1..=self.rotations).rev() {
            fs::rename(numbered(number), numbered(number + 1)).unwrap();
        }
        self.rotations += 1;
        self.log.with_added_extension("1")
    }

    fn act(&mut self) {
        if std::mem::take(&mut self.is_copied) {
            return self.file.set_len(0).unwrap();
        }
        match self.below(10) {
            0 | 1 if self.log.exists() => {
                let rotated = self.shift();
                fs::rename(&self.log, rotated).unwrap();
            }
            2..5 => {
                self.write(0, false);
                self.file = append_to(&self.log);
            }
            5 if self.log.exists() => {
                self.write(0, false);
                let rotated = self.shift();
                fs::copy(&self.log, rotated).unwrap();
                self.is_copied = true;
            }
            kind => {
                let count = self.below(if kind == 9 { 400 } else { 5 });
                self.write(count, kind == 8);
            }
        }
    }
}

#[test]
fn random_rotations_and_kills_give_each_subject_one_event() {
    for seed in 0..10 {
        let mut host = Host::new(StartAt::Newest);
        let log = host.start().path("log");
        let (file, rest, subjects) = (append_to(&log), String::new(), Vec::new());
        let mut writer = Writer {
            random: seed,
            log,
            file,
            rest,
            rotations: 0,
            is_copied: false,
            lines: 0,
            subjects,
        };
        for _ in 0..30 {
            for _ in 0..writer.below(6) {
                writer.act();
            }
            if host.gateway.is_none() || writer.below(5) == 0 {
                host.start();
            }
            let kill = if writer.below(3) == 0 {
                Kill::AfterSending(writer.below(20))
            } else {
                Kill::Never
            };
            host.step(kill, |_| {
                for _ in 0..writer.below(3) {
                    writer.act();
                }
            });
        }
        writer.act();
        writer.write(0, false);
        let mut subjects = host.start().subjects();
        subjects.sort();
        writer.subjects.sort();
        assert!(
            subjects == writer.subjects,
            "seed {seed}: {} of {}",
            subjects.len(),
            writer.subjects.len()
        );
        assert!(
            host.chain.keys().copied().eq(1..=subjects.len() as u64),
            "seed {seed}: the numbers have a gap"
        );
    }
}
