//! The types of settings, with their parsers and descriptions.
//!
//! Every layer supplies its values as text in the syntax of environment variables, so each type needs only
//! one parser.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use cybermesh_net::AllowedIps;
use cybermesh_proto::{ChainId, Code, Digest};
use cybermesh_service::Failure;
use cybermesh_service::logs::{Levels, LogFormat};
use serde_json::{Value, json};

/// A type that a setting can have.
pub trait Setting: Sized {
    /// Describes the valid values, for error messages.
    fn form() -> String;

    /// Parses a value. The function returns `None` if the text is invalid.
    fn parse(text: &str) -> Option<Self>;

    /// Converts the text of a valid value to TOML syntax.
    fn toml(text: &str) -> String {
        quoted(text)
    }

    /// Describes the valid values as a JSON Schema.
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
    /// Returns the description of `T`.
    #[must_use]
    pub const fn of<T: Setting>() -> Self {
        Self { description: T::form, toml: T::toml, schema: T::schema }
    }
}

/// An entry in the table of settings.
#[derive(Clone, Copy, Debug)]
pub struct Key {
    /// The section of the setting.
    pub section: &'static str,
    /// The full name, `section.key`.
    pub name: &'static str,
    /// The documentation of the setting.
    pub meaning: &'static str,
    /// The default as text, or an empty string if the setting has no default.
    pub default: &'static str,
    /// The description of the setting's type.
    pub form: Form,
}

/// An integer in `MIN..=MAX`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Bounded<const MIN: u64, const MAX: u64>(u64);

impl<const MIN: u64, const MAX: u64> Bounded<MIN, MAX> {
    /// Returns the integer.
    #[must_use]
    pub const fn get(self) -> u64 {
        self.0
    }
}

/// The time for which a node keeps data. `None` means forever.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Window(pub Option<Duration>);

/// 32 bytes, such as a network key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Hex32(pub [u8; 32]);

/// A host with its port.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Host(pub String);

/// A command for `/bin/sh`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ShellCommand(pub String);

/// A set of name-value pairs.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Pairs(pub BTreeMap<String, String>);

/// Peer addresses by validator name.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Peers(pub BTreeMap<String, String>);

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

impl Setting for Window {
    fn form() -> String {
        "a duration, such as 90s, 30m, 12h or 7d, or forever".into()
    }

    fn parse(text: &str) -> Option<Self> {
        if text == "forever" {
            return Some(Self(None));
        }
        cybermesh_service::time::duration_ms(text).ok().map(|ms| Self(Some(Duration::from_millis(ms))))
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

impl Setting for String {
    fn form() -> String {
        "a name without spaces".into()
    }

    fn parse(text: &str) -> Option<Self> {
        (!text.is_empty() && text.bytes().all(|byte| byte.is_ascii_graphic())).then(|| text.into())
    }
}

impl Setting for jsonwebtoken::Algorithm {
    fn form() -> String {
        "an algorithm of JWT, such as RS256, PS256, ES256 or EdDSA".into()
    }

    fn parse(text: &str) -> Option<Self> {
        text.parse().ok()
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
        "a file path, absolute or relative to the home".into()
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

/// An empty string means `None`.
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

/// Commas separate the values.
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

impl Setting for ShellCommand {
    fn form() -> String {
        "a shell command".into()
    }

    fn parse(text: &str) -> Option<Self> {
        (!text.contains('\u{fffd}')).then(|| Self(text.to_owned()))
    }
}

impl Setting for Host {
    fn form() -> String {
        "a host with its port, such as 10.0.0.1:7400".into()
    }

    fn parse(text: &str) -> Option<Self> {
        let (host, port) = text.rsplit_once(':')?;
        (!host.is_empty() && port.parse::<u16>().is_ok()).then(|| Self(text.to_owned()))
    }
}

impl Setting for AllowedIps {
    fn form() -> String {
        "a list, each an IP address or a prefix without host bits, such as 10.0.0.0/8".into()
    }

    fn parse(text: &str) -> Option<Self> {
        text.parse().ok()
    }

    fn toml(text: &str) -> String {
        Vec::<String>::toml(text)
    }

    fn schema() -> Value {
        Vec::<String>::schema()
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
        "values by name, such as corp = \"https://login.example\"".into()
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
        Self::from_text(text)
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

fn entries(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').map(str::trim).filter(|entry| !entry.is_empty())
}

fn quoted(text: &str) -> String {
    toml::Value::String(text.to_owned()).to_string()
}

/// The layer that set a value.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Origin {
    /// The built-in default.
    Default,
    /// The file `config.toml`.
    File,
    /// The environment variable with this name.
    Environment(String),
    /// A `--set` flag.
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

/// The unparsed value of each key, from the layer with the highest precedence.
#[derive(Clone, Debug, Default)]
pub(super) struct Values(pub(super) BTreeMap<&'static str, (String, Origin)>);

impl Values {
    pub(super) fn read<T: Setting>(&self, name: &'static str, default: &str) -> Result<T, Failure> {
        T::parse(self.text(name).unwrap_or(default)).ok_or_else(|| {
            let what = format!("{} has an invalid value", self.origin(name).spelling(name));
            Failure::setup(Code::ConfigField, what, format!("expected {}", T::form()))
        })
    }

    pub(super) fn text(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(|(text, _)| text.as_str())
    }

    pub(super) fn origin(&self, name: &str) -> Origin {
        self.0.get(name).map_or(Origin::Default, |(_, origin)| origin.clone())
    }
}
