"""Decides which rule wins, as section 7 of docs/reference/effects.md specifies."""

DENY, ALLOW, QUARANTINE = 1, 2, 3
_ACTIONS_STRONGEST_FIRST = DENY, QUARANTINE, ALLOW


def ranked(rules, tenant: str | None, now_ms: float) -> list:
    """Returns the `PolicyRule` messages that bind `tenant` at `now_ms`, strongest first.

    Of the returned rules that match a subject, the first one wins. The tenant `*` is bound only by the rules for all
    tenants. Without a tenant, the rules of every scope count.
    """
    active = [rule for rule in rules if rule.expires_at_ms > now_ms]
    return sorted((rule for rule in active if tenant is None or rule.scope in (tenant, "*")), key=_rank)


def _rank(rule) -> tuple:
    strength = -rule.priority, _ACTIONS_STRONGEST_FIRST.index(rule.action), -rule.expires_at_ms
    return *strength, rule.subject.kind, rule.subject.value, rule.scope, not rule.automatic
