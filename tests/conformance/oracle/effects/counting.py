"""Counts the matches of a clause, and asks for the rules of offences (section 11, "Counting")."""

from dataclasses import dataclass, field, replace
from hashlib import sha256
from typing import NamedTuple

from . import automatic
from .conditions import Facts
from .policies import SHADOW, Clause, Policy
from .rules import (
    HELD_BY_POLICY,
    HELD_DOUBTED,
    HELD_PROPOSAL,
    HELD_SHADOW,
    POLICY,
    PROPOSAL,
    REQUESTED,
    Cause,
    Rule,
    rule_key,
)
from .scores import HALVINGS

MEMORY_MS = 7 * 86_400_000


class Match(NamedTuple):
    """A heard event with its subject, and a clause that counts it."""

    event: object
    name: tuple
    facts: Facts
    policy: Policy
    clause: Clause
    is_doubted: bool
    # The path of the host that counts, or None if the tenant does.
    host: str | None = None

    def scope(self) -> str:
        """Returns the scope that the clause's rules bind."""
        return self.host or self.event.tenant

    def counter_id(self) -> tuple:
        """Returns the name of the counter in a subject's row."""
        return *self.policy.revision_id(), self.clause.position, self.is_doubted

    def count(self, now: int):
        """Returns the event's count, or None if its `distinct` string is empty."""
        if self.clause.distinct is None:
            return Count(self.event.time(now), bytes(4), self.event.producer)
        text = self.facts.value(self.clause.distinct)
        return (
            Count(self.event.time(now), sha256(text.encode()).digest()[:4], self.event.producer)
            if text
            else None
        )

    def action(self) -> str:
        """Returns the action of the clause's rules."""
        return "quarantine" if self.clause.action == "quarantine" else "deny"

    def held(self):
        """Returns the policy's own reason to keep the rule pending, or None."""
        if self.policy.mode == SHADOW:
            return HELD_SHADOW
        if self.clause.action == "propose":
            return HELD_PROPOSAL if self.event.type == PROPOSAL else HELD_BY_POLICY
        return HELD_DOUBTED if self.is_doubted else None


class Count(NamedTuple):
    """One counted event."""

    at_ms: int
    value: bytes
    kid: bytes


@dataclass
class Counter:
    """The counter of one clause for one subject."""

    offences: int = 0
    until_ms: int = 0
    counts: list = field(default_factory=list)

    def add(self, clause: Clause, new: Count):
        """Counts an event, and returns the run of counts with which the counter fires, or None."""
        if new.at_ms < self.until_ms:
            return None
        if clause.distinct is not None:
            if any(old.value == new.value and old.at_ms >= new.at_ms for old in self.counts):
                return None
            self.counts = [old for old in self.counts if old.value != new.value]
        self.counts = sorted([*self.counts, new])
        for end in range(len(self.counts), clause.count - 1, -1):
            run = self.counts[end - clause.count : end]
            if run[-1].at_ms - run[0].at_ms <= clause.within_ms:
                return run
        self.counts = self.counts[-2 * clause.count :]
        return None

    def next_offence(self, clause: Clause, last_ms: int) -> tuple:
        """Returns the number of an offence at this time, and its end."""
        number = 1 if last_ms - self.until_ms >= MEMORY_MS else self.offences + 1
        return number, last_ms + clause.for_ms[min(number, len(clause.for_ms)) - 1]


class Counted(NamedTuple):
    """The keys whose conduct gains a rule, and the run of an offence that is neither late nor held back."""

    cited_keys: list | tuple = ()
    offence: list | None = None


def count(state, subject, match: Match, now: int, from_ms: int = 0) -> Counted:
    """Counts an event in a row of its subject. The counter first drops the counts before `from_ms`."""
    event, clause, new = match.event, match.clause, match.count(now)
    if new is None:
        return Counted()

    counter = load(state, subject, match)
    counter.counts = [old for old in counter.counts if old.at_ms >= from_ms]
    if counter.until_ms > now and not has_effect(state, match):
        counter.offences, counter.until_ms = counter.offences - 1, event.time(now)
        state.reached["offences without effect"] += 1

    run = counter.add(clause, new)
    if run is None and len(counter.counts) == 2 * clause.count and counter.counts[0].at_ms > event.time(now):
        state.activity_of(event.tenant, match.policy).late += 1
    counted = Counted() if run is None else _fire(state, subject, match, counter, run, now)

    if counter != subject.counters.get(match.counter_id(), Counter()):
        store(state, subject, match, counter, now + clause.within_ms)
    return counted


