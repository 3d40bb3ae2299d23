//! Tests of the window and its cursor.

pub(crate) mod geo;

use cybermesh_producer::submitter::Assessment;
use cybermesh_proto::{Code, Digest, Kid};
use serde_json::json;

use super::*;
use crate::Settings;
use crate::cursor::StreamOrigin;

const DECIDED: SubmitResult = SubmitResult::Decided {
    outcome: cybermesh_proto::Outcome::of(Code::EventApplied),
    height: 1,
};
/// The policies only ignore this type, whose quota has 100 events.
const REPEATED: &str = "Request.Repeat.v1";
const FORGED: &str = "Udp.Alert.v1";
const SETTINGS: &str = "network = 'n'\ntenant = 't'\n[[source]]\nfile = 'log'\nnumber = 1\neach = 'record.types'
    [source.event]\ntype = '${item}'\nentity_kind = 'host'\nconfidence_bp = 1\nseverity_id = 1\nentity_value = 'a'";

fn record(number: u64, types: &[&str]) -> WindowItem {
    let value = Some(json!({ "types": types }).to_string().into_bytes());
    WindowItem::new(
        Location(number, 0),
        Record {
            value,
            time_ms: 1,
            ..Record::default()
        },
    )
}

fn records(numbers: impl IntoIterator<Item = u64>) -> Vec<WindowItem> {
    numbers
        .into_iter()
        .map(|number| record(number, &["A.B.v1"]))
        .collect()
}

struct Process {
    window: Window,
    mapping: Mapping,
    denied_type: &'static str,
    quota: u64,
    is_over_quota: bool,
    is_of_host: bool,
}

impl Process {
    fn start(items: Vec<WindowItem>) -> Self {
        Self::at(
            Cursor::new(
                Location::default(),
                StreamOrigin {
                    producer: Kid(Digest::ZERO),
                    mapping: "m".into(),
                },
            ),
            items,
        )
    }

    fn at(cursor: Cursor, items: Vec<WindowItem>) -> Self {
        let mut window = Window::new(cursor, 64);
        window.push(items);
        Self {
            window,
            mapping: Settings::parse(SETTINGS).unwrap().direct.remove(0).mapping,
            denied_type: "C.D.v1",
            quota: 100,
            is_over_quota: false,
            is_of_host: false,
        }
    }

    /// Sends one batch, crashes, and reads the stored cursor and these records.
    fn send_and_restart(mut self, items: Vec<WindowItem>) -> Self {
        self.send(256);
        Self::at(
            Cursor::parse(&self.window.cursor.to_string()).unwrap(),
            items,
        )
    }

    /// Returns the numbers of the next batch.
    fn send(&mut self, room: usize) -> Vec<u64> {
        let count = self.window.map_next(&self.mapping, room);
        if count == 0 {
            return Vec::new();
        }
        let denied_type = self.denied_type;
        let check = Box::new(move |event: &UnsignedEvent| {
            if event.event_type == denied_type {
                Err(Refusal::new(Code::AuthzDenyType, "denied"))
            } else {
                Ok(())
            }
        });
        let (quota, is_of_host) = (self.quota, self.is_of_host);
        let conditions = Conditions {
            check,
            finding: Box::new(move |event| {
                let likeness = (event.event_type == REPEATED).then_some(Digest::ZERO);
                Some(Assessment {
                    quota,
                    is_ignored: event.event_type == FORGED,
                    likeness,
                    is_of_host,
                })
            }),
            is_over_quota: self.is_over_quota,
            window_events: if is_of_host { 512 } else { 4096 },
            ..Conditions::default()
        };
        let batch = self.window.number(count, &self.mapping, &conditions);
        batch
            .into_iter()
            .flat_map(|(_, events)| events)
            .map(|event| event.seq)
            .collect()
    }

    /// Decides the batch that begins with this record.
    fn decide(&mut self, first: u64) -> Option<Finished> {
        assert!(
            self.window
                .on_results((Location(first, 0), 0), vec![DECIDED; 256])
        );
        self.window.take_finished()
    }
}

#[test]
fn later_batch_that_ends_first_neither_moves_the_cursor_nor_frees_the_window() {
    let mut process = Process::start(records(1..=4184));
    assert!((0..17).flat_map(|_| process.send(256)).eq(1..=4096));
    assert!(process.decide(257).is_none() && process.send(256).is_empty());
    assert_eq!(process.decide(1).unwrap().next_seq, 513);
    assert_eq!(
        (process.window.cursor.after.0, process.send(256).len()),
        (512, 88)
    );
}

