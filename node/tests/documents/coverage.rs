//! Checks that each `sh` block has a test. The checks search the tests' sources for the page's
//! path.

use std::fs;
use std::path::Path;

use super::{Mark, ROOT, marks, read};

/// The files of this test binary whose tests follow pages.
const SOURCES: &[&str] = &[
    "node/tests/documents/pages.rs",
    "node/tests/documents/pages/operating.rs",
];

/// The scenarios that run blocks: the name, the file that reads the pages, and the pages that it
/// follows as its own.
const SCENARIOS: &[(&str, &str, &[&str])] = &[
    (
        "install",
        "tests/e2e/release/install.sh",
        &["docs/operating/install.md", "docs/operating/backup.md"],
    ),
    ("compose", "tests/e2e/compose/follow.sh", &[]),
    ("drill", "tests/e2e/src/scenarios/drill.rs", &[]),
    (
        "rolling-upgrade",
        "tests/e2e/src/runbook.rs",
        &["docs/operating/upgrades.md"],
    ),
    (
        "chart",
        "tests/e2e/chart/run.py",
        &["docs/operating/kubernetes.md"],
    ),
];

fn pages() -> Vec<String> {
    let mut pages = vec!["README.md".to_owned()];
    for directory in ["docs/start", "docs/guides", "docs/operating"] {
        let entries = fs::read_dir(Path::new(ROOT).join(directory)).unwrap();
        pages.extend(
            entries.map(|entry| format!("{directory}/{}", entry.unwrap().file_name().display())),
        );
    }
    pages
}

/// Returns whether a string of the code ends with the page's path. A comment does not count.
fn reads(code: &str, page: &str) -> bool {
    code.contains(&format!("{page}\""))
}

/// Returns the name and the body of each test in [`SOURCES`].
fn tests() -> Vec<(String, String)> {
    let sources: String = SOURCES.iter().map(|path| read(path)).collect();
    let functions = sources
        .split("#[test]\nfn ")
        .skip(1)
        .map(|rest| rest.split_once("\n}\n").unwrap().0);
    let parts = functions.map(|function| function.split_once('(').unwrap());
    parts
        .map(|(name, body)| (name.to_owned(), body.to_owned()))
        .collect()
}

#[test]
fn each_page_with_an_unmarked_block_has_a_test() {
    let tests = tests();
    let mut untested = pages();
    untested.retain(|page| marks(&read(page)).contains(&None));
    untested.retain(|page| !tests.iter().any(|(_, body)| reads(body, page)));
    for (_, file, own_pages) in SCENARIOS {
        untested.retain(|page| !(own_pages.contains(&page.as_str()) && reads(&read(file), page)));
    }

    assert!(
        untested.is_empty(),
        "no test follows {untested:?}; add one to {}",
        SOURCES[0]
    );
}

#[test]
fn each_mark_names_a_test_that_reads_its_page() {
    let (mut tests, registered) = (
        tests(),
        read("tests/e2e/tests/main.rs") + &read("tests/e2e/tests/suites.rs"),
    );
    for (name, file, _) in SCENARIOS {
        assert!(
            registered.contains(&format!("\"{name}\"")),
            "{name} is not a scenario"
        );
        tests.push(((*name).to_owned(), read(file)));
    }

    for page in pages() {
        for mark in marks(&read(&page)) {
            let Some(Mark::RunsIn(test)) = mark else {
                continue;
            };
            let is_read = tests
                .iter()
                .any(|(name, code)| name == test && reads(code, &page));
            assert!(
                is_read,
                "{page} names {test}, but no such test of SOURCES or SCENARIOS reads the page"
            );
        }
    }
}

/// These scenarios choose their blocks by heading, so they would overlook a new one.
#[test]
fn each_block_of_the_upgrade_guide_has_a_scenario() {
    let scenarios = ["rolling_upgrade", "bad_build", "all_halt"];
    let code = scenarios
        .map(|name| read(&format!("tests/e2e/src/scenarios/{name}.rs")))
        .concat();

    for section in read("docs/operating/upgrades.md").split("\n#") {
        let heading = section
            .trim_start_matches(['#', ' '])
            .lines()
            .next()
            .unwrap();
        let is_run = code.contains(&format!("runbook::block(\"{heading}\")"));
        assert_eq!(
            marks(section).len(),
            usize::from(is_run),
            "the blocks below `{heading}`"
        );
    }
}

#[test]
fn no_page_has_commands_in_another_language() {
    for page in pages() {
        let text = read(&page);
        for language in text
            .lines()
            .filter_map(|line| line.trim_start().strip_prefix("```"))
            .step_by(2)
        {
            let is_known =
                ["sh", "text", "toml", "yaml", "json", "ini", "nginx", "sql"].contains(&language);
            assert!(
                is_known,
                "{page} has a block in `{language}`, whose commands no test would run"
            );
        }
    }
}
