//! The operators and functions on JSON values, and the budget that pays for them.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::net::IpAddr;

use ipnet::IpNet;
use serde_json::{Number, Value};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use crate::error::Fault;

/// A step evaluates one operation, or reads or copies one value. The limit allows loops over
/// thousands of entries.
const STEPS_MAX: usize = 100_000;
/// The bytes of strings that one evaluation may read or copy: a few passes over a large record.
const BYTES_MAX: usize = 4 << 20;
/// `defang` keeps this many characters, which are enough for a host name.
const DEFANGED_CHARS_MAX: usize = 256;

/// The steps and bytes that are left. An exhausted budget stays exhausted, so `||` cannot hide its
/// fault.
pub(crate) struct EvalBudget {
    pub(crate) steps: usize,
    pub(crate) bytes: usize,
}

impl EvalBudget {
    pub(crate) const FULL: Self = Self {
        steps: STEPS_MAX,
        bytes: BYTES_MAX,
    };

    pub(crate) fn spend(&mut self, steps: usize, bytes: usize) -> Result<(), Fault> {
        let (Some(steps), Some(bytes)) =
            (self.steps.checked_sub(steps), self.bytes.checked_sub(bytes))
        else {
            self.steps = 0;
            return Err(Fault::Failed(format!(
                "it needs more than {STEPS_MAX} steps or {BYTES_MAX} bytes"
            )));
        };
        *self = Self { steps, bytes };
        Ok(())
    }

