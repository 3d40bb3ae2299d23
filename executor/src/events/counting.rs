//! Counts an event for the clauses that match it, and asks for a rule when a counter fires. See
//! "Counting" in `docs/spec/effects.md`.

mod hosts;

use std::cmp::Reverse;
use std::collections::BTreeSet;

use cybermesh_model::active_policies::{ActivePolicies, Running};
use cybermesh_model::condition::{Facts, Score};
use cybermesh_model::counter::{Count, Counter, MEMORY_MS, Offence};
use cybermesh_model::policy::{Action, Clause, Trigger};
use cybermesh_model::rows::{Cause, Held, Origin, RuleAction, RuleRow, keys};
use cybermesh_model::score::{Entry, HALVINGS_MAX, SubjectRow};
use cybermesh_model::view::{Result, ViewError};
use cybermesh_proto::event_type::PROPOSAL;
use cybermesh_proto::genesis::Role;
use cybermesh_proto::hash::sha256;
use cybermesh_proto::wire::{Blob, List, Text};
use cybermesh_proto::{ItemId, Kid};

use crate::context::state::SlotIndex;
use crate::context::{BlockContext, EventContext, RuleSeen};
use crate::registry;
use crate::rules::budget::StoreResult;
use crate::rules::{budget, pending, subject};

/// A clause that matches the event.
pub(crate) struct Match<'p> {
    pub(crate) running: &'p Running,
    pub(crate) clause: &'p Clause,
    /// The position of the clause in its policy.
    pub(crate) position: u8,
    /// The row that counts the matches of the clause's policy.
    pub(crate) activity: SlotIndex,
}

impl Match<'_> {
    /// Returns whether the clause has this action, and is no shadow.
    pub(crate) fn does(&self, action: Action) -> bool {
        self.clause.action == action && self.running.is_enabled()
    }

    /// Returns the action of the rules that the clause makes or proposes.
    fn rule_action(&self) -> RuleAction {
        if self.clause.action == Action::Quarantine {
            RuleAction::Quarantine
        } else {
            RuleAction::Deny
        }
    }
}

/// An event on its way through the counters of its subject.
pub(crate) struct Counting<'e> {
    pub(crate) input: &'e EventContext<'e>,
    pub(crate) facts: &'e Facts<'e>,
    pub(crate) active: &'e ActivePolicies,
    /// The scope of the rules: the tenant, or the path of a host.
    pub(crate) scope: &'e str,
    /// The subject's row that has the counters: the tenant's, the host's or the fleet's.
    pub(crate) slot: SlotIndex,
    /// The subject's row in the tenant.
    pub(crate) tenant_slot: SlotIndex,
    /// The keys whose events the new rules cite, as far as these rules count in the conduct.
    pub(crate) cited: BTreeSet<Kid>,
}

/// The answer to an offence's request for a rule.
enum RuleAnswer {
    /// The rule is active or pending as the clause wants it, or a better one already exists.
    Granted,
    /// A budget, the width of the subject or a lack of room holds the rule back.
    HeldByLimit,
}

/// The events that a rule cites, and the key of each in the same order.
struct CitedEvents {
    events: Vec<ItemId>,
    signers: Vec<Kid>,
}

