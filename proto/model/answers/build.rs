//! Generates the answer types, with their JSON form and its schema, from the `.proto` files.

use std::error::Error;
use std::fmt::Write as _;
use std::path::Path;

use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{EnumDescriptorProto, FieldDescriptorProto};

const PACKAGE: &str = "cybermesh.model.v1";
/// HTTP takes these fields from the path, or from parameters of their own.
const OUTSIDE_THE_QUERY: [&str; 8] = [
    "GetSubjectRequest.subject",
    "GetEventRequest.id",
    "GetHeightRequest.height",
    "GetRowRequest.kind",
    "GetRowRequest.value",
    "ListEventsRequest.filter",
    "CountEventsRequest.filter",
    "CountEventsRequest.by",
];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=../../cybermesh/model");
    let descriptors = protox::compile(["cybermesh/model/v1/cluster.proto"], ["../.."])?;
    let mut config = prost_build::Config::new();
    config
        .btree_map(["."])
        .enable_type_names()
        .compile_well_known_types()
        .extern_path(".google.protobuf", "crate::timestamp");
    config.extern_path(".cybermesh.event", "::cybermesh_proto::message::pb::event");
    config.extern_path(
        ".cybermesh.control",
        "::cybermesh_proto::message::pb::control",
    );

    for message in descriptors
        .file
        .iter()
        .filter(|file| file.package() == PACKAGE)
        .flat_map(|file| &file.message_type)
    {
        let name = message.name();
        let is_request = name.ends_with("Request") || name == "Filter";
        let attributes = if is_request {
            for_schema("derive(utoipa::IntoParams), into_params(parameter_in = Query)")
                + "#[serde(default, deny_unknown_fields)]"
        } else {
            for_schema("derive(utoipa::ToSchema)")
        };
        config.message_attribute(
            name,
            format!("#[derive(serde::Serialize, serde::Deserialize)] {attributes}"),
        );
        for field in &message.field {
            let path = format!("{name}.{}", field.name());
            let attributes = if is_request {
                of_request(&path, field)
            } else {
                of_answer(name, field)
            };
            config.field_attribute(format!(".{PACKAGE}.{path}"), attributes);
        }
    }

    let mut names = String::new();
    for values in descriptors.file.iter().flat_map(|file| &file.enum_type) {
        writeln!(
            names,
            "names!({}, {:?});",
            values.name().to_lowercase(),
            short_names(values)
        )?;
    }
    std::fs::write(
        Path::new(&std::env::var("OUT_DIR")?).join("names.rs"),
        names,
    )?;
    Ok(config.compile_fds(descriptors)?)
}

fn for_schema(attribute: &str) -> String {
    format!(r#"#[cfg_attr(feature = "schema", {attribute})]"#)
}

fn of_request(path: &str, field: &FieldDescriptorProto) -> String {
    if OUTSIDE_THE_QUERY.contains(&path) {
        return for_schema("param(ignore, value_type = String)");
    }
    if field.r#type() == Type::Enum {
        let kind = field
            .type_name()
            .rsplit('.')
            .next()
            .unwrap_or_default()
            .to_lowercase();
        let names = format!("crate::json::names::{kind}");
        return format!(
            r#"#[serde(serialize_with = "{names}::serialize", deserialize_with = "{names}::known")]"#
        ) + &for_schema("param(value_type = Option<String>)");
    }

    // A query repeats a name for each value, so the name is singular.
    match field.name().strip_suffix('s') {
        Some(singular) if field.label() == Label::Repeated => {
            format!("#[serde(rename = {singular:?})]")
        }
        _ => String::new(),
    }
}

/// JSON leaves out a missing message, missing bytes, and the missing parts of a record. Other
/// missing values are null.
fn of_answer(message: &str, field: &FieldDescriptorProto) -> String {
    let kind = field.type_name().rsplit('.').next().unwrap_or_default();
    let is_large = matches!(field.r#type(), Type::Message | Type::Bytes) && kind != "Timestamp";
    let is_left_out = field.proto3_optional() && (is_large || message == "Record");
    let skip = if is_left_out {
        r#"#[serde(default, skip_serializing_if = "Option::is_none")]"#
    } else {
        ""
    };
    let (module, schema) = match field.r#type() {
        Type::Enum => (format!("names::{}", kind.to_lowercase()), "Option<String>"),
        Type::Bytes if field.label() == Label::Repeated => ("base64".into(), "Vec<String>"),
        Type::Bytes => ("base64".into(), "String"),
        _ => return skip.into(),
    };
    format!(
        r#"{skip} #[serde(with = "crate::json::{module}")] {}"#,
        for_schema(&format!("schema(value_type = {schema})"))
    )
}

/// Returns each value's name in lower case, without the prefix that all values share.
fn short_names(values: &EnumDescriptorProto) -> Vec<(i32, String)> {
    let prefix = values.name().len() + values.name().matches(char::is_uppercase).count();
    let named = values
        .value
        .iter()
        .filter(|value| !value.name().ends_with("_UNSPECIFIED"));
    named
        .map(|value| {
            (
                value.number(),
                value
                    .name()
                    .get(prefix..)
                    .unwrap_or_default()
                    .to_lowercase(),
            )
        })
        .collect()
}