#[test]
fn host_key_has_no_more_events_in_flight_than_the_chain_has_marks_for() {
    let mut process = Process::start(records(1..=1000));
    process.is_of_host = true;
    assert_eq!([256; 3].map(|room| process.send(room).len()), [256, 256, 0]);
}

#[test]
fn restart_with_a_full_window_repeats_its_numbers_and_continues_without_a_gap() {
    let mut process = Process::start(records(1..=4100));
    for _ in 0..15 {
        process.send(256);
    }
    let mut process = process.send_and_restart(records(1..=4100));
    assert!((0..17).flat_map(|_| process.send(256)).eq(1..=4096));
    for first in (1..4096).step_by(256) {
        process.decide(first).unwrap();
    }
    assert_eq!(process.send(256), [4097, 4098, 4099, 4100]);
}

#[test]
fn window_numbers_records_up_to_its_bytes_and_a_first_one_of_any_size() {
    let mut items = records(1..=10);
    for (item, kib) in items.iter_mut().zip([900, 200, 200, 200]) {
        item.record.key = Some(vec![0; kib * 1024]);
    }
    let mut process = Process::start(items);
    process.window.bytes_max = 384 * 1024;
    assert_eq!([256; 2].map(|room| process.send(room)), [vec![1], vec![]]);
    process.decide(1).unwrap();
    assert_eq!(
        [256; 2].map(|room| process.send(room)),
        [vec![2, 3], vec![]]
    );
}

#[test]
fn filtered_and_refused_records_use_no_number() {
    let malformed = WindowItem::new(
        Location(2, 0),
        Record {
            value: Some(b"{".to_vec()),
            ..Record::default()
        },
    );
    let mut process = Process::start(vec![
        record(1, &["A.B.v1"]),
        malformed,
        record(3, &["C.D.v1", "A.B.v1"]),
        record(4, &[]),
    ]);
    assert_eq!(
        (process.send(256), process.window.cursor.after.0),
        (vec![1, 2], 0)
    );

    let Finished { items, next_seq } = process.decide(1).unwrap();
    let codes: Vec<_> = items
        .iter()
        .map(|item| item.refusal.as_ref().map(|refusal| refusal.code))
        .collect();
    assert_eq!(
        codes,
        [
            None,
            Some(Code::EventMalformed),
            Some(Code::AuthzDenyType),
            None
        ]
    );
    assert_eq!(items[2].decided, [1]);
    assert_eq!((process.window.cursor.after.0, next_seq), (4, 3));
    assert_eq!(
        process.mapping.tally().counts(),
        crate::Counts {
            read: 4,
            events: 2,
            filtered: 1,
            refused: 2,
            dropped: 0,
            skipped: 0
        }
    );
}

#[test]
fn equal_events_of_one_record_keep_their_own_numbers() {
    let batch = || vec![record(1, &["A.B.v1"; 3])];
    assert_eq!(
        Process::start(batch()).send_and_restart(batch()).send(256),
        [1, 2, 3]
    );
}

#[test]
fn batch_ends_before_the_record_whose_events_do_not_fit() {
    for (events, expected) in [(10, 25), (0, 1000)] {
        let mut process = Process::start(
            (0..1000)
                .map(|number| record(number, &vec!["A.B.v1"; events]))
                .collect(),
        );
        assert_eq!(process.window.map_next(&process.mapping, 256), expected);
    }
}

#[test]
fn restart_finishes_the_open_records_in_any_parts_and_then_continues_without_a_gap() {
    let mut process = Process::start(records(1..=3)).send_and_restart(records(1..=4));
    let stored = process.window.cursor.clone();
    assert_eq!(
        [1, 256, 256].map(|room| process.send(room)),
        [vec![1], vec![2, 3], vec![]]
    );
    assert_eq!(process.window.cursor, stored);
    assert!(process.decide(1).is_some() && process.decide(2).is_some());
    assert_eq!(process.send(256), [4]);
}

#[test]
fn deleted_records_do_not_pass_their_numbers_on() {
    assert_eq!(
        Process::start(records(1..=4))
            .send_and_restart(records([2, 4]))
            .send(256),
        [2, 4]
    );
    assert_eq!(
        Process::start(records(1..=4))
            .send_and_restart(records([5]))
            .send(256),
        [5]
    );
}

#[test]
fn changed_event_gets_a_new_number() {
    assert_eq!(
        Process::start(records([1]))
            .send_and_restart(vec![record(1, &["E.F.v1"])])
            .send(256),
        [2]
    );
}

#[test]
fn reserved_event_is_sent_again_after_its_type_is_withdrawn() {
    let mut process = Process::start(records([1])).send_and_restart(records([1]));
    process.denied_type = "A.B.v1";
    assert_eq!(process.send(256), [1]);
}

