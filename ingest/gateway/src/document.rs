//! Turns the bytes of a record into the value that expressions call `record`.
//!
//! Attackers write parts of logs, and must not hide by getting their records refused. The parser
//! therefore repairs what a detector may copy into its JSON: invalid UTF-8, lone surrogates,
//! control characters, deep nesting and long strings. The parser refuses only a record that is
//! still too large, or still invalid JSON, after the repair.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::fmt;

use cybermesh_kafka::source::Record;
use cybermesh_proto::{Code, Refusal};
use regex::{Regex, RegexSet};
use serde::Deserializer as _;
use serde::de::{IgnoredAny, MapAccess, Visitor};
use serde_json::{Map, Value};

use crate::bad_setting;
use crate::rules::MappingRules;

/// A record has at most 1 MiB, the broker's default limit. The parsed JSON is about ten times
/// larger, and 140 times if it consists of tiny objects.
pub(crate) const RECORD_BYTES_MAX: usize = 1024 * 1024;
/// A long string keeps 2 KiB at each end, so that its length cannot exhaust the budget of an
/// expression.
const STRING_END_BYTES: usize = 2048;
/// The repair keeps 100 levels of nesting, because serde_json refuses more than 127.
const DEPTH_MAX: usize = 100;
/// The prefix of Kafka headers that carry CloudEvents attributes.
const ATTRIBUTE_PREFIX: &str = "ce_";
/// The field in which `journalctl -o json` has the line.
pub(crate) const MESSAGE: &str = "MESSAGE";

/// A parsed record.
pub(crate) struct Document<'a> {
    pub(crate) value: Value,
    /// The record's text, after any repair.
    pub(crate) text: Cow<'a, str>,
    pub(crate) is_json: bool,
    /// Whether the text is only the member `data` of the value.
    pub(crate) is_data: bool,
}

/// The parser of one source.
#[derive(Clone, Debug)]
pub(crate) struct Parser {
    patterns: Vec<Regex>,
    /// The patterns without their anchored start.
    tails: RegexSet,
    line_form: Option<Regex>,
    reads_headers: bool,
    json_hint: Option<String>,
    /// The members of a record that the mapping reads, if these are known. Skipping the others
    /// saves most of the time.
    members: Option<BTreeSet<String>>,
}

impl Parser {
    pub(crate) fn new(rules: &MappingRules) -> Result<Self, Refusal> {
        let patterns = rules
            .patterns
            .iter()
            .flatten()
            .map(|pattern| Regex::new(pattern));
        let patterns = patterns
            .collect::<Result<_, _>>()
            .map_err(|error| bad_setting(format!("`patterns`: {error}")))?;
        let members = if rules.schema.is_some() {
            None
        } else {
            named_members(&rules.texts().join("\n"))
        };
        let members = members.map(|mut members| {
            members.extend(rules.json_member.clone());
            members
        });
        let line_form = rules.line_form.as_deref().map(Regex::new).transpose();
        let tails = rules.patterns.iter().flatten().filter_map(|pattern| {
            let after_prefix = rules
                .prefix
                .as_ref()
                .and_then(|prefix| pattern.strip_prefix(prefix));
            after_prefix.or_else(|| pattern.strip_prefix('^'))
        });
        let reads_headers = rules.cloudevents.unwrap_or(false);
        Ok(Self {
            patterns,
            tails: RegexSet::new(tails).unwrap_or_default(),
            line_form: line_form.map_err(bad_setting)?,
            reads_headers,
            json_hint: rules.json_hint.clone(),
            members,
        })
    }

