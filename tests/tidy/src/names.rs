//! The project uses the established words of its field, each with one meaning. This lint keeps the names that
//! were replaced out of code, scripts, documents and file names.

use crate::lexer::{is_word_char, lex};
use crate::tree::{File, assert_no_findings, files};

/// Files that have to name the old words, and files that the project does not write.
const EXEMPT: &[&str] =
    &["tests/tidy/src/names.rs", "node/src/config/renamed.rs", "CHANGELOG.md", "Cargo.lock", "LICENSE"];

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

/// Ordinary words that are refused as the whole name of a Rust type, module or function.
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
    ("Gate", "Handshake"),
    ("Ground", "RegistryView"),
    ("Heard", "Input, EventContext"),
    ("Held", "Stored, Available"),
    ("Keep", "PayloadWrite"),
    ("Left", "Dropped"),
    ("Letter", "RawMessage, DeadLetter"),
    ("Memory", "RecordState"),
    ("NewView", "CatchUpResponse"),
    ("Newer", "CatchUpResponse"),
    ("News", "AppliedBlock"),
    ("Once", "SignatureCache"),
    ("Passing", "GossipLimiter"),
    ("Place", "position, slot, address range"),
    ("Places", "Recovery"),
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
    ("Wires", "Shared"),
    ("edge", "frontier"),
    ("gate", "admission, handshake"),
    ("hear", "on_event"),
    ("held", "stored, available"),
    ("hello", "handshake"),
    ("hold", "store, defer"),
    ("lies", "forgeries"),
    ("look", "open_read_only"),
    ("made", "fixtures"),
    ("mirror", "synced_generation"),
    ("must", "get_required"),
    ("people", "accounts"),
    ("points", "failpoints"),
    ("post", "verifier, codec"),
    ("seal", "checksum, encode"),
    ("sound", "check_not_poisoned"),
    ("welcome", "acceptor"),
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
    if !file.path.ends_with(".rs") {
        return Vec::new();
    }
    let keywords = ["struct", "enum", "trait", "type", "mod", "fn"];
    let tokens = lex(&file.text).tokens;
    let definitions =
        tokens.windows(2).filter(|pair| keywords.contains(&pair[0]) && pair[1].starts_with(is_word_char));
    definitions.map(|pair| pair[1]).collect()
}

fn findings(file: &File) -> Vec<String> {
    let mut findings = Vec::new();
    // Line 0 stands for the name of the file.
    for (number, line) in [(0, file.path.as_str())].into_iter().chain(file.lines()) {
        // The last section of this document lists the old names of settings.
        if file.path == "docs/configuration.md" && line == "## Renamed settings" {
            break;
        }
        for word in words(line) {
            let singular = word.strip_suffix('s').unwrap_or(&word);
            if let Some((_, new)) = WORDS.iter().find(|(old, _)| *old == word || *old == singular) {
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
    assert_no_findings(&findings, "Use the words of the glossary in docs/architecture.md.");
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
    assert_eq!(count("src/keeper.rs", ""), 1);
    assert_eq!(count("a.rs", "// The history is clear. Keep the original.\nuse std::sync::Once;"), 0);
}
