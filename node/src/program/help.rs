//! Lays out `--help`: titled groups of commands, an example for each command, and headings for connection options.

use std::ffi::OsString;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Command, CommandFactory as _, Error};

use super::Arguments;

/// The titled groups. Each top-level command is in one group.
const GROUPS: &[(&str, &[&str])] = &[
    ("Try and watch", &["dev", "status", "console"]),
    ("Investigate and respond", &["event", "top", "rule", "producer"]),
    ("Proofs", &["state", "block", "receipt", "verify", "audit"]),
    ("Policies and quotas", &["policy", "quota"]),
    ("Enforce rules", &["agent"]),
    ("Connect other systems", &["gateway", "forward", "bridge", "dlq"]),
    ("Run a node", &["start", "health", "doctor", "config", "snapshot", "rollback", "debug"]),
    ("Run a cluster", &["card", "init", "validators", "peers", "recover", "bench", "init-volumes", "hello"]),
    ("Keys, governance and access", &["keys", "reader", "gov", "auth", "authz", "person"]),
    ("Reference", &["man", "completions"]),
];

/// An analyst's daily questions, each with the command that answers it.
const QUESTIONS: [(&str, &str); 5] = [
    ("What happened, from whom, when?", "event list --since 24h"),
    ("Who are the worst?", "top subjects --since 24h --kind ip --severity 1"),
    ("What is this subject's story?", "rule history SUBJECT"),
    ("Are my detectors alive, and any good?", "producer list"),
    ("Where does this case stand?", "event case CASE"),
];

/// The structs of connection options, each with its heading.
const CONNECTIONS: &[(&str, &str)] =
    &[("NodeArgs", "Connection to nodes"), ("BrokerArgs", "Connection to Kafka")];

/// One command line for each command. A command shows the first line that begins with its name.
const EXAMPLES: &str = include_str!("examples.txt");

/// Returns the command tree with its complete help.
pub(crate) fn program() -> Command {
    let program = Arguments::command().mut_subcommands(|command| describe(command, "cybermesh"));
    let style = *program.get_styles().get_header();
    let mut template = String::from("{about}\n\n{usage-heading} {usage}\n");
    for (title, names) in GROUPS {
        template.push_str(&format!("\n{style}{title}:{style:#}\n"));
        for command in names.iter().filter_map(|name| program.find_subcommand(name)) {
            let about = command.get_about().map(ToString::to_string).unwrap_or_default();
            template.push_str(&format!("  {:<14}{about}\n", command.get_name()));
        }
    }
    let questions = format!("{style}Daily questions:{style:#}\n{}", questions());
    program.help_template(format!("{template}\n{style}Options:{style:#}\n{{options}}\n\n{questions}"))
}

/// Returns one line for each daily question.
pub(crate) fn questions() -> String {
    QUESTIONS.map(|(question, command)| format!("  {question:<39}cybermesh {command}")).join("\n")
}

/// Adds the verbs of a noun to the error about an unknown one.
pub(crate) fn with_verbs(mut error: Error, words: impl IntoIterator<Item = OsString>) -> Error {
    if error.kind() != ErrorKind::InvalidSubcommand {
        return error;
    }
    let program = program();
    let noun =
        words.into_iter().fold(&program, |command, word| command.find_subcommand(word).unwrap_or(command));
    if noun.get_name() != program.get_name() {
        let verbs: Vec<_> = noun.get_subcommands().map(Command::get_name).collect();
        let tip = format!("after `{}`, write one of: {}", noun.get_name(), verbs.join(", "));
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    }
    error
}

/// Adds the example and the headings to a command and to its subcommands.
fn describe(mut command: Command, parent: &str) -> Command {
    let name = format!("{parent} {}", command.get_name());
    for (group_id, heading) in CONNECTIONS {
        let groups = command.get_groups().filter(|group| group.get_id() == *group_id);
        let members: Vec<_> = groups.flat_map(|group| group.get_args()).cloned().collect();
        command = command
            .mut_args(|arg| if members.contains(arg.get_id()) { arg.help_heading(*heading) } else { arg });
    }
    if let Some(example) = example(&name) {
        let style = *command.get_styles().get_header();
        command = command.after_help(format!("{style}Example:{style:#}\n  {example}"));
    }
    command.mut_subcommands(|below| describe(below, &name))
}

