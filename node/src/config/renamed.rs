//! The old names of renamed settings.
//!
//! A node refuses a configuration that uses an old name. The error lists every such use in every layer, together with the
//! new name, so the operator can fix all of them at once.

use cybermesh_proto::Code;

use super::value::Origin;
use crate::setup::SetupError;

/// Pairs of old and new names. `docs/configuration.md` has the same table.
const RENAMED: &[(&str, &str)] = &[("core.clerks", "core.workers")];

/// Fails if any of these settings has an old name.
pub(super) fn check<'a>(settings: impl Iterator<Item = (&'a str, &'a Origin)>) -> Result<(), SetupError> {
    let mut uses = Vec::new();
    for (name, origin) in settings {
        let Some((old, new)) = RENAMED.iter().find(|(old, _)| *old == name) else { continue };
        uses.push(match origin {
            Origin::Default | Origin::File => format!("{old} in config.toml is now {new}"),
            Origin::Environment(variable) => {
                format!("{variable} is now CYBERMESH_{}", new.replace('.', "__").to_uppercase())
            }
            Origin::Flag => format!("--set {old} is now --set {new}"),
        });
    }
    if uses.is_empty() {
        return Ok(());
    }
    let what = format!("settings were renamed ({})", uses.join("; "));
    Err(SetupError::new(Code::ConfigField, what, "use the new names, which take the same values"))
}

#[cfg(test)]
mod tests {
    use super::RENAMED;
    use crate::config::{Config, KEYS};

    #[test]
    fn old_names_in_all_layers_are_reported_in_one_error() {
        let file = "[api]\nmisspelled = 1\n[core]\nclerks = 2\n";
        let variables = [("CYBERMESH_CORE__CLERKS".to_owned(), "3".to_owned())];
        let flags = [("core.clerks".to_owned(), "4".to_owned())];
        let error = Config::layered(file, variables, &flags).unwrap_err().to_string();
        for expected in [
            "core.clerks in config.toml is now core.workers",
            "CYBERMESH_CORE__CLERKS is now CYBERMESH_CORE__WORKERS",
            "--set core.clerks is now --set core.workers",
        ] {
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn every_new_name_is_a_setting_and_is_documented() {
        let document = include_str!("../../../docs/configuration.md");
        let exists = |name| KEYS.iter().any(|key| key.name == name);
        for &(old, new) in RENAMED {
            assert!(exists(new) && !exists(old), "{old}, {new}");
            assert!(document.contains(&format!("| `{old}` | `{new}` |")), "{old}");
        }
    }
}
