//! A case and its file: JSON, one case a line, long byte fields as a splice of an earlier case, or as a repetition, where that is shorter.

use std::collections::BTreeSet;

use serde_json::{Map, Value, json};

/// One case: a name and its fields.
#[derive(Clone, Debug)]
pub struct Case {
    name: String,
    fields: Map<String, Value>,
    bytes: Vec<(String, Vec<u8>)>,
}

/// Suites whose bytes are settled: events flow from Kafka to Kafka by them, and receipts are kept for years. Other bytes for any of their
/// cases are those of another protocol version.
const FROZEN: &[&str] =
    &["certificate", "encoding", "event", "genesis", "hash", "receipt", "record", "signature"];

/// The fields that a verifier is given, beside those of a committee.
const INPUTS: &[&str] = &[
    "administrators",
    "bundle",
    "bytes",
    "chain",
    "decision",
    "demand",
    "memory",
    "operator",
    "producer",
    "threshold",
    "trusted",
    "type",
];

/// The cases of one file.
#[derive(Clone, Debug)]
pub struct Suite {
    /// Its name, and the stem of its file.
    pub name: &'static str,
    cases: Vec<Case>,
}

impl Case {
    /// A case without fields.
    #[must_use]
    pub fn new(name: impl Into<String>) -> Self {
        Self { name: name.into(), fields: Map::new(), bytes: Vec::new() }
    }

    /// Sets a byte field.
    #[must_use]
    pub fn bytes(mut self, key: &str, bytes: &[u8]) -> Self {
        self.bytes.retain(|(found, _)| found != key);
        self.bytes.push((key.to_owned(), bytes.to_vec()));
        self
    }

    pub(super) fn bytes_of(&self, key: &str) -> &[u8] {
        &self.bytes.iter().find(|(found, _)| found == key).expect("a byte field").1
    }

    /// Adds any other field.
    #[must_use]
    pub fn with(mut self, key: &str, value: impl Into<Value>) -> Self {
        self.fields.insert(key.to_owned(), value.into());
        self
    }
}

impl Suite {
    /// A suite of these cases; no two have one name.
    #[must_use]
    pub fn new(name: &'static str, cases: Vec<Case>) -> Self {
        let mut suite = Self { name, cases: Vec::new() };
        cases.into_iter().for_each(|case| suite.push(case));
        suite
    }

    pub(super) fn push(&mut self, case: Case) {
        assert!(self.cases.iter().all(|one| one.name != case.name), "one name twice: {}", case.name);
        self.cases.push(case);
    }

    /// A new case with the inputs of another one, and no expectation.
    pub(super) fn inputs_of(&self, base: &str, name: &str) -> Case {
        let found = self.cases.iter().find(|case| case.name == base);
        let mut case = found.unwrap_or_else(|| panic!("{} has no case {base}", self.name)).clone();
        let is_input = |key: &str| INPUTS.contains(&key) || key.starts_with("committee_");
        case.fields.retain(|key, _| is_input(key));
        case.bytes.retain(|(key, _)| is_input(key));
        Case { name: name.into(), ..case }
    }

    /// Whether the text of its file, as it stands, may give way to this one: within one protocol version, frozen cases stay as they are, and
    /// others may join them.
    #[must_use]
    pub fn may_replace(&self, text: &str) -> bool {
        let case = |line: &str| line.trim_end_matches(',').to_owned();
        let new: BTreeSet<_> = (0..self.cases.len()).map(|index| self.line(index)).collect();
        let mut old = text.lines().skip(1).filter(|line| *line != "]}").map(case);
        !FROZEN.contains(&self.name) || !text.contains(&version()) || old.all(|line| new.contains(&line))
    }

    /// The text of its file.
    #[must_use]
    pub fn render(&self) -> String {
        let lines: Vec<_> = (0..self.cases.len()).map(|index| self.line(index)).collect();
        let status = if FROZEN.contains(&self.name) { "frozen" } else { "draft" };
        format!(
            "{{\"suite\": \"{}\", {}, \"status\": \"{status}\", \"cases\": [\n{}\n]}}\n",
            self.name,
            version(),
            lines.join(",\n")
        )
    }

    fn line(&self, index: usize) -> String {
        let case = &self.cases[index];
        let mut fields = case.fields.clone();
        fields.insert("name".into(), case.name.clone().into());
        for (key, bytes) in &case.bytes {
            let forms = self.spliced(index, key, bytes).into_iter().chain(repeated(bytes));
            let shortest = forms.min_by_key(|form| form.to_string().len());
            fields.insert(key.clone(), shortest.unwrap_or_else(|| hex(bytes).into()));
        }
        Value::Object(fields).to_string()
    }

