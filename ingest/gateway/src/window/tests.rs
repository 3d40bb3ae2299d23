//! Tests of the window and its cursor.

use cybermesh_proto::{Code, Digest, Kid};
use serde_json::json;

use super::*;
use crate::Settings;
use crate::cursor::Origin;

const DECIDED: Fate = Fate::Decided { outcome: Code::EventApplied, height: 1 };
const SETTINGS: &str = "network = 'n'\ntenant = 't'\n[[source]]\nfile = 'log'\nnumber = 1\neach = 'record.types'
    [source.event]\ntype = '${item}'\nentity_kind = 'host'\nconfidence_bp = 1\nseverity_id = 1\nentity_value = 'a'";

fn record(number: u64, types: &[&str]) -> Item {
    let value = Some(json!({ "types": types }).to_string().into_bytes());
    Item::new(Position(number, 0), Record { value, time_ms: 1, ..Record::default() })
}

fn records(numbers: impl IntoIterator<Item = u64>) -> Vec<Item> {
    numbers.into_iter().map(|number| record(number, &["A.B.v1"])).collect()
}

struct Process {
    window: Window,
    mapping: Mapping,
    denied_type: &'static str,
}

impl Process {
    fn start(items: Vec<Item>) -> Self {
        Self::at(
            Cursor::new(Position::default(), Origin { producer: Kid(Digest::ZERO), mapping: "m".into() }),
            items,
        )
    }

    fn at(cursor: Cursor, items: Vec<Item>) -> Self {
        let mut window = Window::new(cursor, 64);
        window.push(items);
        Self {
            window,
            mapping: Settings::parse(SETTINGS).unwrap().direct.remove(0).mapping,
            denied_type: "C.D.v1",
        }
    }

    /// Sends one batch, crashes, and reads the stored cursor and these records.
    fn send_and_restart(mut self, items: Vec<Item>) -> Self {
        self.send(256);
        Self::at(Cursor::parse(&self.window.cursor.to_string()).unwrap(), items)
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
        let batch = self.window.number(count, &self.mapping, &Conditions { check, ..Conditions::default() });
        batch.into_iter().flat_map(|(_, events)| events).map(|event| event.seq).collect()
    }

    /// Decides the batch that begins with this record.
    fn decide(&mut self, first: u64) -> Option<Finished> {
        assert!(self.window.on_fates((Position(first, 0), 0), vec![DECIDED; 256]));
        self.window.take_finished()
    }
}

#[test]
fn later_batch_that_ends_first_neither_moves_the_cursor_nor_frees_the_window() {
    let mut process = Process::start(records(1..=600));
    assert_eq!([256; 3].map(|room| process.send(room).len()), [256, 256, 0]);
    assert!(process.decide(257).is_none() && process.send(256).is_empty());
    assert_eq!(process.decide(1).unwrap().next_seq, 513);
    assert_eq!((process.window.cursor.after.0, process.send(256).len()), (512, 88));
}

#[test]
fn filtered_and_refused_records_use_no_number() {
    let malformed = Item::new(Position(2, 0), Record { value: Some(b"{".to_vec()), ..Record::default() });
    let mut process = Process::start(vec![
        record(1, &["A.B.v1"]),
        malformed,
        record(3, &["C.D.v1", "A.B.v1"]),
        record(4, &[]),
    ]);
    assert_eq!((process.send(256), process.window.cursor.after.0), (vec![1, 2], 0));

    let Finished { items, next_seq } = process.decide(1).unwrap();
    let codes: Vec<_> = items.iter().map(|item| item.refusal.as_ref().map(|refusal| refusal.code)).collect();
    assert_eq!(codes, [None, Some(Code::EventMalformed), Some(Code::AuthzDenyType), None]);
    assert_eq!(items[2].decided, [1]);
    assert_eq!((process.window.cursor.after.0, next_seq), (4, 3));
    assert_eq!(process.mapping.tally().counts(), crate::Counts { events: 2, filtered: 1, refused: 2 });
}

#[test]
fn equal_events_of_one_record_keep_their_own_numbers() {
    let batch = || vec![record(1, &["A.B.v1"; 3])];
    assert_eq!(Process::start(batch()).send_and_restart(batch()).send(256), [1, 2, 3]);
}

#[test]
fn batch_ends_before_the_record_whose_events_do_not_fit() {
    for (events, expected) in [(10, 25), (0, 1000)] {
        let mut process =
            Process::start((0..1000).map(|number| record(number, &vec!["A.B.v1"; events])).collect());
        assert_eq!(process.window.map_next(&process.mapping, 256), expected);
    }
}

#[test]
fn restart_finishes_the_open_records_in_any_parts_and_then_continues_without_a_gap() {
    let mut process = Process::start(records(1..=3)).send_and_restart(records(1..=4));
    let stored = process.window.cursor.clone();
    assert_eq!([1, 256, 256].map(|room| process.send(room)), [vec![1], vec![2, 3], vec![]]);
    assert_eq!(process.window.cursor, stored);
    assert!(process.decide(1).is_some() && process.decide(2).is_some());
    assert_eq!(process.send(256), [4]);
}

#[test]
fn deleted_records_do_not_pass_their_numbers_on() {
    assert_eq!(Process::start(records(1..=4)).send_and_restart(records([2, 4])).send(256), [2, 4]);
    assert_eq!(Process::start(records(1..=4)).send_and_restart(records([5])).send(256), [5]);
}

#[test]
fn changed_event_gets_a_new_number() {
    assert_eq!(Process::start(records([1])).send_and_restart(vec![record(1, &["E.F.v1"])]).send(256), [2]);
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
    assert!(!process.window.on_fates((Position(1, 0), 0), vec![Fate::NumberTaken, DECIDED]));
    assert!(process.window.take_finished().is_none());
    assert_eq!(process.send(256), [4, 2, 3]);
}

#[test]
fn only_another_signing_key_restarts_the_numbers() {
    let mut process = Process::start(records(1..=2));
    process.send(256);
    process.decide(1).unwrap();
    let with = |byte| {
        let origin = Origin { producer: Kid(Digest::new([byte; 32])), mapping: "other".into() };
        let cursor = process.window.cursor.clone().with_origin(origin);
        (cursor.after.0, cursor.checkpoint.next_seq)
    };
    assert_eq!([with(0), with(1)], [(2, 3), (2, 1)]);
}
