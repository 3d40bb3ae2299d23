//! Parses the subject of a `rule` command, and formats rules.

use std::time::Duration;

use clap::Args;
use cybermesh_client::{Client, ProvenRules};
use cybermesh_executor::rows::{Origin, RuleRow};
use cybermesh_executor::subject::Subject;
use cybermesh_executor::winner::ranked;
use cybermesh_proto::access::ALL_TENANTS;
use cybermesh_service::Failure;
use cybermesh_service::time::{format_duration, utc_from_ms};
use tokio::time::timeout;

/// A hint delays an operator's request by at most 5 s, however many rules the chain has.
const HINT_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Args)]
pub(super) struct Target {
    /// The subject, such as 10.0.0.5, 10.0.0.0/24 or evil.example.
    subject: String,
    /// The kind of the subject: user, service, process, file or device. Addresses, prefixes and hosts need no
    /// --kind.
    #[arg(long)]
    kind: Option<String>,
}

impl Target {
    pub(super) fn read(&self) -> Result<Subject, Failure> {
        let text = self.subject.as_str();
        let guess = if text.contains('/') { "cidr" } else { "host" };
        let subject = Subject::parse(self.kind.as_deref().unwrap_or(guess), text);
        subject.ok_or_else(|| {
            let kind = self.kind.as_deref().unwrap_or("address, prefix or host name");
            Failure::usage(
                format!("{text} is not a valid {kind}"),
                "correct the subject, or set its kind with --kind",
            )
        })
    }
}

/// Names the tenants for which no rule is missing from a list.
pub(super) fn complete_for(list: &ProvenRules) -> String {
    match list.tenants.as_slice() {
        _ if list.has_every_tenant => "every tenant".into(),
        [] => "the scope *".into(),
        [tenant] => format!("tenant {tenant}"),
        tenants => format!("tenants {}", tenants.join(", ")),
    }
}

/// Describes the strongest of the `wanted` rules that cover a subject in a scope. The text is only a hint, so a failed query
/// gives `None` and does not stop the operator's command.
pub(super) async fn strongest(
    client: &mut Client,
    subject: &Subject,
    scope: &str,
    wanted: impl Fn(&RuleRow) -> bool,
) -> Option<String> {
    // The scope `*` meets the rules of every tenant.
    let tenant = if scope == ALL_TENANTS { None } else { Some(scope) };
    let list = timeout(HINT_TIMEOUT, client.rules(tenant)).await.ok()?.ok()?;
    let rules = list.matching(subject).filter(|rule| wanted(rule));
    let rule = *ranked(rules, tenant, list.decision.time_us.get() / 1000).first()?;
    let scope_label = scope_label(rule.scope.as_str());
    Some(format!(
        "{} {}, for {scope_label}, priority {}",
        rule.action.name(),
        subject_label(rule),
        rule.priority
    ))
}

pub(super) fn line(rule: &RuleRow) -> Vec<String> {
    let action = rule.action.name().to_owned();
    let priority = rule.priority.to_string();
    vec![
        subject_label(rule),
        action,
        scope_label(rule.scope.as_str()),
        priority,
        creator(rule),
        utc_from_ms(rule.expires_ms),
        reason(rule),
    ]
}

pub(super) fn subject_label(rule: &RuleRow) -> String {
    format!("{} {}", rule.subject.kind.as_str(), rule.subject.value.as_str())
}

pub(super) fn scope_label(scope: &str) -> String {
    if scope == "*" { "all tenants".into() } else { format!("tenant {scope}") }
}

pub(super) fn creator(rule: &RuleRow) -> String {
    match (rule.origin, rule.by) {
        (Origin::Automatic, _) => "the score of its subject".into(),
        (Origin::Requested, Some(kid)) => {
            format!("operator {}", kid.to_string().chars().take(16).collect::<String>())
        }
        (Origin::Requested, None) => "an operator".into(),
    }
}

pub(super) fn reason(rule: &RuleRow) -> String {
    String::from_utf8_lossy(rule.reason.as_slice()).into_owned()
}

pub(super) fn until(rule: &RuleRow, now_ms: u64) -> String {
    format!(
        "{} (in {})",
        utc_from_ms(rule.expires_ms),
        format_duration(rule.expires_ms.saturating_sub(now_ms))
    )
}
