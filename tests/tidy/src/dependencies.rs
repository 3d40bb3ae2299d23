//! Dependencies between our crates go one way: a crate may use only crates above it in the list below. A
//! crate that needs the other direction defines a trait, and the dependent crate implements it.

use crate::manifest::{Kind, members};
use crate::tree::assert_no_findings;

/// Each crate, with the crates of this workspace that it may depend on.
const ALLOWED: &[(&str, &[&str])] = &[
    ("cybermesh-proto", &[]),
    ("cybermesh-verify", &["cybermesh-proto"]),
    ("cybermesh-keys", &["cybermesh-proto"]),
    ("cybermesh-fixtures", &["cybermesh-proto", "cybermesh-verify", "cybermesh-keys"]),
    ("cybermesh-consensus", &["cybermesh-proto"]),
    ("cybermesh-model", &["cybermesh-proto"]),
    ("cybermesh-answers", &["cybermesh-proto", "cybermesh-verify", "cybermesh-model"]),
    ("cybermesh-executor", &["cybermesh-proto", "cybermesh-model"]),
    ("cybermesh-policy", &["cybermesh-proto", "cybermesh-keys", "cybermesh-model", "cybermesh-executor"]),
    // The mempool enforces the quotas that the executor counts, so both must pick them with the same code.
    ("cybermesh-mempool", &["cybermesh-proto", "cybermesh-model", "cybermesh-executor"]),
    // The executor defines the trait for reading state, and the mempool the trait for admission.
    // The stores use the fixtures only under their test feature `fixtures`.
    (
        "cybermesh-state",
        &[
            "cybermesh-fixtures",
            "cybermesh-proto",
            "cybermesh-verify",
            "cybermesh-model",
            "cybermesh-executor",
        ],
    ),
    ("cybermesh-api", &["cybermesh-proto", "cybermesh-model", "cybermesh-answers"]),
    ("cybermesh-service", &["cybermesh-proto", "cybermesh-keys", "cybermesh-api"]),
    (
        "cybermesh-client",
        &[
            "cybermesh-proto",
            "cybermesh-verify",
            "cybermesh-keys",
            "cybermesh-model",
            "cybermesh-answers",
            "cybermesh-api",
            "cybermesh-service",
        ],
    ),
    (
        "cybermesh-agent",
        &[
            "cybermesh-proto",
            "cybermesh-verify",
            "cybermesh-keys",
            "cybermesh-model",
            "cybermesh-executor",
            "cybermesh-api",
            "cybermesh-service",
            "cybermesh-client",
        ],
    ),
    (
        "cybermesh-auditor",
        &[
            "cybermesh-proto",
            "cybermesh-verify",
            "cybermesh-keys",
            "cybermesh-api",
            "cybermesh-service",
            "cybermesh-client",
        ],
    ),
    // The Kafka client serves only clients of the nodes.
    (
        "cybermesh-kafka",
        &[
            "cybermesh-proto",
            "cybermesh-verify",
            "cybermesh-keys",
            "cybermesh-model",
            "cybermesh-api",
            "cybermesh-service",
            "cybermesh-client",
        ],
    ),
    ("cybermesh-mapping", &[]),
    // The bridge, the gateway and the forwarder are clients of the nodes.
    (
        "cybermesh-gateway",
        &[
            "cybermesh-proto",
            "cybermesh-keys",
            "cybermesh-model",
            "cybermesh-service",
            "cybermesh-client",
            "cybermesh-kafka",
            "cybermesh-mapping",
        ],
    ),
    (
        "cybermesh-forward",
        &[
            "cybermesh-proto",
            "cybermesh-verify",
            "cybermesh-keys",
            "cybermesh-model",
            "cybermesh-answers",
            "cybermesh-executor",
            "cybermesh-api",
            "cybermesh-service",
            "cybermesh-client",
            "cybermesh-kafka",
            "cybermesh-mapping",
        ],
    ),
    (
        "cybermesh-bridge",
        &[
            "cybermesh-proto",
            "cybermesh-model",
            "cybermesh-service",
            "cybermesh-client",
            "cybermesh-kafka",
            "cybermesh-forward",
        ],
    ),
    ("cybermesh-join", &["cybermesh-proto", "cybermesh-verify"]),
    ("cybermesh-wasm", &["cybermesh-proto", "cybermesh-verify", "cybermesh-model", "cybermesh-answers"]),
    // The network authenticates peers and carries bytes. The engine verifies the messages.
    ("cybermesh-net", &["cybermesh-proto", "cybermesh-keys"]),
    // The engine reaches peers through a trait.
    (
        "cybermesh-engine",
        &[
            "cybermesh-proto",
            "cybermesh-keys",
            "cybermesh-consensus",
            "cybermesh-mempool",
            "cybermesh-model",
            "cybermesh-executor",
            "cybermesh-state",
        ],
    ),
    // The proxy of the console is the server's only use of the client.
    (
        "cybermesh-server",
        &[
            "cybermesh-proto",
            "cybermesh-verify",
            "cybermesh-keys",
            "cybermesh-consensus",
            "cybermesh-mempool",
            "cybermesh-model",
            "cybermesh-answers",
            "cybermesh-executor",
            "cybermesh-state",
            "cybermesh-api",
            "cybermesh-service",
            "cybermesh-client",
            "cybermesh-join",
            "cybermesh-net",
            "cybermesh-engine",
        ],
    ),
    (
        "cybermesh",
        &[
            "cybermesh-policy",
            "cybermesh-api",
            "cybermesh-service",
            "cybermesh-client",
            "cybermesh-agent",
            "cybermesh-auditor",
            "cybermesh-gateway",
            "cybermesh-server",
            "cybermesh-net",
            "cybermesh-engine",
            "cybermesh-join",
            "cybermesh-proto",
            "cybermesh-verify",
            "cybermesh-keys",
            "cybermesh-consensus",
            "cybermesh-mempool",
            "cybermesh-model",
            "cybermesh-answers",
            "cybermesh-executor",
            "cybermesh-state",
            "cybermesh-kafka",
            "cybermesh-mapping",
            "cybermesh-forward",
            "cybermesh-bridge",
        ],
    ),
    // The simulator drives only pure crates, because it must control every source of nondeterminism.
    (
        "cybermesh-sim",
        &[
            "cybermesh-fixtures",
            "cybermesh-join",
            "cybermesh-proto",
            "cybermesh-verify",
            "cybermesh-consensus",
            "cybermesh-mempool",
            "cybermesh-model",
            "cybermesh-executor",
        ],
    ),
    // The model checker explores the consensus core alone.
    ("cybermesh-checker", &["cybermesh-fixtures", "cybermesh-proto", "cybermesh-consensus"]),
    // The test chain of the executor also serves the tests of the stores.
    (
        "cybermesh-effects",
        &[
            "cybermesh-fixtures",
            "cybermesh-proto",
            "cybermesh-model",
            "cybermesh-executor",
            "cybermesh-policy",
            "cybermesh-mapping",
        ],
    ),
    (
        "cybermesh-counts",
        &[
            "cybermesh-fixtures",
            "cybermesh-proto",
            "cybermesh-model",
            "cybermesh-executor",
            "cybermesh-state",
            "cybermesh-effects",
        ],
    ),
    // The crash tests encode the safety record with the codec of the consensus core, as a node does.
    (
        "cybermesh-crash",
        &[
            "cybermesh-fixtures",
            "cybermesh-proto",
            "cybermesh-verify",
            "cybermesh-keys",
            "cybermesh-consensus",
            "cybermesh-model",
            "cybermesh-executor",
            "cybermesh-state",
        ],
    ),
    ("cybermesh-tidy", &[]),
    ("cybermesh-support", &[]),
    ("cybermesh-features", &[]),
    // End-to-end tests run the binary, act as its clients, and use the disks of the crash tests.
    (
        "cybermesh-e2e",
        &[
            "cybermesh-fixtures",
            "cybermesh-proto",
            "cybermesh-verify",
            "cybermesh-keys",
            "cybermesh-kafka",
            "cybermesh-net",
            "cybermesh-consensus",
            "cybermesh-model",
            "cybermesh-executor",
            "cybermesh-state",
            "cybermesh-api",
            "cybermesh-service",
            "cybermesh-client",
            "cybermesh-agent",
            "cybermesh-server",
            "cybermesh",
            "cybermesh-crash",
            "cybermesh-support",
        ],
    ),
];

