"""Applies analysts' verdicts, and takes rules back (section 6)."""

import re

from .access import tenant_of
from .commands import in_order
from .offers import offer_key, withdraw
from .protection import site_of
from .rules import BLOCKING, HELD_SHADOW, WITHOUT_CONDUCT, is_host_rule
from .scores import Subject, fleet_scope

EVENT_URN = re.compile(r"urn:cybermesh:event:([0-9a-f]{64})\Z")
CONFIRM, REFUTE, FALSE_POSITIVE = VERDICTS = (
    "Verdict.Confirm.v1",
    "Verdict.Refute.v1",
    "Verdict.FalsePositive.v1",
)


def apply_verdict(state, event, name, now: int):
    """Applies a verdict, and returns its outcome, or None if it has refuted an event."""
    if state.rules.in_quarantine(event.producer):
        return "producer.quarantined"
    urn = EVENT_URN.match(event.resource)
    if urn is None:
        return "verdict.resource"
    judged = bytes.fromhex(urn[1])
    return in_order(state, event, judged, now, lambda: _judge(state, event, name, judged, now))


def _judge(state, event, name, judged: bytes, now: int):
    rules, tenant = state.rules, event.tenant
    names = dict.fromkeys([name, site_of(name) or name])
    keys = [key for about in names for action in BLOCKING for key in rules.of_target(about, tenant, action)]
    keys += [key for about in names for key in rules.below(about, tenant, BLOCKING)]
    citing = [key for key in keys if judged in rules.rule(key).cited()]
    signers = [
        entry.kid for entry in state.subjects.get((tenant, *name), Subject()).entries if entry.event == judged
    ]
    signers += [rules.rule(key).cited()[judged] for key in citing]
    offer = state.offers.get(offer_key(tenant, name))
    is_offered = offer is not None and judged in offer.rule.cited()
    if is_offered:
        signers.append(offer.rule.cited()[judged])
    if event.producer in signers:
        return "verdict.own"
    if event.type == CONFIRM or not signers:
        return "verdict.recorded"

    if is_offered:
        state.reached["offers withdrawn by a verdict"] += withdraw(state, tenant, name, now)
    with state.edit(tenant, name, now) as subject:
        subject.entries = [entry for entry in subject.entries if entry.event != judged]
    made_ms = [rules.rule(key).made_ms for key in citing if rules.held(key) not in WITHOUT_CONDUCT]
    if made_ms and state.keys[signers[0]].host is None:
        state.conduct[signers[0]].refuted.add(made_ms[0], now)
    for key in citing:
        state.reached[f"refuted {'pending' if key in rules.pending else key[2]} rules"] += 1
        state.reached["refuted rules of a /48"] += key[:2] != name
        state.reached["refuted host rules"] += is_host_rule(key)
        take_back(state, key, now)
    return None


def take_back(state, key, now: int) -> None:
    """Ends a rule or pending rule, and removes its offence from the row of its subject."""
    rule, held = state.rules.rule(key), state.rules.held(key)
    state.rules.end(key)
    if rule.cause is None:
        return
    if held is None and rule.action == "deny":
        withdraw(state, rule.scope, key[:2], now)
    name, tenant = key[:2], tenant_of(rule.scope)
    has_fleet_row = rule.scope == tenant and (fleet_scope(tenant), *name) in state.subjects
    if rule.scope != tenant:
        drop_fleet_counts(state, tenant, name, [rule.cause.payer], now)
    if has_fleet_row:
        _forget(state, fleet_scope(tenant), name, rule, held, now)
        state.reached["fleet rows of rules taken back"] += 1
    if has_fleet_row or (rule.scope, *name) in state.subjects:
        _forget(state, rule.scope, name, rule, held, now)


def drop_fleet_counts(state, tenant: str, name, kids: list, now: int) -> None:
    """Removes the counts of some host keys from a subject's fleet row."""
    with state.edit(fleet_scope(tenant), name, now) as subject:
        for counter in subject.counters.values():
            counter.counts = [count for count in counter.counts if count.kid not in kids]


def _forget(state, scope: str, name, rule, held, now: int) -> None:
    policies = state.policies.active(tenant_of(scope))
    policy = next((found for found in policies if found.id == rule.cause.policy), None)
    with state.edit(scope, name, now, is_change=True) as subject:
        for (is_own, revision, position, _), counter in subject.counters.items():
            if policy is None or (is_own, revision) != policy.revision_id():
                continue
            counter.counts = []
            if (policy.clauses[position].name, counter.offences) == (rule.cause.clause, rule.cause.offence):
                counter.offences, counter.until_ms = counter.offences - 1, now
        subject.entries = [entry for entry in subject.entries if not state.keys[entry.kid].stolen]
        if held != HELD_SHADOW:
            subject.counts_from_ms = now
