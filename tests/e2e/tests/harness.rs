//! Turns a scenario into a test: finds the node program, and provides the broker or the namespaces.

use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::str::FromStr;
use std::time::{SystemTime, UNIX_EPOCH};

use cybermesh_e2e::{Plan, TestError, broker, machines};
use libtest_mimic::{Failed, Trial};

use crate::tables::Table;

/// A part of a scenario's name. The first tag is the scenario's group, and the others are its further needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Tag {
    /// The group of `make test`, with a fixed seed.
    Short,
    /// The group of `make cluster`. Under `scripts/kafka.sh run`, these scenarios use that broker.
    Cluster,
    /// The group of `make kafka`. Each scenario gets a new broker, because scenarios change its state.
    Kafka,
    /// The group of `make hosts`, in network namespaces. Seven nodes on two cores need the release program.
    Hosts,
    /// The group of `make enforce`, in network namespaces and with the release programs.
    Enforce,
    /// The group of `make detectors`, likewise, with the programs of `scripts/unpack.sh detectors`.
    Detectors,
    /// The programs of `scripts/unpack.sh enforcers`.
    Stock,
    /// The program `cybermesh-agent`.
    Alone,
    /// A broker that requires TLS, passwords and ACLs.
    Secure,
    /// The release program, because the limits on times and rates assume optimised code.
    Release,
    /// User namespaces, for `unshare -Urm`.
    Namespaces,
    /// A network namespace with only a loopback interface, and the release program.
    Isolated,
    Go,
    Chromium,
    Prometheus,
}

/// Returns the number in an environment variable, or `default` if the variable is unset or empty.
pub(crate) fn size<T: FromStr>(variable: &str, default: T) -> T {
    match env::var(variable) {
        Ok(text) if !text.is_empty() => {
            text.parse().unwrap_or_else(|_| panic!("{variable} must be a whole number, but is `{text}`"))
        }
        _ => default,
    }
}

/// Registers a scenario. The test prints its seed first, and the scenario's table after a pass.
pub(crate) fn scenario(
    tags: &'static [Tag],
    name: &str,
    run: impl AsyncFnOnce(Plan) -> Result<Table, TestError> + Send + 'static,
) -> Trial {
    let prefix: String = tags.iter().map(|tag| format!("{tag:?}::").to_lowercase()).collect();
    let name = prefix + name;
    Trial::test(name.clone(), move || {
        if let Some(wrapper) = wrapper(tags) {
            return run_under(wrapper, &name);
        }
        let plan = plan(tags)?;
        println!("SEED={}, program {}", plan.seed, plan.program.display());
        for (label, value) in tokio::runtime::Runtime::new()?.block_on(run(plan))? {
            println!("  {label:<28} {value}");
        }
        Ok(())
    })
}

fn has_own_network(tags: &[Tag]) -> bool {
    tags.iter().any(|tag| matches!(tag, Tag::Hosts | Tag::Enforce | Tag::Detectors | Tag::Isolated))
}

/// Returns the command that provides the broker or the namespaces, unless this process already has them.
fn wrapper(tags: &[Tag]) -> Option<Command> {
    if has_own_network(tags) && !machines::is_isolated() {
        return Some(machines::isolate());
    }
    if tags.contains(&Tag::Kafka) && env::var_os("KAFKA_BOOTSTRAP").is_none() {
        let mut command = Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("../../scripts/kafka.sh"));
        command.arg("run").env("KAFKA_SECURE", if tags.contains(&Tag::Secure) { "1" } else { "" });
        return Some(command);
    }
    None
}

/// Runs one test of this program in a child process of the wrapper.
fn run_under(mut wrapper: Command, name: &str) -> Result<(), Failed> {
    let status = wrapper.arg(env::current_exe()?).args(["--exact", name]).status()?;
    if status.success() { Ok(()) } else { Err(format!("{wrapper:?} ended with {status}").into()) }
}

fn plan(tags: &[Tag]) -> Result<Plan, Failed> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs();
    Ok(Plan {
        seed: size("SEED", if tags.contains(&Tag::Short) { 7 } else { now }),
        program: program(tags)?,
        nodes: 4,
        producers: 16,
        keys: Vec::new(),
        port: 17_400,
        hosts: Vec::new(),
        power: false,
        brokers: broker::connection()?,
        settings: Vec::new(),
    })
}

/// Returns the `cybermesh` program in the folder `BINARIES`, or else in this program's target directory.
fn program(tags: &[Tag]) -> Result<PathBuf, Failed> {
    let folder = match env::var_os("BINARIES") {
        Some(folder) if !folder.is_empty() => PathBuf::from(folder),
        _ => {
            let is_release = tags.contains(&Tag::Release) || has_own_network(tags);
            let this = env::current_exe()?;
            let target = this.ancestors().nth(3).ok_or("this program is not in TARGET/PROFILE/deps")?;
            target.join(if is_release { "release" } else { "debug" })
        }
    };
    let program = folder.join("cybermesh");
    if !program.is_file() {
        return Err(format!("{} does not exist; the make targets build it", program.display()).into());
    }
    Ok(program)
}