    /// Pays for one pass over a value.
    pub(crate) fn read(&mut self, value: &Value) -> Result<(), Fault> {
        self.spend(1, value.as_str().map_or(0, str::len))?;
        match value {
            Value::Array(entries) => {
                for entry in entries {
                    self.read(entry)?;
                }
            }
            Value::Object(members) => {
                for (key, member) in members {
                    self.spend(0, key.len())?;
                    self.read(member)?;
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Pays for a value before it is copied.
    pub(crate) fn own(&mut self, value: Cow<'_, Value>) -> Result<Value, Fault> {
        self.read(&value)?;
        Ok(value.into_owned())
    }
}

/// A function of one value.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Unary {
    Not,
    Size,
    String,
    Int,
    Double,
    Round,
    LowerAscii,
    Defang,
    UnixMillis,
    IsIp,
    Home,
    /// The address, which is missing if it is in a home network.
    Outside,
}

/// A function of two values.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Binary {
    Equal,
    In,
    Compare(fn(Ordering) -> bool),
    Add,
    Arithmetic(fn(i64, i64) -> Option<i64>, fn(f64, f64) -> f64),
    Text(fn(&str, &str) -> bool),
    Split,
    Join,
}

impl Unary {
    pub(crate) fn apply(
        self,
        value: &Value,
        home: &[IpNet],
        budget: &mut EvalBudget,
    ) -> Result<Value, Fault> {
        budget.spend(0, value.as_str().map_or(0, str::len))?;
        let unfit = |wanted: &str| Fault::Failed(format!("a value cannot be read as {wanted}"));

        Ok(match (self, value) {
            (Self::Not, _) => (!truth(value)?).into(),
            (Self::Size, Value::Array(entries)) => entries.len().into(),
            (Self::Size, Value::Object(members)) => members.len().into(),
            (Self::Size, _) => string(value)?.chars().count().into(),
            (Self::String, _) => text(value)?.into(),
            (Self::Int, Value::String(text)) => {
                text.parse::<i64>().map_err(|_| unfit("an int"))?.into()
            }
            (Self::Int, _) if value.is_i64() => value.clone(),
            (Self::Int, _) => match double(value)? {
                number if number.abs() < i64::MAX as f64 => (number as i64).into(),
                _ => return Err(unfit("an int")),
            },
            (Self::Double, Value::String(text)) => {
                finite(text.parse().map_err(|_| unfit("a double"))?)?
            }
            (Self::Double, _) => finite(double(value)?)?,
            (Self::Round, _) if value.is_i64() => value.clone(),
            (Self::Round, _) => finite(double(value)?.round())?,
            (Self::UnixMillis, _) => {
                let time = OffsetDateTime::parse(string(value)?, &Rfc3339)
                    .map_err(|_| unfit("a time of RFC 3339"))?;
                (time.unix_timestamp() * 1000 + i64::from(time.millisecond())).into()
            }
            (Self::Defang, _) => defang(&text(value)?).into(),
            (Self::LowerAscii, _) => string(value)?.to_ascii_lowercase().into(),
            (Self::Outside, _) if Self::Home.apply(value, home, budget)? == true => {
                return Err(Fault::Missing);
            }
            (Self::Outside, _) => value.clone(),
            (Self::IsIp, _) => value
                .as_str()
                .is_some_and(|text| text.parse::<IpAddr>().is_ok())
                .into(),
            (Self::Home, _) => overlaps(
                prefix(string(value)?).ok_or_else(|| unfit("an IP address"))?,
                home,
            )
            .into(),
        })
    }
}

impl Binary {
    pub(crate) fn apply(
        self,
        left: &Value,
        right: &Value,
        budget: &mut EvalBudget,
    ) -> Result<Value, Fault> {
        budget.read(left)?;
        if let (Self::In, Value::Object(members)) = (self, right) {
            return Ok(members
                .get(&*text(left)?)
                .is_some_and(|member| !member.is_null())
                .into());
        }

        budget.read(right)?;
        Ok(match (self, left, right) {
            (Self::Equal, ..) => equal(left, right).into(),
            (Self::In, ..) => list(right)?.iter().any(|entry| equal(left, entry)).into(),
            (Self::Compare(holds), ..) => holds(order(left, right)?).into(),
            (Self::Add, Value::String(left), _) => [left, string(right)?].concat().into(),
            (Self::Add, Value::Array(left), _) => [left, list(right)?].concat().into(),
            (Self::Add, ..) => arithmetic(left, right, i64::checked_add, |a, b| a + b)?,
            (Self::Arithmetic(ints, doubles), ..) => arithmetic(left, right, ints, doubles)?,
            (Self::Text(holds), ..) => holds(string(left)?, string(right)?).into(),
            (Self::Split, ..) => {
                let separator = string(right)?;
                let mut parts = Vec::new();
                // Rust also finds an empty separator at both ends, and CEL does not.
                for part in string(left)?
                    .split(separator)
                    .filter(|part| !part.is_empty() || !separator.is_empty())
                {
                    budget.spend(1, 0)?;
                    parts.push(Value::from(part));
                }
                parts.into()
            }
            (Self::Join, ..) => {
                let parts = list(left)?
                    .iter()
                    .map(string)
                    .collect::<Result<Vec<_>, _>>()?;
                budget.spend(0, parts.len().saturating_mul(string(right)?.len()))?;
                parts.join(string(right)?).into()
            }
        })
    }
}

/// Returns a text as inline code of a chat message. Inline code alone is not safe: Slack links
/// domains inside it, and both Slack and Mattermost read `<…>` before they read Markdown. Addresses
/// stay as they are, for people to copy.
fn defang(text: &str) -> String {
    let is_plain = |c: char| c.is_alphanumeric() || " .:@,;-_/*+=%!()'\"".contains(c);
    let plain: String = text
        .chars()
        .take(DEFANGED_CHARS_MAX)
        .map(|c| if is_plain(c) { c } else { '?' })
        .collect();

    let words: Vec<_> = plain.split_whitespace().map(defang_word).collect();
    if words.is_empty() {
        "(empty)".to_owned()
    } else {
        format!("`{}`", words.join(" "))
    }
}

fn defang_word(word: &str) -> String {
    let (stem, punctuation) = word.split_at(word.trim_end_matches(['.', ':', ',']).len());
    if prefix(word).is_some() || prefix(stem).is_some() {
        return word.to_owned();
    }
    stem.replace('.', "(.)")
        .replace(':', "(:)")
        .replace('@', "(at)")
        + punctuation
}

/// Parses an address or a prefix. The IPv4-mapped form becomes IPv4.
fn prefix(text: &str) -> Option<IpNet> {
    let net = text
        .parse::<IpAddr>()
        .map(IpNet::from)
        .or_else(|_| text.parse())
        .ok()?;
    match (net.addr().to_canonical(), net.prefix_len().checked_sub(96)) {
        (address @ IpAddr::V4(_), Some(length)) => IpNet::new(address, length).ok(),
        _ => Some(net),
    }
}

fn overlaps(net: IpNet, others: &[IpNet]) -> bool {
    others
        .iter()
        .any(|other| other.contains(&net) || net.contains(other))
}

fn arithmetic(
    left: &Value,
    right: &Value,
    ints: fn(i64, i64) -> Option<i64>,
    doubles: fn(f64, f64) -> f64,
) -> Result<Value, Fault> {
    match (left.as_i64(), right.as_i64()) {
        (Some(left), Some(right)) => ints(left, right).map(Value::from).ok_or_else(out_of_range),
        _ => finite(doubles(double(left)?, double(right)?)),
    }
}

fn finite(number: f64) -> Result<Value, Fault> {
    Number::from_f64(number)
        .map(Value::Number)
        .ok_or_else(out_of_range)
}

fn out_of_range() -> Fault {
    Fault::Failed("a number overflows, or is divided by zero".into())
}

/// Compares like `==` on JSON, except that 1 equals 1.0.
fn equal(left: &Value, right: &Value) -> bool {
    match (left, right) {
        (Value::Number(_), Value::Number(_)) => order(left, right).is_ok_and(Ordering::is_eq),
        (Value::Array(left), Value::Array(right)) => {
            left.len() == right.len() && left.iter().zip(right).all(|(a, b)| equal(a, b))
        }
        (Value::Object(left), Value::Object(right)) => {
            left.len() == right.len()
                && left
                    .iter()
                    .zip(right)
                    .all(|(a, b)| a.0 == b.0 && equal(a.1, b.1))
        }
        _ => left == right,
    }
}

fn order(left: &Value, right: &Value) -> Result<Ordering, Fault> {
    let integer = |value: &Value| value.as_number()?.as_i128();
    match (left, integer(left), integer(right)) {
        (_, Some(left), Some(right)) => Ok(left.cmp(&right)),
        (Value::String(left), ..) => Ok(left.as_str().cmp(string(right)?)),
        (Value::Bool(left), ..) => Ok(left.cmp(&truth(right)?)),
        _ => double(left)?
            .partial_cmp(&double(right)?)
            .ok_or_else(out_of_range),
    }
}

/// Writes a string, a number or a bool as text. The double 1.0 becomes `1`.
pub(crate) fn text(value: &Value) -> Result<Cow<'_, str>, Fault> {
    match value {
        Value::String(text) => Ok(text.into()),
        Value::Number(number) if number.is_f64() => Ok(double(value)?.to_string().into()),
        Value::Number(_) | Value::Bool(_) => Ok(value.to_string().into()),
        _ => Err(Fault::expected("a string, a number or a bool", value)),
    }
}

pub(crate) fn truth(value: &Value) -> Result<bool, Fault> {
    value
        .as_bool()
        .ok_or_else(|| Fault::expected("a bool", value))
}

pub(crate) fn string(value: &Value) -> Result<&str, Fault> {
    value
        .as_str()
        .ok_or_else(|| Fault::expected("a string", value))
}

pub(crate) fn list(value: &Value) -> Result<&[Value], Fault> {
    value
        .as_array()
        .map(Vec::as_slice)
        .ok_or_else(|| Fault::expected("a list", value))
}

fn double(value: &Value) -> Result<f64, Fault> {
    value
        .as_f64()
        .ok_or_else(|| Fault::expected("a number", value))
}
