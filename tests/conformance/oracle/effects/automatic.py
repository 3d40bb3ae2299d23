"""Decides about the rule of an offence (section 12), and reviews the rules (section 11)."""

from dataclasses import dataclass, field
from typing import NamedTuple

from . import offers
from .access import tenant_of
from .encoding import key_of
from .policies import ENABLED, SHADOW
from .protection import family_of, is_wider, site_of
from .rules import (
    AUTOMATIC,
    BLOCKING,
    HELD_BY_POLICY,
    HELD_CROWDED,
    HELD_DOUBTED,
    HELD_PROPOSAL,
    HELD_SHADOW,
    HELD_TOO_MANY,
    HELD_TOO_WIDE,
    REQUESTED,
    SHARED,
    WITHOUT_CONDUCT,
    Rule,
    is_entry,
    is_host_rule,
    pending_key,
    row_key,
    rule_key,
)
from .slots import BUDGETS_SPACE, new_budget
from .subjects import is_wildcard
from .verdicts import take_back

SITE_BLOCKS_MAX = 256
REVIEWED_MAX = 1_024
LIMITS = (HELD_TOO_WIDE, HELD_TOO_MANY, HELD_CROWDED)


@dataclass
class Activity:
    """The work of a policy for one tenant."""

    revision: int = 0
    matches: list = field(default_factory=list)
    blocks: int = 0
    late: int = 0
    too_wide: int = 0
    too_many: int = 0

    def add_match(self, policy, clause) -> None:
        """Counts a match. A new revision starts the numbers of matches afresh."""
        if self.revision != policy.revision:
            self.revision, self.matches = policy.revision, [0] * len(policy.clauses)
        self.matches[clause.position] += 1


class Answer(NamedTuple):
    """The consequences of an offence's rule for the counter and for the cited keys."""

    is_held_back: bool = False
    counts_in_conduct: bool = False


