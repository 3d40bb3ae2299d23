//! The state of one partition against a plain list of records.
#![allow(clippy::unwrap_used, clippy::panic, clippy::indexing_slicing, missing_docs)]

use std::collections::BTreeMap;

use cybermesh_ingest::source::{Effect, EventMeta, Input, Limits, PartitionState, Record};
use cybermesh_proto::planted::{Fault, plant};
use cybermesh_proto::{Code, Digest, ItemId, Kid, Refusal};
use proptest::prelude::*;

const LIMITS: Limits =
    Limits { records: 100, bytes: 1 << 20, at_gate: 1 << 20, takeover_ms: 100, retry_ms: 1000 };
/// Of the model: a narrow gate.
const NARROW: Limits = Limits { at_gate: 3, ..LIMITS };

fn record(offset: u64, content: u8) -> Record {
    Record { offset, value: Some(vec![content; 10]), ..Record::default() }
}

fn id(content: u8) -> ItemId {
    ItemId(Digest::new([content; 32]))
}

fn claim(content: u8) -> Result<EventMeta, Refusal> {
    let producer = Kid(Digest::new([content % 3; 32]));
    Ok(EventMeta { id: id(content), producer, stream: 0, seq: content.into(), created_at_ms: 0 })
}

fn read(offset: u64, content: u8, rank: usize) -> Input {
    Input::Read { record: record(offset, content), claim: claim(content), decided: false, rank }
}

fn junk(offset: u64, content: u8, rank: usize) -> Input {
    let refusal = Refusal::new(Code::EventUnsigned, "");
    Input::Read { record: record(offset, content), claim: Err(refusal), decided: false, rank }
}

fn refused(content: u8, code: Code) -> Input {
    Input::Dropped(id(content), Refusal::new(code, ""))
}

fn submitted(effects: &[Effect]) -> Vec<u64> {
    let offset = |effect: &Effect| match effect {
        Effect::Submit(record) => Some(record.offset),
        _ => None,
    };
    effects.iter().filter_map(offset).collect()
}

fn buried(effects: &[Effect]) -> Vec<(u64, Code)> {
    let letter = |effect: &Effect| match effect {
        Effect::DeadLetter(record, refusal) => Some((record.offset, refusal.code)),
        _ => None,
    };
    effects.iter().filter_map(letter).collect()
}

fn moved(effects: &[Effect]) -> Option<u64> {
    effects.iter().find_map(|effect| match effect {
        Effect::Advanced(position) => Some(position.offset.get()),
        _ => None,
    })
}

#[test]
fn what_was_decided_while_it_waited_for_room_is_not_handed_in_again() {
    let mut partition = PartitionState::new(LIMITS);
    assert_eq!(submitted(&partition.step(read(1, 1, 0))), [1]);
    assert_eq!(submitted(&partition.step(read(2, 2, 0))), [2]);
    assert_eq!(submitted(&partition.step(refused(2, Code::MempoolFull))), [0_u64; 0]);
    assert_eq!(moved(&partition.step(Input::Decided(id(2)))), None);
    assert_eq!(submitted(&partition.step(Input::Block(1))), [0_u64; 0]);
    assert_eq!(moved(&partition.step(Input::Decided(id(1)))), Some(2));
}

/// One record as a plain reader of the rules keeps it.
#[derive(Clone, Copy, Default)]
struct Plain {
    content: u8,
    offered: bool,
    judged: bool,
    letter: bool,
    decided: bool,
    refused: Option<u64>,
}

impl Plain {
    fn is_final(&self) -> bool {
        self.decided || (self.judged && self.letter)
    }
}

#[derive(Clone, Debug)]
enum Act {
    Read { content: u8, junk: bool, hole: u64, rank: usize },
    Decide(u8),
    Refuse(u8, Code),
    Block(u64),
    Letter { offset: u64, honest: bool },
    Written(u64),
    Answered,
}

