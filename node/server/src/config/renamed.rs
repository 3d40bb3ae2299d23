//! The old names of renamed settings, and environment variables that other settings replace.
//!
//! A node refuses a configuration that uses an old name. The error lists every such use in every layer, together with the
//! new name, so the operator can fix all of them at once.

use cybermesh_proto::Code;
use cybermesh_service::SetupError;

use super::value::Origin;

/// Pairs of old and new names. `docs/reference/configuration.md` has the same table.
const RENAMED: &[(&str, &str)] = &[("core.clerks", "core.workers")];

/// Variables that look like settings but have no direct counterpart, with their replacements. A final `*` stands
/// for any ending. `docs/reference/configuration.md` has the same table.
const REPLACED: &[(&str, &str)] = &[
    ("P2P_LISTEN_PORT", "set `network.listen`"),
    ("P2P_TOPICS", "the protocol fixes the topics, and `chain.genesis` separates the chains"),
    ("P2P_MAX_MESSAGE_SIZE", "the `limits` of the genesis set the sizes"),
    ("TRUSTED_P2P_PEERS", "set `network.peers` and `network.observers`"),
    ("CONSENSUS_*", "the section `[core]` sets the timing, and the `limits` of the genesis set the sizes"),
    (
        "NODE_TYPE",
        "a node votes if its `keys.file` is in the validator set, and otherwise needs an entry in `network.observers`",
    ),
    ("NODE_ID", "the key in `keys.file` identifies the node"),
    ("CLUSTER_TOPOLOGY", "set `network.peers`"),
    ("AUDIT_LOG_PATH", "the log is `data/audit` in the home, which `CYBERMESH_NODE_HOME` names"),
    ("AUDIT_SIGNING_KEY", "the key in `keys.file` signs the reports of the log"),
];

/// Fails if any of these variables is replaced. An ignored variable would let the operator believe that it is in force.
pub(super) fn check_variables<'a>(variables: impl Iterator<Item = &'a String>) -> Result<(), SetupError> {
    let mut uses = Vec::new();
    for variable in variables {
        let matches = |pattern: &str| match pattern.strip_suffix('*') {
            Some(start) => variable.starts_with(start),
            None => variable == pattern,
        };
        if let Some((_, replacement)) = REPLACED.iter().find(|(pattern, _)| matches(pattern)) {
            uses.push(format!("{variable}: {replacement}"));
        }
    }
    if uses.is_empty() {
        return Ok(());
    }
    let what = format!("the environment has variables without effect ({})", uses.join("; "));
    Err(SetupError::new(Code::ConfigField, what, "unset them, and use their replacements"))
}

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
    use super::{RENAMED, REPLACED};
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
        let document = include_str!("../../../../docs/reference/configuration.md");
        let exists = |name| KEYS.iter().any(|key| key.name == name);
        for &(old, new) in RENAMED {
            assert!(exists(new) && !exists(old), "{old}, {new}");
            assert!(document.contains(&format!("| `{old}` | `{new}` |")), "{old}");
        }
        for (variable, replacement) in REPLACED {
            assert!(document.contains(&format!("| `{variable}` | {replacement} |")), "{variable}");
            let mut settings = replacement.split('`').skip(1).step_by(2).filter(|name| name.contains('.'));
            assert!(settings.all(exists), "{replacement}");
        }
    }
}
