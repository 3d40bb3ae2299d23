"""Automatic rules, the store of requested rules, and expiry (section 7)."""

from collections import Counter
from dataclasses import dataclass

from cybermesh.access import ALL_TENANTS, tenant_of

from .scores import corroboration_points

EXPIRIES_MAX = 4_096
RESTS_ON_MAX = 16
PATHS_MAX = 10_000
SUSPEND = "suspend"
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
    height: int = 0


class Rules:
    """The active rules by (kind, value, origin, scope, action), and the producers in quarantine.

    The key of an automatic rule has an empty action.
    """

    def __init__(self, keys: dict):
        self.keys = keys
        self.active = {}
        # The height of the current block.
        self.height = 0
        self.quarantined = set()
        # The scope of the rule that a score holds, by the score's (scope, kind, value).
        self.held = {}
        # The keys of the automatic rules that the current block has left out.
        self.left_out = set()

    def expire(self, now: int) -> None:
        """Lifts expired rules, oldest first, up to the limit of one block."""
        ended = [(rule.expires_ms, key) for key, rule in self.active.items() if rule.expires_ms <= now]
        for _, key in sorted(ended)[:EXPIRIES_MAX]:
            self._lift(key)

    def in_quarantine(self, producer: bytes) -> bool:
        """Returns whether a producer is under an automatic quarantine."""
        return producer in self.quarantined

    def count(self, tenant: str, origin: str) -> int:
        """Returns the number of rules of one origin in a tenant and its paths, without kill switches."""
        return sum(key[2] == origin and tenant_of(key[3]) == tenant and key[4] != SUSPEND for key in self.active)

    def paths(self, tenant: str) -> Counter:
        """Returns the number of rules of each path below a tenant."""
        return Counter(key[3] for key in self.active if key[3].startswith(tenant + "/"))

    def lacks_room(self, scope: str) -> bool:
        """Returns whether a scope is a new path of a tenant that has `PATHS_MAX` paths with rules."""
        paths = self.paths(tenant_of(scope))
        return "/" in scope and scope not in paths and len(paths) >= PATHS_MAX

    def is_full(self, key, limit: int) -> bool:
        """Returns whether a rule is new, and its tenant has `limit` rules of its origin or no room for its path."""
        return key not in self.active and (self.count(tenant_of(key[3]), key[2]) >= limit or self.lacks_room(key[3]))

    def rule_of(self, scope: str, name):
        """Returns the automatic rule that a score holds, or None."""
        return self.active.get(automatic_key(name, self.held.get((scope, *name))))

    def update_automatic_rule(self, scope: str, name, subject, is_protected: bool, now: int, parameters: dict) -> None:
        """Makes, renews or lifts the automatic rule of a score after it changed."""
        half_life = parameters["half_life_ms"]
        score = subject.score(now, half_life)
        counting = subject.counting(now, half_life, parameters["corroboration_floor"])
        corroborated = is_corroborated(counting, parameters["corroboration"])
        should_deny = score >= parameters["deny_score"] and corroborated and not is_protected
        rule = self.rule_of(scope, name)
        if should_deny:
            new = _automatic(name[0], score, counting, now, parameters)
            if rule is None or _wants_renewal(rule, new.scope, now, parameters["rule_ttl_ms"]):
                self._put_automatic(name, scope, new, parameters["rules_max"])
        elif rule is not None and (score < parameters["lift_score"] or not corroborated):
            self._lift(automatic_key(name, rule.scope))

    def _put_automatic(self, name, scope: str, rule: Rule, limit: int) -> None:
        key = automatic_key(name, rule.scope)
        if self.is_full(key, limit):
            self.left_out.add(key)
            return
        is_renewal = self.held.get((scope, *name)) == rule.scope
        rule.height = self.active[key].height if is_renewal else self.height
        for replaced in (automatic_key(name, self.held.get((scope, *name))), key):
            if replaced in self.active:
                self._lift(replaced)
        self.active[key] = rule
        self.held[scope, *name] = rule.scope
        self._update_quarantine(name)

    def _lift(self, key) -> None:
        del self.active[key]
        if key[2] == AUTOMATIC:
            self.held = {score: scope for score, scope in self.held.items() if automatic_key(score[1:], scope) != key}
            self._update_quarantine(key[:2])

    def _update_quarantine(self, name) -> None:
        """Sets a registered producer's flag after a change of an automatic rule about it."""
        key = self.keys.get(bytes.fromhex(name[1])) if name[0] == "producer" else None
        if key is None:
            return
        if any(automatic_key(name, scope) in self.active for scope in (key.tenant, ALL_TENANTS)):
            self.quarantined.add(key.kid)
        else:
            self.quarantined.discard(key.kid)


def automatic_key(name, scope: str):
    """The key of the automatic rule that binds this scope."""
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
