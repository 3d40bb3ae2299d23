//! Parses a published list of addresses, prefixes or names. A line in an unknown form gives no
//! entry.

use std::collections::BTreeSet;

use cybermesh_answers::parse_subject;
use cybermesh_model::subject::Subject;
use serde_json::{Map, Value};

/// A hosts file blocks names by giving them one of these addresses.
const SINKS: [&str; 4] = ["0.0.0.0", "127.0.0.1", "::", "::1"];
/// Hosts files begin with these names of the machine itself.
const OWN_NAMES: [&str; 5] = [
    "localhost",
    "localhost.localdomain",
    "local",
    "ip6-localhost",
    "ip6-loopback",
];
/// The members in which feeds of JSON lines name their entry.
const ENTRY_MEMBERS: [&str; 3] = ["cidr", "ip", "ip_address"];
/// The first 5 bad lines are named. A file can have millions.
const BAD_LINES_MAX: usize = 5;

/// The content of a list's file.
#[derive(Default)]
pub struct ListFile {
    /// The subjects of all good lines.
    pub subjects: BTreeSet<Subject>,
    /// The number and the beginning of the first lines in an unknown form, and then a count of the
    /// others.
    pub bad_lines: Vec<String>,
    /// Whether a line looks like HTML.
    pub is_web_page: bool,
}

/// Parses the text of a list.
pub fn parse(text: &str) -> ListFile {
    let mut file = ListFile::default();
    let mut unnamed = 0_usize;
    for (index, line) in text.lines().enumerate() {
        // Each of several joined files may begin with a byte order mark.
        let line = &line
            .trim_start_matches('\u{feff}')
            .trim()
            .replace('\t', " ");
        file.is_web_page |= line.starts_with('<');
        match parse_line(line) {
            Some(subjects) => file.subjects.extend(subjects),
            None if file.bad_lines.len() == BAD_LINES_MAX => unnamed += 1,
            None => file
                .bad_lines
                .push(format!("line {} `{line:.40}`", index + 1)),
        }
    }

    if unnamed > 0 {
        file.bad_lines.push(format!("and {unnamed} more"));
    }
    file
}

/// Returns the subjects of a line, which are none for a comment, or `None` for an unknown form.
fn parse_line(line: &str) -> Option<Vec<Subject>> {
    if line.starts_with('{') {
        return parse_json_line(line);
    }

    // A `#` within a word begins no comment: an ad blocker's `shop.example##.banner` must not block
    // the shop.
    let before_comment = line.split(';').next()?;
    let words: Vec<_> = before_comment
        .split_whitespace()
        .take_while(|word| !word.starts_with('#'))
        .collect();
    match words.as_slice() {
        [] => Some(Vec::new()),
        [word] => Some(vec![subject(word)?]),
        // Some feeds add a number, such as the count of lists that have the entry.
        [word, count] if count.parse::<u64>().is_ok() => Some(vec![subject(word)?]),
        // This is the line of a hosts file. One bad name makes the whole line bad.
        [sink, names @ ..] if SINKS.contains(sink) => names
            .iter()
            .copied()
            .filter(|name| !OWN_NAMES.contains(name))
            .map(subject)
            .collect(),
        _ => None,
    }
}

/// Reads an object such as `{"cidr": "192.0.2.0/24", "sblid": "SBL1"}`.
fn parse_json_line(line: &str) -> Option<Vec<Subject>> {
    let object: Map<String, Value> = serde_json::from_str(line).ok()?;
    let entries: Vec<_> = ENTRY_MEMBERS
        .iter()
        .filter_map(|name| object.get(*name))
        .collect();
    match entries.as_slice() {
        // Spamhaus ends a file with a line about the file itself.
        [] if object.get("type").is_some_and(|kind| kind == "metadata") => Some(Vec::new()),
        [Value::String(word)] => {
            let entry = subject(word)?;
            let is_address = entry.net().is_some();
            if is_address { Some(vec![entry]) } else { None }
        }
        // Beside an address, a prefix may only name its provider's network. A guess could block all
        // of that.
        _ => None,
    }
}

