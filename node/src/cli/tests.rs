//! Checks the size of the command line, its help, its spellings, and the texts that name its
//! commands.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use clap::Command;

use super::catalog::{COMMON_OPTIONS, commands};
use super::{parse, root_command, spelling};

/// Returns the help or the refusal of a command line, or `None` if the line parses.
fn refusal(line: &str) -> Option<String> {
    let words = line.split_whitespace().map(Into::into).collect();
    parse(words).err().map(|error| error.to_string())
}

fn assert_all_parse<'a>(lines: impl Iterator<Item = &'a str>) {
    let refused: String = lines
        .filter_map(|line| Some(format!("{line}\n{}\n", refusal(line)?)))
        .collect();
    assert!(refused.is_empty(), "{refused}");
}

/// Lists a command and all commands below it, with their full names.
fn tree<'a>(command: &'a Command, before: &str) -> Vec<(String, &'a Command)> {
    let name = format!("{before}{}", command.get_name());
    let mut all = vec![(name.clone(), command)];
    all.extend(
        command
            .get_subcommands()
            .flat_map(|verb| tree(verb, &format!("{name} "))),
    );
    all
}

#[test]
fn conflict_does_not_waive_a_required_option() {
    for line in [
        "auth register ci --role producer --group sshd --ttl 1h",
        "rule lift 203.0.113.7 --allow 1h --action deny",
        "forward resend control 120-3 --from 5",
        "dlq retry --all --sinks sinks.toml --config gateway.toml",
    ] {
        let refusal = refusal(&format!("cybermesh {line}")).unwrap_or_default();
        assert!(refusal.contains("cannot be used with"), "{line}: {refusal}");
    }
}

#[test]
fn cli_stays_within_22_first_words_and_101_commands() {
    let root = root_command();
    let names: Vec<_> = commands(&root, "")
        .into_iter()
        .map(|(name, _)| name)
        .collect();

    assert!(root.get_subcommands().count() <= 22);
    assert!(names.len() <= 101, "{} commands: {names:?}", names.len());
}

#[test]
fn each_short_help_fits_30_lines_and_has_an_example() {
    let mut offenders = String::new();
    for (name, _) in tree(&root_command(), "") {
        let words = name.split(' ').chain(["-h"]);
        let help = root_command()
            .term_width(100)
            .try_get_matches_from(words)
            .unwrap_err()
            .to_string();
        let lines = help.lines().count();
        let has_example = help
            .split_once("Example:")
            .is_some_and(|(_, rest)| rest.trim().starts_with(&name));
        if lines > 30 || !has_example {
            offenders += &format!("=== {name}: {lines} lines, example: {has_example}\n{help}");
        }
    }
    assert!(offenders.is_empty(), "{offenders}");
}

#[test]
fn each_example_and_each_common_task_parses() {
    let tasks = include_str!("tasks.txt").replace("\\\n", "");
    let tasks = tasks
        .lines()
        .filter_map(|line| line.get(line.find("cybermesh ")?..));
    assert_all_parse(
        tasks.chain(
            include_str!("examples.txt")
                .split('\n')
                .filter(|line| !line.is_empty()),
        ),
    );
}

#[test]
fn hints_for_blocking_and_for_a_new_detector_are_complete_commands() {
    for old in [
        "block",
        "unblock",
        "rule block",
        "rule unblock",
        "sensor add",
        "detector add",
        "gateway add",
    ] {
        let hint = refusal(&format!("cybermesh {old}"))
            .unwrap()
            .replace("SUBJECT", "203.0.113.7")
            .to_lowercase();
        assert_eq!(refusal(hint.split('`').nth(3).unwrap()), None, "{hint}");
    }
}

#[test]
fn help_of_the_gateway_shows_how_to_follow_a_log_and_where_it_begins() {
    let help = refusal("cybermesh gateway -h").unwrap();
    assert!(
        help.contains("cybermesh gateway --suricata") && help.contains("log's end"),
        "{help}"
    );
}

#[test]
fn only_the_first_page_explains_the_common_options() {
    assert!(
        COMMON_OPTIONS
            .iter()
            .all(|common| !common.within(&root_command()).is_empty())
    );

    let first = refusal("cybermesh --help").unwrap();
    let own = refusal("cybermesh dlq list --help").unwrap();
    for option in ["--tls-key", "--kafka-settings", "jsonl"] {
        assert!(
            first.contains(option) && !own.contains(option),
            "{option}\n{first}\n{own}"
        );
    }
    assert!(own.contains("--node") && own.contains("--broker"), "{own}");
}