fn act() -> impl Strategy<Value = Act> {
    let codes = [
        Code::MempoolFull,
        Code::MempoolShare,
        Code::AuthnDenyUnknownKey,
        Code::EventBeyondSpan,
        Code::AuthnDenySignature,
        Code::AuthzDenyType,
    ];
    prop_oneof![
        4 => (0..20_u8, any::<bool>(), 1..3_u64, 0..4_usize)
            .prop_map(|(content, junk, hole, rank)| Act::Read { content, junk: junk && content > 14, hole, rank }),
        3 => (0..20_u8).prop_map(Act::Decide),
        3 => (0..20_u8, prop::sample::select(codes.to_vec())).prop_map(|(one, code)| Act::Refuse(one, code)),
        3 => (1..400_u64).prop_map(Act::Block),
        2 => (0..60_u64, any::<bool>()).prop_map(|(offset, honest)| Act::Letter { offset, honest }),
        2 => (0..60_u64).prop_map(Act::Written),
        3 => Just(Act::Answered),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(512))]

    #[test]
    fn the_position_is_the_end_of_what_a_plain_list_calls_final(acts in prop::collection::vec(act(), 1..120)) {
        let mut partition = PartitionState::new(NARROW);
        let mut at_gate = 0;
        let mut list: BTreeMap<u64, Plain> = BTreeMap::new();
        let (mut now, mut next, mut position) = (0, 0, None);
        for act in acts {
            let effects = match act {
                Act::Read { content, junk: is_junk, hole, rank } => {
                    next += hole;
                    let letter = list.get(&next).is_some_and(|known| known.letter);
                    list.insert(next, Plain { content, judged: is_junk, letter, ..Plain::default() });
                    partition.step(if is_junk { junk(next, content, rank) } else { read(next, content, rank) })
                }
                Act::Decide(content) => {
                    for one in list.values_mut().filter(|one| one.content == content && !one.judged_at_reading()) {
                        one.decided = true;
                    }
                    partition.step(Input::Decided(id(content)))
                }
                Act::Refuse(content, code) => {
                    for one in list.values_mut().filter(|one| one.content == content && one.offered && !one.is_final()) {
                        let is_full = code == Code::MempoolFull;
                        let since = if is_full { now } else { *one.refused.get_or_insert(now) };
                        let patient = now - since < LIMITS.retry_ms;
                        one.judged = match code {
                            Code::MempoolFull => false,
                            Code::AuthnDenySignature | Code::AuthzDenyType => true,
                            _ => !patient,
                        };
                        one.offered = false;
                    }
                    partition.step(refused(content, code))
                }
                Act::Block(ms) => {
                    now += ms;
                    partition.step(Input::Block(now))
                }
                Act::Letter { offset, honest } => {
                    let Some(one) = list.get_mut(&offset) else { continue };
                    one.letter |= honest;
                    let told = if honest { one.content } else { one.content + 1 };
                    partition.step(Input::DeadLetterSeen(offset, record(offset, told).hash()))
                }
                Act::Written(offset) => {
                    let Some(one) = list.get_mut(&offset).filter(|one| one.judged) else { continue };
                    one.letter = true;
                    partition.step(Input::DeadLetterWritten(offset))
                }
                Act::Answered if at_gate == 0 => continue,
                Act::Answered => {
                    at_gate -= 1;
                    partition.step(Input::Answered)
                }
            };
            at_gate += submitted(&effects).len();
            prop_assert!(at_gate <= NARROW.at_gate, "{at_gate} at the gate");
            for offset in submitted(&effects) {
                prop_assert!(!list[&offset].judged, "{offset} is dead");
                list.get_mut(&offset).unwrap().offered = true;
            }
            for (offset, _) in buried(&effects) {
                prop_assert!(list[&offset].judged && !list[&offset].letter, "{offset} needs no letter");
            }
            if let Some(reached) = moved(&effects) {
                prop_assert!(position < Some(reached));
                position = Some(reached);
            }
            let expected = list.iter().take_while(|(_, one)| one.is_final()).last().map(|(offset, _)| *offset);
            prop_assert_eq!(position, expected);
        }
        // Nobody stands at the gate for ever: once it answers, everything that is due was handed in.
        let mut handed_in = submitted(&partition.step(Input::Block(now + 10 * LIMITS.retry_ms)));
        at_gate += handed_in.len();
        while at_gate > 0 {
            let next = submitted(&partition.step(Input::Answered));
            at_gate = at_gate + next.len() - 1;
            handed_in.extend(next);
        }
        for (offset, one) in &list {
            prop_assert!(one.is_final() || one.judged || one.offered || handed_in.contains(offset), "{offset}");
        }
    }
}

