//! Tests the partition state machine, directly and against a simple reference model.

use std::collections::BTreeMap;

use cybermesh_ingest::source::{BundleMeta, Effect, EventMeta, Input, Limits, PartitionState, Record};
use cybermesh_proto::planted::{Fault, plant};
use cybermesh_proto::{Code, Digest, ItemId, Kid, Refusal};
use proptest::prelude::*;

pub const LIMITS: Limits =
    Limits { events: 100, bytes: 1 << 20, in_flight: 1 << 20, takeover_ms: 100, retry_ms: 1000 };
/// The limits for the model test, with few events in flight.
const NARROW: Limits = Limits { in_flight: 3, ..LIMITS };

pub fn record(offset: u64, content: u8) -> Record {
    Record { offset, value: Some(vec![content; 10]), ..Record::default() }
}

pub fn id(content: u8) -> ItemId {
    ItemId(Digest::new([content; 32]))
}

pub fn event(content: u8) -> EventMeta {
    let producer = Kid(Digest::new([content % 3; 32]));
    EventMeta { id: id(content), producer, stream: 0, seq: content.into(), created_at_ms: 0 }
}

/// Returns a bundle of one.
fn meta(content: u8) -> Result<BundleMeta, Refusal> {
    Ok(BundleMeta { id: id(content), events: [event(content)].into() })
}

pub fn decided(contents: &[u8]) -> Input {
    Input::Decided(contents.iter().copied().map(id).collect())
}

fn read(offset: u64, content: u8, rank: usize) -> Input {
    Input::Read { record: record(offset, content), meta: meta(content), decided: Vec::new(), rank }
}

fn junk(offset: u64, content: u8, rank: usize) -> Input {
    let refusal = Refusal::new(Code::EventUnsigned, "");
    Input::Read { record: record(offset, content), meta: Err(refusal), decided: Vec::new(), rank }
}

pub fn refused(content: u8, code: Code) -> Input {
    Input::Dropped(id(content), Refusal::new(code, ""))
}

pub fn submitted(effects: &[Effect]) -> Vec<u64> {
    let offset = |effect: &Effect| match effect {
        Effect::Submit(record, _) => Some(record.offset),
        _ => None,
    };
    effects.iter().filter_map(offset).collect()
}

pub fn dead_lettered(effects: &[Effect]) -> Vec<(u64, Code)> {
    let dead_letter = |effect: &Effect| match effect {
        Effect::DeadLetter(record, refusal) => Some((record.offset, refusal.code)),
        _ => None,
    };
    effects.iter().filter_map(dead_letter).collect()
}

pub fn advanced(effects: &[Effect]) -> Option<u64> {
    effects.iter().find_map(|effect| match effect {
        Effect::Advanced(position) => Some(position.offset.get()),
        _ => None,
    })
}

#[test]
fn event_decided_while_deferred_is_not_resubmitted() {
    let mut partition = PartitionState::new(LIMITS);
    assert_eq!(submitted(&partition.step(read(1, 1, 0))), [1]);
    assert_eq!(submitted(&partition.step(read(2, 2, 0))), [2]);
    assert_eq!(submitted(&partition.step(refused(2, Code::MempoolFull))), [0_u64; 0]);
    assert_eq!(advanced(&partition.step(decided(&[2]))), None);
    assert_eq!(submitted(&partition.step(Input::Block(1))), [0_u64; 0]);
    assert_eq!(advanced(&partition.step(decided(&[1]))), Some(2));
}

/// One record in the reference model.
#[derive(Clone, Copy, Default)]
struct ModelRecord {
    content: u8,
    submitted: bool,
    rejected: bool,
    dead_letter: bool,
    decided: bool,
    refused: Option<u64>,
}

impl ModelRecord {
    fn is_final(&self) -> bool {
        self.decided || (self.rejected && self.dead_letter)
    }
}

#[derive(Clone, Debug)]
enum Action {
    Read { content: u8, junk: bool, hole: u64, rank: usize },
    Decide(u8),
    Refuse(u8, Code),
    Block(u64),
    DeadLetter { offset: u64, honest: bool },
    Written(u64),
    Answered,
}

