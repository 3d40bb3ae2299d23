//! Every sentence of a comment or a document names its subject: the client, the leader, the batch.
//!
//! The lint knows no grammar. The lint refuses the openings that stand in for a subject, at the start of a
//! sentence, list item, heading or table cell, and after a colon or semicolon. A few phrases are refused
//! anywhere in a sentence. Code in backticks or in a fenced block is not checked.

use crate::lexer::lex;
use crate::tree::{File, assert_no_findings, files};

/// Words that must not open a sentence.
const OPENINGS: &[&str] = &[
    "who",
    "whom",
    "whose",
    "what",
    "whatever",
    "nobody",
    "no one",
    "somebody",
    "someone",
    "anybody",
    "everybody",
    "the one that",
    "the one which",
    "the ones that",
    "one that",
    "those that",
    "those which",
    "that which",
    "anyone",
    "everyone",
    "whichever",
    "anything that",
    "everything that",
    "the thing that",
    "something that",
];

/// Phrases that must not appear anywhere in a sentence.
const PHRASES: &[&str] = &[
    "whoever",
    "anyone who",
    "anybody who",
    "everyone who",
    "everybody who",
    "somebody who",
    "someone who",
    "one who",
    "those who",
];

/// Returns the lines of prose in a file, with their numbers.
fn prose(file: &File) -> Vec<(usize, &str)> {
    match file.path.rsplit('.').next().unwrap_or_default() {
        "rs" | "proto" => lex(&file.text).comments,
        "md" => file.lines().collect(),
        "c" => comments(file, "//", Some(("/*", "*/"))),
        "py" => comments(file, "# ", Some(("\"\"\"", "\"\"\""))),
        _ => comments(file, "# ", None),
    }
}

/// Returns the comments that follow `marker`, and the lines between the delimiters of `block`.
fn comments<'a>(file: &'a File, marker: &str, block: Option<(&str, &str)>) -> Vec<(usize, &'a str)> {
    let mut found = Vec::new();
    let mut in_block = false;
    for (number, mut line) in file.lines() {
        if let Some((open, close)) = block {
            if !in_block && let Some((_, rest)) = line.split_once(open) {
                in_block = true;
                line = rest;
            }
            if in_block {
                in_block = !line.contains(close);
                found.push((number, line.trim_start_matches([' ', '*'])));
                continue;
            }
        }
        found.extend(line.split_once(marker).map(|(_, comment)| (number, comment)));
    }
    found
}

/// Splits prose into sentences. Each sentence has its first line number and its words in lower case, each
/// between two spaces.
fn sentences(lines: &[(usize, &str)]) -> Vec<(usize, String)> {
    let mut found: Vec<(usize, String)> = Vec::new();
    let mut fenced = false;
    let mut continues_at = None;
    for &(number, line) in lines {
        let line = line.trim();
        fenced ^= line.starts_with("```");
        if fenced || line.starts_with("```") || line.is_empty() {
            continue;
        }
        let starts_item = ["- ", "* ", "#"].iter().any(|marker| line.starts_with(marker));
        let mut open = continues_at == Some(number) && !starts_item;
        let line = line.split('`').step_by(2).collect::<Vec<_>>().join("code");
        for token in line.split_whitespace() {
            let word = token.split(|c: char| !c.is_alphanumeric()).find(|word| !word.is_empty());
            if let Some(word) = word {
                // A capital shows the start of a sentence even if the sentence before has no full stop.
                let lower = word.to_lowercase();
                if !open || (lower != word && OPENINGS.contains(&lower.as_str())) {
                    found.push((number, " ".to_owned()));
                }
                found.last_mut().unwrap().1 += &format!("{lower} ");
                open = true;
            }
            open &= !token.trim_end_matches(['*', ')', '"']).ends_with(['.', '?', '!', ':', ';', '|']);
        }
        continues_at = open.then_some(number + 1);
    }
    found
}

fn findings(file: &File) -> Vec<String> {
    let mut findings = Vec::new();
    for (number, sentence) in sentences(&prose(file)) {
        if OPENINGS.iter().any(|words| sentence.starts_with(&format!(" {words} ")))
            || PHRASES.iter().any(|words| sentence.contains(&format!(" {words} ")))
        {
            findings.push(format!("{}:{number}:{sentence:.70}", file.path));
        }
    }
    findings
}

#[test]
fn every_sentence_names_its_subject() {
    let findings: Vec<_> = files("", "").iter().flat_map(findings).collect();
    assert_no_findings(
        &findings,
        "Start the sentence with a noun, for example from the glossary in docs/internals/architecture.md.",
    );
}

fn count(path: &str, text: &str) -> usize {
    findings(&File { path: path.to_owned(), text: text.to_owned() }).len()
}

#[test]
fn missing_subject_is_found_in_every_kind_of_prose() {
    for (path, text) in [
        ("a.rs", "/// Who reads no answers is read no further."),
        ("a.rs", "f(); // The queue is full. Nobody went."),
        ("a.rs", "//! **Promises**: what's sent arrives."),
        ("a.rs", "// The one\n// that waits wins."),
        ("a.rs", "// The node serves anyone who asks."),
        ("a.py", "def f():\n    \"\"\"Sends.\n\n    Somebody waits.\"\"\""),
        ("a.rs", "/* Locks.\n * What follows is safe. */"),
        ("a.sh", "ls # whoever comes first"),
        ("a.c", "/* Locks.\n * What follows is safe. */"),
        ("a.md", "Limits\n- what waits is dropped"),
    ] {
        assert_eq!(count(path, text), 1, "{text}");
    }
}

#[test]
fn wrapped_lines_and_code_are_accepted() {
    for text in [
        "// The error says\n// what happened.",
        "/// `who` is a field.",
        "/// ```\n/// what();\n/// ```",
        "let who = \"// Who\";",
        "// Whole blocks are sent.",
    ] {
        assert_eq!(count("a.rs", text), 0, "{text}");
    }
}
