//! Applies the policies of a tenant to one event. See `docs/spec/effects.md`, section 11.

use std::collections::BTreeSet;
use std::sync::Arc;

use cybermesh_model::active_policies::ActivePolicies;
use cybermesh_model::policy::{Action, Clause, Quota};
use cybermesh_model::rows::{Activity, Conduct, Meter, ProducerId, Usage, keys};
use cybermesh_model::subject::Subject;
use cybermesh_model::view::Result;
use cybermesh_proto::event_type::{PERSON_ERASE, PROPOSAL, is_evidence, is_reserved};
use smallvec::SmallVec;

use super::counting::{Counting, Match};
use crate::context::decoded::DecodedEvent;
use crate::context::state::SlotIndex;
use crate::context::{BlockContext, EventContext, ProducerEntry};
use crate::rules::subject;

/// The policies as they concern one key. Only a transaction of the administrators changes policies
/// or groups, so this value holds for a whole bundle.
pub(crate) struct KeyPolicies {
    active: Arc<ActivePolicies>,
    /// The clauses that an event of the key can match.
    candidates: Vec<Candidate>,
    default_quota: Quota,
    /// The key's track record.
    conduct: SlotIndex,
}

/// A clause whose condition does not rule out the key's groups.
struct Candidate {
    /// The index among the active policies.
    policy: usize,
    /// The position of the clause in its policy.
    position: u8,
    /// The row that counts the policy's matches.
    activity: SlotIndex,
}

impl KeyPolicies {
    pub(crate) fn look_up(ctx: &mut BlockContext<'_>, producer: &ProducerEntry) -> Result<Self> {
        let tenant = producer.tenant.as_str();
        let active = ctx.active_policies(tenant)?;

        let mut candidates = Vec::new();
        for (policy, running) in active.policies.iter().enumerate() {
            let clauses = running.policy().clauses.iter().zip(0..);
            let mut admitted = clauses
                .filter(|(clause, _)| clause.condition.admits(&producer.groups))
                .peekable();
            if admitted.peek().is_none() {
                continue;
            }

            let activity = ctx
                .state
                .locate::<Activity>(&keys::activity(tenant, &running.policy().id))?;
            for (_, position) in admitted {
                candidates.push(Candidate {
                    policy,
                    position,
                    activity,
                });
            }
        }

        Ok(Self {
            active,
            candidates,
            default_quota: ctx.parameters.default_quota(producer.role),
            conduct: ctx.state.locate::<Conduct>(&producer.conduct_key)?,
        })
    }

    /// Returns the candidates that pass a test, in the order of the policies and their clauses.
    fn matching(&self, matches: impl Fn(&Clause) -> bool) -> SmallVec<[Match<'_>; 4]> {
        let mut matched = SmallVec::new();
        for &Candidate {
            policy,
            position,
            activity,
        } in &self.candidates
        {
            if let Some(running) = self.active.policies.get(policy)
                && let Some(clause) = running.policy().clauses.get(usize::from(position))
                && matches(clause)
            {
                matched.push(Match {
                    running,
                    clause,
                    position,
                    activity,
                });
            }
        }
        matched
    }
}

