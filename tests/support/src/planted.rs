//! Reads the list of planted faults, `tests/sim/faults.toml`, and applies it to a copy of the
//! sources. The list explains its format.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use serde::Deserialize;

/// The variable that switches one fault on in a planted build.
pub const VARIABLE: &str = "PLANTED_FAULT";

/// The root of the crate that all others depend on, which gets the switch.
const SWITCH_FILE: &str = "proto/src/lib.rs";
const SWITCH: &str = r#"
extern crate self as cybermesh_proto;

std::thread_local! {
    /// Whether this thread is running the core of a Byzantine validator.
    pub static IS_ATTACKER: std::cell::Cell<bool> = const { std::cell::Cell::new(false) };
}

/// Returns whether this fault is switched on.
pub fn planted(fault: &str) -> bool {
    static CHOSEN: std::sync::LazyLock<String> =
        std::sync::LazyLock::new(|| std::env::var("PLANTED_FAULT").unwrap_or_default());
    *CHOSEN == fault && !IS_ATTACKER.get()
}
"#;

/// Keeps the faults out of the attackers' own cores, which would otherwise halt before the attack
/// has worked.
const SPARE_ATTACKERS: [&str; 3] = [
    "tests/sim/src/node/behaviour.rs",
    "let mut effects = core.step(input);",
    "cybermesh_proto::IS_ATTACKER.set(true); $0 cybermesh_proto::IS_ATTACKER.set(false);",
];

/// A deliberate bug.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Fault {
    /// What is wrong while the fault is switched on.
    pub about: String,
    /// The tests that must find the fault.
    pub found_by: Vec<Detector>,
    #[serde(rename = "change")]
    changes: Vec<Change>,
}

/// A test that must find a fault.
#[derive(Deserialize)]
#[serde(untagged, deny_unknown_fields)]
pub enum Detector {
    /// The simulator.
    Plan {
        /// The plan that targets the fault.
        plan: String,
        /// The property that a run of this plan must violate.
        property: String,
    },
    /// The model checker.
    Model {
        /// The options of `cybermesh-checker find`.
        model: String,
    },
    /// A scenario, which switches the fault on by itself.
    Scenario {
        /// The name of the scenario.
        scenario: String,
    },
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Change {
    file: String,
    find: String,
    replace: String,
}

/// Returns the faults by their names.
#[must_use]
pub fn faults() -> BTreeMap<String, Fault> {
    // Embedding the list would recompile every test after each edit.
    let list = concat!(env!("CARGO_MANIFEST_DIR"), "/../sim/faults.toml");
    let text = fs::read_to_string(list).expect("tests/sim/faults.toml exists");
    toml::from_str(&text).expect("tests/sim/faults.toml is valid")
}

/// Returns the path and the new text of each file below `root` that the faults change. The error
/// has a line for each change that doesn't apply.
pub fn changed_files(root: &Path) -> Result<BTreeMap<String, String>, Vec<String>> {
    // No change applies to a missing file, so the loop reports that too.
    let read = |file: &String| fs::read_to_string(root.join(file)).unwrap_or_default();
    let mut files = BTreeMap::new();
    let mut findings = Vec::new();

    let [file, find, replace] = SPARE_ATTACKERS.map(String::from);
    let mut changes = vec![(
        "SPARE_ATTACKERS".to_owned(),
        Change {
            file,
            find,
            replace,
        },
    )];
    for (name, fault) in faults() {
        for change in fault.changes {
            if !change.replace.contains("$on") {
                findings.push(format!("{name}: a change lacks the switch `$on`"));
            }
            changes.push((name.clone(), change));
        }
    }

    for (name, change) in changes {
        let text = files.entry(change.file.clone()).or_insert_with_key(read);
        match change.apply(&name, text) {
            Ok(changed) => *text = changed,
            Err(why) => findings.push(format!("{name}: {why}")),
        }
    }

    let with_switch = files.entry(SWITCH_FILE.into()).or_insert_with_key(read);
    with_switch.push_str(SWITCH);
    if findings.is_empty() {
        Ok(files)
    } else {
        Err(findings)
    }
}

impl Change {
    fn apply(&self, fault: &str, text: &str) -> Result<String, String> {
        let Self {
            file,
            find,
            replace,
        } = self;
        let matches = text.matches(find).count();
        if matches != 1 {
            return Err(format!("{file} has {matches} matches of `{find}`"));
        }

        let is_on = format!("cybermesh_proto::planted({fault:?})");
        Ok(text.replace(find, &replace.replace("$on", &is_on).replace("$0", find)))
    }
}
