//! What a test needs beyond Rust: a server, another language, a right, or another build.
//!
//! A test with a need is compiled only with its crate's feature `gate`, and declares the need in
//! its first line:
//!
//! ```text
//! #[cfg(feature = "gate")]
//! #[test]
//! fn backup_is_encrypted() {
//!     needs(&[Need::Age]);
//! ```
//!
//! `scripts/suites.sh` reads these declarations before the run. It installs what the chosen tests
//! need, and reports the tests that this machine cannot run. `scripts/needs.sh` knows each need by
//! its name in lower case.

use std::fmt;

/// A need of a test.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Need {
    /// `age`, which encrypts backups.
    Age,
    /// moto, which imitates AWS.
    Aws,
    /// A running Apache Kafka, which the tests share. `SHARED_KAFKA` has its address.
    Broker,
    /// Chromium and Node.js.
    Browser,
    /// Helm, Kubernetes with its kubelets, and containerd.
    Chart,
    /// The stock clients `kcat`, `grpcurl` and `protoc`.
    Clients,
    /// The tools that delay packets.
    Delay,
    /// The binary of `make demo`.
    Demo,
    /// Suricata, sshd and CrowdSec.
    Detectors,
    /// The release binary of an earlier commit.
    Earlier,
    /// Proxies, a resolver and a bouncer.
    Enforcers,
    /// A Docker engine, its clients, and the files of the images' stand-ins.
    Engine,
    /// libfaketime.
    Faketime,
    /// The servers and clients around the forwarder.
    Forward,
    /// Go, and the Kafka client of the model guide's producer.
    Go,
    /// The small tools that the guides use, such as `curl` and `jq`.
    Guides,
    /// `journalctl`.
    Journal,
    /// Apache Kafka, which the test starts with `scripts/kafka.sh`.
    Kafka,
    /// Keycloak.
    Keycloak,
    /// Postfix and Dovecot.
    Mail,
    /// Debian machines in `systemd-nspawn` containers.
    Machines,
    /// scikit-learn and Confluent's serializers.
    Model,
    /// User namespaces.
    Namespaces,
    /// Network namespaces with bridges and nftables.
    Network,
    /// Schemathesis.
    Openapi,
    /// The binaries of a release.
    Optimised,
    /// The tools that check and install packages.
    Packages,
    /// A build with the planted faults. `PLANTED_BINARIES` names its directory.
    Planted,
    /// Prometheus.
    Prometheus,
    /// Python with the kit and the oracles. `PY` names the interpreter.
    Python,
    /// A registry for images, and skopeo.
    Registry,
    /// The tools that write packages.
    Release,
    /// The rights of root.
    Root,
    /// The optimised simulator.
    Simulator,
    /// SoftHSM.
    Softhsm,
    /// Rust's WebAssembly target.
    Wasm,
    /// The witnesses and the log reader of other authors.
    Witnesses,
}

impl fmt::Display for Need {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&format!("{self:?}").to_lowercase())
    }
}

/// Declares the needs of the calling test, and fails the test unless its runner has provided them.
#[track_caller]
pub fn needs(needs: &[Need]) {
    let provided = std::env::var("PROVIDED_NEEDS").unwrap_or_default();
    for need in needs {
        let name = need.to_string();
        assert!(
            provided.split(' ').any(|provided| provided == name),
            "this test needs {name}; run it with `make test ONLY=NAME`, which installs what the test declares"
        );
    }
}
