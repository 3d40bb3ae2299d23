//! `cybermesh rule sync`: makes the entries of a list equal to a file.
//!
//! The command keeps no state, so the next run completes an interrupted one. It succeeds only when proven rows show
//! every change, which costs far less than a receipt for each command.

mod file;
mod plan;

use std::path::PathBuf;

use clap::Args;
use cybermesh_answers::{Error, State, plural};
use cybermesh_client::check_recent;
use cybermesh_model::rows::{PendingRule, RuleAction, RuleCounts, RuleRow, Space, keys};
use cybermesh_model::subject::Subject;
use cybermesh_proto::access::ALL_TENANTS;
use cybermesh_proto::limits::LIST_NAME_BYTES_MAX;
use cybermesh_proto::message::pb::event::v1::RuleRequest;
use cybermesh_proto::scope::{is_short_name, tenant_of};
use cybermesh_proto::{Code, Outcome};
use cybermesh_service::process::block_on;
use cybermesh_service::{Exit, Failure, files};
use cybermesh_terminal::Answer;

use self::file::ListFile;
use self::plan::Plan;
use crate::shared::operator_session::{Operator, OperatorSession, rule_event};
use crate::shared::rule_rows::{parse_scope, scope_label};

/// A file has at most 16 MiB, which is 160 bytes for each entry of the largest list.
const FILE_BYTES_MAX: usize = 16 * 1024 * 1024;
/// A change is sent at most 3 times. The last bundles of an interrupted run can take the numbers of the first round.
const ROUNDS_MAX: usize = 3;
/// A line of the answer names 10 entries. JSON has all.
const NAMED_MAX: usize = 10;

#[derive(Args)]
pub(crate) struct Arguments {
    /// The name of the list.
    #[arg(value_parser = parse_name)]
    name: String,
    /// A file with one address, prefix or name on each line, or `-` for standard input.
    file: PathBuf,
    /// Allow the entries, instead of denying them. They beat automatic rules and deny lists, but no operator's rule.
    #[arg(long)]
    allow: bool,
    /// Lifetime of an entry. A sync renews the entries that have less than half of it left.
    #[arg(long = "for", value_name = "TIME", default_value = "7d", value_parser = cybermesh_service::time::duration_ms)]
    ttl_ms: u64,
    /// The tenant or path that the list binds. The default is the tenant of the key.
    #[arg(long, value_parser = parse_scope)]
    scope: Option<String>,
    /// Only show the changes.
    #[arg(long)]
    dry_run: bool,
    /// Accept an empty file, a web page, the loss of more than half of the entries, a change between deny and allow,
    /// new entries wider than /12 (IPv6: /28), and growth beyond each /6 (IPv6: /20) in all.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    operator: Operator,
}

/// The list as it should be.
struct Goal {
    file: ListFile,
    action: RuleAction,
    /// The request that sets an entry.
    request: RuleRequest,
    /// Entries that expire until this time are renewed.
    renew_until_ms: u64,
    accepts_wide: bool,
}

/// The difference between a goal and one proven state.
struct Comparison {
    plan: Plan,
    /// The subjects of the file that no list may block.
    spared: Vec<String>,
    /// The subjects whose change waits for a second operator.
    pending: Vec<String>,
    /// The number of new entries that fit after the removals.
    room: u64,
}

fn parse_name(text: &str) -> Result<String, &'static str> {
    if is_short_name(text) && text.len() <= LIST_NAME_BYTES_MAX {
        return Ok(text.to_owned());
    }
    Err("a list's name has 1 to 32 letters, digits, `.`, `_` and `-`")
}

