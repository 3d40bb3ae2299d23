//! Fuzzes the executor with blocks of valid and changed items, because a panic there would halt all
//! nodes.
//!
//! An input chooses a moment of a hostile [`Scenario`], and changes the blocks that follow it. A
//! changed item is signed again, as its owner could do, so the change reaches the reducers. Only
//! items that no node would decode are left out.
//!
//! As a plain test, the target gets random inputs. `make fuzz` runs it with libFuzzer's coverage
//! guidance. It is a unit test, because cargo would link this crate's binaries for any other, and
//! they lack libFuzzer.

use std::sync::LazyLock;

use bolero::{TypeGenerator, check};
use cybermesh_executor::block::DecodedItem;
use cybermesh_fixtures::rng::Rng;
use cybermesh_proto::Code;
use cybermesh_proto::consensus::{Item, ItemKind};
use cybermesh_proto::message::pb::control::v1::{GovernanceTransaction, SignedGovernance};
use cybermesh_proto::message::pb::event::v1::Event;
use prost::Message as _;
use prost::encoding::{WireType, decode_key, decode_varint, encode_key, encode_varint};

use crate::items::{try_bundle_with, with_payload};
use crate::scenario::Scenario;
use crate::{TestChain, bundling, codes, trap};

/// The moments come from 4 scenarios, each of which has 10 moments that are 12 blocks apart.
const SCENARIOS: u64 = 4;
const MOMENTS: usize = 10;
const BLOCKS_BETWEEN: usize = 12;
/// The later blocks of an input meet the rows that its first block has written.
const BLOCKS: usize = 3;
const ITEMS_MAX: u64 = 12;
const FIELD_NUMBER_MAX: u8 = 31;
/// The number of `Event::payload`.
const PAYLOAD_FIELD: u8 = 20;
/// A block's time in µs has 63 bits.
const TIME_MS_MAX: u64 = i64::MAX as u64 / 1000;

#[derive(Clone)]
struct Block {
    time_ms: u64,
    items: Vec<Item>,
}

/// A state, and the valid blocks that follow it.
struct Moment {
    chain: TestChain,
    blocks: Vec<Block>,
}

static ALL_MOMENTS: LazyLock<Vec<Moment>> = LazyLock::new(|| {
    (1..=SCENARIOS)
        .map(Scenario::new)
        .flat_map(moments)
        .collect()
});

fn moments((mut scenario, mut chain): (Scenario, TestChain)) -> Vec<Moment> {
    let mut moments = Vec::new();
    for _ in 0..MOMENTS {
        let mut moment = Moment {
            chain: chain.clone(),
            blocks: Vec::new(),
        };
        for _ in 0..BLOCKS_BETWEEN {
            let items = scenario.unbundled_block(&chain, ITEMS_MAX);
            chain.block(scenario.now_ms, items.clone());
            moment.blocks.push(Block {
                time_ms: scenario.now_ms,
                items,
            });
        }
        moment.blocks.truncate(BLOCKS);
        moments.push(moment);
    }
    moments
}

#[derive(Debug, TypeGenerator)]
struct Input {
    moment: u8,
    bundling_seed: u8,
    /// Each change names a block and one of its items.
    changes: Vec<(u8, u8, Change)>,
}

#[derive(Debug, TypeGenerator)]
enum Change {
    /// Changes a field of an event or a motion. Each step of the path chooses a field of a nested
    /// message.
    Field(Vec<u8>, Edit),
    /// Changes a field of an event's payload, where commands have their terms.
    Payload(u8, Edit),
    /// Changes the item's encoding, with its signatures.
    Encoding(Edit),
    Remove,
    /// Copies the item to the end of a block.
    Repeat(u8),
    /// Lets 2^n ms pass before the block.
    Leap(u8),
}

#[derive(Debug, TypeGenerator)]
enum Edit {
    Number(u64),
    /// Sets a number to 2^n - 1, 2^n or 2^n + 1.
    NearPowerOfTwo(u8, u8),
    Splice {
        at: u16,
        remove: u8,
        insert: Vec<u8>,
    },
}

/// The value of a Protobuf field. Our messages have no fields of a fixed size.
enum Value {
    Number(u64),
    Bytes(Vec<u8>),
}

impl Edit {
    fn apply(&self, old: &[u8]) -> Value {
        match self {
            Self::Number(number) => Value::Number(*number),
            Self::NearPowerOfTwo(power, step) => {
                Value::Number((1 << (power % 64)) - 1 + u64::from(step % 3))
            }
            Self::Splice { at, remove, insert } => {
                let at = usize::from(*at) % (old.len() + 1);
                let end = old.len().min(at + usize::from(*remove));
                Value::Bytes([&old[..at], insert, &old[end..]].concat())
            }
        }
    }
}

fn parse(mut message: &[u8]) -> Option<Vec<(u32, Value)>> {
    let mut fields = Vec::new();
    while !message.is_empty() {
        let (number, wire_type) = decode_key(&mut message).ok()?;
        let first = decode_varint(&mut message).ok()?;
        let value = match wire_type {
            WireType::Varint => Value::Number(first),
            WireType::LengthDelimited => {
                Value::Bytes(message.split_off(..first.try_into().ok()?)?.to_vec())
            }
            _ => return None,
        };
        fields.push((number, value));
    }
    Some(fields)
}

fn encode(fields: &[(u32, Value)]) -> Vec<u8> {
    let mut message = Vec::new();
    for (number, value) in fields {
        match value {
            Value::Number(value) => {
                encode_key(*number, WireType::Varint, &mut message);
                encode_varint(*value, &mut message);
            }
            Value::Bytes(bytes) => prost::encoding::bytes::encode(*number, bytes, &mut message),
        }
    }
    message
}

