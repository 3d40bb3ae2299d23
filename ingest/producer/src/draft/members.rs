//! Divides a JSON object into its members, so that each mistake can name its field.
//!
//! A value stays the text that its sender wrote. A payload thus keeps every digit of its numbers,
//! at any depth. No error quotes a value, because a value may be secret.

use std::collections::BTreeMap;

use cybermesh_service::Failure;
use serde::de::{DeserializeOwned, IgnoredAny};

/// An error quotes at most 64 characters of a name.
const NAME_CHARS_MAX: usize = 64;

/// The members of an object that no reader has taken yet. A member whose value is `null` counts as
/// absent.
pub struct Members<'a> {
    /// The path of the object, such as `trace.`.
    path: String,
    values: BTreeMap<String, &'a str>,
}

impl<'a> Members<'a> {
    /// Parses a text that has one object, and nothing else.
    pub fn parse(text: &'a str) -> Result<Self, Failure> {
        let (members, rest) = Self::parse_first(text, "")?;
        if rest.trim_ascii().is_empty() {
            return Ok(members);
        }
        Err(Failure::usage(
            "invalid JSON: text follows the object",
            "send one object in each record or line",
        ))
    }

    /// Parses the object at the start of a text, and returns the text after it.
    pub(super) fn parse_first(text: &'a str, path: &str) -> Result<(Self, &'a str), Failure> {
        let mut members = Self {
            path: path.to_owned(),
            values: BTreeMap::new(),
        };
        let Some(mut rest) = after(text, '{') else {
            let remedy =
                "write each event as one JSON object, without brackets and commas between events";
            return Err(Failure::usage("invalid JSON: expected an object", remedy));
        };
        if let Some(rest) = after(rest, '}') {
            return Ok((members, rest));
        }

        loop {
            let (name, after_name) = first_value::<String>(rest).map_err(|_| broken_object())?;
            let start = after(after_name, ':')
                .ok_or_else(broken_object)?
                .trim_ascii_start();

            // The parser only finds the end of the value, whose text is kept as it is.
            let (IgnoredAny, after_value) =
                first_value(start).map_err(|position| members.not_json(&name, start, position))?;
            let value = start.strip_suffix(after_value).ok_or_else(broken_object)?;
            if members.values.insert(name.clone(), value).is_some() {
                return Err(members.mistake(&name, "appears twice", "keep one of the two"));
            }

            if let Some(rest) = after(after_value, '}') {
                return Ok((members, rest));
            }
            rest = after(after_value, ',').ok_or_else(broken_object)?;
        }
    }

    /// Returns the names, in ascending order.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.values.keys().map(String::as_str)
    }

    /// Takes the JSON text of a member.
    pub fn take_text(&mut self, name: &str) -> Option<&'a str> {
        self.values.remove(name).filter(|text| *text != "null")
    }

    /// Takes a member. `expected` describes the values of its type.
    pub(super) fn take<T: DeserializeOwned>(
        &mut self,
        name: &str,
        expected: &str,
    ) -> Result<Option<T>, Failure> {
        let Some(text) = self.take_text(name) else {
            return Ok(None);
        };
        match serde_json::from_str(text) {
            Ok(value) => Ok(Some(value)),
            // The parser's own error is dropped, because it would quote the value.
            Err(_) => Err(self.mistake(name, "is invalid", format!("write {expected}"))),
        }
    }

    /// Takes a string, which is empty if the member is absent.
    pub(super) fn string(&mut self, name: &str) -> Result<String, Failure> {
        Ok(self.take(name, "a string")?.unwrap_or_default())
    }

    /// Takes a string that the object must have.
    pub(super) fn required(&mut self, name: &str, example: &str) -> Result<String, Failure> {
        let missing = self.mistake(
            name,
            "is missing",
            format!("add a string such as \"{example}\""),
        );
        self.take(name, "a string")?.ok_or(missing)
    }

    /// Takes a whole number that is not negative. `meaning` names its range or its unit.
    pub(super) fn number<T: DeserializeOwned>(
        &mut self,
        name: &str,
        meaning: &str,
    ) -> Result<Option<T>, Failure> {
        self.take(
            name,
            &format!("a whole number {meaning}, without quotes or a decimal point"),
        )
    }

    /// Takes a member that is an object.
    pub(super) fn object(&mut self, name: &str) -> Result<Option<Self>, Failure> {
        let Some(text) = self.take_text(name) else {
            return Ok(None);
        };
        if !text.starts_with('{') {
            return Err(self.mistake(name, "is invalid", "write an object"));
        }
        let (object, _) = Self::parse_first(text, &format!("{}{name}.", self.path))?;
        Ok(Some(object))
    }

    /// Refuses a member that is not among the known ones. `remedy` gets its name.
    pub(super) fn allow_only(
        &self,
        known: &[&str],
        remedy: impl Fn(&str) -> String,
    ) -> Result<(), Failure> {
        match self.names().find(|name| !known.contains(name)) {
            Some(name) => Err(self.mistake(name, "is unknown", remedy(name))),
            None => Ok(()),
        }
    }

    /// Returns the error about a member. The name comes from the sender, so it is escaped and cut.
    pub(super) fn mistake(&self, name: &str, what: &str, remedy: impl Into<String>) -> Failure {
        let name: String = name.escape_debug().take(NAME_CHARS_MAX).collect();
        Failure::usage(format!("the field `{}{name}` {what}", self.path), remedy)
    }

    /// Returns the error for a value whose JSON breaks at `position`.
    fn not_json(&self, name: &str, value: &str, position: Position) -> Failure {
        let line = value
            .lines()
            .nth(position.line.saturating_sub(1))
            .unwrap_or_default();
        let at_fault = line
            .get(position.column.saturating_sub(1)..)
            .unwrap_or_default();

        // Python's `json` writes `NaN` and `Infinity` by default, so these get a message of their
        // own.
        if at_fault.starts_with("NaN") || at_fault.starts_with("Infinity") {
            return self.mistake(
                name,
                "has NaN or Infinity, which JSON lacks",
                "write a number, or null",
            );
        }
        self.mistake(name, "is invalid JSON", "check it with `jq`")
    }
}

/// The position of a syntax error. Lines and columns count from 1, and 0 means unknown.
struct Position {
    line: usize,
    column: usize,
}

fn broken_object() -> Failure {
    Failure::usage(
        "invalid JSON: the object is broken or has no end",
        "check it with `jq`",
    )
}

/// Returns the text after white space and this character.
fn after(text: &str, character: char) -> Option<&str> {
    text.trim_ascii_start().strip_prefix(character)
}

/// Returns the value at the start of a text, and the text after it.
fn first_value<T: DeserializeOwned>(text: &str) -> Result<(T, &str), Position> {
    let mut values = serde_json::Deserializer::from_str(text).into_iter();
    match values.next() {
        Some(Ok(value)) => Ok((value, text.get(values.byte_offset()..).unwrap_or_default())),
        Some(Err(error)) => Err(Position {
            line: error.line(),
            column: error.column(),
        }),
        None => Err(Position { line: 0, column: 0 }),
    }
}