pub(crate) fn run(arguments: &Arguments) -> Result<Answer, Failure> {
    if arguments.scope.as_deref() == Some(ALL_TENANTS) {
        return Err(Failure::usage("a list cannot bind all tenants", "sync it once for each tenant"));
    }
    let file = file::parse(&String::from_utf8_lossy(&files::read(&arguments.file, FILE_BYTES_MAX)?));
    // Such a file has another format, and `--yes` would delete the list.
    if file.subjects.is_empty()
        && let Some(first) = file.bad_lines.first()
    {
        let what = format!("{} is a web page or has an unknown format: {first}", arguments.file.display());
        return Err(Failure::usage(what, "use a plain list, with one address, prefix or name on each line"));
    }
    block_on(sync(arguments, file))
}

async fn sync(arguments: &Arguments, file: ListFile) -> Result<Answer, Failure> {
    let ttl_ms = arguments.ttl_ms;
    let mut sender = arguments.operator.connect().await?;
    sender.check_ttl("--for", ttl_ms).await?;
    let scope = arguments.scope.as_ref().unwrap_or(&sender.producer.tenant).clone();
    let name = format!("list {} of {}", arguments.name, scope_label(&scope));
    let goal = Goal {
        file,
        action: if arguments.allow { RuleAction::Allow } else { RuleAction::Deny },
        request: RuleRequest { scope, ttl_ms, list: arguments.name.clone(), ..RuleRequest::default() },
        renew_until_ms: sender.now_ms().saturating_add(ttl_ms / 2),
        accepts_wide: arguments.yes,
    };

    let mut found = goal.compare_recent(&mut sender).await?;
    if found.plan.add.len() as u64 > found.room {
        let what = format!("{name} has room for {} of its {} new entries", found.room, found.plan.add.len());
        return Err(Failure::usage(what, "shorten the file, delete another list, or raise rules_max"));
    }
    let mut answer = with_some(describe(&found, arguments.dry_run), "bad lines", &goal.file.bad_lines);
    let mut doubts = found.plan.doubts(goal.action);
    if goal.file.is_web_page {
        doubts.insert(0, "the file looks like a web page".into());
    }
    let is_refused = !doubts.is_empty() && !arguments.yes;
    if is_refused || !found.plan.too_wide.is_empty() {
        answer = with_some(answer, "because", &doubts)
            .field("next", "check the file; if it is right, repeat the command with --yes")
            .with_exit(Exit::Usage);
    }
    if is_refused {
        return Ok(answer.with_headline(format!("{name} was not changed")));
    }

    if goal.file.subjects.is_empty() && found.plan.commands() == 0 && found.pending.is_empty() {
        return Err(
            Failure::not_found(format!("{name} has no entries")).with_remedy("check the name and --scope")
        );
    }

    let commands = plural(found.plan.commands(), "command");
    let mut headline = format!("{name} needs {commands}; nothing was sent");
    if !arguments.dry_run {
        found = goal.reach(&mut sender, found).await?;
        headline = format!("{name} is synced, with {commands}");
    }
    Ok(with_some(answer.with_headline(headline), "needs approval", &found.pending))
}

impl Goal {
    fn owns(&self, rule: &RuleRow) -> bool {
        rule.scope.as_str() == self.request.scope
            && rule.list.as_ref().is_some_and(|list| list.as_str() == self.request.list)
    }

    /// Refuses an old state, in which a lagging or lying node could show that nothing is to do.
    async fn compare_recent(&self, sender: &mut OperatorSession) -> Result<Comparison, Failure> {
        let (recency, found) =
            sender.client.read(|state| Ok((check_recent(state.decision), self.compare(state)?))).await?;
        recency.map(|()| found)
    }

