//! `cybermesh rule history`: each change of a rule or proposal, with the person or policy behind it.

use clap::Args;
use cybermesh_api::pb;
use cybermesh_client::Client;
use cybermesh_executor::history::ChangeKind;
use cybermesh_executor::rows::{Held, RuleRow, decode};
use cybermesh_executor::subject::Subject;
use cybermesh_proto::Digest;
use cybermesh_proto::access::ALL_TENANTS;
use cybermesh_proto::consensus::Decision;
use cybermesh_proto::scope::{binds, tenant_of};
use cybermesh_service::Failure;
use cybermesh_service::process::block_on;
use cybermesh_service::time::utc_from_ms;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::filter::{Paging, Range, with_completeness, with_kind, with_next};
use super::found::invalid;
use crate::cli::nodes::NodeArgs;
use crate::cli::output::{Answer, Format, plural};
use crate::cli::person::PersonsArg;
use crate::cli::rows::Owners;
use crate::cli::rule_rows::{
    HINT_TIMEOUT, creator, parse_subject, reason, scope_label, subject_label, summary,
};
use crate::cli::table::Table;

const SHOWN: [&str; 8] = ["time", "change", "action", "subject", "for", "by", "until", "reason"];
const EXPORTED: [&str; 6] = ["scope", "origin", "held", "event", "rests on", "height"];

#[derive(Args)]
pub(in crate::cli) struct History {
    /// The subject, such as 10.0.0.5, 10.0.0.0/24 or evil.example. Without one, the list has the changes of all rules.
    subject: Option<String>,
    /// The kind of the subject, such as user. Addresses, prefixes and hosts need no --kind.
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

/// A change as a node reports it.
struct Change {
    reported: pb::RuleChange,
    kind: ChangeKind,
    rule: RuleRow,
    held: Option<Held>,
}

impl Change {
    fn decode(reported: pb::RuleChange) -> Option<Self> {
        let kind = ChangeKind::try_from(u8::try_from(reported.change).ok()?).ok()?;
        let held = match u8::try_from(reported.held).ok()? {
            0 => None,
            number => Some(Held::try_from(number).ok()?),
        };
        Some(Self { kind, held, rule: decode(&[], &reported.rule).ok()?, reported })
    }

    /// Names the person, the policy or the score. An expiry has no author.
    fn by(&self) -> Option<String> {
        match self.kind {
            ChangeKind::Expired => None,
            _ if self.reported.by.is_empty() => Some(creator(&self.rule, &Owners::default())),
            _ => Some(self.reported.by.clone()),
        }
    }

    fn row(&self) -> Vec<Value> {
        let Self { reported, kind, rule, held } = self;
        let lift = if *held == Some(Held::Lift) { "lift " } else { "" };
        let is_in_force = matches!(kind, ChangeKind::Made | ChangeKind::Renewed);
        let why = match (kind, held) {
            (ChangeKind::Proposed, Some(held)) => format!("{}: {}", held.name(), reason(rule)),
            (ChangeKind::Expired, Some(_)) => "the proposal got no approval".into(),
            (ChangeKind::Expired, None) => "its time is over".into(),
            _ => reason(rule),
        };
        vec![
            json!(utc_from_ms(reported.time_ms)),
            json!(kind.name()),
            json!(format!("{lift}{}", rule.action.name())),
            json!(subject_label(rule)),
            json!(scope_label(rule.scope.as_str())),
            json!(self.by()),
            json!(is_in_force.then(|| utc_from_ms(rule.expires_ms))),
            json!(why),
            json!(rule.scope.as_str()),
            json!(rule.origin.name()),
            json!(held.map(Held::name)),
            json!(Digest::from_slice(&reported.event).map(|id| id.to_string())),
            rule.rests_on.iter().map(ToString::to_string).collect(),
            json!(reported.height),
        ]
    }
}

fn decode_page(client: &Client, changes: Vec<pb::RuleChange>) -> Result<Vec<Change>, Failure> {
    let changes: Option<_> = changes.into_iter().map(Change::decode).collect();
    changes.ok_or_else(|| invalid(client, "a listed change of a rule cannot be decoded"))
}

fn request_about(subject: &Subject) -> pb::RuleHistoryRequest {
    pb::RuleHistoryRequest {
        kind: subject.kind.to_string(),
        value: subject.value.to_string(),
        ..Default::default()
    }
}

pub(in crate::cli) fn run(arguments: &History, format: Format) -> Result<Answer, Failure> {
    let History { subject, kind, range, paging, persons, nodes } = arguments;
    let subject = subject.as_deref().map(|text| parse_subject(text, kind.as_deref())).transpose()?;
    let subject =
        subject.map(|subject| persons.subject(subject, range.tenant.as_deref(), None)).transpose()?;
    let pb::Filter { since_ms, until_ms, tenant, .. } = range.filter()?;
    let about = subject.as_ref().map(request_about).unwrap_or_default();
    let request = pb::RuleHistoryRequest { since_ms, until_ms, tenant, ..about };
    let cluster = nodes.find()?;
    block_on(async {
        let mut client = cluster.client().await?;
        let mut table = Table::new("changes", &SHOWN, &EXPORTED, Vec::new());
        let mut searched = None;
        let page = async |from, limit| {
            let reply =
                client.rule_history(pb::RuleHistoryRequest { from, limit, ..request.clone() }).await?;
            searched = searched.or(reply.searched);
            let changes = decode_page(&client, reply.changes)?;
            table.add_page(changes.iter().map(Change::row).collect(), format)?;
            Ok((changes.len(), reply.next))
        };
        let (count, next) = paging.read(page).await?;
        let about =
            subject.map(|subject| format!(" about {} {}", subject.kind, subject.value)).unwrap_or_default();
        let answer = Answer::new(format!("{} of rules{about}, newest first", plural(count, "change")))
            .field_as("proven", "nothing; `rule explain` proves what is in force now", false);
        let answer = with_kind(answer, &request.kind, count);
        Ok(with_next(with_completeness(answer, client.name(), searched), &next).list(table))
    })
}

/// Tells how the subject's last block in a scope has ended, up to a decision. The text is only a hint, so a failed query
/// gives `None` and does not stop a proven answer.
pub(in crate::cli) async fn last_ending(
    client: &mut Client,
    subject: &Subject,
    scope: Option<&str>,
    decision: &Decision,
) -> Option<String> {
    let tenant = scope.map(tenant_of).filter(|tenant| *tenant != ALL_TENANTS).unwrap_or_default().to_owned();
    let request = pb::RuleHistoryRequest { tenant, ..request_about(subject) };
    let reply = timeout(HINT_TIMEOUT, client.rule_history(request)).await.ok()?.ok()?;
    let is_ending = |change: &Change| {
        matches!(change.kind, ChangeKind::Lifted | ChangeKind::Expired)
            && change.held.is_none()
            && change.rule.action.blocks()
            && change.reported.height <= decision.height.get()
            && scope.is_none_or(|scope| binds(change.rule.scope.as_str(), scope))
    };
    let last = decode_page(client, reply.changes).ok()?.into_iter().find(is_ending)?;
    let time = utc_from_ms(last.reported.time_ms);
    let ending = match last.by() {
        Some(by) => format!("lifted by {by} at {time}: {}", reason(&last.rule)),
        None => format!("expired at {time}"),
    };
    Some(format!("{}; {ending} (the word of {})", summary(&last.rule), client.name()))
}
