//! The types of settings: how each is read from text, and what is said when it is not of its form.
//!
//! Whatever the layer, a value comes as text: that of a flag or variable as it is, that of a file in the spelling that a
//! variable would have. So there is one reader for each type.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;

use cybermesh_proto::{ChainId, Code, Digest};
use serde_json::{Value, json};
use tracing_subscriber::filter::LevelFilter;

use crate::setup::SetupError;

/// A type that a setting can have.
pub trait Setting: Sized {
    /// What a value looks like, for people.
    fn form() -> String;

    /// Reads a value; `None` when it is not of the form.
    fn parse(text: &str) -> Option<Self>;

    /// A text of the form as it stands in a TOML file.
    fn toml(text: &str) -> String {
        quoted(text)
    }

    /// The same for programs, as a JSON Schema.
    fn schema() -> Value {
        json!({ "type": "string" })
    }
}

/// A type's description, for the table of keys.
#[derive(Clone, Copy, Debug)]
pub struct Form {
    /// See [`Setting::form`].
    pub description: fn() -> String,
    /// See [`Setting::toml`].
    pub toml: fn(&str) -> String,
    /// See [`Setting::schema`].
    pub schema: fn() -> Value,
}

impl Form {
    /// That of a type.
    #[must_use]
    pub const fn of<T: Setting>() -> Self {
        Self { description: T::form, toml: T::toml, schema: T::schema }
    }
}

/// A setting as the table has it.
#[derive(Clone, Copy, Debug)]
pub struct Key {
    /// Its section.
    pub section: &'static str,
    /// Section and key.
    pub name: &'static str,
    /// What it means, one sentence a line.
    pub meaning: &'static str,
    /// Its default as text; empty for none.
    pub default: &'static str,
    /// What its values look like.
    pub form: Form,
}

/// A whole number between two bounds.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Bounded<const MIN: u64, const MAX: u64>(u64);

impl<const MIN: u64, const MAX: u64> Bounded<MIN, MAX> {
    /// The number.
    #[must_use]
    pub const fn get(self) -> u64 {
        self.0
    }
}

/// 32 bytes, such as a network key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Hex32(pub [u8; 32]);

/// A host with its port.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Host(pub String);

/// Names with their values.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Pairs(pub BTreeMap<String, String>);

/// Addresses by validator's name.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Peers(pub BTreeMap<String, String>);

/// How much is logged: of all parts, and of single ones.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Levels {
    /// Of all that are not named.
    pub all: LevelFilter,
    /// By the beginning of a module's path.
    pub parts: Vec<(String, LevelFilter)>,
}

/// How a log line looks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LogFormat {
    /// One JSON object.
    Json,
    /// Aligned text.
    Text,
}

impl<const MIN: u64, const MAX: u64> Setting for Bounded<MIN, MAX> {
    fn form() -> String {
        format!("a whole number from {MIN} to {MAX}")
    }

    fn parse(text: &str) -> Option<Self> {
        text.parse().ok().filter(|number| (MIN..=MAX).contains(number)).map(Self)
    }

    fn toml(text: &str) -> String {
        text.to_owned()
    }

    fn schema() -> Value {
        json!({ "type": "integer", "minimum": MIN, "maximum": MAX })
    }
}

impl Setting for bool {
    fn form() -> String {
        "true or false".into()
    }

    fn parse(text: &str) -> Option<Self> {
        text.parse().ok()
    }

    fn toml(text: &str) -> String {
        text.to_owned()
    }

    fn schema() -> Value {
        json!({ "type": "boolean" })
    }
}

impl Setting for SocketAddr {
    fn form() -> String {
        "an address with its port, such as 127.0.0.1:7400".into()
    }

    fn parse(text: &str) -> Option<Self> {
        text.parse().ok()
    }
}

impl Setting for PathBuf {
    fn form() -> String {
        "the path of a file; a relative one begins at the home".into()
    }

    fn parse(text: &str) -> Option<Self> {
        (!text.is_empty()).then(|| text.into())
    }
}

impl Setting for ChainId {
    fn form() -> String {
        "a hash of 64 hex digits".into()
    }

    fn parse(text: &str) -> Option<Self> {
        Digest::from_hex(text).map(Self)
    }
}

impl Setting for Hex32 {
    fn form() -> String {
        "a key of 64 hex digits".into()
    }

    fn parse(text: &str) -> Option<Self> {
        Digest::from_hex(text).map(|digest| Self(*digest.as_bytes()))
    }
}

/// Empty text is no value.
impl<T: Setting> Setting for Option<T> {
    fn form() -> String {
        T::form()
    }

    fn parse(text: &str) -> Option<Self> {
        if text.is_empty() { Some(None) } else { T::parse(text).map(Some) }
    }

    fn toml(text: &str) -> String {
        T::toml(text)
    }

    fn schema() -> Value {
        T::schema()
    }
}

/// With commas between the values.
impl<T: Setting> Setting for Vec<T> {
    fn form() -> String {
        format!("a list, each {}", T::form())
    }

