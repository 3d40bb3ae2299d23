//! Dependencies between our crates go one way. A crate that needs the other direction defines a
//! trait, and the dependent crate implements it.

use crate::manifest::{Kind, members};
use crate::tree::assert_no_findings;

/// Outside its tests, a top-level directory imports only itself and the directories before it.
const ORDER: [&str; 8] = [
    "proto",
    "consensus",
    "executor",
    "mempool",
    "state",
    "ingest",
    "node",
    "tests",
];

/// The crates of a validator.
const VALIDATOR: &[&str] = &["consensus", "mempool", "state", "node/validator"];
/// The crates that use keys, sockets, disks or clocks.
const IMPURE: &[&str] = &[
    "proto/keys",
    "proto/api",
    "proto/service",
    "proto/client",
    "proto/metrics",
    "state",
    "ingest",
    "node/validator/net",
    "node/validator/engine",
    "node/validator/api",
    "node/validator/server",
];

/// The imports that the order would allow, but the design does not: no directory on the left uses
/// one on the right.
const APART: &[(&[&str], &[&str])] = &[
    (
        &["ingest", "node/agent", "node/auditor", "node/console"],
        VALIDATOR,
    ),
    (VALIDATOR, &["ingest", "executor/policy"]),
    // The agent runs as root on every host, so it links only what it needs.
    (&["node/agent"], &["executor"]),
    // The simulator must control every source of nondeterminism.
    (
        &[
            "proto/model",
            "proto/verify",
            "consensus",
            "mempool",
            "node/validator/join",
            "tests/sim",
        ],
        IMPURE,
    ),
    // Only the engine joins ordering and execution.
    (
        &["executor", "mempool", "state", "node/validator/net"],
        &["consensus", "proto/service", "proto/client"],
    ),
    (
        &["consensus", "node/validator/net"],
        &[
            "proto/model",
            "executor",
            "mempool",
            "state",
            "node/validator/engine",
        ],
    ),
    // The engine reaches peers through a trait.
    (
        &["node/validator/engine"],
        &["node/validator/net", "proto/service", "proto/client"],
    ),
];

fn is_in(directory: &str, ancestor: &str) -> bool {
    std::path::Path::new(directory).starts_with(ancestor)
}

fn may_import(from: &str, to: &str) -> bool {
    let rank = |directory| {
        ORDER
            .iter()
            .position(|top| is_in(directory, top))
            .expect("a directory of ORDER")
    };
    let is_in_any =
        |directory, ancestors: &[&str]| ancestors.iter().any(|ancestor| is_in(directory, ancestor));
    rank(to) <= rank(from)
        && !APART
            .iter()
            .any(|(left, right)| is_in_any(from, left) && is_in_any(to, right))
}

#[test]
fn directory_imports_only_the_directories_before_it() {
    let members = members();
    let mut findings = Vec::new();
    for member in &members {
        // Tests may use any crate, because a dev-dependency reaches no other build.
        for dependency in member
            .dependencies()
            .iter()
            .filter(|dependency| dependency.kind != Kind::Dev)
        {
            let Some(ours) = members
                .iter()
                .find(|other| other.name == dependency.package)
            else {
                continue;
            };
            if !may_import(&member.directory, &ours.directory) {
                findings.push(format!(
                    "{} depends on {}",
                    member.directory, ours.directory
                ));
            }
        }
    }
    assert_no_findings(
        &findings,
        "Move the item down, or define a trait in the lower crate.",
    );
}

#[test]
fn import_against_the_order_or_of_a_validator_by_a_client_is_refused() {
    assert!(may_import("node", "ingest/gateway") && may_import("proto/client", "proto/keys"));
    for (from, to) in [
        ("ingest/gateway", "node/agent"),
        ("state", "tests/support"),
        ("node/agent", "state"),
    ] {
        assert!(!may_import(from, to), "{from} -> {to}");
    }
}

#[test]
fn binary_does_not_link_the_fixtures() {
    let packages = crate::shipped::packages("cybermesh", &["normal"]);
    assert!(
        packages
            .iter()
            .all(|package| package.name != "cybermesh-fixtures")
    );
}

#[test]
fn client_and_server_link_only_the_libraries_of_their_job() {
    let mut findings = Vec::new();
    for (name, forbidden) in [
        ("cybermesh-client", ["rocksdb", "libp2p", "kafka"]),
        ("cybermesh-agent", ["rocksdb", "libp2p", "kafka"]),
        ("cybermesh-server", ["redis", "postgres", "aws-sdk"]),
    ] {
        for package in crate::shipped::packages(name, &["normal"]) {
            if forbidden.iter().any(|part| package.name.contains(part)) {
                findings.push(format!("{name} links {}", package.name));
            }
        }
    }
    assert_no_findings(
        &findings,
        "Find the path with `cargo tree -p CRATE -i LIBRARY`, and cut it.",
    );
}
