//! Parses the subject and the scope of a `rule` command, and formats rules.

use clap::Args;
use cybermesh_answers::json::names::ruleaction;
use cybermesh_answers::{ms, pb};
use cybermesh_model::subject::Subject;
use cybermesh_operator::scope_label;
pub(crate) use cybermesh_operator::{creator, subject_label, summary};
use cybermesh_proto::scope::{is_scope, is_tenant};
use cybermesh_service::Failure;
use cybermesh_service::time::format_duration;

use super::person::{PERSON, PersonsArg};
use crate::terminal::answer::shown;

#[derive(Args)]
pub(crate) struct Target {
    /// An address, prefix or name.
    ///
    /// Examples: 10.0.0.5, 10.0.0.0/24, evil.example, `*.evil.example`.
    subject: String,
    /// The subject's kind: user, service, process, file or device.
    ///
    /// Not needed for addresses, prefixes or hosts.
    #[arg(long)]
    kind: Option<String>,
    #[command(flatten)]
    pub(crate) persons: PersonsArg,
}

impl Target {
    pub(crate) fn read(&self) -> Result<Subject, Failure> {
        parse_subject(&self.subject, self.kind.as_deref())
    }
}

/// Parses a subject. Without a `kind`, the subject is an address, a prefix, a host or
/// `person:NAME`.
pub(crate) fn parse_subject(text: &str, kind: Option<&str>) -> Result<Subject, Failure> {
    let guess = if text.starts_with(PERSON) { "user" } else { "" };
    let what = format!(
        "{text} is not a valid {}",
        kind.unwrap_or("address, prefix or host name")
    );
    cybermesh_answers::parse_subject(text, kind.unwrap_or(guess))
        .map_err(|_| Failure::usage(what, "correct the subject, or set its kind with --kind"))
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

/// Describes a rule with its scope and its priority.
pub(crate) fn describe_rule(rule: &pb::Rule) -> String {
    format!("{}, priority {}", summary(rule), rule.priority)
}

pub(crate) fn describe_switch(switch: &pb::Rule, as_of: Option<&pb::AsOf>) -> String {
    format!(
        "the kill switch for {}, until {}",
        scope_label(&switch.scope),
        until(switch, as_of)
    )
}

/// The columns of [`line()`].
pub(crate) const COLUMNS: [&str; 8] = [
    "subject",
    "action",
    "for",
    "priority",
    "made by",
    "until",
    "reason",
    "suspended for",
];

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

pub(crate) fn until(rule: &pb::Rule, as_of: Option<&pb::AsOf>) -> String {
    let left_ms = ms(rule.expires_at).saturating_sub(ms(as_of.and_then(|as_of| as_of.time)));
    format!(
        "{} (in {})",
        shown(rule.expires_at),
        format_duration(left_ms)
    )
}