fn action() -> impl Strategy<Value = Action> {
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
            .prop_map(|(content, junk, hole, rank)| Action::Read { content, junk: junk && content > 14, hole, rank }),
        3 => (0..20_u8).prop_map(Action::Decide),
        3 => (0..20_u8, prop::sample::select(codes.to_vec())).prop_map(|(one, code)| Action::Refuse(one, code)),
        3 => (1..400_u64).prop_map(Action::Block),
        2 => (0..60_u64, any::<bool>()).prop_map(|(offset, honest)| Action::DeadLetter { offset, honest }),
        2 => (0..60_u64).prop_map(Action::Written),
        3 => Just(Action::Answered),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(512))]

    #[test]
    fn position_matches_the_reference_model(actions in prop::collection::vec(action(), 1..120)) {
        let mut partition = PartitionState::new(NARROW);
        let mut in_flight = 0;
        let mut list: BTreeMap<u64, ModelRecord> = BTreeMap::new();
let mut now = 0;
let mut next = 0;
let mut position = None;
        for action in actions {
            let effects = match action {
                Action::Read { content, junk: is_junk, hole, rank } => {
                    next += hole;
                    let dead_letter = list.get(&next).is_some_and(|known| known.dead_letter);
                    list.insert(next, ModelRecord { content, rejected: is_junk, dead_letter, ..ModelRecord::default() });
                    partition.step(if is_junk { junk(next, content, rank) } else { read(next, content, rank) })
                }
                Action::Decide(content) => {
                    for one in list.values_mut().filter(|one| one.content == content && !one.is_undecodable()) {
                        one.decided = true;
                    }
                    partition.step(decided(&[content]))
                }
                Action::Refuse(content, code) => {
                    for one in list.values_mut().filter(|one| one.content == content && one.submitted && !one.is_final()) {
                        let is_full = code == Code::MempoolFull;
                        let since = if is_full { now } else { *one.refused.get_or_insert(now) };
                        let patient = now - since < LIMITS.retry_ms;
                        one.rejected = match code {
                            Code::MempoolFull => false,
                            Code::AuthnDenySignature | Code::AuthzDenyType => true,
                            _ => !patient,
                        };
                        one.submitted = false;
                    }
                    partition.step(refused(content, code))
                }
                Action::Block(ms) => {
                    now += ms;
                    partition.step(Input::Block(now))
                }
                Action::DeadLetter { offset, honest } => {
                    let Some(one) = list.get_mut(&offset) else { continue };
                    one.dead_letter |= honest;
                    let claimed = if honest { one.content } else { one.content + 1 };
                    partition.step(Input::DeadLetterSeen(offset, record(offset, claimed).hash()))
                }
                Action::Written(offset) => {
                    let Some(one) = list.get_mut(&offset).filter(|one| one.rejected) else { continue };
                    one.dead_letter = true;
                    partition.step(Input::DeadLetterWritten(offset))
                }
                Action::Answered if in_flight == 0 => continue,
                Action::Answered => {
                    in_flight -= 1;
                    partition.step(Input::Answered)
                }
            };
            in_flight += submitted(&effects).len();
            prop_assert!(in_flight <= NARROW.in_flight, "{in_flight} events are in flight");
            for offset in submitted(&effects) {
                prop_assert!(!list[&offset].rejected, "rejected record {offset} was submitted");
                list.get_mut(&offset).unwrap().submitted = true;
            }
            for (offset, _) in dead_lettered(&effects) {
                prop_assert!(list[&offset].rejected && !list[&offset].dead_letter, "{offset} needs no dead letter");
            }
            if let Some(reached) = advanced(&effects) {
                prop_assert!(position < Some(reached));
                position = Some(reached);
            }
            let expected = list.iter().take_while(|(_, one)| one.is_final()).last().map(|(offset, _)| *offset);
            prop_assert_eq!(position, expected);
        }
        // Once admission has answered all events, every due record must have been submitted.
        let mut was_submitted = submitted(&partition.step(Input::Block(now + 10 * LIMITS.retry_ms)));
        in_flight += was_submitted.len();
        while in_flight > 0 {
            let next = submitted(&partition.step(Input::Answered));
            in_flight = in_flight + next.len() - 1;
            was_submitted.extend(next);
        }
        for (offset, one) in &list {
            prop_assert!(one.is_final() || one.rejected || one.submitted || was_submitted.contains(offset), "{offset}");
        }
    }
}

impl ModelRecord {
    /// Returns whether the record contains no event, and thus has no ID that could be decided.
    const fn is_undecodable(&self) -> bool {
        self.rejected && !self.submitted && self.refused.is_none()
    }
}

