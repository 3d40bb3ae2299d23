//! Checks the names and limits of rights, as a file or a command line writes them. A parser's error
//! is its remedy.

use std::collections::BTreeSet;

use cybermesh_client::ParseError;
use cybermesh_proto::access::{ALL_TENANTS, GrantTypes, Permission, is_principal, is_short_name};
use cybermesh_proto::event_type::is_type_pattern;
use cybermesh_proto::scope::is_tenant;
use cybermesh_proto::wire::{List, Text};
use cybermesh_service::Failure;

/// Checks and sorts the patterns of event types. An error names `owner` as their place.
pub fn read_types(owner: &str, patterns: &[String]) -> Result<GrantTypes, Failure> {
    let patterns: BTreeSet<_> = patterns.iter().collect();
    let mut types = Vec::new();
    for pattern in patterns {
        if !is_type_pattern(pattern) {
            let what = format!("invalid type {pattern:?} in {owner}");
            return Err(Failure::usage(
                what,
                "write a type such as Login.Fail.v1, or `Login.*`",
            ));
        }
        types.push(text("type", pattern)?);
    }
    limited(owner, "types", types)
}

/// Refuses an empty text, because a transaction reads an empty device as all devices.
pub fn text<const MAX: usize>(option: &str, value: &str) -> Result<Text<MAX>, Failure> {
    let remedy = format!("write 1 to {MAX} printable ASCII characters");
    match Text::new(value) {
        Some(text) if !value.is_empty() => Ok(text),
        _ => Err(Failure::usage(format!("invalid {option}"), remedy)),
    }
}

/// Parses the name of a role or a group.
pub fn parse_name(text: &str) -> Result<String, ParseError> {
    if is_short_name(text) {
        Ok(text.into())
    } else {
        Err(ParseError::Name)
    }
}

/// Parses the name of a tenant, or `*`.
pub fn parse_tenant(text: &str) -> Result<String, ParseError> {
    if text != ALL_TENANTS && !is_tenant(text) {
        return Err(ParseError::Tenant);
    }
    Ok(text.to_owned())
}

/// Parses a clearance.
pub fn parse_clearance(text: &str) -> Result<u32, ParseError> {
    if text == "any" {
        Ok(u32::MAX)
    } else {
        text.parse().map_err(|_| ParseError::Clearance)
    }
}

/// Parses the name of a permission.
pub fn parse_permission(text: &str) -> Result<Permission, ParseError> {
    Permission::from_name(text).ok_or(ParseError::Permission)
}

/// Builds a list of a row, or says which limit `owner` would exceed.
pub fn limited<T, const MAX: usize>(
    owner: &str,
    what: &str,
    list: Vec<T>,
) -> Result<List<T, MAX>, Failure> {
    let too_many = format!(
        "{owner} would have {} {what}, and the limit is {MAX}",
        list.len()
    );
    List::new(list).ok_or_else(|| Failure::usage(too_many, "remove one of them first"))
}

/// Parses the name of a principal.
pub fn parse_principal(text: &str) -> Result<String, ParseError> {
    if is_principal(text) {
        return Ok(text.to_owned());
    }
    Err(ParseError::Principal)
}

/// Parses a principal, or the bare name of an API key as `auth register` takes it.
pub fn parse_key_name(text: &str) -> Result<String, ParseError> {
    if is_short_name(text) {
        Ok(format!("key:{text}"))
    } else {
        parse_principal(text)
    }
}
