//! Plans the approval or the rejection of several pending rules, and finds the attack behind a
//! pending rule.
//!
//! **Guarantees.** The request names each rule by its whole id, which is the hash of its row. If
//! one of them has ended or changed at the confirmation, nothing is signed. A rule that would need
//! a warning of its own is refused, so that a long list cannot hide a huge prefix, an `allow`, or
//! the end of an active block. The other wide subjects are named as a risk, which the analyst must
//! accept.

use std::collections::BTreeSet;
use std::time::Duration;

use cybermesh_answers::{TARGET_LABEL, ms, pb};
use cybermesh_model::protected::is_wide;
use cybermesh_model::rows::{Held, Origin, RuleAction, RuleRow, keys};
use cybermesh_model::subject::Subject;
use cybermesh_operator::{
    LiftTarget, Session, creator, finding_behind, hint, proposal_behind, summary,
};
use cybermesh_proto::ItemId;
use cybermesh_proto::scope::tenant_of;
use cybermesh_service::Failure;
use serde::Serialize;
use tokio::time::timeout;

use super::{NO_REASON, Plan, WIDE, subject_of};

/// One preview has at most 50 rules, which a person can still read, and which one page of the
/// console lists.
const RULES_MAX: usize = 50;
/// The attacks of all rules get 5 s, because an analyst waits for the dialog.
const ATTACKS_TIMEOUT: Duration = Duration::from_secs(5);

/// The title and the target of the proven event that has completed an offence.
#[derive(Clone, Serialize)]
pub(crate) struct Attack {
    title: String,
    target: Option<String>,
}

/// One of several pending rules in a preview.
#[derive(Clone, Serialize)]
pub(crate) struct Waiting {
    id: String,
    effect: &'static str,
    kind: String,
    value: String,
    ttl_ms: u64,
    proposer: String,
    attack: Option<Attack>,
    #[serde(skip)]
    cited: Option<ItemId>,
}

impl Attack {
    pub(crate) async fn read(
        session: &mut Session,
        cited: Option<ItemId>,
    ) -> Result<Option<Self>, Failure> {
        let Some(id) = cited else {
            return Ok(None);
        };
        let (item, _) = session
            .cluster
            .read(async |mut client| client.event(id).await)
            .await?;
        Ok(item.event.map(|mut event| Self {
            target: event.labels.remove(TARGET_LABEL),
            title: event.title.unwrap_or(event.r#type),
        }))
    }
}

impl Plan {
    /// Adds a step for each of these pending rules of the session's scope.
    pub(crate) async fn decide_several(
        &mut self,
        session: &mut Session,
        ids: &[String],
        approves: bool,
    ) -> Result<(), Failure> {
        if ids.is_empty() || ids.len() > RULES_MAX || BTreeSet::from_iter(ids).len() < ids.len() {
            let what = format!("one preview takes 1 to {RULES_MAX} different pending rules");
            return Err(Failure::usage(what, "change the selection"));
        }

        let all = session.pending_rules(None).await?.pending_rules;
        let tenant = tenant_of(&session.scope).to_owned();
        let policies = session
            .cluster
            .state(|state| state.active_policies(&tenant))
            .await?;

        let mut wide = Vec::new();
        for id in ids {
            let pending = all
                .iter()
                .find(|pending| pending.id == *id)
                .ok_or_else(|| {
                    Failure::not_found(
                        "one of the pending rules has ended, was replaced, or has another scope",
                    )
                    .with_remedy("reload the page, and select the rules of one scope")
                })?;
            let rule = pending.rule.clone().unwrap_or_default();
            let subject = subject_of(&rule.kind, &rule.value)?;
            let action = match rule.action() {
                pb::RuleAction::Deny if !pending.lifts => RuleAction::Deny,
                pb::RuleAction::Quarantine if !pending.lifts => RuleAction::Quarantine,
                _ => return Err(needs_own_preview(&subject, "has no pending block")),
            };

            if approves {
                // `never_block` does not bind an operator's rule, so the approver must see the
                // warning.
                let spared = policies
                    .spares(&subject)
                    .then_some("overlaps a policy's never_block");
                if let Some(risk) = session.far_reach(&subject).or(spared) {
                    return Err(needs_own_preview(&subject, risk));
                }
                if is_wide(&subject) {
                    wide.push(subject.value.to_string());
                }
                self.steps.push((
                    format!("approve {subject}"),
                    session.approval(pending, NO_REASON)?,
                ));
            } else {
                check_rejection(session, &all, ids, (&subject, action), &rule).await?;
                self.preview.ends.insert(format!(
                    "pending rule of {}: {}",
                    creator(&rule),
                    summary(&rule)
                ));
                // One lift ends all pending rules of its subject and action.
                if !self.rejected.contains(&(subject.clone(), action)) {
                    self.rejected.push((subject.clone(), action));
                    let is_alike = |other: &pb::Rule| {
                        (&other.kind, &other.value, other.action)
                            == (&rule.kind, &rule.value, rule.action)
                    };
                    let proposal = all
                        .iter()
                        .filter(|other| other.rule.as_ref().is_some_and(is_alike))
                        .find_map(proposal_behind);
                    let step = format!("reject {subject}");
                    let target = LiftTarget {
                        subject,
                        action,
                        proposal,
                    };
                    self.steps
                        .push((step, session.lift_of(&target, NO_REASON)?));
                }
            }

            let lifetime_ms = ms(rule.expires_at).saturating_sub(ms(rule.made_at));
            self.preview.rules.push(Waiting {
                id: id.clone(),
                effect: action.name(),
                ttl_ms: lifetime_ms.min(session.parameters.requested_ttl_max_ms),
                proposer: creator(&rule),
                attack: None,
                cited: finding_behind(&rule),
                kind: rule.kind,
                value: rule.value,
            });
        }

        self.preview.risk = match wide.as_slice() {
            [] => None,
            [only] => Some(format!("{only} {WIDE}")),
            several => Some(format!("each of {} {WIDE}", several.join(", "))),
        };
        Ok(())
    }

