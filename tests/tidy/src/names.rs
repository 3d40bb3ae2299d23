//! The project uses the established words of its field, each with one meaning. This lint keeps the names that
//! were replaced out of code, scripts, documents and file names.

use crate::lexer::{is_word_char, lex};
use crate::tree::{File, assert_no_findings, files};
use std::collections::BTreeSet;

/// Files that have to name the old words, and files that the project does not write.
const EXEMPT: &[&str] = &[
    "tests/tidy/src/names.rs",
    "node/server/src/config/renamed.rs",
    "CHANGELOG.md",
    "Cargo.lock",
    "LICENSE",
];

/// Words that are refused everywhere, also in the plural and as a part of a name, with their replacements.
const WORDS: &[(&str, &str)] = &[
    ("astray", "lost offset"),
    ("bearing", "matching rules"),
    ("blame", "penalize"),
    ("blamed", "penalized"),
    ("buried", "dead letter"),
    ("bury", "dead letter"),
    ("clerk", "worker"),
    ("clerkship", "MempoolTask"),
    ("crowd", "ConnectionLimiter"),
    ("desk", "mempool thread"),
    ("door", "handle, listener"),
    ("duties", "system items"),
    ("duty", "system item"),
    ("ear", "InboundSink"),
    ("farewell", "CloseTimeout"),
    ("guest", "allowed peer"),
    ("handover", "epoch change"),
    ("hoard", "observed"),
    ("house", "repository"),
    ("hub", "SwarmTask"),
    ("intake", "SourceHandler"),
    ("invitation", "PeerRole"),
    ("keeper", "payload writer"),
    ("knock", "submission"),
    ("notary", "GatewaySigner"),
    ("parcel", "BatchDraft"),
    ("porter", "Acceptor"),
    ("rig", "TestCluster"),
    ("rogue", "Byzantine peer"),
    ("room", "crate, quota, capacity"),
    ("sated", "throttled"),
    ("shelf", "BatchIndex"),
    ("siege", "connection flood"),
    ("speaker", "producer"),
    ("spoil", "corrupt"),
    ("spoiled", "corrupt"),
    ("spoilt", "corrupt"),
    ("spoken", "DecodedEvent"),
    ("stories", "scenarios"),
    ("story", "scenario"),
    ("stranger", "unknown peer, pending connection"),
    ("thief", "stolen key"),
    ("tour", "demo"),
    ("trouble", "error"),
];

/// Ordinary words that prose may use, but no part of an identifier.
const IDENTIFIER_WORDS: &[(&str, &str)] = &[
    ("amnesia", "signer recovery"),
    ("gate", "admission, handshake"),
    ("ground", "RegistryView, DecisionProof"),
    ("hear", "on_event"),
    ("heard", "Input, EventContext"),
    ("held", "stored, available"),
    ("hello", "handshake"),
    ("hold", "store, defer, contain"),
    ("holding", "storing"),
    ("letter", "RawMessage, dead letter"),
    ("lies", "forgeries"),
    ("mirror", "synced_generation"),
    ("news", "AppliedBlock"),
    ("people", "accounts"),
    ("place", "position, slot, address range"),
    ("seal", "checksum, encode"),
    ("sealed", "encrypted"),
    ("sound", "valid, check_not_poisoned"),
    ("welcome", "acceptor"),
    ("wires", "Shared"),
];

/// Ordinary words that are refused as the whole name of a type, module or function.
const ITEMS: &[(&str, &str)] = &[
    ("Act", "Effect"),
    ("AsOf", "CertifiedView"),
    ("Beginning", "Recovered"),
    ("Board", "PeerTable"),
    ("Book", "Dialer"),
    ("Edge", "BusFeed"),
    ("Ended", "a name that says what ended"),
    ("Ends", "SharedParts"),
    ("Former", "PastPeers"),
    ("Keep", "PayloadWrite"),
    ("Left", "Dropped"),
    ("Memory", "RecordState"),
    ("NewView", "CatchUpResponse"),
    ("Newer", "CatchUpResponse"),
    ("Once", "SignatureCache"),
    ("Passing", "GossipLimiter"),
    ("Ready", "DecodedItem"),
    ("ReadyBatch", "DecodedBatch"),
    ("Recent", "BatchCache"),
    ("Run", "BlockContext"),
    ("Sources", "InboundConsumer"),
    ("Standing", "NodeState, SignerRecovery"),
    ("Strange", "LogAnomaly"),
    ("Ticket", "MessageId"),
    ("To", "Recipient"),
    ("Turns", "FairQueue"),
    ("ViewChange", "Timeout"),
    ("edge", "frontier"),
    ("look", "open"),
    ("made", "fixtures"),
    ("must", "get_required"),
    ("points", "failpoints"),
    ("post", "verifier, codec"),
    ("works", "has_payload"),
];

/// Names that at most one Rust type may have.
const UNIQUE: &[&str] = &["Certified", "Outbox", "Verdict"];

