//! Generates `docs/reference/metrics.md` from the tables of `metrics!` in all crates.
//!
//! The test reads the source, because a registry shows a metric with labels only after its first
//! use.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use regex::Regex;

use crate::markdown::{names, page, table};

const INTRODUCTION: &str = "# Metrics

A node serves `/metrics` on [its admin port](node.md#ports), with the usual `process_*` metrics. The other components serve it at the address of
`--metrics`. A bridge also has the forwarder's metrics, with `sink=\"control\"`. The auditor has no metrics.

A metric with labels may appear only after its first use. [Reading the metrics](node.md#metrics) says how to combine the nodes' values.

`make bless` generates this page from the declarations in the code.";

/// A metric belongs to the first section whose directory has its declaration.
const SECTIONS: [(&str, &str); 11] = [
    (
        "node/validator/server/src/telemetry",
        "Node: outcomes and delays",
    ),
    (
        "node/validator/server/src/health",
        "Node: rules, policies and agents",
    ),
    ("node/validator/engine", "Node: consensus, mempool and disk"),
    ("node/validator/server", "Node: joining and stores"),
    ("node/validator/net", "Node: peers"),
    ("node/validator/api", "Node: API and audit log"),
    ("ingest/bridge", "Bridge"),
    ("ingest/gateway", "Gateway"),
    ("ingest/forward", "Forwarder"),
    ("node/agent", "Agent"),
    ("proto/service", "All components that send traces"),
];

/// The file, type and label of each metric that is registered without a table.
const SINGLES: [(&str, &str, &str); 4] = [
    ("ingest/forward/src/metrics.rs", "gauge", "`sink`"),
    (
        "node/validator/api/src/transport/address_filter.rs",
        "counter",
        "`listener`",
    ),
    ("node/validator/server/src/run/memory.rs", "gauge", "`what`"),
    ("node/validator/server/src/run/scrub.rs", "gauge", ""),
];

/// Returns the Rust files below a path.
fn sources(path: &Path) -> Vec<PathBuf> {
    match fs::read_dir(path) {
        Ok(entries) => entries
            .flat_map(|entry| sources(&entry.unwrap().path()))
            .collect(),
        Err(_) if path.extension().is_some_and(|ending| ending == "rs") => vec![path.to_owned()],
        Err(_) => Vec::new(),
    }
}

fn capture<'a>(pattern: &str, source: &'a str) -> Option<&'a str> {
    // Compiling a pattern takes far longer than matching it.
    static COMPILED: Mutex<BTreeMap<String, Regex>> = Mutex::new(BTreeMap::new());
    let mut compiled = COMPILED.lock().unwrap();
    let regex = compiled
        .entry(pattern.into())
        .or_insert_with(|| Regex::new(pattern).unwrap());
    Some(regex.captures(source)?.get(1)?.as_str())
}

fn row(name: &str, kind: &str, labels: String, help: &str) -> [String; 4] {
    [
        format!("`{name}`"),
        kind.to_owned(),
        labels,
        format!("{}.", help.trim_end_matches('.')),
    ]
}

/// Returns the rows of a file's tables.
fn declared(source: &str) -> Vec<[String; 4]> {
    let fixed_label = capture(r#"const_label\("(\w+)""#, source);
    let mut rows = Vec::new();
    for rest in source.split("metrics! {\n").skip(1) {
        let prefix = capture(r#"struct \w+\("(\w*)"\)"#, rest).unwrap();
        let body = capture(r#"(?s)"\) \{(.*?)";\s*\}"#, rest).unwrap();

        for declaration in body.split("\";\n") {
            let (head, help) = declaration.rsplit_once('"').unwrap();
            let kind = capture("(Counter|Gauge|Histogram)", head)
                .unwrap()
                .to_lowercase();
            let labels = capture(r" by \[(.*?)\]", head)
                .unwrap_or_default()
                .split('"')
                .skip(1)
                .step_by(2);
            rows.push(row(
                &[prefix, name(head)].concat(),
                &kind,
                names(labels.chain(fixed_label)),
                help,
            ));
        }
    }
    rows
}

/// A name is a literal, or one of the constants that the node's checks share.
fn name(declaration: &str) -> &str {
    match capture(r"= (\w+)", declaration) {
        Some(constant) => capture(
            &format!(r#"{constant}: &str = "(\w+)""#),
            include_str!("../src/health/sample.rs"),
        ),
        None => capture(r#"= "(\w+)""#, declaration),
    }
    .unwrap()
}

/// Returns the row of the metric that a file registers without a table.
fn single(file: &Path, source: &str) -> Option<[String; 4]> {
    let name = capture(r#"::new\(\s*"(cybermesh_[^"]+)""#, source)?;
    let Some((_, kind, label)) = SINGLES.iter().find(|(path, ..)| file.ends_with(path)) else {
        panic!("declare {name} with `metrics!`, or add it to SINGLES");
    };

    let help = capture(r#"(?:let help =|"cybermesh_[^"]+",)\s+"([^"]+)""#, source).unwrap();
    Some(row(name, kind, (*label).to_owned(), help))
}

#[test]
fn generated_page_of_metrics_is_current() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..");
    let mut sections =
        SECTIONS.map(|(directory, heading)| (root.join(directory), heading, Vec::new()));

    let directories = [
        "consensus",
        "executor",
        "ingest",
        "mempool",
        "node",
        "proto",
        "state",
    ];
    for file in directories
        .iter()
        .flat_map(|directory| sources(&root.join(directory)))
    {
        let source = fs::read_to_string(&file).unwrap();
        let is_test = file
            .strip_prefix(&root)
            .unwrap()
            .iter()
            .any(|part| part == "tests");
        if is_test
            || file.starts_with(root.join("proto/metrics"))
            || !source.contains("cybermesh_metrics")
        {
            continue;
        }

        for row in declared(&source).into_iter().chain(single(&file, &source)) {
            let section = sections
                .iter_mut()
                .find(|(directory, ..)| file.starts_with(directory));
            let (.., rows) = section.unwrap_or_else(|| panic!("SECTIONS lacks {}", file.display()));
            rows.push(row);
        }
    }

    let mut blocks = vec![INTRODUCTION.to_owned()];
    for (_, heading, mut rows) in sections {
        rows.sort();
        blocks.extend([
            format!("## {heading}"),
            table(["metric", "type", "labels", "meaning"], rows),
        ]);
    }
    cybermesh_support::assert_generated("docs/reference/metrics.md", page(blocks));
}