    fn compare(&self, state: &mut State<'_>) -> Result<Comparison, Error> {
        let tenant = tenant_of(&self.request.scope);
        let parameters = state.parameters()?;
        let rules = state.rules(Some(self.request.scope.as_str()), &|rule| self.owns(rule))?;
        let mut pending = Vec::new();
        // Without approvals, a feed's credential needs no right to read pending rules.
        if parameters.approvals > 1 {
            pending = state.rows::<PendingRule>(tenant)?;
            pending.retain(|row| self.owns(&row.rule) && row.expires_ms > state.now_ms);
        }

        let policies = state.in_force(tenant)?;
        let (spared, wanted): (Vec<&Subject>, Vec<&Subject>) =
            self.file.subjects.iter().partition(|subject| self.action.blocks() && policies.spares(subject));
        let wanted = wanted.into_iter().map(|subject| (self.action, subject.clone())).collect();
        let plan = Plan::new(&wanted, &rules, &pending, self.renew_until_ms, self.accepts_wide);

        let counts = state.row::<RuleCounts>(&keys::subtree(Space::RuleCounts, tenant))?.unwrap_or_default();
        let pool = if self.action.blocks() { counts.denied } else { counts.allowed };
        let freed = plan.remove.iter().filter(|entry| entry.0 == self.action).count() as u64;
        Ok(Comparison {
            plan,
            spared: spared.iter().map(|subject| subject.value.to_string()).collect(),
            pending: pending.iter().map(|row| row.rule.subject.value.to_string()).collect(),
            room: pool.room_for(&self.request.list, self.action.blocks(), parameters.rules_max) + freed,
        })
    }

    /// Sends commands until a comparison finds no difference, and returns that comparison.
    async fn reach(
        &self,
        sender: &mut OperatorSession,
        mut found: Comparison,
    ) -> Result<Comparison, Failure> {
        let removal = RuleRequest { ttl_ms: 0, ..self.request.clone() };
        let mut sample = None;
        for _ in 0..ROUNDS_MAX {
            if found.plan.commands() == 0 {
                break;
            }
            // The removals are decided first, because they make room.
            let Plan { remove, add, renew, .. } = found.plan;
            for (entries, request) in [(remove, &removal), ([add, renew].concat(), &self.request)] {
                let events =
                    entries.iter().map(|(action, subject)| rule_event(Some(*action), subject, request));
                let ids = sender.decide_all(&events.collect::<Result<Vec<_>, _>>()?).await?;
                sample = ids.first().copied().or(sample);
            }
            found = self.compare_recent(sender).await?;
        }

        // The last round has sent only changes that had failed before, so any of its outcomes tells why.
        let code = match (found.plan.commands(), sample) {
            (0, _) => return Ok(found),
            (_, Some(id)) => sender.outcome_at_own_node(id).await?,
            (_, None) => Outcome::of(Code::EventSeqUsed),
        };
        let missing = plural(found.plan.commands(), "change");
        let what = format!("list {} lacks {missing}; one ended with {code}", self.request.list);
        Err(Failure { exit: Exit::Error, ..Failure::usage(what, code.remedy()) })
    }
}

fn describe(Comparison { plan, spared, .. }: &Comparison, has_table: bool) -> Answer {
    let mut answer = Answer::empty();
    let mut rows = Vec::new();
    for (change, entries) in [("remove", &plan.remove), ("add", &plan.add), ("renew", &plan.renew)] {
        answer = answer.field_as(change, entries.len().to_string(), entries.len());
        if has_table {
            rows.extend(
                entries.iter().map(|(_, subject)| vec![change.to_owned(), subject.value.to_string()]),
            );
        }
    }
    let answer = answer.field_as("unchanged", plan.unchanged.to_string(), plan.unchanged);
    let answer = with_some(answer, "never blocked", spared);
    let too_wide = Vec::from_iter(plan.too_wide.iter().map(|subject| subject.value.to_string()));
    let answer = with_some(answer, "skipped as too wide", &too_wide);
    if has_table { answer.table("changes", &["change", "subject"], rows) } else { answer }
}

/// Adds a field that names the first items, if any exist.
fn with_some(answer: Answer, name: &'static str, items: &[String]) -> Answer {
    let text = match items.len() {
        0 => return answer,
        1..=NAMED_MAX => items.join(", "),
        count => format!("{} and {} more", items[..NAMED_MAX].join(", "), count - NAMED_MAX),
    };
    answer.field_as(name, text, items.to_vec())
}
