//! The product stays within its budgets of lines.
//!
//! Tests, benchmarks, examples, comments and blank lines do not count. Neither does generated code, which has the word
//! `@generated` in its first line.

use std::collections::BTreeMap;

use crate::lexer::{is_word_char, lex, literal_len};
use crate::manifest::members;
use crate::tree::{File, assert_no_findings, files};

/// The lines of code that each crate, the console and each kit may have.
const BUDGETS: &[(&str, usize)] = &[
    ("consensus", 5_027),
    ("executor", 5_860),
    ("executor/policy", 1_111),
    ("ingest/bridge", 1_541),
    ("ingest/forward", 4_473),
    ("ingest/gateway", 5_786),
    ("ingest/kafka", 1_222),
    ("ingest/mapping", 960),
    ("mempool", 3_219),
    ("node", 10_345),
    ("node/agent", 4_076),
    ("node/api", 10_762),
    ("node/auditor", 1_602),
    ("node/console/server", 1_053),
    ("node/console/verifier", 529),
    ("node/engine", 3_921),
    ("node/join", 411),
    ("node/local", 2_205),
    ("node/login", 163),
    ("node/net", 3_223),
    ("node/server", 5_447),
    ("node/terminal", 509),
    ("proto", 7_272),
    ("proto/api", 128),
    ("proto/client", 5_571),
    ("proto/keys", 1_530),
    ("proto/metrics", 67),
    ("proto/model", 3_155),
    ("proto/model/answers", 2_459),
    ("proto/service", 2_831),
    ("proto/verify", 1_448),
    ("state", 5_759),
    ("node/console", 6_897),
    ("deploy/kits/go", 2_773),
    ("deploy/kits/python", 3_292),
];

/// No budget may pass 12,000 lines. A larger crate has more than one job.
const CRATE_MAX: usize = 12_000;

fn is_product(file: &File) -> bool {
    let Some((stem, ending)) = file.path.rsplit_once('.') else { return false };
    let is_test = stem.split('/').any(|part| ["tests", "testdata", "benches", "examples"].contains(&part))
        || stem.ends_with("_test")
        || stem.ends_with("_tests");
    let is_generated = file.text.lines().next().is_some_and(|line| line.contains("@generated"));
    let is_script = ["js", "css", "html", "go", "py"].contains(&ending)
        && ["node/console/", "deploy/kits/"].iter().any(|folder| stem.starts_with(folder));
    (ending == "rs" || is_script) && !is_test && !is_generated
}

/// Blanks the comments of Rust code, and hides the brackets in its literals.
fn mask(mut rest: &str) -> String {
    let mut code = String::new();
    while let Some(first) = rest.chars().next() {
        let (length, cover) = if rest.starts_with("//") {
            (rest.find('\n').unwrap_or(rest.len()), Some(' '))
        } else if rest.starts_with("/*") {
            (rest.find("*/").map_or(rest.len(), |end| end + 2), Some(' '))
        } else if let Some(length) = literal_len(rest) {
            (length, Some('x'))
        } else {
            (first.len_utf8(), None)
        };
        code.extend(
            rest[..length]
                .chars()
                .map(|sign| if sign.is_whitespace() { sign } else { cover.unwrap_or(sign) }),
        );
        rest = &rest[length..];
    }
    code
}

/// Returns the length of the item, field or statement at the start of masked code.
fn item_length(code: &str) -> usize {
    let mut depth = 0;
    for (at, sign) in code.char_indices() {
        depth += i32::from("{([".contains(sign)) - i32::from("})]".contains(sign));
        let mut words = code[..at].split(|sign| !is_word_char(sign));
        let ends_field =
            depth == 0 && sign == ',' && !words.any(|word| ["fn", "impl", "struct"].contains(&word));
        if depth < 0 || (depth == 0 && "};".contains(sign)) || ends_field {
            return at + 1;
        }
    }
    code.len()
}