/// Parses one word as an address, a prefix or a host name.
fn subject(word: &str) -> Option<Subject> {
    let subject = parse_subject(word, "").ok()?;

    // A word with a port or brackets is no entry: `shop.example:8080` must not block the whole
    // shop.
    let is_plain = ["ip", "cidr", "host"]
        .iter()
        .any(|kind| Subject::parse(kind, word).as_ref() == Some(&subject));
    // A name needs two labels, so that a server's `Forbidden.` is no entry.
    let has_two_parts = subject.value.as_str().contains(['.', ':']);
    if is_plain && has_two_parts {
        Some(subject)
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the subjects of a list, and asserts that all its lines are good.
    #[track_caller]
    fn subjects(text: &str) -> Vec<String> {
        let file = parse(text);
        assert!(file.bad_lines.is_empty(), "{:?}", file.bad_lines);
        assert!(!file.is_web_page);
        file.subjects
            .iter()
            .map(|subject| subject.value.to_string())
            .collect()
    }

    #[test]
    fn semicolon_begins_a_comment() {
        assert_eq!(
            subjects("; DROP <https://list.example>\n192.0.2.0/24 ; SBL1\n"),
            ["192.0.2.0/24"]
        );
    }

    #[test]
    fn netset_gives_an_address_once_in_either_spelling() {
        assert_eq!(
            subjects("#\n# netset\n\n192.0.2.1 # seen\n192.0.2.1/32\n"),
            ["192.0.2.1"]
        );
    }

    #[test]
    fn count_after_an_address_is_ignored() {
        assert_eq!(
            subjects("# IP\tnumber of lists\n192.0.2.1\t9\n"),
            ["192.0.2.1"]
        );
    }

    #[test]
    fn hosts_file_gives_its_names_but_not_localhost() {
        let hosts = "127.0.0.1 localhost\n0.0.0.0 A.example b.example. # ads\n";
        assert_eq!(subjects(hosts), ["a.example", "b.example"]);
    }

    #[test]
    fn byte_order_mark_and_carriage_returns_are_ignored() {
        assert_eq!(
            subjects("\u{feff}2001:DB8::/32\r\n2001:db8::1"),
            ["2001:db8::/32", "2001:db8::1"]
        );
    }

    #[test]
    fn wildcard_is_an_entry() {
        assert_eq!(subjects("*.bad.example"), ["*.bad.example"]);
    }

    #[test]
    fn json_lines_give_their_addresses_but_not_their_metadata() {
        assert_eq!(
            subjects(r#"{"cidr":"192.0.2.0/24","sblid":"SBL1; #2"}"#),
            ["192.0.2.0/24"]
        );

        let with_metadata =
            "{\"ip_address\": \"192.0.2.1\"}\n{\"type\":\"metadata\",\"records\":1}";
        assert_eq!(subjects(with_metadata), ["192.0.2.1"]);
    }

    #[test]
    fn flood_of_bad_lines_is_only_counted() {
        assert_eq!(
            parse(&"x\n".repeat(1000)).bad_lines[4..],
            ["line 5 `x`", "and 995 more"]
        );
        assert_eq!(parse("x\ty").bad_lines, ["line 1 `x y`"]);
    }

    #[test]
    fn unknown_forms_are_named_and_give_no_entry() {
        for line in [
            "192.0.2.300",
            "192.0.2.1 - 192.0.2.9",
            "192.0.2.0 255.255.255.0",
            "192.0.2.1 printer.example",
            "https://shop.example/malware",
            "shop.example##.banner",
            "shop.example:8080",
            "192.0.2.1:443",
            "[section.example]",
            "Forbidden.",
            "*.com",
            r#"{"ip":"192.0.2.1","cidr":"192.0.0.0/8"}"#,
            r#"{"ip":"shop.example"}"#,
            r#"{"asn":64496,"domain":"shop.example"}"#,
            r#"{"cidr":"192.0.2.0/2"#,
        ] {
            let file = parse(&format!("# list\n{line}\n"));
            assert_eq!(file.bad_lines, [format!("line 2 `{line}`")]);
            assert!(file.subjects.is_empty(), "{line}");
        }
    }
}
