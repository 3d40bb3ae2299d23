//! The options `--home` and `--set` of the commands that work on one node.
//!
//! `CYBERMESH_NODE_HOME` names the home of one node. `CYBERMESH_HOME` names the directory of a
//! cluster, which is not a home.

use std::path::{Path, PathBuf};

use clap::Args;
use cybermesh_service::Failure;

/// Maximum number of directory entries searched for homes, eight times the size of the largest
/// cluster.
const ENTRIES_MAX: usize = 1024;

#[derive(Args)]
pub(crate) struct NodeHome {
    /// The node's home directory.
    ///
    /// For example, net/node-1.
    #[arg(long, env = "CYBERMESH_NODE_HOME", default_value = ".")]
    home: PathBuf,
}

impl NodeHome {
    pub(crate) fn at(home: &Path) -> Self {
        Self {
            home: home.to_owned(),
        }
    }

    /// Returns the home. Any other directory is refused, with the homes that the user may have
    /// meant.
    pub(crate) fn directory(&self) -> Result<&Path, Failure> {
        // A damaged or unreadable home passes: the command itself says what is wrong with it.
        let missing = |name: &str| matches!(self.home.join(name).try_exists(), Ok(false));
        if !missing("config.toml") || !missing("data/instance") {
            return Ok(&self.home);
        }

        let mut homes = homes_in(&self.home);
        if homes.is_empty()
            && let Some(cluster) = std::env::var_os("CYBERMESH_HOME")
        {
            homes = homes_in(cluster.as_ref());
        }

        let remedy = if homes.is_empty() {
            "pass a home with --home, or create one with `cybermesh cluster init`".to_owned()
        } else {
            format!("pass one of these with --home: {}", homes.join(", "))
        };
        let what = format!(
            "the directory `{}` is not the home of a node: it has no config.toml",
            self.home.display()
        );
        Err(Failure::usage(what, remedy))
    }
}

fn homes_in(directory: &Path) -> Vec<String> {
    let Ok(entries) = std::fs::read_dir(directory) else {
        return Vec::new();
    };
    let paths = entries
        .take(ENTRIES_MAX)
        .flatten()
        .map(|entry| entry.path());
    let homes = paths
        .filter(|path| path.join("config.toml").exists() && path.join("genesis.cbor").exists());
    let mut homes: Vec<_> = homes.map(|path| path.display().to_string()).collect();
    homes.sort();
    homes
}

#[derive(Args)]
pub(crate) struct Settings {
    /// Override a setting, such as log.level=debug (repeatable).
    ///
    /// Takes precedence over environment variables and config.toml.
    #[arg(long, value_name = "KEY=VALUE")]
    set: Vec<String>,
}

impl Settings {
    pub(crate) fn pairs(&self) -> Result<Vec<(String, String)>, Failure> {
        pairs(&self.set, "--set", "section.key=value")
    }
}

/// Splits each value of the option `flag` at its `=`. An error shows `form`.
pub(crate) fn pairs(
    texts: &[String],
    flag: &str,
    form: &str,
) -> Result<Vec<(String, String)>, Failure> {
    let pair = |text: &String| {
        let pair = text
            .split_once('=')
            .map(|(name, value)| (name.to_owned(), value.to_owned()));
        pair.ok_or_else(|| {
            Failure::usage(
                format!("invalid {flag} {text}"),
                format!("write {flag} {form}"),
            )
        })
    };
    texts.iter().map(pair).collect()
}
