//! The result of a check, and the checks that need only the node's memory.

use std::fmt::Display;
use std::path::Path;

use cybermesh_api::pb;
use cybermesh_engine::{NodeState, Status};
use cybermesh_net::PeerState;
use cybermesh_service::certificates::{Loaded, RENEWAL_MS};
use cybermesh_service::time::utc_from_ms;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::peer_reply;

/// A command names the node's home with this placeholder.
const HOME: &str = "{home}";
/// This command collects the facts for a support request.
pub(crate) const DEBUG_REPORT: &str =
    "cybermesh node doctor --report cybermesh-debug.json --home {home}";
/// This command shows the free space.
pub const FREE_SPACE: &str = "df -h {home} {home}/data";
/// This command shows the settings.
pub const SETTINGS: &str = "cybermesh node config --home {home}";
/// This command shows the state of all nodes.
pub(crate) const STATUS: &str = "cybermesh status";

/// This command shows the links.
const PEERS: &str = "cybermesh status --peers";
/// This command shows the limit of open files.
pub const FILE_LIMIT: &str = "ulimit -Hn";
/// This command shows the memory of the machine.
pub const MEMORY: &str = "free -h";
/// This command explains how to issue a certificate.
const CERTIFICATE_HELP: &str = "cybermesh cluster certify --help";

/// The severity of a check's result.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// The check passes.
    Ok,
    /// The node can still run for now.
    Warning,
    /// The check fails.
    Failed,
}

/// The matter of a check, which decides who sees it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Concern {
    /// A warning is only advice about the set-up, for `cybermesh node doctor`.
    Setup,
    /// `cybermesh status` and the console show a warning or a failure.
    #[default]
    Operation,
    /// They show it too, and a failure on more than f nodes means that the cluster cannot block.
    Protection,
}

/// The result of one check.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Check {
    #[serde(rename = "check")]
    /// The name of the check.
    pub name: String,
    /// The result.
    pub state: Severity,
    /// The matter of the check.
    #[serde(default)]
    pub concern: Concern,
    /// The observation.
    pub seen: String,
    /// The next step, if the check does not pass.
    pub remedy: String,
    /// The next step as a shell command, unless the check has passed.
    pub command: Option<String>,
}

impl Check {
    /// Creates a check that passes.
    pub fn passed(name: &str, seen: impl Display) -> Self {
        let name = name.to_owned();
        let seen = seen.to_string();
        Self {
            name,
            state: Severity::Ok,
            concern: Concern::Operation,
            seen,
            remedy: String::new(),
            command: None,
        }
    }

    /// Creates a check that warns.
    pub fn warning(name: &str, seen: impl Display, remedy: &str, command: &str) -> Self {
        let remedy = remedy.to_owned();
        let command = Some(command.to_owned());
        Self {
            state: Severity::Warning,
            remedy,
            command,
            ..Self::passed(name, seen)
        }
    }

    /// Creates a check that fails.
    pub fn failed(name: &str, seen: impl Display, remedy: &str, command: &str) -> Self {
        Self {
            state: Severity::Failed,
            ..Self::warning(name, seen, remedy, command)
        }
    }

    /// Sets the matter of the check.
    #[must_use]
    pub fn concerning(self, concern: Concern) -> Self {
        Self { concern, ..self }
    }

    /// Returns the check as `cybermesh status` shows it, unless it has passed or is only advice.
    pub(crate) fn into_trouble(self) -> Option<pb::Trouble> {
        let is_failed = self.state == Severity::Failed;
        let needs_attention =
            is_failed || (self.state == Severity::Warning && self.concern != Concern::Setup);
        let stops_blocking = is_failed && self.concern == Concern::Protection;
        needs_attention.then_some(pb::Trouble {
            check: self.name,
            seen: self.seen,
            remedy: self.remedy,
            stops_blocking,
        })
    }

    /// Writes the path of the home into the command.
    pub fn at_home(self, directory: &Path) -> Self {
        let path = directory.display().to_string();
        let is_plain = path
            .chars()
            .all(|letter| letter.is_alphanumeric() || "/._-".contains(letter));
        let word = if is_plain {
            path
        } else {
            format!("'{}'", path.replace('\'', r"'\''"))
        };
        Self {
            command: self.command.map(|command| command.replace(HOME, &word)),
            ..self
        }
    }
}