impl Plain {
    /// What is no event has no identity to be decided under.
    const fn judged_at_reading(&self) -> bool {
        self.judged && !self.offered && self.refused.is_none()
    }
}

#[test]
fn the_node_in_turn_hands_in_at_once_and_each_other_one_a_takeover_later() {
    for rank in 0..4_u64 {
        let mut partition = PartitionState::new(LIMITS);
        let mut at = None;
        let first = partition.step(read(5, 1, usize::try_from(rank).unwrap()));
        if !submitted(&first).is_empty() {
            at = Some(0);
        }
        for now in (50..500).step_by(50) {
            if !submitted(&partition.step(Input::Block(now))).is_empty() && at.is_none() {
                at = Some(now);
            }
        }
        assert_eq!(at, Some(rank * 100));
    }
}

#[test]
fn a_letter_of_the_node_in_turn_withholds_no_sound_event() {
    let mut partition = PartitionState::new(LIMITS);
    assert!(partition.step(read(0, 1, 1)).is_empty());
    assert!(partition.step(Input::DeadLetterSeen(0, record(0, 1).hash())).is_empty());
    let effects = partition.step(Input::Block(100));
    assert_eq!((submitted(&effects), moved(&effects)), (vec![0], None));
    // This node finds its signature bad after all: the letter stands, and nothing is written twice.
    let effects = partition.step(refused(1, Code::AuthnDenySignature));
    assert_eq!((buried(&effects), moved(&effects)), (vec![], Some(0)));
}

#[test]
fn mistakes_put_in_on_purpose_are_found() {
    // A silent node in turn, and one that buries what is sound.
    let story = || {
        let mut partition = PartitionState::new(LIMITS);
        let mut effects = partition.step(read(0, 1, 1));
        effects.extend(partition.step(Input::DeadLetterSeen(0, record(0, 1).hash())));
        effects.extend(partition.step(Input::Block(100)));
        let handed_in = submitted(&effects) == [0] && moved(&effects).is_none();
        handed_in && moved(&partition.step(Input::Decided(id(1)))) == Some(0)
    };
    assert!(story());
    for fault in [Fault::PositionBeforeFinality, Fault::NoTakeover, Fault::LettersTrusted] {
        plant(Some(fault));
        assert!(!story(), "{fault:?}");
        plant(None);
    }
}

#[test]
fn a_producer_with_its_share_holds_up_itself_alone_and_not_for_ever() {
    let mut partition = PartitionState::new(LIMITS);
    assert_eq!(submitted(&partition.step(read(0, 3, 0))), [0]);
    assert!(partition.step(refused(3, Code::MempoolShare)).is_empty());
    assert_eq!(submitted(&partition.step(read(1, 6, 0))), [0_u64; 0], "the same producer");
    assert_eq!(submitted(&partition.step(read(2, 4, 0))), [2]);
    let mut letters = Vec::new();
    for now in (100..=1000).step_by(100) {
        assert_eq!(submitted(&partition.step(Input::Block(now))).first(), Some(&0));
        letters = buried(&partition.step(refused(3, Code::MempoolShare)));
    }
    assert_eq!(letters, [(0, Code::MempoolShare)]);
    assert!(partition.step(Input::DeadLetterFailed(0)).len() == 1, "until it stands");
    assert_eq!(moved(&partition.step(Input::DeadLetterWritten(0))), Some(0));
}

