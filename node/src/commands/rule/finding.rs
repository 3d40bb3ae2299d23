//! Finds the event that a person most likely expected to block a subject, and says why it has not.

use cybermesh_answers::{ms, pb};
use cybermesh_client::Client;
use cybermesh_model::subject::Subject;
use cybermesh_operator::hint;
use cybermesh_proto::access::ALL_TENANTS;
use cybermesh_proto::scope::tenant_of;
use cybermesh_proto::{Digest, ItemId};

use crate::shared::agent_rows::title;
use crate::terminal::Answer;
use crate::terminal::answer::shown;

/// The search looks at the newest 20 findings, so that a later scan does not hide an exploit.
const FINDINGS_MAX: u32 = 20;
/// Severity 99 means "other", and must not outrank the others.
const SEVERITY_MAX: u32 = 6;

/// Adds the most severe recent finding. The node chooses it, so a failed query does not stop a
/// proven answer.
pub(super) async fn with_finding(
    answer: Answer,
    client: &mut Client,
    subject: &pb::Subject,
    scope: Option<&str>,
) -> Answer {
    // In these cases the answer already has its cause: an approval, a kill switch, or a scope
    // without policies.
    if !subject.pending_rules.is_empty()
        || !subject.other_rules.is_empty()
        || scope == Some(ALL_TENANTS)
    {
        return answer;
    }
    let Some(item) = explained_finding(client, subject, scope).await else {
        return answer;
    };
    // An event after the proven height may have made a rule since.
    if subject
        .as_of
        .as_ref()
        .is_none_or(|as_of| item.height > as_of.height)
    {
        return answer;
    }
    // An event from before the end of the last rule has had its effect, and a missing block is not
    // its failure.
    if ms(item.time) <= last_end_ms(subject) {
        return answer;
    }
    let Some((event, why)) = item.event.as_ref().zip(item.why_no_rule.as_ref()) else {
        return answer;
    };
    answer
        .field(
            "finding",
            format!(
                "{} at {} (event {:.16})",
                title(event),
                shown(event.created_at),
                event.id
            ),
        )
        .field("its effect", why)
}

/// Returns the time at which the subject's last rule has ended or was lifted, or 0.
fn last_end_ms(subject: &pb::Subject) -> u64 {
    let now_ms = ms(subject.as_of.as_ref().and_then(|as_of| as_of.time));
    let mut ends = Vec::new();
    for score in &subject.scores {
        ends.push(ms(score.counts_from));
        ends.extend(
            score
                .counts
                .iter()
                .map(|count| ms(count.last_rule_ended_at)),
        );
    }
    ends.into_iter()
        .filter(|end_ms| *end_ms <= now_ms)
        .max()
        .unwrap_or(0)
}

async fn explained_finding(
    client: &mut Client,
    subject: &pb::Subject,
    scope: Option<&str>,
) -> Option<pb::Item> {
    let tenant = scope
        .map(tenant_of)
        .filter(|tenant| *tenant != ALL_TENANTS)
        .unwrap_or_default()
        .to_owned();
    let pb::Subject { kind, value, .. } = subject.clone();
    let named = Subject::parse(&kind, &value)?;
    let filter = pb::Filter {
        tenant: tenant.clone(),
        kind,
        subject: value,
        findings: true,
        ..Default::default()
    };
    let request = pb::ListEventsRequest {
        filter: Some(filter),
        page_size: FINDINGS_MAX,
        ..Default::default()
    };
    let listed = hint(client.list_events(request)).await?.events;

    let severity = |item: &&pb::Item| {
        item.event
            .as_ref()
            .map(|event| event.severity_id)
            .filter(|id| *id <= SEVERITY_MAX)
    };
    let gravest = listed.iter().rev().max_by_key(severity)?;
    let item = hint(client.explain_event(ItemId(Digest::from_hex(&gravest.id)?))).await?;

    // A lying node could offer the event of another subject, or of a tenant with other policies.
    let event = item.event.as_ref()?;
    if !tenant.is_empty() && event.tenant != tenant {
        return None;
    }
    if named.finds(&Subject::parse(&event.entity_kind, &event.entity_value)?) {
        Some(item)
    } else {
        None
    }
}
