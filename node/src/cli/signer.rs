//! `cybermesh signer`: numbers and signs events for programs without ML-DSA. See `docs/guides/signer.md`.
//!
//! **Guarantees**: the signer signs only well-formed events of its own key and of the listed types, and logs each of
//! them before it leaves. Two events never get the same sequence number, because each number is on disk before its
//! event leaves. A refused request uses no number.
//!
//! **Crashes**: a crash between that write and the response leaves a hole in the stream, which the chain reports.
//! A signer without its counter file asks the chain, and never begins at 1 by itself.

use std::path::PathBuf;

use clap::Args;
use cybermesh_client::Counter;
use cybermesh_executor::rows::keys::stream;
use cybermesh_gateway::signer::{StreamSigner, serve};
use cybermesh_keys::{KeyRole, KeySet, Signer as _};
use cybermesh_proto::event_type::is_type_pattern;
use cybermesh_service::process::block_on;
use cybermesh_service::time::{format_duration, now_ms};
use cybermesh_service::{Exit, Failure};

use super::nodes::NodeArgs;
use super::output::Answer;
use super::passphrase::PassphraseFile;
use super::rows::next_seq_after;

/// The decision that proves the highest used number is at most 60 s old. An idle chain decides every 10 s, and a
/// lagging or lying node would make the signer reuse numbers.
const DECISION_AGE_MS_MAX: u64 = 60_000;

#[derive(Args)]
pub(super) struct Signer {
    /// The producer's key file.
    #[arg(long, value_name = "FILE")]
    key: PathBuf,
    /// The socket to create. Every program that can open the socket signs with the key.
    #[arg(long, value_name = "unix:PATH", value_parser = parse_socket)]
    listen: PathBuf,
    /// Give the socket mode 0660 instead of 0600, so that its group can sign.
    #[arg(long)]
    group_access: bool,
    /// A type to sign: Entity.Action.v1, Entity.*, or * for all types but rules and verdicts. Repeat for more types.
    #[arg(long = "type", value_name = "PATTERN", default_value = "*", value_parser = parse_pattern)]
    types: Vec<String>,
    /// The stream of the events. No other program may use this stream with the same key.
    #[arg(long, default_value_t = 0)]
    stream: u32,
    /// File with the next sequence number. The default is the key file with `.STREAM.seq` added.
    #[arg(long, value_name = "FILE")]
    counter: Option<PathBuf>,
    /// Begin a new counter file with this number, instead of asking a node for the highest used number.
    #[arg(long, value_name = "SEQ", value_parser = clap::value_parser!(u64).range(1..))]
    first_seq: Option<u64>,
    #[command(flatten)]
    passphrase: PassphraseFile,
    #[command(flatten)]
    nodes: NodeArgs,
}

pub(super) fn run(arguments: &Signer) -> Result<Answer, Failure> {
    let keys = arguments.passphrase.open(&arguments.key)?;
    if matches!(keys.role(), KeyRole::Administrator | KeyRole::Validator) {
        let what = format!("{} contains {} keys", arguments.key.display(), keys.role().as_str());
        return Err(Failure::usage(what, "use the key file of a registered producer"));
    }
    let counter = arguments.open_counter(&keys)?;
    let signer = StreamSigner { keys, types: arguments.types.clone(), counter };
    block_on(serve(signer, &arguments.listen, arguments.group_access))?;
    Ok(Answer::new("stopped"))
}

impl Signer {
    fn open_counter(&self, keys: &KeySet) -> Result<Counter, Failure> {
        let kid = keys.bundle().kid();
        let path = self.counter.clone().unwrap_or_else(|| Counter::default_path(&self.key, self.stream));
        match (path.exists(), self.first_seq) {
            (true, None) => {}
            // A start script that kept the option would reuse numbers after the loss of the file.
            (true, Some(_)) => {
                return Err(Failure::usage(format!("{} exists", path.display()), "leave --first-seq out"));
            }
            (false, Some(first_seq)) => Counter::create(&path, kid, self.stream, first_seq)?,
            (false, None) => {
                let first_seq = block_on(self.next_seq_of_chain(keys)).map_err(|failure| {
                    failure.with_remedy(format!(
                        "{} is missing: name a node that is up to date, or pass --first-seq",
                        path.display()
                    ))
                })?;
                Counter::create(&path, kid, self.stream, first_seq)?;
            }
        }
        Counter::open(&path, kid, self.stream)
    }

    async fn next_seq_of_chain(&self, keys: &KeySet) -> Result<u64, Failure> {
        let mut client = self.nodes.find()?.client().await?;
        let row = client.row(stream(&keys.bundle().kid(), self.stream), 0).await?;
        check_age(client.name(), now_ms().saturating_sub(row.decision.time_us.get() / 1000))?;
        next_seq_after(row)
    }
}

fn check_age(node: &str, age_ms: u64) -> Result<(), Failure> {
    if age_ms <= DECISION_AGE_MS_MAX {
        return Ok(());
    }
    let what = format!("the newest decision of {node} is {} old", format_duration(age_ms));
    Err(Failure { exit: Exit::Unhealthy, what, because: None, remedy: None })
}

fn parse_pattern(text: &str) -> Result<String, &'static str> {
    if is_type_pattern(text) { Ok(text.to_owned()) } else { Err("write Entity.Action.v1, Entity.* or *") }
}

fn parse_socket(text: &str) -> Result<PathBuf, &'static str> {
    match text.strip_prefix("unix:") {
        Some(path) if !path.is_empty() => Ok(path.into()),
        _ => Err("write unix:PATH, because only file permissions protect the signer"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decision_older_than_a_minute_is_refused() {
        assert!(check_age("node-1", 60_000).is_ok());
        assert!(check_age("node-1", 60_001).is_err_and(|failure| failure.what.contains("node-1")));
    }
}
