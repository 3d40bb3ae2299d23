//! Parses the subject and the scope of a `rule` command, and formats rules.

use std::time::Duration;

use clap::Args;
use cybermesh_client::{Client, ProvenRules};
use cybermesh_executor::rows::{Origin, RuleAction, RuleRow};
use cybermesh_executor::subject::Subject;
use cybermesh_executor::winner::ranked;
use cybermesh_proto::access::ALL_TENANTS;
use cybermesh_proto::scope::{binds, is_scope, is_tenant, tenant_of};
use cybermesh_service::Failure;
use cybermesh_service::time::{format_duration, utc_from_ms};
use tokio::time::timeout;

use super::nodes::as_of;
use super::output::Answer;
use super::person::{PERSON, PersonsArg};
use super::rows::{Owners, format_bp};

/// A hint delays an operator's request by at most 5 s, however many rules the chain has.
pub(super) const HINT_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Args)]
pub(super) struct Target {
    /// The subject, such as 10.0.0.5, 10.0.0.0/24 or evil.example.
    subject: String,
    /// The kind of the subject: user, service, process, file or device. Addresses, prefixes and hosts need no
    /// --kind.
    #[arg(long)]
    kind: Option<String>,
    #[command(flatten)]
    pub(super) persons: PersonsArg,
}

impl Target {
    pub(super) fn read(&self) -> Result<Subject, Failure> {
        parse_subject(&self.subject, self.kind.as_deref())
    }

    /// Reads the subject, and puts the pseudonym in place of a person's name.
    pub(super) fn find(&self, scope: Option<&str>) -> Result<Subject, Failure> {
        self.persons.subject(self.read()?, scope, None)
    }
}

/// Parses a subject. Without a `kind`, the subject is an address, a prefix, a host or `person:NAME`.
pub(super) fn parse_subject(text: &str, kind: Option<&str>) -> Result<Subject, Failure> {
    let guess = if text.contains('/') { "cidr" } else { "host" };
    let guess = if text.starts_with(PERSON) { "user" } else { guess };
    let subject = Subject::parse(kind.unwrap_or(guess), text);
    subject.ok_or_else(|| {
        let kind = kind.unwrap_or("address, prefix or host name");
        Failure::usage(
            format!("{text} is not a valid {kind}"),
            "correct the subject, or set its kind with --kind",
        )
    })
}

/// Parses the value of `--scope`.
pub(super) fn parse_scope(text: &str) -> Result<String, &'static str> {
    if is_scope(text) {
        return Ok(text.to_owned());
    }
    Err(
        "write `*`, a tenant, or a path such as acme/edge, with at most 8 segments of letters, digits, `.`, `_` and `-`",
    )
}

/// Parses the name of one tenant.
pub(super) fn parse_one_tenant(text: &str) -> Result<String, &'static str> {
    if is_tenant(text) {
        return Ok(text.to_owned());
    }
    Err("a tenant's name has 1 to 64 printable ASCII characters, contains no `/`, and is not `*`")
}

/// Adds the proven height of a list, and the scopes for which the list is complete.
pub(super) fn with_proof(answer: Answer, list: &ProvenRules) -> Answer {
    let complete = match &list.path {
        Some(path) => scope_label(path),
        None => complete_for(&list.tenants, list.has_every_tenant),
    };
    answer
        .field("proven", as_of(&list.decision))
        .json_field("height", list.decision.height.get())
        .field("complete for", complete)
}

/// Names the tenants for which no row is missing from a list.
pub(super) fn complete_for(tenants: &[String], has_every_tenant: bool) -> String {
    match tenants {
        _ if has_every_tenant => "every tenant".into(),
        [] => "the scope *".into(),
        [tenant] => format!("tenant {tenant}"),
        tenants => format!("tenants {}", tenants.join(", ")),
    }
}

/// Returns the strongest of the `wanted` rules that cover a subject in a scope. The result is only a hint, so a failed query
/// gives `None` and does not stop the operator's command.
pub(super) async fn strongest(
    client: &mut Client,
    subject: &Subject,
    scope: &str,
    wanted: impl Fn(&RuleRow) -> bool,
) -> Option<RuleRow> {
    // The scope `*` meets the rules of every tenant.
    let path = if scope == ALL_TENANTS { None } else { Some(scope) };
    let list = timeout(HINT_TIMEOUT, client.rules(path)).await.ok()?.ok()?;
    let rules = list.matching(subject).filter(|rule| rule.action == RuleAction::Suspend || wanted(rule));
    ranked(rules, path, list.decision.time_us.get() / 1000).first().copied().cloned()
}

/// Describes a rule with its scope.
pub(super) fn summary(rule: &RuleRow) -> String {
    format!("{} {}, for {}", rule.action.name(), subject_label(rule), scope_label(rule.scope.as_str()))
}

