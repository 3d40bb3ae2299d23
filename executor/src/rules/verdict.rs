//! Applies analysts' verdicts to the rules and the entry that cite their event. See
//! `docs/spec/effects.md`, section 6.
//!
//! The state knows an event only while a row cites it. A second verdict therefore finds nothing,
//! and changes nothing.

use cybermesh_model::protected::site_of;
use cybermesh_model::rows::{Cause, Conduct, Held, Offer, ProducerId, RuleAction, keys};
use cybermesh_model::subject::Subject;
use cybermesh_model::view::Result;
use cybermesh_proto::audit::{AnalystVerdict, AuditEntry};
use cybermesh_proto::genesis::Role;
use cybermesh_proto::message::pb::control::v1::RuleEnding;
use cybermesh_proto::scope::tenant_of;
use cybermesh_proto::{Code, Digest, ItemId, Kid};

use super::pending::Standing;
use super::{command, hosts, offer, pending, subject};
use crate::context::state::SlotIndex;
use crate::context::{BlockContext, EventContext, ItemResult};
use crate::registry;

/// A verdict names its event in `resource`, by this prefix and the event's id in lowercase hex.
const URN: &str = "urn:cybermesh:event:";

const BLOCKING: [RuleAction; 2] = [RuleAction::Deny, RuleAction::Quarantine];

/// An analyst's judgement, with its number in the audit log.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    Confirm = 1,
    Refute = 2,
    FalsePositive = 3,
}

/// The rows of a tenant that cite one event.
struct Citations {
    /// The rules and pending rules: the tenant's before those of hosts, the subject's before those
    /// of its /48, and deny before quarantine.
    rules: Vec<Standing>,
    /// The subject's row, which may be absent.
    subject_slot: SlotIndex,
    /// The event's key according to the first of the rules.
    signer_in_rule: Option<Kid>,
    /// The event's key, if the event is an entry of the subject's score.
    signer_in_entry: Option<Kid>,
    /// The event's key, if the rule in the subject's offer cites the event.
    signer_in_offer: Option<Kid>,
}

impl Citations {
    fn find(
        ctx: &mut BlockContext<'_>,
        tenant: &str,
        subject: &Subject,
        event: ItemId,
    ) -> Result<Self> {
        // When a /48 has used up its budget, an event about one address causes a rule for the /48.
        let site = site_of(subject).filter(|site| site != subject);
        let subjects = || std::iter::once(subject).chain(&site);
        let mut rules = Vec::new();
        for subject in subjects() {
            for action in BLOCKING {
                rules.extend(pending::with_rules(ctx, subject, tenant, action)?);
            }
        }
        for subject in subjects() {
            rules.extend(hosts::rules_below(ctx, tenant, subject, &BLOCKING)?);
        }
        rules.retain(|standing| standing.rule.key_of_cited(event).is_some());
        let signer_in_rule = rules
            .first()
            .and_then(|first| first.rule.key_of_cited(event));

        let subject_slot = subject::locate(ctx, tenant, subject)?;
        let entry = subject::entries(ctx, subject_slot)
            .iter()
            .find(|entry| entry.event == event);
        let signer_in_entry = entry.map(|entry| entry.kid);

        let offer = ctx.state.get::<Offer>(&keys::offer(tenant, subject))?;
        let signer_in_offer = offer.and_then(|offer| offer.rule.key_of_cited(event));

        Ok(Self {
            rules,
            subject_slot,
            signer_in_rule,
            signer_in_entry,
            signer_in_offer,
        })
    }

    /// Returns the key that signed the event, or `None` if nothing cites the event.
    fn signer(&self) -> Option<Kid> {
        self.signer_in_entry
            .or(self.signer_in_rule)
            .or(self.signer_in_offer)
    }
}

/// Applies a verdict.
pub(crate) fn apply(
    ctx: &mut BlockContext<'_>,
    input: &EventContext<'_>,
    verdict: Verdict,
) -> ItemResult {
    if ctx.conduct(input.producer)?.quarantined {
        return Ok(Code::ProducerQuarantined);
    }
    let Some(id) = judged_event(&input.signed.event().resource) else {
        return Ok(Code::VerdictResource);
    };
    command::in_order(ctx, input, &id, |ctx| {
        judge(ctx, input, ItemId(id), verdict)
    })
}

/// Returns the id of the event that a verdict's `resource` names.
fn judged_event(resource: &str) -> Option<Digest> {
    let hex = resource.strip_prefix(URN)?;
    let id = Digest::from_hex(hex)?;
    if hex == hex.to_ascii_lowercase() {
        Some(id)
    } else {
        None
    }
}