    fn parse(text: &str) -> Option<Self> {
        entries(text).map(T::parse).collect()
    }

    fn toml(text: &str) -> String {
        let list: Vec<_> = entries(text).map(T::toml).collect();
        format!("[{}]", list.join(", "))
    }

    fn schema() -> Value {
        json!({ "type": "array", "items": T::schema() })
    }
}

impl Setting for Host {
    fn form() -> String {
        "a host with its port, such as 10.0.0.1:9092".into()
    }

    fn parse(text: &str) -> Option<Self> {
        let (host, port) = text.rsplit_once(':')?;
        (!host.is_empty() && port.parse::<u16>().is_ok()).then(|| Self(text.to_owned()))
    }
}

impl Setting for Peers {
    fn form() -> String {
        "addresses by name, such as node-1 = \"10.0.0.1:7400\"".into()
    }

    fn parse(text: &str) -> Option<Self> {
        let Pairs(peers) = Pairs::parse(text)?;
        peers.values().all(|address| Host::parse(address).is_some()).then_some(Self(peers))
    }

    fn toml(text: &str) -> String {
        Pairs::toml(text)
    }

    fn schema() -> Value {
        Pairs::schema()
    }
}

impl Setting for Pairs {
    fn form() -> String {
        "values by name, such as \"security.protocol\" = \"SSL\"".into()
    }

    fn parse(text: &str) -> Option<Self> {
        let pair = |entry: &str| {
            let (name, value) = entry.split_once('=')?;
            (!name.trim().is_empty()).then(|| (name.trim().to_owned(), value.trim().to_owned()))
        };
        entries(text).map(pair).collect::<Option<_>>().map(Self)
    }

    fn toml(text: &str) -> String {
        let entry = |entry: &str| {
            let (name, address) = entry.split_once('=').unwrap_or((entry, ""));
            format!("{} = {}", quoted(name.trim()), quoted(address.trim()))
        };
        let list: Vec<_> = entries(text).map(entry).collect();
        if list.is_empty() { "{}".into() } else { format!("{{ {} }}", list.join(", ")) }
    }

    fn schema() -> Value {
        json!({ "type": "object", "additionalProperties": { "type": "string" } })
    }
}

impl Setting for Levels {
    fn form() -> String {
        "a level, such as info, or info,cybermesh_net=debug".into()
    }

    fn parse(text: &str) -> Option<Self> {
        let mut levels = Self { all: LevelFilter::INFO, parts: Vec::new() };
        for entry in entries(text) {
            match entry.split_once('=') {
                Some((part, word)) => levels.parts.push((part.trim().to_owned(), level(word)?)),
                None => levels.all = level(entry)?,
            }
        }
        Some(levels)
    }
}

impl Setting for LogFormat {
    fn form() -> String {
        "json or text".into()
    }

    fn parse(text: &str) -> Option<Self> {
        match text {
            "json" => Some(Self::Json),
            "text" => Some(Self::Text),
            _ => None,
        }
    }
}

/// Words only: the library's reader also takes numbers, and whatever it does not know for the name of a part.
fn level(word: &str) -> Option<LevelFilter> {
    match word.trim().to_ascii_lowercase().as_str() {
        "off" => Some(LevelFilter::OFF),
        "error" => Some(LevelFilter::ERROR),
        "warn" | "warning" => Some(LevelFilter::WARN),
        "info" => Some(LevelFilter::INFO),
        "debug" => Some(LevelFilter::DEBUG),
        "trace" => Some(LevelFilter::TRACE),
        _ => None,
    }
}

fn entries(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').map(str::trim).filter(|entry| !entry.is_empty())
}

fn quoted(text: &str) -> String {
    toml::Value::String(text.to_owned()).to_string()
}

/// Which layer gave a value.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Origin {
    /// Nobody: it is the default.
    Default,
    /// The file.
    File,
    /// This variable of the environment.
    Environment(String),
    /// A flag.
    Flag,
}

impl Origin {
    /// Returns the name of a setting as it was written in this layer.
    pub(super) fn spelling<'a>(&'a self, name: &'a str) -> &'a str {
        match self {
            Self::Environment(variable) => variable,
            Self::Default | Self::File | Self::Flag => name,
        }
    }
}

/// The texts of all layers, the strongest for each key.
#[derive(Clone, Debug, Default)]
pub(super) struct Values(pub(super) BTreeMap<&'static str, (String, Origin)>);

impl Values {
    pub(super) fn read<T: Setting>(&self, name: &'static str, default: &str) -> Result<T, SetupError> {
        T::parse(self.text(name).unwrap_or(default)).ok_or_else(|| {
            let what = format!("{} has an invalid value", self.origin(name).spelling(name));
            SetupError::new(Code::ConfigField, what, format!("it takes {}", T::form()))
        })
    }

    pub(super) fn text(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(|(text, _)| text.as_str())
    }

    pub(super) fn origin(&self, name: &str) -> Origin {
        self.0.get(name).map_or(Origin::Default, |(_, origin)| origin.clone())
    }
}