/// Describes a rule with its scope and its priority.
pub(super) fn describe_rule(rule: &RuleRow) -> String {
    format!("{}, priority {}", summary(rule), rule.priority)
}

/// Returns whether a scope provably binds no agent. The result is only a hint, like that of [`strongest`].
pub(super) async fn binds_no_agent(client: &mut Client, scope: &str) -> bool {
    let agents = async {
        let (decision, _) = client.tenants_with(Some(scope)).await?;
        client.agents(tenant_of(scope), &decision).await
    };
    let Ok(Ok(agents)) = timeout(HINT_TIMEOUT, agents).await else { return false };
    !agents.iter().any(|agent| binds(scope, agent.peer.path.as_str()))
}

/// Describes a kill switch of a wider scope that also binds `scope`. The text is only a hint.
pub(super) async fn wider_switch(client: &mut Client, scope: &str) -> Option<String> {
    let list = timeout(HINT_TIMEOUT, client.rules(Some(scope))).await.ok()?.ok()?;
    let is_wider = |switch: &&RuleRow| switch.scope.as_str() != scope && binds(switch.scope.as_str(), scope);
    switches(&list).into_iter().find(is_wider).map(|switch| describe_switch(switch, &list))
}

/// Returns the kill switches of a list that have not expired.
pub(super) fn switches(list: &ProvenRules) -> Vec<&RuleRow> {
    let now_ms = list.decision.time_us.get() / 1000;
    list.rules.iter().filter(|rule| rule.action == RuleAction::Suspend && rule.expires_ms > now_ms).collect()
}

/// Returns the switches that take `rule` from at least one path.
pub(super) fn suspending<'a>(switches: &[&'a RuleRow], rule: &RuleRow, now_ms: u64) -> Vec<&'a RuleRow> {
    let suspends = |switch: &&RuleRow| {
        let paths = [Some(rule.scope.as_str()), Some(switch.scope.as_str())];
        paths.into_iter().any(|path| ranked([rule], path, now_ms) != ranked([rule, *switch], path, now_ms))
    };
    switches.iter().copied().filter(suspends).collect()
}

pub(super) fn describe_switch(switch: &RuleRow, list: &ProvenRules) -> String {
    let until = until(switch, list.decision.time_us.get() / 1000);
    format!("the kill switch for {}, until {until}", scope_label(switch.scope.as_str()))
}

/// The columns of [`line()`].
pub(super) const COLUMNS: [&str; 7] = ["subject", "action", "for", "priority", "made by", "until", "reason"];

pub(super) fn line(rule: &RuleRow, owners: &Owners) -> Vec<String> {
    let action = rule.action.name().to_owned();
    let priority = rule.priority.to_string();
    vec![
        subject_label(rule),
        action,
        scope_label(rule.scope.as_str()),
        priority,
        creator(rule, owners),
        utc_from_ms(rule.expires_ms),
        reason(rule),
    ]
}

pub(super) fn subject_label(rule: &RuleRow) -> String {
    if rule.action == RuleAction::Suspend {
        return "automatic rules".into();
    }
    format!("{} {}", rule.subject.kind.as_str(), rule.subject.value.as_str())
}

pub(super) fn scope_label(scope: &str) -> String {
    match scope {
        ALL_TENANTS => "all tenants".into(),
        path if path.contains('/') => format!("scope {path}"),
        tenant => format!("tenant {tenant}"),
    }
}

/// Names the score, the policy or the operator behind a rule.
pub(super) fn creator(rule: &RuleRow, owners: &Owners) -> String {
    match (rule.origin, rule.by) {
        (Origin::Score, _) => "the score of its subject".into(),
        (Origin::Policy, _) => {
            rule.cause.as_ref().map_or("a policy".into(), |cause| format!("policy {}", cause.policy))
        }
        (Origin::Requested, Some(kid)) => owners.name(kid),
        (Origin::Requested, None) => "an operator".into(),
    }
}

pub(super) fn reason(rule: &RuleRow) -> String {
    let text = String::from_utf8_lossy(rule.reason.as_slice());
    if rule.origin == Origin::Score { with_percent(&text) } else { text.into_owned() }
}

/// Rewrites the chain's `score 9639 of 10000, …` in the format of all other scores.
pub(super) fn with_percent(reason: &str) -> String {
    let parts = reason.strip_prefix("score ").and_then(|rest| rest.split_once(" of 10000"));
    match parts.map(|(score, rest)| (score.parse::<u16>(), rest)) {
        Some((Ok(score), rest)) => format!("score {}{rest}", format_bp(score)),
        _ => reason.to_owned(),
    }
}

pub(super) fn until(rule: &RuleRow, now_ms: u64) -> String {
    format!(
        "{} (in {})",
        utc_from_ms(rule.expires_ms),
        format_duration(rule.expires_ms.saturating_sub(now_ms))
    )
}
