//! No crate of the product grows beyond one job.
//!
//! Tests, benchmarks, examples, comments and blank lines do not count. Neither does generated code,
//! which has the word `@generated` in its first line.

use std::collections::BTreeMap;

use crate::lexer::{is_word_char, lex, literal_len};
use crate::manifest::members;
use crate::tree::{File, assert_no_findings, files};

/// The most lines of code in a crate. A larger crate has more than one job.
const CRATE_LINES_MAX: usize = 18_000;

/// The parts in other languages, which have the same limit as a crate.
const OTHER_PARTS: [&str; 2] = ["node/console/web", "ingest/sdk"];

fn is_product(file: &File) -> bool {
    let Some((stem, ending)) = file.path.rsplit_once('.') else {
        return false;
    };
    let is_test = stem
        .split('/')
        .any(|part| ["tests", "benches", "examples"].contains(&part))
        || stem.ends_with("_test")
        || stem.ends_with("_tests");
    let is_generated = file
        .text
        .lines()
        .next()
        .is_some_and(|line| line.contains("@generated"));
    let is_script = ["js", "css", "html", "py"].contains(&ending)
        && OTHER_PARTS
            .iter()
            .any(|part| stem.starts_with(&format!("{part}/")));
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
        code.extend(rest[..length].chars().map(|sign| {
            if sign.is_whitespace() {
                sign
            } else {
                cover.unwrap_or(sign)
            }
        }));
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
        let ends_field = depth == 0
            && sign == ','
            && !words.any(|word| ["fn", "impl", "struct"].contains(&word));
        if depth < 0 || (depth == 0 && "};".contains(sign)) || ends_field {
            return at + 1;
        }
    }
    code.len()
}

/// Returns the masked code of a Rust file without its tests, and the names of its test modules.
fn without_tests(text: &str) -> (String, Vec<String>) {
    let mut code = mask(text);
    let mut test_modules = Vec::new();
    while let Some(start) = code
        .find("#[cfg(test)]")
        .or_else(|| code.find("#[cfg(all(test"))
    {
        let end = start + item_length(&code[start..]);
        if let [.., "mod", name, ";"] = lex(&code[start..end])[..] {
            test_modules.push(name.to_owned());
        }
        let end_of_line = code[end..].find('\n').map_or(code.len(), |at| end + at);
        code.replace_range(code[..start].rfind('\n').unwrap_or(0)..end_of_line, "");
    }
    (code, test_modules)
}

/// Returns the lines of code in a Rust file of [`product_files`].
fn count_rust(code: &str) -> usize {
    code.lines().filter(|line| !line.trim().is_empty()).count()
}

/// Returns the lines of code in another language. A comment counts as one only at the start of a
/// line.
fn count_script(file: &File) -> usize {
    let (comment, open, close) = if file.path.ends_with(".py") {
        ("#", r#"""""#, r#"""""#)
    } else {
        ("//", "/*", "*/")
    };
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

/// Returns the files of the product. Rust files are masked, and lack their items for tests.
pub fn product_files() -> Vec<File> {
    let mut product = Vec::new();
    let mut of_tests = Vec::new();
    for mut file in files("", "").into_iter().filter(is_product) {
        if let Some(stem) = file.path.strip_suffix(".rs") {
            let (code, test_modules) = without_tests(&file.text);
            let directory = ["/lib", "/mod", "/main"]
                .iter()
                .find_map(|name| stem.strip_suffix(name))
                .unwrap_or(stem);
            for name in test_modules {
                of_tests.extend([
                    format!("{directory}/{name}.rs"),
                    format!("{directory}/{name}/"),
                ]);
            }
            file.text = code;
        }
        product.push(file);
    }
    product.retain(|file| !of_tests.iter().any(|start| file.path.starts_with(start)));
    product
}

#[test]
fn crate_longer_than_the_limit_is_refused() {
    let mut parts: Vec<_> = members()
        .into_iter()
        .map(|member| member.directory)
        .collect();
    parts.extend(OTHER_PARTS.map(str::to_owned));
    parts.sort();

    let mut totals = BTreeMap::new();
    for file in product_files() {
        let path = &file.path;
        let lines = if path.ends_with(".rs") {
            count_rust(&file.text)
        } else {
            count_script(&file)
        };
        // Crates nest, and the innermost one sorts last.
        let owner = parts
            .iter()
            .rfind(|directory| path.starts_with(&format!("{directory}/")));
        *totals
            .entry(owner.unwrap_or_else(|| panic!("{path} belongs to no crate")))
            .or_insert(0) += lines;
    }

    let mut findings = Vec::new();
    for (directory, lines) in totals {
        println!("{lines:7} {directory}");
        if lines > CRATE_LINES_MAX {
            findings.push(format!(
                "{directory} has {lines} lines of code; the limit is {CRATE_LINES_MAX}"
            ));
        }
    }
    assert_no_findings(&findings, "Split the crate by its jobs.");
}

#[test]
fn comments_and_items_for_tests_do_not_count() {
    let text = "// a\nstruct A {\n#[cfg(test)]\nb: u8,\nc: u8,\n}\n\n#[cfg(test)]\nfn d<E, F>() {\n\"}\";\n}\n#[cfg(test)]\nmod g;\nmod h;\n";
    let (code, test_modules) = without_tests(text);
    assert_eq!(count_rust(&code), 4);
    assert_eq!(test_modules, ["g"]);
}