impl Counting<'_> {
    /// Adds the event to the counter of a clause, and asks for a rule if the counter fires. Returns
    /// the offence, unless it is late or a limit holds its rule back.
    pub(crate) fn count(
        &mut self,
        ctx: &mut BlockContext<'_>,
        matched: &Match<'_>,
    ) -> Result<Option<Offence>> {
        let Some((trigger, count)) = self.count_for(matched) else {
            return Ok(None);
        };
        let policy = matched.running.policy();
        let (mut counter, held) = self.counter(ctx, matched)?;
        if self.is_on_host() {
            // A lift for the tenant doesn't visit the hosts that have only counts.
            let from_ms = subject::counts_from_ms(ctx, self.tenant_slot);
            counter.counts.retain(|kept| kept.at_ms >= from_ms);
        }

        // A counter skips events until its last offence ends. If that offence has lost its rule
        // early, the counter must count again.
        if counter.until_ms > ctx.now_ms
            && !self.offence_has_effect(ctx, matched.rule_action(), held)?
        {
            counter.reopen(count.at_ms);
        }

        // Counters use the events' own times, so an old log yields offences that are already over.
        // Those make no rule, and only show in the policy's activity.
        let offence = counter.add(trigger, count);
        let is_late = match &offence {
            Some(offence) => offence.until_ms <= ctx.now_ms,
            None => counter.has_passed(trigger, count.at_ms),
        };
        if is_late {
            let tenant = self.input.producer.tenant.as_str();
            budget::record(ctx, tenant, &policy.id, |activity| {
                activity.late = activity.late.saturating_add(1);
            })?;
        }

        let mut granted = None;
        match offence {
            None => {}
            Some(offence) if is_late => counter.skip(&offence),
            Some(offence) => match self.ask_for_rule(ctx, matched, trigger, &offence, held)? {
                RuleAnswer::Granted => counter.close(granted.insert(offence)),
                // The other keys keep their counts, so a key without budget cannot shield an
                // attacker.
                RuleAnswer::HeldByLimit => {
                    counter.counts.retain(|kept| kept.kid != offence.main_key)
                }
            },
        }

        // A write would renew the row's age, so an unchanged counter must not cause one.
        let is_unchanged = ctx
            .state
            .subjects
            .at(self.slot)
            .unwrap_or(&SubjectRow::default())
            .has_counter(&counter);
        if !is_unchanged {
            self.store(ctx, trigger.within_ms, counter);
        }
        Ok(granted)
    }

    fn is_on_host(&self) -> bool {
        self.scope != self.input.producer.tenant.as_str()
    }

    /// Returns the clause's counter for this event, and why its rule would be pending.
    fn counter(
        &self,
        ctx: &mut BlockContext<'_>,
        matched: &Match<'_>,
    ) -> Result<(Counter, Option<Held>)> {
        let doubt = matched.running.policy().propose_if.as_ref();
        let is_doubted = doubt.is_some_and(|condition| condition.holds(self.facts));

        // The events for which `propose_if` holds have a counter of their own.
        let id = matched.running.counter_id(matched.position, is_doubted);
        let mut counter = ctx
            .state
            .subjects
            .at(self.slot)
            .unwrap_or(&SubjectRow::default())
            .counter(id);
        drop_stolen_counts(ctx, &mut counter)?;
        Ok((counter, self.pending_reason(matched, is_doubted)))
    }

    /// Returns why the clause's rule would be pending, or `None` if the clause wants it active.
    fn pending_reason(&self, matched: &Match<'_>, is_doubted: bool) -> Option<Held> {
        if !matched.running.is_enabled() {
            Some(Held::Shadow)
        } else if matched.clause.action == Action::Propose {
            let is_proposal = self.input.signed.event().r#type == PROPOSAL;
            Some(if is_proposal {
                Held::Proposal
            } else {
                Held::Policy
            })
        } else if is_doubted {
            Some(Held::Doubted)
        } else {
            None
        }
    }

    /// Returns what a clause counts of the event, unless the clause skips it.
    fn count_for<'p>(
        &self,
        &Match {
            running, clause, ..
        }: &Match<'p>,
    ) -> Option<(&'p Trigger, Count)> {
        let trigger = clause.trigger.as_ref()?;
        let subject = self.input.subject;

        // Only a `quarantine` that reads the score counts events about a key. A clause that forgets
        // to test the kind must not let one key put all others in quarantine.
        let applies = subject.kind().takes_rules()
            || (clause.action == Action::Quarantine && clause.reads_score());
        if !applies {
            return None;
        }
        // The caller has searched the `never_block` of the enabled policies, but not a shadow's.
        if !running.is_enabled() && running.spares(subject) {
            return None;
        }

        // With `distinct`, a count keeps four bytes of the string's hash to tell the values apart.
        let value = match trigger
            .distinct
            .as_ref()
            .map(|operand| self.facts.text(operand))
        {
            Some("") => return None,
            Some(text) => u32::from_be_bytes(*sha256(&[text.as_bytes()]).as_bytes().first_chunk()?),
            None => 0,
        };
        Some((
            trigger,
            Count {
                at_ms: self.input.at_ms,
                value,
                kid: self.input.producer.kid,
            },
        ))
    }

    /// Returns whether the last offence still has its effect. The end of another policy may have
    /// lifted the rule, or the pending rule may have ended.
    fn offence_has_effect(
        &self,
        ctx: &mut BlockContext<'_>,
        action: RuleAction,
        held: Option<Held>,
    ) -> Result<bool> {
        match held {
            None => self.has_rule(ctx, action),
            // A shadow acts as if its rules were active.
            Some(Held::Shadow) => Ok(true),
            // An approval turns the pending rule into a requested one, so that origin counts too.
            Some(_) => {
                let rules = pending::with_rules(ctx, self.input.subject, self.scope, action)?;
                Ok(rules
                    .iter()
                    .any(|standing| standing.rule.origin != Origin::Shared))
            }
        }
    }

    /// Returns whether the subject has a policy's rule with this action.
    fn has_rule(&self, ctx: &mut BlockContext<'_>, action: RuleAction) -> Result<bool> {
        // An attacker who is already blocked can still cause many events, so the answer is cached.
        let seen = RuleSeen {
            action,
            removals: ctx.state.rules.removals,
        };
        if ctx
            .memo(self.slot)
            .is_some_and(|memo| memo.rule_seen == Some(seen))
        {
            return Ok(true);
        }

        let key = keys::rule(
            self.input.subject,
            self.scope,
            Origin::Policy,
            action.into(),
        );
        let exists = ctx.state.has::<RuleRow>(&key)?;
        if exists && let Some(memo) = ctx.memo(self.slot) {
            memo.rule_seen = Some(seen);
        }
        Ok(exists)
    }

    /// Writes a counter into the subject's row. Its counts matter for `window_ms`.
    fn store(&self, ctx: &mut BlockContext<'_>, window_ms: u64, counter: Counter) {
        // A row expires 14 half-lives after `ages_from_ms`. However fast scores fade, it must
        // outlive the counter's window and the memory of its offences.
        let remembered_ms = if counter.offences > 0 {
            counter.until_ms.saturating_add(MEMORY_MS)
        } else {
            0
        };
        let needed_ms = remembered_ms.max(ctx.now_ms.saturating_add(window_ms));
        let row_lifetime_ms = ctx.parameters.half_life_ms.saturating_mul(HALVINGS_MAX);
        let mut ages_from_ms = needed_ms.saturating_sub(row_lifetime_ms);

        // A row doesn't age while its rule stands. A host has so few rows, however, that these
        // could fill it, and every new row would be the first to go.
        if !self.is_on_host() {
            ages_from_ms = ages_from_ms.max(counter.until_ms);
        }

        subject::change(ctx, self.slot, |row| {
            row.ages_from_ms = row.ages_from_ms.max(ages_from_ms);
            row.is_restricted |= self.input.is_restricted();

            // The old version of this counter goes, and so do the counters of inactive revisions.
            row.counters.retain(|other| {
                other.id != counter.id && self.active.counted_by(other.id).is_some()
            });
            let position = row.counters.partition_point(|other| other.id < counter.id);
            row.counters.insert(position, counter);
        });
    }

    /// Asks for the rule for an offence. With `held`, the clause wants only a pending rule.
    fn ask_for_rule(
        &mut self,
        ctx: &mut BlockContext<'_>,
        matched: &Match<'_>,
        trigger: &Trigger,
        offence: &Offence,
        held: Option<Held>,
    ) -> Result<RuleAnswer> {
        let input = self.input;
        let policy = matched.running.policy();

        // If the clause reads the score, the rule also rests on the entries that count in it.
        let mut entries = Vec::new();
        let mut score = None;
        if matched.clause.reads_score() {
            score = Some(self.facts.score);
            entries.extend_from_slice(subject::entries(ctx, self.slot));
            entries.retain(|entry| entry.counts(ctx.now_ms, &ctx.parameters));
        }

        // The keys that have contributed most pay, so that no key can prepare rules at the cost of
        // another. The entries ascend by key id and the sort is stable, so the lowest id wins a
        // tie.
        let mut strongest = entries.clone();
        strongest.sort_by_key(|entry| Reverse(entry.weight_at(ctx.now_ms, &ctx.parameters)));
        let payer = strongest
            .first()
            .map_or(offence.main_key, |entry| entry.kid);
        let budget_holders = match strongest.get(1) {
            // Others can make a host key pay for a rule of the tenant, but not out of this budget.
            _ if self.is_on_host() => vec![sha256(&[self.scope.as_bytes()])],
            Some(second) => vec![payer.0, second.kid.0],
            None => vec![payer.0],
        };

        let cited = CitedEvents::new(input, &entries);
        let cause = self.cause(matched, trigger, offence, &cited, payer, score)?;
        let row = RuleRow {
            subject: input.subject.clone(),
            origin: Origin::Policy,
            action: matched.rule_action(),
            scope: Text::new(self.scope).ok_or(ViewError::Bound("a rule's scope"))?,
            priority: ctx.automatic_priority()?,
            made_ms: ctx.now_ms,
            expires_ms: offence.until_ms,
            reason: Blob::default(),
            rests_on: List::new(cited.events).ok_or(ViewError::Bound("a rule's events"))?,
            by: None,
            height: ctx.height,
            cause: Some(cause),
            list: None,
            is_shareable: !self.is_on_host() && subject::is_shareable(ctx, self.tenant_slot, input),
        };

        // Only a rule that is meant to be active needs a budget.
        let result = match held {
            None => budget::admit(ctx, policy, &budget_holders, row)?,
            Some(_) => budget::store(ctx, policy, row, held)?,
        };
        let stored_as = match result {
            StoreResult::Stored(held) => held,
            StoreResult::Needless => return Ok(RuleAnswer::Granted),
            StoreResult::Dropped => return Ok(RuleAnswer::HeldByLimit),
        };

        // One host can complete the offence of another, and must not ruin that host's conduct.
        if input.producer.host.is_none() && stored_as.is_none_or(Held::affects_conduct) {
            self.cited.extend(cited.signers);
        }
        Ok(if stored_as.is_some_and(Held::is_limit) {
            RuleAnswer::HeldByLimit
        } else {
            RuleAnswer::Granted
        })
    }

    /// Describes the offence for its rule.
    fn cause(
        &self,
        matched: &Match<'_>,
        trigger: &Trigger,
        offence: &Offence,
        cited: &CitedEvents,
        payer: Kid,
        score: Option<Score>,
    ) -> Result<Cause> {
        // The signers come first, because a verdict finds the key of a cited event by its position.
        // The other counted keys follow, so that the review ends the rule if any key was stolen.
        let other_keys: BTreeSet<_> = offence
            .keys
            .iter()
            .filter(|kid| !cited.signers.contains(kid))
            .collect();
        // Only a fleet counter can have more keys than a cause.
        let keys = List::truncated(cited.signers.iter().chain(other_keys).copied());

        Ok(Cause {
            policy: matched.running.policy().id.clone(),
            revision: matched.running.revision.number,
            clause: matched.clause.name.clone(),
            count: trigger.count,
            is_distinct: trigger.distinct.is_some(),
            span_ms: offence.span_ms,
            offence: offence.number,
            score,
            is_migrated: self.input.signed.migrated().is_some(),
            cited: u8::try_from(cited.events.len())
                .map_err(|_| ViewError::Bound("a rule's events"))?,
            keys,
            payer: Some(payer),
            partners: List::default(),
        })
    }
}