def ask(state, name, policy, rule: Rule, held, holders: bytes, now: int) -> Answer:
    """Makes a rule, keeps it pending or leaves it out. `held` is the policy's own reason to keep it pending, or None."""
    key = rule_key(name, rule.cause.origin(), rule.scope, rule.action)
    standing = state.rules.active.get(key)
    site = site_of(name)
    of_site = [_budget_key(rule, holders, site[1])] if site else []
    of_family = [_budget_key(rule, holders, family_of(name))]
    if held is not None:
        return store(state, name, policy, rule, held, [], now)
    if standing is not None and standing.expires_ms >= rule.expires_ms:
        return Answer()
    if standing is not None and (is_host_rule(key) or standing.cause.payers() == rule.cause.payers()):
        return store(state, name, policy, rule, None, [], now)
    if is_wildcard(name) or is_wider(name, 24, 64):
        return store(state, name, policy, rule, HELD_TOO_WIDE, [], now)
    if _spent(state, of_site, now) >= max(1, min(SITE_BLOCKS_MAX, policy.max_blocks // 4)):
        widest = name if rule.cause.partners or state.policies.spares(tenant_of(rule.scope), site) else site
        return store(state, widest, policy, rule, HELD_CROWDED, [], now)
    if _spent(state, of_family, now) >= policy.max_blocks:
        return store(state, name, policy, rule, HELD_TOO_MANY, of_site, now)
    return store(state, name, policy, rule, None, of_site + of_family, now)


def _budget_key(rule: Rule, holders: bytes, part: str) -> bytes:
    name = "/".join(rule.cause.policy).encode() + b"\0" + part.encode() + b"\0" + holders
    return key_of(BUDGETS_SPACE, tenant_of(rule.scope), name)


def _spent(state, budgets: list, now: int) -> int:
    return sum(state.budgets[key].total(now) for key in budgets if key in state.budgets)


def store(state, name, policy, rule: Rule, held, budgets: list, now: int) -> Answer:
    """Stores an automatic rule or pending rule if it has room, and then charges these budgets."""
    rules, tenant = state.rules, tenant_of(rule.scope)
    key = rule_key(name, rule.cause.origin(), rule.scope, rule.action)
    waiting = pending_key(key, rule)
    if (
        held is not None
        and key[2] == SHARED
        and rule_key(name, REQUESTED, rule.scope, rule.action) in rules.active
    ):
        return Answer()
    if held in LIMITS and rules.held(waiting) == held:
        return Answer(is_held_back=True)
    if held in (HELD_BY_POLICY, HELD_DOUBTED) and rules.held(waiting) == HELD_TOO_MANY:
        return Answer()
    if held == HELD_PROPOSAL and waiting in rules.pending:
        return Answer()
    if not _has_room(state, key if held is None else waiting, rule, held):
        rules.left_out.add((tenant, name))
        state.reached["host rules without room"] += is_host_rule(key)
        return Answer(is_held_back=True)

    activity = state.activity_of(tenant, policy)
    if held is None:
        if waiting in rules.pending:
            rules.end(waiting)
        activity.blocks += key not in rules.active
        rule.height = rules.active.get(key, rule).height
        rules.put(key, rule)
        offers.follow(state, key, now)
        state.reached["shared rules" if key[2] == SHARED else "rules of policies"] += 1
    else:
        rules.propose(waiting, rule, held, now)
        activity.too_wide += held == HELD_TOO_WIDE
        activity.too_many += held in (HELD_TOO_MANY, HELD_CROWDED)
    state.reached["host rules" if held is None else "pending host rules"] += is_host_rule(key)
    for budget in budgets:
        state.budgets.setdefault(budget, new_budget()).add(now, now)
    return Answer(held in LIMITS, held not in WITHOUT_CONDUCT)


def _has_room(state, key, rule: Rule, held) -> bool:
    most = state.parameters["rules_max"]
    if is_host_rule(key):
        return state.rules.host_has_room(key, most)
    if key[2] != SHARED and held not in (None, *LIMITS):
        most = -(-most // 2)
    return state.rules.has_room(key, rule.cause, most)


def review(state, now: int) -> None:
    """Looks at the next rules, pending rules and offers of a running review."""
    rules = state.rules
    if state.review_from is None:
        return
    keys = {row_key(key): key for key in rules.all_keys()}
    waiting = sorted(row for row in (*keys, *state.offers) if row >= state.review_from)
    state.review_from = waiting[REVIEWED_MAX] if len(waiting) > REVIEWED_MAX else None
    for row in waiting[:REVIEWED_MAX]:
        if row in keys:
            _review_rule(state, keys[row], now)
        elif row in state.offers:
            key, rule, _ = state.offers[row]
            if obsolescence(state, key, rule) or _is_by_thief(state, rule):
                state.reached["offers withdrawn by the review"] += offers.withdraw(
                    state, rule.scope, key[:2], now
                )


def _review_rule(state, key, now: int) -> None:
    reason = obsolescence(state, key, state.rules.rule(key))
    if reason is not None:
        take_back(state, key, now) if reason == "stolen" else state.rules.end(key)
        state.reached[f"reviewed as {reason}"] += 1
        state.reached[f"host rules reviewed as {reason}"] += is_host_rule(key)
    elif key[2] == SHARED:
        offers.queue(state, [key[3]], key[:2], now)


def _is_by_thief(state, rule: Rule) -> bool:
    return rule.by is not None and state.keys[rule.by].stolen


def obsolescence(state, key, rule: Rule):
    """Returns the reason why a rule or pending rule is obsolete, or None."""
    if rule.action in BLOCKING and state.policies.protects(key[:2]):
        return "protected"
    if (
        rule.action in BLOCKING
        and key[2] != REQUESTED
        and state.policies.spares(tenant_of(rule.scope), key[:2])
    ):
        return "spared"
    if is_entry(key) and _is_by_thief(state, rule):
        return "stolen"
    if rule.cause is not None and any(state.keys[kid].stolen for kid in rule.cause.keys):
        return "stolen"
    if key[2] not in AUTOMATIC:
        return None
    policy = state.policies.current.get(rule.cause.policy)
    if policy is None or policy.mode != (SHADOW if state.rules.held(key) == HELD_SHADOW else ENABLED):
        return "orphaned"
    return (
        None
        if any(clause.name == rule.cause.clause and clause.for_ms for clause in policy.clauses)
        else "orphaned"
    )
