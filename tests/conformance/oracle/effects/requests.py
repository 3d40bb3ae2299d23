"""Operators' rule requests, lifts and approvals, and the entries of lists (sections 7 and 12)."""

from dataclasses import replace
from hashlib import sha256

from cybermesh.event_rules import is_short_name
from cybermesh.messages import CLASSES, decode_strict, text_is_clean
from cybermesh.refusal import Refusal

from . import offers
from .access import ALL_TENANTS, is_path, tenant_of
from .automatic import obsolescence
from .commands import in_order
from .protection import is_wider
from .rules import (
    ACTIONS,
    AUTOMATIC,
    BLOCKING,
    HELD_APPROVAL,
    HELD_LIFT,
    LIST,
    REQUESTED,
    SUSPEND,
    Rule,
    is_entry,
    is_host_rule,
    pending_key,
    row_key,
    rule_key,
)
from .scores import Subject, fleet_scope
from .subjects import RULED, of_attacker
from .verdicts import drop_fleet_counts

MEDIA_TYPE = "application/vnd.cybermesh.rule.v1+protobuf"
REQUEST_BYTES_MAX = 1_024
REASON_MAX, PRIORITY_MAX = 256, 1_000
ACTION_NAMES = {number: name for name, number in ACTIONS.items()}
SWITCH = ("rules", "automatic")
LIST_VERBS = {"denylist": "deny", "allowlist": "allow"}
LISTED_KINDS = ("ip", "cidr", "host")
LIST_NAME_MAX = 32

RuleRequest = CLASSES["cybermesh.event.v1.RuleRequest"]


def request(state, event, key, name, now: int):
    """Creates, replaces, lifts or approves a rule. The function returns the rejection, or None."""
    verb = event.type.split(".")[1].lower()
    if state.rules.in_quarantine(key.kid) and verb not in (SUSPEND, "lift"):
        return "producer.quarantined"
    asked = _read(event, verb, state.parameters["requested_ttl_max_ms"])
    if asked is None:
        return "rule.request"
    scope = asked.scope or key.tenant
    if tenant_of(scope) != key.tenant and not (scope == ALL_TENANTS and key.all_tenants):
        return "rule.scope"
    action = ACTION_NAMES.get(asked.action) or LIST_VERBS.get(verb, verb)
    is_about_key = verb in ("lift", "approve") and (action, name[0]) == ("quarantine", "producer")
    kinds = LISTED_KINDS if asked.list else RULED
    if not (name == SWITCH if action == SUSPEND else name[0] in kinds or is_about_key):
        return "rule.subject"
    target = rule_key(name, f"{LIST}/{asked.list}" if asked.list else REQUESTED, scope, action)
    marked = sha256(row_key(target)).digest()
    return in_order(state, event, marked, now, lambda: _run(state, event, verb, target, asked, now))


def _run(state, event, verb: str, target, asked, now: int):
    key, (scope, action) = state.keys[event.producer], target[3:]
    if verb in BLOCKING and state.policies.protects(target[:2]):
        return "rule.protected"
    if verb == "lift":
        return _ask_lift(state, target, key, asked.reason, now)
    if verb == "approve":
        return _approve(state, target, event, key, asked.pending, now)
    rule = Rule(
        scope,
        action,
        asked.priority,
        now,
        now + asked.ttl_ms,
        [event.id],
        asked.reason,
        state.height,
        key.kid,
    )
    if asked.list:
        rule = replace(rule, priority=state.parameters["automatic_priority"], is_shareable=False)
        return _set_entry(state, target, rule, now) if asked.ttl_ms else _ask_removal(state, target, key, now)
    rows = [
        state.subjects.get((tenant_of(scope), *name), Subject())
        for name in (target[:2], of_attacker(target[:2]))
    ]
    rule.is_shareable = not event.is_restricted() and not any(row.is_restricted for row in rows)
    return _make(state, target, rule, now)


