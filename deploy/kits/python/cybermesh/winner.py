"""Decides which rule wins, as section 7 of docs/reference/effects.md specifies."""

DENY, ALLOW, QUARANTINE, SUSPEND = 1, 2, 3, 4
# The origins of a rule. The rules of policies are automatic.
REQUESTED, POLICY = 2, 3
_ACTIONS_STRONGEST_FIRST = DENY, QUARANTINE, ALLOW


def prefixes(path: str) -> list[str]:
    """Returns the scopes that bind a path, widest first: `*`, the tenant, and each further whole segment."""
    segments = [] if path == "*" else path.split("/")
    return ["*", *("/".join(segments[: count + 1]) for count in range(len(segments)))]


def ranked(rules, path: str | None, now_ms: float) -> list:
    """Returns the `RuleRecord` messages that bind `path` at `now_ms`, strongest first.

    Of the returned rules that match a subject, the first one wins. Without a path, the rules of every scope count.

    `rules` must include the kill switches, which are not part of the result. A kill switch keeps out the automatic
    rules: all of them if it binds `path`, and without a path those of the scopes that it binds.
    """
    active = [rule for rule in rules if rule.expires_at_ms > now_ms]
    suspended = {rule.scope for rule in active if rule.action == SUSPEND}

    def counts(rule) -> bool:
        scopes = prefixes(rule.scope if path is None else path)
        is_suspended = rule.origin != REQUESTED and not suspended.isdisjoint(scopes)
        return rule.scope in scopes and rule.action != SUSPEND and not is_suspended

    return sorted(filter(counts, active), key=_rank)


def _rank(rule) -> tuple:
    strength = -rule.priority, _ACTIONS_STRONGEST_FIRST.index(rule.action), -rule.expires_at_ms
    return *strength, rule.subject.kind, rule.subject.value, rule.scope, rule.origin