pub(crate) fn example(name: &str) -> Option<&'static str> {
    EXAMPLES.lines().find(|line| format!("{line} ").starts_with(&format!("{name} ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assert_examples_parse(parent: &Command, parent_name: &str) {
        for command in parent.get_subcommands() {
            let name = format!("{parent_name} {}", command.get_name());
            let line = example(&name).unwrap_or_else(|| panic!("`{name}` has no example"));
            assert!(command.get_after_help().unwrap().to_string().contains(line));
            let parsed = program().try_get_matches_from(line.split(' '));
            assert!(parsed.is_ok(), "{line}: {parsed:?}");
            assert_examples_parse(command, &name);
        }
    }

    #[test]
    fn each_command_has_an_example_that_parses() {
        assert_examples_parse(&program(), "cybermesh");
    }

    /// Returns the first word of a command line that is no command or option of the program.
    fn unknown_word<'a>(program: &Command, line: &'a str) -> Option<&'a str> {
        let mut command = program;
        let mut words = line.split_whitespace().take_while(|word| !word.starts_with(['|', '&', '#', '>']));
        while let Some(word) = words.next() {
            let is_name = word.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'-');
            match word.strip_prefix("--") {
                Some("output") => drop(words.next()),
                Some("help" | "version") => {}
                Some(long) if is_name && command.get_arguments().all(|arg| arg.get_long() != Some(long)) => {
                    return Some(word);
                }
                None if command.is_subcommand_required_set() && !is_name => return None,
                None => match command.find_subcommand(word) {
                    Some(below) => command = below,
                    None if command.is_subcommand_required_set() => return Some(word),
                    None => {}
                },
                Some(_) => {}
            }
        }
        None
    }

    #[test]
    fn documents_name_only_commands_and_options_that_exist() {
        let root = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        let folders =
            ["concepts", "guides", "operating", "reference"].map(|kind| root.join("docs").join(kind));
        let pages =
            folders.iter().flat_map(|folder| folder.read_dir().unwrap()).map(|page| page.unwrap().path());
        let (mut program, mut unknown) = (program(), Vec::new());
        // Only a built command has the global options of its parents.
        program.build();
        for page in pages
            .chain(["README.md", "docs/start.md", "deploy/kits/python/README.md"].map(|page| root.join(page)))
        {
            let text = std::fs::read_to_string(&page).unwrap();
            let lines = text.split(['`', '\n', ';']).filter_map(|line| line.strip_prefix("cybermesh "));
            // A key file begins with the name of the program, too.
            let lines = lines.filter(|line| !line.starts_with("key file"));
            unknown.extend(
                lines.filter_map(|line| Some(format!("{} in `{line}`", unknown_word(&program, line)?))),
            );
        }
        assert!(unknown.is_empty(), "{unknown:#?}");
    }

    #[test]
    fn noun_without_a_verb_gets_its_verbs() {
        let words = ["cybermesh", "block", "5"];
        let error = with_verbs(program().try_get_matches_from(words).unwrap_err(), words.map(OsString::from));
        assert!(error.to_string().contains("after `block`, write one of: show"), "{error}");
    }

    #[test]
    fn each_command_is_in_one_group() {
        let program = program();
        let mut commands: Vec<_> = program.get_subcommands().map(Command::get_name).collect();
        let mut grouped: Vec<_> = GROUPS.iter().flat_map(|(_, names)| names.iter().copied()).collect();
        commands.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, commands);
    }

    #[test]
    fn connection_options_stand_under_their_own_headings() {
        let help =
            program().try_get_matches_from(["cybermesh", "dlq", "list", "-h"]).unwrap_err().to_string();
        let (own, connections) = help.split_once("Connection to").unwrap();
        assert!(own.contains("--limit") && !own.contains("--node") && !own.contains("--broker"), "{help}");
        assert!(connections.contains("--node") && connections.contains("--broker"), "{help}");
    }
}
