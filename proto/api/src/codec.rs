//! The gRPC codec, which limits the memory of a message before it decodes it.
//!
//! An empty element of a list takes 2 bytes on the wire, and up to kilobytes in memory. A limit on
//! the length of a message therefore does not protect its reader. The codec first walks the message
//! along its schema, and adds up the sizes of all elements. Growing vectors can take twice that sum.
//!
//! A message above its limits ends its call, like a message that is too long.

use std::collections::{BTreeMap, BTreeSet};
use std::marker::PhantomData;
use std::sync::LazyLock;

use prost::bytes::Buf as _;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use prost::{Message, Name};
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, FieldDescriptorProto, FileDescriptorSet};
use tonic::Status;
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder};
use tonic_prost::ProstEncoder;

use crate::{ANSWER_BYTES_MAX, ORDINARY_REPLY_BYTES_MAX, pb};

const KIB: usize = 1024;
const MIB: usize = 1024 * KIB;
/// The size of a string or a vector without its content.
const VECTOR_BYTES: usize = 24;
const NUMBER_BYTES: usize = 8;
/// The schema nests far fewer than 32 messages.
const DEPTH_MAX: usize = 32;

/// The most bytes of a message on the wire, and of the elements of its lists in memory.
#[derive(Clone, Copy)]
struct Limits {
    wire: usize,
    elements: usize,
}

/// The longest list of a request has 200 keys. The server limits the length.
const REQUEST: Limits = Limits {
    wire: usize::MAX,
    elements: 64 * KIB,
};
/// A message of `Load` has 8,192 bundles, and a few more still get that call's own refusal.
const LOAD_REQUEST: Limits = Limits {
    elements: 256 * KIB,
    ..REQUEST
};
/// The longest lists of a reply are a page of small rows, and the refusals of 32,768 bundles.
const REPLY: Limits = Limits {
    wire: ORDINARY_REPLY_BYTES_MAX,
    elements: 4 * MIB,
};
const RECEIPT_OR_GENESIS: Limits = Limits {
    wire: ANSWER_BYTES_MAX,
    ..REPLY
};
/// An answer of `Query` has a page of 1,000 entries, or a receipt.
const ANSWER: Limits = Limits {
    wire: ANSWER_BYTES_MAX,
    elements: 32 * MIB,
};

impl Limits {
    fn of(message: &str) -> Self {
        match message {
            "cybermesh.api.v1.LoadRequest" => LOAD_REQUEST,
            "cybermesh.api.v1.ItemReply" | "cybermesh.api.v1.GenesisReply" => RECEIPT_OR_GENESIS,
            "cybermesh.model.v1.Status" => REPLY,
            _ if message.ends_with("Request") => REQUEST,
            _ if message.starts_with("cybermesh.model.") => ANSWER,
            _ => REPLY,
        }
    }
}

/// The codec of all calls. It encodes `T`, and decodes `U`.
pub struct Bounded<T, U>(PhantomData<(T, U)>);

impl<T, U> Default for Bounded<T, U> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<T, U> Codec for Bounded<T, U>
where
    T: Message + Send + 'static,
    U: Name + Default + Send + 'static,
{
    type Encode = T;
    type Decode = U;
    type Encoder = ProstEncoder<T>;
    type Decoder = Self;

    fn encoder(&mut self) -> Self::Encoder {
        ProstEncoder::new(BufferSettings::default())
    }

    fn decoder(&mut self) -> Self {
        Self::default()
    }
}

impl<T, U: Name + Default> Decoder for Bounded<T, U> {
    type Item = U;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<U>, Status> {
        let bytes = buffer.copy_to_bytes(buffer.remaining());
        check(&U::full_name(), &bytes)?;
        let message = U::decode(bytes).map_err(|error| Status::internal(error.to_string()))?;
        Ok(Some(message))
    }
}

fn check(name: &str, bytes: &[u8]) -> Result<(), Status> {
    let limits = Limits::of(name);
    if bytes.len() > limits.wire {
        let note = format!("{name} has more than {} bytes", limits.wire);
        return Err(Status::out_of_range(note));
    }

    let mut left = limits.elements;
    walk(name, bytes, &mut left, 0).map_err(|stop| match stop {
        Stop::TooManyElements => Status::out_of_range(format!("the lists of {name} are too long")),
        Stop::Malformed => Status::internal(format!("the message is no valid {name}")),
    })
}

enum Stop {
    TooManyElements,
    Malformed,
}

impl From<prost::DecodeError> for Stop {
    fn from(_: prost::DecodeError) -> Self {
        Self::Malformed
    }
}

