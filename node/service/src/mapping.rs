//! Mapping rules. A rule sets a field of the gateway's event, or of the forwarder's envelope, to a constant or to a
//! value from the record.

use std::borrow::Cow;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The rule for one field.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(
    untagged,
    expecting = "expected a string, a number, or { at = \"/…\" } with optional table, times and otherwise"
)]
pub enum Rule {
    /// A fixed value.
    Constant(Literal),
    /// A value from the record.
    Lookup(Lookup),
}

/// A string or an integer.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(untagged)]
pub enum Literal {
    /// A string, used verbatim.
    Text(String),
    /// An integer, used in decimal notation.
    Number(u64),
}

/// The location of a value in the record, with optional conversions.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Lookup {
    at: Pointers,
    /// A translation table. A value without an entry counts as missing.
    table: Option<BTreeMap<String, Literal>>,
    /// The factor by which a number is multiplied.
    times: Option<u32>,
    /// The default for a missing value.
    otherwise: Option<Literal>,
}

/// JSON pointers (RFC 6901). The first pointer that leads to a string, number or boolean is used.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(untagged)]
enum Pointers {
    One(String),
    Several(Vec<String>),
}

impl Rule {
    /// Evaluates the rule. Returns `None` if the value is missing and the rule has no default.
    #[must_use]
    pub fn value(&self, document: &Value) -> Option<String> {
        match self {
            Self::Constant(literal) => Some(literal.text()),
            Self::Lookup(lookup) => {
                lookup.value(document).or_else(|| lookup.otherwise.as_ref().map(Literal::text))
            }
        }
    }

    /// Evaluates the rule like [`Self::value`], but keeps the JSON type. A rule without `table` and `times` also takes
    /// objects and arrays.
    #[must_use]
    pub fn json(&self, document: &Value) -> Option<Value> {
        match self {
            Self::Constant(literal) => Some(literal.json()),
            Self::Lookup(lookup) => {
                lookup.json(document).or_else(|| lookup.otherwise.as_ref().map(Literal::json))
            }
        }
    }

    /// Returns whether a result of the rule stands in the rule itself, so that no document can have made it up.
    #[must_use]
    pub fn lists(&self, result: &str) -> bool {
        let Self::Lookup(Lookup { table: None, otherwise, .. }) = self else { return true };
        otherwise.as_ref().is_some_and(|otherwise| otherwise.text() == result)
    }

    /// Lists the rule's pointers for an error message.
    pub fn pointers(&self) -> String {
        match self {
            Self::Constant(_) => String::new(),
            Self::Lookup(lookup) => lookup.at.list().join(" or "),
        }
    }

    /// Returns an error message if the rule has no pointer or a malformed pointer.
    #[must_use]
    pub fn validation_error(&self) -> Option<String> {
        let Self::Lookup(lookup) = self else { return None };
        let pointers = lookup.at.list();
        let wrong = pointers.iter().find(|pointer| !pointer.is_empty() && !pointer.starts_with('/'));
        let none = || pointers.is_empty().then(|| "has no JSON pointer".to_owned());
        wrong.map(|pointer| format!("has {pointer}, which does not begin with /")).or_else(none)
    }
}

impl Literal {
    fn text(&self) -> String {
        match self {
            Self::Text(text) => text.clone(),
            Self::Number(number) => number.to_string(),
        }
    }

    fn json(&self) -> Value {
        match self {
            Self::Text(text) => text.as_str().into(),
            Self::Number(number) => (*number).into(),
        }
    }
}

impl Pointers {
    fn list(&self) -> &[String] {
        match self {
            Self::One(pointer) => std::slice::from_ref(pointer),
            Self::Several(several) => several,
        }
    }
}

impl Lookup {
    fn value(&self, document: &Value) -> Option<String> {
        let found = self.at.list().iter().find_map(|pointer| scalar(document.pointer(pointer)?))?;
        let found = match &self.table {
            Some(table) => Cow::Owned(table.get(found.as_ref())?.text()),
            None => found,
        };
        Some(match self.times {
            // A non-numeric value passes unchanged, so that the field's parser reports the error.
            Some(times) => multiplied(&found, times).unwrap_or_else(|| found.into_owned()),
            None => found.into_owned(),
        })
    }

    fn json(&self, document: &Value) -> Option<Value> {
        if self.times.is_some() {
            return self.value(document)?.parse::<i64>().ok().map(Value::from);
        }
        let mut found = self.at.list().iter().filter_map(|pointer| document.pointer(pointer));
        match &self.table {
            Some(table) => table.get(found.find_map(scalar)?.as_ref()).map(Literal::json),
            None => found.find(|value| !value.is_null()).cloned(),
        }
    }
}

fn scalar(value: &Value) -> Option<Cow<'_, str>> {
    match value {
        Value::String(text) => Some(text.as_str().into()),
        Value::Number(number) => Some(number.to_string().into()),
        Value::Bool(truth) => Some(truth.to_string().into()),
        Value::Null | Value::Array(_) | Value::Object(_) => None,
    }
}

/// Multiplies and rounds to an integer. The result is the same on every machine.
fn multiplied(text: &str, times: u32) -> Option<String> {
    let number: f64 = text.parse().ok()?;
    Some(format!("{:.0}", number * f64::from(times)))
}