#[test]
fn a_full_mempool_is_waited_for_without_end() {
    let mut partition = PartitionState::new(LIMITS);
    assert_eq!(submitted(&partition.step(read(0, 1, 0))), [0]);
    for now in (100..100_000).step_by(100) {
        assert!(partition.step(refused(1, Code::MempoolFull)).is_empty());
        assert_eq!(submitted(&partition.step(Input::Block(now))), [0]);
    }
}

#[test]
fn reading_pauses_when_much_is_not_final_and_goes_on_at_the_half() {
    let mut partition = PartitionState::new(LIMITS);
    let flow = |effects: &[Effect]| {
        effects.iter().find(|one| matches!(one, Effect::Pause | Effect::Resume)).cloned()
    };
    let mut changes = Vec::new();
    for content in 0..100 {
        changes.extend(flow(&partition.step(read(content.into(), content, 0))).map(|one| (content, one)));
    }
    for content in 0..100 {
        changes.extend(flow(&partition.step(Input::Decided(id(content)))).map(|one| (content, one)));
    }
    assert_eq!(changes, [(80, Effect::Pause), (49, Effect::Resume)]);
}

#[test]
fn an_event_that_waits_for_its_key_holds_up_nothing_behind_it() {
    let mut partition = PartitionState::new(LIMITS);
    assert_eq!(submitted(&partition.step(read(0, 1, 0))), [0]);
    assert!(partition.step(refused(1, Code::AuthnDenyUnknownKey)).is_empty());
    for offset in 1..=1000 {
        assert_eq!(submitted(&partition.step(read(offset, 2, 0))), [offset]);
        assert!(partition.step(Input::Decided(id(2))).is_empty(), "no pause, and no position yet");
    }
    assert_eq!(moved(&partition.step(Input::Decided(id(1)))), Some(1000));
}

#[test]
fn a_crowd_of_unknown_keys_is_not_waited_for() {
    let mut partition = PartitionState::new(Limits { records: 10_000, ..LIMITS });
    let mut letters = Vec::new();
    for offset in 0..1030 {
        assert_eq!(submitted(&partition.step(read(offset, 1, 0))), [offset]);
        letters = buried(&partition.step(refused(1, Code::AuthnDenyUnknownKey)));
    }
    assert_eq!(letters, [(1029, Code::AuthnDenyUnknownKey)]);
}

#[test]
fn a_copy_with_a_broken_signature_ends_alone() {
    let mut partition = PartitionState::new(LIMITS);
    assert_eq!(submitted(&partition.step(read(0, 1, 0))), [0]);
    assert_eq!(submitted(&partition.step(read(1, 1, 0))), [1], "the same event, signed otherwise");
    let effects = partition.step(Input::Refused(1, id(1), Refusal::new(Code::AuthnDenySignature, "")));
    assert_eq!((buried(&effects), moved(&effects)), (vec![(1, Code::AuthnDenySignature)], None));
    assert_eq!(moved(&partition.step(Input::DeadLetterWritten(1))), None, "the sound one is not decided");
    assert_eq!(moved(&partition.step(Input::Decided(id(1)))), Some(1));
}

#[test]
fn nothing_is_read_too_far_ahead_of_what_waits() {
    let mut partition = PartitionState::new(LIMITS);
    assert_eq!(submitted(&partition.step(read(0, 1, 0))), [0]);
    let is_pause = |effects: &[Effect]| effects.contains(&Effect::Pause);
    let paused = (1..200_000).find(|offset| {
        let read = partition.step(read(*offset, 2, 0));
        is_pause(&read) || is_pause(&partition.step(Input::Decided(id(2))))
    });
    assert_eq!(paused, Some(128 * 1024 + 1));
    assert!(partition.step(Input::Decided(id(1))).contains(&Effect::Resume));
}
