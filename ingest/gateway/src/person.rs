//! The setting `person`: the places of a record at which a person's name stands.
//!
//! The gateway replaces whole values, and never searches a text. An attacker picks the name, and a
//! name such as `false` must not change another field. A record that lacks all required paths is
//! refused, because a misspelt path hides nothing.

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};

use cybermesh_proto::{Code, Refusal};
use cybermesh_stores::persons::{PersonSettings, canonical_name};
use regex::Regex;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

use crate::bad_setting;

/// One step of a path: `.name`, `["any name"]` or `[0]`. As in an expression, `?` marks a step that
/// a record may lack.
const STEP: &str = r#"\.(\??)(\w+)|\[(\??)"([^"\\]+)"\]|\[(\??)([0-9]+)\]"#;

/// The value of `person`.
#[derive(Clone, PartialEq, Eq, Debug, Deserialize, Serialize)]
#[serde(
    untagged,
    expecting = "`person` is true, a path such as \"${record.user}\", or a list of paths"
)]
pub(crate) enum PersonSetting {
    /// `true` takes the paths of the preset.
    OfPreset(bool),
    Path(String),
    Paths(Vec<String>),
}

impl PersonSetting {
    pub(crate) fn paths(&self) -> &[String] {
        match self {
            Self::OfPreset(_) => &[],
            Self::Path(path) => std::slice::from_ref(path),
            Self::Paths(paths) => paths,
        }
    }

    /// Adds the paths of a preset, so that a misspelt path cannot put the preset's names on the
    /// chain.
    pub(crate) fn with_preset(self, preset: Option<Self>) -> Self {
        match preset {
            Some(preset) if self == Self::OfPreset(true) || self == preset => preset,
            Some(preset) if !self.paths().is_empty() => {
                Self::Paths([self.paths(), preset.paths()].concat())
            }
            _ => self,
        }
    }
}

/// The table `[persons]`. `Debug` hides it, because a URL may contain a password.
#[derive(Clone)]
pub(crate) struct PersonsTable(pub(crate) PersonSettings);

impl<'de> Deserialize<'de> for PersonsTable {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        let table = toml::Table::deserialize(input)?;
        // A default would move the store away from the key file, and give every person a new
        // pseudonym.
        if !table.contains_key("store") {
            return Err(D::Error::custom(
                "[persons] needs `store`; without the table, it is `persons` beside the key file",
            ));
        }
        table
            .try_into()
            .map(Self)
            .map_err(|error: toml::de::Error| D::Error::custom(error.message()))
    }
}

impl fmt::Debug for PersonsTable {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("PersonsTable")
    }
}

/// The parsed paths of a source.
#[derive(Debug)]
pub(crate) struct PersonPaths(Vec<PersonPath>);

#[derive(Debug)]
struct PersonPath {
    text: String,
    /// The path as a JSON pointer.
    pointer: String,
    is_optional: bool,
    /// Whether a record or a preset has shown that the path is spelt correctly.
    is_confirmed: AtomicBool,
}

impl PersonPaths {
    /// Parses the paths. Those of the preset are optional, because the preset knows that some
    /// records name no person.
    pub(crate) fn new(paths: &[String], of_preset: &[String]) -> Result<Self, Refusal> {
        paths
            .iter()
            .map(|text| parse(text, of_preset.contains(text)))
            .collect::<Result<_, _>>()
            .map(Self)
    }

    /// Notes the paths that a record has, and refuses a record that has none, unless a path is
    /// optional.
    pub(crate) fn check(&self, record: &Value) -> Result<(), Refusal> {
        let mut is_accepted = self.0.is_empty();
        for path in &self.0 {
            let is_present = record.pointer(&path.pointer).is_some();
            path.is_confirmed.fetch_or(is_present, Ordering::Relaxed);
            is_accepted |= is_present || path.is_optional;
        }
        if is_accepted {
            return Ok(());
        }
        let paths = self
            .0
            .iter()
            .map(|path| path.text.as_str())
            .collect::<Vec<_>>()
            .join(" or ");
        let note = format!(
            "`person` finds no {paths} in the record; correct the path, or write `.?` if records may lack it"
        );
        Err(Refusal::new(Code::EventField, note))
    }

    /// Returns a warning about the paths that no record has had.
    pub(crate) fn warning(&self) -> Option<String> {
        let unseen = self
            .0
            .iter()
            .filter(|path| !path.is_confirmed.load(Ordering::Relaxed));
        let paths = unseen
            .map(|path| path.text.as_str())
            .collect::<Vec<_>>()
            .join(" or ");
        (!paths.is_empty()).then(|| {
            format!("no record has had {paths}; a misspelt path in `person` hides no name")
        })
    }

    /// Returns the canonical name at the first path that has one.
    pub(crate) fn name(&self, record: &Value) -> Option<String> {
        self.0
            .iter()
            .find_map(|path| name_of(record.pointer(&path.pointer)?))
    }

    /// Returns the record with the pseudonym in the place of the person's name, and `anonymous` for
    /// another name.
    pub(crate) fn replaced(&self, original: &Value, pseudonym: &str) -> Value {
        let person = self.name(original);
        let mut record = original.clone();
        for PersonPath { pointer, .. } in &self.0 {
            if let Some(name) = original.pointer(pointer).and_then(name_of)
                && let Some(value) = record.pointer_mut(pointer)
            {
                *value = if person == Some(name) {
                    pseudonym
                } else {
                    "anonymous"
                }
                .into();
            }
        }
        record
    }
}

fn name_of(value: &Value) -> Option<String> {
    let name = match value {
        Value::Null => return None,
        Value::String(text) => canonical_name(text),
        other => canonical_name(&other.to_string()),
    };
    (!name.is_empty()).then_some(name)
}

fn parse(path: &str, is_of_preset: bool) -> Result<PersonPath, Refusal> {
    let step = Regex::new(STEP).map_err(bad_setting)?;
    let steps = path
        .strip_prefix("${record")
        .and_then(|rest| rest.strip_suffix('}'))
        .unwrap_or_default();
    if steps.is_empty() || !step.replace_all(steps, "").is_empty() {
        return Err(bad_setting(format!(
            "`person` has {path}, which is no plain path such as ${{record.user}}"
        )));
    }

    let steps: Vec<_> = step
        .captures_iter(steps)
        .map(|found| found.extract::<2>().1)
        .collect();
    Ok(PersonPath {
        text: path.to_owned(),
        pointer: steps
            .iter()
            .map(|[_, name]| format!("/{}", name.replace('~', "~0").replace('/', "~1")))
            .collect(),
        is_optional: is_of_preset || steps.iter().any(|[mark, _]| !mark.is_empty()),
        is_confirmed: is_of_preset.into(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn misspelt_path_still_hides_the_name_that_the_preset_knows() {
        let path = |name: &str| PersonSetting::Path(format!("${{record.{name}}}"));
        let paths =
            PersonPaths::new(path("usr").with_preset(Some(path("user"))).paths(), &[]).unwrap();
        assert_eq!(
            paths.replaced(&serde_json::json!({ "user": "zelda" }), "p-1")["user"],
            "p-1"
        );
    }
}
