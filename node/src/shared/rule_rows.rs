//! Parses the subject and the scope of a `rule` command, and formats rules.

use std::time::Duration;

use clap::Args;
use cybermesh_answers::json::names::ruleaction;
use cybermesh_answers::{ms, pb};
use cybermesh_client::Client;
use cybermesh_model::rows::{RuleAction, RuleRow};
use cybermesh_model::subject::Subject;
use cybermesh_model::winner::{matches, ranked};
use cybermesh_proto::access::ALL_TENANTS;
use cybermesh_proto::scope::{binds, is_scope, is_tenant};
use cybermesh_service::Failure;
use cybermesh_service::time::format_duration;
use cybermesh_terminal::answer::shown;
use tokio::time::timeout;

use super::person::{PERSON, PersonsArg};

/// A hint delays an operator's request by at most 5 s, however many rules the chain has.
pub(crate) const HINT_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Args)]
pub(crate) struct Target {
    /// The subject, such as 10.0.0.5, 10.0.0.0/24, evil.example or `*.evil.example`.
    subject: String,
    /// The kind of the subject: user, service, process, file or device. Addresses, prefixes and hosts need no
    /// --kind.
    #[arg(long)]
    kind: Option<String>,
    #[command(flatten)]
    pub(crate) persons: PersonsArg,
}

impl Target {
    pub(crate) fn read(&self) -> Result<Subject, Failure> {
        parse_subject(&self.subject, self.kind.as_deref())
    }

    /// Reads the subject, and puts the pseudonym in place of a person's name.
    pub(crate) fn find(&self, scope: Option<&str>) -> Result<Subject, Failure> {
        self.persons.subject(self.read()?, scope, None)
    }
}

/// Parses a subject. Without a `kind`, the subject is an address, a prefix, a host or `person:NAME`.
pub(crate) fn parse_subject(text: &str, kind: Option<&str>) -> Result<Subject, Failure> {
    let guess = if text.starts_with(PERSON) { "user" } else { "" };
    cybermesh_answers::parse_subject(text, kind.unwrap_or(guess)).map_err(|_| {
        let kind = kind.unwrap_or("address, prefix or host name");
        Failure::usage(
            format!("{text} is not a valid {kind}"),
            "correct the subject, or set its kind with --kind",
        )
    })
}

/// Parses the value of `--scope`.
pub(crate) fn parse_scope(text: &str) -> Result<String, &'static str> {
    if is_scope(text) {
        return Ok(text.to_owned());
    }
    Err(
        "write `*`, a tenant, or a path such as acme/edge, with at most 8 segments of letters, digits, `.`, `_` and `-`",
    )
}

/// Parses the name of one tenant.
pub(crate) fn parse_one_tenant(text: &str) -> Result<String, &'static str> {
    if is_tenant(text) {
        return Ok(text.to_owned());
    }
    Err("a tenant's name has 1 to 64 printable ASCII characters, contains no `/`, and is not `*`")
}

/// Returns the question about a subject in a scope.
pub(crate) fn about(subject: &Subject, scope: Option<&str>) -> pb::GetSubjectRequest {
    let tenant = scope.unwrap_or_default().into();
    pb::GetSubjectRequest {
        tenant,
        subject: subject.value.to_string(),
        kind: subject.kind.to_string(),
        ..Default::default()
    }
}

/// Returns the strongest of the `wanted` rules that cover a subject in a scope. The result is only a hint, so a failed query
/// gives `None` and does not stop the operator's command.
pub(crate) async fn strongest(
    client: &mut Client,
    subject: &Subject,
    scope: &str,
    wanted: impl Fn(&RuleRow) -> bool,
) -> Option<RuleRow> {
    // The scope `*` meets the rules of every tenant.
    let path = if scope == ALL_TENANTS { None } else { Some(scope) };
    let found = client.read(|state| {
        let rules = state.rules(path, &|rule| {
            matches(rule, subject) && (rule.action == RuleAction::Suspend || wanted(rule))
        })?;
        Ok(ranked(&rules, path, state.now_ms).first().copied().cloned())
    });
    timeout(HINT_TIMEOUT, found).await.ok()?.ok()?
}

