"""The store of rules and pending rules, with their room (sections 7 and 12).

A rule's key is (kind, value, origin, scope, action). A pending rule's key adds the name of its policy, or the empty string.
The origin of a list's entry is `list/NAME`.
"""

from collections import Counter
from dataclasses import dataclass
from functools import cache
from hashlib import sha256
from typing import NamedTuple

from .access import tenant_of
from .encoding import encode, key_of
from .protection import family_of

PATHS_MAX = 10_000
LISTS_MAX = 32
HOST_RULES_MAX, HOST_RULES_RESERVED = 2_048, 128
PENDING_MS = 86_400_000
SUSPEND = "suspend"
BLOCKING = ("deny", "quarantine")
REQUESTED, POLICY, LIST, SHARED = "requested", "policy", "list", "shared"
AUTOMATIC = (POLICY, SHARED)
# The numbers of origins and actions in rows.
ORIGINS = {REQUESTED: 1, POLICY: 2, LIST: 3, SHARED: 4}
ACTIONS = {"deny": 1, "allow": 2, "quarantine": 3, SUSPEND: 4}
HELD_BY_POLICY, HELD_SHADOW, HELD_TOO_WIDE, HELD_TOO_MANY, HELD_APPROVAL, HELD_LIFT = range(1, 7)
HELD_CROWDED, HELD_DOUBTED, HELD_PROPOSAL = 7, 8, 9
WITHOUT_CONDUCT = (HELD_SHADOW, HELD_DOUBTED, HELD_PROPOSAL)
PROPOSAL = "Policy.Proposed.v1"
MADE, LIFTED, PROPOSED, ENDED = range(1, 5)
RULES_SPACE, PENDING_SPACE = 11, 37


class Cause(NamedTuple):
    """The clause behind a rule."""

    policy: tuple
    revision: int
    clause: str
    count: int
    is_distinct: bool
    span_ms: int
    offence: int
    score: tuple | None
    is_migrated: bool
    cited: int
    keys: list
    payer: bytes | None
    partners: tuple = ()

    def origin(self) -> str:
        """Returns the origin of the clause's rules."""
        return SHARED if self.partners else POLICY

    def payers(self) -> tuple:
        """Returns the key and the partners whose room and budgets the rule takes."""
        return self.payer, self.partners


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
    by: bytes | None = None
    cause: Cause | None = None
    is_shareable: bool = True

    def cited(self) -> dict:
        """Returns the key of each event that the rule's clause has cited."""
        return dict(zip(self.rests_on, self.cause.keys[: self.cause.cited])) if self.cause else {}

    def row(self, key) -> list:
        """Returns the fields of the rule's row."""
        origin, _, list_name = key[2].partition("/")
        what = key[:2], ORIGINS[origin], ACTIONS[self.action], self.scope, self.priority, self.expires_ms
        why = self.made_ms, self.reason.encode(), self.rests_on, self.by, self.height, self.cause
        return [*what, list_name or None, encode([*why, self.is_shareable])]


@dataclass
class PendingRule:
    """A rule that binds no agent, with the reason why it is held back."""

    rule: Rule
    held: int
    expires_ms: int

    def row(self, key) -> bytes:
        """Returns the pending rule's row, whose hash is its id."""
        return encode([self.rule.row(key), self.held, self.expires_ms])


