//! Registers the suites that run outside this test binary: the simulator, the crash tests, Python,
//! the browser and scripts.

use cybermesh_fixtures::softhsm;
use cybermesh_support::{Need, size};

use crate::registry::Tag::{
    self, Api, Conformance, Console, Deploy, Detectors, Forward, Go, Kit, Long, Namespaces,
    Release, Root, Sim, Softhsm, Stock, Stores, Timed,
};
use crate::registry::{Test, suite};

pub(crate) fn all() -> Vec<Test> {
    [
        simulator(),
        stores(),
        conformance(),
        python_sdk(),
        api(),
        console(),
        forward(),
        detectors(),
        deploy(),
    ]
    .into_iter()
    .flatten()
    .collect()
}

fn simulator() -> Vec<Test> {
    let sim = |name: &str, arguments: &str| {
        suite(
            &[Sim],
            name,
            format!(r#""$TOOLS/cybermesh-sim" {arguments}"#),
        )
    };
    // The seeds of two days do not overlap.
    let sweep = "sweep --first $((SEED * 1000))";
    let mut tests = vec![
        sim("plans", &format!("{sweep} --seeds {}", size(5, 250))),
        sim("twins", "twins --depth 1"),
        sim("faults", r#"faults "$PLANTED_BINARIES""#).needing(&[Need::Planted]),
        suite(
            &[Sim],
            "model",
            format!(r#""$TOOLS/cybermesh-checker" {}"#, size("", "--deep")),
        ),
    ];
    let plans = "calm lossy partition crash-random reconfigure byz-equivocating-proposer generic";
    for (nodes, plans, seeds) in [
        (31, plans, size(1, 20)),
        (100, size("calm", plans), size(1, 4)),
    ] {
        let run = format!(
            r#""$TOOLS/cybermesh-sim" {sweep} --plan $plan --nodes {nodes} --seeds {seeds}"#
        );
        tests.push(suite(
            &[Sim],
            &format!("nodes-{nodes}"),
            format!("for plan in {plans}; do {run}; done"),
        ));
    }
    tests
}

fn stores() -> Vec<Test> {
    let crash = r#""$TOOLS/cybermesh-crash""#;
    // The only migration belongs to a protocol version for tests.
    let newer = "CYBERMESH_TEST_PROTOCOL_MAX=2";
    let on_small_disk =
        r#"unshare -Urm sh -c 'mount -t tmpfs -o size=32m disk /mnt && exec "$@" /mnt' -"#;
    vec![
        suite(
            &[Stores],
            "kills",
            format!("{crash} kills {} $SEED", size(12, 60)),
        ),
        suite(
            &[Stores],
            "power-cuts",
            format!("{crash} cuts {} $SEED", size(4, 20)),
        ),
        suite(&[Stores], "steps", format!("{crash} steps $SEED")),
        suite(&[Stores], "skipped-syncs", format!("{crash} finds $SEED")),
        suite(&[Stores], "failed-writes", format!("{crash} refuses $SEED")),
        suite(
            &[Stores],
            "migration",
            format!("{newer} {crash} migration $SEED"),
        ),
        suite(
            &[Stores, Namespaces],
            "full-disk",
            format!("{newer} {on_small_disk} {crash} migration-on"),
        ),
    ]
}

fn conformance() -> Vec<Test> {
    let python = |name, line: &str| {
        suite(
            &[Conformance],
            name,
            format!(r#""$PY" tests/conformance/{line}"#),
        )
    };
    let effects = format!(
        r#"for seed in $(seq $((SEED * 100 + 1)) $((SEED * 100 + {}))); do
            echo "trace --seed $seed"
            "$TOOLS/trace" --seed $seed --events 3000 | "$PY" tests/conformance/oracle/effects_reference.py /dev/stdin
        done"#,
        size(8, 34)
    );
    vec![
        python("vectors", "run_vectors.py proto/vectors"),
        python("mutants", "run_mutants.py"),
        python("qsl", "qsl_test.py"),
        python("oracle", "oracle/effects_test.py"),
        python(
            "conditions",
            &format!(
                r#"oracle/conditions_test.py "$TOOLS" {} $SEED"#,
                size(2000, 100_000)
            ),
        ),
        python("expressions", r#"oracle/expressions_test.py "$TOOLS""#),
        suite(&[Conformance], "effects", effects),
        suite(
            &[Conformance, Softhsm],
            "interop",
            format!("bash tests/conformance/interop.sh {}", softhsm::module()),
        ),
    ]
}

fn python_sdk() -> Vec<Test> {
    let python = |name| {
        suite(
            &[Kit],
            name,
            format!(r#""$PY" tests/e2e/kit/{name}_test.py "$BINARIES""#),
        )
    };
    let mut tests = Vec::from(
        [
            "producer",
            "cluster",
            "encryption",
            "readme",
            "kafka",
            "failover",
        ]
        .map(python),
    );
    let follow = r#"scripts/kafka.sh run "$PY" tests/e2e/kit/follow_test.py "$BINARIES""#;
    tests.push(suite(&[Kit], "follow", follow).needing(&[Need::Kafka]));
    tests
}

fn api() -> Vec<Test> {
    vec![
        // Keycloak builds itself at its first start, which takes minutes on a loaded machine.
        suite(&[Api], "keycloak", r#"TIMEOUT_S=600 "$PY" tests/e2e/keycloak.py "$BINARY" "$KEYCLOAK""#)
            .needing(&[Need::Keycloak]),
        suite(
            &[Api],
            "openapi",
            r#"PATH=$CYBERMESH_CACHE/venv-openapi/bin:$PATH python tests/e2e/openapi/run.py "$BINARY""#,
        )
        .needing(&[Need::Openapi]),
    ]
}

/// Registers the browser tests whose `scenario: name` matches the pattern.
fn in_browser(tags: &'static [Tag], name: &str, pattern: &str) -> Test {
    let logs = format!(r#"LOGS=$LOGS/console-{name}; mkdir -p "$LOGS""#);
    suite(
        tags,
        name,
        format!("{logs}; node --test-reporter=spec tests/console/main.js '{pattern}'"),
    )
}

fn console() -> Vec<Test> {
    let scenarios = [
        "module", "offline", "pages", "proofs", "input", "failures", "remote", "agents", "analyst",
        "failover",
    ];
    let mut tests =
        Vec::from(scenarios.map(|name| in_browser(&[Console], name, &format!("^{name}: "))));
    tests.extend([
        in_browser(&[Console], "question-pages", "^questions: .*shows its data"),
        in_browser(&[Console], "questions", "^questions: (?!.*shows its data)"),
        in_browser(&[Console], "health", "^health: "),
        in_browser(&[Console], "oversight", "^oversight: "),
        in_browser(&[Console], "on-call", "^on-call: "),
        in_browser(&[Console], "verdicts", "^verdicts: "),
        in_browser(&[Console, Stock], "stream-proxy", "^stream-proxy: "),
        in_browser(&[Console], "acting", "^acting: "),
        in_browser(&[Console], "live", "^live: (?!the heap)"),
        in_browser(&[Console, Timed, Long], "heap", "^live: the heap"),
        suite(&[Console], "types", "node tests/console/types.js"),
    ]);
    tests
}

fn forward() -> Vec<Test> {
    let main = r#""$CYBERMESH_CACHE/venv-forward/bin/python" -u tests/e2e/forward/main.py "$BINARY" "$LOGS""#;
    let python = |tags, name| suite(tags, name, format!("{main} {name}"));
    let with_aws = "-p cybermesh-forward --features aws $LOCKED";
    vec![
        python(&[Forward], "envelopes"),
        python(&[Forward], "archive"),
        python(&[Forward], "delivery"),
        python(&[Forward], "sources"),
        python(&[Forward], "logs"),
        python(&[Forward], "detector-silence"),
        python(&[Forward], "forged-flood"),
        python(&[Forward], "chat"),
        python(&[Forward], "traces"),
        python(&[Forward, Namespaces], "journal").needing(&[Need::Journal]),
        python(&[Forward, Release], "aws").needing(&[Need::Aws]),
        python(&[Forward, Release], "pruned").needing(&[Need::Aws]),
        python(&[Forward, Release, Timed, Long], "speed").needing(&[Need::Aws]),
        python(&[Forward, Release, Timed, Long], "traces-cost").needing(&[Need::Aws]),
        suite(
            &[Forward, Release],
            "aws-code",
            format!(
                "cargo test {with_aws} --lib eventbridge; cargo clippy {with_aws} -- -D warnings"
            ),
        ),
    ]
}

fn detectors() -> Vec<Test> {
    let script = |name: &str| {
        format!(r#"unshare --pid --fork --mount-proc --net "$PY" tests/e2e/{name}.py "$BINARY""#)
    };
    vec![
        suite(&[Detectors, Root], "mail", script("mail")).needing(&[Need::Python, Need::Mail]),
        suite(
            &[Detectors, Release, Timed, Long],
            "many-hosts",
            r#""$PY" tests/e2e/many_hosts.py "$BINARY""#,
        )
        .needing(&[Need::Python]),
        suite(&[Detectors, Root, Stock], "recipes", script("recipes"))
            .needing(&[Need::Python, Need::Kafka]),
        suite(
            &[Console],
            "inputs",
            format!(
                r#""$PY" tests/e2e/inputs.py "$BINARY" {}"#,
                size("--short-periods", "")
            ),
        )
        .needing(&[Need::Kafka]),
        suite(&[Detectors, Root, Timed], "hosts", script("hosts"))
            .needing(&[Need::Python, Need::Detectors]),
    ]
}

fn deploy() -> Vec<Test> {
    let demo = r#"XDG_STATE_HOME=$LOGS "$DEMO" dev --demo --exit | tee "$LOGS/demo.log"
        grep -q 'a network namespace of its own' "$LOGS/demo.log""#;
    let products = size("verifier", "cybermesh cybermesh-agent");
    vec![
        suite(&[Deploy], "demo", demo).needing(&[Need::Demo]),
        suite(
            &[Deploy],
            "late-verifier",
            "bash tests/e2e/late_verifier.sh",
        )
        .needing(&[Need::Demo, Need::Guides]),
        // nextest gives each test a process, so only this test notices tests that disturb each
        // other's threads. It replaces the binary under test, and therefore runs alone.
        suite(
            &[Deploy, Timed],
            "cargo-test",
            "env -u FULL -u SEED -u PROVIDED_NEEDS cargo test $LOCKED",
        ),
        suite(&[Deploy, Root], "chart", "bash tests/e2e/chart/check.sh").needing(&[
            Need::Release,
            Need::Chart,
            Need::Kafka,
            Need::Prometheus,
        ]),
        suite(
            &[Deploy, Root, Timed],
            "compose",
            "bash tests/e2e/compose/engine.sh",
        )
        .needing(&[
            Need::Release,
            Need::Engine,
            Need::Kafka,
            Need::Clients,
            Need::Guides,
            Need::Prometheus,
        ]),
        suite(
            &[Deploy, Root, Release],
            "packages",
            "bash tests/e2e/release/packages.sh",
        )
        .needing(&[Need::Release, Need::Packages]),
        suite(
            &[Deploy, Release],
            "publish",
            "bash tests/e2e/release/publish.sh",
        )
        .needing(&[Need::Release, Need::Registry]),
        suite(
            &[Deploy, Root, Release, Timed],
            "install",
            "bash tests/e2e/release/install.sh",
        )
        .needing(&[Need::Release, Need::Machines, Need::Kafka]),
        suite(
            &[Deploy, Root, Go],
            "image",
            "bash tests/e2e/release/image.sh",
        )
        .needing(&[Need::Release, Need::Kafka]),
        suite(
            &[Deploy, Long],
            "reproducible",
            format!("bash tests/e2e/release/reproducible.sh {products}"),
        ),
    ]
}
