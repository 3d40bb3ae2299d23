//! Decides which rule wins. See `docs/reference/effects.md`, section 7.
//!
//! The executor stores all rules side by side, and every reader ranks them with [`ranked`]. The Python kit has the
//! same function, and `executor/tests/winner.json` tests both.

use core::cmp::Reverse;

use cybermesh_proto::access::ALL_TENANTS;

use crate::rows::{RuleAction, RuleRow};

/// Returns the rules that bind `tenant` at `now_ms`, strongest first. If all `rules` match one subject, the first
/// rule wins.
///
/// The tenant `*` is bound only by the rules for all tenants. Without a tenant, the rules of every scope count.
/// An expired rule never counts, although the state can still contain it: a block lifts a limited number of rules.
pub fn ranked<'a>(
    rules: impl IntoIterator<Item = &'a RuleRow>,
    tenant: Option<&str>,
    now_ms: u64,
) -> Vec<&'a RuleRow> {
    let mut ranked: Vec<_> =
        rules.into_iter().filter(|rule| rule.expires_ms > now_ms && binds(rule, tenant)).collect();
    ranked.sort_by_key(|&rule| {
        let rank = (strength(rule.priority.into(), rule.action), rule.expires_ms);
        // Rules of equal rank have the same effect. The other fields only make all readers name the same rule.
        (Reverse(rank), &rule.subject, &rule.scope, rule.origin)
    });
    ranked
}

/// Returns whether `rule` prescribes another action than a planned rule, and would win against it.
#[must_use]
pub fn overrides(rule: &RuleRow, priority: u32, action: RuleAction) -> bool {
    rule.action != action && strength(rule.priority.into(), rule.action) > strength(priority, action)
}

fn binds(rule: &RuleRow, tenant: Option<&str>) -> bool {
    let scope = rule.scope.as_str();
    scope == ALL_TENANTS || tenant.is_none_or(|tenant| tenant == scope)
}

const fn strength(priority: u32, action: RuleAction) -> (u32, u8) {
    match action {
        RuleAction::Deny => (priority, 3),
        RuleAction::Quarantine => (priority, 2),
        RuleAction::Allow => (priority, 1),
    }
}