/// Records a verdict in the audit log. Unless the verdict confirms the event, it also takes back
/// all that cites the event.
fn judge(
    ctx: &mut BlockContext<'_>,
    input: &EventContext<'_>,
    event: ItemId,
    verdict: Verdict,
) -> ItemResult {
    let analyst = input.producer.id();

    // The state knows an event only through the rules, the score entry and the offer that cite it.
    let citations = Citations::find(ctx, analyst.tenant, input.subject, event)?;

    // A key must not judge its own event.
    if citations.signer() == Some(analyst.kid) {
        return Ok(Code::VerdictOwn);
    }

    let record = AnalystVerdict {
        event,
        analyst: analyst.kid,
        verdict: verdict as u8,
    };
    ctx.audit.push(AuditEntry::AnalystVerdict(record));
    if verdict == Verdict::Confirm {
        return Ok(Code::VerdictRecorded);
    }
    // If nothing cites the event, there is nothing to take back.
    let Some(signer) = citations.signer() else {
        return Ok(Code::VerdictRecorded);
    };

    if citations.signer_in_offer.is_some() {
        offer::withdraw(ctx, analyst.tenant, input.subject)?;
    }
    if citations.signer_in_entry.is_some() {
        subject::change(ctx, citations.subject_slot, |row| {
            row.entries.retain(|entry| entry.event != event)
        });
    }

    // A verdict adds at most one refuted rule to the signer's conduct, however many rules it takes
    // back. It is dated by the first listed rule that affects conduct. A host key has no conduct.
    let counted = citations
        .rules
        .iter()
        .find(|standing| standing.held.is_none_or(Held::affects_conduct));
    if let Some(first) = counted
        && registry::row(ctx, &signer)?.role != Role::Host
    {
        let key = keys::conduct(ProducerId {
            kid: signer,
            ..analyst
        });
        ctx.state.update(&key, |conduct: &mut Conduct| {
            conduct.refuted.add(first.rule.made_ms, ctx.now_ms)
        })?;
    }

    for standing in &citations.rules {
        take_back(ctx, standing, RuleEnding::Refuted)?;
    }
    Ok(Code::EventApplied)
}

/// Ends a rule or pending rule that a clause should not have caused, and makes its subject's row
/// forget the offence.
pub(crate) fn take_back(
    ctx: &mut BlockContext<'_>,
    standing: &Standing,
    ending: RuleEnding,
) -> Result<()> {
    standing.end(ctx, ending)?;

    // An active deny may have been offered to partners, who must not keep blocking because of it.
    let Standing { rule, held } = standing;
    if held.is_none() && rule.action == RuleAction::Deny && rule.cause.is_some() {
        offer::withdraw(ctx, rule.scope.as_str(), &rule.subject)?;
    }

    // Without a cause or without a row, there is no offence to forget.
    let Some(cause) = &rule.cause else {
        return Ok(());
    };
    let scope = rule.scope.as_str();
    let tenant = tenant_of(scope);
    let mut slots = vec![subject::locate(ctx, scope, &rule.subject)?];
    if scope == tenant {
        let of_fleet = subject::locate(ctx, &keys::fleet_scope(tenant), &rule.subject)?;
        slots.extend(ctx.state.subjects.at(of_fleet).map(|_| of_fleet));
    } else {
        let payer = cause.payer.into_iter().collect();
        hosts::drop_fleet_counts(ctx, tenant, &rule.subject, &payer)?;
    }

    // Host keys obey the tenant's row, so a fleet row needs one beside it.
    if slots
        .iter()
        .any(|slot| ctx.state.subjects.at(*slot).is_some())
    {
        for slot in slots {
            forget_offence(ctx, slot, tenant, cause, *held)?;
        }
    }
    Ok(())
}

/// Makes a subject's row forget the offence behind a rule.
fn forget_offence(
    ctx: &mut BlockContext<'_>,
    slot: SlotIndex,
    tenant: &str,
    cause: &Cause,
    held: Option<Held>,
) -> Result<()> {
    let active = ctx.active_policies(tenant)?;
    let now_ms = ctx.now_ms;
    subject::change(ctx, slot, |row| {
        // Events that are still on their way must not bring the block back, so the row ignores all
        // events before now. The rule of a shadow is the exception.
        if held != Some(Held::Shadow) {
            row.counts_from_ms = now_ms;
        }

        // All counters of the policy lose their counts. The rule's own clause also loses the
        // offence, if that is still its latest one.
        for counter in &mut row.counters {
            let Some((policy, clause)) = active.counted_by(counter.id) else {
                continue;
            };
            if *policy != cause.policy {
                continue;
            }
            counter.counts.clear();
            if clause.name == cause.clause && counter.offences == cause.offence {
                counter.reopen(now_ms);
            }
        }
    });

    // This call only removes the entries of stolen keys, so it names no owner.
    subject::sift(ctx, slot, "")?;
    Ok(())
}
