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
pub(crate) async fn with_finding(
    answer: Answer,
    client: &mut Client,
    subject: &pb::Subject,
    scope: Option<&str>,
) -> Answer {
    // A scope without policies has no findings.
    if has_cause(subject) || scope == Some(ALL_TENANTS) {
        return answer;
    }
    let Some(item) = explained_finding(client, subject, scope).await else {
        return answer;
    };
    if !is_current(&item, subject) {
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

/// Adds whether the subject of a finding is blocked now, and why.
pub(crate) async fn with_standing(
    answer: Answer,
    client: &mut Client,
    finding: &pb::Item,
    subject: &pb::Subject,
) -> Answer {
    let answer = answer
        .field("now", &subject.summary)
        .field("why", &subject.why);
    let Some(id) = Digest::from_hex(&finding.id) else {
        return answer;
    };
    if subject.rule.is_some() || has_cause(subject) || !is_current(finding, subject) {
        return answer;
    }
    let explained = hint(client.explain_event(ItemId(id))).await;
    answer.optional("its effect", explained.and_then(|item| item.why_no_rule))
}

/// Returns whether the answer already says why no rule wins: an approval or a kill switch.
fn has_cause(subject: &pb::Subject) -> bool {
    !subject.pending_rules.is_empty() || !subject.other_rules.is_empty()
}

/// Returns whether a finding can explain the subject's state. One after the proven height may have
/// made a rule since, and one from before the end of the last rule has had its effect.
fn is_current(finding: &pb::Item, subject: &pb::Subject) -> bool {
    let as_of = subject.as_of.as_ref();
    as_of.is_some_and(|as_of| finding.height <= as_of.height)
        && ms(finding.time) > last_end_ms(subject)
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
