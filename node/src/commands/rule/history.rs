//! `cybermesh rule history`: each change of a rule or pending rule, with the person or policy
//! behind it.

use clap::Args;
use cybermesh_answers::json::names::{change, ruleaction, ruleorigin};
use cybermesh_answers::{optional, pb, plural};
use cybermesh_client::Client;
use cybermesh_model::rows::Held;
use cybermesh_operator::{hint, scope_label};
use cybermesh_proto::access::ALL_TENANTS;
use cybermesh_proto::scope::{binds, tenant_of};
use cybermesh_service::Failure;
use serde_json::{Value, json};

use crate::shared::filter::{
    Paging, Range, Sources, cover, with_completeness, with_kind, with_next,
};
use crate::shared::nodes::NodeArgs;
use crate::shared::person::PersonsArg;
use crate::shared::rule_rows::{creator, parse_subject, subject_label, summary};
use crate::terminal::answer::shown;
use crate::terminal::table::Table;
use crate::terminal::{Answer, Format};

const SHOWN: [&str; 8] = [
    "time", "change", "action", "subject", "for", "by", "until", "reason",
];
const EXPORTED: [&str; 6] = ["scope", "origin", "held", "event", "rests on", "height"];

#[derive(Args)]
pub(super) struct History {
    /// An address, prefix or name.
    ///
    /// If omitted, changes to all rules are listed.
    subject: Option<String>,
    /// The subject's kind, such as user.
    ///
    /// Not needed for addresses, prefixes or hosts.
    #[arg(long, requires = "subject")]
    kind: Option<String>,
    #[command(flatten)]
    range: Range,
    #[command(flatten)]
    paging: Paging,
    #[command(flatten)]
    persons: PersonsArg,
    #[command(flatten)]
    nodes: NodeArgs,
}

/// Names the person or the policy behind a change. An expiry has none, and only administrators
/// start a review.
fn by(change: &pb::RuleChange, rule: &pb::Rule) -> Option<String> {
    match (change.change(), &change.by) {
        (pb::Change::Expired, _) => None,
        (_, Some(person)) => Some(person.clone()),
        // A partner's withdrawal also ends a shared rule.
        (pb::Change::Lifted, None) if rule.origin() == pb::RuleOrigin::Shared => {
            Some("the cluster".into())
        }
        (pb::Change::Lifted, None) => Some("the administrators".into()),
        (_, None) => Some(creator(rule)),
    }
}

fn row(changed: &pb::RuleChange) -> Vec<Value> {
    let rule = &changed.rule.clone().unwrap_or_default();
    let lift = if changed.held() == Held::Lift.name() {
        "lift "
    } else {
        ""
    };
    let is_active = matches!(changed.change(), pb::Change::Made | pb::Change::Renewed);
    let why = match (changed.change(), &changed.held) {
        (pb::Change::Proposed, Some(held)) => format!("{held}: {}", rule.reason),
        (pb::Change::Expired, Some(_)) => "the pending rule got no approval".into(),
        (pb::Change::Expired, None) => "its time is over".into(),
        _ => rule.reason.clone(),
    };

    vec![
        json!(changed.time),
        json!(change::of(changed.change)),
        json!(format!("{lift}{}", ruleaction::of(rule.action))),
        json!(subject_label(rule)),
        json!(scope_label(&rule.scope)),
        json!(by(changed, rule)),
        json!(rule.expires_at.filter(|_| is_active)),
        json!(why),
        json!(rule.scope),
        json!(ruleorigin::of(rule.origin)),
        json!(changed.held),
        json!(changed.event),
        json!(rule.rests_on),
        json!(changed.height),
    ]
}

pub(super) async fn run(arguments: &History, format: Format) -> Result<Answer, Failure> {
    let History {
        subject,
        kind,
        range,
        paging,
        persons,
        nodes,
    } = arguments;
    let pb::Filter {
        since,
        until,
        tenant,
        ..
    } = range.filter()?;
    let mut request = pb::ListRuleChangesRequest {
        since,
        until,
        tenant,
        ..Default::default()
    };
    let mut about = String::new();
    if let Some(text) = subject {
        let subject = persons.subject(
            parse_subject(text, kind.as_deref())?,
            range.tenant.as_deref(),
            None,
        )?;
        request.kind = subject.kind.to_string();
        request.subject = subject.value.to_string();
        about = format!(" about {subject}");
    }

    let cluster = nodes.find()?;
    let mut sources = Sources::default();
    let mut table = Table::new("changes", &SHOWN, &EXPORTED, Vec::new());
    let mut as_of = None;
    let page = async |page_token, page_size| {
        let request = pb::ListRuleChangesRequest {
            page_token,
            page_size,
            ..request.clone()
        };
        let page = sources
            .read(&cluster, async |client| {
                Ok(client.list_rule_changes(request.clone()).await?)
            })
            .await?;
        cover(&mut as_of, page.as_of);
        table.add_page(
            page.changes
                .iter()
                .map(|change| (json!(change), row(change)))
                .collect(),
            format,
        )?;
        Ok((page.changes.len(), page.next_page_token.unwrap_or_default()))
    };
    let (count, next) = paging.read(page).await?;

    let answer = Answer::new(format!(
        "{} of rules{about}, newest first",
        plural(count, "change")
    ))
    .field(
        "proven",
        "nothing; `rule explain` proves what is active now",
    );
    let answer = with_kind(answer, &request.kind, count);
    let answer = with_completeness(answer, &sources, as_of.as_ref());
    let list = pb::RuleChangeList {
        changes: Vec::new(),
        next_page_token: optional(&next),
        as_of,
    };
    Ok(with_next(answer, list.next_page_token.as_ref())
        .list(table)
        .of(&list))
}

/// Tells how the subject's last block in a scope has ended, up to a decision. The text is only a
/// hint, so a failed query gives `None` and does not stop a proven answer.
pub(super) async fn last_ending(
    client: &Client,
    subject: &pb::Subject,
    scope: Option<&str>,
) -> Option<String> {
    let tenant = scope
        .map(tenant_of)
        .filter(|tenant| *tenant != ALL_TENANTS)
        .unwrap_or_default()
        .to_owned();
    let pb::Subject {
        kind, value, as_of, ..
    } = subject.clone();
    let request = pb::ListRuleChangesRequest {
        tenant,
        kind,
        subject: value,
        ..Default::default()
    };
    let changes = hint(client.list_rule_changes(request)).await?.changes;

    let height = as_of?.height;
    let mut changes = changes
        .iter()
        .filter_map(|change| Some((change, change.rule.as_ref()?)));
    let (last, rule) = changes.find(|(change, rule)| {
        matches!(change.change(), pb::Change::Lifted | pb::Change::Expired)
            && change.held.is_none()
            && matches!(
                rule.action(),
                pb::RuleAction::Deny | pb::RuleAction::Quarantine
            )
            && change.height <= height
            && scope.is_none_or(|scope| binds(&rule.scope, scope))
    })?;

    let ending = match by(last, rule) {
        Some(by) => format!("lifted by {by} at {}: {}", shown(last.time), rule.reason),
        None => format!("expired at {}", shown(last.time)),
    };
    Some(format!(
        "{}; {ending} (reported by {}, and not verified)",
        summary(rule),
        client.name()
    ))
}
