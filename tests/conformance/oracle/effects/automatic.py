"""Decides about the rule of an offence (section 12), and reviews the rules (section 11)."""

from dataclasses import dataclass, field
from typing import NamedTuple

from .encoding import key_of
from .policies import ENABLED, SHADOW
from .protection import family_of, is_wider, site_of
from .rules import (
    BLOCKING,
    HELD_BY_POLICY,
    HELD_CROWDED,
    HELD_DOUBTED,
    HELD_SHADOW,
    HELD_TOO_MANY,
    HELD_TOO_WIDE,
    POLICY,
    WITHOUT_CONDUCT,
    Rule,
    pending_key,
    row_key,
    rule_key,
)
from .slots import new_budget
from .verdicts import take_back

SITE_BLOCKS_MAX = 16
REVIEWED_MAX = 1_024
BUDGETS_SPACE = 45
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


def ask(state, name, policy, rule: Rule, held, partner: bytes, now: int) -> Answer:
    """Makes a rule, keeps it pending or leaves it out. `held` is the policy's own reason to keep it pending, or None."""
    standing = state.rules.active.get(rule_key(name, POLICY, rule.scope, rule.action))
    site = site_of(name)
    of_site = [_budget_key(rule, partner, site[1])] if site else []
    of_family = [_budget_key(rule, partner, family_of(name))]
    if held is not None:
        return _store(state, name, policy, rule, held, [], now)
    if standing is not None and standing.expires_ms >= rule.expires_ms:
        return Answer()
    if standing is not None and standing.cause.payer == rule.cause.payer:
        return _store(state, name, policy, rule, None, [], now)
    if is_wider(name, 24, 64):
        return _store(state, name, policy, rule, HELD_TOO_WIDE, [], now)
    if _spent(state, of_site, now) >= SITE_BLOCKS_MAX:
        widest = name if state.policies.spares(rule.scope, site) else site
        return _store(state, widest, policy, rule, HELD_CROWDED, [], now)
    if _spent(state, of_family, now) >= policy.max_blocks:
        return _store(state, name, policy, rule, HELD_TOO_MANY, of_site, now)
    return _store(state, name, policy, rule, None, of_site + of_family, now)


def _budget_key(rule: Rule, partner: bytes, part: str) -> bytes:
    name = "/".join(rule.cause.policy).encode() + b"\0" + part.encode() + b"\0" + rule.cause.payer + partner
    return key_of(BUDGETS_SPACE, rule.scope, name)


def _spent(state, budgets: list, now: int) -> int:
    return sum(state.budgets[key].total(now) for key in budgets if key in state.budgets)


def _store(state, name, policy, rule: Rule, held, budgets: list, now: int) -> Answer:
    rules, activity = state.rules, state.activity_of(rule.scope, policy)
    key = rule_key(name, POLICY, rule.scope, rule.action)
    waiting = pending_key(key, rule)
    if held in LIMITS and rules.held(waiting) == held:
        return Answer(is_held_back=True)
    if held in (HELD_BY_POLICY, HELD_DOUBTED) and rules.held(waiting) == HELD_TOO_MANY:
        return Answer()
    most = state.parameters["rules_max"]
    if not rules.has_room(key if held is None else waiting, rule.cause.payer, most if held in (None, *LIMITS) else -(-most // 2)):
        rules.left_out.add((rule.scope, name))
        return Answer(is_held_back=True)

    if held is None:
        if waiting in rules.pending:
            rules.end(waiting)
        activity.blocks += key not in rules.active
        rule.height = rules.active.get(key, rule).height
        rules.put(key, rule)
        state.reached["rules of policies"] += 1
    else:
        rules.propose(waiting, rule, held, now)
        activity.too_wide += held == HELD_TOO_WIDE
        activity.too_many += held in (HELD_TOO_MANY, HELD_CROWDED)
    for budget in budgets:
        state.budgets.setdefault(budget, new_budget()).add(now, now)
    return Answer(held in LIMITS, held not in WITHOUT_CONDUCT)


def review(state, now: int) -> None:
    """Looks at the next rules and pending rules of a running review."""
    rules = state.rules
    if state.review_from is None:
        return
    waiting = sorted((row_key(key), key) for key in rules.all_keys() if row_key(key) >= state.review_from)
    state.review_from = waiting[REVIEWED_MAX][0] if len(waiting) > REVIEWED_MAX else None
    for _, key in waiting[:REVIEWED_MAX]:
        reason = obsolescence(state, key)
        if reason is not None:
            take_back(state, key, now) if reason == "stolen" else rules.end(key)
            state.reached[f"reviewed as {reason}"] += 1


def obsolescence(state, key):
    """Returns the reason why a rule or pending rule is obsolete, or None."""
    rule, is_automatic = state.rules.rule(key), key[2] == POLICY
    if rule.action in BLOCKING and state.policies.protects(key[:2]):
        return "protected"
    if is_automatic and state.policies.spares(rule.scope, key[:2]):
        return "spared"
    if rule.cause is not None and any(state.keys[kid].stolen for kid in rule.cause.keys):
        return "stolen"
    if not is_automatic:
        return None
    policy = state.policies.current.get(rule.cause.policy)
    if policy is None or policy.mode != (SHADOW if state.rules.held(key) == HELD_SHADOW else ENABLED):
        return "orphaned"
    return None if any(clause.name == rule.cause.clause and clause.for_ms for clause in policy.clauses) else "orphaned"