/// Subtracts the size of each element of a list from `left`.
fn walk(name: &str, mut bytes: &[u8], left: &mut usize, depth: usize) -> Result<(), Stop> {
    let Some(fields) = SCHEMA.get(name).filter(|_| depth < DEPTH_MAX) else {
        return Err(Stop::Malformed);
    };

    while !bytes.is_empty() {
        let (number, wire_type) = decode_key(&mut bytes)?;
        let content = take_value(number, wire_type, &mut bytes)?;
        let Some(field) = fields.get(&number) else {
            continue;
        };

        // A packed list has at most one number in each byte.
        let count = if field.is_number { content.len() } else { 1 };
        let size = field.element_bytes.saturating_mul(count.max(1));
        *left = left.checked_sub(size).ok_or(Stop::TooManyElements)?;
        if let Some(message) = &field.message {
            // prost reads a map's entry whatever its wire type, and would then see other fields.
            if wire_type != WireType::LengthDelimited {
                return Err(Stop::Malformed);
            }
            walk(message, content, left, depth + 1)?;
        }
    }
    Ok(())
}

/// Consumes the value of a field, and returns its content if it has a length.
fn take_value<'a>(
    number: u32,
    wire_type: WireType,
    bytes: &mut &'a [u8],
) -> Result<&'a [u8], Stop> {
    if wire_type != WireType::LengthDelimited {
        skip_field(wire_type, number, bytes, DecodeContext::default())?;
        return Ok(&[]);
    }

    let length = usize::try_from(decode_varint(bytes)?).unwrap_or(usize::MAX);
    let (content, rest) = bytes.split_at_checked(length).ok_or(Stop::Malformed)?;
    *bytes = rest;
    Ok(content)
}

struct Field {
    /// The size of one element, or 0 if the field is no list.
    element_bytes: usize,
    is_number: bool,
    /// The full name of the field's type, if that is a message.
    message: Option<String>,
}

/// The descriptors of messages, by their full names.
type Descriptors<'a> = BTreeMap<String, &'a DescriptorProto>;

/// The fields of each message, by their numbers.
static SCHEMA: LazyLock<BTreeMap<String, BTreeMap<u32, Field>>> = LazyLock::new(|| {
    let files = descriptors();
    let mut all = Descriptors::new();
    for file in &files.file {
        collect(file.package(), &file.message_type, &mut all);
    }

    let mut schema = BTreeMap::new();
    for (name, message) in &all {
        let fields = message.field.iter();
        let fields = fields.map(|field| (field.number().unsigned_abs(), describe(field, &all)));
        schema.insert(name.clone(), fields.collect());
    }
    schema
});

/// The paths of the methods that reply with a stream.
static STREAMS: LazyLock<BTreeSet<String>> = LazyLock::new(|| {
    let mut paths = BTreeSet::new();
    for file in descriptors().file {
        for service in &file.service {
            for method in service
                .method
                .iter()
                .filter(|method| method.server_streaming())
            {
                paths.insert(format!(
                    "/{}.{}/{}",
                    file.package(),
                    service.name(),
                    method.name()
                ));
            }
        }
    }
    paths
});

/// Returns whether the method with this path replies with a stream.
#[must_use]
pub fn is_stream(path: &str) -> bool {
    STREAMS.contains(path)
}

fn descriptors() -> FileDescriptorSet {
    // The build has encoded these bytes. Without a schema, every message would be refused.
    FileDescriptorSet::decode(pb::DESCRIPTORS).unwrap_or_default()
}

fn collect<'a>(parent: &str, messages: &'a [DescriptorProto], all: &mut Descriptors<'a>) {
    for message in messages {
        let name = format!("{parent}.{}", message.name());
        collect(&name, &message.nested_type, all);
        all.insert(name, message);
    }
}

