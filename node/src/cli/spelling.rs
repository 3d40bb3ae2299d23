//! Accepts a few other spellings, and answers an unknown word.
//!
//! A word of `replaced.txt` is refused with its replacement. The parser never suggests a command or
//! a switch for its similar letters, because `unblock` resembles `rollback`, and `--allow`
//! resembles `--all`.

use std::ffi::OsString;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Command, Error, ValueEnum as _};

use super::catalog::{begins_with, spelled};
use crate::terminal::Format;

/// Lists the words that are no commands, each with its replacement. The first match counts.
pub(super) fn replaced() -> impl Iterator<Item = (&'static str, &'static str)> {
    include_str!("replaced.txt")
        .lines()
        .filter_map(|line| line.split_once(" → "))
}

/// Accepts `--duration` for every `--ttl`.
pub(super) fn with_duration(command: Command) -> Command {
    command
        .mut_args(|arg| {
            if arg.get_long() == Some("ttl") {
                arg.alias("duration")
            } else {
                arg
            }
        })
        .mut_subcommands(with_duration)
}

/// Translates the spellings that no alias can express, such as `help rule`, `--json`,
/// `dlq retry-all` and `audit export --output FILE`.
pub(super) fn rewrite(mut line: Vec<OsString>) -> Vec<OsString> {
    match line.get(1).and_then(|word| word.to_str()) {
        Some("help") => {
            line.remove(1);
            line.push("--help".into());
        }
        Some("version") => line[1] = "--version".into(),
        Some("completion" | "completions") => line[1] = "--completions".into(),
        _ => {}
    }

    let mut options = line.iter().take_while(|word| *word != "--");
    if let Some(index) = options.position(|word| word == "--json") {
        line[index] = "--output".into();
        line.insert(index + 1, "json".into());
    }

    let words = words(&line);
    if begins_with(&words, "dlq retry-all")
        && let Some(index) = line.iter().position(|word| word == "retry-all")
    {
        line[index] = "retry".into();
        line.insert(index + 1, "--all".into());
    }

    // A group that runs without a verb refuses options before a verb.
    if let [_, group, option, _, ..] = line.as_slice()
        && ["gateway", "agent", "forward"]
            .iter()
            .any(|name| group == name)
        && (option == "-o" || option == "--output")
    {
        line[1..4].rotate_left(1);
    }

    if begins_with(&words, "audit export") {
        for index in 1..line.len() {
            let word = line[index].to_string_lossy().into_owned();
            match word.strip_prefix("--output=") {
                Some(file) if !is_format(file) => line[index] = format!("--out={file}").into(),
                None if line[index - 1] == "--output" && !is_format(&word) => {
                    line[index - 1] = "--out".into();
                }
                _ => {}
            }
        }
    }
    line
}

/// Replaces clap's guess about an unknown word with the replacement, or with all verbs.
pub(super) fn explain(mut error: Error, root: &Command, line: &[OsString]) -> Error {
    let words = words(line);
    if error.use_stderr()
        && let Some((old, new)) = replaced().find(|(old, _)| begins_with(&words, old))
    {
        let text = format!("`{old}` is not a command; use `cybermesh {new}`\n");
        return Error::raw(ErrorKind::InvalidSubcommand, text).with_cmd(root);
    }

    let unknown = error
        .get(ContextKind::InvalidSubcommand)
        .map(ToString::to_string);
    let known = words
        .split(' ')
        .take_while(|word| Some(*word) != unknown.as_deref());
    let command = known.fold(root, |command, word| {
        command.find_subcommand(word).unwrap_or(command)
    });
    if error.kind() == ErrorKind::InvalidSubcommand {
        let verbs: Vec<_> = command.get_subcommands().map(Command::get_name).collect();
        let tip = format!(
            "after `{}`, write one of: {}",
            command.get_name(),
            verbs.join(", ")
        );
        error.remove(ContextKind::SuggestedSubcommand);
        error.insert(
            ContextKind::Suggested,
            ContextValue::StyledStrs(vec![tip.into()]),
        );
    }

    // Only a switch is spelled without a value. The usage line repeats the guess.
    let guess = error
        .get(ContextKind::SuggestedArg)
        .map(ToString::to_string);
    if guess.is_some_and(|guess| command.get_arguments().any(|arg| spelled(arg) == guess)) {
        error.remove(ContextKind::SuggestedArg);
        error.remove(ContextKind::Usage);
    }
    error
}

/// Returns a command line without the binary's name, the names of options, and the output format.
fn words(line: &[OsString]) -> String {
    let words = line.iter().skip(1).map(|word| word.to_string_lossy());
    words
        .filter(|word| !word.starts_with('-') && !is_format(word))
        .collect::<Vec<_>>()
        .join(" ")
}

fn is_format(word: &str) -> bool {
    Format::from_str(word, false).is_ok()
}
