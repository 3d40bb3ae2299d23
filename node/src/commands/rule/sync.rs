//! `cybermesh rule sync`: makes the entries of a list equal to a file.

use std::path::PathBuf;

use cybermesh_answers::plural;
use cybermesh_model::rows::RuleAction;
use cybermesh_operator::Urgency;
use cybermesh_operator::scope_label;
use cybermesh_operator::sync::{Comparison, Goal, file};
use cybermesh_proto::access::ALL_TENANTS;
use cybermesh_proto::limits::LIST_NAME_BYTES_MAX;
use cybermesh_proto::message::pb::event::v1::RuleRequest;
use cybermesh_proto::scope::is_short_name;
use cybermesh_service::{Exit, Failure, files};

use super::request::Scoped;
use crate::terminal::Answer;

/// A file has at most 16 MiB, which is 160 bytes for each entry of the largest list.
const FILE_BYTES_MAX: usize = 16 * 1024 * 1024;
/// A line of the answer names 10 entries. JSON has all.
const NAMED_MAX: usize = 10;

#[derive(clap::Args)]
pub(super) struct Arguments {
    /// Name of the list.
    #[arg(value_parser = parse_name)]
    name: String,
    /// File with one address, prefix or name per line.
    ///
    /// A line can also be a JSON object with `cidr`, `ip` or `ip_address`. Use `-` for stdin.
    file: PathBuf,
    /// Allow the entries instead of denying them.
    ///
    /// They take precedence over automatic rules and deny lists, but not over operator rules.
    #[arg(long)]
    allow: bool,
    /// Lifetime of each entry.
    ///
    /// A sync renews entries that have less than half their lifetime left.
    #[arg(long = "for", value_name = "TIME", default_value = "7d", value_parser = cybermesh_service::time::duration_ms)]
    ttl_ms: u64,
    /// Show the changes without applying them.
    #[arg(long)]
    dry_run: bool,
    /// Accept changes that look like a mistake.
    ///
    /// This covers an empty file, a web page, removing more than half of the entries, switching
    /// between deny and allow, new entries wider than /12 (IPv6: /28) or covering a suffix like
    /// co.uk, and the list's total size growing past each multiple of a /6 (IPv6: /20).
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    operator: Scoped,
}

fn parse_name(text: &str) -> Result<String, &'static str> {
    if is_short_name(text) && text.len() <= LIST_NAME_BYTES_MAX {
        return Ok(text.to_owned());
    }
    Err("a list's name has 1 to 32 letters, digits, `.`, `_` and `-`")
}

fn read(arguments: &Arguments) -> Result<file::ListFile, Failure> {
    if arguments.operator.scope.as_deref() == Some(ALL_TENANTS) {
        return Err(Failure::usage(
            "a list cannot bind all tenants",
            "sync it once for each tenant",
        ));
    }
    let file = file::parse(&String::from_utf8_lossy(&files::read(
        &arguments.file,
        FILE_BYTES_MAX,
    )?));
    // Such a file has another format, and `--yes` would delete the list.
    if file.subjects.is_empty()
        && let Some(first) = file.bad_lines.first()
    {
        let what = format!(
            "{} is a web page or has an unknown format: {first}",
            arguments.file.display()
        );
        return Err(Failure::usage(
            what,
            "use a list with one address, prefix, name or JSON object on each line",
        ));
    }
    Ok(file)
}

pub(super) async fn run(arguments: &Arguments) -> Result<Answer, Failure> {
    let file = read(arguments)?;
    let ttl_ms = arguments.ttl_ms;
    let mut session = arguments.operator.connect(Urgency::Normal).await?;
    session.check_ttl("--for", ttl_ms)?;
    let name = format!("list {} of {}", arguments.name, scope_label(&session.scope));
    let goal = Goal {
        file,
        action: if arguments.allow {
            RuleAction::Allow
        } else {
            RuleAction::Deny
        },
        request: RuleRequest {
            ttl_ms,
            list: arguments.name.clone(),
            ..session.terms("")
        },
        renew_until_ms: session.now_ms().saturating_add(ttl_ms / 2),
        accepts_wide: arguments.yes,
    };

    let mut found = goal.compare_recent(&mut session).await?;
    if found.plan.add.len() as u64 > found.room {
        let what = format!(
            "{name} has room for {} of its {} new entries",
            found.room,
            found.plan.add.len()
        );
        return Err(Failure::usage(
            what,
            "shorten the file, delete another list, or raise rules_max",
        ));
    }

    let mut answer = with_some(
        describe(&found, arguments.dry_run),
        "bad lines",
        &goal.file.bad_lines,
    );
    let mut doubts = found.plan.doubts(goal.action);
    if goal.file.is_web_page {
        doubts.insert(0, "the file looks like a web page".into());
    }
    let is_refused = !doubts.is_empty() && !arguments.yes;
    if is_refused || !found.plan.too_wide.is_empty() {
        answer = with_some(answer, "because", &doubts)
            .field(
                "next",
                "check the file; if it is right, repeat the command with --yes",
            )
            .with_exit(Exit::Usage);
    }
    if is_refused {
        return Ok(answer.with_headline(format!("{name} was not changed")));
    }

    if goal.file.subjects.is_empty() && found.plan.commands() == 0 && found.pending.is_empty() {
        let remedy = "check the name and --scope";
        return Err(Failure::not_found(format!("{name} has no entries")).with_remedy(remedy));
    }

    let commands = plural(found.plan.commands(), "command");
    let mut headline = format!("{name} needs {commands}; nothing was sent");
    if !arguments.dry_run {
        found = goal.reach(&mut session, found).await?;
        headline = format!("{name} is synced, with {commands}");
    }
    Ok(with_some(
        answer.with_headline(headline),
        "needs approval",
        &found.pending,
    ))
}

fn describe(Comparison { plan, spared, .. }: &Comparison, has_table: bool) -> Answer {
    let mut answer = Answer::empty();
    let mut rows = Vec::new();
    for (change, entries) in [
        ("remove", &plan.remove),
        ("add", &plan.add),
        ("renew", &plan.renew),
    ] {
        answer = answer.field_as(change, entries.len().to_string(), entries.len());
        rows.extend(
            entries
                .iter()
                .map(|(_, subject)| vec![change.to_owned(), subject.value.to_string()]),
        );
    }

    let answer = answer.field_as("unchanged", plan.unchanged.to_string(), plan.unchanged);
    let answer = with_some(answer, "never blocked", spared);
    let too_wide: Vec<_> = plan
        .too_wide
        .iter()
        .map(|subject| subject.value.to_string())
        .collect();
    let answer = with_some(answer, "skipped as too wide", &too_wide);
    if has_table {
        answer.table("changes", &["change", "subject"], rows)
    } else {
        answer
    }
}

/// Adds a field that names the first items, if any exist.
fn with_some(answer: Answer, name: &'static str, items: &[String]) -> Answer {
    let text = match items.len() {
        0 => return answer,
        1..=NAMED_MAX => items.join(", "),
        count => format!(
            "{} and {} more",
            items[..NAMED_MAX].join(", "),
            count - NAMED_MAX
        ),
    };
    answer.field_as(name, text, items.to_vec())
}
