"""Passes a finding or evidence through the policies (section 11), and weighs a finding (section 4)."""

from . import counting, hosts
from .parameters import BP_SCALE, UNIT_OF_WEIGHT
from .policies import ENABLED
from .rules import PROPOSAL
from .scores import ENTRIES_MAX, Entry
from .subjects import SCORED

ERASE = "Person.Erase.v1"


def is_evidence(event_type: str) -> bool:
    """Returns whether events of this type add to no score."""
    return event_type.startswith("Evidence.") or event_type == ERASE


def apply_finding(state, event, key, name, facts, now: int):
    """Applies a finding or evidence, and returns the rejection, or None."""
    policies = state.policies.active(event.tenant)
    clauses = [(policy, clause) for policy in policies for clause in policy.clauses]
    if denial := _first_match(clauses, "reject", facts):
        policy, clause = denial
        state.activity_of(event.tenant, policy).add_match(policy, clause)
        state.denials.append(policy.describe(clause) + (f": {clause.message}" if clause.message else ""))
        return "policy.denied"

    with state.edit(event.tenant, name, now) as subject:
        subject.entries = [entry for entry in subject.entries if not state.keys[entry.kid].stolen]
        is_heard = _is_heard(state, event, key, name) and event.time(now) >= subject.counts_from_ms
        conduct = state.conduct[key.kid].bp(now)
        state.reached["events with a lowered conduct"] += conduct < BP_SCALE
        is_proposal = event.type == PROPOSAL
        if is_heard and not is_evidence(event.type) and not _is_ignored(event, key, clauses, facts):
            _weigh(state, subject, event, key.standing_bp * conduct // BP_SCALE, now)

        producers = len(subject.counting(now, state.parameters))
        facts.set_state(subject.score(now, state.parameters["half_life_ms"]), producers, conduct)
        cited_keys = set()
        for policy, clause in clauses:
            if not clause.matches(facts):
                continue
            state.activity_of(event.tenant, policy).add_match(policy, clause)
            is_skipped = clause.reads_score() and _is_ignored(event, key, clauses, facts)
            if is_proposal and clause.action != "propose":
                state.reached["clauses that skip a proposal"] += clause.action in ("block", "quarantine")
                continue
            if is_heard and not is_skipped and _counts(state, event.tenant, name, policy, clause):
                match = counting.Match(event, name, facts, policy, clause, facts.value(policy.propose_if))
                if key.host is None:
                    cited_keys.update(counting.count(state, subject, match, now).cited_keys)
                else:
                    hosts.count(state, subject, match, now)
    for kid in cited_keys:
        state.conduct[kid].rules.add(now, now)
    return None


def _is_ignored(event, key, clauses: list, facts) -> bool:
    return (
        event.type == PROPOSAL or key.host is not None or _first_match(clauses, "ignore", facts) is not None
    )


def _first_match(clauses: list, action: str, facts):
    for policy, clause in clauses:
        if policy.mode == ENABLED and clause.action == action and clause.matches(facts):
            return policy, clause
    return None


def _is_heard(state, event, key, name) -> bool:
    is_trusted = key.standing_bp > 0 and not state.rules.in_quarantine(key.kid)
    return is_trusted and name[0] in SCORED and event.type != ERASE and name != ("producer", key.kid.hex())


def _weigh(state, subject, event, trust: int, now: int) -> None:
    weight = state.parameters[f"severity_{event.severity_id}"] * event.confidence_bp * trust // UNIT_OF_WEIGHT
    owner = state.keys[event.producer].owner
    own = next((entry for entry in subject.entries if state.keys[entry.kid].owner == owner), None)
    state.reached["ninth producers"] += own is None and len(subject.entries) == ENTRIES_MAX
    state.reached["second keys of an owner"] += own is not None and own.kid != event.producer
    before = list(subject.entries)
    subject.add(
        Entry(event.producer, event.id, weight, event.time(now)), own, now, state.parameters["half_life_ms"]
    )
    subject.is_restricted |= event.is_restricted() and subject.entries != before


def _counts(state, tenant: str, name, policy, clause) -> bool:
    if not clause.for_ms or state.policies.spares(tenant, name) or policy.never_block.covers(name):
        return False
    return name[0] != "producer" or (clause.action == "quarantine" and clause.reads_score())
