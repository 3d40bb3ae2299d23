//! Counts the event of a host key twice: for its host alone, and for the tenant together with the
//! other hosts. See `docs/spec/effects.md`, section 14.

use std::collections::BTreeSet;

use cybermesh_model::counter::{FleetCounter, Offence};
use cybermesh_model::policy::{DAY_MS, PolicyId};
use cybermesh_model::rows::keys;
use cybermesh_model::view::Result;
use cybermesh_proto::scope::Scope;

use super::{Counting, Match, RuleAnswer};
use crate::context::BlockContext;
use crate::rules::subject;

/// A host key adds 1,000 events an hour to the fleet counters, and as many offences. A flood from
/// one host therefore needs days to evict a fleet row.
const HOURLY_COUNTS_MAX: u64 = 1000;

impl Counting<'_> {
    /// Counts the event for each clause. `self` counts for the tenant.
    pub(crate) fn count_for_host(
        &mut self,
        ctx: &mut BlockContext<'_>,
        host: &Scope,
        matches: &[Match<'_>],
    ) -> Result<()> {
        let input = self.input;
        let mut on_host = Counting {
            scope: host.as_str(),
            slot: subject::locate(ctx, host.as_str(), input.subject)?,
            cited: BTreeSet::new(),
            ..*self
        };
        if input.at_ms < subject::counts_from_ms(ctx, on_host.slot) {
            return Ok(());
        }
        self.slot = subject::locate(ctx, &keys::fleet_scope(self.scope), input.subject)?;

        for matched in matches {
            let offence = on_host.count(ctx, matched)?;
            // A rule for the tenant may be offered to partners, so no restricted event counts for
            // it, not even as part of an offence.
            if !input.is_restricted() {
                let is_shareable = subject::is_shareable(ctx, on_host.slot, input);
                self.count_for_fleet(ctx, matched, offence.filter(|_| is_shareable))?;
            }
        }
        Ok(())
    }

    /// Adds the event, and the offence that it has completed on its host, to a fleet counter.
    fn count_for_fleet(
        &mut self,
        ctx: &mut BlockContext<'_>,
        matched: &Match<'_>,
        on_host: Option<Offence>,
    ) -> Result<()> {
        let Some((trigger, count)) = self.count_for(matched) else {
            return Ok(());
        };
        // Offences have their own budget, so that a flood below the count cannot mute the host.
        let part = if on_host.is_some() {
            "offences"
        } else {
            "events"
        };
        let budget = keys::budget(self.scope, &PolicyId::default(), &[count.kid.0], part);
        if ctx.spent(&budget)? >= HOURLY_COUNTS_MAX {
            return Ok(());
        }

        let (counter, held) = self.counter(ctx, matched)?;
        let mut fleet = FleetCounter::new(counter, trigger, ctx.now_ms);
        let has_lost_rule = fleet.counter.until_ms > ctx.now_ms
            && !self.offence_has_effect(ctx, matched.rule_action(), held)?;
        if has_lost_rule {
            fleet.counter.reopen(ctx.now_ms);
        }

        let before = fleet.counter.clone();
        let offence = fleet.add(count, on_host.as_ref());
        if let Some(offence) = &offence {
            match self.ask_for_rule(ctx, matched, trigger, offence, held)? {
                RuleAnswer::Granted => fleet.close(offence),
                // The other hosts keep their counts, so a key without budget cannot shield an
                // attacker.
                RuleAnswer::HeldByLimit => fleet.counter.clone_from(&before),
            }
        }

        let is_charged = offence.is_some() || fleet.counter != before;
        if is_charged {
            ctx.spend(budget)?;
        }
        if is_charged || has_lost_rule {
            self.store(ctx, DAY_MS.max(trigger.within_ms), fleet.counter);
        }
        Ok(())
    }
}
