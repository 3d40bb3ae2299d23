//! The options of a running agent, which `cybermesh agent` and `cybermesh-agent` share.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use cybermesh_service::InvalidValue;

use crate::home::MEMBERSHIP;
use crate::membership::Name;
use crate::outputs::OutputArgs;

/// The home of the agent that the systemd unit runs.
pub(crate) const DEFAULT_HOME: &str = "/var/lib/cybermesh-agent";

/// The options of a running agent.
#[derive(clap::Args)]
#[command(mut_group("RecordArgs", |group| group.requires("join")))]
pub struct RunArgs {
    /// The agent's home directory.
    ///
    /// Holds the agent's key and its verified rules. Defaults to /var/lib/cybermesh-agent.
    // The option is global, so `--home` may stand before or after a `HostCommand`.
    #[arg(long, global = true, value_name = "DIR", env = "CYBERMESH_AGENT_HOME")]
    pub home: Option<PathBuf>,
    /// Enroll using the ticket in this file.
    ///
    /// Has no effect if the agent is already enrolled in that chain.
    #[arg(long, value_name = "FILE")]
    pub join: Option<PathBuf>,
    /// The name and the attributes with which the agent enrols.
    #[command(flatten)]
    pub record: RecordArgs,
    /// Serve Prometheus metrics on this address, such as `127.0.0.1:7480`.
    #[arg(long, value_name = "ADDRESS", hide_short_help = true)]
    pub metrics: Option<SocketAddr>,
    /// The outputs.
    #[command(flatten)]
    pub outputs: OutputArgs,
    /// Log level: `error`, `warn`, `info` or `debug`.
    #[arg(
        long,
        default_value = "info",
        value_name = "LEVEL",
        hide_short_help = true
    )]
    pub log: String,
}

/// The options that describe a new agent.
#[derive(clap::Args)]
pub struct RecordArgs {
    /// Agent name within the ticket's scope. Defaults to the hostname.
    #[arg(long, hide_short_help = true)]
    name: Option<String>,
    /// Append six digits of the agent's key ID to the name, as in fra-7-3fa9c2.
    ///
    /// This lets a host that lost its home directory enroll again while its old agent is still
    /// registered on the chain.
    #[arg(long, hide_short_help = true)]
    unique_name: bool,
    /// Set an attribute on the agent, such as `mesh_ip=10.1.0.7` (repeatable).
    #[arg(long = "attribute", value_name = "KEY=VALUE", value_parser = attribute, hide_short_help = true)]
    pub(crate) attributes: Vec<(String, String)>,
}

impl RecordArgs {
    pub(crate) fn name(&self) -> Name<'_> {
        Name {
            given: self.name.as_deref(),
            is_unique: self.unique_name,
        }
    }
}

impl RunArgs {
    /// Returns the agent's home.
    #[must_use]
    pub fn home(&self) -> &Path {
        self.home.as_deref().unwrap_or(Path::new(DEFAULT_HOME))
    }

    /// Returns whether the options name no agent, and the default home certainly has none. A closed
    /// home may have one.
    #[must_use]
    pub fn names_no_agent(&self) -> bool {
        self.home.is_none()
            && self.join.is_none()
            && matches!(self.home().join(MEMBERSHIP).try_exists(), Ok(false))
    }
}

fn attribute(text: &str) -> Result<(String, String), InvalidValue> {
    let (name, value) = text
        .split_once('=')
        .ok_or(InvalidValue("write KEY=VALUE, such as mesh_ip=10.1.0.7"))?;
    Ok((name.to_owned(), value.to_owned()))
}

#[cfg(test)]
pub(crate) mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        run: RunArgs,
    }

    /// Parses a command line in which single quotes group words.
    pub(crate) fn parse(line: &str) -> RunArgs {
        let words = line.split('\'').enumerate().flat_map(|(index, part)| {
            if index % 2 == 0 {
                part.split_whitespace().collect()
            } else {
                vec![part]
            }
        });
        Line::try_parse_from(words).unwrap().run
    }

    #[test]
    fn systemd_unit_parses_and_the_drop_in_of_the_guide_keeps_its_options() {
        let start = |text: &'static str| {
            text.lines()
                .rev()
                .find_map(|line| line.strip_prefix("ExecStart="))
                .unwrap()
        };
        let unit = start(include_str!("../../../deploy/cybermesh-agent.service"));
        let drop_in = start(include_str!("../../../docs/guides/agent.md"));
        assert!(drop_in.starts_with(unit), "{drop_in}");
        for args in [unit, drop_in].map(parse) {
            assert!(args.join.is_some() && !args.outputs.is_empty());
            args.outputs.check().unwrap();
        }
    }
}