def _make(state, target, rule: Rule, now: int):
    if _needs_four_eyes(state, target):
        return _propose(state, target, rule, HELD_APPROVAL, now)
    return _put(state, target, rule)


def _set_entry(state, target, rule: Rule, now: int):
    if rule.action == "deny" and state.policies.spares(tenant_of(rule.scope), target[:2]):
        return "rule.protected"
    old = state.rules.active.get(target)
    if old is None:
        refused = _make(state, target, rule, now)
        state.reached["entries without room" if refused else "entries of lists"] += 1
        return refused
    state.reached["renewed entries"] += 1
    expires_ms = max(old.expires_ms, rule.expires_ms)
    return _put(state, target, replace(rule, height=old.height, by=old.by, expires_ms=expires_ms))


def _ask_removal(state, target, key, now: int):
    rule = state.rules.active.get(target)
    if rule is not None and rule.action == "allow" and _needs_four_eyes(state, target):
        return _propose(state, target, replace(rule, by=key.kid), HELD_LIFT, now)
    return None if _remove(state, target) else "rule.unknown"


def _remove(state, target) -> bool:
    """Ends an entry and then the pending one, and returns whether there were any."""
    ended = [key for key in state.rules.all_keys() if key[:5] == target]
    for key in ended:
        state.rules.end(key)
    state.reached["removed entries"] += bool(ended)
    return bool(ended)


def _needs_four_eyes(state, target) -> bool:
    is_wide = target[3] == ALL_TENANTS or is_wider(target[:2], 16, 48)
    return state.parameters["approvals"] == 2 and is_wide and target[4] != SUSPEND


def _put(state, target, rule: Rule, has_room: bool = False):
    if rule.action == SUSPEND:
        is_full = state.rules.lacks_room(target) and not state.fleet.any_within(rule.scope)
    elif has_room:
        is_full = state.rules.lacks_room(target)
    else:
        is_full = state.rules.is_full(target, state.parameters["rules_max"])
    if is_full:
        return "rule.full"
    state.rules.put(target, rule)
    return offers.follow(state, target, rule.made_ms)


def _propose(state, target, rule: Rule, held: int, now: int):
    key = pending_key(target, rule)
    if held != HELD_LIFT and state.rules.is_full(key, state.parameters["rules_max"]):
        return "rule.full"
    return state.rules.propose(key, rule, held, now)


def _ask_lift(state, target, key, reason: str, now: int):
    if state.rules.in_quarantine(key.kid):
        is_allowed = target[0] != "producer" and target[4] in BLOCKING
        return (
            None if is_allowed and _lift(state, target, now, only_automatic=True) else "producer.quarantined"
        )
    rule = state.rules.active.get(target)
    if rule is not None and rule.action == "allow" and _needs_four_eyes(state, target):
        return _propose(state, target, replace(rule, by=key.kid, reason=reason), HELD_LIFT, now)
    return None if _lift(state, target, now) else "rule.unknown"


def _lift(state, target, now: int, only_automatic=False) -> bool:
    """Ends the rules, pending rules and offer of a subject, scope and action, and returns whether there were any."""
    rules, name, (scope, action) = state.rules, target[:2], target[3:]
    origins = AUTOMATIC if only_automatic else (REQUESTED, *AUTOMATIC)
    ended = [key for key in rules.of_target(name, scope, action) if key[2] in origins]
    if action in BLOCKING:
        ended += rules.below(name, scope, [action])
    was_offered = action == "deny" and offers.withdraw(state, scope, name, now)
    if not ended and not was_offered:
        return False
    state.reached["offers withdrawn by a lift"] += was_offered
    for key in ended:
        rules.end(key)
    state.reached["lifts of automatic rules"] += any(key[2] != REQUESTED for key in ended)
    level = "a host" if state.fleet.host_key_at(scope) else "a group" if "/" in scope else "a tenant"
    state.reached[f"lifts of host rules for {level}"] += any(map(is_host_rule, ended))
    if action in BLOCKING and scope != ALL_TENANTS:
        _start_afresh(state, name, scope, {key[3] for key in ended}, now)
    return True