    /// Parses the bytes that a record has inside its envelope. Returns `None` for a line that no
    /// pattern matches.
    pub(crate) fn parse<'a>(
        &self,
        record: &Record,
        bytes: &'a [u8],
    ) -> Result<Option<Document<'a>>, Refusal> {
        let mut text = text_of(bytes)?;
        let mut attributes = if self.reads_headers {
            attributes(record)
        } else {
            Map::new()
        };
        let is_data = attributes.contains_key("specversion");
        let is_json = is_data || self.patterns.is_empty() || text.starts_with('{');
        let value = if is_data {
            let data = if text.is_empty() {
                Value::Null
            } else {
                json(&mut text, None)?
            };
            attributes.insert("data".into(), data);
            Some(Value::Object(attributes))
        } else if is_json {
            let is_object = text.starts_with('{');
            match (json(&mut text, self.members.as_ref()), &self.json_hint) {
                (Err(refusal), Some(hint)) if !is_object => {
                    return Err(Refusal::new(
                        refusal.code,
                        format!("the record is not JSON; {hint}"),
                    ));
                }
                (value, _) => self.with_message(value?),
            }
        } else {
            self.groups(&text).map(Value::Object)
        };

        let Some(mut value) = value else {
            return Ok(None);
        };
        // Patterns have seen the whole line, so an attacker cannot move its own words to the line's
        // end.
        if is_data || text.len() > STRING_END_BYTES {
            shorten_strings(&mut value);
        }
        Ok(Some(Document {
            value,
            text,
            is_json,
            is_data,
        }))
    }

    /// Returns whether a record that gave no event is a line of the expected log. Without a known
    /// form, that is any line but JSON in which no pattern can look.
    pub(crate) fn knows_line(&self, bytes: &[u8]) -> bool {
        let line = String::from_utf8_lossy(bytes);
        match &self.line_form {
            Some(form) => form.is_match(&line),
            None => !line.starts_with('{') || line.contains(&format!("\"{MESSAGE}\"")),
        }
    }

    /// Returns whether a line of text that no pattern matches only has an unexpected start.
    pub(crate) fn matches_tail(&self, bytes: &[u8]) -> bool {
        !bytes.starts_with(b"{")
            && self
                .tails
                .is_match(String::from_utf8_lossy(bytes).trim_end())
    }

    /// Adds the groups of the pattern that matches an entry of the journal. No member can pass for
    /// a group.
    fn with_message(&self, mut value: Value) -> Option<Value> {
        if self.patterns.is_empty() {
            return Some(value);
        }
        let groups = match value.get(MESSAGE)? {
            Value::String(line) => self.groups(line)?,
            // journalctl prints a line with unprintable characters as an array of bytes.
            other => self.groups(&String::from_utf8_lossy(
                &serde_json::from_value::<Vec<u8>>(other.clone()).ok()?,
            ))?,
        };

        let members = value.as_object_mut()?;
        for name in self
            .patterns
            .iter()
            .flat_map(Regex::capture_names)
            .flatten()
        {
            members.remove(name);
        }
        members.extend(groups);
        Some(value)
    }

    /// Returns the named groups of the first pattern that matches.
    fn groups(&self, line: &str) -> Option<Map<String, Value>> {
        let line = line.trim_end_matches(['\r', '\n']);
        let (pattern, found) = self
            .patterns
            .iter()
            .find_map(|pattern| Some((pattern, pattern.captures(line)?)))?;
        let names = pattern.capture_names().flatten();
        Some(
            names
                .filter_map(|name| Some((name.to_owned(), found.name(name)?.as_str().into())))
                .collect(),
        )
    }
}

fn text_of(bytes: &[u8]) -> Result<Cow<'_, str>, Refusal> {
    if bytes.len() <= RECORD_BYTES_MAX {
        // The strict check is several times as fast as the lossy one.
        return Ok(
            str::from_utf8(bytes).map_or_else(|_| String::from_utf8_lossy(bytes), Cow::Borrowed)
        );
    }
    let Some(shorter) = shortened_json(bytes, RECORD_BYTES_MAX) else {
        let note = format!(
            "the record has {} bytes; the limit is {RECORD_BYTES_MAX}",
            bytes.len()
        );
        return Err(Refusal::new(Code::EventTooLarge, note));
    };
    Ok(Cow::Owned(String::from_utf8_lossy(&shorter).into_owned()))
}

/// Parses a whole record as JSON, with the usual repairs.
pub(crate) fn whole_json(bytes: &[u8]) -> Result<Value, Refusal> {
    json(&mut text_of(bytes)?, None)
}

/// Returns each NAME of `record.NAME` and `record.?NAME`, or `None` if the expressions use `record`
/// in another way.
fn named_members(expressions: &str) -> Option<BTreeSet<String>> {
    let mut members = BTreeSet::from([MESSAGE.to_owned()]);
    for (start, word) in expressions.match_indices("record") {
        let path = expressions
            .get(start..)?
            .strip_prefix(word)?
            .strip_prefix('.')?
            .trim_start_matches('?');
        let rest =
            path.trim_start_matches(|next: char| next.is_ascii_alphanumeric() || next == '_');
        let name = path.strip_suffix(rest)?;
        // A bracket makes the name a method of the whole record, and a comment may hide that
        // bracket.
        if name.is_empty()
            || ["(", "//"]
                .iter()
                .any(|next| rest.trim_start().starts_with(next))
        {
            return None;
        }
        members.insert(name.to_owned());
    }
    Some(members)
}

/// Parses JSON, and replaces `text` if it needs a repair.
fn json(text: &mut Cow<'_, str>, members: Option<&BTreeSet<String>>) -> Result<Value, Refusal> {
    if let Some(members) = members {
        let mut parser = serde_json::Deserializer::from_str(text);
        if let Ok(value) = parser.deserialize_map(Selection(members))
            && parser.end().is_ok()
        {
            return Ok(value);
        }
    }

    let error = match serde_json::from_str(text) {
        Ok(value) => return Ok(value),
        Err(error) => error,
    };
    *text = Cow::Owned(repaired(text));
    serde_json::from_str(text).map_err(|_| {
        Refusal::new(
            Code::EventMalformed,
            format!("the record is not valid JSON: {error}"),
        )
    })
}

