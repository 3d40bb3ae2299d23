//! `cybermesh man`: generates the command reference from the help texts, as Markdown or as man pages.

use std::path::PathBuf;

use clap::{Arg, Args, Command};
use cybermesh_service::Failure;
use cybermesh_terminal::Answer;

use super::help::example;

#[derive(Args)]
pub(crate) struct Man {
    /// Write one man page for each command to this folder, instead of printing Markdown.
    #[arg(long)]
    dir: Option<PathBuf>,
}

pub(crate) fn run(arguments: &Man, program: Command) -> Result<Answer, Failure> {
    let Some(dir) = &arguments.dir else {
        print!("{}", document(&program));
        return Ok(Answer::empty());
    };
    let written = std::fs::create_dir_all(dir).and_then(|()| clap_mangen::generate_to(program, dir));
    written.map_err(|error| Failure::file(dir, &error))?;
    let first = dir.join("cybermesh.1");
    Ok(Answer::new("wrote a man page for each command").field("next", format!("man {}", first.display())))
}

const HEAD: &str = "# Commands\n\n\
    This page lists every command of `cybermesh`, with the same text as `cybermesh COMMAND --help`. \
    `cybermesh man --dir DIR` writes man pages, and `cybermesh completions` prints a completion script.\n\n\
    With `--output json`, a command prints one JSON object. With `--output csv` or `--output jsonl`, it prints \
    the rows of its first table, and the rest of its answer to standard error. The exit codes are 0 ok, 1 error, 2 usage, \
    3 unhealthy, 4 access, 5 not found, 6 verification failed, 7 too new for this program, and 141 output closed by its reader. \
    An environment variable in brackets supplies the value of an omitted option.\n\n\
    `make bless` generates this page from the program.\n\n";

/// Arguments that many commands take from one struct: the document explains them once.
struct SharedArguments {
    /// The name of the struct, which clap uses as the id of the argument group.
    group: &'static str,
    title: &'static str,
    text: &'static str,
}

const SHARED: &[SharedArguments] = &[
    SharedArguments {
        group: "NodeArgs",
        title: "Nodes",
        text: "These options select the nodes to query. The defaults come from `endpoints.json` in \
               `$CYBERMESH_HOME`, in the working directory, or of the running `cybermesh dev`.",
    },
    SharedArguments {
        group: "BrokerArgs",
        title: "Brokers",
        text: "These options configure the connection to Kafka. The default brokers come from `endpoints.json`.",
    },
    SharedArguments {
        group: "Terms",
        title: "Terms of a proposal",
        text: "Every proposal takes these options.",
    },
    SharedArguments {
        group: "Approval",
        title: "Approval of a change",
        text: "With enough keys, the command submits the change at once. With fewer keys, the command writes a \
               proposal for `gov sign` and `gov submit`.",
    },
];

impl SharedArguments {
    /// Returns the arguments of this group, or none if `command` does not use the group.
    fn of<'a>(&self, command: &'a Command) -> Vec<&'a Arg> {
        let group = command.get_groups().find(|group| group.get_id() == self.group);
        let members: Vec<_> = group.into_iter().flat_map(|group| group.get_args()).collect();
        command.get_arguments().filter(|arg| members.contains(&arg.get_id())).collect()
    }

    fn section(&self, commands: &[(String, &Command)]) -> String {
        let args = commands.iter().map(|(_, command)| self.of(command)).find(|args| !args.is_empty());
        format!("\n## {}\n\n{}\n{}", self.title, self.text, table(&args.unwrap_or_default()))
    }
}

/// The text of `docs/reference/commands.md`.
fn document(program: &Command) -> String {
    let commands = with_names(program, "");
    let row = |(name, command): &(String, &Command)| {
        let about = command.get_about().map(ToString::to_string).unwrap_or_default();
        format!("| [{name}](#{}) | {} |\n", anchor(name), cell(&about))
    };
    let rows: String = commands.iter().map(row).collect();
    let sections: String = commands.iter().map(|(name, command)| section(name, command)).collect();
    let shared: String = SHARED.iter().map(|group| group.section(&commands)).collect();
    format!("{HEAD}| command | description |\n|---|---|\n{rows}{sections}{shared}")
}