def _start_afresh(state, name, scope: str, lifted: set, now: int) -> None:
    """Clears a subject's rows after a lift for `scope`, which has ended rules of the scopes `lifted`."""
    host_keys = list(filter(None, map(state.fleet.host_key_at, lifted)))
    cleared = [key.host for key in host_keys]
    if "/" in scope:
        drop_fleet_counts(state, tenant_of(scope), name, [key.kid for key in host_keys], now)
    else:
        cleared.append(scope)
        with state.edit(fleet_scope(scope), name, now) as subject:
            subject.counters = {}
    for row_scope in cleared:
        with state.edit(row_scope, name, now, is_change=True) as subject:
            subject.entries, subject.counters, subject.counts_from_ms = [], {}, now
            subject.is_restricted = False


def _approve(state, target, event, approver, wanted: bytes, now: int):
    rules = state.rules
    keys = [key for key in rules.of_target(target[:2], *target[3:]) if key in rules.pending]
    key = next((key for key in keys if sha256(rules.pending[key].row(key)).digest() == wanted), None)
    if key is None or rules.pending[key].expires_ms <= now or obsolescence(state, key, rules.rule(key)):
        return "rule.pending_unknown"
    proposed, held = rules.pending[key].rule, rules.pending[key].held
    proposer = state.keys.get(proposed.by)
    if proposer is not None and proposer.ended:
        return "rule.pending_unknown"
    if proposer is not None and proposer.owner == approver.owner:
        return "rule.own_request"
    if proposed.cause and any(state.keys[kid].owner == approver.owner for kid in proposed.cause.keys):
        return "rule.own_request"
    if is_entry(key):
        target = key[:5]
    if held == HELD_LIFT:
        _remove(state, target) if is_entry(key) else _lift(state, target, now)
        state.reached["approved lifts"] += 1
        return None
    lifetime = min(proposed.expires_ms - proposed.made_ms, state.parameters["requested_ttl_max_ms"])
    cited, by = [*proposed.rests_on, event.id], (proposer or approver).kid
    rule = replace(
        proposed, made_ms=now, expires_ms=now + lifetime, rests_on=cited, height=state.height, by=by
    )
    rule.is_shareable &= not event.is_restricted()
    refused = (
        _make(state, target, rule, now) if proposer is None else _put(state, target, rule, has_room=True)
    )
    if refused is None:
        rules.end(key)
        state.reached["approvals"] += 1
    return refused


def _read(event, verb: str, ttl_max: int):
    """Decodes the request. The function returns None if the payload or a field is invalid."""
    payload = event.payload
    if event.content_type != MEDIA_TYPE or event.encrypted:
        return None
    try:
        asked = decode_strict(RuleRequest, payload, REQUEST_BYTES_MAX, "rule.request", "rule.request")
    except Refusal:
        return None
    scope_fits = asked.scope in ("", ALL_TENANTS) or is_path(asked.scope)
    if verb in LIST_VERBS:
        list_fits = (
            is_short_name(asked.list) and len(asked.list) <= LIST_NAME_MAX and asked.scope != ALL_TENANTS
        )
        is_bare = not (asked.priority or asked.reason or asked.action or asked.pending)
        return asked if scope_fits and list_fits and is_bare and asked.ttl_ms <= ttl_max else None
    reason_fits = text_is_clean(asked.reason, 1, REASON_MAX)
    ttl_fits = 1 <= asked.ttl_ms <= ttl_max if verb in ACTIONS else asked.ttl_ms == 0
    action_fits = asked.action == 0 if verb in ACTIONS else asked.action in ACTION_NAMES
    fits = (
        scope_fits
        and asked.priority <= PRIORITY_MAX
        and ttl_fits
        and reason_fits
        and action_fits
        and not asked.list
    )
    return asked if fits and len(asked.pending) == (32 if verb == "approve" else 0) else None
