//! The command-line options of the outputs.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::error::ErrorKind;
use clap::{ArgMatches, Args, Command, FromArgMatches};
use cybermesh_model::subject::{Net, Subject};
use cybermesh_service::{Failure, InvalidValue};
use serde::{Deserialize, Serialize};

use super::render::Format;

/// The outputs of an agent.
#[derive(Args, Clone, Debug, Default, Serialize, Deserialize)]
pub struct OutputArgs {
    /// Never block this address or prefix (repeatable).
    #[arg(long, value_name = "PREFIX", value_parser = parse_prefix)]
    pub(super) never_block: Vec<Subject>,
    /// Drop packets from blocked addresses with nftables.
    #[arg(long)]
    pub(super) nftables: bool,
    /// Print the nft scripts instead of running them.
    #[arg(long, requires = "nftables", hide_short_help = true)]
    pub(super) dry_run: bool,
    #[command(flatten)]
    pub(super) files: Files,
    /// Serve the blocklists and the bouncer API on this address.
    #[arg(long, value_name = "ADDR")]
    pub(super) listen: Option<SocketAddr>,
    /// Serve HTTPS with tls.crt and tls.key from this directory.
    #[arg(long, value_name = "DIR", requires = "listen", hide_short_help = true)]
    pub(super) listen_tls: Option<PathBuf>,
    /// File containing the blocklist password, required on non-loopback addresses.
    #[arg(long, value_name = "FILE", requires = "listen", hide_short_help = true)]
    pub(super) list_password_file: Option<PathBuf>,
    /// File with one `NAME KEY` line per CrowdSec bouncer.
    #[arg(long, value_name = "FILE", requires = "listen", hide_short_help = true)]
    pub(super) bouncer_keys: Option<PathBuf>,
}

impl OutputArgs {
    /// Returns whether the options choose no output.
    pub fn is_empty(&self) -> bool {
        !self.nftables && self.listen.is_none() && self.files.0.is_empty()
    }

    /// Drops the options that name a path or a command. Returns whether a `--file` was among them.
    pub(crate) fn keep_only_nftables(&mut self) -> bool {
        self.listen = None;
        !std::mem::take(&mut self.files.0).is_empty()
    }

    /// Refuses a port that other machines could read without a login.
    pub fn check(&self) -> Result<(), Failure> {
        match self.listen {
            Some(address) if !self.has_lists() && self.bouncer_keys.is_none() => {
                let what =
                    format!("--listen {address} is not loopback, so its clients must log in");
                Err(Failure::usage(
                    what,
                    "add --list-password-file or --bouncer-keys",
                ))
            }
            _ => Ok(()),
        }
    }

    /// Beyond loopback, only a password enables the lists.
    pub(super) fn has_lists(&self) -> bool {
        self.list_password_file.is_some()
            || self
                .listen
                .is_some_and(|address| address.ip().is_loopback())
    }
}

fn parse_prefix(text: &str) -> Result<Subject, InvalidValue> {
    let subject = Subject::parse(if text.contains('/') { "cidr" } else { "ip" }, text);
    subject.ok_or(InvalidValue(
        "write an address, or a prefix such as 192.0.2.0/24",
    ))
}

/// Parses an address or a prefix.
pub(super) fn parse_net(text: &str) -> Option<Net> {
    parse_prefix(text).ok()?.net()
}

/// One `--file` with its options.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct FileSettings {
    pub path: PathBuf,
    pub format: Format,
    pub reload: Option<String>,
}

/// All files. `--format` and `--reload` belong to the `--file` before them, which clap's derive
/// cannot express.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Files(pub Vec<FileSettings>);

#[derive(Args)]
struct FileOptions {
    /// Write the blocked subjects to this file (repeatable).
    #[arg(long, value_name = "PATH")]
    file: Vec<PathBuf>,
    /// Format of --file.
    ///
    /// Applies to the preceding --file.
    #[arg(long, value_name = "FORMAT", requires = "file")]
    format: Vec<Format>,
    /// Shell command to run when the preceding --file changes.
    #[arg(long, value_name = "CMD", requires = "file", hide_short_help = true)]
    reload: Vec<String>,
}

impl Args for Files {
    fn augment_args(command: Command) -> Command {
        FileOptions::augment_args(command)
    }

    fn augment_args_for_update(command: Command) -> Command {
        FileOptions::augment_args_for_update(command)
    }
}

/// Returns the value of the option `name` for each `--file`.
fn by_file<T: Clone>(
    matches: &ArgMatches,
    name: &str,
    values: Vec<T>,
) -> Result<Vec<Option<T>>, clap::Error> {
    let files: Vec<usize> = matches.indices_of("file").into_iter().flatten().collect();
    let mut found = vec![None; files.len()];
    for (index, value) in matches.indices_of(name).into_iter().flatten().zip(values) {
        // A single file needs no order.
        let file = if files.len() == 1 {
            Some(0)
        } else {
            files.iter().rposition(|file| *file < index)
        };
        match file.and_then(|file| found.get_mut(file)) {
            Some(slot @ None) => *slot = Some(value),
            _ => return Err(usage(&format!("write each --{name} after its own --file"))),
        }
    }
    Ok(found)
}

fn usage(message: &str) -> clap::Error {
    clap::Error::raw(ErrorKind::ArgumentConflict, format!("{message}\n"))
}

impl FromArgMatches for Files {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let FileOptions {
            file,
            format,
            reload,
        } = FileOptions::from_arg_matches(matches)?;
        let options = by_file(matches, "format", format)?
            .into_iter()
            .zip(by_file(matches, "reload", reload)?);
        let mut files: Vec<FileSettings> = Vec::new();
        for (path, (format, reload)) in file.into_iter().zip(options) {
            if files.iter().any(|other| other.path == path) {
                return Err(usage(&format!("--file {} is given twice", path.display())));
            }
            let format = format
                .ok_or_else(|| usage(&format!("--file {} needs a --format", path.display())))?;
            files.push(FileSettings {
                path,
                format,
                reload,
            });
        }
        Ok(Self(files))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub fn parse(line: &str) -> Result<OutputArgs, clap::Error> {
        let command = OutputArgs::augment_args(Command::new("agent")).no_binary_name(true);
        OutputArgs::from_arg_matches(&command.try_get_matches_from(line.split_whitespace())?)
    }

    #[test]
    fn format_and_reload_belong_to_the_preceding_file() {
        let files = parse("--file a --format plain --file b --reload go --format rpz")
            .unwrap()
            .files
            .0;
        let first = FileSettings {
            path: "a".into(),
            format: Format::Plain,
            reload: None,
        };
        let second = FileSettings {
            path: "b".into(),
            format: Format::Rpz,
            reload: Some("go".into()),
        };
        assert_eq!(files, [first, second]);
    }

    #[test]
    fn ambiguous_or_incomplete_options_are_refused() {
        for line in [
            "--file a",
            "--format plain",
            "--file a --file b --format plain --format rpz",
            "--file a --format plain --file a --format rpz",
            "--dry-run",
            "--never-block example.org",
        ] {
            assert!(parse(line).is_err(), "{line}");
        }
    }
}