/// Reads only these members of an object.
struct Selection<'a>(&'a BTreeSet<String>);

impl<'de> Visitor<'de> for Selection<'_> {
    type Value = Value;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<Value, A::Error> {
        let mut object = Map::new();
        while let Some(name) = members.next_key::<&str>()? {
            if self.0.contains(name) {
                object.insert(name.to_owned(), members.next_value()?);
            } else {
                members.next_value::<IgnoredAny>()?;
            }
        }
        Ok(Value::Object(object))
    }
}

/// Replaces escaped surrogates and control characters in strings by U+FFFD, and too deep values by
/// `null`. The repair never moves the end of a string, so text cannot become structure.
fn repaired(text: &str) -> String {
    let mut result = String::with_capacity(text.len());
    let mut depth = 0_usize;
    let mut in_string = false;
    let mut rest = text.chars();

    while let Some(character) = rest.next() {
        let length = result.len();
        let was_too_deep = depth > DEPTH_MAX;
        result.push(character);
        match character {
            '"' => in_string = !in_string,
            '\\' if in_string && is_surrogate(rest.as_str()) => {
                rest.nth(4);
                result.push_str("ufffd");
            }
            '\\' if in_string => result.extend(rest.next()),
            ..' ' if in_string => result.replace_range(length.., "\u{fffd}"),
            '[' | '{' if !in_string => depth = depth.saturating_add(1),
            ']' | '}' if !in_string => depth = depth.saturating_sub(1),
            _ => {}
        }

        if was_too_deep || depth > DEPTH_MAX {
            result.replace_range(length.., if was_too_deep { "" } else { "null" });
        }
    }
    result
}

/// Returns whether the text after a backslash begins with `uD800` to `uDFFF`.
fn is_surrogate(escape: &str) -> bool {
    let digits = escape.strip_prefix('u').and_then(|rest| rest.get(..4));
    matches!(
        digits.map(|digits| u16::from_str_radix(digits, 16)),
        Some(Ok(0xd800..=0xdfff))
    )
}

/// Removes the middle of each long string from an unparsed object, or from its start. Returns
/// `None` unless the result leaves half of `limit` free, which bounds the work of a reader that
/// fills the room again.
pub(crate) fn shortened_json(mut rest: &[u8], limit: usize) -> Option<Vec<u8>> {
    let mut result = Vec::new();
    // The offsets in `result` at which the pieces of the open string begin. No piece ends inside an
    // escape.
    let mut pieces: Vec<usize> = Vec::new();
    while !rest.is_empty() {
        let length = match rest {
            [b'\\', b'u', ..] => 6,
            [b'\\', ..] => 2,
            _ => 1,
        };
        let (character, after) = rest.split_at_checked(length.min(rest.len()))?;
        rest = after;
        result.extend_from_slice(character);

        match (character, pieces.last().copied()) {
            (b"\"", None) => pieces.push(result.len()),
            (b"\"", Some(_)) => pieces.clear(),
            (_, Some(start)) if result.len().saturating_sub(start) >= STRING_END_BYTES => {
                if let [_, middle, _] = *pieces.as_slice() {
                    result.splice(middle..start, "…".bytes());
                    pieces.pop();
                }
                pieces.push(result.len());
            }
            _ => {}
        }
    }
    (result.starts_with(b"{") && result.len() <= limit / 2).then_some(result)
}

/// Removes the middle of each long string. The parser's limit on nesting bounds the recursion.
fn shorten_strings(value: &mut Value) {
    match value {
        Value::String(text) => {
            let from = text.floor_char_boundary(STRING_END_BYTES);
            let to = text.ceil_char_boundary(text.len().saturating_sub(STRING_END_BYTES));
            if from < to {
                text.replace_range(from..to, "…");
            }
        }
        Value::Array(items) => {
            for item in items {
                shorten_strings(item);
            }
        }
        Value::Object(members) => {
            for member in members.values_mut() {
                shorten_strings(member);
            }
        }
        _ => {}
    }
}

/// Extracts the CloudEvents attributes from the record's headers.
fn attributes(record: &Record) -> Map<String, Value> {
    let attribute = |(name, value): &(String, Option<Vec<u8>>)| {
        let text = String::from_utf8_lossy(value.as_deref()?);
        Some((
            name.strip_prefix(ATTRIBUTE_PREFIX)?.to_owned(),
            Value::from(text),
        ))
    };
    record.headers.iter().filter_map(attribute).collect()
}