#[test]
fn only_the_record_whose_number_was_taken_gets_a_new_one() {
    let mut process = Process::start(records(1..=3));
    assert_eq!([2, 2].map(|room| process.send(room)), [vec![1, 2], vec![3]]);
    assert!(!process.window.on_results(
        (Location(1, 0), 0),
        vec![SubmitResult::NumberTaken, DECIDED]
    ));
    assert!(process.window.take_finished().is_none());
    assert_eq!(process.send(256), [4, 2, 3]);
}

#[test]
fn only_another_signing_key_restarts_the_numbers() {
    let mut process = Process::start(records(1..=2));
    process.send(256);
    process.decide(1).unwrap();
    let with = |byte| {
        let origin = StreamOrigin {
            producer: Kid(Digest::new([byte; 32])),
            mapping: "other".into(),
        };
        let cursor = process.window.cursor.clone().with_origin(origin);
        (cursor.after.0, cursor.checkpoint.next_seq)
    };
    assert_eq!([with(0), with(1)], [(2, 3), (2, 1)]);
}

#[test]
fn real_alert_waits_behind_at_most_one_quota_of_a_forged_flood() {
    let flood = (2..7002).map(|number| record(number, &[FORGED]));
    let mut process = Process::start(
        records([1])
            .into_iter()
            .chain(flood)
            .chain(records([7002]))
            .collect(),
    );
    process.window.may_drop = true;
    assert!((0..30).flat_map(|_| process.send(256)).eq(1..=101));
    assert_eq!(process.window.cursor.open_until(), Some(Location(7002, 0)));
    assert_eq!(process.mapping.tally().counts().dropped, 6901);
}

#[test]
fn real_alert_waits_behind_at_most_100_repeats_and_a_lasting_attack_is_sent_again() {
    let flood = (1..7001).map(|number| record(number, &[REPEATED]));
    let mut process = Process::start(flood.chain(records([7001])).collect());
    process.window.may_drop = true;
    assert!((0..30).flat_map(|_| process.send(256)).eq(1..=101));
    assert_eq!(process.window.cursor.open_until(), Some(Location(7001, 0)));

    for (now_ms, sent) in [(599_999, 0), (600_000, 1)] {
        process.window.now_ms = now_ms;
        process.window.push(vec![record(now_ms, &[REPEATED])]);
        assert_eq!(process.send(256).len(), sent);
    }
}

#[test]
fn repeats_take_a_tenth_of_a_large_quota() {
    let flood = (1..7001).map(|number| record(number, &[REPEATED]));
    let mut process = Process::start(flood.chain(records([7001])).collect());
    process.window.may_drop = true;
    process.quota = 3000;
    assert!((0..40).flat_map(|_| process.send(256)).eq(1..=301));
}

#[test]
fn host_over_its_quota_drops_the_first_8_findings_about_a_subject() {
    for (is_of_host, is_over_quota, sent) in [(true, true, 5), (true, false, 13), (false, true, 13)]
    {
        let mut process =
            Process::start((1..=13).map(|number| record(number, &[REPEATED])).collect());
        process.window.may_drop = true;
        (process.is_of_host, process.is_over_quota) = (is_of_host, is_over_quota);
        assert_eq!(process.send(256).len(), sent);
    }
}

#[test]
fn only_a_permitted_source_that_is_behind_or_over_its_quota_drops() {
    for (may_drop, is_behind, is_over_quota, sent) in [
        (true, false, false, 2),
        (true, true, false, 1),
        (true, false, true, 1),
        (false, true, true, 2),
    ] {
        let mut process = Process::start(vec![record(1, &[FORGED, "A.B.v1"])]);
        process.window.may_drop = may_drop;
        process.window.is_behind = is_behind;
        process.is_over_quota = is_over_quota;
        assert_eq!(process.send(256).len(), sent);
    }
}

#[test]
fn restart_repeats_the_stored_choice_under_the_opposite_load() {
    let items = || vec![record(1, &[FORGED]), record(2, &["A.B.v1"])];
    for (was_behind, numbers) in [(true, vec![1]), (false, vec![1, 2])] {
        let mut process = Process::start(items());
        process.window.may_drop = true;
        process.window.is_behind = was_behind;

        let mut process = process.send_and_restart(items());
        let stored = process.window.cursor.clone();
        process.window.may_drop = true;
        process.window.is_behind = !was_behind;
        assert_eq!(process.send(256), numbers);
        assert_eq!(process.window.cursor, stored);
    }
}
