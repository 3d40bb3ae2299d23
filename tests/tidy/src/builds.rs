//! Nothing is compiled twice, and no clone gets the products of another.

use std::fs;
use std::io::{BufRead as _, BufReader, Read};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::UNIX_EPOCH;

use tempfile::TempDir;

use crate::shipped::tree;
use crate::tree::{assert_no_findings, root};

/// The selection of `build_trial` in scripts/steps.sh.
const DEMO: &str = "-p cybermesh -p cybermesh-features --no-default-features --features cybermesh-console/external-verifier -e normal,build";
const CARGO_BUILD: &str = "-e normal,build";
const CARGO_TEST: &str = "-e normal,build,dev";
/// The selection `EVERYDAY` of scripts/suites.sh.
const MAKE_TEST: &str =
    "--workspace --exclude cybermesh-e2e --exclude cybermesh-checker -e normal,build,dev";
const DOCUMENTATION: &str = "--workspace -e normal,build";
const TESTS: &str = "--workspace -e normal,build,dev";

#[test]
fn dependencies_have_the_same_features_in_every_build() {
    let in_tests = tree(TESTS);
    let mut findings = Vec::new();
    for build in [DEMO, CARGO_BUILD, CARGO_TEST, MAKE_TEST, DOCUMENTATION].map(tree) {
        for package in in_tests
            .iter()
            .filter(|package| !package.name.starts_with("cybermesh"))
        {
            let is_shared = build
                .iter()
                .any(|other| other.name == package.name && other.version == package.version);
            if is_shared && !build.contains(package) {
                findings.push(format!(
                    "the tests build {} {} with {:?}",
                    package.name, package.version, package.features
                ));
            }
        }
    }
    findings.sort();
    findings.dedup();
    assert_no_findings(
        &findings,
        "Name the features in tests/support/features/Cargo.toml.",
    );
}

#[test]
fn our_crates_have_the_same_features_in_cargo_test_and_make_test() {
    let in_make = tree(MAKE_TEST);
    let different = tree(CARGO_TEST)
        .into_iter()
        .filter(|package| !in_make.contains(package));
    assert_no_findings(
        &different
            .map(|package| format!("{} with {:?}", package.name, package.features))
            .collect::<Vec<_>>(),
        "Each would compile this crate again. Name the missing feature in a dev-dependency of a default member.",
    );
}

#[test]
fn demo_has_no_jemalloc_and_tests_have_no_aws_sink() {
    assert!(
        tree(DEMO)
            .iter()
            .all(|package| !package.name.contains("jemalloc"))
    );
    assert!(
        tree(TESTS)
            .iter()
            .all(|package| !package.name.starts_with("aws-sdk"))
    );
}

/// Makes a clone whose files are older than any build.
fn clone_with(files: &[(&str, &str)]) -> TempDir {
    let clone = TempDir::with_prefix("clone [&] ").unwrap();
    for (name, text) in files.iter().chain(&[(".gitignore", "/secret\n")]) {
        fs::write(clone.path().join(name), text).unwrap();
        make_old(&clone.path().join(name));
    }
    clone
}

fn make_old(file: &Path) {
    fs::File::open(file)
        .unwrap()
        .set_modified(UNIX_EPOCH)
        .unwrap();
}

/// Starts a command in the copy of a clone.
fn start(clone: &TempDir, build: &TempDir, command: &str) -> Child {
    let mut bash = Command::new("bash");
    bash.args([
        "-c",
        &format!(r#". "$0" && enter_copy && in_copy {command}"#),
    ])
    .arg(root().join("scripts/copy.sh"));
    bash.current_dir(clone).env("CYBERMESH_BUILD", build.path());
    bash.stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap()
}

pub(crate) fn printed(run: Child) -> String {
    let output = run.wait_with_output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn first_line(pipe: Option<impl Read>) -> String {
    BufReader::new(pipe.unwrap())
        .lines()
        .next()
        .unwrap()
        .unwrap()
}

#[test]
fn only_a_new_content_gets_a_new_time_in_the_copy() {
    let build = TempDir::new().unwrap();
    let copied = |name| build.path().join("sources").join(name);
    printed(start(
        &clone_with(&[("same", "1"), ("changed", "1"), ("removed", "1")]),
        &build,
        "true",
    ));
    make_old(&copied("same"));
    make_old(&copied("changed"));

    let other = clone_with(&[("changed", "2"), ("secret", "1")]);
    fs::write(other.path().join("same"), "1").unwrap();
    assert_eq!(
        printed(start(&other, &build, "grep . *")),
        "changed:2\nsame:1\n"
    );
    let is_new = |name| copied(name).metadata().unwrap().modified().unwrap() > UNIX_EPOCH;
    assert_eq!((is_new("same"), is_new("changed")), (false, true));
}

#[test]
fn second_clone_waits_for_the_first_and_says_so() {
    let build = TempDir::new().unwrap();
    let [first, second] = ["first", "second"].map(|name| clone_with(&[("name", name)]));
    let mut running = start(&first, &build, "sh -c 'echo begun; cat - name'");
    assert_eq!(first_line(running.stdout.as_mut()), "begun");

    let mut waiting = start(&second, &build, "cat name");
    let notice = first_line(waiting.stderr.as_mut());
    assert!(
        notice.starts_with(&format!(
            "waiting for the run in {}",
            first.path().display()
        )),
        "{notice}"
    );
    assert_eq!([running, waiting].map(printed), ["first", "second"]);
}

#[test]
fn error_names_the_file_of_the_clone() {
    let (build, clone) = (TempDir::new().unwrap(), clone_with(&[]));
    let output = start(&clone, &build, r#"cat "$PWD/missing""#)
        .wait_with_output()
        .unwrap();
    let error = String::from_utf8(output.stdout).unwrap();
    assert!(
        !output.status.success() && error.contains(&format!("{}/missing", clone.path().display())),
        "{error}"
    );
}

/// The tests install tools that no lock file pins, and those could change the published files.
#[test]
fn job_that_builds_a_release_runs_no_other_target() {
    let workflow = fs::read_to_string(root().join(".github/workflows/release.yml")).unwrap();
    let jobs = workflow.split("\n    steps:\n");
    let builds: Vec<_> = jobs.filter(|job| job.contains("upload-artifact")).collect();
    assert_eq!(builds.len(), 2);

    for job in builds {
        let commands = job.split("make ").skip(1);
        let targets: Vec<_> = commands.filter_map(|rest| rest.split(' ').next()).collect();
        assert_eq!(targets, ["release"]);
    }
}
