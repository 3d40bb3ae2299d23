//! Reads `commands.txt`, and runs its scripts.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use cybermesh_harness::TWO_KEYS;
use regex::Regex;

use super::{Fault, Site};

static TABLE: LazyLock<String> = LazyLock::new(|| {
    let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cli/cluster/first_node");
    std::fs::read_to_string(format!("{directory}/commands.txt")).unwrap()
});

/// One command with its expected results.
pub struct Row {
    pub line: &'static str,
    healthy: Regex,
    faulty: Option<Regex>,
}

/// Returns the paragraphs of the table.
pub fn scripts() -> Vec<Vec<Row>> {
    let paragraphs = TABLE.split("\n\n").skip(1);
    let script = |text: &'static str| text[2..].split("\n$ ").map(Row::parse).collect();
    paragraphs.map(script).collect()
}

impl Row {
    fn parse(text: &'static str) -> Self {
        // The pattern is matched against the exit code, a line break, and the output.
        let pattern = |result: &str| {
            let (code, output) = result.split_once(' ').unwrap();
            let output = output
                .strip_prefix('^')
                .map_or(format!("(?s:.*?){output}"), String::from);
            Regex::new(&format!(r"\A{code}\n{output}")).unwrap()
        };
        let mut lines = text.lines().map(str::trim);
        Self {
            line: lines.next().unwrap(),
            healthy: pattern(lines.next().unwrap()),
            faulty: lines.next().map(|line| pattern(&line["faulty ".len()..])),
        }
    }
}

/// Runs a script, and describes each command whose result is wrong.
pub fn run(site: &Site, script: &[Row]) -> Vec<String> {
    let mut values = BTreeMap::from([("admins".to_owned(), TWO_KEYS.to_owned())]);
    let mut mistakes = Vec::new();
    for row in script {
        let mut line = row.line.to_owned();
        for (name, value) in &values {
            line = line.replace(&format!("{{{name}}}"), value);
        }
        let output = site.cli(&line).run();
        let text = format!(
            "{}\n{}{}",
            output.code.unwrap(),
            output.stdout,
            output.stderr
        );

        let reports_fault = row.faulty.as_ref().filter(|_| site.fault != Fault::None);
        let expected = reports_fault.unwrap_or(&row.healthy);
        let Some(found) = expected.captures(&text) else {
            mistakes.push(format!(
                "$ {line}\nexpected {expected}, but got exit code {text}"
            ));
            continue;
        };
        for name in expected.capture_names().flatten() {
            values.insert(name.to_owned(), found[name].to_owned());
        }

        // A command whose answer is about the nodes names the faulty one there.
        let warnings = output.stderr.matches("skipped node-1: ").count();
        let must_warn = site.fault != Fault::None && row.faulty.is_none() && output.code == Some(0);
        if warnings > 1 || (must_warn && warnings == 0 && !is_exempt(&line, site.fault)) {
            mistakes.push(format!(
                "$ {line}\nnamed node-1 in {warnings} warnings: {text}"
            ));
        }
    }
    mistakes
}

/// Returns whether a command may succeed without ever waiting for the first node, or noticing its
/// fault.
fn is_exempt(line: &str, fault: Fault) -> bool {
    // These ask all nodes at once, and return with the third answer.
    let asks_all = ["gov submit", "dlq stats", "dlq list", "dlq purge"];
    // A search with no event or a bare identity has no proof to corrupt.
    let has_no_proof = ["auth verify", "gateway list"];
    asks_all.iter().any(|command| line.starts_with(command))
        || (fault == Fault::Corrupting
            && has_no_proof.iter().any(|command| line.starts_with(command)))
}