fn describe(field: &FieldDescriptorProto, all: &Descriptors<'_>) -> Field {
    let is_list = field.label() == Label::Repeated;
    Field {
        element_bytes: if is_list {
            value_bytes(field, all, 0)
        } else {
            0
        },
        is_number: !matches!(field.r#type(), Type::Message | Type::String | Type::Bytes),
        message: message_of(field).map(str::to_owned),
    }
}

fn message_of(field: &FieldDescriptorProto) -> Option<&str> {
    (field.r#type() == Type::Message).then(|| field.type_name().trim_start_matches('.'))
}

/// Estimates the size of one value of a field, without the content of its strings and lists.
fn value_bytes(field: &FieldDescriptorProto, all: &Descriptors<'_>, depth: usize) -> usize {
    let message = message_of(field).and_then(|name| all.get(name));
    let Some(message) = message.filter(|_| depth < DEPTH_MAX) else {
        return match field.r#type() {
            Type::String | Type::Bytes => VECTOR_BYTES,
            _ => NUMBER_BYTES,
        };
    };

    let inline = message.field.iter().map(|field| match field.label() {
        Label::Repeated => VECTOR_BYTES,
        Label::Optional | Label::Required => value_bytes(field, all, depth + 1),
    });
    inline.sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal<M: Name>(message: &M) -> Option<String> {
        let checked = check(&M::full_name(), &message.encode_to_vec());
        checked.err().map(|status| status.message().to_owned())
    }

    fn element_bytes(message: &str, number: u32) -> usize {
        SCHEMA[message][&number].element_bytes
    }

    #[test]
    fn long_list_is_refused_at_any_depth() {
        let nested = pb::RowReply {
            decision: Some(pb::Proven {
                path: vec![Vec::new(); 200_000],
                ..Default::default()
            }),
            ..Default::default()
        };
        assert_eq!(
            refusal(&nested).unwrap(),
            "the lists of cybermesh.api.v1.RowReply are too long"
        );

        let packed = pb::LoadReply {
            applied: vec![pb::Applied {
                numbers: vec![0; 600_000],
                ..Default::default()
            }],
            ..Default::default()
        };
        assert!(refusal(&packed).is_some());
    }

    #[test]
    fn streams_of_both_services_are_known() {
        assert!(is_stream("/cybermesh.api.v1.Node/Heights"));
        assert!(is_stream("/cybermesh.api.v1.Query/WatchRules"));
        assert!(!is_stream("/cybermesh.api.v1.Node/Row"));
    }

    #[test]
    fn entry_of_a_map_needs_a_length() {
        // The field 5 of a row is a map. Its wire types here are a number, 8 bytes and 4 bytes.
        for bytes in [&b"\x28\0"[..], b"\x29\0\0\0\0\0\0\0\0", b"\x2d\0\0\0\0"] {
            assert_eq!(
                check(&pb::Row::full_name(), bytes).unwrap_err().message(),
                "the message is no valid cybermesh.model.v1.Row"
            );
        }
    }

    #[test]
    fn only_a_reply_with_a_receipt_may_be_long() {
        // These bytes would be a long list, but a reader never decodes them as one.
        let bytes = b"\x0a\x00".repeat(5 * MIB);
        let row = pb::RowReply {
            proof: bytes.clone(),
            ..Default::default()
        };
        assert_eq!(
            refusal(&row).unwrap(),
            "cybermesh.api.v1.RowReply has more than 8388608 bytes"
        );

        let item = pb::ItemReply {
            decided: Some(pb::ItemOutcome {
                receipt: bytes,
                ..Default::default()
            }),
            ..Default::default()
        };
        assert_eq!(refusal(&item), None);
    }

    #[test]
    fn longest_honest_lists_pass() {
        let applied = pb::Applied {
            height: 1,
            numbers: vec![1 << 34; 32_768],
            outcomes: vec![200; 32_768],
            positions: vec![255; 32_768],
        };
        let outcomes = pb::LoadReply {
            applied: vec![applied],
            ..Default::default()
        };
        assert_eq!(refusal(&outcomes), None);

        let refusals = pb::LoadReply {
            refused: vec![pb::Refused::default(); 32_768],
            ..Default::default()
        };
        assert_eq!(refusal(&refusals), None);

        let bundles = vec![Vec::new(); 8_193];
        assert_eq!(refusal(&pb::LoadRequest { bundles }), None);

        let item = pb::Item {
            records: vec![pb::Record::default(); 4],
            links: vec![pb::EventLink::default(); 16],
            ..Default::default()
        };
        let page = pb::EventList {
            events: vec![item; 1_000],
            ..Default::default()
        };
        assert_eq!(refusal(&page), None);
    }

    #[test]
    fn estimates_are_near_the_sizes_of_the_types() {
        let events = SCHEMA["cybermesh.model.v1.EventList"].values();
        let item = events.map(|field| field.element_bytes).max().unwrap();
        for (estimate, size) in [
            (item, size_of::<pb::Item>()),
            (
                element_bytes("cybermesh.api.v1.LoadReply", 2),
                size_of::<pb::Applied>(),
            ),
            (
                element_bytes("cybermesh.api.v1.HeightsReply", 1),
                size_of::<pb::HeightPart>(),
            ),
        ] {
            assert!(
                (size * 3 / 4..size * 2).contains(&estimate),
                "{estimate} for {size}"
            );
        }
    }
}