fn row(name: &str) -> Option<&'static [&'static str]> {
    ALLOWED.iter().find(|(n, _)| *n == name).map(|(_, known)| *known)
}

#[test]
fn every_crate_is_listed() {
    let names: Vec<_> = members().into_iter().map(|m| m.name).collect();
    let mut findings: Vec<_> =
        names.iter().filter(|n| row(n).is_none()).map(|n| format!("{n} has no row")).collect();
    findings.extend(
        ALLOWED
            .iter()
            .filter(|(n, _)| !names.iter().any(|m| m == n))
            .map(|(n, _)| format!("{n} has a row, but is no member of the workspace")),
    );
    assert_no_findings(
        &findings,
        "List the crate and its allowed dependencies in tests/tidy/src/dependencies.rs.",
    );
}

#[test]
fn crates_are_listed_after_their_dependencies() {
    let position = |name: &str| ALLOWED.iter().position(|(n, _)| *n == name);
    for (i, (name, known)) in ALLOWED.iter().enumerate() {
        for other in *known {
            assert!(
                position(other).is_some_and(|j| j < i),
                "{name} may depend on {other}, which is not above it in the list"
            );
        }
    }
}

#[test]
fn every_dependency_is_allowed() {
    let mut findings = Vec::new();
    for member in members() {
        let allowed = row(&member.name).unwrap_or_default();
        for dependency in member.dependencies() {
            let ours = row(&dependency.package).is_some();
            // Tests may use any crate, because a dev-dependency reaches no other build.
            if ours && dependency.kind != Kind::Dev && !allowed.contains(&dependency.package.as_str()) {
                findings.push(format!("{} depends on {}", member.name, dependency.package));
            }
        }
    }
    assert_no_findings(
        &findings,
        "Define a trait in the lower crate, or change the list in tests/tidy/src/dependencies.rs.",
    );
}

#[test]
fn binary_does_not_link_the_fixtures() {
    let packages = crate::shipped::packages("cybermesh", &["normal"]);
    assert!(packages.iter().all(|package| package.name != "cybermesh-fixtures"));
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
    assert_no_findings(&findings, "Find the path with `cargo tree -p CRATE -i LIBRARY`, and cut it.");
}
