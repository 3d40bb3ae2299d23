//! Certain third-party libraries may be used only by certain crates. Each C or C++ library is
//! wrapped by one crate, and each encoding library has one user, so that the bytes cannot diverge.

use crate::manifest::{Kind, members};
use crate::tree::assert_no_findings;

struct Restriction {
    /// The name of a package, or a prefix followed by `*`.
    library: &'static str,
    crates: &'static [&'static str],
    /// The restriction also applies to tests, which would otherwise have to compile the C or C++
    /// code.
    tests_too: bool,
}

const RESTRICTIONS: &[Restriction] = &[
    Restriction {
        library: "rocksdb",
        crates: &["cybermesh-state"],
        tests_too: true,
    },
    Restriction {
        library: "librocksdb-sys",
        crates: &["cybermesh-state"],
        tests_too: true,
    },
    // Tests need a Kafka client that breaks our rules.
    Restriction {
        library: "rdkafka*",
        crates: &["cybermesh-kafka"],
        tests_too: false,
    },
    Restriction {
        library: "aws-lc-*",
        crates: &["cybermesh-keys"],
        tests_too: false,
    },
    Restriction {
        library: "libp2p*",
        crates: &["cybermesh-net"],
        tests_too: false,
    },
    Restriction {
        library: "tonic*",
        crates: &[
            "cybermesh-api",
            "cybermesh-service",
            "cybermesh-client",
            "cybermesh-auditor",
            "cybermesh-node-api",
            "cybermesh-local",
            "cybermesh-server",
            "cybermesh",
        ],
        tests_too: false,
    },
    Restriction {
        library: "tokio*",
        crates: &[
            "cybermesh-service",
            "cybermesh-client",
            "cybermesh-producer",
            "cybermesh-operator",
            "cybermesh-agent",
            "cybermesh-auditor",
            "cybermesh-bridge",
            "cybermesh-console",
            "cybermesh-gateway",
            "cybermesh-forward",
            "cybermesh-net",
            "cybermesh-engine",
            "cybermesh-node-api",
            "cybermesh-local",
            "cybermesh-server",
            "cybermesh",
        ],
        tests_too: false,
    },
    Restriction {
        library: "ciborium*",
        crates: &["cybermesh-proto"],
        tests_too: false,
    },
    // The version of a parser must not become a rule of consensus (ADR 0049).
    Restriction {
        library: "cel",
        crates: &["cybermesh-policy", "cybermesh-mapping"],
        tests_too: false,
    },
    Restriction {
        library: "oauth2",
        crates: &["cybermesh"],
        tests_too: false,
    },
    Restriction {
        library: "rs_merkle",
        crates: &["cybermesh-proto"],
        tests_too: false,
    },
    Restriction {
        library: "ed25519-*",
        crates: &["cybermesh-keys", "cybermesh-verify"],
        tests_too: false,
    },
    // This library is unmaintained and serves only as a test oracle.
    Restriction {
        library: "pqcrypto*",
        crates: &[],
        tests_too: false,
    },
];

/// The crates that link no C, so that they run on any target, including browsers.
const PURE: &[&str] = &[
    "cybermesh-proto",
    "cybermesh-verify",
    "cybermesh-consensus",
    "cybermesh-mempool",
    "cybermesh-executor",
    "cybermesh-join",
    "cybermesh-wasm",
];

impl Restriction {
    fn matches(&self, package: &str) -> bool {
        self.library
            .strip_suffix('*')
            .map_or(self.library == package, |start| package.starts_with(start))
    }
}

#[test]
fn restricted_library_is_used_nowhere_else() {
    let mut findings = Vec::new();
    for member in members() {
        for dependency in member.dependencies() {
            for restriction in RESTRICTIONS
                .iter()
                .filter(|restriction| restriction.matches(&dependency.package))
            {
                let test = member.is_test_crate() || dependency.kind == Kind::Dev;
                if !restriction.crates.contains(&member.name.as_str())
                    && (restriction.tests_too || !test)
                {
                    findings.push(format!("{} depends on {}", member.name, dependency.package));
                }
            }
        }
    }
    assert_no_findings(
        &findings,
        "Use the crate that wraps the library, or change the list in tests/tidy/src/libraries.rs.",
    );
}

#[test]
fn the_unmaintained_oracle_is_a_dev_dependency_in_test_crates_too() {
    let mut findings = Vec::new();
    for member in members() {
        for dependency in member.dependencies() {
            if dependency.package.starts_with("pqcrypto") && dependency.kind != Kind::Dev {
                findings.push(format!("{} depends on {}", member.name, dependency.package));
            }
        }
    }
    assert_no_findings(&findings, "Move it to [dev-dependencies].");
}

#[test]
fn a_pure_crate_links_no_c() {
    let mut findings = Vec::new();
    for pure in PURE {
        // Build scripts run on the build machine and may link C.
        for package in crate::shipped::packages(pure, &["normal"]) {
            let name = package.name.as_str();
            if name.ends_with("-sys") || ["ring", "blst"].contains(&name) {
                findings.push(format!("{pure} links {name}"));
            }
        }
    }
    assert_no_findings(
        &findings,
        "Pure crates must run in browsers. Move the code that needs C to another crate.",
    );
}

#[test]
fn the_server_cannot_call_the_kafka_client() {
    let packages = crate::shipped::packages("cybermesh-server", &["normal"]);
    let clients = packages
        .into_iter()
        .map(|package| package.name)
        .filter(|name| name.starts_with("rdkafka"));
    assert_no_findings(
        &clients.collect::<Vec<_>>(),
        "A broker must not reach a validator. Use Kafka in the bridge.",
    );
}