/// Lists the runnable commands with their full names. Commands that only group subcommands are omitted.
fn with_names<'a>(command: &'a Command, before: &str) -> Vec<(String, &'a Command)> {
    let shown = command.get_subcommands().filter(|command| !command.is_hide_set());
    let each = shown.flat_map(|command| {
        let name = format!("{before}{}", command.get_name());
        let below = with_names(command, &format!("{name} "));
        let itself = (!command.is_subcommand_required_set()).then_some((name, command));
        itself.into_iter().chain(below)
    });
    each.collect()
}

fn section(name: &str, command: &Command) -> String {
    let about = command.get_long_about().or(command.get_about()).map(ToString::to_string).unwrap_or_default();
    let needed = command.get_positionals().chain(command.get_opts().filter(|arg| arg.is_required_set()));
    let needed: String = needed.map(|arg| format!(" {}", spelled(arg))).collect();
    let (mut own, mut more): (Vec<_>, Vec<_>) = (command.get_arguments().collect(), Vec::new());
    for shared in SHARED {
        let args = shared.of(command);
        if !args.is_empty() {
            own.retain(|arg| !args.contains(arg));
            more.push(format!("[{}](#{})", shared.title.to_lowercase(), anchor(shared.title)));
        }
    }
    let more =
        if more.is_empty() { String::new() } else { format!("\nMore options: {}.\n", more.join(", ")) };
    let about = sentence(&about);
    let own = table(&own);
    let example = example(&format!("cybermesh {name}")).map(|line| format!("\nExample: `{line}`\n"));
    let example = example.unwrap_or_default();
    format!("\n## {name}\n\n{about}\n\n```sh\ncybermesh {name}{needed}\n```\n{example}{own}{more}")
}

fn table(args: &[&Arg]) -> String {
    let shown = args.iter().filter(|arg| !arg.is_hide_set());
    let rows: String =
        shown.map(|arg| format!("| `{}` | {} |\n", spelled(arg), cell(&meaning(arg)))).collect();
    if rows.is_empty() { rows } else { format!("\n| argument | meaning |\n|---|---|\n{rows}") }
}

/// Formats an argument as the user types it. A value name that only repeats the option's name is omitted.
fn spelled(arg: &Arg) -> String {
    let repeats = |name: &str| name == arg.get_id().as_str().to_uppercase();
    match (arg.get_long(), arg.get_value_names()) {
        (Some(long), _) if !arg.get_action().takes_values() => format!("--{long}"),
        (Some(long), Some([name])) if !repeats(name) => format!("--{long} {name}"),
        (Some(long), _) => format!("--{long} …"),
        (None, _) => arg.to_string(),
    }
}

/// Formats an argument's help text, possible values, default and environment variable.
fn meaning(arg: &Arg) -> String {
    let help = arg.get_long_help().or(arg.get_help()).map(ToString::to_string).unwrap_or_default();
    if !arg.get_action().takes_values() {
        return sentence(&help);
    }
    let code = |text: &str| format!("`{text}`");
    let values: Vec<_> = arg.get_possible_values().iter().map(|value| code(value.get_name())).collect();
    let values =
        if values.is_empty() { String::new() } else { format!(" Possible values: {}.", values.join(", ")) };
    let default: Vec<_> = arg.get_default_values().iter().map(|value| value.to_string_lossy()).collect();
    let default = default.concat();
    let default = if default.is_empty() { default } else { format!(" Default: `{default}`.") };
    let variable = arg.get_env().map(|name| format!(" [`{}`]", name.to_string_lossy())).unwrap_or_default();
    format!("{}{values}{default}{variable}", sentence(&help))
}

/// Restores the full stop that clap strips from a text of one paragraph.
fn sentence(text: &str) -> String {
    if text.ends_with('.') { text.to_owned() } else { format!("{text}.") }
}

fn cell(text: &str) -> String {
    text.replace('\n', " ").replace('|', "\\|")
}

fn anchor(title: &str) -> String {
    title.to_lowercase().replace(' ', "-")
}