class Rules:
    """The active rules, the pending rules, and the producers in quarantine."""

    def __init__(self, keys: dict, reached: Counter):
        self.keys, self.reached = keys, reached
        self.active, self.pending = {}, {}
        # The flag of each key that has ever been in quarantine.
        self.quarantined = {}
        # The (scope, subject) of the automatic rules and pending rules that the current block has left out.
        self.left_out = set()
        # The audit entries of the current block: (kind, value, origin, scope, action, change).
        self.changes = []

    def all_keys(self) -> list:
        """Returns the keys of all rules and pending rules."""
        return [*self.active, *self.pending]

    def rule(self, key) -> Rule:
        """Returns a rule, or the rule that is pending."""
        return self.active.get(key) or self.pending[key].rule

    def held(self, key):
        """Returns the reason of a pending rule, or None."""
        return self.pending[key].held if key in self.pending else None

    def of_target(self, name, scope: str, action: str) -> list:
        """Returns the keys of a target's rules and pending rules, in the order of a lift."""
        return sorted(
            (key for key in self.all_keys() if key[:2] == name and key[3:5] == (scope, action)), key=row_key
        )

    def of_hosts(self, scope: str) -> list:
        """Returns the keys of the host rules on the hosts below a scope."""
        return [key for key in self.all_keys() if is_host_rule(key) and key[3].startswith(scope + "/")]

    def below(self, name, scope: str, actions) -> list:
        """Returns the keys of a subject's host rules below a scope, in the order in which they end."""
        keys = [key for key in self.of_hosts(scope) if key[:2] == name and key[4] in actions]
        return sorted(keys, key=lambda key: (key[3], ACTIONS[key[4]], row_key(key)))

    def in_quarantine(self, kid: bytes) -> bool:
        """Returns whether a key is in quarantine."""
        return self.quarantined.get(kid, False)

    def requested(self, tenant: str) -> int:
        """Returns the number of a tenant's requested rules and pending rules, without kill switches."""
        return sum(
            key[2] == REQUESTED and tenant_of(key[3]) == tenant and key[4] != SUSPEND
            for key in self.all_keys()
        )

    def room(self, tenant: str, payer=None) -> list:
        """Returns (all, IPv6) for the automatic rules of a tenant or payer, and then for its automatic pending rules."""
        used = []
        for store in (self.active, self.pending):
            keys = [key for key in store if key[2:4] == (POLICY, tenant)]
            families = [family_of(key[:2]) for key in keys if payer in (None, self.rule(key).cause.payer)]
            used.append((len(families), families.count("ipv6")))
        return used

    def listed(self, tenant: str, action: str) -> tuple:
        """Returns the number of a tenant's entries and pending entries with an action, and that of each list."""
        keys = [
            key
            for key in self.all_keys()
            if is_entry(key) and (tenant_of(key[3]), key[4]) == (tenant, action)
        ]
        return len(keys), Counter(key[2].partition("/")[2] for key in keys)

    def shared(self, tenant: str, is_pending: bool) -> tuple:
        """Returns the number of a tenant's shared rules or pending shared rules, and that of each partner."""
        keys = [key for key in (self.pending if is_pending else self.active) if key[2:4] == (SHARED, tenant)]
        return len(keys), Counter(partner for key in keys for partner in self.rule(key).cause.partners)

    def has_room(self, key, cause: Cause, rules_max: int) -> bool:
        """Returns whether an automatic rule or pending rule fits the limits of its tenant and its payer or partners."""
        if key in self.all_keys() and self.rule(key).cause.payers() == cause.payers():
            return True
        is_pending = len(key) > 5
        if key[2] == SHARED:
            total, by_partner = self.shared(key[3], is_pending)
            return total < rules_max and any(
                by_partner[partner] < _quarter(rules_max) for partner in cause.partners
            )
        limits = [rules_max, rules_max // 2] if family_of(key[:2]) == "ipv6" else [rules_max]
        used = zip(limits, self.room(key[3])[is_pending], self.room(key[3], cause.payer)[is_pending])
        return all(by_tenant < limit and by_payer < limit - limit // 4 for limit, by_tenant, by_payer in used)

    def host_has_room(self, key, rules_max: int) -> bool:
        """Returns whether a host rule fits the limits of its tenant and its host."""
        if key in self.active or key in self.pending:
            return True
        is_pending, limits = len(key) > 5, [rules_max, min(HOST_RULES_MAX, rules_max - rules_max // 4)]
        if is_pending:
            limits = [-(-limit // 2) for limit in limits]
        elif family_of(key[:2]) == "ipv6":
            limits = [limit - limit // 4 for limit in limits]
        hosts = [other[3] for other in self.of_hosts(tenant_of(key[3]))]
        is_reserved = not is_pending and hosts.count(key[3]) < HOST_RULES_RESERVED
        return (is_reserved or len(hosts) < limits[0]) and hosts.count(key[3]) < limits[1]

    def paths(self, tenant: str) -> Counter:
        """Returns the number of rules of each path below a tenant, without host rules."""
        return Counter(
            key[3] for key in self.active if key[3].startswith(tenant + "/") and not is_host_rule(key)
        )

    def lacks_room(self, key) -> bool:
        """Returns whether a rule has a new path, and its tenant has too many paths with rules."""
        scope, paths = key[3], self.paths(tenant_of(key[3]))
        return (
            "/" in scope
            and scope not in paths
            and len(paths) >= (PATHS_MAX // 2 if is_entry(key) else PATHS_MAX)
        )

    def is_full(self, key, rules_max: int) -> bool:
        """Returns whether an operator's rule or a list's entry is new, and has no room."""
        if key in self.active or key in self.pending:
            return False
        is_pending = len(key) > 5
        if not is_pending and self.lacks_room(key):
            return True
        if not is_entry(key):
            return self.requested(tenant_of(key[3])) >= rules_max
        total, by_list = self.listed(tenant_of(key[3]), key[4])
        names = {*by_list, key[2].partition("/")[2]}
        return total >= (rules_max if key[4] == "deny" else _quarter(rules_max)) or len(names) > LISTS_MAX

    def put(self, key, rule: Rule) -> None:
        """Makes or replaces a rule."""
        self.active[key] = rule
        self._note(key, MADE)

    def propose(self, key, rule: Rule, held: int, now: int) -> None:
        """Makes or replaces a pending rule."""
        self.pending[key] = PendingRule(rule, held, now + PENDING_MS)
        self._audit(key, PROPOSED)
        self.reached[f"pending rules of reason {held}"] += 1

    def end(self, key) -> None:
        """Ends a rule or pending rule."""
        if key in self.pending:
            del self.pending[key]
            self._audit(key, ENDED)
        else:
            del self.active[key]
            self._note(key, LIFTED)

    def _audit(self, key, change: int) -> None:
        self.changes.append((*key[:2], key[2].partition("/")[0], *key[3:5], change))

    def _note(self, key, change: int) -> None:
        """Writes the audit entry of a rule, and sets the flag of the tenant's key that the rule is about."""
        self._audit(key, change)
        accused = self.keys.get(bytes.fromhex(key[1])) if key[0] == "producer" else None
        if accused is not None and accused.tenant == key[3]:
            self.quarantined[accused.kid] = any(
                rule_key(key[:2], origin, *key[3:]) in self.active for origin in ORIGINS
            )
            self.reached["quarantines of keys"] += change == MADE


def _quarter(rules_max: int) -> int:
    return -(-rules_max // 4)


def is_entry(key) -> bool:
    """Returns whether a key is that of a list's entry."""
    return key[2].startswith(LIST)


def is_host_rule(key) -> bool:
    """Returns whether a key is that of a host rule, which may be pending."""
    return key[2] == POLICY and "/" in key[3]


def rule_key(name, origin: str, scope: str, action: str):
    """Returns the key of a rule."""
    return (*name, origin, scope, action)


def pending_key(key, rule: Rule):
    """Returns the key under which the rule with this key is proposed."""
    return (*key, "/".join(rule.cause.policy) if key[2] in AUTOMATIC else "")


@cache
def row_key(key) -> bytes:
    """Returns the key in the state of a rule or pending rule."""
    kind, value, origin, scope, action, *policy = key
    origin, _, list_name = origin.partition("/")
    if policy:
        name = sha256(row_key((kind, value, REQUESTED, scope, action))).digest() + bytes([0, ORIGINS[origin]])
        return key_of(PENDING_SPACE, tenant_of(scope), name + (list_name or policy[0]).encode())
    name = f"{kind}\0{value}\0".encode() + bytes([ORIGINS[origin], ACTIONS[action]])
    return key_of(RULES_SPACE, scope, name + list_name.encode())
