//! Turns a scenario or a suite into a test: finds the program, and provides the broker or the namespaces.

use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;

use cybermesh_e2e::{Plan, TestError, broker, machines};
use cybermesh_support::{seed, size};
use libtest_mimic::{Failed, Trial};

use crate::tables::Table;

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

/// A part of a test's name. The first tag is the test's group, and the others are its further needs.
/// `scripts/suites.sh` installs what a name asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Tag {
    Sim,
    Stores,
    Conformance,
    Kit,
    Api,
    Console,
    Forward,
    Deploy,
    Cluster,
    /// A new broker, because scenarios change its state.
    Kafka,
    /// A network namespace for each node.
    Hosts,
    /// Network namespaces with an agent's firewall.
    Enforce,
    /// Likewise, with the programs of `scripts/unpack.sh detectors`.
    Detectors,

    /// The test has a limit on a time or a rate, so no other test runs beside it.
    Timed,
    /// The release program, also at the short size.
    Release,
    /// The unoptimised program, also at the full size. Only it has the protocol versions for tests.
    Debug,
    /// A soak, a benchmark or a second build, which `make release-check` runs in place of `make nightly`.
    Long,

    /// The programs of `scripts/unpack.sh enforcers`.
    Stock,
    /// A broker that requires TLS, passwords and ACLs.
    Secure,
    /// User namespaces, for `unshare -Urm`.
    Namespaces,
    /// A network namespace with only a loopback interface.
    Isolated,
    Root,
    Go,
    Chromium,
    Prometheus,
    Softhsm,
    /// The Go programs of `tests/e2e/witnesses`.
    Witnesses,
}

/// Registers a scenario. The test prints its seed first, and the scenario's table after a pass.
pub(crate) fn scenario(
    tags: &'static [Tag],
    name: &str,
    run: impl AsyncFnOnce(Plan) -> Result<Table, TestError> + Send + 'static,
) -> Trial {
    let name = full_name(tags, name);
    Trial::test(name.clone(), move || {
        if let Some(mut wrapper) = wrapper(tags) {
            return succeed(wrapper.arg(env::current_exe()?).args(["--exact", &name]));
        }
        for (label, value) in tokio::runtime::Runtime::new()?.block_on(run(plan(tags)?))? {
            println!("  {label:<28} {value}");
        }
        Ok(())
    })
}

/// Registers a Bash script, which runs at the root of the sources.
///
/// The script gets the variables of `scripts/env.sh`, a `SEED`, the `PROGRAM`, its folder `BINARIES`, and the folder
/// `TOOLS` with the programs of the test crates.
pub(crate) fn suite(tags: &'static [Tag], name: &str, script: impl Into<String>) -> Trial {
    let script = script.into();
    Trial::test(full_name(tags, name), move || {
        let binaries = binaries(tags)?;
        let tools = products(if tags.contains(&Tag::Sim) { size("debug", "release") } else { "debug" })?;
        let mut bash = Command::new("bash");
        bash.args(["-euo", "pipefail", "-c", &script]).current_dir(ROOT).env("SEED", seed().to_string());
        bash.env("PROGRAM", binaries.join("cybermesh")).env("BINARIES", binaries).env("TOOLS", tools);

        // Some build scripts watch these variables, so a script that calls cargo would compile them again.
        for (name, _) in env::vars_os() {
            if ["CARGO_PKG_", "CARGO_MANIFEST_"].iter().any(|start| name.to_string_lossy().starts_with(start))
            {
                bash.env_remove(name);
            }
        }
        succeed(bash.env_remove("LD_LIBRARY_PATH"))
    })
}

fn full_name(tags: &[Tag], name: &str) -> String {
    tags.iter().map(|tag| format!("{tag:?}::").to_lowercase()).collect::<String>() + name
}

fn succeed(command: &mut Command) -> Result<(), Failed> {
    let status = command.status()?;
    if status.success() {
        Ok(())
    } else {
        Err(format!("{:?} ended with {status}", Vec::from_iter(command.get_args())).into())
    }
}

/// Returns the command that provides the broker or the namespaces, unless this process already has them.
fn wrapper(tags: &[Tag]) -> Option<Command> {
    let has_own_network =
        tags.iter().any(|tag| matches!(tag, Tag::Hosts | Tag::Enforce | Tag::Detectors | Tag::Isolated));
    if has_own_network && !machines::is_isolated() {
        return Some(machines::isolate());
    }
    if tags.contains(&Tag::Kafka) && env::var_os("KAFKA_BOOTSTRAP").is_none() {
        let mut command = Command::new(Path::new(ROOT).join("scripts/kafka.sh"));
        command.arg("run").env("KAFKA_SECURE", if tags.contains(&Tag::Secure) { "1" } else { "" });
        return Some(command);
    }
    None
}

fn plan(tags: &[Tag]) -> Result<Plan, Failed> {
    Ok(Plan {
        seed: seed(),
        program: binaries(tags)?.join("cybermesh"),
        nodes: 4,
        producers: 16,
        keys: Vec::new(),
        port: 7400,
        hosts: Vec::new(),
        power: false,
        captures: true,
        brokers: broker::connection()?,
        settings: Vec::new(),
    })
}

/// Returns the folder of the programs under test: the unoptimised ones at the short size, and a release at the full size.
fn binaries(tags: &[Tag]) -> Result<PathBuf, Failed> {
    let stays_unoptimised =
        tags.iter().any(|tag| matches!(tag, Tag::Debug | Tag::Sim | Tag::Stores | Tag::Conformance));
    if size(!tags.contains(&Tag::Release), stays_unoptimised) {
        return products("debug");
    }
    Ok(env::var_os("BINARIES")
        .ok_or("this test needs the release programs; run it with `make test ONLY=…`")?
        .into())
}

fn products(profile: &str) -> Result<PathBuf, Failed> {
    let this = env::current_exe()?;
    Ok(this.ancestors().nth(3).ok_or("this program is not in TARGET/PROFILE/deps")?.join(profile))
}