/// Returns the lines of code in a Rust file, and the modules that it declares only for tests.
fn count_rust(text: &str) -> (usize, Vec<String>) {
    let mut code = mask(text);
    let mut test_modules = Vec::new();
    while let Some(start) = code.find("#[cfg(test)]").or_else(|| code.find("#[cfg(all(test")) {
        let end = start + item_length(&code[start..]);
        if let [.., "mod", name, ";"] = lex(&code[start..end])[..] {
            test_modules.push(name.to_owned());
        }
        let end_of_line = code[end..].find('\n').map_or(code.len(), |at| end + at);
        code.replace_range(code[..start].rfind('\n').unwrap_or(0)..end_of_line, "");
    }
    (code.lines().filter(|line| !line.trim().is_empty()).count(), test_modules)
}

/// Returns the lines of code in another language. A comment counts as one only at the start of a line.
fn count_script(file: &File) -> usize {
    let (comment, open, close) =
        if file.path.ends_with(".py") { ("#", r#"""""#, r#"""""#) } else { ("//", "/*", "*/") };
    let mut count = 0;
    let mut is_in_comment = false;
    for line in file.text.lines().map(str::trim) {
        if is_in_comment {
            is_in_comment = !line.contains(close);
        } else if let Some(rest) = line.strip_prefix(open).filter(|_| line != close) {
            is_in_comment = !rest.contains(close);
        } else if !line.is_empty() && !line.starts_with(comment) {
            count += 1;
        }
    }
    count
}

/// Returns the lines of code in each file of the product.
fn count_files() -> BTreeMap<String, usize> {
    let mut counts = BTreeMap::new();
    let mut of_tests = Vec::new();
    for file in files("", "").into_iter().filter(is_product) {
        let Some(stem) = file.path.strip_suffix(".rs") else {
            counts.insert(file.path.clone(), count_script(&file));
            continue;
        };
        let (lines, test_modules) = count_rust(&file.text);
        let folder =
            ["/lib", "/mod", "/main"].iter().find_map(|name| stem.strip_suffix(name)).unwrap_or(stem);
        of_tests.extend(
            test_modules.iter().flat_map(|name| [format!("{folder}/{name}.rs"), format!("{folder}/{name}/")]),
        );
        counts.insert(file.path, lines);
    }
    counts.retain(|path, _| !of_tests.iter().any(|start| path.starts_with(start)));
    counts
}

#[test]
fn code_beyond_its_budget_is_refused() {
    // A new crate has a budget of nothing.
    let mut budgets: BTreeMap<_, _> = members().into_iter().map(|member| (member.folder, 0)).collect();
    budgets.extend(BUDGETS.iter().map(|&(folder, lines)| (folder.to_owned(), lines)));

    let mut totals = BTreeMap::new();
    for (path, lines) in count_files() {
        let owner = budgets.keys().rfind(|folder| path.starts_with(&format!("{folder}/")));
        *totals.entry(owner.unwrap_or_else(|| panic!("{path} has no budget"))).or_insert(0) += lines;
    }

    let mut findings = Vec::new();
    for (folder, lines) in totals {
        println!("{lines:7} {folder}");
        if lines > budgets[folder] {
            findings.push(format!("{folder} has {lines} lines of code, and a budget of {}", budgets[folder]));
        }
    }
    assert_no_findings(
        &findings,
        "Remove code, or raise the figure in tests/tidy/src/budgets.rs and say why in the commit.",
    );
}

#[test]
fn no_budget_passes_the_limit_of_a_crate() {
    let large = BUDGETS.iter().filter(|(_, lines)| *lines > CRATE_MAX);
    assert_no_findings(
        &Vec::from_iter(large.map(|(folder, _)| folder.to_string())),
        "Split the crate by its jobs.",
    );
}

#[test]
fn comments_and_items_for_tests_do_not_count() {
    let text = "// a\nstruct A {\n#[cfg(test)]\nb: u8,\nc: u8,\n}\n\n#[cfg(test)]\nfn d<E, F>() {\n\"}\";\n}\n#[cfg(test)]\nmod g;\nmod h;\n";
    assert_eq!(count_rust(text), (4, vec!["g".to_owned()]));
}