#[test]
fn aliases_are_exactly_the_known_ones() {
    let mut found = BTreeSet::new();
    for (name, command) in tree(&root_command(), "") {
        let name = name.trim_start_matches("cybermesh ");
        found.extend(
            command
                .get_all_aliases()
                .map(|alias| format!("{name} = {alias}")),
        );
        for arg in command.get_arguments() {
            let long = arg.get_long().unwrap_or_default();
            let aliases = arg.get_all_aliases().unwrap_or_default();
            let letters = arg
                .get_all_short_aliases()
                .into_iter()
                .flatten()
                .chain(arg.get_short());
            found.extend(aliases.iter().map(|alias| format!("--{long} = --{alias}")));
            found.extend(letters.map(|letter| format!("--{long} = -{letter}")));
        }
    }

    let known = [
        "--output = -o",
        "--since = --from",
        "--ttl = --duration",
        "--until = --to",
        "audit list = query",
        "dlq show = inspect",
        "policy test = validate",
    ];
    assert_eq!(Vec::from_iter(found), known);
}

#[test]
fn each_spelling_of_the_founding_document_parses() {
    let lines = "cybermesh dlq list --status failed
        cybermesh dlq list --status retrying
        cybermesh dlq list --status expired
        cybermesh dlq inspect ai.anomalies.v1.dlq/0@42
        cybermesh dlq retry ai.anomalies.v1.dlq/0@42
        cybermesh dlq retry ai.anomalies.v1.dlq/0@42 --migrate-to 2
        cybermesh -o json dlq retry-all --topic ai.anomalies.v1
        cybermesh dlq purge --older-than 7
        cybermesh dlq stats
        cybermesh auth register shop
        cybermesh auth register shop --token
        cybermesh auth register shop --cert
        cybermesh auth list
        cybermesh auth revoke shop
        cybermesh auth renew shop
        cybermesh auth verify TOKEN
        cybermesh authz role create firewall
        cybermesh authz role create firewall --permissions chain,rules
        cybermesh authz role list
        cybermesh authz grant shop viewer
        cybermesh authz revoke shop viewer
        cybermesh authz check shop events
        cybermesh audit query --agent shop --from 2h --to 1h
        cybermesh audit export --format json
        cybermesh audit export --format csv --output audit.csv
        cybermesh audit export --format csv --output=audit.csv
        cybermesh audit export --format csv --output json --out audit.csv
        cybermesh audit verify --from 2h
        cybermesh audit stats
        cybermesh policy add ssh.yaml
        cybermesh policy list
        cybermesh policy test ssh --agent shop --payload {}
        cybermesh policy validate ssh.yaml
        cybermesh policy enable ssh
        cybermesh policy disable ssh";
    assert_all_parse(lines.lines());
}

#[test]
fn each_removed_word_is_refused_with_a_replacement_that_exists() {
    let root = built();
    assert_eq!(
        spelling::replaced().count(),
        include_str!("replaced.txt").lines().count()
    );
    for (old, new) in spelling::replaced() {
        let text = refusal(&format!("cybermesh -o json {old} 203.0.113.7 -h")).unwrap();
        assert!(
            text.contains(&format!("use `cybermesh {new}`")),
            "{old}: {text}"
        );
        assert_eq!(unknown_word(&root, new), None, "{new}");
    }
}

#[test]
fn output_format_may_stand_before_a_verb() {
    assert_all_parse(
        [
            "cybermesh gateway -o json list",
            "cybermesh rule --output json list",
        ]
        .into_iter(),
    );
}

#[test]
fn spellings_of_other_tools_are_accepted() {
    for (typed, meant) in [
        ("help", "--help"),
        ("help rule deny", "rule deny --help"),
        ("version", "--version"),
        ("completion zsh", "--completions zsh"),
        ("--json status", "--output json status"),
        ("gateway --json list", "--output json gateway list"),
        (
            "rule explain --kind user -- --json",
            "rule explain --kind user -- --json",
        ),
        (
            "rule explain --kind user help",
            "rule explain --kind user help",
        ),
    ] {
        let words = |line: &str| {
            format!("cybermesh {line}")
                .split(' ')
                .map(Into::into)
                .collect::<Vec<_>>()
        };
        assert_eq!(spelling::rewrite(words(typed)), words(meant), "{typed}");
    }
}

