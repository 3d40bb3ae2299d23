"""Automatic rules, the store of requested rules, and expiry (section 7)."""

from dataclasses import dataclass

from cybermesh.access import ALL_TENANTS

from .scores import corroboration_points

EXPIRIES_MAX = 4_096
RESTS_ON_MAX = 16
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
    reason: str


class Rules:
    """The active rules by (kind, value, origin, scope, action), and the producers in quarantine.

    The key of an automatic rule has the scope of its score, and an empty action.
    """

    def __init__(self, keys: dict):
        self.keys = keys
        self.active = {}
        self.quarantined = set()

    def expire(self, now: int) -> None:
        """Lifts expired rules, oldest first, up to the limit of one block."""
        ended = [(rule.expires_ms, key) for key, rule in self.active.items() if rule.expires_ms <= now]
        for _, key in sorted(ended)[:EXPIRIES_MAX]:
            self._lift(key)

    def in_quarantine(self, producer: bytes) -> bool:
        """Returns whether a producer is under an automatic quarantine."""
        return producer in self.quarantined

    def keeps(self, scope: str, name) -> bool:
        """Returns whether a rule keeps an old score in the state."""
        return any(key[:2] == name and scope in (ALL_TENANTS, key[3]) for key in self.active)

    def update_automatic_rule(self, scope: str, name, subject, is_protected: bool, now: int, parameters: dict) -> None:
        """Makes, renews or lifts the automatic rule of a score after it changed."""
        half_life = parameters["half_life_ms"]
        score = subject.score(now, half_life)
        counting = subject.counting(now, half_life, parameters["corroboration_floor"])
        corroborated = is_corroborated(counting, parameters["corroboration"])
        should_deny = score >= parameters["deny_score"] and corroborated and not is_protected
        key = automatic_key(name, scope)
        rule = self.active.get(key)
        if should_deny:
            new = _automatic(name[0], score, counting, now, parameters)
            if rule is None or _wants_renewal(rule, new.scope, now, parameters["rule_ttl_ms"]):
                self._put_automatic(name, scope, new)
        elif rule is not None and (score < parameters["lift_score"] or not corroborated):
            self._lift(key)

    def _put_automatic(self, name, scope: str, rule: Rule) -> None:
        if rule.scope != ALL_TENANTS:
            other = automatic_key(name, rule.scope if scope == ALL_TENANTS else ALL_TENANTS)
            if other in self.active and self.active[other].scope == rule.scope:
                self._lift(other)
        key = automatic_key(name, scope)
        self.active[key] = rule
        self._update_quarantine(key)

    def _lift(self, key) -> None:
        del self.active[key]
        self._update_quarantine(key)

    def _update_quarantine(self, changed) -> None:
        """Sets a producer's flag after a change of one of the two rules that count."""
        name = changed[:2]
        if name[0] != "producer":
            return
        kid = bytes.fromhex(name[1])
        scopes = [ALL_TENANTS, self.keys[kid].tenant] if kid in self.keys else [ALL_TENANTS]
        counting = [automatic_key(name, scope) for scope in scopes]
        if changed not in counting:
            return
        if any(key in self.active for key in counting):
            self.quarantined.add(kid)
        else:
            self.quarantined.discard(kid)


def automatic_key(name, scope: str):
    """The key of the automatic rule of the score with this scope."""
    return (*name, AUTOMATIC, scope, "")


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


def _automatic(kind: str, score: int, counting, now: int, parameters: dict) -> Rule:
    action = "deny" if kind in ("ip", "cidr") else "quarantine"
    heaviest = sorted(counting, key=lambda one: (-one.weight, one.event))[:RESTS_ON_MAX]
    expires = now + parameters["rule_ttl_ms"]
    cited, reason = [one.event for one in heaviest], _reason(score, counting)
    return Rule(scope_of(counting), action, parameters["automatic_priority"], now, expires, cited, reason)


def _reason(score: int, counting) -> str:
    tenants = len({one.tenant for one in counting})
    producers = "1 producer" if len(counting) == 1 else f"{len(counting)} producers"
    return f"score {score} of 10000, by {producers}" + (f" of {tenants} tenants" if tenants > 1 else "")
