//! Runs every `sh` block of the README, the start page and the main guides as it stands, in the order of its page.
//!
//! A block must succeed, or print the `text` block that follows it directly. Only [`NOT_RUN`] exempts a block.

pub mod reader;

use std::fs;
use std::path::Path;

use reader::{Block, Reader, blocks};

/// The page, the first words and the reason of each block that no test here can run.
const NOT_RUN: &[(&str, &str, &str)] = &[
    ("README.md", "make demo", "the targets compile the program, and `make nightly` runs the demo"),
    ("README.md", "make test", "the target runs this test's neighbours"),
    ("docs/guides/lists.md", "cybermesh authz", "the block needs a CA; `dev::lists` has the same rights"),
    ("docs/guides/lists.md", "apt-get install", "the block needs systemd and the internet"),
    ("docs/start.md", "docker compose up", "the test of the three main uses has the same commands"),
    ("docs/start.md", "export CYBERMESH_HOME", "the block needs the cluster of `docker compose up`"),
    (
        "docs/guides/agent.md",
        "apt-get install ./cybermesh-agent",
        "the block needs systemd; the agent's tests parse the unit",
    ),
];

fn read(page: &str) -> String {
    fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(page)).unwrap()
}

fn is_exempt(page: &str, block: &Block) -> bool {
    NOT_RUN.iter().any(|(exempt, start, _)| *exempt == page && block.commands.starts_with(start))
}

/// Follows a page on a new machine, and returns that machine.
fn follow(page: &str) -> Reader {
    let mut reader = Reader::on_own_machine();
    follow_part(&mut reader, page, &read(page));
    reader
}

fn follow_part(reader: &mut Reader, page: &str, text: &str) {
    for fence in text.lines().filter(|line| line.trim_start().starts_with("```")) {
        let is_known = ["", "sh", "text", "toml", "yaml", "ini", "nginx"].contains(&&fence[3..]);
        assert!(is_known, "{page} has a block {fence}, whose commands no test would run");
    }
    for block in blocks(text).iter().filter(|block| !is_exempt(page, block)) {
        reader.follow(block);
    }
}

#[test]
fn each_exemption_names_exactly_one_block() {
    for (page, start, _) in NOT_RUN {
        let text = read(page);
        let named = blocks(&text).iter().filter(|block| block.commands.starts_with(start)).count();
        assert_eq!(named, 1, "{page}: {start}");
    }
}

/// These tests need namespaces with nftables, so the gate runs them.
mod pages {
    use super::*;

    /// The README's commands before this heading use compose, and those after it use `cybermesh dev`.
    const SURICATA: &str = "\n## Block what Suricata sees\n";

    #[test]
    fn compose_serves_the_three_main_uses_to_stock_tools() {
        let mut reader = Reader::on_own_machine();
        let [cache, python] = ["CYBERMESH_CACHE", "PY"].map(|name| std::env::var(name).unwrap());
        let root = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
        reader.run(&format!("export PY='{python}' ROOT='{root}' CYBERMESH_CACHE='{cache}'"));
        reader.run(r#"ln -s "$ROOT"/{compose.yaml,deploy,proto} .; docker() { "$PY" "$ROOT/tests/e2e/compose/docker.py" "$@"; }"#);
        follow_part(&mut reader, "README.md", read("README.md").split_once(SURICATA).unwrap().0);
        reader.run(r#"PYTHONPATH=$ROOT/tests/support "$PY" -B "$ROOT/tests/e2e/compose/clients.py""#);
        follow_part(&mut reader, "containers.md", &read("docs/operating/containers.md"));
    }

    #[test]
    fn readme_gets_the_attacker_dropped_and_spares_its_neighbour() {
        let mut reader = Reader::on_own_machine();
        follow_part(&mut reader, "README.md", read("README.md").split_once(SURICATA).unwrap().1);
        let start = read("docs/start.md");
        let alert = blocks(&start).into_iter().find(|block| block.commands.contains(">>eve.json")).unwrap();
        reader.run(&format!("cd /var/log/suricata\n{}", alert.commands));
        reader.follow(&Block {
            commands: "cybermesh rule explain 203.0.113.66",
            shown: Some("agents acme/dev (enforcing)"),
        });
        reader.run("ping -c 1 203.0.113.67\nif ping -c 1 -W 1 203.0.113.66; then false; fi");
    }

    #[test]
    fn start_page_blocks_and_lifts() {
        follow("docs/start.md");
    }

    #[test]
    fn guide_connects_a_detector() {
        follow("docs/guides/gateway.md");
    }

    #[test]
    fn guide_writes_a_policy() {
        follow("docs/guides/policies.md");
    }

    #[test]
    fn guide_enforces_rules() {
        follow("docs/guides/agent.md");
    }

    #[test]
    fn guide_imports_a_list() {
        follow("docs/guides/lists.md");
    }

    #[test]
    fn guide_feeds_a_siem() {
        follow("docs/guides/forward.md");
    }

    #[test]
    fn guide_investigates() {
        follow("docs/guides/investigate.md");
    }

    #[test]
    fn guide_encrypts_payloads() {
        follow("docs/guides/encryption.md");
    }

    #[test]
    fn guide_audits() {
        follow("docs/guides/audit.md");
    }
}
