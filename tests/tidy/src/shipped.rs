//! The shipped binary contains no test code, and neither does the binary of a plain `cargo build`.

use std::process::Command;

use crate::manifest::{default_members, members};
use crate::tree::{assert_no_findings, files, root};

/// The features of our crates that a default build may have. Any other one counts as a test hook.
const PRODUCT_FEATURES: [&str; 7] = [
    "",
    "default",
    "external-verifier",
    "jemalloc",
    "aws",
    "redis",
    "schema",
];

/// One package of a crate's build, with the features it is built with.
#[derive(PartialEq, Eq)]
pub struct Package {
    pub name: String,
    pub version: String,
    pub features: Vec<String>,
}

/// The packages in the build of `crate_name`, along the given kinds of edges.
pub fn packages(crate_name: &str, edges: &[&str]) -> Vec<Package> {
    let packages = tree(&format!("-p {crate_name} -e {}", edges.join(",")));
    assert!(
        packages.iter().any(|package| package.name == crate_name),
        "cargo tree does not name {crate_name}"
    );
    packages
}

/// The packages that `cargo tree` prints with these options.
pub fn tree(options: &str) -> Vec<Package> {
    let output = Command::new(std::env::var_os("CARGO").unwrap_or("cargo".into()))
        .current_dir(root())
        .args([
            "tree", "--locked", "--prefix", "none", "--format", "{p}|{f}",
        ])
        .args(options.split(' '))
        .output()
        .unwrap();
    assert!(
        output.status.success(),
        "cargo tree: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    let text = String::from_utf8(output.stdout).unwrap();
    text.lines().filter_map(package).collect()
}

/// Parses a line of the form `name v1.2.3 (…)|feature,feature`.
fn package(line: &str) -> Option<Package> {
    let (package, features) = line.split_once('|')?;
    let features = features
        .split_once(' ')
        .map_or(features, |(list, _repeated)| list);
    Some(Package {
        name: package.split_whitespace().next()?.to_owned(),
        version: package.split_whitespace().nth(1)?.to_owned(),
        features: features.split(',').map(str::to_owned).collect(),
    })
}

/// Returns `crate/feature` for each test hook in the build that these options of cargo select.
fn hooks_in(selection: &str, edges: &str) -> Vec<String> {
    let mut hooks = Vec::new();
    for package in tree(format!("{selection} -e {edges}").trim()) {
        if package.name.starts_with("cybermesh") {
            let of_tests = package
                .features
                .iter()
                .filter(|feature| !PRODUCT_FEATURES.contains(&feature.as_str()));
            hooks.extend(of_tests.map(|feature| format!("{}/{feature}", package.name)));
        }
    }
    hooks.sort();
    hooks.dedup();
    hooks
}

#[test]
fn no_test_hook_is_in_a_default_build_or_in_a_release() {
    // Without options, cargo builds the default members together.
    for selection in [
        "",
        // `make demo` and `make install`.
        "-p cybermesh -p cybermesh-features --no-default-features --features cybermesh-console/external-verifier",
        "-p cybermesh -p cybermesh-agent --features cybermesh/aws",
    ] {
        assert_no_findings(
            &hooks_in(selection, "normal,build"),
            "Only dev-dependencies and the test crates may ask for a hook, and no such crate is a default member.",
        );
    }
}

/// This test also shows that the lint above can see hooks.
#[test]
fn version_can_name_every_hook_of_the_workspace() {
    let hooks = hooks_in("--workspace", "normal,build,dev");
    let expected = [
        "cybermesh-consensus/simulation",
        "cybermesh-proto/test-versions",
        "cybermesh-state/failpoints",
        "cybermesh-state/fixtures",
    ];
    assert_eq!(
        hooks, expected,
        "add a new hook to its crate's TEST_HOOKS, which `--version` prints"
    );
}

/// `cargo build` and `make install` hand a debug build to users, so no hook may depend on the
/// profile.
#[test]
fn only_the_version_depends_on_debug_assertions() {
    let versions = [
        "proto/service/src/process.rs",
        "node/validator/api/src/build_info.rs",
    ];
    let mut findings = Vec::new();
    for file in files("", ".rs") {
        let is_test = file.path.split('/').any(|part| part == "tests");
        if !is_test
            && !versions.contains(&file.path.as_str())
            && file.text.contains("debug_assertions")
        {
            findings.push(file.path);
        }
    }
    assert_no_findings(
        &findings,
        "Put a test hook behind a feature that `--version` names.",
    );
}

#[test]
fn every_product_crate_is_a_default_member() {
    let defaults = default_members();
    let missing = members()
        .into_iter()
        .filter(|member| !member.is_test_crate() && !defaults.contains(&member.directory));
    assert_no_findings(
        &missing.map(|member| member.directory).collect::<Vec<_>>(),
        "A plain `cargo test` would skip this crate. Add it to default-members in Cargo.toml.",
    );
}

#[test]
fn no_unmaintained_oracle_is_in_the_shipped_binary() {
    let findings: Vec<_> = packages("cybermesh", &["normal"])
        .into_iter()
        .filter(|p| p.name.starts_with("pqcrypto"))
        .map(|p| format!("{} is linked", p.name))
        .collect();
    assert_no_findings(&findings, "Use this library only as a dev-dependency.");
}
