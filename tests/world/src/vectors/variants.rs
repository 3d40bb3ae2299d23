//! Refused cases that are small edits of other cases. `variants.txt` lists them and explains its notation.
//!
//! The edits work on plain CBOR and protobuf, so they can write values that the types of `proto` cannot hold.

use ciborium::Value;
use cybermesh_proto::domain::Domain;
use cybermesh_proto::hash::tagged;
use cybermesh_proto::wire::encode_canonical;
use prost::encoding::{decode_varint, encode_varint};

use super::{Suite, unhex};

const PROTOBUF_SUITES: [&str; 4] = ["event", "governance", "record", "redrive"];

/// Appends the variants of this suite.
pub(super) fn add(mut suite: Suite) -> Suite {
    let table = concat!(env!("CARGO_MANIFEST_DIR"), "/src/vectors/variants.txt");
    let table = std::fs::read_to_string(table).expect("the table of variants");
    let (mut own, mut base) = (false, "");
    for line in table.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        match line.trim().split(" | ").collect::<Vec<_>>()[..] {
            [name, case] => (own, base) = (name == suite.name, case),
            [name, edits, expect] if own => add_one(&mut suite, base, name, edits, expect),
            [_, _, _] => {}
            _ => panic!("variants.txt: neither a heading nor a variant: {line}"),
        }
    }
    suite
}

fn add_one(suite: &mut Suite, base: &str, name: &str, edits: &str, expect: &str) {
    let mut case = suite.inputs_of(base, &format!("{base}; {name}")).with("expect", expect);
    for edit in edits.split(' ') {
        let (field, edit) = edit.split_once(':').unwrap_or(("bytes", edit));
        let (path, change) = edit.split_at(edit.find(['=', '*', '+', '#']).expect("an operator"));
        let edited = if PROTOBUF_SUITES.contains(&suite.name) {
            edit_protobuf(case.bytes_of(field), path, change)
        } else {
            edit_cbor(case.bytes_of(field), path, change)
        };
        if suite.name == "genesis" {
            case = case.bytes("trusted", tagged(Domain::GENESIS, &edited).as_bytes());
        }
        case = case.bytes(field, &edited);
    }
    suite.push(case);
}

fn changed(value: Value, change: &str) -> Value {
    let (operator, argument) = change.split_at(1);
    let length = || argument.parse::<usize>().expect("a length");
    match (operator, value) {
        ("=", _) => match argument.strip_prefix('x') {
            Some(hex) => Value::Bytes(unhex(hex)),
            None => serde_json::from_str(argument).expect("JSON"),
        },
        ("*", Value::Array(list)) => Value::Array(vec![list[0].clone(); length()]),
        ("*", Value::Bytes(_)) => Value::Bytes(vec![b'a'; length()]),
        ("*", Value::Text(_)) => Value::Text("a".repeat(length())),
        ("+", Value::Bytes(bytes)) => Value::Bytes([bytes, unhex(argument)].concat()),
        (_, value) => panic!("variants.txt: cannot apply {change} to {value:?}"),
    }
}

/// The element at a path. The position behind the last element of an array is a new element.
fn element<'a>(mut value: &'a mut Value, path: &str) -> &'a mut Value {
    for step in path.split_terminator('.') {
        let list = value.as_array_mut().unwrap_or_else(|| panic!("variants.txt: no array in {path}"));
        let position: usize = step.parse().expect("a position");
        if position == list.len() {
            list.push(Value::Null);
        }
        value = &mut list[position];
    }
    value
}

#[allow(clippy::disallowed_methods, reason = "it reads our own cases, to make invalid ones of them")]
fn edit_cbor(bytes: &[u8], path: &str, change: &str) -> Vec<u8> {
    let mut whole: Value = ciborium::from_reader(bytes).expect("CBOR");
    let new = match change.strip_prefix("=@") {
        Some(source) => element(&mut whole, source).clone(),
        None => changed(element(&mut whole, path).clone(), change),
    };
    *element(&mut whole, path) = new;
    encode_canonical(&whole)
}

fn edit_protobuf(bytes: &[u8], path: &str, change: &str) -> Vec<u8> {
    let (step, rest) = path.split_once('.').unwrap_or((path, ""));
    let (number, skipped) = step.split_once('/').unwrap_or((step, "0"));
    let number: u64 = number.parse().expect("a field number");
    let mut fields = read_fields(bytes);
    let at = fields.partition_point(|field| field.0 < number) + skipped.parse::<usize>().expect("a count");
    if fields.get(at).is_none_or(|field| field.0 != number) {
        fields.insert(at, (number, Value::Bytes(Vec::new())));
    }
    let old = fields[at].1.clone();
    if !rest.is_empty() {
        fields[at].1 = Value::Bytes(edit_protobuf(old.as_bytes().expect("a message"), rest, change));
    } else if let Some(times) = change.strip_prefix('#') {
        let end = fields.partition_point(|field| field.0 <= number);
        fields.splice(at..end, vec![(number, old); times.parse().expect("a count")]);
    } else {
        fields[at].1 = changed(old, change);
    }
    write_fields(fields)
}

fn read_fields(mut bytes: &[u8]) -> Vec<(u64, Value)> {
    let mut fields = Vec::new();
    while !bytes.is_empty() {
        let key = decode_varint(&mut bytes).unwrap();
        let number = decode_varint(&mut bytes).unwrap();
        if key & 7 == 2 {
            let (value, rest) = bytes.split_at(usize::try_from(number).unwrap());
            fields.push((key >> 3, Value::Bytes(value.to_vec())));
            bytes = rest;
        } else {
            fields.push((key >> 3, Value::from(number)));
        }
    }
    fields
}

fn write_fields(fields: Vec<(u64, Value)>) -> Vec<u8> {
    let mut out = Vec::new();
    for (number, value) in fields {
        if let Value::Integer(integer) = value {
            encode_varint(number << 3, &mut out);
            encode_varint(u64::try_from(integer).unwrap(), &mut out);
        } else {
            let bytes = value.into_bytes().unwrap_or_else(|text| text.into_text().unwrap().into_bytes());
            encode_varint((number << 3) | 2, &mut out);
            encode_varint(u64::try_from(bytes.len()).unwrap(), &mut out);
            out.extend(bytes);
        }
    }
    out
}
