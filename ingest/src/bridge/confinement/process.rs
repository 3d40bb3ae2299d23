//! The resource limits of the child, and its Landlock rules for files and ports.

use std::error::Error;
use std::os::fd::RawFd;
use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::{env, fs, io};

use cybermesh_api::pb::ChildSettings;
use landlock::{
    ABI, Access as _, AccessFs, AccessNet, LandlockStatus, NetPort, Ruleset, RulesetAttr as _,
    RulesetCreatedAttr as _, RulesetStatus, Scope, path_beneath_rules,
};
use rustix::process::{Resource, Rlimit, Signal, getrlimit, set_parent_process_death_signal, setrlimit};

/// A thread has a stack of 2 MiB, like those that Rust starts.
const STACK_BYTES: u64 = 2 << 20;
/// The child has at most 4,096 descriptors. Each of its Kafka clients needs three for each broker.
const DESCRIPTORS_MAX: u64 = 4096;
/// The rules use the features of Linux 6.12. An older kernel enforces those that it has.
const FEATURES: ABI = ABI::V6;

pub(super) fn shrink_stacks() -> io::Result<()> {
    if getrlimit(Resource::Stack).current.is_some_and(|bytes| bytes <= STACK_BYTES) {
        return Ok(());
    }
    lower(Resource::Stack, STACK_BYTES)?;
    let mut words = env::args_os();
    Err(Command::new("/proc/self/exe").arg0(words.next().unwrap_or_default()).args(words).exec())
}

/// Ties the process to its parent, closes inherited descriptors, and limits its resources.
pub(super) fn limit(settings: &ChildSettings) -> Result<(), Box<dyn Error>> {
    set_parent_process_death_signal(Some(Signal::KILL))?;
    // A limit on data would not count memory that the process fills and then protects against writing.
    lower(Resource::As, settings.memory_bytes)?;
    lower(Resource::Nofile, DESCRIPTORS_MAX)?;
    lower(Resource::Core, 0)?;
    // This limit counts all threads of the user, so the node keeps the other half.
    if let Some(threads) = getrlimit(Resource::Nproc).current {
        lower(Resource::Nproc, threads / 2)?;
    }
    // `ps` would otherwise show the name of the link through which the process was started.
    fs::write("/proc/self/comm", "cybermesh")?;
    close_inherited()
}

/// A C library of the node, or the node's own parent, may have left a descriptor open.
fn close_inherited() -> Result<(), Box<dyn Error>> {
    let mut descriptors: Vec<RawFd> = Vec::new();
    for entry in fs::read_dir("/proc/self/fd")? {
        descriptors.push(entry?.file_name().to_string_lossy().parse()?);
    }
    for descriptor in descriptors.into_iter().filter(|descriptor| *descriptor > libc::STDERR_FILENO) {
        match nix::unistd::close(descriptor) {
            // The list has the descriptor through which it was read.
            Ok(()) | Err(nix::Error::EBADF) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

fn lower(resource: Resource, most: u64) -> io::Result<()> {
    let limit = Some(getrlimit(resource).maximum.map_or(most, |hard| hard.min(most)));
    Ok(setrlimit(resource, Rlimit { current: limit, maximum: limit })?)
}

/// Allows only the reading of the named paths, and connections to ports that are not closed.
pub(super) fn restrict_access(settings: &ChildSettings) -> Result<(), Box<dyn Error>> {
    let mut rules = Ruleset::default()
        .handle_access(AccessFs::from_all(FEATURES))?
        .handle_access(AccessNet::from_all(FEATURES))?
        .scope(Scope::from_all(FEATURES))?
        .create()?
        .add_rules(path_beneath_rules(&settings.readable, AccessFs::ReadFile | AccessFs::ReadDir))?;
    // A broker names the ports of the other brokers only later, and Landlock has no rule that denies.
    for port in (1..=u16::MAX).filter(|port| !settings.closed_ports.contains(&u32::from(*port))) {
        rules = rules.add_rule(NetPort::new(port, AccessNet::ConnectTcp))?;
    }
    let status = rules.restrict_self()?;
    if status.ruleset == RulesetStatus::NotEnforced {
        return Err("the kernel has no Landlock, or has not enabled it".into());
    }
    if matches!(status.landlock, LandlockStatus::Available { effective_abi, .. } if effective_abi < ABI::V4) {
        tracing::warn!(
            event = "bridge_reaches_node_ports",
            remedy = "use Linux 6.7 or later, or run the bridge apart"
        );
    }
    Ok(())
}
