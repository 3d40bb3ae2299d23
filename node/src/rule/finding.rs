//! Finds the event that a person most likely expected to block a subject, and says why it has not.

use cybermesh_answers::pb;
use cybermesh_client::Client;
use cybermesh_client::operator::hint;
use cybermesh_model::subject::Subject;
use cybermesh_proto::access::ALL_TENANTS;
use cybermesh_proto::scope::tenant_of;
use cybermesh_proto::{Digest, ItemId};
use cybermesh_terminal::Answer;
use cybermesh_terminal::answer::shown;

use crate::shared::agent_rows::title;

/// The search looks at the newest 20 findings, so that a later scan does not hide an exploit.
const FINDINGS_MAX: u32 = 20;
/// Severity 99 means "other", and must not outrank the others.
const SEVERITY_MAX: u32 = 6;

/// Adds the most severe recent finding. The node chooses it, so a failed query does not stop a proven answer.
pub(super) async fn with_finding(
    answer: Answer,
    client: &mut Client,
    subject: &pb::Subject,
    scope: Option<&str>,
) -> Answer {
    let Some(item) = explained_finding(client, subject, scope).await else { return answer };
    let Some((event, why)) = item.event.as_ref().zip(item.why_no_rule.as_ref()) else { return answer };
    answer
        .field("finding", format!("{} at {} (event {:.16})", title(event), shown(event.created_at), event.id))
        .field("its effect", why)
}

async fn explained_finding(
    client: &mut Client,
    subject: &pb::Subject,
    scope: Option<&str>,
) -> Option<pb::Item> {
    let tenant = scope.map(tenant_of).filter(|tenant| *tenant != ALL_TENANTS).unwrap_or_default().to_owned();
    let pb::Subject { kind, value, .. } = subject.clone();
    let named = Subject::parse(&kind, &value)?;
    let filter = pb::Filter { tenant, kind, subject: value, findings: true, ..Default::default() };
    let request =
        pb::ListEventsRequest { filter: Some(filter), page_size: FINDINGS_MAX, ..Default::default() };
    let listed = hint(client.list_events(request)).await?.events;

    let severity = |item: &&pb::Item| {
        item.event.as_ref().map(|event| event.severity_id).filter(|id| *id <= SEVERITY_MAX)
    };
    let gravest = listed.iter().rev().max_by_key(severity)?;
    let item = hint(client.explain_event(ItemId(Digest::from_hex(&gravest.id)?))).await?;

    // A lying node could offer the event of another subject.
    let event = item.event.as_ref()?;
    if named.finds(&Subject::parse(&event.entity_kind, &event.entity_value)?) { Some(item) } else { None }
}