/// Lists the first three names, and counts the others.
pub fn first_names(names: &[impl AsRef<str>]) -> String {
    let first: Vec<_> = names.iter().take(3).map(AsRef::as_ref).collect();
    match names.len() - first.len() {
        0 => first.join(", "),
        more => format!("{} and {more} more", first.join(", ")),
    }
}

/// Keeps one result for each name, so that one problem has one entry. The worst result wins, and
/// the first of equals.
pub(crate) fn merge(results: impl IntoIterator<Item = Check>) -> Vec<Check> {
    let mut merged: Vec<Check> = Vec::new();
    for result in results {
        match merged.iter_mut().find(|known| known.name == result.name) {
            Some(known) if known.state < result.state => *known = result,
            Some(_) => {}
            None => merged.push(result),
        }
    }
    merged
}

/// Checks the readiness. A node that is not ready always fails, as in
/// `cybermesh node doctor --ready`.
pub(crate) fn node(status: &Status) -> Check {
    match &status.state {
        NodeState::Ready => Check::passed(
            "node",
            format!("ready; height {} is certified", status.certified),
        ),
        NodeState::Waiting(reason) => {
            let remedy = "see the other checks, and check the other nodes";
            Check::failed("node", format!("waiting: {reason}"), remedy, STATUS)
        }
        NodeState::Halted(reason) => {
            let remedy = "see docs/operating/node.md for the causes of a halt";
            Check::failed("node", format!("halted: {reason}"), remedy, DEBUG_REPORT)
        }
    }
}

/// Checks the certificate that expires first.
pub fn certificate(
    Loaded {
        file,
        name,
        hosts,
        expires_ms,
    }: &Loaded,
    now_ms: u64,
) -> Check {
    let end = utc_from_ms(*expires_ms);
    let remedy =
        "renew it, and restart the node; see docs/operating/runbooks.md#certificateexpires";
    match expires_ms.saturating_sub(now_ms) {
        0 => Check::failed(
            "certificate",
            format!("{name} in {file} expired at {end}"),
            remedy,
            CERTIFICATE_HELP,
        ),
        1..RENEWAL_MS => Check::warning(
            "certificate",
            format!("{name} in {file} expires at {end}"),
            remedy,
            CERTIFICATE_HELP,
        ),
        _ if hosts.is_empty() => Check::passed("certificate", format!("{name}, until {end}")),
        _ => Check::passed(
            "certificate",
            format!("for {}, until {end}", hosts.join(", ")),
        ),
    }
}

/// Checks the link to a peer.
pub(crate) fn link(peer: PeerState) -> Check {
    let peer = peer_reply(peer);
    let name = format!("peer {}", peer.name);
    if peer.link.is_some() {
        return Check::passed(&name, "linked");
    }
    let seen = if peer.last_error.is_empty() {
        "no link yet"
    } else {
        peer.last_error.as_str()
    };
    let remedy = format!(
        "check that {} runs and is reachable, and run `cybermesh node doctor` on both; docs/reference/codes.md explains codes",
        peer.name
    );
    Check::warning(&name, seen, &remedy, PEERS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn worst_result_of_a_name_replaces_the_others() {
        let merged = merge([
            Check::warning("disk", "short", "", ""),
            Check::passed("node", "ready"),
            Check::failed("disk", "low", "", ""),
            Check::failed("disk", "full", "", ""),
        ]);
        assert_eq!(
            merged
                .iter()
                .map(|check| check.seen.as_str())
                .collect::<Vec<_>>(),
            ["low", "ready"]
        );
    }

    #[test]
    fn home_is_one_word_of_the_command() {
        let command = |home| {
            Check::failed("", "", "", "ls {home}")
                .at_home(Path::new(home))
                .command
                .unwrap()
        };
        assert_eq!(command("net/node-1"), "ls net/node-1");
        assert_eq!(command("a b'; c"), r"ls 'a b'\''; c'");
    }
}