/// Splits text into lower-case words, also within `snake_case` and `CamelCase` names. Runs of more than 40
/// characters without a separator are encoded data, and are skipped.
fn words(text: &str) -> Vec<String> {
    let mut words = Vec::new();
    for run in text.split(|c: char| !c.is_alphanumeric()).filter(|run| run.len() <= 40) {
        let mut word = String::new();
        let mut after_lower = false;
        for c in run.chars() {
            if c.is_numeric() || (c.is_uppercase() && after_lower) {
                words.push(std::mem::take(&mut word));
            }
            after_lower = c.is_lowercase();
            word.push(c.to_ascii_lowercase());
        }
        words.push(word);
    }
    words
}

/// Returns the names of the types, modules and functions that a file defines.
fn items(file: &File) -> Vec<&str> {
    if file.path.ends_with(".py") {
        let lines = file.text.lines().map(str::trim_start);
        let definitions = lines.filter_map(|line| line.strip_prefix("def ").or(line.strip_prefix("class ")));
        return definitions.filter_map(|rest| rest.split(['(', ':']).next()).collect();
    }
    let keywords: &[&str] = match file.path.rsplit('.').next() {
        Some("rs") => &["struct", "enum", "trait", "type", "mod", "fn", "as"],
        Some("proto") => &["message", "enum", "rpc"],
        _ => return Vec::new(),
    };
    let tokens = lex(&file.text).tokens;
    let definitions =
        tokens.windows(2).filter(|pair| keywords.contains(&pair[0]) && pair[1].starts_with(is_word_char));
    definitions.map(|pair| pair[1]).collect()
}

/// Returns all identifiers of a Rust or protobuf file, or the classes and functions of a Python file.
fn identifiers(file: &File) -> BTreeSet<&str> {
    match file.path.rsplit('.').next() {
        Some("rs" | "proto") => lex(&file.text).tokens.into_iter().collect(),
        _ => items(file).into_iter().collect(),
    }
}

/// Looks up a word or its singular.
fn replacement<'a>(table: &[(&str, &'a str)], word: &str) -> Option<&'a str> {
    let singular = word.strip_suffix('s').unwrap_or(word);
    table.iter().find(|(old, _)| *old == word || *old == singular).map(|(_, new)| *new)
}

fn findings(file: &File) -> Vec<String> {
    let mut findings = Vec::new();
    for identifier in identifiers(file) {
        let phrase = words(identifier).join(" ").replace("dead letter", "");
        if let Some(new) = phrase.split(' ').find_map(|word| replacement(IDENTIFIER_WORDS, word)) {
            findings.push(format!("{}: uses `{identifier}` (for example: {new})", file.path));
        }
    }
    // Line 0 stands for the name of the file.
    for (number, line) in [(0, file.path.as_str())].into_iter().chain(file.lines()) {
        // The last section of this document lists the old names of settings.
        if file.path == "docs/reference/configuration.md" && line == "## Renamed settings" {
            break;
        }
        for word in words(line) {
            if let Some(new) = replacement(WORDS, &word) {
                findings.push(format!("{}:{number}: {word} (write: {new})", file.path));
            }
        }
    }
    for item in items(file) {
        if let Some((_, new)) = ITEMS.iter().find(|(old, _)| *old == item) {
            findings.push(format!("{}: defines `{item}` (for example: {new})", file.path));
        }
    }
    findings
}

#[test]
fn no_replaced_name_is_left() {
    let files = files("", "");
    let findings: Vec<_> =
        files.iter().filter(|file| !EXEMPT.contains(&file.path.as_str())).flat_map(findings).collect();
    assert_no_findings(&findings, "Use the words of the glossary in docs/internals/architecture.md.");
}

#[test]
fn once_overloaded_names_have_one_definition() {
    let files = files("", ".rs");
    let mut findings = Vec::new();
    for name in UNIQUE {
        let paths: Vec<_> =
            files.iter().filter(|file| items(file).contains(name)).map(|file| &file.path).collect();
        if paths.len() > 1 {
            findings.push(format!("`{name}` is defined in {paths:?}"));
        }
    }
    assert_no_findings(&findings, "Give each meaning a name of its own.");
}

#[test]
fn replaced_names_are_found_as_words_but_not_inside_other_words() {
    let count =
        |path: &str, text: &str| findings(&File { path: path.to_owned(), text: text.to_owned() }).len();
    for text in ["let to_desk;", "struct FrontDoor;", "MAX_CLERKS", "// The hub sends.", "enum Standing {}"] {
        assert_eq!(count("a.rs", text), 1, "{text}");
    }
    for text in [
        "struct A { at_gate: u8 }",
        "enum A { Held }",
        "const HELLO: u8;",
        "let letters;",
        "use a::B as Ended;",
    ] {
        assert_eq!(count("a.rs", text), 1, "{text}");
    }
    assert_eq!(count("a.py", "class Standing:\n    def seal_key(self):"), 2);
    assert_eq!(count("a.proto", "message Ended { uint32 place = 1; }"), 2);
    assert_eq!(count("a.rs", "let dead_letters = gateway; // The CI gate takes place."), 0);
    assert_eq!(count("src/keeper.rs", ""), 1);
    assert_eq!(count("a.rs", "// The history is clear. Keep the original.\nuse std::sync::Once;"), 0);
}