/// Returns whether a scope provably binds no agent. The result is only a hint, like that of [`strongest`].
pub(crate) async fn binds_no_agent(client: &mut Client, scope: &str) -> bool {
    let first =
        client.ask(pb::ListAgentsRequest { tenant: scope.into(), page_size: 1, ..Default::default() });
    matches!(timeout(HINT_TIMEOUT, first).await, Ok(Ok(list)) if list.agents.is_empty())
}

/// Describes a kill switch of a wider scope that also binds `scope`. The text is only a hint.
pub(crate) async fn wider_switch(client: &mut Client, scope: &str) -> Option<String> {
    let first = client.ask(pb::ListRulesRequest { tenant: scope.into(), page_size: 1, ..Default::default() });
    let list = timeout(HINT_TIMEOUT, first).await.ok()?.ok()?;
    let switch =
        list.kill_switches.iter().find(|switch| switch.scope != scope && binds(&switch.scope, scope))?;
    Some(describe_switch(switch, list.as_of.as_ref()))
}

/// Describes a rule with its scope.
pub(crate) fn summary(rule: &pb::Rule) -> String {
    format!("{} {}, for {}", ruleaction::of(rule.action), subject_label(rule), scope_label(&rule.scope))
}

/// Describes a rule with its scope and its priority.
pub(crate) fn describe_rule(rule: &pb::Rule) -> String {
    format!("{}, priority {}", summary(rule), rule.priority)
}

pub(crate) fn describe_switch(switch: &pb::Rule, as_of: Option<&pb::AsOf>) -> String {
    format!("the kill switch for {}, until {}", scope_label(&switch.scope), until(switch, as_of))
}

/// The columns of [`line()`].
pub(crate) const COLUMNS: [&str; 8] =
    ["subject", "action", "for", "priority", "made by", "until", "reason", "suspended for"];

pub(crate) fn line(rule: &pb::Rule) -> Vec<String> {
    vec![
        subject_label(rule),
        ruleaction::of(rule.action).into(),
        scope_label(&rule.scope),
        rule.priority.to_string(),
        creator(rule),
        shown(rule.expires_at),
        rule.reason.clone(),
        rule.suspended_for.join(", "),
    ]
}

pub(crate) fn subject_label(rule: &pb::Rule) -> String {
    if rule.action() == pb::RuleAction::Suspend {
        return "automatic rules".into();
    }
    format!("{} {}", rule.kind, rule.value)
}

pub(crate) fn scope_label(scope: &str) -> String {
    match scope {
        ALL_TENANTS => "all tenants".into(),
        path if path.contains('/') => format!("scope {path}"),
        tenant => format!("tenant {tenant}"),
    }
}

/// Names the policy, the list, the partners or the operator behind a rule.
pub(crate) fn creator(rule: &pb::Rule) -> String {
    match (rule.origin(), &rule.cause, &rule.by) {
        (pb::RuleOrigin::Policy, Some(cause), _) => format!("policy {}", cause.policy),
        (pb::RuleOrigin::Policy, None, _) => "a policy".into(),
        (pb::RuleOrigin::List, ..) => format!("list {}", rule.list()),
        (pb::RuleOrigin::Shared, Some(cause), _) => format!("partners {}", cause.partners.join(", ")),
        (.., Some(kid)) => rule.by_name.clone().unwrap_or_else(|| format!("key {kid:.16}")),
        (.., None) => "an operator".into(),
    }
}

pub(crate) fn until(rule: &pb::Rule, as_of: Option<&pb::AsOf>) -> String {
    let left_ms = ms(rule.expires_at).saturating_sub(ms(as_of.and_then(|as_of| as_of.time)));
    format!("{} (in {})", shown(rule.expires_at), format_duration(left_ms))
}