    /// Repeats the check of a rejection before its step, because the subject may have been blocked
    /// during the earlier steps.
    pub(crate) async fn check_step(
        &self,
        session: &mut Session,
        step: usize,
    ) -> Result<(), Failure> {
        match self.rejected.get(step) {
            Some((subject, action)) => check_nothing_is_active(session, subject, *action).await,
            None => Ok(()),
        }
    }

    /// Adds the attack of each rule, as far as the time allows, and the warning of offers.
    pub(crate) async fn add_hints_for_several(&mut self, session: &mut Session, approves: bool) {
        let attacks = async {
            for rule in &mut self.preview.rules {
                rule.attack = Attack::read(session, rule.cited).await.ok().flatten();
            }
        };
        if timeout(ATTACKS_TIMEOUT, attacks).await.is_err() {
            self.warn("Some of the attacks could not be read in time.");
        }
        if approves && hint(self.warn_of_offers(session)).await.is_none() {
            self.warn("The policies could not be read. The blocks may be offered to partners.");
        }
    }
}

/// A rejection is a lift. This function refuses one that would end more than the selected pending
/// rules, or nothing.
async fn check_rejection(
    session: &mut Session,
    all: &[pb::PendingRule],
    ids: &[String],
    (subject, action): (&Subject, RuleAction),
    rule: &pb::Rule,
) -> Result<(), Failure> {
    if rule.list.is_some() {
        return Err(needs_own_preview(
            subject,
            "is the entry of a list, which only a sync changes",
        ));
    }

    for other in all
        .iter()
        .filter(|other| !ids.contains(&other.id) && other.held != Held::Shadow.name())
    {
        let Some(other) = &other.rule else { continue };
        if (&other.kind, &other.value, other.action, &other.list)
            == (&rule.kind, &rule.value, rule.action, &None)
        {
            return Err(needs_own_preview(
                subject,
                "has another pending rule, which a rejection would end too",
            ));
        }
    }

    check_nothing_is_active(session, subject, action).await
}

/// Refuses a lift that would end an active block, or withdraw an offer to partners.
async fn check_nothing_is_active(
    session: &mut Session,
    subject: &Subject,
    action: RuleAction,
) -> Result<(), Failure> {
    for origin in [Origin::Requested, Origin::Policy, Origin::Shared] {
        let key = keys::rule(subject, &session.scope, origin, action.into());
        if session.cluster.get::<RuleRow>(key).await?.is_some() {
            return Err(needs_own_preview(
                subject,
                "also has an active block, which a rejection would end",
            ));
        }
    }
    if action == RuleAction::Deny && session.offer(subject).await?.is_some() {
        return Err(needs_own_preview(
            subject,
            "is offered to partners, which a rejection would withdraw",
        ));
    }
    Ok(())
}

fn needs_own_preview(subject: &Subject, why: &str) -> Failure {
    Failure::usage(
        format!("{} {why}", subject.value),
        "take it out of the selection, and use the buttons of its row",
    )
}
