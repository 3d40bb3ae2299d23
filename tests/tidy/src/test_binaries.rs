//! Every test is part of a test binary. The manifests turn off cargo's search for tests, and its
//! binaries without tests, to save links. A test in the wrong place would therefore never run.

use toml::Value;

use crate::manifest::{Member, members};
use crate::tree::{File, assert_no_findings, files};

fn is_off(table: &Value, key: &str) -> bool {
    table.get(key) == Some(&Value::Boolean(false))
}

/// Returns whether a module's parent declares it. `path` leads from the `tests` directory to the
/// module's file.
fn is_declared(directory: &str, path: &str, all: &[File]) -> bool {
    let module = path.trim_end_matches(".rs").trim_end_matches("/mod");
    let (parent, name) = module.rsplit_once('/').unwrap_or(("main", module));
    let parents = [
        format!("{directory}/{parent}.rs"),
        format!("{directory}/{parent}/mod.rs"),
    ];
    let declaration = format!("mod {name};");
    all.iter()
        .any(|file| parents.contains(&file.path) && file.text.contains(&declaration))
}

#[test]
fn a_test_file_outside_its_test_binary_is_refused() {
    let mut findings = Vec::new();
    for member in members()
        .iter()
        .filter(|member| is_off(&member.manifest["package"], "autotests"))
    {
        let directory = format!("{}/tests", member.directory);
        let all = files(&directory, ".rs");
        for file in &all {
            let path = &file.path[directory.len() + 1..];
            if path != "main.rs" && !is_declared(&directory, path, &all) {
                findings.push(file.path.clone());
            }
        }
    }
    assert_no_findings(
        &findings,
        "Declare the file as a module, for example in tests/main.rs.",
    );
}

/// Returns the manifest's table of the target that compiles a file below `src`, if the manifest has
/// one.
fn target<'a>(member: &'a Member, file: &File) -> Option<&'a Value> {
    let path = &file.path[member.directory.len() + 1..];
    if path != "src/main.rs" && !path.starts_with("src/bin/") {
        return member.manifest.get("lib");
    }
    let binaries = member.manifest.get("bin")?.as_array()?;
    binaries
        .iter()
        .find(|binary| binary.get("path").and_then(Value::as_str) == Some(path))
}

/// Returns whether the crate's `tests/private.rs` compiles this file, and so runs its tests.
fn is_private_module(member: &Member, file: &File) -> bool {
    let Some(private) = files(&format!("{}/tests", member.directory), "/private.rs").pop() else {
        return false;
    };
    let path = &file.path[member.directory.len() + 1..];
    let mut included = private
        .text
        .lines()
        .filter_map(|line| line.strip_prefix("#[path = \"../")?.strip_suffix("\"]"));
    // A `mod.rs` brings the files of its directory.
    included.any(|module| path.starts_with(module.trim_end_matches("mod.rs")))
}

#[test]
fn a_test_in_a_target_without_tests_is_refused() {
    let mut findings = Vec::new();
    for member in members() {
        for file in files(&format!("{}/src", member.directory), ".rs") {
            let Some(target) = target(&member, &file) else {
                continue;
            };
            let mut lines = file.text.lines().map(str::trim);
            if is_off(target, "test")
                && lines.any(|line| line == "#[test]" || line.starts_with("#[tokio::test"))
                && !is_private_module(&member, &file)
            {
                findings.push(format!(
                    "{} has a test, but its target has `test = false`",
                    file.path
                ));
            }
        }
    }
    assert_no_findings(
        &findings,
        "Move the test into the crate's `tests`, or name its module in `tests/private.rs`.",
    );
}

#[test]
fn a_suite_of_another_language_outside_the_list_is_refused() {
    let list: String = files("tests/e2e/tests", ".rs")
        .into_iter()
        .map(|file| file.text)
        .collect();
    let forward = files("tests/e2e/forward", "main.py").remove(0).text;
    let scripts = [
        files("tests/console/scenarios", ".js"),
        files("tests/e2e", "_test.py"),
        files("tests/conformance/oracle", "_test.py"),
    ];

    let stems = scripts
        .iter()
        .flatten()
        .map(|file| file.path.rsplit(['/', '.']).nth(1).unwrap());
    let keys = forward
        .lines()
        .filter_map(|line| Some(line.strip_prefix("    \"")?.split_once("\": (")?.0));
    let names = stems
        .chain(keys)
        .map(|name| format!("\"{}\"", name.trim_end_matches("_test")));
    let findings: Vec<_> = names.filter(|name| !list.contains(name)).collect();
    assert_no_findings(
        &findings,
        "Register the suite in tests/e2e/tests/suites.rs.",
    );
}