impl CitedEvents {
    /// Cites the counted event, and then the events of the other entries.
    fn new(input: &EventContext<'_>, entries: &[Entry]) -> Self {
        let capacity = entries.len().saturating_add(1);
        let mut events = Vec::with_capacity(capacity);
        let mut signers = Vec::with_capacity(capacity);

        events.push(input.id);
        signers.push(input.producer.kid);
        for entry in entries {
            if entry.event != input.id {
                events.push(entry.event);
                signers.push(entry.kid);
            }
        }
        Self { events, signers }
    }
}

/// Removes the counts of keys that were revoked as stolen, and of host keys that have ended. A
/// machine that enrols again must not second its own counts.
fn drop_stolen_counts(ctx: &mut BlockContext<'_>, counter: &mut Counter) -> Result<()> {
    let mut stolen = BTreeSet::new();
    // Consecutive counts of one key share one lookup.
    for run in counter.counts.chunk_by(|count, next| count.kid == next.kid) {
        if let Some(Count { kid, .. }) = run.first()
            && let key = registry::row(ctx, kid)?
            && (key.stolen || (key.role == Role::Host && key.end.is_some()))
        {
            stolen.insert(*kid);
        }
    }
    counter.counts.retain(|count| !stolen.contains(&count.kid));
    Ok(())
}
