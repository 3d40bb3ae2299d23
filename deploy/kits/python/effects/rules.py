"""Automatic rules, the store of requested rules, and expiry (section 7)."""

from dataclasses import dataclass

from .scores import corroboration_points

EXPIRIES_MAX = 4_096
RESTS_ON_MAX = 16
ALL_TENANTS = "*"
AUTOMATIC, REQUESTED = "automatic", "requested"


@dataclass
class Rule:
    """A rule with its scope, action, lifetime and cause."""

    scope: str
    action: str
    priority: int
    made_ms: int
    expires_ms: int
    rests_on: list
    reason: str | None = None


class Rules:
    """The active rules by (kind, value, origin, scope, action). Automatic rules have empty scope and action keys."""

    def __init__(self):
        self.active = {}

    def expire(self, now: int) -> None:
        """Lifts expired rules, oldest first, up to the limit of one block."""
        ended = [(rule.expires_ms, key) for key, rule in self.active.items() if rule.expires_ms <= now]
        for _, key in sorted(ended)[:EXPIRIES_MAX]:
            del self.active[key]

    def in_quarantine(self, producer: bytes) -> bool:
        """Returns whether a producer is under an automatic quarantine."""
        return automatic_key(("producer", producer.hex())) in self.active

    def update_automatic_rule(self, name, subject, is_protected: bool, now: int, parameters: dict) -> None:
        """Makes, renews or lifts the automatic rule of a subject after it changed."""
        half_life = parameters["half_life_ms"]
        score = subject.score(now, half_life)
        counting = subject.counting(now, half_life, parameters["corroboration_floor"])
        corroborated = is_corroborated(counting, parameters["corroboration"])
        should_deny = score >= parameters["deny_score"] and corroborated and not is_protected
        key = automatic_key(name)
        rule = self.active.get(key)
        if should_deny:
            scope = scope_of(counting)
            if rule is None or _wants_renewal(rule, scope, now, parameters["rule_ttl_ms"]):
                self.active[key] = _automatic(name[0], scope, counting, now, parameters)
        elif rule is not None and (score < parameters["lift_score"] or not corroborated):
            del self.active[key]


def automatic_key(name):
    """The key of a subject's automatic rule."""
    return (*name, AUTOMATIC, "", "")


def requested_key(name, scope: str, action: str):
    """The key of a requested rule."""
    return (*name, REQUESTED, scope, action)


def is_corroborated(counting, needed: int) -> bool:
    """Returns whether the points suffice or a counting producer may deny alone."""
    return corroboration_points(counting) >= needed or any(one.denies_alone for one in counting)


def scope_of(counting) -> str:
    """Returns the tenant that all counting producers share, or `*`."""
    tenants = {one.tenant for one in counting}
    return tenants.pop() if len(tenants) == 1 else ALL_TENANTS


def _wants_renewal(rule: Rule, scope: str, now: int, ttl: int) -> bool:
    widened = scope == ALL_TENANTS and rule.scope != ALL_TENANTS
    return rule.expires_ms - now < ttl // 2 or widened


def _automatic(kind: str, scope: str, counting, now: int, parameters: dict) -> Rule:
    action = "deny" if kind in ("ip", "cidr") else "quarantine"
    heaviest = sorted(counting, key=lambda one: (-one.weight, one.event))[:RESTS_ON_MAX]
    expires = now + parameters["rule_ttl_ms"]
    return Rule(
        scope, action, parameters["automatic_priority"], now, expires, [one.event for one in heaviest]
    )