#[test]
fn volumes_refuse_a_passphrase_that_they_would_not_use() {
    assert!(refusal("cybermesh cluster init --volumes --passphrase-file secret").is_some());
}

#[test]
fn unknown_verb_or_switch_gets_no_look_alike() {
    let verb = refusal("cybermesh node unblock").unwrap();
    assert!(
        verb.contains("after `node`, write one of: ") && !verb.contains("similar"),
        "{verb}"
    );

    let switch = refusal("cybermesh dlq retry --allow").unwrap();
    assert!(!switch.replace("--allow", "").contains("--all"), "{switch}");
    assert!(
        refusal("cybermesh rule deny 203.0.113.7 --resaon x")
            .unwrap()
            .contains("'--reason'")
    );
}

/// Only a built command has the global options of its parents.
fn built() -> Command {
    let mut root = root_command();
    root.build();
    root
}

fn has_option(command: &Command, long: &str) -> bool {
    let mut args = command.get_arguments();
    args.any(|arg| {
        arg.get_long() == Some(long) || arg.get_all_aliases().unwrap_or_default().contains(&long)
    })
}

/// Returns the first word of a command line that is no command or option of `cybermesh`.
fn unknown_word<'a>(root: &Command, line: &'a str) -> Option<&'a str> {
    let mut command = root;
    let mut expects_verb = true;
    let mut words = line
        .split_whitespace()
        .take_while(|word| !word.starts_with(['|', '&', '#', '>']));
    while let Some(word) = words.next() {
        let word = if word == "retry-all" { "retry" } else { word };
        let is_name = word
            .bytes()
            .all(|byte| byte.is_ascii_lowercase() || byte == b'-');
        if matches!(word, "--output" | "-o") {
            words.next();
        } else if let Some(verb) = command.find_subcommand(word) {
            command = verb;
            expects_verb = verb.has_subcommands();
        } else if word.starts_with('-') {
            if is_name
                && word
                    .strip_prefix("--")
                    .is_some_and(|long| !has_option(command, long))
            {
                return Some(word);
            }
            expects_verb = false;
        } else if expects_verb {
            return is_name.then_some(word);
        }
    }
    None
}

/// Lists the files at a path, without tests, hidden files and build products.
fn files(path: &Path) -> Vec<PathBuf> {
    let name = path.file_name().unwrap().to_string_lossy();
    if name.starts_with('.')
        || ["tests", "tests.rs", "target", "vectors", "node_modules"].contains(&&*name)
    {
        return Vec::new();
    }
    match path.read_dir() {
        Ok(entries) => entries
            .flat_map(|entry| files(&entry.unwrap().path()))
            .collect(),
        Err(_) => vec![path.to_owned()],
    }
}

#[test]
fn documents_and_messages_name_only_commands_and_options_that_exist() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let places = "README.md docs/start docs/concepts docs/guides docs/operating docs/reference docs/spec \
                  proto consensus executor mempool state ingest node deploy scripts";
    let cli = built();

    let mut unknown = Vec::new();
    for file in places.split(' ').flat_map(|place| files(&root.join(place))) {
        let Ok(text) = std::fs::read_to_string(&file) else {
            continue;
        };
        // In code, only a backtick marks a command.
        let is_page = file.extension().is_some_and(|extension| extension == "md");
        let text = if is_page {
            text.replace(['\n', ';'], "`")
        } else {
            text
        };
        let lines = text
            .split("`cybermesh ")
            .skip(1)
            .filter_map(|rest| rest.split(['`', '\n', ';']).next());
        // Some files begin with the name of the binary, too.
        let first_lines = ["key file", "agent key 1", "snapshot 1"];
        for line in lines.filter(|line| !first_lines.iter().any(|first| line.starts_with(first))) {
            unknown.extend(
                unknown_word(&cli, line)
                    .map(|word| format!("{}: {word} in `{line}`", file.display())),
            );
        }
    }
    assert!(unknown.is_empty(), "{unknown:#?}");
}
