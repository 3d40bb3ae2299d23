//! Clients and nodes of two releases meet during an upgrade, so the API only grows.
//!
//! `proto/cybermesh/numbers.txt` has a line for each call, field and enum value. `make bless` adds
//! new lines, and never removes one.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use prost_types::{DescriptorProto, EnumDescriptorProto, FileDescriptorProto};

use crate::grpc_page::proto_files;

const NUMBERS: &str = "proto/cybermesh/numbers.txt";

fn add_enum(lines: &mut BTreeSet<String>, scope: &str, enumeration: &EnumDescriptorProto) {
    for value in &enumeration.value {
        let (name, number) = (value.name(), value.number());
        lines.insert(format!("{scope}.{} {number} {name}", enumeration.name()));
    }
}

fn add_message(lines: &mut BTreeSet<String>, scope: &str, message: &DescriptorProto) {
    let scope = format!("{scope}.{}", message.name());
    for field in &message.field {
        let kind = field.type_name.as_deref();
        let kind = kind.unwrap_or(field.r#type().as_str_name());
        let (name, number, label) = (field.name(), field.number(), field.label().as_str_name());
        lines.insert(format!("{scope} {number} {name} {label} {kind}"));
    }

    for nested in &message.nested_type {
        add_message(lines, &scope, nested);
    }
    for enumeration in &message.enum_type {
        add_enum(lines, &scope, enumeration);
    }
}

fn add_file(lines: &mut BTreeSet<String>, file: &FileDescriptorProto) {
    let package = file.package();
    for message in &file.message_type {
        add_message(lines, package, message);
    }
    for enumeration in &file.enum_type {
        add_enum(lines, package, enumeration);
    }

    for service in &file.service {
        for call in &service.method {
            let path = format!("{package}.{}/{}", service.name(), call.name());
            let types = format!("{} {}", call.input_type(), call.output_type());
            lines.insert(format!("{path} {types}"));
        }
    }
}

/// Removes the words that almost every line would have.
fn shorten(line: &str) -> String {
    line.replace("LABEL_OPTIONAL ", "")
        .replace("LABEL_REPEATED", "repeated")
        .replace("TYPE_", "")
        .replace(".cybermesh.", "")
        .replace("cybermesh.", "")
}

#[test]
fn generated_page_of_grpc_numbers_only_grows() {
    let mut lines = BTreeSet::new();
    for file in proto_files() {
        if file.package().starts_with("cybermesh.") {
            add_file(&mut lines, &file);
        }
    }
    let lines: Vec<_> = lines.iter().map(|line| shorten(line)).collect();

    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..");
    let frozen = fs::read_to_string(root.join(NUMBERS)).unwrap();
    let lost: Vec<_> = frozen
        .lines()
        .filter(|old| !lines.iter().any(|line| line == old))
        .collect();
    assert!(lost.is_empty(), "older clients still use: {lost:#?}");
    cybermesh_support::assert_generated(NUMBERS, lines.join("\n") + "\n");
}
