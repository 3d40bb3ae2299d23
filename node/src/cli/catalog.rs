//! The facts that the help and the reference share: the commands, their examples and their common
//! options.

use clap::{Arg, Command};

pub(super) const EXIT_CODES: &str = "0 ok, 1 error, 2 usage, 3 unhealthy, 4 access, 5 not found, \
    6 verification failed, 7 too new for this binary, 8 a motion needs more signatures, \
    9 sent but the outcome is unknown, 141 output closed by its reader";

/// Options that stand in one struct, and are explained once.
pub(super) struct CommonOptions {
    /// The name of the struct, which clap uses as the id of the argument group.
    pub(super) group: &'static str,
    pub(super) title: &'static str,
    pub(super) text: &'static str,
}

pub(super) const COMMON_OPTIONS: &[CommonOptions] = &[
    CommonOptions {
        group: "NodeArgs",
        title: "Connection to nodes",
        text: "Defaults are read from `endpoints.json` in `$CYBERMESH_HOME`, the working directory or the running \
               `cybermesh dev` cluster. Options can also be set with the environment variables in brackets.",
    },
    CommonOptions {
        group: "BrokerArgs",
        title: "Connection to Kafka",
        text: "The default brokers come from `endpoints.json`.",
    },
    CommonOptions {
        group: "PassphraseFile",
        title: "Passphrases",
        text: "Without these options, you are prompted for the passphrase of an encrypted key file.",
    },
    CommonOptions {
        group: "OutputArg",
        title: "Output",
        text: "With `-o json`, a command prints one JSON object. With `csv` or `jsonl`, it prints the rows of its \
               first table and sends other output to stderr. IDs are only shortened in text tables, and \
               most commands accept any unique prefix. Set `NO_COLOR=1` to disable colors.",
    },
    CommonOptions {
        group: "ManualArgs",
        title: "Manuals",
        text: "Like `--version`, these options are used without a command.",
    },
];

impl CommonOptions {
    /// Returns these options, or none if `command` does not take them.
    pub(super) fn of<'a>(&self, command: &'a Command) -> Vec<&'a Arg> {
        let group = command
            .get_groups()
            .find(|group| group.get_id() == self.group);
        let members: Vec<_> = group
            .into_iter()
            .flat_map(|group| group.get_args())
            .collect();
        command
            .get_arguments()
            .filter(|arg| members.contains(&arg.get_id()))
            .collect()
    }

    /// Returns these options from the first command that takes them.
    pub(super) fn within<'a>(&self, root: &'a Command) -> Vec<&'a Arg> {
        let below = root.get_subcommands().map(|command| self.within(command));
        std::iter::once(self.of(root))
            .chain(below)
            .find(|args| !args.is_empty())
            .unwrap_or_default()
    }
}

/// Lists the runnable commands with their full names. Commands that only group verbs are omitted.
pub(super) fn commands<'a>(parent: &'a Command, before: &str) -> Vec<(String, &'a Command)> {
    let mut found = Vec::new();
    for command in parent.get_subcommands() {
        let name = format!("{before}{}", command.get_name());
        if !command.is_subcommand_required_set() {
            found.push((name.clone(), command));
        }
        found.extend(commands(command, &format!("{name} ")));
    }
    found
}

/// Returns the first lines of `examples.txt` that begin with `name`: two, or one for a command with
/// verbs.
pub(super) fn examples(name: &str, command: &Command) -> Vec<&'static str> {
    let lines = include_str!("examples.txt")
        .lines()
        .filter(|line| begins_with(line, name));
    lines
        .take(if command.has_subcommands() { 1 } else { 2 })
        .collect()
}

/// Returns whether a line begins with these whole words.
pub(super) fn begins_with(line: &str, words: &str) -> bool {
    line.strip_prefix(words)
        .is_some_and(|rest| rest.is_empty() || rest.starts_with(' '))
}

/// Formats an argument as the user types it. A value name that only repeats the option's name is
/// omitted.
pub(super) fn spelled(arg: &Arg) -> String {
    let repeats = |name: &str| name == arg.get_id().as_str().to_uppercase();
    match (arg.get_long(), arg.get_value_names()) {
        (Some(long), _) if !arg.get_action().takes_values() => format!("--{long}"),
        (Some(long), Some([name])) if !repeats(name) => format!("--{long} {name}"),
        (Some(long), _) => format!("--{long} …"),
        (None, _) => arg.to_string(),
    }
}

/// Formats an argument's help text, possible values, default and environment variable.
pub(super) fn meaning(arg: &Arg) -> String {
    let mut text = sentence(arg.get_long_help().or(arg.get_help()));
    if !arg.get_action().takes_values() {
        return text;
    }

    let values: Vec<_> = arg
        .get_possible_values()
        .iter()
        .map(|value| value.get_name().to_owned())
        .collect();
    if !values.is_empty() {
        text += &format!(" Possible values: `{}`.", values.join("`, `"));
    }

    let default: String = arg
        .get_default_values()
        .iter()
        .map(|value| value.to_string_lossy())
        .collect();
    if !default.is_empty() {
        text += &format!(" Default: `{default}`.");
    }

    text.extend(
        arg.get_env()
            .map(|name| format!(" [`{}`]", name.to_string_lossy())),
    );
    text
}

/// Restores the full stop that clap strips from a text of one paragraph.
pub(super) fn sentence(text: Option<&clap::builder::StyledStr>) -> String {
    let text = text.map(ToString::to_string).unwrap_or_default();
    if text.ends_with('.') {
        text
    } else {
        text + "."
    }
}
