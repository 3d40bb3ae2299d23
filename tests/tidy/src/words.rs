//! The documents stay within their budgets of words.
//!
//! Commands and the bars of tables count too, as they do for `wc -w`. Generated pages do not count.

use crate::tree::{File, assert_no_findings, files};

/// The words that the pages directly in each folder may have. A folder that is not listed has a budget of nothing.
const FOLDERS: &[(&str, usize)] = &[
    ("", 2_500),
    ("docs", 1_700),
    ("docs/start", 1_900),
    ("docs/guides", 10_800),
    ("docs/concepts", 6_700),
    ("docs/operating", 14_500),
    ("docs/reference", 18_000),
    ("docs/internals", 7_100),
    ("docs/internals/adr", 6_800),
    (SPECIFICATION, 31_500),
    ("deploy/kits/go", 1_100),
    ("deploy/kits/python", 2_100),
];

const SPECIFICATION: &str = "docs/spec";

/// The most that all budgets of the book and the root may add up to, beside the specification.
const TOTAL_MAX: usize = 70_000;

/// The pages that a reader should finish in one sitting.
const PAGES: &[(&str, usize)] =
    &[("README.md", 700), ("docs/internals/architecture.md", 2_500), ("docs/spec/verification.md", 2_500)];

/// The pages that `make bless` writes. Other tests fail if such a page differs from its source.
const GENERATED: &[&str] = &[
    "docs/internals/consensus-costs.md",
    "docs/reference/codes.md",
    "docs/reference/commands.md",
    "docs/reference/grpc.md",
    "docs/reference/http.md",
    "docs/reference/metrics.md",
    "docs/reference/permissions.md",
    "docs/reference/settings.md",
];

fn folder_of(page: &File) -> &str {
    page.path.rsplit_once('/').map_or("", |(folder, _)| folder)
}

#[test]
fn documents_beyond_their_budget_are_refused() {
    let mut pages = files("", ".md");
    pages.retain(|page| !GENERATED.contains(&page.path.as_str()));

    let mut findings = Vec::new();
    for &(place, budget) in FOLDERS.iter().chain(PAGES) {
        let own = pages.iter().filter(|page| page.path == place || folder_of(page) == place);
        let words: usize = own.map(|page| page.text.split_whitespace().count()).sum();
        println!("{words:7} ./{place}");
        if words > budget {
            findings.push(format!("./{place} has {words} words, and a budget of {budget}"));
        }
    }
    for page in &pages {
        if !FOLDERS.iter().any(|(folder, _)| *folder == folder_of(page)) {
            findings.push(format!("{} is in a folder without a budget", page.path));
        }
    }
    assert_no_findings(&findings, "Delete a rare case or a repetition. Do not compress sentences.");
}

#[test]
fn the_budgets_stay_within_their_total() {
    let counted =
        FOLDERS.iter().filter(|(folder, _)| *folder != SPECIFICATION && !folder.starts_with("deploy"));
    let total: usize = counted.map(|(_, words)| words).sum();
    assert!(total <= TOTAL_MAX, "the budgets add up to {total} words; take the words from another folder");
}