def load(state, subject, match: Match) -> Counter:
    """Returns a copy of the clause's counter, without the counts of stolen keys and of ended host keys."""
    stored = subject.counters.get(match.counter_id(), Counter())
    keys = [state.keys[old.kid] for old in stored.counts]
    dropped = {key.kid for key in keys if key.stolen or (key.host and key.ended)}
    return replace(stored, counts=[old for old in stored.counts if old.kid not in dropped])


def store(state, subject, match: Match, counter: Counter, needed_ms: int) -> None:
    """Writes a counter whose counts are needed until `needed_ms`."""
    active = {policy.revision_id() for policy in state.policies.active(match.event.tenant)}
    subject.counters = {key: other for key, other in subject.counters.items() if key[:2] in active}
    subject.counters[match.counter_id()] = counter
    subject.is_restricted |= match.event.is_restricted()
    needed_ms = max(needed_ms, counter.until_ms + MEMORY_MS if counter.offences else 0)
    kept_ms = needed_ms - HALVINGS * state.parameters["half_life_ms"]
    subject.ages_from_ms = max(subject.ages_from_ms, 0 if match.host else counter.until_ms, kept_ms)


def has_effect(state, match: Match) -> bool:
    """Returns whether the counter's last offence still has its rule."""
    if match.held() is None:
        return rule_key(match.name, POLICY, match.scope(), match.action()) in state.rules.active
    keys = state.rules.of_target(match.name, match.scope(), match.action())
    return match.held() == HELD_SHADOW or any(key[2] in (REQUESTED, POLICY) for key in keys)


def _fire(state, subject, match: Match, counter: Counter, run: list, now: int) -> Counted:
    number, ends_ms = counter.next_offence(match.clause, run[-1].at_ms)
    if ends_ms <= now:
        state.activity_of(match.event.tenant, match.policy).late += 1
        state.reached["late offences"] += 1
        for counted in run:
            counter.counts.remove(counted)
        return Counted()

    rule = rule_of(state, subject, match, run, number, ends_ms, now)
    entries = subject.counting(now, state.parameters) if match.clause.reads_score() else []
    ranked = sorted(entries, key=lambda entry: -entry.weight_at(now, state.parameters["half_life_ms"]))
    holders = rule.cause.payer + (ranked[1].kid if len(ranked) > 1 else b"")
    if match.host:
        holders, rule.is_shareable = sha256(match.host.encode()).digest(), False
    answer = automatic.ask(state, match.name, match.policy, rule, match.held(), holders, now)
    cited_keys = rule.cause.keys[: rule.cause.cited] if answer.counts_in_conduct else []
    if answer.is_held_back:
        counter.counts = [old for old in counter.counts if old.kid != _main_key(run)]
        return Counted(cited_keys)

    state.reached["repeated offences"] += number > 1
    state.reached["offences by evidence"] += match.event.type.startswith("Evidence.")
    counter.offences, counter.until_ms = number, ends_ms
    counter.counts = [old for old in counter.counts if old.at_ms >= ends_ms]
    return Counted(cited_keys, run)


def _main_key(run: list) -> bytes:
    kids = sorted(counted.kid for counted in run)
    return max(kids, key=kids.count)


def rule_of(state, subject, match: Match, run: list, number: int, ends_ms: int, now: int) -> Rule:
    """Returns the rule that an offence asks for."""
    event, clause, half_life = match.event, match.clause, state.parameters["half_life_ms"]
    entries = subject.counting(now, state.parameters) if clause.reads_score() else []
    strongest = max(entries, key=lambda entry: entry.weight_at(now, half_life), default=None)
    cited = {event.id: event.producer} | {entry.event: entry.kid for entry in entries}
    cause = Cause(
        policy=match.policy.id,
        revision=match.policy.revision,
        clause=clause.name,
        count=clause.count,
        is_distinct=clause.distinct is not None,
        span_ms=run[-1].at_ms - run[0].at_ms,
        offence=number,
        score=(subject.score(now, half_life), len(entries)) if clause.reads_score() else None,
        is_migrated=False,
        cited=len(cited),
        keys=[*cited.values(), *sorted({counted.kid for counted in run} - set(cited.values()))],
        payer=strongest.kid if strongest else _main_key(run),
    )
    priority = state.parameters["automatic_priority"]
    rule = Rule(
        match.scope(), match.action(), priority, now, ends_ms, list(cited), "", state.height, cause=cause
    )
    return replace(rule, is_shareable=not event.is_restricted() and not subject.is_restricted)