#[test]
fn each_rank_submits_one_takeover_delay_later() {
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
fn false_dead_letter_does_not_suppress_a_valid_event() {
    let mut partition = PartitionState::new(LIMITS);
    assert!(partition.step(read(0, 1, 1)).is_empty());
    assert!(partition.step(Input::DeadLetterSeen(0, record(0, 1).hash())).is_empty());
    let effects = partition.step(Input::Block(100));
    assert_eq!((submitted(&effects), advanced(&effects)), (vec![0], None));
    // This node now refuses the signature, too. The existing dead letter suffices, so no second one is
    // written.
    let effects = partition.step(refused(1, Code::AuthnDenySignature));
    assert_eq!((dead_lettered(&effects), advanced(&effects)), (vec![], Some(0)));
}

#[test]
fn planted_faults_are_detected() {
    // The node of rank 0 submits nothing, and writes a dead letter for a valid event.
    let scenario = || {
        let mut partition = PartitionState::new(LIMITS);
        let mut effects = partition.step(read(0, 1, 1));
        effects.extend(partition.step(Input::DeadLetterSeen(0, record(0, 1).hash())));
        effects.extend(partition.step(Input::Block(100)));
        let was_submitted = submitted(&effects) == [0] && advanced(&effects).is_none();
        was_submitted && advanced(&partition.step(decided(&[1]))) == Some(0)
    };
    assert!(scenario());
    for fault in [Fault::PositionBeforeFinality, Fault::NoTakeover, Fault::DeadLettersTrusted] {
        plant(Some(fault));
        assert!(!scenario(), "{fault:?}");
        plant(None);
    }
}

#[test]
fn producer_over_quota_delays_only_itself_until_the_retry_limit() {
    let mut partition = PartitionState::new(LIMITS);
    assert_eq!(submitted(&partition.step(read(0, 3, 0))), [0]);
    assert!(partition.step(refused(3, Code::MempoolShare)).is_empty());
    assert_eq!(submitted(&partition.step(read(1, 6, 0))), [0_u64; 0], "the same producer");
    assert_eq!(submitted(&partition.step(read(2, 4, 0))), [2]);
    let mut dead_letters = Vec::new();
    for now in (100..=1000).step_by(100) {
        assert_eq!(submitted(&partition.step(Input::Block(now))).first(), Some(&0));
        dead_letters = dead_lettered(&partition.step(refused(3, Code::MempoolShare)));
    }
    assert_eq!(dead_letters, [(0, Code::MempoolShare)]);
    assert!(partition.step(Input::DeadLetterFailed(0)).len() == 1, "a failed dead letter is retried");
    assert_eq!(advanced(&partition.step(Input::DeadLetterWritten(0))), Some(0));
}

#[test]
fn full_mempool_is_retried_indefinitely() {
    let mut partition = PartitionState::new(LIMITS);
    assert_eq!(submitted(&partition.step(read(0, 1, 0))), [0]);
    for now in (100..100_000).step_by(100) {
        assert!(partition.step(refused(1, Code::MempoolFull)).is_empty());
        assert_eq!(submitted(&partition.step(Input::Block(now))), [0]);
    }
}

#[test]
fn reading_pauses_at_80_percent_and_resumes_at_50() {
    let mut partition = PartitionState::new(LIMITS);
    let flow = |effects: &[Effect]| {
        effects.iter().find(|one| matches!(one, Effect::Pause | Effect::Resume)).cloned()
    };
    let mut changes = Vec::new();
    for content in 0..100 {
        changes.extend(flow(&partition.step(read(content.into(), content, 0))).map(|one| (content, one)));
    }
    for content in 0..100 {
        changes.extend(flow(&partition.step(decided(&[content]))).map(|one| (content, one)));
    }
    assert_eq!(changes, [(80, Effect::Pause), (49, Effect::Resume)]);
}

#[test]
fn event_with_unknown_key_does_not_block_later_records() {
    let mut partition = PartitionState::new(LIMITS);
    assert_eq!(submitted(&partition.step(read(0, 1, 0))), [0]);
    assert!(partition.step(refused(1, Code::AuthnDenyUnknownKey)).is_empty());
    for offset in 1..=1000 {
        assert_eq!(submitted(&partition.step(read(offset, 2, 0))), [offset]);
        assert!(partition.step(decided(&[2])).is_empty(), "no pause, and no position yet");
    }
    assert_eq!(advanced(&partition.step(decided(&[1]))), Some(1000));
}

#[test]
fn unknown_keys_beyond_the_retry_limit_become_dead_letters() {
    let mut partition = PartitionState::new(Limits { events: 10_000, ..LIMITS });
    let mut dead_letters = Vec::new();
    for offset in 0..1030 {
        assert_eq!(submitted(&partition.step(read(offset, 1, 0))), [offset]);
        dead_letters = dead_lettered(&partition.step(refused(1, Code::AuthnDenyUnknownKey)));
    }
    assert_eq!(dead_letters, [(1029, Code::AuthnDenyUnknownKey)]);
}

#[test]
fn copy_with_invalid_signature_does_not_affect_the_original() {
    let mut partition = PartitionState::new(LIMITS);
    assert_eq!(submitted(&partition.step(read(0, 1, 0))), [0]);
    assert_eq!(submitted(&partition.step(read(1, 1, 0))), [1], "the same event with another signature");
    let effects = partition.step(Input::Refused(1, id(1), Refusal::new(Code::AuthnDenySignature, "")));
    assert_eq!((dead_lettered(&effects), advanced(&effects)), (vec![(1, Code::AuthnDenySignature)], None));
    assert_eq!(
        advanced(&partition.step(Input::DeadLetterWritten(1))),
        None,
        "the valid copy is not decided yet"
    );
    assert_eq!(advanced(&partition.step(decided(&[1]))), Some(1));
}

#[test]
fn reading_pauses_at_the_read_ahead_limit() {
    let mut partition = PartitionState::new(LIMITS);
    assert_eq!(submitted(&partition.step(read(0, 1, 0))), [0]);
    let is_pause = |effects: &[Effect]| effects.contains(&Effect::Pause);
    let paused = (1..200_000).find(|offset| {
        let read = partition.step(read(*offset, 2, 0));
        is_pause(&read) || is_pause(&partition.step(decided(&[2])))
    });
    assert_eq!(paused, Some(128 * 1024 + 1));
    assert!(partition.step(decided(&[1])).contains(&Effect::Resume));
}

fn over_quota(offset: u64, id: ItemId, wait_ms: u64) -> Input {
    Input::Refused(
        offset,
        id,
        Refusal { retry_after_ms: Some(wait_ms), ..Refusal::new(Code::QuotaExceeded, "") },
    )
}

#[test]
fn event_over_quota_is_retried_with_growing_delays_and_then_becomes_a_dead_letter() {
    let mut partition = PartitionState::new(LIMITS);
    assert_eq!(submitted(&partition.step(read(0, 3, 0))), [0]);
    assert!(partition.step(over_quota(0, id(3), 150)).is_empty());
    assert_eq!(
        submitted(&partition.step(read(1, 6, 0))),
        [1],
        "another quota may apply to the producer's next event"
    );
    let (mut attempts, mut dead_letters) = (Vec::new(), Vec::new());
    for now in 1..=1000 {
        if submitted(&partition.step(Input::Block(now))).contains(&0) {
            attempts.push(now);
            dead_letters.extend(dead_lettered(&partition.step(over_quota(0, id(3), 1))));
        }
    }
    assert_eq!(attempts, [150, 300, 600, 1000]);
    assert_eq!(dead_letters, [(0, Code::QuotaExceeded)]);
}

#[test]
fn event_whose_quota_frees_too_late_becomes_a_dead_letter_at_once() {
    let mut partition = PartitionState::new(LIMITS);
    assert_eq!(submitted(&partition.step(read(0, 3, 0))), [0]);
    assert_eq!(dead_lettered(&partition.step(over_quota(0, id(3), 1000))), [(0, Code::QuotaExceeded)]);
}

/// Four nodes read one partition, in which each 20th record is within its quota. Admission refuses all others.
#[test]
fn lasting_flood_pauses_no_node_and_loses_no_record() {
    const RECORDS: u64 = 5000;
    let id_of = |offset: u64| ItemId(cybermesh_proto::hash::sha256(&[&offset.to_be_bytes()]));
    let mut nodes = [(); 4].map(|()| PartitionState::new(LIMITS));
    let (mut decided, mut dead_letters, mut positions) = (Vec::new(), Vec::new(), [0; 4]);
    for now in 0..RECORDS + 2 * LIMITS.retry_ms {
        let mut inputs = std::collections::VecDeque::new();
        for rank in 0..4 {
            inputs.push_back((rank, Input::Block(now)));
            let meta =
                Ok(BundleMeta { id: id_of(now), events: [EventMeta { id: id_of(now), ..event(0) }].into() });
            let read = Input::Read { record: record(now, 0), meta, decided: Vec::new(), rank };
            inputs.extend((now < RECORDS).then_some((rank, read)));
        }
        while let Some((rank, input)) = inputs.pop_front() {
            for effect in nodes[rank].step(input) {
                match effect {
                    Effect::Submit(Record { offset, .. }, _) if offset % 20 == 0 => {
                        decided.push((offset, now));
                        inputs.extend((0..4).map(|node| (node, Input::Decided([id_of(offset)].into()))));
                    }
                    Effect::Submit(Record { offset, .. }, _) => {
                        inputs.push_back((rank, over_quota(offset, id_of(offset), 10)));
                    }
                    Effect::DeadLetter(record, _) => {
                        dead_letters.push(record.offset);
                        inputs.extend(
                            (0..4).map(|node| (node, Input::DeadLetterSeen(record.offset, record.hash()))),
                        );
                    }
                    Effect::Advanced(position) => positions[rank] = position.offset.get(),
                    Effect::Pause | Effect::Resume => panic!("the node of rank {rank} pauses at {now} ms"),
                }
            }
        }
    }
    assert_eq!(decided, Vec::from_iter((0..RECORDS).step_by(20).map(|offset| (offset, offset))));
    dead_letters.sort_unstable();
    dead_letters.dedup();
    assert_eq!(dead_letters, Vec::from_iter((0..RECORDS).filter(|offset| offset % 20 != 0)));
    assert_eq!(positions, [RECORDS - 1; 4]);
}
