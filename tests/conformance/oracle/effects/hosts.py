"""Counts the finding of a host key for its host, and then for the tenant (section 14)."""

from dataclasses import replace

from . import automatic, counting
from .counting import Count, Counter, Match
from .encoding import key_of
from .scores import Subject, fleet_scope
from .slots import BUDGETS_SPACE, DAY_MS, new_budget

# The value of a count that stands for a host offence, and the highest value of an event.
OFFENCE, VALUE_MAX = b"\xff\xff\xff\xff", b"\xff\xff\xff\xfe"
HOURLY_MAX, CAUSE_KEYS_MAX = 1_000, 109


def count(state, of_tenant: Subject, match: Match, now: int) -> None:
    """Counts an event for one clause. `of_tenant` is the subject's row in the tenant."""
    event, host = match.event, state.keys[match.event.producer].host
    with state.edit(host, match.name, now) as of_host:
        if event.time(now) < of_host.counts_from_ms or match.count(now) is None:
            return
        counted = counting.count(state, of_host, match._replace(host=host), now, of_tenant.counts_from_ms)
    if event.is_restricted():
        state.reached["restricted events of hosts"] += 1
        return

    offence = None if of_host.is_restricted else counted.offence
    part = b"offences" if offence else b"events"
    budget = key_of(BUDGETS_SPACE, event.tenant, b"/\0" + part + b"\0" + event.producer)
    if state.budgets.get(budget, new_budget()).total(now) >= HOURLY_MAX:
        state.reached["events beyond a budget of counts"] += 1
    elif _count_for_tenant(state, of_tenant, match, offence, now):
        state.budgets.setdefault(budget, new_budget()).add(now, now)


def _count_for_tenant(state, of_tenant: Subject, match: Match, offence, now: int) -> bool:
    """Runs the steps of a fleet counter, and returns whether the budget of counts is charged."""
    clause, scope = match.clause, fleet_scope(match.event.tenant)
    counter = counting.load(state, state.subjects.get((scope, *match.name), Subject()), match)
    counter.counts = [
        old
        for old in counter.counts
        if old.at_ms >= now - (DAY_MS if old.value == OFFENCE else clause.within_ms)
    ]
    is_reopened = counter.until_ms > now and not counting.has_effect(state, match)
    if is_reopened:
        counter.offences, counter.until_ms = counter.offences - 1, now
        state.reached["fleet offences without effect"] += 1

    before = replace(counter)
    by_offences = _add_offence(counter, offence, now)
    fired = by_offences or _add_event(counter, clause, match.count(now), now)
    if fired:
        state.reached["fleet offences by two hosts" if by_offences else "fleet offences by events"] += 1
        counter = _ask(state, of_tenant, match, before, *fired, now)

    is_charged = bool(fired) or counter != before
    if is_charged or is_reopened:
        with state.edit(scope, match.name, now, is_change=True) as subject:
            counting.store(state, subject, match, counter, now + max(clause.within_ms, DAY_MS))
    return is_charged


def _add_offence(counter: Counter, run, now: int):
    """Applies step 3. If the counter fires, returns the counts that give the cause its span, and the keys."""
    if run is None or run[0].at_ms < counter.until_ms or run[-1].at_ms < now - DAY_MS:
        return None
    kids = {old.kid for old in counter.counts if old.value == OFFENCE} | {run[-1].kid}
    if len(kids) > 1:
        return run, kids
    counter.counts = sorted([*counter.counts, Count(run[-1].at_ms, OFFENCE, run[-1].kid)])
    _keep_newest(counter, 1, lambda old: old.value == OFFENCE)
    return None


def _add_event(counter: Counter, clause, new: Count, now: int):
    """Applies steps 4 and 5, and returns the same as `_add_offence`."""
    if new.at_ms < max(counter.until_ms, now - clause.within_ms):
        return None
    new = new._replace(value=min(new.value, VALUE_MAX))
    counter.counts = sorted([*counter.counts, new])
    if clause.distinct is not None:
        _keep_newest(counter, 1, lambda old: (old.value, old.kid) == (new.value, new.kid))
        _keep_newest(counter, 2, lambda old: old.value == new.value)
    _keep_newest(counter, clause.count, lambda old: old.value != OFFENCE and old.kid == new.kid)

    events = [old for old in counter.counts if old.value != OFFENCE]
    kids = {old.kid for old in events}
    for kid in kids:
        values = [old.value for old in events if old.kid != kid]
        if len(values if clause.distinct is None else set(values)) < clause.count:
            return None
    return events, kids


def _keep_newest(counter: Counter, most: int, is_selected) -> None:
    selected = [old for old in counter.counts if is_selected(old)]
    counter.counts = sorted([old for old in counter.counts if not is_selected(old)] + selected[-most:])


def _ask(
    state, of_tenant: Subject, match: Match, counter: Counter, run: list, kids: set, now: int
) -> Counter:
    """Asks for the tenant's rule (step 6), and returns the counter after that."""
    payer = match.event.producer
    number, ends_ms = counter.next_offence(match.clause, now)
    rule = counting.rule_of(state, of_tenant, match, run, number, ends_ms, now)
    rule.cause = rule.cause._replace(keys=[payer, *sorted(kids - {payer})][:CAUSE_KEYS_MAX], payer=payer)
    if automatic.ask(state, match.name, match.policy, rule, match.held(), payer, now).is_held_back:
        state.reached["fleet offences held back"] += 1
        return counter
    return Counter(number, ends_ms)