/// Applies the edit at the end of the path, or earlier if the bytes are no message. An absent field
/// is added.
fn edit_field(message: &[u8], path: &[u8], edit: &Edit) -> Value {
    let (Some((step, rest)), Some(mut fields)) = (path.split_first(), parse(message)) else {
        return edit.apply(message);
    };

    // A small step is a field's number. The others choose a present field, because most numbers
    // mean nothing.
    let number = match usize::from(*step).checked_rem(fields.len()) {
        Some(index) if *step > FIELD_NUMBER_MAX => fields[index].0,
        _ => u32::from(step % (FIELD_NUMBER_MAX + 1)).max(1),
    };
    let position = fields.partition_point(|(other, _)| *other < number);
    if fields
        .get(position)
        .is_none_or(|(other, _)| *other != number)
    {
        fields.insert(position, (number, Value::Bytes(Vec::new())));
    }
    fields[position].1 = match &fields[position].1 {
        Value::Bytes(nested) => edit_field(nested, rest, edit),
        Value::Number(_) => edit.apply(&[]),
    };
    Value::Bytes(encode(&fields))
}

/// Returns an event or a motion with a changed field, as its owner would sign it.
fn with_field(item: &Item, path: &[u8], edit: &Edit) -> Option<Item> {
    if let Some(signed) = item.event() {
        let Value::Bytes(bytes) = edit_field(&signed.event().encode_to_vec(), path, edit) else {
            return None;
        };
        let event = Event::decode(bytes.as_slice()).ok()?;
        let event = with_payload(event.clone(), &event.content_type, event.payload.to_vec());
        let algorithms: Vec<_> = signed.seal().algorithms().collect();
        return try_bundle_with(signed.producer(), &[event], &algorithms, 0);
    }

    let mut motion = SignedGovernance::decode(item.bytes()).ok()?;
    let Value::Bytes(bytes) = edit_field(&motion.transaction, path, edit) else {
        return None;
    };
    motion.transaction = GovernanceTransaction::decode(bytes.as_slice())
        .ok()?
        .encode_to_vec();
    ItemKind::Governance.item(motion.encode_to_vec())
}

fn with_encoding(item: &Item, edit: &Edit) -> Option<Item> {
    let Value::Bytes(bytes) = edit.apply(item.bytes()) else {
        return None;
    };
    item.kind().item(bytes)
}

fn change(blocks: &mut [Block], block: usize, index: usize, change: &Change) {
    let items = &mut blocks[block].items;
    let changed = match change {
        Change::Field(path, edit) => with_field(&items[index], path, edit),
        Change::Payload(step, edit) => with_field(&items[index], &[PAYLOAD_FIELD, *step], edit),
        Change::Encoding(edit) => with_encoding(&items[index], edit),
        Change::Remove => return drop(items.remove(index)),
        Change::Repeat(target) => {
            let copy = items[index].clone();
            return blocks[usize::from(*target) % BLOCKS].items.push(copy);
        }
        Change::Leap(power) => {
            for later in &mut blocks[block..] {
                later.time_ms = TIME_MS_MAX.min(later.time_ms + (1 << (power % 56)));
            }
            return;
        }
    };
    if let Some(changed) = changed.filter(|item| DecodedItem::new(item.clone()).is_ok()) {
        items[index] = changed;
    }
}

/// Executes the changed blocks, and returns all outcomes. A panic within an item has the outcome
/// `executor.fault`.
fn outcomes(input: &Input) -> Vec<Code> {
    outcomes_at(
        &ALL_MOMENTS[usize::from(input.moment) % ALL_MOMENTS.len()],
        input,
    )
}

fn outcomes_at(moment: &Moment, input: &Input) -> Vec<Code> {
    let mut blocks = moment.blocks.clone();
    for (block, index, mutation) in &input.changes {
        let block = usize::from(*block) % BLOCKS;
        if let Some(index) = usize::from(*index).checked_rem(blocks[block].items.len()) {
            change(&mut blocks, block, index, mutation);
        }
    }

    let mut chain = moment.chain.clone();
    let mut random = Rng::new(input.bundling_seed.into());
    let mut outcomes = Vec::new();
    for Block { time_ms, items } in blocks {
        let items = bundling::merge(&mut random, &items);
        let batches = if items.is_empty() {
            Vec::new()
        } else {
            vec![items]
        };
        outcomes.extend(codes(&chain.batches(time_ms, batches)));
    }
    outcomes
}

#[test]
fn no_block_makes_the_executor_panic() {
    LazyLock::force(&ALL_MOMENTS);
    let target = check!().with_type::<Input>();
    let target = target.with_iterations(cybermesh_support::size(300, 100_000));
    target.for_each(|input| assert!(!outcomes(input).contains(&Code::ExecutorFault)));
}

#[test]
fn changed_field_reaches_a_panic() {
    let (scenario, mut chain) = Scenario::new(1);
    chain.set_trap(scenario.now_ms);
    let moments = moments((scenario, chain));

    let rename = |index| {
        let edit = Edit::Splice {
            at: 0,
            remove: u8::MAX,
            insert: trap::EVENT_TYPE.into(),
        };
        (0, index, Change::Field(vec![1], edit))
    };
    let has_fault = |renamed| {
        let input = Input {
            moment: 0,
            bundling_seed: 0,
            changes: (0..renamed).map(rename).collect(),
        };
        let mut outcomes = moments
            .iter()
            .flat_map(|moment| outcomes_at(moment, &input));
        outcomes.any(|code| code == Code::ExecutorFault)
    };

    assert!(!has_fault(0));
    assert!(has_fault(32));
}
