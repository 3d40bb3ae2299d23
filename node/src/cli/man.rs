//! Generates the command reference from the help texts, as Markdown or as man pages.

use std::path::Path;

use clap::{Arg, Command};
use cybermesh_service::Failure;

use super::catalog::{
    COMMON_OPTIONS, CommonOptions, EXIT_CODES, commands, examples, meaning, sentence, spelled,
};
use crate::terminal::Answer;

const HEAD: &str = "# Commands\n\n\
    This page lists every `cybermesh` command, with the same text as `cybermesh COMMAND --help`. \
    [Common options](#connection-to-nodes) are at the end. The page is generated from the binary by `make bless`.";

/// The help of each change shows these options, but the reference has them once.
const APPROVAL: &CommonOptions = &CommonOptions {
    group: "Signing",
    title: "Approval of a change",
    text: "With enough keys, the change is submitted immediately. Otherwise, the command writes a motion (a \
           change awaiting signatures) for `gov sign` and exits with code 8.",
};

pub(super) fn write_pages(root: Command, directory: &Path) -> Result<Answer, Failure> {
    let written =
        std::fs::create_dir_all(directory).and_then(|()| clap_mangen::generate_to(root, directory));
    written.map_err(|error| Failure::file(directory, &error))?;

    let first = directory.join("cybermesh.1");
    Ok(Answer::new("wrote a man page for each command")
        .field("next", format!("man {}", first.display())))
}

/// Returns the text of `docs/reference/commands.md`.
pub(super) fn reference(root: &Command) -> String {
    let mut rows = String::new();
    let mut sections = String::new();
    for (name, command) in commands(root, "") {
        rows += &format!(
            "| {} | {} |\n",
            link(&name),
            cell(&sentence(command.get_about()))
        );
        sections += &section(&name, command);
    }

    for common in COMMON_OPTIONS.iter().chain([APPROVAL]) {
        sections += &format!(
            "\n## {}\n\n{}\n{}",
            common.title,
            common.text,
            table(&common.within(root))
        );
    }
    format!(
        "{HEAD}\n\nThe exit codes are {EXIT_CODES}.\n\n| command | description |\n|---|---|\n{rows}{sections}"
    )
}

fn section(name: &str, command: &Command) -> String {
    let about = sentence(command.get_long_about().or(command.get_about()));
    let needed = command
        .get_positionals()
        .chain(command.get_opts().filter(|arg| arg.is_required_set()));
    let needed: String = needed.map(|arg| format!(" {}", spelled(arg))).collect();
    let lines = examples(&format!("cybermesh {name}"), command).join("`, or `");

    let mut own: Vec<_> = command.get_arguments().collect();
    let mut links = Vec::new();
    for common in COMMON_OPTIONS.iter().chain([APPROVAL]) {
        let args = common.of(command);
        if !args.is_empty() {
            own.retain(|arg| !args.contains(arg));
            links.push(link(common.title));
        }
    }

    let own = table(&own);
    let text = format!(
        "\n## {name}\n\n{about}\n\n```sh\ncybermesh {name}{needed}\n```\n\nExample: `{lines}`\n{own}"
    );
    if links.is_empty() {
        text
    } else {
        format!("{text}\nMore options: {}.\n", links.join(", "))
    }
}

fn table(args: &[&Arg]) -> String {
    let shown = args.iter().filter(|arg| !arg.is_hide_set());
    let rows: String = shown
        .map(|arg| format!("| `{}` | {} |\n", spelled(arg), cell(&meaning(arg))))
        .collect();
    if rows.is_empty() {
        rows
    } else {
        format!("\n| argument | meaning |\n|---|---|\n{rows}")
    }
}

fn cell(text: &str) -> String {
    text.replace("\n\n", " ")
        .replace('\n', " ")
        .replace('|', "\\|")
}

fn link(title: &str) -> String {
    format!("[{title}](#{})", title.to_lowercase().replace(' ', "-"))
}
