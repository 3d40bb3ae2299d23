//! Where the value of an event's field comes from: a constant, or a place in the record.

use std::borrow::Cow;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// What a field is set to.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(untagged, expecting = "write a text, a number, or { at = \"/…\" } with table, times, otherwise")]
pub enum Rule {
    /// Always this.
    Constant(Literal),
    /// What the record says.
    Lookup(Lookup),
}

/// A text or a whole number.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(untagged)]
pub enum Literal {
    /// As it is written.
    Text(String),
    /// In decimals.
    Number(u64),
}

/// A value of the record, and what is made of it.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Lookup {
    at: Pointers,
    /// Exact values, and what stands for them; any other is as if nothing were there.
    table: Option<BTreeMap<String, Literal>>,
    /// What a number is multiplied by.
    times: Option<u32>,
    /// Where nothing is there.
    otherwise: Option<Literal>,
}

/// JSON pointers (RFC 6901): the first that leads to a text, a number or a truth value counts.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(untagged)]
enum Pointers {
    One(String),
    Several(Vec<String>),
}

impl Rule {
    /// The value for a record, as text; nothing where the record has none.
    pub(super) fn value(&self, document: &Value) -> Option<String> {
        match self {
            Self::Constant(literal) => Some(literal.text()),
            Self::Lookup(lookup) => {
                lookup.value(document).or_else(|| lookup.otherwise.as_ref().map(Literal::text))
            }
        }
    }

    /// What would never lead anywhere.
    pub(super) fn validation_error(&self) -> Option<String> {
        let Self::Lookup(lookup) = self else { return None };
        let pointers = lookup.at.list();
        let wrong = pointers.iter().find(|pointer| !pointer.is_empty() && !pointer.starts_with('/'));
        let none = || pointers.is_empty().then(|| "names no place".to_owned());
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
            // What is no number goes on as it is: the field refuses it, and says so.
            Some(times) => multiplied(&found, times).unwrap_or_else(|| found.into_owned()),
            None => found.into_owned(),
        })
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

/// Rounded to a whole number, in the same way on every machine.
fn multiplied(text: &str, times: u32) -> Option<String> {
    let number: f64 = text.parse().ok()?;
    Some(format!("{:.0}", number * f64::from(times)))
}
