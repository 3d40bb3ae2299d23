"""Decides which rule wins, as section 7 of docs/reference/effects.md specifies."""

from ipaddress import ip_network

DENY, ALLOW, QUARANTINE, SUSPEND = 1, 2, 3, 4
# The origins of a rule.
REQUESTED, POLICY, LIST, SHARED = 2, 3, 4, 5
_ACTIONS_STRONGEST_FIRST = DENY, QUARANTINE, ALLOW


def prefixes(path: str) -> list[str]:
    """Returns the scopes that bind a path, widest first: `*`, the tenant, and each further whole segment."""
    segments = [] if path == "*" else path.split("/")
    return ["*", *("/".join(segments[: count + 1]) for count in range(len(segments)))]


def matches(rule, kind: str, value: str) -> bool:
    """Returns whether a rule names a canonical subject or a prefix or wildcard around it, or is a kill switch."""
    own = rule.subject
    if {own.kind, kind} <= {"ip", "cidr"}:
        outer, inner = ip_network(own.value), ip_network(value)
        return outer.version == inner.version and inner.subnet_of(outer)
    if own.kind == kind == "host" and own.value.startswith("*."):
        return value.endswith(own.value[1:])
    return (own.kind, own.value) == (kind, value) or rule.action == SUSPEND


def is_listed_allow(rule) -> bool:
    """Returns whether a rule is an entry of an allow list."""
    return (rule.origin, rule.action) == (LIST, ALLOW)


def ranked(rules, path: str | None, now_ms: float) -> list:
    """Returns the `RuleRecord` messages that bind `path` at `now_ms`, strongest first.

    If all `rules` match one subject, the first one wins. An allow list changes the order of the other rules, so leave
    out its entries for other subjects. Without a path, the rules of every scope count.

    `rules` must include the kill switches, which are not part of the result. A kill switch keeps out the automatic
    rules and deny lists: all of them if it binds `path`, and without a path those of the scopes that it binds.
    """
    active = [rule for rule in rules if rule.expires_at_ms > now_ms]
    suspended = {rule.scope for rule in active if rule.action == SUSPEND}

    def counts(rule) -> bool:
        scopes = prefixes(rule.scope if path is None else path)
        is_suspended = rule.origin != REQUESTED and not is_listed_allow(rule) and not suspended.isdisjoint(scopes)
        return rule.scope in scopes and rule.action != SUSPEND and not is_suspended

    found = sorted(filter(counts, active), key=_rank)
    if any(map(is_listed_allow, found)):
        found.sort(key=lambda rule: (rule.origin != REQUESTED, not is_listed_allow(rule)))
    return found


def _rank(rule) -> tuple:
    strength = -rule.priority, _ACTIONS_STRONGEST_FIRST.index(rule.action), -rule.expires_at_ms
    return *strength, rule.subject.kind, rule.subject.value, rule.scope, rule.origin, rule.list