/// Charges an event that has used its sequence number to its quotas. The executor only counts, and
/// admission enforces the limits.
pub(crate) fn charge(
    ctx: &mut BlockContext<'_>,
    policies: &KeyPolicies,
    producer: &ProducerEntry,
    DecodedEvent { signed, subject }: DecodedEvent<'_>,
    size: u64,
) -> Result<()> {
    let now_ms = ctx.now_ms;
    let facts = producer.facts(signed, subject);
    let is_command = is_reserved(&signed.event().r#type);
    let KeyPolicies {
        active,
        default_quota,
        ..
    } = policies;
    for (account, quota) in active.quotas(
        default_quota,
        &facts,
        (producer.kid, producer.role),
        is_command,
    ) {
        if quota.events.is_none() && quota.bytes.is_none() {
            continue;
        }

        let key = keys::usage(producer.tenant.as_str(), &account);
        let slot = ctx.state.locate::<Usage>(&key)?;
        let stored = ctx.state.usage.at(slot);
        let stored_events = stored.and_then(|usage| usage.events);
        let stored_bytes = stored.and_then(|usage| usage.bytes);

        let events = quota
            .events
            .map(|rate| Meter::of(rate, stored_events).charged(1, now_ms));
        let bytes = quota
            .bytes
            .map(|rate| Meter::of(rate, stored_bytes).charged(size, now_ms));
        let usage = Usage {
            account,
            events,
            bytes,
        };
        ctx.state.usage.set(slot, Some(usage));
    }
    Ok(())
}

/// Applies the clauses to a finding or to evidence. Returns the message of a clause that rejects
/// the event.
pub(crate) fn judge(
    ctx: &mut BlockContext<'_>,
    policies: &KeyPolicies,
    input: &EventContext<'_>,
) -> Result<Option<String>> {
    let producer = input.producer;
    let tenant = producer.tenant.as_str();
    let active = &*policies.active;
    let mut facts = producer.facts(input.signed, Some(input.subject));

    // The filters, `reject` and `ignore`, come first, because they decide whether the event may
    // change the score. The first `reject` ends the event, and only its match is recorded.
    let filters = policies.matching(|clause| clause.action.is_filter() && clause.matches(&facts));
    if let Some(denial) = filters.iter().find(|matched| matched.does(Action::Reject)) {
        record_match(ctx, denial);
        return Ok(Some(denial.running.denial(denial.clause)));
    }

    let new_key = Conduct::default();
    let conduct = ctx.state.conduct.at(policies.conduct).unwrap_or(&new_key);
    let is_quarantined = conduct.quarantined;
    facts.conduct_bp = conduct.bp(ctx.now_ms);

    let slot = subject::locate_for_event(ctx, input)?;
    let owners_entry = subject::sift(ctx, slot, producer.owner.as_str())?;

    // An event that is not heard still matches clauses, but adds to no score and no counter.
    let event_type = input.signed.event().r#type.as_str();
    let is_heard = !is_quarantined && can_be_heard(ctx, slot, input);

    // A proposal only asks for an approval, so it adds to no score. Nor does the finding of a host
    // key, because one host would then move the score for all.
    let is_proposal = event_type == PROPOSAL;
    let is_ignored = is_proposal
        || producer.host.is_some()
        || filters.iter().any(|matched| matched.does(Action::Ignore));
    if is_heard && !is_ignored && !is_evidence(event_type) {
        subject::add(ctx, slot, input, owners_entry.as_ref(), facts.conduct_bp);
    }

    // The other clauses see the score with this event in it.
    if let Some(row) = ctx.state.subjects.at(slot) {
        facts.score = row.score(ctx.now_ms, &ctx.parameters);
    }

    let mut others =
        policies.matching(|clause| !clause.action.is_filter() && clause.matches(&facts));
    for matched in filters.iter().chain(&others) {
        record_match(ctx, matched);
    }

    if is_ignored {
        // An ignored event may be forged, and must not turn the findings of others into a rule.
        others.retain(|matched| !matched.clause.reads_score());
    }
    if is_proposal {
        // A detector that asks for an approval must get no rule without one, whatever a clause's
        // condition overlooks.
        others.retain(|matched| matched.clause.action == Action::Propose);
    }
    if !is_heard || others.is_empty() || is_spared(ctx, active, slot, input.subject) {
        return Ok(None);
    }

    let mut counting = Counting {
        input,
        facts: &facts,
        active,
        scope: tenant,
        slot,
        tenant_slot: slot,
        cited: BTreeSet::new(),
    };
    match &producer.host {
        Some(host) => counting.count_for_host(ctx, host, &others)?,
        None => {
            for matched in &others {
                counting.count(ctx, matched)?;
            }
        }
    }

    // Each cited key gets one rule in its conduct, however many rules the event has made.
    for kid in counting.cited {
        let key = keys::conduct(ProducerId { tenant, kid });
        ctx.state.update(&key, |conduct: &mut Conduct| {
            conduct.rules.add(ctx.now_ms, ctx.now_ms)
        })?;
    }
    Ok(None)
}

/// Returns whether an event may add to a score or a counter, provided its key is not in quarantine.
fn can_be_heard(ctx: &BlockContext<'_>, slot: SlotIndex, input: &EventContext<'_>) -> bool {
    // After a lift or a verdict, the row ignores older events, which would bring the block back.
    let predates_lift = input.at_ms < subject::counts_from_ms(ctx, slot);
    let is_erasure = input.signed.event().r#type == PERSON_ERASE;
    let has_standing = input.producer.standing_bp > 0;
    let is_about_own_key = input.subject.producer() == Some(input.producer.kid);

    input.subject.kind().has_score()
        && has_standing
        && !predates_lift
        && !is_erasure
        && !is_about_own_key
}

/// Returns whether the tenant's policies spare a subject. A block caches the answer for each
/// subject.
fn is_spared(
    ctx: &mut BlockContext<'_>,
    active: &ActivePolicies,
    slot: SlotIndex,
    subject: &Subject,
) -> bool {
    match ctx.memo(slot) {
        Some(memo) => *memo.is_spared.get_or_insert_with(|| active.spares(subject)),
        None => active.spares(subject),
    }
}

/// Counts a match in the activity of its policy.
fn record_match(ctx: &mut BlockContext<'_>, matched: &Match<'_>) {
    let revision = &matched.running.revision;
    ctx.state.activity.update(matched.activity, |activity| {
        // A new row does not name its policy yet.
        if activity.policy != revision.policy.id {
            activity.policy.clone_from(&revision.policy.id);
        }
        // The numbers belong to the positions of clauses, so they start afresh with each revision.
        if activity.revision != revision.number {
            activity.revision = revision.number;
            activity.matches = vec![0; revision.policy.clauses.len()];
        }
        if let Some(count) = activity.matches.get_mut(usize::from(matched.position)) {
            *count = count.saturating_add(1);
        }
    });
}
