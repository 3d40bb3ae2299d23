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
    ("docs/start.md", "docker compose up", "the block needs a container engine, and compiles for 20 minutes"),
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
    let text = read(page);
    for fence in text.lines().filter(|line| line.trim_start().starts_with("```")) {
        let is_known = ["", "sh", "text", "toml", "yaml", "ini", "nginx"].contains(&&fence[3..]);
        assert!(is_known, "{page} has a block {fence}, whose commands no test would run");
    }
    let mut reader = Reader::on_own_machine();
    for block in blocks(&text).iter().filter(|block| !is_exempt(page, block)) {
        reader.follow(block);
    }
    reader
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
    use super::follow;

    #[test]
    fn readme_gets_the_attacker_dropped_and_spares_its_neighbour() {
        follow("README.md").run("ping -c 1 203.0.113.67\nif ping -c 1 -W 1 203.0.113.66; then false; fi");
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