    /// The shortest description of these bytes against an earlier case, if it saves anything worth it.
    fn spliced(&self, index: usize, key: &str, bytes: &[u8]) -> Option<Value> {
        let earlier = self.cases[..index].iter().rev();
        let bases = earlier.filter_map(|case| {
            let base = &case.bytes.iter().find(|(found, _)| found == key)?.1;
            let at = longest(base.len().min(bytes.len()), |length| base.starts_with(&bytes[..length]));
            let room = base.len().min(bytes.len()) - at;
            let tail = longest(room, |length| base.ends_with(&bytes[bytes.len() - length..]));
            Some((bytes.len() - at - tail, base.len() - at - tail, at, case))
        });
        let (insert, remove, at, case) = bases.min_by_key(|(insert, ..)| *insert)?;
        (insert + 64 < bytes.len() / 2).then(|| json!({ "base": case.name, "at": at, "remove": remove, "insert": hex(&bytes[at..at + insert]) }))
    }
}

/// The greatest length up to `most` that matches. It bisects, because a loop over single bytes is slow in a development build.
fn longest(most: usize, matches: impl Fn(usize) -> bool) -> usize {
    let (mut low, mut high) = (0, most);
    while low < high {
        let middle = (low + high).div_ceil(2);
        if matches(middle) { low = middle } else { high = middle - 1 }
    }
    low
}

/// Describes long bytes as head, repetition and tail, if most of them repeat.
fn repeated(bytes: &[u8]) -> Option<Value> {
    let middle = bytes.len() / 2;
    let probe = bytes.get(middle..middle + 4096)?;
    let period = 1 + bytes[middle + 1..].windows(probe.len()).position(|window| window == probe)?;
    let repeats = |at: &usize| bytes.get(at + period) == Some(&bytes[*at]);
    let start = middle - (0..middle).rev().take_while(repeats).count();
    let times = 1 + (start..bytes.len()).take_while(repeats).count() / period;
    let (head, unit, tail) =
        (&bytes[..start], &bytes[start..start + period], &bytes[start + times * period..]);
    (times > 2).then(|| json!({ "head": hex(head), "repeat": hex(unit), "times": times, "tail": hex(tail) }))
}

/// How the head of a file names the protocol version.
fn version() -> String {
    format!("\"protocol_version\": {}", cybermesh_proto::PROTOCOL_VERSION)
}

/// The cases of a file, every byte field resolved to hex.
#[must_use]
pub fn resolve(text: &str) -> Vec<Map<String, Value>> {
    let file: Value = serde_json::from_str(text).expect("a vector file is JSON");
    let mut resolved: Vec<Map<String, Value>> = Vec::new();
    for case in file["cases"].as_array().expect("cases") {
        let mut case = case.as_object().expect("a case").clone();
        for value in case.values_mut().filter(|value| value.get("repeat").is_some()) {
            let part = |key: &str| value[key].as_str().expect("hex");
            let times = usize::try_from(value["times"].as_u64().expect("a number")).expect("small");
            *value = format!("{}{}{}", part("head"), part("repeat").repeat(times), part("tail")).into();
        }
        let spliced: Vec<_> =
            case.iter().filter(|(_, value)| value.get("base").is_some()).map(|(k, _)| k.clone()).collect();
        for key in spliced {
            let splice = case[&key].clone();
            let base = resolved.iter().find(|case| case["name"] == splice["base"]).expect("an earlier case");
            let base = base[&key].as_str().expect("hex");
            let number =
                |field: &str| usize::try_from(splice[field].as_u64().expect("a number")).expect("small");
            let (at, end) = (2 * number("at"), 2 * (number("at") + number("remove")));
            let insert = splice["insert"].as_str().expect("hex");
            case.insert(key, format!("{}{insert}{}", &base[..at], &base[end..]).into());
        }
        resolved.push(case);
    }
    resolved
}

/// Lower-case hex.
#[must_use]
pub fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Bytes of hex.
#[must_use]
pub fn unhex(text: &str) -> Vec<u8> {
    (0..text.len() / 2).map(|at| u8::from_str_radix(&text[2 * at..2 * at + 2], 16).expect("hex")).collect()
}
